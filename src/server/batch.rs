//! Requests for many keys: batches, and clearing a group.
//!
//! Everything about a batch that can be refused without the replica is refused here: the number of operations, the length of keys,
//! times to live, keys that lie in more than one slot.

use super::node::Node;
use super::params::{check_content_type, parse_ttl};
use super::proxy::Target;
use super::route::Call;
use super::{blocking, body, respond, route, values};
use crate::cluster::slots;
use crate::cluster::view::{BatchBody, BatchOp, BatchReply, GroupView, MAX_BATCH_OPERATIONS};
use crate::error::{Error, ErrorCode, Result};
use crate::replica::command::{BatchCommand, Command, Condition, Put, Reply};
use crate::replica::{CHUNK_SIZE, checksum};
use actix_web::HttpResponse;
use tokio::time::timeout_at;

/// The most bytes of a batch's body.
pub const BYTES: usize = 8 << 20;
/// Approximate memory of a parsed operation, in addition to its key and value.
const OPERATION_BYTES: usize = 256;

/// The request id of a request on which no condition is looked at. Errors with [`ErrorCode::BadRequest`] if there is one.
fn unconditional(it: &Call<'_>, hint: &str) -> Result<Option<String>> {
    match values::conditions(it.context)? {
        (Condition::Any, id) => Ok(id),
        _ => {
            let detail = "If-Match and If-None-Match are not supported for this request";
            Err(Error::new(ErrorCode::BadRequest, detail).hint(hint))
        }
    }
}

/// Several operations at once, within one slot.
pub(crate) async fn batch(it: Call<'_>) -> Result<HttpResponse> {
    let id = unconditional(&it, "use a check operation in the batch instead")?;
    let body::Body { bytes, mut lease } = body::read(it.context, BYTES).await?;
    let parser = it.context.node.batch_parsers.acquire_for(it.context.tenant);
    let permit = timeout_at(it.context.deadline()?.into(), parser).await.map_err(|_| {
        Error::new(ErrorCode::Overloaded, "too many batches are waiting at this node; nothing was written")
            .hint("send fewer batches concurrently")
    })?;
    // A long one takes milliseconds: reads of single keys do not wait behind it.
    let parsed = blocking(move || {
        let _permit = permit;
        let commands = parse(&bytes)?;
        lease.grow(commands.len() * OPERATION_BYTES)?;
        Ok((commands, lease))
    });
    let (commands, _lease) = parsed.await?;
    commands.iter().try_for_each(|command| it.context.grant.check_key(key(command)))?;
    let slot = commands.first().map(|command| slots::slot(key(command))).unwrap_or_default();
    match values::write(it.context, Target::Slot(slot), id, Command::Batch(commands)).await? {
        Reply::Batch(versions) => Ok(respond::json(&BatchReply { versions }, false)),
        Reply::ConditionFailed { current, op } => {
            let which = op.map_or_else(|| "an operation".to_owned(), |op| format!("operation {op}"));
            let found =
                current.map_or("the key does not exist".into(), |v| format!("the key has version {v}"));
            Err(Error::new(
                ErrorCode::ConditionFailed,
                format!("the condition of {which} in the batch failed: {found}"),
            )
            .hint("nothing was written"))
        }
        reply => Err(values::unexpected(&reply)),
    }
}

/// Removes every key of a group.
pub(crate) async fn clear(it: Call<'_>) -> Result<HttpResponse> {
    it.context.grant.check_key(b"")?;
    let index = it.index()?;
    let id = unconditional(&it, "remove the headers; clearing a group is unconditional")?;
    check_group(it.context.node, index)?;
    match values::write(it.context, Target::Group(index), id, Command::Clear).await? {
        Reply::Cleared { keys } => {
            Ok(respond::json(&serde_json::json!({ "group": index, "cleared": keys }), false))
        }
        reply => Err(values::unexpected(&reply)),
    }
}

/// Errors unless worker `index` founded a group; a clone's index names none.
fn check_group(node: &Node, index: u32) -> Result<()> {
    let view = node.view();
    if view.group(index).is_some() || node.group() == Some(index) {
        return Ok(());
    }
    Err(match view.worker(index) {
        _ if view.groups.is_empty() => node.no_worker(),
        Some((GroupView { group, .. }, _)) => {
            let detail =
                format!("worker {index} is a replica in group {group}, and there is no group {index}");
            Error::new(ErrorCode::Conflict, detail)
                .hint(format!("to clear all replicas of that group, run catstore clear {group}"))
        }
        None => Error::new(ErrorCode::NotFound, format!("group {index} does not exist"))
            .hint("run catstore status to list the groups"),
    })
}

/// The commands of a batch's body.
///
/// Errors: [`ErrorCode::BadRequest`], [`ErrorCode::RequestTooLarge`], [`ErrorCode::ValueTooLarge`], [`ErrorCode::KeyEmpty`], [`ErrorCode::KeyTooLong`], [`ErrorCode::CrossSlot`].
pub fn parse(body: &[u8]) -> Result<Vec<BatchCommand>> {
    let body: BatchBody = serde_json::from_slice(body).map_err(|error| {
        // The message can quote the whole input.
        let error = respond::shown(error.to_string().as_bytes());
        Error::new(ErrorCode::BadRequest, format!("invalid batch: {error}"))
            .hint("send {\"ops\":[{\"op\":\"put\",\"key\":\"A\",\"value\":\"happy\"}]}")
    })?;
    if body.ops.is_empty() {
        return Err(Error::new(ErrorCode::BadRequest, "the batch has no operations"));
    }
    if body.ops.len() > MAX_BATCH_OPERATIONS {
        let detail = format!("the batch has more than {MAX_BATCH_OPERATIONS} operations");
        return Err(Error::new(ErrorCode::RequestTooLarge, detail).hint("split it into several batches"));
    }
    let parsed = body.ops.into_iter().enumerate().map(|(position, op)| {
        command(op).map_err(|error| error.context(&format!("operation {position} of the batch")))
    });
    let commands = parsed.collect::<Result<Vec<BatchCommand>>>()?;
    let mut slots = commands.iter().map(|command| slots::slot(key(command)));
    let first = slots.next();
    if let Some(position) = slots.position(|slot| Some(slot) != first) {
        let detail = format!("operations 0 and {} of the batch have keys in different slots", position + 1);
        return Err(Error::new(ErrorCode::CrossSlot, detail)
            .hint("give the keys a common {tag}, as in {user1}.name and {user1}.mail"));
    }
    Ok(commands)
}

/// The key of one operation.
pub fn key(command: &BatchCommand) -> &[u8] {
    match command {
        BatchCommand::Put(put) => &put.key,
        BatchCommand::Delete { key } | BatchCommand::Check { key, .. } => key,
    }
}

fn command(op: BatchOp) -> Result<BatchCommand> {
    let command = match op {
        // A batch stores each value as one row, and readers rely on no row being larger than a chunk.
        BatchOp::Put { value, .. } if value.0.len() > CHUNK_SIZE => {
            let detail =
                format!("the value is {} bytes long; the limit in a batch is {CHUNK_SIZE}", value.0.len());
            return Err(Error::new(ErrorCode::ValueTooLarge, detail).hint("store it with PUT /kv/KEY"));
        }
        BatchOp::Put { key, value, content_type, ttl } => BatchCommand::Put(Put {
            key: key.0,
            checksum: checksum(&value.0),
            value: value.0.into(),
            content_type: content_type.as_deref().map(check_content_type).transpose()?.unwrap_or_default(),
            ttl: ttl.as_deref().map(parse_ttl).transpose()?,
            condition: Condition::Any,
        }),
        BatchOp::Delete { key } => BatchCommand::Delete { key: key.0 },
        BatchOp::Check { key, version } => {
            let condition = if version == 0 { Condition::Absent } else { Condition::Version(version) };
            BatchCommand::Check { key: key.0, condition }
        }
    };
    route::check_key(key(&command))?;
    Ok(command)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn kind(body: &str) -> ErrorCode {
        parse(body.as_bytes()).unwrap_err().code()
    }

    #[test]
    fn a_batch_becomes_commands() {
        let body = r#"{"ops":[
            {"op":"check","key":"{a}1","version":0},
            {"op":"check","key":"{a}1","version":7},
            {"op":"put","key":"{a}2","value":{"base64":"/wA="},"ttl":"5s","content_type":"text/plain"},
            {"op":"delete","key":"{a}3"}]}"#;
        let commands = parse(body.as_bytes()).unwrap();
        assert_eq!(commands[0], BatchCommand::Check { key: b"{a}1".to_vec(), condition: Condition::Absent });
        assert_eq!(
            commands[1],
            BatchCommand::Check { key: b"{a}1".to_vec(), condition: Condition::Version(7) }
        );
        let BatchCommand::Put(put) = &commands[2] else { panic!("a put") };
        assert_eq!(
            (&put.value[..], put.ttl, put.content_type.as_str()),
            (&b"\xff\x00"[..], Some(5000), "text/plain")
        );
        assert_eq!(put.checksum, checksum(b"\xff\x00"));
        assert_eq!(commands[3], BatchCommand::Delete { key: b"{a}3".to_vec() });
    }

    #[test]
    fn what_is_wrong_has_its_own_word() {
        assert_eq!(kind("happy"), ErrorCode::BadRequest);
        assert_eq!(kind(r#"{"ops":[]}"#), ErrorCode::BadRequest);
        assert_eq!(kind(r#"{"ops":[{"op":"get","key":"a"}]}"#), ErrorCode::BadRequest);
        assert_eq!(kind(r#"{"ops":[{"op":"delete","key":"a","extra":1}]}"#), ErrorCode::BadRequest);
        assert_eq!(kind(r#"{"ops":[{"op":"put","key":"a","value":"b","ttl":"0"}]}"#), ErrorCode::BadRequest);
        assert_eq!(
            kind(r#"{"ops":[{"op":"put","key":"a","value":"b","content_type":"a\nb"}]}"#),
            ErrorCode::BadRequest
        );
        assert_eq!(kind(r#"{"ops":[{"op":"delete","key":""}]}"#), ErrorCode::KeyEmpty);
        assert_eq!(
            kind(r#"{"ops":[{"op":"delete","key":"a"},{"op":"delete","key":"b"}]}"#),
            ErrorCode::CrossSlot
        );
        let long = format!(r#"{{"ops":[{{"op":"delete","key":"{}"}}]}}"#, "k".repeat(4097));
        assert_eq!(kind(&long), ErrorCode::KeyTooLong);
        let many = format!(
            r#"{{"ops":[{}]}}"#,
            vec![r#"{"op":"delete","key":"a"}"#; MAX_BATCH_OPERATIONS + 1].join(",")
        );
        assert_eq!(kind(&many), ErrorCode::RequestTooLarge);
    }

    proptest! {
        #[test]
        fn arbitrary_bodies_never_panic(body: Vec<u8>, text in r#"\{"ops":\[\{"op":"(put|delete|check)".{0,40}"#) {
            let _ = parse(&body);
            let _ = parse(text.as_bytes());
        }
    }
}
