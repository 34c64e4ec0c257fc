//! `SCAN` cursors.
//!
//! A scan resumes after a key, but clients parse cursors as 64-bit integers or as doubles, so the key cannot
//! travel in the cursor. The node that issues a cursor stores the key. A cursor has 53 bits: 16 identify that
//! node, so that any other node can fetch the key with one request, and 37 are random.
//!
//! Every token has its own table and memory quota. When a table is full, it evicts:
//!
//! 1. cursors that were already used, which are kept only so that a client can repeat a page;
//! 2. the oldest cursor of the connection that holds the most, unless it holds only a few.
//!
//! If neither frees enough memory, the new scan is rejected. A client that abandons scans thus evicts its own
//! cursors, not those of other clients.

use crate::error::{Error, ErrorCode, Result};
use crate::server::handler::Context;
use crate::server::node::Node;
use crate::server::params::number;
use crate::server::route::{Call, LONGEST_KEY};
use crate::server::{proxy, random};
use actix_web::HttpResponse;
use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

/// How long a cursor stays valid.
const CURSOR_TTL: Duration = Duration::from_secs(600);
/// How often expired cursors are freed.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(10);
/// Memory for the cursors of one token. Scans in progress may use twice as much, so that they can finish while
/// new ones are rejected.
const QUOTA_BYTES: usize = 8 << 20;
/// Approximate memory of a cursor, excluding its key.
const CURSOR_OVERHEAD: usize = 256;
/// A connection with at most this many unused cursors never loses one to eviction.
const PROTECTED_CURSORS: usize = 4;
const RANDOM_BITS: u32 = 37;
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(1900);

/// Identifies a token. It is the same on every node.
pub(super) type Tenant = u64;
/// The ID of a client connection, from 1.
type Connection = i64;
/// The holder of cursors that were already used.
const USED: Connection = 0;

/// The cursors that this node issued.
#[derive(Debug, Default)]
pub(crate) struct Cursors {
    tables: HashMap<Tenant, CursorTable>,
    /// Like all times here, measured from the start of the node.
    next_expiry: Duration,
}

/// The cursors of one token.
#[derive(Debug, Default)]
struct CursorTable {
    entries: HashMap<u64, Entry>,
    /// The cursors of each holder, oldest first.
    by_holder: BTreeSet<(Connection, Duration, u64)>,
    /// The number of cursors of each holder.
    counts: HashMap<Connection, usize>,
    /// The same, ordered by number.
    by_count: BTreeSet<(usize, Connection)>,
    bytes: usize,
}

#[derive(Debug)]
struct Entry {
    /// The key after which the scan resumes, without its database prefix.
    after: Vec<u8>,
    holder: Connection,
    issued: Duration,
}

impl CursorTable {
    fn insert(&mut self, cursor: u64, entry: Entry) {
        self.remove(cursor);
        self.bytes += CURSOR_OVERHEAD + entry.after.len();
        self.by_holder.insert((entry.holder, entry.issued, cursor));
        self.adjust_count(entry.holder, 1);
        self.entries.insert(cursor, entry);
    }

    fn remove(&mut self, cursor: u64) -> Option<Entry> {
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

    /// The next cursor to evict, if any may be.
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
    /// Stores a cursor, unless the token's table is full. `resumed` is false for the first page of a scan.
    fn insert(&mut self, tenant: Tenant, cursor: u64, entry: Entry, resumed: bool) -> bool {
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
        table.insert(cursor, Entry { holder: USED, ..entry });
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

/// Issues a cursor for the keys after `after`. `resumed` is false for the first page of a scan.
///
/// # Errors
///
/// `Overloaded` if the token has too many unfinished scans.
pub(super) fn issue(
    node: &Node,
    tenant: Tenant,
    holder: Connection,
    after: Vec<u8>,
    resumed: bool,
) -> Result<u64> {
    // Setting the lowest bit avoids 0, which ends a scan.
    let cursor = (node_tag(node.address()) << RANDOM_BITS) | (random()? >> (64 - RANDOM_BITS)) | 1;
    let entry = Entry { after, holder, issued: node.since.elapsed() };
    if node.cursors.lock().insert(tenant, cursor, entry, resumed) {
        return Ok(cursor);
    }
    let detail = format!("the unfinished scans of this token exceed {} MiB of cursors", QUOTA_BYTES >> 20);
    Err(Error::new(ErrorCode::Overloaded, detail)
        .hint("retry later; unused cursors expire after ten minutes"))
}

/// Returns the key after which the scan with this cursor resumes, whichever node issued it.
///
/// # Errors
///
/// `NotFound` if the cursor is unknown, belongs to another token, or its node does not reply; `Overloaded`.
pub(super) async fn resume(context: &Context<'_>, tenant: Tenant, cursor: u64) -> Result<Vec<u8>> {
    let node = context.node;
    if let Some(after) = node.cursors.lock().resume(tenant, cursor, node.since.elapsed()) {
        return Ok(after);
    }
    let view = node.view();
    let workers = view.groups.iter().flat_map(|group| &group.members).map(|member| &member.address);
    let others = workers.chain(&view.masters).filter(|address| *address != node.address());
    let (path, mut failure) = (format!("/internal/cursor/{tenant}/{cursor}"), unknown_cursor());
    // More than one node matches only if their tags collide.
    for address in others.filter(|address| node_tag(address) == cursor >> RANDOM_BITS) {
        match proxy::get(context, address, &path, LONGEST_KEY, Instant::now() + LOOKUP_TIMEOUT).await {
            Ok(after) => return Ok(after.to_vec()),
            Err(error) if error.code() == ErrorCode::NotFound => {}
            Err(error) if error.code() == ErrorCode::Overloaded => failure = error,
            Err(_) => {
                failure = Error::new(ErrorCode::NotFound, format!("cannot fetch the cursor from {address}"))
                    .hint("retry, or restart the scan with cursor 0");
            }
        }
    }
    Err(failure)
}

/// `GET /internal/cursor/TENANT/CURSOR`: another node resumes a scan from a cursor that this node issued.
pub(crate) async fn serve(call: Call<'_>) -> Result<HttpResponse> {
    let (node, (tenant, cursor)) = (call.context.node, call.rest.split_once('/').unwrap_or_default());
    let after = node.cursors.lock().resume(number(tenant)?, number(cursor)?, node.since.elapsed());
    Ok(HttpResponse::Ok().body(after.ok_or_else(unknown_cursor)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(holder: Connection, issued: Duration) -> Entry {
        Entry { after: vec![b'k'; 4000], holder, issued }
    }

    #[test]
    fn full_table_rejects_new_scans_until_cursors_expire() {
        let (mut cursors, start) = (Cursors::default(), Duration::ZERO);
        let stored = (1..10_000).filter(|id| cursors.insert(7, *id, entry(*id as i64, start), false)).count();
        assert_eq!(stored, QUOTA_BYTES / (CURSOR_OVERHEAD + 4000));
        assert!(cursors.insert(7, 20_000, entry(1, start), true), "a scan in progress continues");
        assert!(cursors.insert(8, 20_000, entry(1, start), false), "another token is not affected");
        assert!(cursors.resume(8, 1, start).is_none());
        assert!(cursors.resume(7, 1, start).is_some());
        assert!(cursors.resume(7, 1, start).is_some(), "a page can be repeated");
        assert!(cursors.resume(7, 2, CURSOR_TTL).is_none());
        assert!(cursors.insert(7, 20_001, entry(1, CURSOR_TTL), false));
        assert_eq!((cursors.tables.len(), cursors.tables[&7].by_holder.len()), (1, 1));
    }
}
