//! Requests whose body is a transaction: `POST /batch`, with operations on keys in the same slot, and
//! `POST /admin/load`, with which the CLI restores and imports keys.

use super::body::BodyMemory;
use super::call::Call;
use super::params::{Namespace, bad_request, check_content_type, parse_ttl};
use super::{body, observed, respond};
use crate::access::Caller;
use crate::api::slots::database_of_slot;
use crate::api::{BatchBody, BatchOp, BatchReply, JsonBytes, MAX_BATCH_OPERATIONS};
use crate::clock::timeout;
use crate::encoding::codec;
use crate::encoding::text::printable;
use crate::error::{Error, ErrorCode, ErrorOutcome, Result};
use crate::kv::dump::load;
use crate::kv::{
    Expected, KeyCommand, Outcome, Precondition, Reply, Set, StringCommand, Transaction, Ttl,
    check_value_size,
};
use crate::limits::{UNCHARGED_BYTES, blocking, pools};
use crate::store::record::CHUNK_SIZE;
use actix_web::HttpResponse;
use bytes::Bytes;

const MAX_BODY_BYTES: usize = 8 << 20;
/// Approximate memory usage of a parsed operation, excluding its key and value.
const OPERATION_BYTES: usize = 256;
/// The most that an operation adds to the response.
const VERSION_BYTES: usize = 21;

/// A parsed batch. Check operations become the transaction's preconditions, and all other operations become its
/// commands.
#[derive(Debug, Default)]
pub struct ParsedBatch {
    transaction: Transaction,
    /// For each operation in the request, whether it is a check.
    is_check: Vec<bool>,
}

/// Handles `POST /batch`.
pub(super) async fn execute(mut call: Call<'_>) -> Result<HttpResponse> {
    // Parse the body into one transaction.
    let id = call.unconditional_request_id("use a check operation in the batch instead")?;
    let options = call.options()?;
    let database = call.database.0;
    let max_value = call.node.router.max_value();
    let (ParsedBatch { transaction, is_check }, _reservation) =
        parse_body(&mut call, MAX_BODY_BYTES, move |body| {
            parse(body, database, max_value).map(|batch| (batch.is_check.len() * OPERATION_BYTES, batch))
        })
        .await?;
    let transaction = confine(transaction, call.caller)?;
    observed::note_body(call.request, &transaction);
    // Once the batch has been written, it is too late to refuse its response.
    let mut response_memory = pools::REPLIES.empty(call.caller.tenant());
    if is_check.len() * VERSION_BYTES > UNCHARGED_BYTES {
        response_memory.grow(is_check.len() * VERSION_BYTES)?;
    }

    // Execute it. Its commands and preconditions are numbered separately, so map them back to the operations.
    match call.node.router.execute(call.caller, transaction.with_id(id), options).await? {
        Outcome::Executed(replies) => {
            let mut versions = replies.into_iter().map(|reply| match reply {
                Reply::Stored { version, .. } => Some(version),
                _ => None,
            });
            let versions =
                is_check.iter().map(|is_check| if *is_check { None } else { versions.next()? }).collect();
            Ok(respond::json(&BatchReply { versions }, false))
        }
        Outcome::PreconditionFailed { index, current } => {
            let position =
                (0..is_check.len()).filter(|position| is_check[*position]).nth(index).unwrap_or(index);
            let found = match current {
                Some(version) => format!("the key has version {version}"),
                None => "the key does not exist".to_owned(),
            };
            let detail = format!("the condition of operation {position} in the batch failed: {found}");
            Err(Error::new(ErrorCode::ConditionFailed, detail).hint("nothing was written"))
        }
    }
}

/// Handles `POST /admin/load`. The response to an empty load is the size of the largest item that a load may have.
pub(super) async fn load(mut call: Call<'_>) -> Result<HttpResponse> {
    if let Some(purpose) = call.query.bytes("purpose") {
        call.audited(
            format!("load keys; the client says: {}", crate::encoding::text::excerpt(&purpose)),
            async { Ok(()) },
        )
        .await?;
    }
    let id = call.unconditional_request_id("remove the header")?;
    let options = call.options()?;
    let limits = call.node.router.request_limits();
    let (transaction, _memory) =
        parse_body(&mut call, limits.bytes, move |body| codec::sharing(body, || load::parse(body, &limits)))
            .await?;
    if transaction.commands.is_empty() {
        return Ok(respond::json(&limits.item_bytes(), false));
    }
    let transaction = confine(transaction, call.caller)?;
    observed::note_body(call.request, &transaction);
    // Probes are safe to repeat, and their replies could be too large to remember.
    let id = if transaction.is_read_only() { None } else { id };
    match call.node.router.execute_with_libraries(call.caller, transaction.with_id(id), options).await? {
        Outcome::Executed(replies) if replies.is_empty() => Ok(HttpResponse::NoContent().finish()),
        Outcome::Executed(replies) => {
            if let [Reply::Bytes(bytes)] = &replies[..] {
                return Ok(HttpResponse::Ok().content_type("application/octet-stream").body(bytes.0.clone()));
            }
            let exists: Vec<bool> = replies.iter().map(|reply| matches!(reply, Reply::Integer(1))).collect();
            Ok(respond::json(&exists, false))
        }
        Outcome::PreconditionFailed { current: Some(_), .. } => {
            Err(Error::new(ErrorCode::ConditionFailed, "the key exists"))
        }
        Outcome::PreconditionFailed { current: None, .. } => {
            Err(Error::new(ErrorCode::NotFound, "its staging key expired or was deleted"))
        }
    }
}

/// Keeps a transaction whose keys and databases the client has chosen away from the groups of other
/// databases. Even a refusal there would take the time of their applications.
fn confine(mut transaction: Transaction, caller: &Caller) -> Result<Transaction> {
    let Some(own) = caller.own_database() else { return Ok(transaction) };
    for slot in transaction.slots() {
        caller.check_database(Some(database_of_slot(slot)))?;
    }
    transaction.database = own;
    Ok(transaction)
}

/// Reads a body of up to `limit` bytes and parses it on another thread, because that can take milliseconds.
/// `parse` also returns the memory that its result takes beyond the size of the body.
async fn parse_body<T: Send + 'static>(
    call: &mut Call<'_>,
    limit: usize,
    parse: impl FnOnce(&Bytes) -> Result<(usize, T)> + Send + 'static,
) -> Result<(T, BodyMemory)> {
    let (body, mut memory) = body::read(call, limit).await?;
    let permit = timeout(call.timeout()?, pools::BATCH_PARSERS.acquire(call.caller.tenant(), 1)).await;
    let permit = permit.map_err(|_| {
        Error::new(ErrorCode::Overloaded, "too many batches are waiting at this node")
            .outcome(ErrorOutcome::NothingWritten)
            .hint("send fewer batches concurrently")
    })?;
    blocking(move || {
        let _permit = permit;
        let (bytes, parsed) = parse(&body.into())?;
        memory.grow(bytes)?;
        Ok((parsed, memory))
    })
    .await
}

/// Parses and validates the JSON body of a batch. Each value may be at most `max_value` bytes long.
///
/// # Errors
///
/// [`ErrorCode::BadRequest`], [`ErrorCode::RequestTooLarge`], [`ErrorCode::ValueTooLarge`], [`ErrorCode::KeyEmpty`]
/// or [`ErrorCode::CrossSlot`].
pub fn parse(body: &[u8], database: u8, max_value: u64) -> Result<ParsedBatch> {
    let body: BatchBody = serde_json::from_slice(body).map_err(|error| {
        // The message can quote the whole input.
        bad_request(format!("invalid batch: {}", printable(error.to_string().as_bytes())))
            .hint("send {\"ops\":[{\"op\":\"put\",\"key\":\"A\",\"value\":\"happy\"}]}")
    })?;
    if body.ops.is_empty() {
        return Err(bad_request("the batch has no operations"));
    }
    if body.ops.len() > MAX_BATCH_OPERATIONS {
        let detail = format!("the batch has more than {MAX_BATCH_OPERATIONS} operations");
        return Err(Error::new(ErrorCode::RequestTooLarge, detail).hint("split it into several batches"));
    }
    let mut batch = ParsedBatch::default();
    let slots = body.ops.into_iter().enumerate().map(|(position, operation)| {
        batch
            .push(operation, Namespace(database), max_value)
            .map_err(|error| error.context(&format!("operation {position} of the batch")))
    });
    let slots = slots.collect::<Result<Vec<u16>>>()?;
    if let Some(position) = slots.iter().position(|slot| *slot != slots[0]) {
        let detail = format!("operations 0 and {position} of the batch have keys in different slots");
        return Err(Error::new(ErrorCode::CrossSlot, detail)
            .hint("give the keys a common {tag}, as in {user1}.name and {user1}.mail"));
    }
    Ok(batch)
}

impl ParsedBatch {
    /// Adds an operation, and returns the slot of its key.
    fn push(&mut self, operation: BatchOp, database: Namespace, max_value: u64) -> Result<u16> {
        let parse_key = |key: JsonBytes| database.key(key.0).map(|key| (key.slot(), key));
        let Transaction { preconditions, commands, .. } = &mut self.transaction;
        self.is_check.push(matches!(operation, BatchOp::Check { .. }));
        match operation {
            BatchOp::Put { key, value: JsonBytes(value), content_type, ttl } => {
                if value.len() > CHUNK_SIZE {
                    let detail = format!(
                        "the value is {} bytes long; the limit in a batch is {CHUNK_SIZE}",
                        value.len()
                    );
                    return Err(
                        Error::new(ErrorCode::ValueTooLarge, detail).hint("store it with PUT /kv/KEY")
                    );
                }
                check_value_size(value.len() as u64, max_value)?;
                let content_type = check_content_type(content_type.as_deref().unwrap_or_default())?;
                let ttl = Ttl::from_millis(ttl.as_deref().map(parse_ttl).transpose()?);
                let (slot, key) = parse_key(key)?;
                commands.push(
                    StringCommand::Set(Set { content_type, ttl, ..Set::new(key, value.into()) }).into(),
                );
                Ok(slot)
            }
            BatchOp::Delete { key } => {
                let (slot, key) = parse_key(key)?;
                commands.push(KeyCommand::BatchDelete(key).into());
                Ok(slot)
            }
            BatchOp::Check { key, version } => {
                let (slot, key) = parse_key(key)?;
                let expected = if version == 0 { Expected::Absent } else { Expected::Version(version) };
                preconditions.push(Precondition { key, expected });
                Ok(slot)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::Key;
    use proptest::prelude::*;

    #[test]
    fn checks_become_preconditions_and_writes_become_commands() {
        let body = r#"{"ops":[
            {"op":"check","key":"{a}1","version":0},
            {"op":"put","key":"{a}2","value":{"base64":"/wA="},"ttl":"5s","content_type":"text/plain"},
            {"op":"check","key":"{a}1","version":7},
            {"op":"delete","key":"{a}3"}]}"#;
        let ParsedBatch { transaction, is_check } = parse(body.as_bytes(), 0, u64::MAX).unwrap();
        assert_eq!(is_check, [true, false, true, false]);
        let expected: Vec<_> = transaction.preconditions.iter().map(|check| check.expected).collect();
        assert_eq!(expected, [Expected::Absent, Expected::Version(7)]);
        let key = |name: &'static str| Key::from_stored(name.into()).unwrap();
        let set = Set::new(key("{a}2"), vec![0xff, 0].into());
        let set = Set { content_type: "text/plain".into(), ttl: Ttl::from_millis(Some(5000)), ..set };
        let commands = [StringCommand::Set(set).into(), KeyCommand::BatchDelete(key("{a}3")).into()];
        assert_eq!(transaction.commands[..], commands);
    }

    #[test]
    fn invalid_batches_have_specific_error_codes() {
        let too_many = vec![r#"{"op":"delete","key":"a"}"#; MAX_BATCH_OPERATIONS + 1].join(",");
        for (operations, code) in [
            ("happy", ErrorCode::BadRequest),
            ("", ErrorCode::BadRequest),
            (r#"{"op":"get","key":"a"}"#, ErrorCode::BadRequest),
            (r#"{"op":"delete","key":"a","extra":1}"#, ErrorCode::BadRequest),
            (r#"{"op":"put","key":"a","value":"b","ttl":"0"}"#, ErrorCode::BadRequest),
            (r#"{"op":"put","key":"a","value":"b","content_type":"a\nb"}"#, ErrorCode::BadRequest),
            (r#"{"op":"put","key":"a","value":"large"}"#, ErrorCode::ValueTooLarge),
            (r#"{"op":"delete","key":""}"#, ErrorCode::KeyEmpty),
            (r#"{"op":"delete","key":"a"},{"op":"delete","key":"b"}"#, ErrorCode::CrossSlot),
            (&too_many, ErrorCode::RequestTooLarge),
        ] {
            let body = format!(r#"{{"ops":[{operations}]}}"#);
            assert_eq!(parse(body.as_bytes(), 0, 4).unwrap_err().code(), code, "{operations:.80}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bodies_never_panic(body: Vec<u8>, text in r#"\{"ops":\[\{"op":"(put|delete|check)".{0,40}"#) {
            let _ = parse(&body, 0, u64::MAX);
            let _ = parse(text.as_bytes(), 0, u64::MAX);
        }
    }
}
