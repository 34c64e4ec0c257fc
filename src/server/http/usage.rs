//! What takes the space of a database: `/usage` has keys and bytes by prefix, and `/uploads` the unfinished uploads.

use super::call::Call;
use super::params::bad_request;
use super::respond;
use super::values::page_limit;
use crate::api::{JsonBytes, KeyType, UnfinishedUpload, UploadList, Usage, UsageEntry, UsagePage};
use crate::error::{Error, ErrorCode, Result};
use crate::kv::{MAX_KEY_LEN, UploadId, UsageQuery};
use crate::limits::blocking;
use actix_web::HttpResponse;

/// Matching one key takes up to this many steps for each of its bytes, and cannot be interrupted.
const MAX_PATTERN_LEN: usize = 4096;

/// `GET /usage`
pub async fn execute(mut call: Call<'_>) -> Result<HttpResponse> {
    let parse_type = |name: String| {
        KeyType::from_name(&name)
            .ok_or_else(|| bad_request("type must be string, hash, list, set, zset or stream"))
    };
    let query = UsageQuery {
        database: call.database.0,
        prefix: bounded(&mut call, "prefix", MAX_KEY_LEN)?.unwrap_or_default(),
        pattern: bounded(&mut call, "pattern", MAX_PATTERN_LEN)?,
        key_type: call.query.text("type")?.map(parse_type).transpose()?,
        after: bounded(&mut call, "after", MAX_KEY_LEN)?,
        until: None,
        limit: page_limit(&mut call)?,
        lists_keys: call.query.choice("keys", ["false", "true"])?,
    };
    let (usage, after) = call.node.router.usage(call.caller, query, call.options()?).await?;
    let serialize = move || {
        let Usage { keys, bytes, entries, largest } = usage;
        let usage = Usage { keys, bytes, entries: to_json(entries), largest: to_json(largest) };
        Ok(serde_json::to_vec(&UsagePage { usage, after: after.map(JsonBytes) }).unwrap_or_default())
    };
    blocking(serialize).await.map(respond::json_bytes)
}

/// `GET /uploads`
pub async fn list_uploads(call: Call<'_>) -> Result<HttpResponse> {
    let list = call.node.router.list_uploads(call.caller, call.database.0, call.options()?).await?;
    Ok(uploads_response(list))
}

/// `DELETE /uploads/ID`, and `DELETE /uploads/all`.
pub async fn abort_uploads(call: Call<'_>) -> Result<HttpResponse> {
    let not_found = || {
        Error::new(ErrorCode::NotFound, "the database has no unfinished upload with this ID")
            .hint("`catstore uploads` and GET /uploads list them")
    };
    let only = match call.rest {
        "all" => None,
        id => Some(UploadId::from_hex(id).ok_or_else(not_found)?),
    };
    let aborted = call.node.router.abort_uploads(call.caller, call.database.0, only, call.options()?).await?;
    if only.is_some() && aborted.count == 0 {
        return Err(not_found());
    }
    Ok(uploads_response(aborted))
}

fn uploads_response(UploadList { count, bytes, largest }: UploadList<Vec<u8>>) -> HttpResponse {
    let convert = |UnfinishedUpload { id, key, bytes, idle_ms, is_resumable }| UnfinishedUpload {
        id,
        key: JsonBytes(key),
        bytes,
        idle_ms,
        is_resumable,
    };
    respond::json(&UploadList { count, bytes, largest: largest.into_iter().map(convert).collect() }, false)
}

/// Removes a parameter that must not be longer than `max_len` bytes.
fn bounded(call: &mut Call<'_>, name: &str, max_len: usize) -> Result<Option<Vec<u8>>> {
    let value = call.query.bytes(name);
    if value.as_ref().is_some_and(|value| value.len() > max_len) {
        return Err(bad_request(format!("the parameter `{name}` is longer than {max_len} bytes")));
    }
    Ok(value)
}

fn to_json(entries: Vec<UsageEntry<Vec<u8>>>) -> Vec<UsageEntry> {
    let convert = |UsageEntry { name, key_type, keys, bytes }| UsageEntry {
        name: JsonBytes(name),
        key_type,
        keys,
        bytes,
    };
    entries.into_iter().map(convert).collect()
}
