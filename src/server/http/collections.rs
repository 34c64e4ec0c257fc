//! `GET` and `HEAD /kv/KEY` for a hash, list, set, sorted set or stream.

use super::call::Call;
use super::respond;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::types::export::PageQuery;
use crate::kv::{KeyCommand, Outcome, Reply, Transaction};
use actix_web::HttpResponse;

/// Reads one page of a collection, after an earlier read has determined the key's type. Returns the response and,
/// for a stale read, the replication lag.
pub async fn read(call: &Call<'_>, query: PageQuery, stale: bool) -> Result<(HttpResponse, Option<u64>)> {
    let mut transaction = Transaction::single(KeyCommand::Stat(query.key.clone()));
    transaction.commands.push(KeyCommand::Page(Box::new(query)).into());
    let options = call.options()?.stale(stale);
    let (outcome, lag) = call.node.router.execute_with_lag(call.caller, transaction, options).await?;
    let replies = match outcome {
        Outcome::Executed(replies) => replies,
        other => return Err(other.into_reply().unexpected()),
    };
    match &replies[..] {
        [Reply::Value(value), Reply::Bytes(page)] => {
            let mut response = respond::collection(&value.meta, page.0.clone(), call.request.headers());
            if let Some(ttl) = value.ttl_ms {
                response.headers_mut().insert(respond::TTL, ttl.into());
            }
            Ok((response, lag))
        }
        [Reply::Nil, _] => Err(Error::new(ErrorCode::NotFound, "the key was deleted")),
        [_, Reply::Nil] => {
            let detail = "the type of the key changed during the read";
            Err(Error::new(ErrorCode::Overloaded, detail).hint("retry"))
        }
        _ => Err(replies.last().unwrap_or(&Reply::Nil).unexpected()),
    }
}
