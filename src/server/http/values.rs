//! The `/kv` endpoints: reading, storing, deleting and listing keys, and resumable uploads.
//!
//! A client can split a large value into chunks, upload them separately, and resume after a failure:
//!
//! | Request | Effect |
//! |---|---|
//! | `PUT /kv/KEY?upload=ID&part=N` | Stores chunk `N` |
//! | `GET /kv/KEY?upload=ID` | Returns the number of the next chunk |
//! | `POST /kv/KEY?upload=ID&size=S` | Makes the chunks the key's value |
//! | `DELETE /kv/KEY?upload=ID` | Discards the chunks |

use super::body::{self, BodyReader};
use super::call::Call;
use super::params::{bad_request, check_content_type, parse_ttl};
use super::{collections, error, respond};
use crate::encoding::text::printable;
use crate::error::{Error, ErrorCode, ErrorOutcome, Result};
use crate::kv::types::export::PageQuery;
use crate::kv::{
    ChunkedValue, Command, CommandErrorKind, FinishUpload, Key, KeyCommand, ListQuery, Reply, StreamedReply,
    StringCommand, Transaction, Ttl, UploadCommand, UploadId, ValueData,
};
use crate::limits::{blocking, pools};
use crate::router::{Download, Put, Scope};
use crate::store::record::CHUNK_SIZE;
use actix_web::HttpResponse;
use actix_web::body::{BoxBody, SizedStream};
use actix_web::http::header::{
    ACCEPT_RANGES, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, HeaderValue, TRANSFER_ENCODING,
};
use actix_web::http::{Method, StatusCode};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use std::io;
use std::ops::Range;
use std::sync::Arc;

const MAX_UPLOAD_ID_LEN: usize = 128;
const DEFAULT_PAGE_LEN: usize = 1000;
const MAX_PAGE_LEN: usize = 10_000;

/// `GET` and `HEAD /kv/KEY`.
pub async fn get(mut call: Call<'_>) -> Result<HttpResponse> {
    let key = call.key(call.rest)?;
    if let Some(upload) = upload_id(&mut call, &key)? {
        return match Box::pin(execute(&call, UploadCommand::NextChunk { key, upload }, None)).await? {
            Reply::Integer(next) => Ok(respond::text(next.to_string())),
            reply => Err(reply.unexpected()),
        };
    }
    let mut response = read(&mut call, key).await?;
    if response.headers().get(respond::TYPE).is_some_and(|name| name == "string") {
        response.headers_mut().insert(ACCEPT_RANGES, HeaderValue::from_static("bytes"));
    }
    Ok(response)
}

/// Reads `key`, honoring the method, the conditional and range headers, and the query parameters.
pub async fn read(call: &mut Call<'_>, key: Key) -> Result<HttpResponse> {
    let offsets = respond::range_offsets(call.request.headers());
    read_part(call, key, offsets).await
}

/// Implements [`read`]. If `offsets` is set, the group may return just that byte range instead of the whole value.
async fn read_part(call: &mut Call<'_>, key: Key, offsets: Option<(i64, i64)>) -> Result<HttpResponse> {
    let stale = call.query.is_stale()?;
    let method = call.request.method();
    let cursor = call.query.text("cursor")?;
    let limit = page_limit(call)?;

    // The type of the key is not known yet. Read it as a string, or only its metadata for `HEAD`.
    let transaction = match *method {
        Method::HEAD => Transaction::single(KeyCommand::Stat(key.clone())),
        _ => Transaction::single(match offsets {
            Some((start, end)) => StringCommand::GetPart { key: key.clone(), start, end },
            None => StringCommand::Fetch(key.clone()),
        }),
    };
    let options = call.options()?.stale(stale);
    let (outcome, mut lag) = call.node.router.execute_with_lag(call.caller, transaction, options).await?;

    // Build the response from what was found. A collection takes a second read.
    let mut response = match outcome.into_reply() {
        Reply::Nil => error::respond(&not_found(&key)),
        reply if is_collection(&reply) => {
            let query = PageQuery { key, cursor, limit, with_state: false };
            let (response, page_lag) = Box::pin(collections::read(call, query, stale)).await?;
            lag = page_lag;
            response
        }
        Reply::Value(value) => {
            let (mut response, range) = respond::value(&value.meta, method, call.request.headers());
            if let Some(ttl) = value.ttl_ms {
                response.headers_mut().insert(respond::TTL, ttl.into());
            }

            // Attach the bytes that the headers call for. The group may have cut out the range already.
            match (value.data, range) {
                (ValueData::Inline(bytes), Some(range)) if bytes.len() as u64 == range.end - range.start => {
                    response.set_body(BoxBody::new(bytes.0))
                }
                // `If-Range` did not match, so the whole value is needed after all.
                (ValueData::Inline(bytes), Some(_))
                    if offsets.is_some() && (bytes.len() as u64) < value.meta.size =>
                {
                    return Box::pin(read_part(call, key, None)).await;
                }
                (ValueData::Streamed(bytes), Some(range)) if bytes.count == range.end - range.start => {
                    response.set_body(streamed_body(call, *bytes))
                }
                (ValueData::Streamed(_), Some(_)) if offsets.is_some() => {
                    return Box::pin(read_part(call, key, None)).await;
                }
                (ValueData::Inline(bytes), Some(range)) => response.set_body(inline_body(bytes.0, range)),
                (ValueData::Chunked(chunks), Some(range)) => {
                    response.set_body(Box::pin(chunked_body(call, &key, chunks, range)).await?)
                }
                _ => response,
            }
        }
        reply => return Err(reply.unexpected()),
    };
    if stale {
        respond::set_lag(&mut response, lag);
    }
    Ok(response)
}

/// Whether the reply to `GET` or `Stat` shows that the key is not a string.
fn is_collection(reply: &Reply) -> bool {
    match reply {
        Reply::Value(value) => !value.meta.value_type.is_string(),
        Reply::Error(error) => error.kind() == CommandErrorKind::WrongType,
        _ => false,
    }
}

/// Parses the `limit` parameter, which sets the page size when listing keys or reading a collection.
pub fn page_limit(call: &mut Call<'_>) -> Result<usize> {
    match call.query.number("limit")?.unwrap_or(DEFAULT_PAGE_LEN) {
        limit @ 1..=MAX_PAGE_LEN => Ok(limit),
        _ => Err(bad_request(format!("limit must be between 1 and {MAX_PAGE_LEN}"))),
    }
}

fn inline_body(value: Bytes, range: Range<u64>) -> BoxBody {
    let range = range.start as usize..range.end as usize;
    // A slice would keep the whole value in memory, but be charged only for its own length.
    BoxBody::new(Bytes::copy_from_slice(&value[range]))
}

/// Streams a chunked value. The first slice is read before the head is sent, so that a failure can still be
/// reported as an error. A later failure closes the connection.
async fn chunked_body(call: &Call<'_>, key: &Key, value: ChunkedValue, range: Range<u64>) -> Result<BoxBody> {
    let length = range.end - range.start;
    let mut chunks = Download::new(&call.node.router.reader, call.caller, value, range, key.name());
    let first = stream::iter(chunks.next().await?.map(Ok));
    let rest = stream::try_unfold(chunks, async |mut chunks| match chunks.next().await {
        Ok(slice) => Ok(slice.map(|slice| (slice, chunks))),
        Err(error) => {
            log::error!("aborting a reply: {error}");
            Err(io::Error::other(error.to_string()))
        }
    });
    Ok(BoxBody::new(SizedStream::new(length, first.chain(rest))))
}

/// Streams a string that is stored as blocks. A failure closes the connection.
fn streamed_body(call: &Call<'_>, reply: StreamedReply) -> BoxBody {
    let router = Arc::clone(&call.node.router);
    let tenant = call.caller.tenant();
    let length = reply.count;
    let state = (router, reply, pools::REPLIES.empty(tenant));
    let pieces = stream::try_unfold(state, move |(router, mut reply, mut memory)| async move {
        let piece = match std::mem::replace(&mut reply.head, Reply::Nil) {
            Reply::Nil if reply.rest.count() == 0 => return Ok(None),
            Reply::Nil => router.reader.next_piece(tenant, &mut reply).await,
            head => Ok(head),
        };
        match piece.inspect_err(|error| log::warn!("cannot complete a reply: {error}")) {
            Ok(Reply::Bytes(bytes)) => {
                memory.set_unchecked(bytes.len());
                Ok(Some((bytes.0, (router, reply, memory))))
            }
            _ => Err(io::Error::from(io::ErrorKind::Interrupted)),
        }
    });
    BoxBody::new(SizedStream::new(length, pieces))
}

/// `PUT /kv/KEY`.
pub async fn put(mut call: Call<'_>) -> Result<HttpResponse> {
    let key = call.key(call.rest)?;
    if let Some(upload) = upload_id(&mut call, &key)? {
        return Box::pin(put_chunk(call, key, upload)).await;
    }
    let content_type = content_type(&call)?;
    let put = put_arguments(&mut call, key.clone(), content_type)?;
    if call.header(CONTENT_LENGTH).or(call.header(TRANSFER_ENCODING)).is_none() {
        return Err(Error::new(ErrorCode::LengthRequired, "the request has no body")
            .outcome(ErrorOutcome::NothingWritten)
            .hint("to store an empty value, send Content-Length: 0, for example with curl -X PUT -d ''"));
    }
    let body = BodyReader::take(&mut call);
    let (reply, _) =
        call.node.router.upload(call.caller, put, body.length, body.into_stream(), call.options()?).await?;
    stored(&key, &reply, empty_success)
}

async fn put_chunk(mut call: Call<'_>, key: Key, upload: UploadId) -> Result<HttpResponse> {
    let number = call.query.required("part")?;
    let size = call.query.number("size")?;
    let (bytes, _reservation) = body::read(&mut call, CHUNK_SIZE).await?;
    if bytes.is_empty() {
        return Err(bad_request("a chunk must not be empty").hint("to store an empty value, omit ?upload"));
    }
    upload_step(&call, UploadCommand::put_chunk(key, upload, number, bytes.into()).announcing(size)).await
}

async fn upload_step(call: &Call<'_>, command: UploadCommand) -> Result<HttpResponse> {
    call.unconditional_request_id("send the condition with the POST that completes the upload")?;
    call.node.router.upload_step(call.caller, command, call.options()?).await?;
    Ok(HttpResponse::NoContent().finish())
}

/// `POST /kv/KEY`. Returns `None` if the request names no upload, in which case the method is not supported.
pub async fn finish_upload(mut call: Call<'_>) -> Result<Option<HttpResponse>> {
    let key = call.key(call.rest)?;
    let Some(upload) = upload_id(&mut call, &key)? else { return Ok(None) };
    let size = call.query.required("size")?;
    let checksum = call.query.text("checksum")?.map(|text| u32::from_str_radix(&text, 16)).transpose();
    let checksum = checksum.map_err(|_| bad_request("`checksum` must be a CRC-32 in hexadecimal"))?;
    let content_type = content_type(&call)?;
    let Put { key, content_type, ttl, condition, id } = put_arguments(&mut call, key, content_type)?;
    let finish = FinishUpload { key: key.clone(), upload, size, checksum, content_type, ttl, condition };
    stored(&key, &execute(&call, UploadCommand::Finish(finish), id).await?, empty_success).map(Some)
}

/// `DELETE /kv/KEY`.
pub async fn delete(mut call: Call<'_>) -> Result<HttpResponse> {
    let key = call.key(call.rest)?;
    match upload_id(&mut call, &key)? {
        Some(upload) => upload_step(&call, UploadCommand::Abort { key, upload }).await,
        None => remove(&call, &key, || HttpResponse::NoContent().finish()).await,
    }
}

/// Deletes `key` if the request's condition holds. `success` builds the response if the key was deleted.
pub async fn remove(
    call: &Call<'_>,
    key: &Key,
    success: impl FnOnce() -> HttpResponse,
) -> Result<HttpResponse> {
    let (condition, id) = call.write_headers()?;
    match execute(call, KeyCommand::DeleteIf { key: key.clone(), condition }, id).await? {
        Reply::Integer(0) => Err(not_found(key)),
        Reply::Integer(_) => Ok(success()),
        Reply::ConditionFailed { current } => Ok(condition_failed(key, current)),
        reply => Err(reply.unexpected()),
    }
}

/// `GET /kv`.
pub async fn list(mut call: Call<'_>) -> Result<HttpResponse> {
    let limit = page_limit(&mut call)?;
    let values = call.query.choice("values", ["false", "true"])?;
    let database = call.database;
    let prefix =
        call.caller.stored_prefix(database.0, &call.query.bytes("prefix").unwrap_or_default())?.into();
    let after = call.query.bytes("after").map(|after| database.stored(after).into());
    let query = ListQuery { prefix, after, limit, values };
    for bound in query.after.iter().chain([&query.prefix]).filter(|bound| !bound.is_empty()) {
        Key::from_stored(bound.clone())?.check_length()?;
    }
    let stale = call.query.is_stale()?;
    let (mut page, lag) =
        call.node.router.list(call.caller, query, &Scope::Cluster, call.options()?.stale(stale)).await?;
    // Serializing a full page takes milliseconds.
    let serialize = move || {
        let keys = page.keys.iter_mut().map(|listed| &mut listed.key).chain(&mut page.after);
        for key in keys {
            database.strip(&mut key.0);
        }
        Ok(serde_json::to_vec(&page).unwrap_or_default())
    };
    let json = blocking(serialize).await?;
    let mut response = respond::json_bytes(json);
    if stale {
        respond::set_lag(&mut response, lag);
    }
    Ok(response)
}

async fn execute(call: &Call<'_>, command: impl Into<Command>, id: Option<String>) -> Result<Reply> {
    let transaction = Transaction::single(command).with_id(id);
    Ok(call.node.router.execute(call.caller, transaction, call.options()?).await?.into_reply())
}

/// Returns the upload ID for the `upload` query parameter, if it is present.
fn upload_id(call: &mut Call<'_>, key: &Key) -> Result<Option<UploadId>> {
    match call.query.text("upload")? {
        Some(name) if !(1..=MAX_UPLOAD_ID_LEN).contains(&name.len()) => {
            Err(bad_request(format!("an upload ID must be 1 to {MAX_UPLOAD_ID_LEN} bytes long")))
        }
        name => Ok(name.map(|name| UploadId::new(call.caller.tenant(), key, &name))),
    }
}

/// Collects the condition, the request ID and the TTL of a request that stores a value.
pub fn put_arguments(call: &mut Call<'_>, key: Key, content_type: String) -> Result<Put> {
    let (condition, id) = call.write_headers()?;
    let ttl = Ttl::from_millis(call.query.text("ttl")?.as_deref().map(parse_ttl).transpose()?);
    Ok(Put { key, content_type, ttl, condition, id })
}

/// Returns the request's content type in its stored form, which is empty if the request has none. The content
/// encoding, if any, follows on a second line.
fn content_type(call: &Call<'_>) -> Result<String> {
    let header = |name| check_content_type(&String::from_utf8_lossy(call.header(name).unwrap_or_default()));
    let content_type = header(CONTENT_TYPE)?;
    let encoding = header(CONTENT_ENCODING)?;
    Ok(if encoding.is_empty() { content_type } else { format!("{content_type}\n{encoding}") })
}

/// Builds the response to a request that stores a value. `success` is called with the new version and a flag that
/// indicates whether the key was created.
pub fn stored(
    key: &Key,
    reply: &Reply,
    success: impl FnOnce(u64, bool) -> HttpResponse,
) -> Result<HttpResponse> {
    match *reply {
        Reply::Stored { version, created } => {
            let mut response = success(version, created);
            respond::set_etag(&mut response, version);
            Ok(response)
        }
        Reply::ConditionFailed { current } => Ok(condition_failed(key, current)),
        _ => Err(reply.unexpected()),
    }
}

fn empty_success(_version: u64, created: bool) -> HttpResponse {
    HttpResponse::new(if created { StatusCode::CREATED } else { StatusCode::OK })
}

/// Builds a 412 response. It includes the current version, so that the client can retry without reading the key.
fn condition_failed(key: &Key, current: Option<u64>) -> HttpResponse {
    let detail = match current {
        Some(version) => format!("key {} exists with version {version}", printable(key.name())),
        None => format!("key {} not found", printable(key.name())),
    };
    let error = Error::new(ErrorCode::ConditionFailed, detail);
    let mut response = error::respond(&error.hint("the condition failed, so nothing was written"));
    if let Some(version) = current {
        respond::set_etag(&mut response, version);
    }
    response
}

fn not_found(key: &Key) -> Error {
    Error::new(ErrorCode::NotFound, format!("key {} not found", printable(key.name())))
}
