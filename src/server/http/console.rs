//! The endpoints that the web UI adds to those for keys: Redis commands, the databases, and reports on the activity.

use super::call::Call;
use super::params::bad_request;
use super::{body, respond};
use crate::access::Caller;
use crate::api::JsonBytes;
use crate::api::slots::DATABASE_COUNT;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::{CommandErrorKind, Reply, ValueData, format_double};
use crate::limits::{MAX_INLINE_ARGUMENTS, UNCHARGED_BYTES, blocking, pools};
use crate::node::{Node, ReportKind};
use crate::router::{Options, Scope};
use crate::server::admission::OpenConnection;
use actix_web::HttpResponse;
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use serde::Deserialize;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;

const MAX_COMMAND_BYTES: usize = 1 << 20;
/// The reply of a command that only reads is truncated at this size. Each of its elements counts as its
/// length plus the overhead.
const MAX_REPLY_BYTES: usize = 5 << 18;
/// JSON takes up to this many bytes for each byte of a reply.
const JSON_EXPANSION: usize = 6;
const UNCHARGED_REPLY_BYTES: usize = UNCHARGED_BYTES / JSON_EXPANSION;
const ELEMENT_OVERHEAD: usize = 32;
const DEFAULT_SLOW_REQUESTS: usize = 100;
const MAX_SLOW_REQUESTS: usize = 1000;
/// How long `/session` waits for the numbers of keys.
const COUNT_TIMEOUT: Duration = Duration::from_secs(1);

/// Executes a Redis command for a client, in a database. The listener supplies this, because only the Redis
/// adapter knows the commands. Returns the reply, and whether the command may write.
pub type CommandRunner =
    fn((&Arc<Node>, &Arc<OpenConnection>, &Caller), u8, Vec<Bytes>) -> LocalBoxFuture<'static, (Reply, bool)>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CommandBody {
    args: Vec<JsonBytes>,
}

/// `POST /command`
pub async fn command(mut call: Call<'_>, run: CommandRunner) -> Result<HttpResponse> {
    if call.unconditional_request_id("use a script instead")?.is_some() {
        return Err(bad_request("Catstore-Request-Id is not supported for commands").hint("omit the header"));
    }
    if let Some(address) = super::admin::target(&call) {
        return Err(bad_request("commands are not relayed").hint(format!("send this one to {address}")));
    }
    let (body, mut reservation) = body::read(&mut call, MAX_COMMAND_BYTES).await?;
    let CommandBody { args } =
        serde_json::from_slice(&body).ok().filter(|body: &CommandBody| !body.args.is_empty()).ok_or_else(
            || bad_request("malformed request body").hint(r#"send JSON such as {"args":["GET","A"]}"#),
        )?;
    if args.len() > MAX_INLINE_ARGUMENTS {
        let detail = format!("a command over HTTP is limited to {MAX_INLINE_ARGUMENTS} arguments");
        return Err(Error::new(ErrorCode::RequestTooLarge, detail).hint("use a Redis client"));
    }
    reservation.grow(body.len() + 2 * args.len() * size_of::<Bytes>())?;
    let arguments = args.into_iter().map(|argument| argument.0.into()).collect();
    let mut memory = pools::REPLIES.empty(call.caller.tenant());
    memory.grow(UNCHARGED_BYTES)?;
    let (reply, may_write) =
        run((call.node, call.connection(), call.caller), call.database.0, arguments).await;

    // What a write returns may exist nowhere else, so only the reply to a read is cut short.
    let mut room = if may_write { usize::MAX } else { MAX_REPLY_BYTES };
    let bytes = JSON_EXPANSION * reply.size().min(room);
    if may_write {
        memory.set_unchecked(bytes);
    } else if bytes > UNCHARGED_BYTES && memory.resize(bytes).is_err() {
        room = UNCHARGED_REPLY_BYTES;
    }
    let json = blocking(move || Ok(json!({ "reply": to_json(reply, &mut room) }).to_string())).await?;
    Ok(respond::json_bytes(json.into_bytes()))
}

/// Converts a reply to the shape that it has in RESP2, using up `room`. Integers are text, because JavaScript
/// would round them.
fn to_json(reply: Reply, room: &mut usize) -> Value {
    let truncated = || json!({ "truncated": true });
    let flatten = |pairs: Vec<(Reply, Reply)>| pairs.into_iter().map(<[Reply; 2]>::from);
    let size = match &reply {
        Reply::Bytes(_) | Reply::Status(_) | Reply::Error(_) | Reply::BigNumber(_) => reply.size(),
        _ => ELEMENT_OVERHEAD,
    };
    let Some(rest) = room.checked_sub(size) else { return truncated() };
    *room = rest;
    match reply {
        Reply::Ok | Reply::Stored { .. } => json!({ "status": "OK" }),
        Reply::Status(text) => json!({ "status": text }),
        Reply::Error(error) if error.kind() == CommandErrorKind::ScriptsDisabled => {
            json!({ "error": error.text(), "code": "scripts_disabled" })
        }
        Reply::Error(error) => json!({ "error": error.text() }),
        Reply::Nil | Reply::NilArray | Reply::ConditionFailed { .. } => Value::Null,
        Reply::Integer(integer) => json!({ "integer": integer.to_string() }),
        Reply::Boolean(boolean) => to_json(Reply::from_bool(boolean), room),
        Reply::Double(double) => format_double(double).into(),
        Reply::BigNumber(digits) => digits.into(),
        Reply::Bytes(bytes) => json!(JsonBytes(bytes.to_vec())),
        Reply::Value(value) => match value.data {
            ValueData::Inline(bytes) => to_json(Reply::Bytes(bytes), room),
            ValueData::Chunked(_) | ValueData::Streamed(_) | ValueData::Omitted => truncated(),
        },
        Reply::Array(elements) | Reply::Set(elements) => {
            let mut values = Vec::new();
            for element in elements {
                values.push(to_json(element, room));
                if values.last().is_some_and(|last| last.get("truncated").is_some()) {
                    break;
                }
            }
            values.into()
        }
        Reply::Map(pairs) | Reply::Pairs(pairs) => {
            to_json(Reply::Array(flatten(pairs).flatten().collect()), room)
        }
        Reply::PairMap(pairs) => {
            to_json(Reply::Array(flatten(pairs).map(|pair| Reply::Array(pair.into())).collect()), room)
        }
        Reply::Streamed(streamed) => match to_json(streamed.head, room) {
            Value::Array(elements) => elements.into_iter().chain([truncated()]).collect(),
            _ => truncated(),
        },
        Reply::Page(_)
        | Reply::Counts(_)
        | Reply::Migration(_)
        | Reply::Head(_)
        | Reply::Usage(_)
        | Reply::Uploads(_) => Value::Null,
    }
}

/// `GET /session`
pub async fn session(call: Call<'_>) -> HttpResponse {
    let caller = call.caller;
    let counts =
        call.node.router.count(caller, None, &Scope::Cluster, Options::new(COUNT_TIMEOUT)).await.ok();
    let is_archived =
        counts.is_some() && call.node.router.restore_point(caller, caller.own_database()).await.is_some();
    let view = call.node.view();
    let mut databases = Vec::new();
    for number in 0..DATABASE_COUNT {
        let Some(database) = call.numbering.database(number) else { continue };
        if caller.databases().contains(database) {
            let keys = counts.as_ref().map(|counts| counts.get(database).keys);
            let name = view.databases.get(&database).and_then(|settings| settings.name.as_ref());
            databases.push(json!({ "db": number, "name": name, "keys": keys }));
        }
    }
    respond::json(
        &json!({ "role": caller.role.as_str(), "databases": databases, "is_archived": is_archived }),
        false,
    )
}

/// `GET /slowlog`
pub async fn slow_log(mut call: Call<'_>) -> Result<HttpResponse> {
    match call.query.number("limit")?.unwrap_or(DEFAULT_SLOW_REQUESTS) {
        limit @ 1..=MAX_SLOW_REQUESTS => report(call, ReportKind::SlowLog { limit }).await,
        _ => Err(bad_request(format!("limit must be between 1 and {MAX_SLOW_REQUESTS}"))),
    }
}

/// `GET /sizes`
pub async fn sizes(mut call: Call<'_>) -> Result<HttpResponse> {
    let since = call.query.number("since")?.unwrap_or(0);
    report(call, ReportKind::Sizes { since }).await
}

pub async fn report(call: Call<'_>, kind: ReportKind) -> Result<HttpResponse> {
    call.node.report(call.caller, call.numbering, kind).await.map(respond::json_bytes)
}
