//! The shorthand endpoints, which work with a plain `GET`: `/get`, `/put`, `/put_file`, `/delete` and `/clear`.
//!
//! They take their arguments from the path and respond with a line of text, but otherwise behave like `/kv`. A key
//! is a single path segment here.

use super::body::BodyReader;
use super::call::Call;
use super::params::{DEFAULT_CONTENT_TYPE, TEXT_CONTENT_TYPE, bad_request};
use super::{local_file, respond, values};
use crate::access::{Databases, Role};
use crate::api::GroupView;
use crate::encoding::percent;
use crate::encoding::text::printable;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::Key;
use crate::limits::blocking;
use crate::node::Node;
use crate::router::Scope;
use actix_web::HttpResponse;
use bytes::Bytes;
use futures_util::{Stream, stream};

/// `/get/KEY`.
pub async fn get(mut call: Call<'_>) -> Result<HttpResponse> {
    let key = only_key(&call)?;
    values::read(&mut call, key).await
}

/// `/put/KEY/VALUE`.
pub async fn put(call: Call<'_>) -> Result<HttpResponse> {
    let (key, value) = key_and_argument(&call, "/put/KEY/VALUE")?;
    let content_type = if str::from_utf8(&value).is_ok() { TEXT_CONTENT_TYPE } else { DEFAULT_CONTENT_TYPE };
    let length = value.len() as u64;
    store(call, key, content_type.to_owned(), length, stream::iter([Ok(value.into())])).await
}

/// `/put_file/KEY/PATH`: stores a file from this worker's disk.
pub async fn put_file(call: Call<'_>) -> Result<HttpResponse> {
    let (key, path) = key_and_argument(&call, "/put_file/KEY/PATH")?;
    let node = call.node;
    if !node.is_worker() {
        return Err(Error::new(ErrorCode::Conflict, "masters do not read local files")
            .hint("send the request to a worker; `catstore status` lists them"));
    }
    let data = node.info().ok_or_else(|| node.starting_error())?.data.clone();
    let Some(root) = node.files_dir().map(ToOwned::to_owned) else {
        let detail = "this worker does not read local files because it was started without --files";
        return Err(
            Error::new(ErrorCode::Forbidden, detail).hint("start it with --files DIR, or use PUT /kv/KEY")
        );
    };
    let token_files: Vec<_> = node.options().tokens.iter().flat_map(|file| file.paths()).cloned().collect();
    let is_admin = node.options().tokens.is_some() && call.caller.role == Role::Admin;
    let is_permitted =
        is_admin || node.options().worker.as_ref().is_some_and(|worker| worker.files.is_some());
    let client = call.connection().address;
    let port = match node.options().port {
        0 => crate::node::address::split(node.address()).1.unwrap_or_default(),
        port => port,
    };
    let file = blocking(move || {
        let opened = local_file::open_below(&root, &data, &token_files, &path);
        if is_permitted { opened } else { local_file::withhold_from_stranger(opened, &path, client, port) }
    });
    let file = file.await?;
    let content_type = file.content_type.clone();
    let length = file.length;
    let body = BodyReader::new(node, file.into_payload(), Some(length));
    store(call, key, content_type, length, body.into_stream()).await
}

async fn store(
    mut call: Call<'_>,
    key: Key,
    content_type: String,
    length: u64,
    body: impl Stream<Item = Result<Bytes>>,
) -> Result<HttpResponse> {
    let put = values::put_arguments(&mut call, key.clone(), content_type)?;
    let (reply, size) =
        call.node.router.upload(call.caller, put, Some(length), body, call.options()?).await?;
    let unit = if size == 1 { "byte" } else { "bytes" };
    values::stored(&key, &reply, |version, _| {
        respond::text(format!("{}: {size} {unit}, version {version}", printable(key.name())))
    })
}

/// `/delete/KEY`.
pub async fn delete(call: Call<'_>) -> Result<HttpResponse> {
    let key = only_key(&call)?;
    values::remove(&call, &key, || respond::text(format!("{}: deleted", printable(key.name())))).await
}

/// `/clear/GROUP`: removes every key of a group.
pub async fn clear(call: Call<'_>) -> Result<HttpResponse> {
    call.caller.check_database(None)?;
    let group = call.index()?;
    let id = call.unconditional_request_id("remove the headers; clearing a group is unconditional")?;
    check_group(call.node, group)?;
    let what =
        crate::server::auth::with_restore_point(call.node, call.caller, None, format!("clear group {group}"))
            .await;
    let clear = call.node.router.clear(call.caller, group, id, call.options()?);
    let keys = call.audited(what, clear).await?;
    Ok(respond::json(&serde_json::json!({ "group": group, "cleared": keys }), false))
}

/// `/flush?db=DATABASE`: removes every key of a database.
pub async fn flush(call: Call<'_>) -> Result<HttpResponse> {
    if !call.request.query_string().contains("db=") {
        return Err(bad_request("the database is not named").hint("add ?db=NAME"));
    }
    if call.unconditional_request_id("remove the headers; a flush is unconditional")?.is_some() {
        return Err(bad_request("Catstore-Request-Id is not supported for a flush").hint("omit the header"));
    }
    let database = call.database.0;
    let what = format!("flush of database {}", call.node.view().database_label(database));
    let what = crate::server::auth::with_restore_point(call.node, call.caller, Some(database), what).await;
    let flush =
        call.node.router.flush(call.caller, Databases::only(database), &Scope::Cluster, call.options()?);
    call.audited(what, flush).await?;
    Ok(respond::json(&serde_json::json!({ "flushed": call.numbering.shown(database) }), false))
}

/// Checks that `index` identifies a group. A group takes its index from the worker that created it, so the index of
/// a worker that joined later as a replica does not identify a group.
fn check_group(node: &Node, index: u32) -> Result<()> {
    let view = node.view();
    if view.group(index).is_some() || node.group() == Some(index) {
        return Ok(());
    }
    if view.groups.is_empty() {
        return Err(node.no_workers_error());
    }
    Err(match view.worker(index) {
        Some((GroupView { group, .. }, _)) => {
            let detail =
                format!("worker {index} is a replica in group {group}, and there is no group {index}");
            Error::new(ErrorCode::Conflict, detail)
                .hint(format!("to clear all replicas of that group, run `catstore clear {group}`"))
        }
        None => Error::new(ErrorCode::NotFound, format!("group {index} does not exist"))
            .hint("run `catstore status` to list the groups"),
    })
}

/// Parses a path that ends with a key and an optional slash.
fn only_key(call: &Call<'_>) -> Result<Key> {
    let segment = call.rest.strip_suffix('/').unwrap_or(call.rest);
    if segment.contains('/') {
        return Err(bad_request("the key must be a single path segment")
            .hint("encode a slash in a key as %2F, or use /kv/KEY"));
    }
    call.key(segment)
}

/// Parses a path of the form `usage`: a key, followed by an argument that may contain slashes.
fn key_and_argument(call: &Call<'_>, usage: &str) -> Result<(Key, Vec<u8>)> {
    let Some((key, argument)) = call.rest.split_once('/') else {
        call.key(call.rest)?;
        return Err(bad_request("a path segment is missing after the key")
            .hint(format!("use {usage}, or send the value as the body of PUT /kv/KEY")));
    };
    Ok((call.key(key)?, percent::decode(argument.as_bytes())?))
}
