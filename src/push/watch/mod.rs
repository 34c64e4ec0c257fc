//! Serves watches: follows the logs of the groups, and passes their changes to the watchers on this node.
//!
//! ```text
//! leader's log -> feed (one long poll per group) -> ring -+-> Watcher: merge -> events
//! any member's log -> (a watcher that has fallen behind) -+
//! ```
//!
//! As in etcd, watchers that are up to date share one stream, and the others catch up from storage on their own.
//! A feed runs only while it has watchers. What to deliver is decided in [`crate::kv::changes`].

mod catch_up;
mod feed;
mod fetch;
mod ring;
mod watcher;

pub use watcher::Watcher;

use self::feed::Feed;
use self::fetch::{ChangesRequest, Fetched, MEMBER_TIMEOUT};
use super::Push;
use crate::access::Caller;
use crate::api::slots::{database_of_prefix, database_prefix, slots_in};
use crate::clock::{self, Instant};
use crate::error::{Error, ErrorCode, Result};
use crate::kv::Key;
use crate::kv::changes::{
    CursorKey, Cut, FeedRecord, Filter, InitialListing, Merge, Need, Query, ResetReason, WatchCursor,
};
use crate::limits::pools;
use crate::router::REPLY_MARGIN;
use futures_util::future::try_join_all;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// How long the groups may take to check a cursor. Clients wait three seconds for the response on their first
/// attempt.
const RESUME_CHECK_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long to wait for a newer routing table when a cursor contradicts the current one.
const ROUTES_TIMEOUT: Duration = Duration::from_secs(1);
/// The backoff before the routing table or the heads of the groups are read again.
const RETRY_BACKOFF: Duration = Duration::from_millis(20);

/// What to watch.
#[derive(Debug, Clone, Default)]
pub struct WatchOptions {
    /// The keys to watch.
    pub filter: Filter,
    /// A cursor in text form. If set, the watch resumes after the event with this cursor instead of starting now.
    pub since: Option<String>,
    /// Whether to begin with the existing keys. Ignored when resuming.
    pub initial: bool,
    /// Whether events include string values.
    pub values: bool,
}

/// The state that the watchers of a node share.
pub(super) struct Watches {
    feeds: Mutex<BTreeMap<u32, Arc<Feed>>>,
    last_id: AtomicU64,
}

impl Watches {
    pub(super) fn new() -> Watches {
        Watches { feeds: Mutex::default(), last_id: AtomicU64::new(0) }
    }

    /// Returns the number of watchers.
    pub(super) fn count(&self) -> usize {
        pools::WATCHERS.held()
    }

    fn next_id(&self) -> u64 {
        self.last_id.fetch_add(1, Ordering::Relaxed)
    }
}

impl Push {
    /// Starts a watch. It sees every write that begins after this call has returned.
    ///
    /// # Errors
    ///
    /// Returns `Forbidden` for keys of another database, `BadRequest` for a corrupt or forged cursor,
    /// `CursorExpired` if the feed cannot be continued from it, `Overloaded` if there are too many watchers, or any
    /// error that [`Router::list`](crate::router::Router::list) can return.
    pub async fn watch(
        self: &Arc<Self>,
        caller: &Caller,
        options: WatchOptions,
        timeout: Duration,
    ) -> Result<Watcher> {
        let WatchOptions { filter, since, initial, values } = options;
        if filter.exact || !filter.prefix.is_empty() {
            Key::from_stored(filter.prefix.clone())?.check_length()?;
        }
        caller.check_key(&filter.prefix)?;
        let admission = pools::WATCHERS.reserve(caller.tenant(), 1);
        let admission =
            admission.map_err(|error| error.hint("watch a common prefix, or use another node"))?;
        let (cluster, key) = self.cursor_identity()?;
        let database = database_of_prefix(&filter.prefix);
        let key = key.for_caller(caller, database);
        let is_resumed = since.is_some();
        let start = match since {
            Some(text) => {
                let merge = Merge::resume(&cluster, WatchCursor::decode(&text, &cluster, &key)?)?;
                if merge.database().is_some() && merge.database() != database {
                    let error = Error::new(
                        ErrorCode::BadRequest,
                        "the cursor belongs to a watch of another database",
                    );
                    return Err(error.hint("watch again with initial=true and no cursor"));
                }
                self.check_groups(&merge).await?;
                let needs = merge.needs().into_iter();
                let checks =
                    needs.map(|(group, need)| self.check_resumable(caller, &merge, &filter, group, need));
                // If a group does not respond in time, the watcher will detect any problem with it later.
                if let Ok(result) = clock::timeout(RESUME_CHECK_TIMEOUT, try_join_all(checks)).await {
                    result?;
                }
                (merge, None)
            }
            None => {
                let cut = self.take_cut(caller, database, timeout).await?;
                let merge = Merge::start(&cluster, &cut, initial);
                (merge, initial.then(|| Box::new(InitialListing::new(cut, filter.clone(), values))))
            }
        };
        Ok(Watcher::new(self, caller, (filter, values), start, key, is_resumed, admission))
    }

    /// Starts a watch of every key and notification in `database`, or in all databases, which continues after a flush
    /// and while a group is out of reach. It may include events of other databases.
    pub(super) async fn watch_everything(
        self: &Arc<Self>,
        database: Option<u8>,
        timeout: Duration,
    ) -> Result<Watcher> {
        let (cluster, key) = self.cursor_identity()?;
        let caller = Caller::admin();
        let mut merge = Merge::start(&cluster, &self.take_cut(&caller, database, timeout).await?, false);
        merge.outlive_flushes();
        let filter =
            Filter { is_complete: true, ..Filter::prefix(database.map(database_prefix).unwrap_or_default()) };
        let admission = pools::WATCHERS.empty(caller.tenant());
        Ok(Watcher::new(self, &caller, (filter, false), (merge, None), key, true, admission))
    }

    /// Returns the cluster ID and the key for new cursors.
    fn cursor_identity(&self) -> Result<(String, CursorKey)> {
        self.router.groups_owning(&slots_in(None))?;
        let cluster = self.host.view().cluster.clone();
        match self.host.cursor_key() {
            Some(key) if !cluster.is_empty() => Ok((cluster, key)),
            _ => Err(Error::new(ErrorCode::Starting, "this node is starting").hint("retry in a moment")),
        }
    }

    /// Reads the log heads of the groups that hold `database`, retrying until no slot migrates between the reads.
    async fn take_cut(&self, caller: &Caller, database: Option<u8>, timeout: Duration) -> Result<Cut> {
        let deadline = Instant::now() + timeout;
        let mut departures = Vec::new();
        let mut earlier = None;
        loop {
            let groups = self.router.groups_owning_after(&slots_in(database), &departures)?;
            let timeout = deadline.remaining();
            let heads =
                try_join_all(groups.iter().map(|group| self.fetch_head(caller, *group, timeout))).await?;
            departures = heads.iter().filter_map(|head| head.departure.clone()).collect();
            match (Cut::new(database, groups.into_iter().zip(heads).collect()), earlier.take()) {
                (Some(cut), _) if cut.is_atomic() => return Ok(cut),
                (Some(cut), Some(earlier)) if cut.confirms(&earlier) => return Ok(cut),
                (Some(cut), _) => earlier = Some(cut),
                (None, _) => {
                    self.host.request_route_refresh();
                    tokio::time::sleep(RETRY_BACKOFF).await;
                }
            }
            if Instant::now() + REPLY_MARGIN >= deadline {
                let error =
                    Error::new(ErrorCode::Migrating, "slots kept migrating while the watch was starting");
                return Err(error.hint("retry in a moment"));
            }
        }
    }

    /// Fails unless every group in the cursor exists, and every group that it marks as removed is dissolved.
    async fn check_groups(&self, merge: &Merge) -> Result<()> {
        let find_mismatch = || {
            let view = self.host.view();
            merge.groups().find(|&(group, is_removed)| {
                view.group(group).is_none_or(|group| is_removed && !group.members.is_empty())
            })
        };
        // The node that issued the cursor may have had a newer routing table.
        let start = Instant::now();
        loop {
            let is_current = self.host.has_routes_since(start);
            let Some((group, _)) = find_mismatch() else { return Ok(()) };
            if start.elapsed() >= ROUTES_TIMEOUT {
                return Err(if is_current {
                    let detail =
                        format!("the cursor does not match the state of group {group} in this cluster");
                    Error::new(ErrorCode::BadRequest, detail).hint("pass an unmodified event ID")
                } else {
                    let detail =
                        format!("this node cannot reach a master to look up the cursor's group {group}");
                    Error::new(ErrorCode::NotReady, detail).hint("retry in a moment, or use another node")
                });
            }
            if !is_current {
                self.host.request_route_refresh();
            }
            tokio::time::sleep(RETRY_BACKOFF).await;
        }
    }

    /// Checks that `merge` can be resumed from the log of `group`. If the group is unavailable, the check is left
    /// to the watcher.
    async fn check_resumable(
        &self,
        caller: &Caller,
        merge: &Merge,
        filter: &Filter,
        group: u32,
        need: Need,
    ) -> Result<()> {
        let Need::Changes { incarnation, from } = need else { return Ok(()) };
        if !self.is_dissolved(group)
            && let Ok(head) = self.fetch_head(caller, group, MEMBER_TIMEOUT).await
            && (incarnation, from.index) > (head.incarnation, head.index + 1)
        {
            let detail = format!("the cursor is ahead of the log of group {group}");
            return Err(Error::new(ErrorCode::BadRequest, detail).hint("pass an unmodified event ID"));
        }
        let query = Query { incarnation, from, filter: Some(filter.clone()), max_value: 0 };
        let request = ChangesRequest { group, query, wait: false, is_bulk: false, tenant: caller.tenant() };
        let _permit = pools::CURSOR_CHECKS.acquire(caller.tenant(), 1).await;
        let reason = match self.fetch_changes(&request).await {
            Ok(Fetched::Lost(reason)) => Some(reason),
            Ok(Fetched::Batch { batch, .. }) => match batch.records.first() {
                Some((_, FeedRecord::Reset(reason))) => Some(*reason),
                Some((_, FeedRecord::Flushed(_))) => Some(ResetReason::Cleared),
                _ => None,
            },
            Ok(Fetched::Removed) => {
                let mut merge = merge.clone();
                merge.on_removed(group, &mut Vec::new());
                merge.ended()
            }
            Err(_) => None,
        };
        reason.map_or(Ok(()), |reason| Err(reason.into_error()))
    }
}
