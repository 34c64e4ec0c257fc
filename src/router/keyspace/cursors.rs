//! `SCAN` cursors.
//!
//! A scan resumes after a key, but clients parse cursors as 64-bit integers or as doubles, so the key cannot be
//! encoded in the cursor. The node that issues a cursor stores the key. A cursor has 53 bits: 16 identify that
//! node, so that any other node can fetch the key with one request, and 37 are random.
//!
//! Every tenant has its own table and memory quota. When a table is full, it evicts:
//!
//! 1. cursors that were already used, which are kept only so that a client can repeat a page;
//! 2. the oldest cursor of the connection that holds the most, unless it holds only a few.
//!
//! If neither frees enough memory, the new scan is rejected. A client that abandons scans thus evicts its own
//! cursors, not those of other clients.

use crate::access::{Caller, Tenant};
use crate::codec::Blob;
use crate::error::{Error, ErrorCode, Result};
use crate::limits::pools;
use crate::router::Router;
use crate::router::endpoints::{CursorRequest, LookUpCursor};
use crate::rpc::CallError;
use crate::system::random_u64;
use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

/// How long a cursor stays valid.
const CURSOR_TTL: Duration = Duration::from_secs(600);
/// How often expired cursors are freed.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(10);
/// The memory quota for the cursors of one tenant. Scans in progress may use twice as much, so that they can finish
/// while new ones are rejected.
const QUOTA_BYTES: usize = 8 << 20;
/// The approximate memory usage of a cursor, excluding its key.
const CURSOR_OVERHEAD: usize = 256;
/// A connection with at most this many unused cursors never loses one to eviction.
const PROTECTED_CURSORS: usize = 4;
const RANDOM_BITS: u32 = 37;
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(1900);

/// The ID of a client connection, starting at 1.
type Connection = i64;
/// The placeholder connection that holds cursors once they have been used.
const USED: Connection = 0;

/// The cursors that this node issued.
#[derive(Debug, Default)]
pub(in crate::router) struct Cursors {
    tables: HashMap<Tenant, CursorTable>,
    /// When expired cursors are next freed. Like all times in this module, it is measured from node startup.
    next_expiry: Duration,
}

/// The cursors of one tenant.
#[derive(Debug, Default)]
struct CursorTable {
    entries: HashMap<u64, StoredCursor>,
    /// The cursors of each holder, oldest first.
    by_holder: BTreeSet<(Connection, Duration, u64)>,
    /// The number of cursors of each holder.
    counts: HashMap<Connection, usize>,
    /// The same data as `counts`, ordered by count.
    by_count: BTreeSet<(usize, Connection)>,
    bytes: usize,
}

#[derive(Debug)]
struct StoredCursor {
    /// The key after which the scan resumes, without its database prefix.
    after: Vec<u8>,
    holder: Connection,
    issued: Duration,
}

impl CursorTable {
    fn insert(&mut self, cursor: u64, entry: StoredCursor) {
        self.remove(cursor);
        self.bytes += CURSOR_OVERHEAD + entry.after.len();
        self.by_holder.insert((entry.holder, entry.issued, cursor));
        self.adjust_count(entry.holder, 1);
        self.entries.insert(cursor, entry);
    }

    fn remove(&mut self, cursor: u64) -> Option<StoredCursor> {
        let entry = self.entries.remove(&cursor)?;
        self.bytes -= CURSOR_OVERHEAD + entry.after.len();
        self.by_holder.remove(&(entry.holder, entry.issued, cursor));
        self.adjust_count(entry.holder, -1);
        Some(entry)
    }

    fn adjust_count(&mut self, holder: Connection, difference: isize) {
        let old = self.counts.remove(&holder).unwrap_or(0);
        self.by_count.remove(&(old, holder));
        let new = old.saturating_add_signed(difference);
        if new > 0 {
            self.counts.insert(holder, new);
            self.by_count.insert((new, holder));
        }
    }

    /// The next cursor to evict, or `None` if no cursor may be evicted.
    fn eviction_candidate(&self) -> Option<u64> {
        let holder = if self.counts.contains_key(&USED) {
            USED
        } else {
            self.by_count.last().filter(|(count, _)| *count > PROTECTED_CURSORS)?.1
        };
        self.by_holder.range((holder, Duration::ZERO, 0)..).next().map(|(.., cursor)| *cursor)
    }
}

impl Cursors {
    /// Stores a cursor, unless the tenant's table is full. `resumed` is false for the first page of a scan.
    fn insert(&mut self, tenant: Tenant, cursor: u64, entry: StoredCursor, resumed: bool) -> bool {
        self.free_expired(entry.issued);
        let table = self.tables.entry(tenant).or_default();
        let size = CURSOR_OVERHEAD + entry.after.len();
        while table.bytes + size > QUOTA_BYTES
            && let Some(victim) = table.eviction_candidate()
        {
            table.remove(victim);
        }
        let fits = table.bytes + size <= if resumed { 2 * QUOTA_BYTES } else { QUOTA_BYTES };
        if fits {
            table.insert(cursor, entry);
        }
        fits
    }

    /// Returns the key of a cursor and marks the cursor as used.
    fn resume(&mut self, tenant: Tenant, cursor: u64, now: Duration) -> Option<Vec<u8>> {
        let table = self.tables.get_mut(&tenant)?;
        let entry = table.remove(cursor).filter(|entry| now < entry.issued + CURSOR_TTL)?;
        let after = entry.after.clone();
        table.insert(cursor, StoredCursor { holder: USED, ..entry });
        Some(after)
    }

    fn free_expired(&mut self, now: Duration) {
        if now < self.next_expiry {
            return;
        }
        self.next_expiry = now + EXPIRY_INTERVAL;
        self.tables.retain(|_, table| {
            let expired = table.entries.iter().filter(|(_, entry)| now >= entry.issued + CURSOR_TTL);
            for cursor in expired.map(|(cursor, _)| *cursor).collect::<Vec<_>>() {
                table.remove(cursor);
            }
            !table.entries.is_empty()
        });
    }
}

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
        let entry = StoredCursor { after, holder: connection, issued: self.now() };
        if self.cursors.lock().insert(caller.tenant(), cursor, entry, resumed) {
            return Ok(cursor);
        }
        let detail = format!("the cursors of this token's unfinished scans exceed {} MiB", QUOTA_BYTES >> 20);
        Err(Error::new(ErrorCode::Overloaded, detail)
            .hint("retry later; unused cursors expire after ten minutes"))
    }

    /// Returns the key after which the scan with this cursor resumes, whichever node issued it.
    ///
    /// # Errors
    ///
    /// `NotFound` if the cursor is unknown or belongs to another tenant, or if the node that issued it does not
    /// reply. `Overloaded` if this node or the issuing node is overloaded.
    pub async fn resume_cursor(&self, caller: &Caller, cursor: u64) -> Result<Vec<u8>> {
        if let Some(after) = self.cursors.lock().resume(caller.tenant(), cursor, self.now()) {
            return Ok(after);
        }
        self.check_routes()?;
        let view = self.host.view();
        let workers = view.groups.iter().flat_map(|group| &group.members).map(|member| &member.address);
        let others = workers.chain(&view.masters).filter(|address| *address != self.host.address());
        let (request, mut failure) = (CursorRequest { tenant: caller.tenant(), cursor }, unknown_cursor());
        // More than one node matches only if their tags collide.
        for address in others.filter(|address| node_tag(address) == cursor >> RANDOM_BITS) {
            let _pending = pools::FORWARDS.reserve(caller.tenant(), 1)?;
            match self.client.call::<LookUpCursor>(address, &request, Instant::now() + LOOKUP_TIMEOUT).await {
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

    /// Returns the key of a cursor that this node issued, for a scan that continues on another node.
    pub(in crate::router) fn look_up_cursor(&self, request: &CursorRequest) -> Result<Blob> {
        let after = self.cursors.lock().resume(request.tenant, request.cursor, self.now());
        after.map(Blob::from).ok_or_else(unknown_cursor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(holder: Connection, issued: Duration) -> StoredCursor {
        StoredCursor { after: vec![b'k'; 4000], holder, issued }
    }

    #[test]
    fn full_table_rejects_new_scans_until_cursors_expire() {
        let (mut cursors, start) = (Cursors::default(), Duration::ZERO);
        let stored =
            (1..10_000).filter(|id| cursors.insert(Tenant(7), *id, entry(*id as i64, start), false)).count();
        assert_eq!(stored, QUOTA_BYTES / (CURSOR_OVERHEAD + 4000));
        assert!(cursors.insert(Tenant(7), 20_000, entry(1, start), true), "a scan in progress continues");
        assert!(cursors.insert(Tenant(8), 20_000, entry(1, start), false), "another tenant is not affected");
        assert!(cursors.resume(Tenant(8), 1, start).is_none());
        assert!(cursors.resume(Tenant(7), 1, start).is_some());
        assert!(cursors.resume(Tenant(7), 1, start).is_some(), "a page can be repeated");
        assert!(cursors.resume(Tenant(7), 2, CURSOR_TTL).is_none());
        assert!(cursors.insert(Tenant(7), 20_001, entry(1, CURSOR_TTL), false));
        assert_eq!((cursors.tables.len(), cursors.tables[&Tenant(7)].by_holder.len()), (1, 1));
    }
}
