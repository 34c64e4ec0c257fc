//! Sends a request to another node without retrying.

use crate::clock::{self, Instant};
use crate::error::{Error, ErrorCode};
use crate::kv::Transaction;
use crate::limits::MAX_INLINE_ARGUMENTS;
use crate::replica::Leader;
use crate::router::Router;
use crate::router::dispatcher::AttemptResult;
use crate::router::endpoints::{Execute, ExecuteBlocking, ExecuteLarge, ExecuteRequest, ExecuteResponse};
use crate::rpc::CallError;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A larger request is not sent on the connection that other requests share.
const MAX_SHARED_BYTES: usize = 4 << 20;
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(50);

impl Router {
    /// Executes `request` on the member with this index and address. Stops waiting if that member is silent for
    /// `max_silence`, or is silent and has a successor.
    /// One that has merely handed over still replies, also if the receipt had no room for the results.
    pub(in crate::router) async fn execute_remotely(
        &self,
        (index, address): (u32, &str),
        request: &mut ExecuteRequest,
        deadline: Instant,
        max_silence: Duration,
    ) -> AttemptResult {
        // An answer is good for one message. Since the last one, a write may have committed at a new leader.
        request.answer = self.answer_for(request.group, &request.request);
        let request = &*request;
        let mut call = pin!(self.call(address, request, deadline, max_silence));
        // Waiters are many, and their connection is closed if it is silent.
        if request.request.stale || request.request.as_blocking().is_some() {
            return call.await;
        }
        loop {
            match clock::timeout(LEADER_CHECK_INTERVAL, &mut call).await {
                Ok(result) => return result,
                Err(_) if self.is_replaced(request.group, index) => {
                    return AttemptResult::NoReply(Error::new(
                        ErrorCode::Unreachable,
                        "it is no longer the leader",
                    ));
                }
                Err(_) => {}
            }
        }
    }

    /// Returns whether this node is a member of `group`, and hears from another leader but not from member `index`.
    fn is_replaced(&self, group: u32, index: u32) -> bool {
        self.host.identity().is_some_and(|identity| identity.group == group)
            && self.replica().is_ok_and(|replica| {
                let has_successor = match replica.leader() {
                    Leader::Local => true,
                    Leader::Remote(leader) => leader != index,
                    Leader::Unknown => false,
                };
                has_successor && !replica.stats().in_contact.contains(&index)
            })
    }

    async fn call(
        &self,
        address: &str,
        request: &ExecuteRequest,
        deadline: Instant,
        max_silence: Duration,
    ) -> AttemptResult {
        self.forwards.fetch_add(1, Ordering::Relaxed);

        // Large and blocking requests have their own methods, so that they do not hold up the others.
        let transactions = request.request.transactions.iter();
        let bytes = request.request.size();
        let is_large = bytes > MAX_SHARED_BYTES
            || bytes > MAX_INLINE_ARGUMENTS
                && transactions.flat_map(Transaction::keys).count() > MAX_INLINE_ARGUMENTS;
        let result = if is_large {
            self.client.call_while_alive::<ExecuteLarge>(address, request, deadline, max_silence).await
        } else if request.request.as_blocking().is_some() {
            self.client.call_while_alive::<ExecuteBlocking>(address, request, deadline, max_silence).await
        } else {
            self.client.call_while_alive::<Execute>(address, request, deadline, max_silence).await
        };

        // Translate the result for the dispatcher, which must know whether the request may have been executed.
        match result {
            Ok(ExecuteResponse::Executed { mut response, leader, lease }) => {
                if let Some(lease) = lease {
                    self.reader.leases.adopt(address, lease, &mut response);
                }
                AttemptResult::Executed { response, leader }
            }
            Ok(ExecuteResponse::NotLeader { leader }) => AttemptResult::NotLeader { leader },
            Err(CallError::Remote(error)) => AttemptResult::Failed(error),
            Err(CallError::NoReply(error)) => AttemptResult::NoReply(error),
            Err(CallError::NotSent(error)) => match error.code() {
                // These do not mean that the member is down.
                ErrorCode::Overloaded | ErrorCode::RequestTooLarge | ErrorCode::DeadlineExceeded => {
                    AttemptResult::Failed(error)
                }
                _ => AttemptResult::NotSent(error),
            },
        }
    }
}
