//! Commands that involve every group: `DBSIZE`, `FLUSHDB`, `FLUSHALL`, `KEYS`, `RANDOMKEY`, `SCAN` and `INFO`.
//!
//! Groups are asked at different moments, and slots may migrate in between. Every group therefore reports the
//! slots that its reply covers, and a command succeeds only once all slots are covered.

use super::cursors::{self, Tenant};
use super::glob::{Matcher, fixed_prefix};
use super::information::{self, RespResult};
use super::reply::{OK, RespValue, array};
use super::strings::{NOT_AN_INTEGER, RespRequest, SYNTAX};
use super::{RespSession, failure_of};
use crate::cluster::slot_migration::SlotSet;
use crate::cluster::slots::{SLOT_COUNT, slot};
use crate::error::{Error, ErrorCode, Result};
use crate::replica::command::{Command, Reply, Request as Write};
use crate::replica::keyspace::DatabaseCounts;
use crate::replica::operation::{Action, Operation, Operations, Outcome, integer};
use crate::replica::reader::ListQuery;
use crate::replica::{DATABASE_COUNT, database_prefix};
use crate::server::operate::{GroupRequest, Watched, ask, operate};
use crate::server::proxy::{MARGIN, Target};
use crate::server::route::{LONGEST_KEY, LONGEST_PAGE};
use crate::server::values::unexpected;
use crate::server::{blocking, lists, random};
use futures_util::future::try_join_all;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// A command that involves every group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Task {
    Size,
    Flush,
    FlushAll,
    Keys,
    Random,
    Scan,
    Info,
}

/// Maximum memory of a `KEYS` reply, counting [`KEY_OVERHEAD`] bytes per key.
const MAX_KEYS_REPLY_BYTES: usize = 64 << 20;
const KEY_OVERHEAD: usize = 48;
/// Enough to escape every byte of the longest key.
const MAX_PATTERN_BYTES: usize = 2 * LONGEST_KEY;
/// The matching budget for one page, which holds at most 1 MiB of keys.
const MAX_MATCH_STEPS: usize = 16 << 20;
/// The number of keys that a flush deletes per request.
const FLUSH_BATCH: usize = 1000;
/// How long one request to the groups may take.
const STEP_TIMEOUT: Duration = Duration::from_secs(9);
/// How long a command may keep fetching pages.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_BACKOFF: Duration = Duration::from_millis(20);

/// Keys in byte order, without their database prefix.
struct Page {
    keys: Vec<Vec<u8>>,
    /// The key after which the next page begins; `None` on the last page.
    after: Option<Vec<u8>>,
}

impl RespSession {
    /// Executes a command that involves every group.
    pub(super) async fn run_task(&mut self, task: Task, request: &RespRequest<'_>) -> RespResult {
        if matches!(task, Task::Size | Task::Flush | Task::FlushAll) {
            request.grant()?.check_key(b"").map_err(|error| failure_of(&error))?;
        }
        let done = match task {
            Task::Flush | Task::FlushAll
                if request.words.len() > 2 || !["", "ASYNC", "SYNC"].contains(&&request.option(1)[..]) =>
            {
                return Err(SYNTAX);
            }
            Task::Flush => return self.flush(Some(self.database)).await,
            Task::FlushAll => return self.flush(None).await,
            Task::Size => {
                let counts = self.count_keys(STEP_TIMEOUT).await;
                counts.map(|counts| RespValue::Integer(counts[usize::from(self.database)].keys))
            }
            Task::Keys => self.keys(request.word(1)).await,
            Task::Random => self.random_key().await,
            Task::Scan => return self.scan(request).await,
            Task::Info => return information::info(self, request).await,
        };
        done.map_err(|error| failure_of(&error))
    }

    /// Adds up the key counts of all groups.
    pub(super) async fn count_keys(&self, timeout: Duration) -> Result<DatabaseCounts> {
        let (context, deadline) = (self.context(), Instant::now() + timeout);
        let mut new_owners = BTreeSet::new();
        loop {
            let groups = &context.node.groups_with_slots()? | &std::mem::take(&mut new_owners);
            let count = |group| ask(&context, Target::Group(group), &GroupRequest::Count, deadline);
            let (mut totals, mut covered, mut slot_count) =
                (DatabaseCounts::default(), SlotSet::default(), 0);
            for reply in try_join_all(groups.into_iter().map(count)).await? {
                let Reply::Counted(counts) = reply else { return Err(unexpected(&reply)) };
                totals.iter_mut().zip(counts.databases).for_each(|(total, count)| *total += count);
                covered = covered.union(&counts.slots);
                slot_count += usize::from(counts.slots.count());
                new_owners.extend(counts.gave_to);
            }
            if covered.count() == SLOT_COUNT && slot_count == usize::from(SLOT_COUNT) {
                return Ok(totals);
            }
            if context.node.view().slots.ranges().is_empty() {
                return Err(context.node.no_worker());
            }
            if Instant::now() + RETRY_BACKOFF + MARGIN >= deadline {
                return Err(Error::new(ErrorCode::Migrating, "slots migrated while their keys were counted")
                    .hint("retry in a moment"));
            }
            context.node.want_routes();
            tokio::time::sleep(RETRY_BACKOFF).await;
        }
    }

    /// `FLUSHDB`, or `FLUSHALL` if `database` is `None`.
    async fn flush(&self, database: Option<u8>) -> RespResult {
        let mut progressed = false;
        match self.remove_keys(database, &mut progressed).await {
            Ok(()) => Ok(OK),
            Err(error) if progressed => {
                // The cause may say that nothing was written, which holds only for the step that failed.
                let cause = error.detail().split("; nothing was").next().unwrap_or_default();
                let detail =
                    format!("partially applied: some keys were removed, others may remain ({cause})");
                Err(failure_of(&Error::new(ErrorCode::UnknownOutcome, detail).hint("repeat the command")))
            }
            Err(error) => Err(failure_of(&error)),
        }
    }

    /// Asks every group to empty the database in one step, then lists and deletes the keys of the slots where
    /// that was not possible. Sets `progressed` as soon as some part of the flush is done.
    async fn remove_keys(&self, database: Option<u8>, progressed: &mut bool) -> Result<()> {
        let (context, began) = (self.context(), Instant::now());
        let request = GroupRequest::Write(Write { id: None, command: Command::Flush { database } });
        let mut emptied = SlotSet::default();
        for group in context.node.groups_with_slots()? {
            match ask(&context, Target::Group(group), &request, Instant::now() + STEP_TIMEOUT).await? {
                Reply::Flushed(slots) => emptied = emptied.union(&slots),
                reply => return Err(unexpected(&reply)),
            }
            *progressed = !emptied.is_empty();
        }
        if emptied.count() == SLOT_COUNT {
            return Ok(());
        }
        for database in database.map_or(0..DATABASE_COUNT, |database| database..database + 1) {
            let (prefix, mut after) = (database_prefix(database), None);
            loop {
                let page = self.page(database, b"", after, LONGEST_PAGE).await?;
                let stored = page.keys.iter().map(|key| [&prefix[..], key].concat());
                let remaining: Vec<Vec<u8>> = stored.filter(|key| !emptied.contains(slot(key))).collect();
                for batch in remaining.chunks(FLUSH_BATCH) {
                    self.delete_batch(batch, progressed).await?;
                }
                after = page.after;
                if after.is_none() {
                    break;
                }
                self.check_may_continue(began)?;
            }
        }
        Ok(())
    }

    async fn delete_batch(&self, keys: &[Vec<u8>], progressed: &mut bool) -> Result<()> {
        let deletes = keys.iter().map(|key| Operation::new(key.clone(), Action::Delete)).collect();
        let outcomes =
            operate(&self.context(), Operations::new(Watched::new(), deletes), STEP_TIMEOUT).await?;
        let mut failure = None;
        for outcome in outcomes.unwrap_or_default() {
            match outcome {
                Ok(Outcome::Done | Outcome::Absent) => *progressed = true,
                Ok(other) => {
                    failure = Some(Error::new(ErrorCode::Conflict, format!("cannot delete a key: {other:?}")))
                }
                Err(error) => {
                    *progressed |= error.code() == ErrorCode::UnknownOutcome;
                    failure = Some(error);
                }
            }
        }
        failure.map_or(Ok(()), Err)
    }

    /// Checks whether a command that started at `began` may fetch another page.
    fn check_may_continue(&self, began: Instant) -> Result<()> {
        if *self.handler.node.stopping.borrow() {
            return Err(Error::new(ErrorCode::Closed, "the node is stopping").hint("connect to another node"));
        }
        if began.elapsed() > COMMAND_TIMEOUT {
            let detail = format!("the command did not finish within {} seconds", COMMAND_TIMEOUT.as_secs());
            return Err(Error::new(ErrorCode::RequestTooLarge, detail).hint("use SCAN"));
        }
        Ok(())
    }

    async fn keys(&self, pattern: &[u8]) -> Result<RespValue> {
        let quota_id = self.grant.as_ref().and_then(|grant| grant.quota_id);
        let (began, mut lease) = (Instant::now(), self.handler.node.answers.for_token(quota_id).lease());
        let (mut after, mut found, mut bytes) = (None, Vec::new(), 0);
        loop {
            let page = self.matching_page(pattern, after, LONGEST_PAGE).await?;
            bytes += page.keys.iter().map(|key| key.len() + KEY_OVERHEAD).sum::<usize>();
            if bytes > MAX_KEYS_REPLY_BYTES {
                let detail = format!("the matching keys exceed {} MiB", MAX_KEYS_REPLY_BYTES >> 20);
                return Err(Error::new(ErrorCode::RequestTooLarge, detail).hint("use SCAN"));
            }
            found.extend(page.keys.into_iter().map(RespValue::Bulk));
            after = page.after;
            if after.is_none() {
                return Ok(RespValue::Array(found));
            }
            lease.grow_to(bytes)?;
            self.check_may_continue(began)?;
        }
    }

    /// Picks one of the hundred keys that follow a random position.
    async fn random_key(&self) -> Result<RespValue> {
        let (began, random) = (Instant::now(), random()?);
        let mut keys = self.page(self.database, b"", Some(vec![random as u8]), 100).await?.keys;
        let mut after = None;
        // A page that holds only expired keys is empty without being the last one.
        while keys.is_empty() {
            Page { keys, after } = self.page(self.database, b"", after, 100).await?;
            if after.is_none() {
                break;
            }
            self.check_may_continue(began)?;
        }
        let index = (random >> 8) as usize % keys.len().max(1);
        Ok(keys.into_iter().nth(index).map_or(RespValue::Nil, RespValue::Bulk))
    }

    /// `SCAN CURSOR [MATCH PATTERN] [COUNT N] [TYPE NAME]`.
    async fn scan(&self, request: &RespRequest<'_>) -> RespResult {
        let cursor = std::str::from_utf8(request.word(1)).ok().and_then(|text| text.parse::<u64>().ok());
        let cursor = cursor.ok_or("ERR invalid cursor")?;
        let (mut pattern, mut count, mut strings) = (&b"*"[..], 10, true);
        for place in (2..request.words.len()).step_by(2) {
            let value = request.words.get(place + 1).ok_or(SYNTAX)?;
            match &request.option(place)[..] {
                "MATCH" => pattern = value,
                "COUNT" => count = integer(value).ok_or(NOT_AN_INTEGER)?,
                "TYPE" => strings = value.eq_ignore_ascii_case(b"string"),
                _ => return Err(SYNTAX),
            }
        }
        let count = usize::try_from(count).ok().filter(|count| *count > 0).ok_or(SYNTAX)?;
        let page = self.scan_page(cursor, pattern, count.min(LONGEST_PAGE)).await;
        let (next, keys) = page.map_err(|error| failure_of(&error))?;
        Ok(RespValue::Array(vec![next.to_string().into(), array(keys.into_iter().filter(|_| strings))]))
    }

    /// The next cursor of a scan, and the keys before it.
    async fn scan_page(&self, cursor: u64, pattern: &[u8], limit: usize) -> Result<(u64, Vec<Vec<u8>>)> {
        let (tenant, resumed) = (self.tenant(), cursor != 0);
        let after =
            if resumed { Some(cursors::resume(&self.context(), tenant, cursor).await?) } else { None };
        let page = self.matching_page(pattern, after, limit).await?;
        let next =
            page.after.map(|after| cursors::issue(&self.handler.node, tenant, self.id, after, resumed));
        Ok((next.transpose()?.unwrap_or(0), page.keys))
    }

    /// Identifies the token of this session without revealing it.
    fn tenant(&self) -> Tenant {
        let [a, b, c, d, e, f, g, h, ..] = blake3::derive_key("catstore SCAN cursor tenant", &self.token);
        u64::from_le_bytes([a, b, c, d, e, f, g, h])
    }

    /// Fetches up to `limit` keys of the selected database and keeps those that match `pattern`.
    async fn matching_page(&self, pattern: &[u8], after: Option<Vec<u8>>, limit: usize) -> Result<Page> {
        if pattern.len() > MAX_PATTERN_BYTES {
            return Err(Error::new(
                ErrorCode::RequestTooLarge,
                format!("the pattern exceeds {MAX_PATTERN_BYTES} bytes"),
            )
            .hint("use a shorter pattern"));
        }
        let prefix = fixed_prefix(pattern);
        if prefix.len() + database_prefix(self.database).len() > LONGEST_KEY {
            return Ok(Page { keys: Vec::new(), after: None });
        }
        let page = self.page(self.database, prefix, after, limit).await?;
        if page.keys.is_empty() || &pattern[prefix.len()..] == b"*" {
            return Ok(page);
        }
        // Matching runs off the network thread, and shares the limit on concurrent lists.
        let permit = timeout(STEP_TIMEOUT, self.handler.node.lists.acquire_for(self.context().tenant)).await;
        let permit = permit.map_err(|_| {
            Error::new(ErrorCode::Overloaded, "too many scans are in progress").hint("retry in a moment")
        })?;
        let pattern = pattern.to_vec();
        blocking(move || {
            let _permit = permit;
            let (mut matcher, mut keys) = (Matcher::new(MAX_MATCH_STEPS), Vec::new());
            for key in page.keys {
                if matcher.matches(&pattern, &key)? {
                    keys.push(key);
                }
            }
            Ok(Page { keys, after: page.after })
        })
        .await
    }

    /// Fetches up to `limit` keys of `database` that start with `prefix` and that the token may read.
    async fn page(&self, database: u8, prefix: &[u8], after: Option<Vec<u8>>, limit: usize) -> Result<Page> {
        let prefix = self.grant.as_ref().map_or(Ok(prefix), |grant| grant.narrow(prefix))?;
        let hidden = database_prefix(database);
        let stored = |key: &[u8]| [&hidden[..], key].concat();
        let query =
            ListQuery { prefix: stored(prefix), after: after.as_deref().map(stored), limit, values: false };
        let (page, _) = lists::list_all(&self.context(), query, false).await?;
        let visible = |key: &[u8]| key.get(hidden.len()..).unwrap_or_default().to_vec();
        let keys = page.keys.iter().map(|listed| visible(&listed.key.0)).collect();
        Ok(Page { keys, after: page.after.map(|after| visible(&after.0)) })
    }
}
