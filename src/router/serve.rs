//! Serves the requests of other nodes' routers.

use super::dispatcher::lane::FAILOVER_TIMEOUT;
use super::dispatcher::routes::address_of;
use super::dispatcher::{AttemptResult, PortionLimits, REPLY_MARGIN};
use super::endpoints::{
    AskTerm, Execute, ExecuteRequest, ExecuteResponse, LookUpCursor, ReadChunk, ReadPiece, ReleasePins,
};
use super::errors::moved;
use super::local::charge_response;
use super::local::confirm::Proof;
use super::pipeline::reserve_waiting;
use super::{Router, leadership};
use crate::access::Role;
use crate::clock::Instant;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::{Command, Keyspace, Request, RequestLimits, TransactionLimits};
use crate::limits::{GaugeGuard, UNCHARGED_BYTES, blocking, pools};
use crate::replica::{Leader, Replica};
use crate::rpc::{self, Method};
use std::time::Duration;

/// A larger reply is not encoded on a network thread.
const MAX_INLINE_REPLY_BYTES: usize = 4 << 20;

impl Router {
    /// Handles a request with the method `Execute`, `AskTerm`, `ReadChunk`, `ReadPiece`, `ReleasePins` or
    /// `LookUpCursor`.
    ///
    /// # Errors
    ///
    /// Returns `BadRequest` for a malformed request or any other method. Errors from handling the request are
    /// returned so that they can be sent to the requesting node.
    pub async fn serve(&self, request: rpc::RpcRequest) -> Result<rpc::RpcReply> {
        let deadline = request.deadline - REPLY_MARGIN;
        match request.method {
            Method::Execute => self.serve_execute(request, deadline).await,
            Method::AskTerm => Ok(rpc::RpcReply::new::<AskTerm>(&self.replica()?.term_answer())),
            Method::ReadChunk => Box::pin(self.reader.serve_chunk(request.decode::<ReadChunk>()?)).await,
            Method::ReadPiece => Box::pin(self.reader.serve_piece(request.decode::<ReadPiece>()?)).await,
            Method::ReleasePins => {
                self.reader.leases.release(request.decode::<ReleasePins>()?);
                Ok(rpc::RpcReply::new::<ReleasePins>(&()))
            }
            Method::Cursor => Ok(rpc::RpcReply::new::<LookUpCursor>(
                &self.look_up_cursor(&request.decode::<LookUpCursor>()?)?,
            )),
            method => Err(Error::new(ErrorCode::BadRequest, format!("the router does not serve {method:?}"))),
        }
    }

    async fn serve_execute(&self, frame: rpc::RpcRequest, deadline: Instant) -> Result<rpc::RpcReply> {
        // Decode and check the request, and charge its memory to its tenant.
        let ExecuteRequest { group, relay, mut request, answer } = frame.decode::<Execute>()?;
        check_forwarded(&mut request)?;
        self.note_activity(&request.transactions);
        let tenant = request.caller.tenant();
        let is_read_only = request.is_read_only();
        let _request_memory = if frame.size() > UNCHARGED_BYTES {
            let mut reservation = pools::REQUESTS.empty(tenant);
            reservation.grow_or_overdraw(frame.size())?;
            Some(reservation)
        } else {
            None
        };
        // A parked request must not keep the connection's buffer alive.
        drop(frame);
        let replica = self.replica()?;
        let (leader, _) = leadership(&replica);
        // The sender's view may be stale, and this worker may have taken over the address of a former member.
        if self.host.identity().is_none_or(|identity| identity.group != group) {
            return Err(moved());
        }

        // Execute it if this member may. Otherwise relay it to the leader, or name the leader.
        let result = match leader {
            Leader::Remote(leader) if !request.stale && relay => {
                Box::pin(self.relay(group, leader, request, deadline)).await
            }
            Leader::Remote(leader) if !request.stale => AttemptResult::NotLeader { leader: Some(leader) },
            Leader::Unknown if !request.stale => AttemptResult::NotLeader { leader: None },
            _ => {
                // Any member may serve a stale read, and a waiter is released when its leader is deposed.
                let needs_leadership = !request.stale && request.as_blocking().is_none();
                let proof = answer.map_or(Proof::Missing, Proof::Answer);
                let response = tokio::select! {
                    biased;
                    response = self.execute_locally(&replica, request.into(), proof, deadline) => response?,
                    error = leadership_lost(&replica), if needs_leadership => return Err(error),
                };
                AttemptResult::Executed { response, leader: None }
            }
        };
        let (mut response, leader) = match result {
            AttemptResult::Executed { response, leader } => (response, leader),
            AttemptResult::NotLeader { leader } => {
                return Ok(rpc::RpcReply::new::<Execute>(&ExecuteResponse::NotLeader { leader }));
            }
            AttemptResult::Failed(error) | AttemptResult::NotSent(error) | AttemptResult::NoReply(error) => {
                return Err(error);
            }
        };

        // Encode the reply, which holds its memory until it is sent. A lease lets the sender read streamed values.
        charge_response(tenant, &mut response, is_read_only)?;
        let reservation = response.memory.take();
        let lease = self.reader.leases.grant(&mut response);
        let is_large = reservation.as_ref().is_some_and(|memory| memory.amount() > MAX_INLINE_REPLY_BYTES);
        let encode = move || {
            let reply = rpc::RpcReply::new::<Execute>(&ExecuteResponse::Executed { response, leader, lease });
            Ok(match reservation {
                Some(reservation) => reply.holding(reservation),
                None => reply,
            })
        };
        if !is_large {
            return encode();
        }
        // The sender would take a silent network thread for a failure, and the receipt may lack this reply.
        let _slow = GaugeGuard::new(&self.slow_operations);
        let encoded = blocking(encode).await;
        encoded.map_err(|error| Error::unknown_outcome(format!("the reply was lost: {}", error.detail())))
    }

    /// Passes a request on to the leader, which must not relay it again.
    async fn relay(&self, group: u32, leader: u32, request: Request, deadline: Instant) -> AttemptResult {
        let view = self.host.view();
        let not_leader = AttemptResult::NotLeader { leader: Some(leader) };
        let Some(address) = address_of(&view, group, leader) else { return not_leader };
        let _pending = if request.as_blocking().is_some() {
            None
        } else {
            match reserve_waiting(request.caller.tenant(), request.size()) {
                Ok(memory) => Some(memory),
                Err(error) => return AttemptResult::Failed(error),
            }
        };
        let max_silence = if request.as_blocking().is_some() { Duration::MAX } else { FAILOVER_TIMEOUT };
        let mut request = ExecuteRequest { group, relay: false, request, answer: None };
        match self.execute_remotely((leader, address), &mut request, deadline, max_silence).await {
            AttemptResult::Executed { response, .. } => {
                AttemptResult::Executed { response, leader: Some(leader) }
            }
            AttemptResult::NotSent(_) => not_leader,
            AttemptResult::NoReply(cause) => {
                let detail = format!(
                    "the write was sent to worker {leader} at {address}, but its outcome is unknown: {}",
                    cause.detail()
                );
                AttemptResult::Failed(Error::unknown_outcome(detail))
            }
            result => result,
        }
    }
}

/// Completes if a request has waited for some time, and `replica` may no longer be the leader. The sender
/// waits for a node that shows life, so it must be told to turn to another member.
async fn leadership_lost(replica: &Replica<Keyspace>) -> Error {
    const CHECK_INTERVAL: Duration = Duration::from_millis(100);
    tokio::time::sleep(FAILOVER_TIMEOUT).await;
    while leadership(replica).0 != Leader::Unknown && !replica.has_fallen_silent() {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
    Error::unknown_outcome("the leader has lost contact with its group; the write may have been applied")
}

/// Enforces the limits that the sender should have applied. They must hold before the request is queued.
fn check_forwarded(request: &mut Request) -> Result<()> {
    let limits = PortionLimits::default();
    request.reply_target_bytes = request.reply_target_bytes.min(limits.reply_bytes);
    if request.transactions.len() > limits.transactions {
        let detail = format!("a forwarded request is limited to {} transactions", limits.transactions);
        return Err(Error::new(ErrorCode::RequestTooLarge, detail));
    }
    for transaction in &request.transactions {
        if transaction.commands.iter().any(|command| matches!(command, Command::Internal(_))) {
            request.caller.check_role(Role::Admin)?;
        }
        // The sender cannot know this node's settings. Evaluation applies them to each transaction separately.
        transaction.check_limits(&RequestLimits::new(u64::MAX, TransactionLimits::MAX_BYTES))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::Caller;
    use crate::kv::{InternalCommand, Key, Set, Transaction};

    #[test]
    fn forwarded_requests_are_not_trusted() {
        let writer = Caller::with_role(Role::Write);
        let check = |caller: &Caller, transactions: Vec<Transaction>| {
            let mut request =
                Request { transactions, ..Request::single(caller.clone(), Transaction::default()) };
            check_forwarded(&mut request).map(|()| request.reply_target_bytes).map_err(|error| error.code())
        };
        let set = |size| Transaction::single(Set::new(Key::new(0, "k".into()), vec![0; size].into()));
        let cleanup = || vec![Transaction::single(InternalCommand::Cleanup)];
        assert_eq!(check(&writer, vec![set(1)]), Ok(1 << 20));
        assert_eq!(check(&writer, vec![set(1); 1025]), Err(ErrorCode::RequestTooLarge));
        assert_eq!(check(&writer, cleanup()), Err(ErrorCode::Forbidden));
        assert!(check(&Caller::admin(), cleanup()).is_ok());
    }
}
