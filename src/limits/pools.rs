//! The resources that tenants share on a node. The table in the documentation is generated from this list.

use super::pool::Capacity::{Bytes, Fixed, Items, Tasks};
use super::pool::Pool;

/// A buffer of up to this many bytes is part of its connection's fixed allowance, and is charged to no pool.
pub const UNCHARGED_BYTES: usize = 64 << 10;

macro_rules! pools {
    ($($(#[$reason:meta])* $name:ident: $capacity:expr, $holders:literal;)*) => {
        $($(#[$reason])* pub static $name: Pool = Pool::new($holders, $capacity);)*

        /// Returns every pool with its name, in lowercase.
        pub fn all() -> Vec<(String, &'static Pool)> {
            vec![$((stringify!($name).to_lowercase(), &$name)),*]
        }
    };
}

pools! {
    REQUESTS: Bytes(256 << 20), "requests that are being received or executed";
    /// Each may be as large as a Redis request can be.
    OVERDRAFTS: Fixed(1), "requests that exceed that memory, while others wait";
    /// Kept apart from requests, so that they cannot keep a node from reading.
    UPLOADS: Bytes(128 << 20), "chunks of uploads";
    /// Kept apart from requests, so that unread replies cannot keep a node from reading.
    REPLIES: Bytes(256 << 20), "unsent replies";
    /// These can stay idle indefinitely, unlike requests.
    TRANSACTIONS: Bytes(512 << 20), "open transactions and watched keys";
    /// Enough for 50,000 commands that each wait on a key of their own.
    WAITERS: Bytes(64 << 20), "blocked commands";
    SUBSCRIPTIONS: Bytes(64 << 20), "subscriptions";
    /// A client's cache is flushed to make room.
    TRACKED_KEYS: Bytes(64 << 20), "keys that clients have cached";
    /// A subscriber is disconnected to make room.
    BACKLOGS: Bytes(128 << 20), "undelivered messages";
    WATCH_EVENTS: Bytes(32 << 20), "unsent events of watches";
    /// Counts what follows the literal prefix of each distinct pattern, which bounds the cost of matching a channel.
    PATTERN_BYTES: Fixed(8192), "bytes of subscribed patterns";
    WATCHERS: Items(20_000), "watchers";
    /// Enough for a small command on each connection, which is what a failover holds up.
    FORWARDS: Bytes(256 << 20), "requests waiting for another node";
    /// Each needs several MiB.
    LISTINGS: Tasks(4), "listings in progress";
    /// Kept apart from [`LISTINGS`], so that two nodes that are both serving a listing cannot deadlock.
    PAGE_READS: Tasks(4), "pages being listed";
    LARGE_READS: Tasks(4), "large reads in progress";
    /// Each keeps a snapshot, and with it the write buffers of that moment.
    STREAMED_REPLIES: Tasks(64), "replies being streamed";
    /// Kept apart from [`LARGE_READS`], so that a reply that has begun is not held up by new ones.
    PIECE_READS: Tasks(4), "pieces of replies being read";
    UNBUFFERED_READS: Fixed(8), "chunk reads without reply memory";
    PREFETCHES: Tasks(16), "requests waiting for the disk";
    BATCH_PARSERS: Tasks(4), "batches being parsed";
    /// Each has a thread of its own.
    SCRIPT_THREADS: Tasks(2), "read-only scripts in progress";
    /// Each needs a process.
    COMPILERS: Tasks(4), "scripts being compiled";
    PATTERN_MATCHERS: Tasks(2), "notifications being matched against slow patterns";
    LOG_READS: Tasks(4), "log reads for watchers";
    CURSOR_CHECKS: Tasks(16), "checks of watch cursors";
    /// Each one adds work to every command.
    MONITORS: Fixed(32), "clients in MONITOR mode";
    /// Each has a thread, a snapshot and about 20 MiB of buffers.
    RDB_DOWNLOADS: Fixed(2), "downloads of RDB files";
    REPORTS: Items(4), "reports on the activity of the cluster";
    SETTINGS: Fixed(2), "changes of notify-keyspace-events";
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Run with `UPDATE_GOLDEN=1` to rewrite the table.
    #[test]
    fn documentation_lists_every_pool() {
        const HEADER: &str = "| Shared resource | Limit per node | Pool |\n|---|---|---|\n";
        let row = |(name, pool): &(String, &Pool)| {
            let limit = match pool.capacity {
                Bytes(bytes) => format!("{} MiB†", bytes >> 20),
                Items(items) => format!("{items}†"),
                Tasks(tasks) => format!("{tasks}‡"),
                Fixed(items) => items.to_string(),
            };
            let (first, rest) = pool.holders.split_at(1);
            format!("| {}{rest} | {limit} | `{name}` |\n", first.to_uppercase())
        };
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/operations/limits.md");
        let page = std::fs::read_to_string(path).unwrap();
        let (before, table) = page.split_once(HEADER).unwrap();
        let after = table.split_once("\n\n").unwrap().1;
        let expected = format!("{before}{HEADER}{}\n{after}", all().iter().map(row).collect::<String>());
        if std::env::var_os("UPDATE_GOLDEN").is_some() {
            return std::fs::write(path, expected).unwrap();
        }
        assert!(page == expected, "the table is out of date; run this test with UPDATE_GOLDEN=1");
    }
}
