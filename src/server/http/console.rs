//! The endpoints that the web UI adds to those for keys: Redis commands, the databases, and reports on the activity.

use super::call::Call;
use super::params::bad_request;
use super::reply_json::ReplyJson;
use super::{body, respond};
use crate::access::Caller;
use crate::api::JsonBytes;
use crate::api::slots::DATABASE_COUNT;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::Reply;
use crate::limits::{MAX_INLINE_ARGUMENTS, UNCHARGED_BYTES, blocking, pools};
use crate::node::{Node, ReportKind};
use crate::router::{Options, Scope};
use crate::server::admission::OpenConnection;
use actix_web::HttpResponse;
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use futures_util::{StreamExt as _, stream};
use serde::Deserialize;
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;

const MAX_COMMAND_BYTES: usize = 1 << 20;
/// The reply of a command that only reads is truncated at this size.
const MAX_REPLY_BYTES: usize = 5 << 18;
/// The same, if memory is short. Even if each byte takes six in JSON, such a reply needs no reservation.
const UNCHARGED_REPLY_BYTES: usize = UNCHARGED_BYTES / 6;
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
    let size = reply.size();
    if may_write {
        memory.set_unchecked(size);
    } else if size > UNCHARGED_BYTES && memory.resize(size).is_err() {
        room = UNCHARGED_REPLY_BYTES;
    }
    let json = ReplyJson::new(reply, room);
    let (first, json) =
        if size <= UNCHARGED_BYTES { next_slice(json) } else { blocking(|| Ok(next_slice(json))).await? };
    let mut response = HttpResponse::Ok();
    response.content_type("application/json");
    if json.is_finished() {
        return Ok(response.body(first));
    }
    let rest = stream::try_unfold((json, memory), async |(json, memory)| {
        if json.is_finished() {
            return Ok(None);
        }
        let (slice, json) = blocking(|| Ok(next_slice(json))).await?;
        Ok::<_, Error>(Some((slice, (json, memory))))
    });
    Ok(response.streaming(stream::iter([Ok(first)]).chain(rest)))
}

fn next_slice(mut json: ReplyJson) -> (Bytes, ReplyJson) {
    (json.next_slice(), json)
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
