//! Reading and writing one key. Whatever has to wait, or is another node's, is a [`Proxy`].

use super::body::Intake;
use super::error;
use super::handler::Context;
use super::metrics::UnderWay;
use super::node::Node;
use super::operate::{GroupRequest, ask};
use super::params::{self, TEXT, UNKNOWN, check_content_type, parse_ttl};
use super::proxy::{Proxy, ProxyAnswer, REQUEST_ID, Target, moved};
use super::respond::{self, found};
use super::route::{Call, Style};
use super::upload;
use crate::cluster::slots::slot;
use crate::error::{Error, ErrorCode, Result};
use crate::replica::command::{BatchCommand, Command, Condition, Reply, Request};
use crate::replica::handle::KeyspaceHandle;
use crate::replica::keyspace::frozen;
use crate::replica::reader::Reader;
use actix_web::HttpResponse;
use actix_web::http::header::{
    CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, HeaderValue, IF_MATCH, IF_NONE_MATCH,
    TRANSFER_ENCODING,
};
use std::time::Instant;

/// `GET /kv/KEY` and `/get/KEY`.
pub async fn get(mut it: Call<'_>) -> Result<HttpResponse> {
    let key = it.key()?;
    match it.upload(&key)? {
        Some(upload) => upload.next_part().await,
        None => read(it.context, &key, it.style, it.query.is_stale()?).await,
    }
}

/// A read that could not be answered at once.
pub async fn read(context: &Context<'_>, key: &[u8], style: Style, stale: bool) -> Result<HttpResponse> {
    let proxy = Proxy::read(context, Target::Slot(slot(key)), stale)?;
    let read = proxy.run(async |replica| {
        let (reader, lag) = reader(replica, stale, proxy.deadline).await?;
        let record = reader.open(key)?;
        // Only the leader knows the group's current time, so stale reads do not report a TTL.
        let expires = record.as_ref().and_then(|(record, _)| record.meta.expires).filter(|_| !stale);
        Ok((record, lag, expires, expires.and_then(|_| replica.clock().ok())))
    });
    let (record, lag, expires, clock) = match read.await? {
        ProxyAnswer::There(answer) => return Ok(answer),
        ProxyAnswer::Here(read) => read,
    };
    let mut response = match record {
        Some((record, Some(parts))) => respond::in_parts(context, parts, &record.meta, key, style).await?,
        record => found(record.map(|(record, _)| record), key, context.request, style),
    };
    respond::ttl(&mut response, expires, || clock);
    if stale {
        respond::lag(&mut response, lag);
    }
    Ok(response)
}

/// A right to read what this member's group holds, and how many milliseconds that may lag behind: for a stale read
/// whatever is applied here; otherwise as the leader. Errors: `Moved` where this member does not lead, or has no copy yet.
pub async fn reader(
    replica: &KeyspaceHandle,
    stale: bool,
    deadline: Instant,
) -> Result<(Reader, Option<u64>)> {
    if !stale {
        let reader = match replica.reader()? {
            Some(reader) => reader,
            None => replica.reader_confirmed(deadline).await?,
        };
        return Ok((reader, Some(0)));
    }
    let (reader, lag) = replica.stale_reader()?;
    // A copy that is not there yet owns nothing, and says nothing of what the group holds.
    if !reader.owns_slots() && replica.numbers().voters.is_empty() {
        return Err(Error::new(ErrorCode::Moved, "this replica has not received the group's data yet"));
    }
    Ok((reader, lag))
}

/// What a put says besides its value.
pub struct PutRequest {
    pub key: Vec<u8>,
    /// Empty if none; a content encoding stands in a second line.
    pub content_type: String,
    /// Milliseconds to live.
    pub ttl: Option<u64>,
    pub condition: Condition,
    /// The request id.
    pub id: Option<String>,
    /// How the answer is worded.
    pub style: Style,
}

impl PutRequest {
    /// Errors: as [`conditions`], and `BadRequest` for a time to live that is none.
    pub fn new(it: &mut Call<'_>, key: Vec<u8>, content_type: String) -> Result<PutRequest> {
        let (condition, id) = conditions(it.context)?;
        let ttl = it.query.text("ttl")?.as_deref().map(parse_ttl).transpose()?;
        Ok(PutRequest { key, content_type, ttl, condition, id, style: it.style })
    }
}

/// `PUT /kv/KEY`.
pub async fn put(mut it: Call<'_>) -> Result<HttpResponse> {
    let key = it.key()?;
    if let Some(upload) = it.upload(&key)? {
        return upload.take_part(it.required("part")?).await;
    }
    let content_type = content_type_of(it.context)?;
    let options = PutRequest::new(&mut it, key, content_type)?;
    if it.context.header(CONTENT_LENGTH).or(it.context.header(TRANSFER_ENCODING)).is_none() {
        return Err(Error::new(ErrorCode::LengthRequired, "the request has no body; nothing was written")
            .hint("to store an empty value, send Content-Length: 0, for example with curl -X PUT -d ''"));
    }
    upload::put(it.context, Intake::of(it.context), options).await
}

/// `/put/KEY/VALUE`.
pub async fn put_typed(mut it: Call<'_>) -> Result<HttpResponse> {
    let (key, value) = it.key_and_rest("/put/KEY/VALUE")?;
    let content_type = if std::str::from_utf8(&value).is_ok() { TEXT } else { UNKNOWN };
    let options = PutRequest::new(&mut it, key, content_type.to_owned())?;
    upload::put_whole(it.context, options, value.into()).await
}

/// The content type that a request names, empty if none, and in a second line its content encoding. Errors: `BadRequest`, also for
/// a form: its file is not the value.
pub fn content_type_of(context: &Context<'_>) -> Result<String> {
    let header = |name| match context.request.headers().get(name).map(HeaderValue::to_str) {
        None => Ok(String::new()),
        Some(text) => check_content_type(text.unwrap_or("\u{fffd}")),
    };
    let (content_type, encoding) = (header(CONTENT_TYPE)?, header(CONTENT_ENCODING)?);

    Ok(if encoding.is_empty() { content_type } else { format!("{content_type}\n{encoding}") })
}

/// `DELETE /kv/KEY` and `/delete/KEY`.
pub async fn delete(mut it: Call<'_>) -> Result<HttpResponse> {
    let key = it.key()?;
    if let Some(upload) = it.upload(&key)? {
        return upload.give_up().await;
    }
    let (condition, id) = conditions(it.context)?;
    let command = Command::Delete { key: key.clone(), condition };
    match write(it.context, Target::Slot(slot(&key)), id, command).await? {
        Reply::Deleted { .. } if it.style == Style::Resource => Ok(HttpResponse::NoContent().finish()),
        Reply::Deleted { .. } => Ok(respond::text(format!("{}: deleted", respond::shown(&key)))),
        Reply::Absent => Err(respond::absent(&key)),
        Reply::ConditionFailed { current, .. } => Ok(condition_failed(&key, current)),
        reply => Err(unexpected(&reply)),
    }
}

/// The condition and the request id of a write.
pub fn conditions(context: &Context<'_>) -> Result<(Condition, Option<String>)> {
    if context.header(CONTENT_RANGE).is_some() {
        // As `curl -C` sends it: the part would take the value's place (RFC 9110, section 14.5).
        return Err(Error::new(ErrorCode::BadRequest, "partial updates of a value are not supported").hint(
            "send the whole value; `catstore put-file KEY FILE --resume` resumes an interrupted upload",
        ));
    }
    let condition = params::condition_of_write(context.header(IF_MATCH), context.header(IF_NONE_MATCH))?;
    let Some(id) = context.header(REQUEST_ID) else { return Ok((condition, None)) };
    if !(1..=128).contains(&id.len()) || !id.iter().all(u8::is_ascii_graphic) {
        let detail = "Catstore-Request-Id must be 1 to 128 printable characters";
        return Err(Error::new(ErrorCode::BadRequest, detail));
    }
    Ok((condition, Some(context.tenant.scope_request_id(&String::from_utf8_lossy(id)))))
}

/// The answer to the put of a value of `size` bytes.
pub fn stored(key: &[u8], size: u64, style: Style, reply: Reply) -> Result<HttpResponse> {
    let (version, created) = match reply {
        Reply::Stored { version, created } => (version, created),
        Reply::ConditionFailed { current, .. } => return Ok(condition_failed(key, current)),
        reply => return Err(unexpected(&reply)),
    };
    let unit = if size == 1 { "byte" } else { "bytes" };
    let mut response = match style {
        Style::Classic => respond::text(format!("{}: {size} {unit}, version {version}", respond::shown(key))),
        Style::Resource if created => HttpResponse::Created().finish(),
        Style::Resource => HttpResponse::Ok().finish(),
    };
    respond::tag(&mut response, version);
    Ok(response)
}

/// 412 with the version that the key has, so that the client can decide anew.
fn condition_failed(key: &[u8], current: Option<u64>) -> HttpResponse {
    let detail = match current {
        Some(version) => format!("{} has version {version}", respond::shown(key)),
        None => format!("key {} not found", respond::shown(key)),
    };
    let hint = "the condition failed, so nothing was written";
    let mut response = error::respond(&Error::new(ErrorCode::ConditionFailed, detail).hint(hint));
    if let Some(version) = current {
        respond::tag(&mut response, version);
    }
    response
}

/// A reply that does not fit its command. The command may have been applied.
pub fn unexpected(reply: &Reply) -> Error {
    log::error!("unexpected reply from the replica: {reply:?}");
    Error::new(ErrorCode::UnknownOutcome, "the replica's reply does not match the request")
        .hint("check that the Catstore-Request-Id was not used for another request")
}

/// Has the leader of `target` do a write, under a request id if there is one. Errors: those of [`ask`].
pub async fn write(
    context: &Context<'_>,
    target: Target,
    id: Option<String>,
    command: Command,
) -> Result<Reply> {
    // The leader applies its own limit as well.
    if let Some(worker) = context.node.as_worker() {
        check_length(&command, worker.max_value)?;
    }
    ask(context, target, &GroupRequest::Write(Request { id, command }), context.deadline()?).await
}

/// Hands a command to this worker's replica, which must lead. Errors: as the replica's; `ValueTooLarge`.
pub async fn submit(
    node: &Node,
    replica: &KeyspaceHandle,
    request: Request,
    deadline: Instant,
) -> Result<Reply> {
    check_length(&request.command, node.worker()?.max_value)?;
    let _under_way = UnderWay::begin(&node.submitting);
    replica.submit(request, deadline).await
}

/// Errors for the replies that mean "not so".
pub fn judge(reply: Reply) -> Result<Reply> {
    let (kind, detail, hint) = match reply {
        Reply::NotOwner { .. } => return Err(moved()),
        Reply::Frozen { slot } => return Err(frozen(slot)),
        Reply::NoUpload => return Err(upload::no_upload()),
        Reply::Migrating { id } => (
            ErrorCode::Migrating,
            format!("migration {id} is in progress in this group; nothing was removed"),
            "retry when the migration has finished; `catstore status` shows its progress",
        ),
        Reply::PartRefused { next } => (
            ErrorCode::Conflict,
            format!(
                "the upload expects part {next}, or this part differs from an earlier attempt; nothing was \
                 written"
            ),
            "GET /kv/KEY?upload=ID returns the next part number; use a new ID for a different value",
        ),
        Reply::UploadDiffers => (
            ErrorCode::Conflict,
            "the uploaded chunks do not match the value's size or checksum; nothing was written".to_owned(),
            "all chunks except the last must have the same size; if the file changed, start again with a \
             new ID",
        ),
        Reply::TooManyUploads => (
            ErrorCode::Overloaded,
            "this token has too many unfinished uploads in the group (1024 with a prefix, otherwise 4096)"
                .to_owned(),
            "complete or delete some of them; an idle upload expires after an hour",
        ),
        Reply::TooManyRequestIds => (
            ErrorCode::Overloaded,
            "this token used too many request IDs in the last ten minutes (65536 with a prefix, otherwise \
             1048576)"
                .to_owned(),
            "retry later, or use numbered IDs (SESSION:NUMBER), which count once per session",
        ),
        Reply::RequestIdReused => (
            ErrorCode::Conflict,
            "the request ID was used for a different request in the last ten minutes".to_owned(),
            "use a unique ID for each request, and reuse it only for retries",
        ),
        Reply::RequestIdPassed => (
            ErrorCode::UnknownOutcome,
            "a later request of the same session has completed, so the outcome of this one is no longer \
             known"
                .to_owned(),
            "send one request at a time per session; read the key to check whether the write was applied",
        ),
        reply => return Ok(reply),
    };
    Err(Error::new(kind, detail).hint(hint))
}

fn check_length(command: &Command, limit: u64) -> Result<()> {
    match command {
        Command::Put(put) => check_value(put.value.len() as u64, limit),
        // Earlier chunks are at least as long as this one, so this is a lower bound of the value's size.
        Command::PutPart(part) => check_value((u64::from(part.number) + 1) * part.value.len() as u64, limit),
        Command::FinishUpload(finish) => check_value(finish.size, limit),
        Command::Batch(commands) => commands.iter().enumerate().try_for_each(|(position, command)| {
            let BatchCommand::Put(put) = command else { return Ok(()) };
            check_value(put.value.len() as u64, limit)
                .map_err(|error| error.context(&format!("operation {position} of the batch")))
        }),
        _ => Ok(()),
    }
}

/// Refuses a value of more than `limit` bytes.
pub fn check_value(length: u64, limit: u64) -> Result<()> {
    if length <= limit {
        return Ok(());
    }
    Err(Error::new(
        ErrorCode::ValueTooLarge,
        format!("the value is {length} bytes long; the limit is {limit}"),
    )
    .hint("raise the limit with the worker's --max-value option"))
}
