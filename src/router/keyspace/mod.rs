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
use crate::api::slots::{database_of_prefix, database_slots, slots_in};
use crate::api::{JsonBytes, ListPage, ListedKey, SlotSet};
use crate::clock::{self, Instant};
use crate::encoding::codec::Blob;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::{
    DatabaseCounts, Departure, FlushQuery, KeyspaceCommand, ListEntry, ListQuery, MAX_PAGE_BYTES, Outcome,
    Page, Reply, Transaction,
};
use crate::limits::{Reservation, pools};
use crate::system::random_u64;
use futures_util::{StreamExt as _, stream};
use merge::{Coverage, merge_pages};
use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

/// Maximum number of groups from which a page is read concurrently.
const CONCURRENT_PAGES: usize = 3;
/// The backoff before the groups are queried again.
const RETRY_BACKOFF: Duration = Duration::from_millis(20);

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

    /// Returns a random key of `database`, or `None` if no group has found one.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Router::list`].
    pub async fn random_key(
        &self,
        caller: &Caller,
        database: u8,
        scope: &Scope,
        options: Options,
    ) -> Result<Option<Blob>> {
        let _permit = self.list_permit(caller, options.timeout).await?;
        let slots = database_slots(database);
        let prefix = caller.stored_prefix(database, b"")?.into();
        let list =
            KeyspaceCommand::List(ListQuery { prefix, limit: ListQuery::RANDOM, ..ListQuery::default() });
        // Each group's key gets the chance of that group's share of the slots.
        let add = |(total, chosen): &mut (u64, Option<Blob>), coverage: &mut Coverage, reply| {
            let Reply::Page(mut page) = reply else { return Err(reply.unexpected()) };
            let share = u64::from(page.slots.intersection(&slots).count());
            if let (Some(entry), 1..) = (page.entries.pop(), share) {
                *total += share;
                if random_u64()? % *total < share {
                    *chosen = Some(entry.key);
                }
            }
            coverage.add(&page.slots, page.departure)
        };
        Ok(self.ask_owners(caller, list, &slots, scope, options, add).await?.0.1)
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
        let slots = databases.slots();
        let add = |totals: &mut DatabaseCounts, coverage: &mut Coverage, reply| match reply {
            Reply::Counts(counts) => {
                totals.extend(counts.databases.iter().filter(|(database, _)| databases.contains(*database)));
                coverage.add(&counts.slots, counts.departure.clone())
            }
            reply => Err(reply.unexpected()),
        };
        let counted =
            self.ask_owners(caller, KeyspaceCommand::Count(slots.clone()), &slots, scope, options, add).await;
        counted.map(|(totals, _)| totals)
    }

    /// Removes all keys of one group. Returns their number.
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
    ) -> Result<u64> {
        let transaction = Transaction::single(KeyspaceCommand::Clear).with_id(id);
        match self.execute_on(caller, group, transaction, options).await?.0.into_reply() {
            Reply::Counts(removed) => Ok(removed.databases.total().keys.unsigned_abs()),
            reply => Err(reply.unexpected()),
        }
    }

    /// Returns a time, in Unix milliseconds, that separates the writes before this call from those after it
    /// in a continuous backup of `database`, or of all databases. It is read from the leaders' clocks.
    /// Returns `None` if the cluster is not archived.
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

    /// Removes all keys of `databases`. That is atomic in each group.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Router::execute`], or `UnknownOutcome` if only some groups have been flushed.
    pub async fn flush(
        &self,
        caller: &Caller,
        databases: Databases,
        scope: &Scope,
        options: Options,
    ) -> Result<()> {
        let mut query = FlushQuery { databases, emptied: SlotSet::default() };
        match self.flush_groups(caller, &mut query, scope, options).await {
            Err(error) if !query.emptied.is_empty() => {
                let progress = "some keys were removed, others may remain";
                Err(Error::partially_applied(progress, &error).hint("repeat the command"))
            }
            result => result,
        }
    }

    /// Flushes one group after another, until every slot has been flushed once. Unlike a read, it cannot start over.
    async fn flush_groups(
        &self,
        caller: &Caller,
        query: &mut FlushQuery,
        scope: &Scope,
        options: Options,
    ) -> Result<()> {
        let deadline = Instant::now() + options.timeout;
        let mut remaining = query.databases.slots();
        let mut departures = Vec::new();
        loop {
            for group in self.groups_in(scope, &remaining, &std::mem::take(&mut departures))? {
                let flush = Transaction::single(KeyspaceCommand::Flush(Box::new(query.clone())));
                let options = Options { timeout: deadline.remaining(), ..options };
                let before = match self.execute_on(caller, group, flush, options).await?.0.into_reply() {
                    Reply::Counts(before) if before.slots.validate().is_ok() => before,
                    reply => return Err(reply.unexpected()),
                };
                for database in Vec::from_iter(query.select(&before.slots)) {
                    let flushed = before.slots.intersection(&database_slots(database));
                    remaining = remaining.difference(&flushed);
                    // Nobody can have seen a flush that has found no key, so that one may be repeated.
                    if before.databases.get(database).keys > 0 {
                        query.emptied = query.emptied.union(&flushed);
                    }
                }
                departures.extend(before.departure.clone());
            }
            if *scope != Scope::Cluster || remaining.is_empty() {
                return Ok(());
            }

            // Slots have migrated between two replies.
            if self.host.view().slots.ranges().is_empty() {
                return Err(self.host.no_workers());
            }
            if Instant::now() + RETRY_BACKOFF + REPLY_MARGIN >= deadline {
                return Err(Error::new(ErrorCode::Migrating, "slots kept migrating during the flush")
                    .hint("retry in a moment"));
            }
            self.host.request_route_refresh();
            tokio::time::sleep(RETRY_BACKOFF).await;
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
        self.ask_owners(caller, KeyspaceCommand::List(query), &slots, scope, options, add).await
    }

    fn groups_in(&self, scope: &Scope, slots: &SlotSet, departures: &[Departure]) -> Result<BTreeSet<u32>> {
        match scope {
            Scope::Cluster => self.groups_owning_after(slots, departures),
            Scope::Groups(groups) => self.check_routes().map(|()| groups.clone()),
        }
    }

    /// Sends `command`, which must be safe to repeat, to the owners of `slots`, and folds the replies with
    /// `add`, until they cover `scope`. Also returns the maximum lag among the replies.
    async fn ask_owners<T: Default>(
        &self,
        caller: &Caller,
        command: KeyspaceCommand,
        slots: &SlotSet,
        scope: &Scope,
        mut options: Options,
        mut add: impl FnMut(&mut T, &mut Coverage, Reply) -> Result<()>,
    ) -> Result<(T, Option<u64>)> {
        let concurrency = match command {
            KeyspaceCommand::Count(_) => usize::MAX,
            _ => CONCURRENT_PAGES,
        };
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
}

fn listed_key(entry: ListEntry) -> ListedKey {
    let ListEntry { key, value_type, version, size, modified, content_type, value } = entry;
    let key_type = crate::kv::types::export::key_type(value_type);
    let value = value.map(|value| JsonBytes(value.to_vec()));
    ListedKey { key: JsonBytes(key.to_vec()), key_type, version, size, modified, content_type, value }
}
