//! Lets a client continue a `SCAN` on any node.
//!
//! Clients may parse a cursor as a double, so it has 53 bits: 16 identify the node whose
//! [`ScanCursors`](crate::kv::ScanCursors) hold its key, and 37 are random.

use super::RETRY_BACKOFF;
use crate::access::Caller;
use crate::clock::Instant;
use crate::encoding::codec::Blob;
use crate::error::{Error, ErrorCode, Result};
use crate::router::Router;
use crate::router::endpoints::{CursorRequest, LookUpCursor};
use crate::router::pipeline::reserve_waiting;
use crate::rpc::CallError;
use crate::system::random_u64;
use std::time::Duration;

const RANDOM_BITS: u32 = 37;
/// How long a node waits for routes that include the issuer of a cursor.
const ROUTES_TIMEOUT: Duration = Duration::from_millis(1900);

/// The bits of a cursor that identify the node at `address`.
fn node_tag(address: &str) -> u64 {
    u64::from(crc32fast::hash(address.as_bytes()) & 0xffff)
}

fn unknown_cursor() -> Error {
    Error::new(ErrorCode::NotFound, "invalid cursor: it is unknown or has expired")
        .hint("restart the scan with cursor 0")
}

impl Router {
    /// Issues a cursor for the keys after `after`. `connection` is the client connection's ID, starting at 1, and
    /// `resumed` is false for the first page of a scan.
    ///
    /// # Errors
    ///
    /// `Overloaded` if the tenant has too many unfinished scans.
    pub fn issue_cursor(
        &self,
        caller: &Caller,
        connection: i64,
        after: Vec<u8>,
        resumed: bool,
    ) -> Result<u64> {
        // Setting the lowest bit avoids 0, which ends a scan.
        let cursor =
            (node_tag(self.host.address()) << RANDOM_BITS) | (random_u64()? >> (64 - RANDOM_BITS)) | 1;
        self.cursors.insert(caller.tenant(), cursor, connection, after, resumed, self.now())?;
        Ok(cursor)
    }

    /// Returns the key after which the scan with this cursor resumes, whichever node issued it.
    ///
    /// # Errors
    ///
    /// `NotFound` if the cursor is unknown or belongs to another tenant, or if the node that issued it does not
    /// reply within `timeout`. `Overloaded` if this node or the issuing node is overloaded.
    pub async fn resume_cursor(&self, caller: &Caller, cursor: u64, timeout: Duration) -> Result<Vec<u8>> {
        if let Some(after) = self.cursors.resume(caller.tenant(), cursor, self.now()) {
            return Ok(after);
        }
        self.check_routes()?;
        let request = CursorRequest { tenant: caller.tenant(), cursor };
        let mut failure = unknown_cursor();
        for address in &self.find_issuers(cursor).await {
            let _pending = reserve_waiting(caller.tenant(), 0)?;
            match self.client.call::<LookUpCursor>(address, &request, Instant::now() + timeout).await {
                Ok(after) => return Ok(after.to_vec()),
                Err(CallError::Remote(error)) if error.code() == ErrorCode::NotFound => {}
                Err(error) if error.error().code() == ErrorCode::Overloaded => failure = error.into_error(),
                Err(_) => {
                    failure =
                        Error::new(ErrorCode::NotFound, format!("cannot fetch the cursor from {address}"))
                            .hint("retry, or restart the scan with cursor 0");
                }
            }
        }
        Err(failure)
    }

    /// Returns the other nodes that may have issued `cursor`. There are several only if their tags collide.
    async fn find_issuers(&self, cursor: u64) -> Vec<String> {
        let start = Instant::now();
        if node_tag(self.host.address()) != cursor >> RANDOM_BITS {
            // The issuer may have joined a moment ago.
            while self.nodes_with_tag(cursor).is_empty()
                && !self.host.has_routes_since(start)
                && start.elapsed() < ROUTES_TIMEOUT
            {
                self.host.request_route_refresh();
                tokio::time::sleep(RETRY_BACKOFF).await;
            }
        }
        self.nodes_with_tag(cursor)
    }

    fn nodes_with_tag(&self, cursor: u64) -> Vec<String> {
        let view = self.host.view();
        let workers = view.groups.iter().flat_map(|group| &group.members).map(|member| &member.address);
        let others = workers.chain(&view.masters).filter(|address| *address != self.host.address());
        others.filter(|address| node_tag(address) == cursor >> RANDOM_BITS).cloned().collect()
    }

    /// Returns the key of a cursor that this node issued, for a scan that continues on another node.
    pub(in crate::router) fn look_up_cursor(&self, request: &CursorRequest) -> Result<Blob> {
        let after = self.cursors.resume(request.tenant, request.cursor, self.now());
        after.map(Blob::from).ok_or_else(unknown_cursor)
    }
}
