//! Sends a request to another node, once.

use super::Router;
use super::dispatcher::AttemptResult;
use super::endpoints::{Execute, ExecuteRequest, ExecuteResponse};
use crate::error::ErrorCode;
use crate::kv::Request;
use crate::rpc::CallError;
use std::sync::atomic::Ordering;
use std::time::Instant;

impl Router {
    /// Asks the member of `group` at `address` to execute `request`.
    pub(super) async fn execute_remotely(
        &self,
        address: &str,
        group: u32,
        request: Request,
        relay: bool,
        deadline: Instant,
    ) -> AttemptResult {
        self.forwards.fetch_add(1, Ordering::Relaxed);
        match self.client.call::<Execute>(address, &ExecuteRequest { group, relay, request }, deadline).await
        {
            Ok(ExecuteResponse::Executed { mut response, leader, lease }) => {
                if let Some(lease) = lease {
                    self.adopt_lease(address, lease, &mut response);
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
