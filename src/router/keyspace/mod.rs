//! Operations on all keys of a database: listing, counting and flushing. Only the groups that hold it take part.
//!
//! Groups reply at different times, and slots may migrate in between. Every reply therefore lists the slots that it
//! covers, and the groups are queried again until each slot of the database is covered exactly once.

mod cursors;
pub(super) mod delete_prefix;
mod merge;
mod usage;

use super::dispatcher::REPLY_MARGIN;
use super::{Options, Router};
use crate::access::{Caller, Databases};
use crate::api::slots::{DATABASE_MARKER, database_of_prefix, database_prefix, database_slots, slots_in};
use crate::api::{JsonBytes, ListPage, ListedKey, SlotSet};
use crate::clock::{self, Instant};
use crate::error::{Error, ErrorCode, Result};
use crate::kv::{
    DatabaseCounts, Departure, Key, KeyCommand, KeyspaceCommand, ListEntry, ListQuery, MAX_PAGE_BYTES,
    Outcome, Page, Reply, Transaction,
};
use crate::limits::{Reservation, pools};
use futures_util::{StreamExt as _, stream};
use merge::{Coverage, merge_pages};
use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

/// Maximum number of groups from which a page is read concurrently.
const CONCURRENT_PAGES: usize = 3;
/// The backoff before the groups are queried again.
const RETRY_BACKOFF: Duration = Duration::from_millis(20);
/// The number of keys per list request and per delete request during a flush.
const FLUSH_PAGE_KEYS: usize = 10_000;
const FLUSH_BATCH_KEYS: usize = 1000;
/// How long a flush may keep listing and deleting keys.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(60);

/// The groups that an operation covers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Scope {
    /// All owners, with each slot exactly once.
    Cluster,
    /// These groups, with whichever slots they have when they reply.
    Groups(BTreeSet<u32>),
}

impl Router {
    /// Returns one page of keys, along with its maximum staleness in milliseconds, if known.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Router::execute`], or `Migrating` if slots kept migrating until the timeout.
    pub async fn list(
        &self,
        caller: &Caller,
        query: ListQuery,
        scope: &Scope,
        options: Options,
    ) -> Result<(ListPage, Option<u64>)> {
        let (page, lag_ms) = self.list_page(caller, query, scope, options).await?;
        let after = page.after.map(|after| JsonBytes(after.to_vec()));
        Ok((ListPage { keys: page.entries.into_iter().map(listed_key).collect(), after }, lag_ms))
    }

    /// Waits for one of the permits that limit concurrent listings.
    ///
    /// # Errors
    ///
    /// Returns `Overloaded` if no permit becomes available within `timeout`.
    pub async fn list_permit(&self, caller: &Caller, timeout: Duration) -> Result<Reservation> {
        clock::timeout(timeout, pools::LISTINGS.acquire(caller.tenant(), 1)).await.map_err(|_| {
            Error::new(ErrorCode::Overloaded, "too many list requests are in progress on this node")
                .hint("retry in a moment")
        })
    }

    /// Counts the keys of `database`, or of all databases of `caller`.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Router::list`].
    pub async fn count(
        &self,
        caller: &Caller,
        database: Option<u8>,
        scope: &Scope,
        options: Options,
    ) -> Result<DatabaseCounts> {
        let databases = database.map_or_else(|| caller.databases(), Databases::only);
        let slots = SlotSet::from_spans(
            databases.iter().flat_map(|database| database_slots(database).spans().to_vec()),
        );
        let add = |totals: &mut DatabaseCounts, coverage: &mut Coverage, reply| match reply {
            Reply::Counts(counts) => {
                totals.extend(counts.databases.iter().filter(|(database, _)| databases.contains(*database)));
                coverage.add(&counts.slots, counts.departure.clone())
            }
            reply => Err(reply.unexpected()),
        };
        let counted = self
            .read_owners(caller, KeyspaceCommand::Count(slots.clone()), &slots, scope, options, add)
            .await;
        counted.map(|(totals, _)| totals)
    }

    /// Removes all keys of one group. Replies with the number of keys removed.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Router::execute`].
    pub async fn clear(
        &self,
        caller: &Caller,
        group: u32,
        id: Option<String>,
        options: Options,
    ) -> Result<Reply> {
        let transaction = Transaction::single(KeyspaceCommand::Clear).with_id(id);
        Ok(self.execute_on(caller, group, transaction, options).await?.0.into_reply())
    }

    /// Returns a time, in Unix milliseconds, that separates the writes before this call from those after it in a continuous
    /// backup of `database`, or of all databases. It is read from the leaders' clocks. Returns `None` if the cluster is not
    /// archived.
    pub async fn restore_point(&self, caller: &Caller, database: Option<u8>) -> Option<u64> {
        /// A read and a write can see clocks that differ by a millisecond.
        const MARGIN_MS: u64 = 2;
        const MAX_WAIT: Duration = Duration::from_secs(1);
        let reads = self.groups_owning(&slots_in(database)).ok()?.into_iter().map(|group| {
            self.execute_on(
                caller,
                group,
                Transaction::single(KeyspaceCommand::ArchiveTime),
                Options::new(MAX_WAIT),
            )
        });
        let time = |result: Result<(Outcome, _)>| match result.map(|(outcome, _)| outcome.into_reply()) {
            Ok(Reply::Integer(time)) => Some(time.unsigned_abs()),
            Ok(_) => None,
            Err(_) => Some(crate::clock::wall_clock_ms()),
        };
        let times: BTreeSet<u64> =
            futures_util::future::join_all(reads).await.into_iter().filter_map(time).collect();
        // Every clock must have passed the point before the deletion begins, even if another is further ahead.
        let slowest = *times.first()?;
        let point = (slowest + MAX_WAIT.as_millis() as u64).min(*times.last()?) + MARGIN_MS;
        tokio::time::sleep(Duration::from_millis(point + MARGIN_MS - slowest)).await;
        Some(point)
    }

    /// Removes all keys of `database`, or of every database. This is not atomic.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Router::execute`], or `UnknownOutcome` if only some keys were removed.
    pub async fn flush(
        &self,
        caller: &Caller,
        database: Option<u8>,
        scope: &Scope,
        options: Options,
    ) -> Result<()> {
        let mut has_progressed = false;
        match self.remove_keys(caller, database, scope, options, &mut has_progressed).await {
            Err(error) if has_progressed => {
                let progress = "some keys were removed, others may remain";
                Err(Error::partially_applied(progress, &error).hint("repeat the command"))
            }
            result => result,
        }
    }

    pub async fn list_page(
        &self,
        caller: &Caller,
        query: ListQuery,
        scope: &Scope,
        options: Options,
    ) -> Result<(Page, Option<u64>)> {
        let began = Instant::now();
        let limit = query.limit;
        let _permit = self.list_permit(caller, options.timeout).await?;
        let options = Options { timeout: options.timeout.saturating_sub(began.elapsed()), ..options };
        let add = |merged: &mut Page, coverage: &mut Coverage, reply| match reply {
            Reply::Page(page) => {
                coverage.add(&page.slots, page.departure.clone())?;
                *merged = merge_pages(std::mem::take(merged), *page, limit, MAX_PAGE_BYTES);
                Ok(())
            }
            reply => Err(reply.unexpected()),
        };
        let slots = slots_in(database_of_prefix(&query.prefix));
        self.read_owners(caller, KeyspaceCommand::List(query), &slots, scope, options, add).await
    }

    fn groups_in(&self, scope: &Scope, slots: &SlotSet, departures: &[Departure]) -> Result<BTreeSet<u32>> {
        match scope {
            Scope::Cluster => self.groups_owning_after(slots, departures),
            Scope::Groups(groups) => self.check_routes().map(|()| groups.clone()),
        }
    }

    /// Sends a read to the owners of `slots` and folds the replies with `add`, until they cover `scope`.
    /// Also returns the maximum lag among the replies.
    async fn read_owners<T: Default>(
        &self,
        caller: &Caller,
        command: KeyspaceCommand,
        slots: &SlotSet,
        scope: &Scope,
        mut options: Options,
        mut add: impl FnMut(&mut T, &mut Coverage, Reply) -> Result<()>,
    ) -> Result<(T, Option<u64>)> {
        let concurrency =
            if matches!(command, KeyspaceCommand::Count(_)) { usize::MAX } else { CONCURRENT_PAGES };
        let deadline = Instant::now() + options.timeout;
        let is_late = || Instant::now() + RETRY_BACKOFF + REPLY_MARGIN >= deadline;
        let timed_out = || {
            Error::new(ErrorCode::Migrating, "slots kept migrating while their keys were being read")
                .hint("retry in a moment")
        };
        let mut departures = Vec::new();
        let mut is_retry = false;
        loop {
            // Ask the groups in the view, and those that the previous replies named as new owners.
            let groups = self.groups_in(scope, slots, &departures)?;
            let reads = stream::iter(groups).map(|group| {
                let options = Options { timeout: deadline.remaining(), ..options };
                self.execute_on(caller, group, Transaction::single(command.clone()), options)
            });
            let mut folded = T::default();
            let mut coverage = Coverage::default();
            let mut max_lag_ms = Some(0);
            {
                let mut replies = pin!(reads.buffer_unordered(concurrency));
                while let Some(reply) = replies.next().await {
                    let (outcome, lag_ms) = match reply {
                        // A retry that merely ran out of time does not show that the group is unavailable.
                        Err(error) if is_retry && error.code().is_unavailable() && is_late() => {
                            return Err(timed_out());
                        }
                        reply => reply?,
                    };
                    max_lag_ms = max_lag_ms.zip(lag_ms).map(|(max, lag): (u64, u64)| max.max(lag));
                    add(&mut folded, &mut coverage, outcome.into_reply())?;
                }
            }

            // A migration between two replies can leave a slot out, or count it twice. In that case, start over.
            if *scope != Scope::Cluster || coverage.is_exact(slots) {
                return Ok((folded, max_lag_ms));
            }
            if self.host.view().slots.ranges().is_empty() {
                return Err(self.host.no_workers());
            }
            if is_late() {
                return Err(timed_out());
            }
            departures = coverage.departures;
            is_retry = true;
            // Lagging replicas may contradict each other indefinitely, but leaders do not.
            options.stale = false;
            self.host.request_route_refresh();
            tokio::time::sleep(RETRY_BACKOFF).await;
        }
    }

    /// Empties the database in one step in each group, then lists and deletes the keys of the slots where
    /// that was not possible. Sets `has_progressed` as soon as some part of the flush is done.
    async fn remove_keys(
        &self,
        caller: &Caller,
        database: Option<u8>,
        scope: &Scope,
        options: Options,
        has_progressed: &mut bool,
    ) -> Result<()> {
        let began = Instant::now();
        let mut emptied = SlotSet::default();
        let wanted = slots_in(database);
        for group in self.groups_in(scope, &wanted, &[])? {
            let flush = Transaction::single(KeyspaceCommand::Flush { database });
            match self.execute_on(caller, group, flush, options).await?.0.into_reply() {
                Reply::Flushed(slots) => emptied = emptied.union(&slots.intersection(&wanted)),
                reply => return Err(reply.unexpected()),
            }
            *has_progressed = !emptied.is_empty();
        }
        if emptied == wanted {
            return Ok(());
        }
        // One listing covers all databases other than 0.
        let prefixes = match database {
            Some(database) => vec![database_prefix(database)],
            None => vec![database_prefix(0), DATABASE_MARKER.to_vec()],
        };
        for prefix in prefixes {
            let mut query =
                ListQuery { prefix: prefix.into(), after: None, limit: FLUSH_PAGE_KEYS, values: false };
            loop {
                let (page, _) = self.list_page(caller, query.clone(), scope, options).await?;
                let keys = page.entries.into_iter().filter_map(|entry| Key::from_stored(entry.key).ok());
                let remaining: Vec<Key> = keys.filter(|key| !emptied.contains(key.slot())).collect();
                for batch in remaining.chunks(FLUSH_BATCH_KEYS) {
                    let delete = Transaction::single(KeyCommand::Discard(batch.to_vec())).without_mark();
                    let result = self.execute(caller, delete, options).await;
                    *has_progressed |=
                        result.as_ref().err().is_none_or(|error| error.code() == ErrorCode::UnknownOutcome);
                    result?;
                }
                query.after = page.after;
                if query.after.is_none() {
                    break;
                }
                self.check_flush_may_continue(began)?;
            }
        }
        Ok(())
    }

    fn check_flush_may_continue(&self, began: Instant) -> Result<()> {
        if self.host.is_stopping() {
            return Err(Error::new(ErrorCode::Closed, "the node is stopping").hint("connect to another node"));
        }
        if began.elapsed() > FLUSH_TIMEOUT {
            let detail = format!("the command did not finish within {} seconds", FLUSH_TIMEOUT.as_secs());
            return Err(Error::new(ErrorCode::RequestTooLarge, detail).hint("repeat the command"));
        }
        Ok(())
    }
}

fn listed_key(entry: ListEntry) -> ListedKey {
    let ListEntry { key, value_type, version, size, modified, content_type, value } = entry;
    let key_type = crate::kv::types::export::key_type(value_type);
    let value = value.map(|value| JsonBytes(value.to_vec()));
    ListedKey { key: JsonBytes(key.to_vec()), key_type, version, size, modified, content_type, value }
}
