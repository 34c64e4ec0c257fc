//! The requests that were slow, or have failed at a limit.
//!
//! One slow script makes all other writes slow too, and they must not push it out of the log. The entries are therefore
//! kept apart by tenant and by cause, and of the requests that have only waited, a few are recorded each second.

use super::{Commands, Execution, Summary};
use crate::access::{Caller, Tenant};
use crate::api::{Cause, JsonBytes, Phases, SlowRequest};
use crate::clock::wall_clock_ms;
use crate::encoding::text::printable;
use parking_lot::Mutex;
use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};

/// The defaults of Redis.
const DEFAULT_THRESHOLD_US: u64 = 10_000;
const DEFAULT_MAX_LEN: usize = 128;
/// Beyond this many entries in total, the longest list loses its oldest. An entry takes at most 12 KiB.
pub const MAX_ENTRIES: usize = 1024;
/// For each cause, the number of requests per tick that are recorded although they have only waited.
const MAX_WAITS_PER_TICK: u64 = 24;
/// The number of failures at a limit per tick that also go to the node's log.
const MAX_WARNINGS_PER_TICK: u64 = 4;
/// A report for another node has this many arguments of each request.
const REPORTED_ARGUMENTS: usize = 6;
/// A report prefers requests that are not older than this many milliseconds.
const RECENT_MS: u64 = 5 * 60 * 1000;

/// An entry of the log. See [`SlowRequest`].
pub struct Logged {
    pub id: u64,
    pub time: u64,
    pub duration_us: u64,
    pub summary: Summary,
    pipelined: usize,
    rows: u64,
    phases: Phases,
    cause: Cause,
    error: Option<String>,
}

#[derive(Default)]
struct Lists {
    /// Each list is ordered from old to new.
    lists: BTreeMap<(Tenant, Cause), VecDeque<Arc<Logged>>>,
    next_id: u64,
    /// The value of `next_id` when each tenant last reset the log.
    resets: BTreeMap<Tenant, u64>,
}

/// The slow log of a node.
pub struct Log {
    /// `slowlog-log-slower-than`. The maximum stands for a negative setting, which turns the threshold off.
    pub threshold_us: AtomicU64,
    /// `slowlog-max-len`: the number of entries for each tenant and cause, and in a reply to `SLOWLOG GET`.
    pub max_len: AtomicUsize,
    lists: Mutex<Lists>,
    /// The number of requests by cause, including those that were not recorded, and the same as of the last tick.
    totals: [AtomicU64; Cause::ALL.len()],
    totals_at_tick: [AtomicU64; Cause::ALL.len()],
}

impl Default for Log {
    fn default() -> Log {
        let (lists, totals, totals_at_tick) = Default::default();
        Log {
            threshold_us: DEFAULT_THRESHOLD_US.into(),
            max_len: DEFAULT_MAX_LEN.into(),
            lists,
            totals,
            totals_at_tick,
        }
    }
}

impl Log {
    #[inline]
    pub(super) fn observe(&self, execution: Execution<'_>, commands: &dyn Commands) {
        let threshold_us = self.threshold_us.load(Relaxed);
        if execution.duration_us >= threshold_us {
            self.add_slow(execution, commands, threshold_us);
        }
    }

    fn add_slow(&self, execution: Execution<'_>, commands: &dyn Commands, threshold_us: u64) {
        let Phases { queue_us, evaluation_us, fsync_us, replication_us } = execution.phases();
        let is_expensive = evaluation_us >= threshold_us;
        let longest_wait = queue_us.max(fsync_us).max(replication_us);
        let cause = if evaluation_us >= longest_wait.min(threshold_us.max(DEFAULT_THRESHOLD_US)) {
            Cause::Evaluation
        } else if longest_wait == fsync_us {
            Cause::Fsync
        } else if longest_wait == replication_us {
            Cause::Replication
        } else {
            Cause::Queue
        };
        if self.count(cause) >= MAX_WAITS_PER_TICK && !is_expensive {
            return;
        }
        if threshold_us == 0 {
            (0..execution.count)
                .for_each(|index| self.add(execution, commands.summarize(index), cause, None));
        } else {
            self.add(
                execution,
                commands.summarize(commands.find_slowest(execution.cost.slowest.1)),
                cause,
                None,
            );
        }
    }

    /// Records a request that has failed, however long it took.
    pub fn add_failure(&self, execution: Execution<'_>, summary: Summary, cause: Cause, error: &str) {
        let error = printable(error.as_bytes());
        if self.count(cause) < MAX_WARNINGS_PER_TICK && cause == Cause::Limit {
            let key =
                summary.key().map(|(_, name)| format!(" on key {}", printable(name))).unwrap_or_default();
            log::warn!("{}{key} from {} hit a limit: {error}", summary.command, summary.client);
        }
        self.add(execution, summary, cause, Some(error));
    }

    /// Counts a request, and returns how many with its cause have preceded it since the last tick.
    fn count(&self, cause: Cause) -> u64 {
        let earlier = self.totals[cause as usize].fetch_add(1, Relaxed);
        earlier.saturating_sub(self.totals_at_tick[cause as usize].load(Relaxed))
    }

    fn add(&self, execution: Execution<'_>, summary: Summary, cause: Cause, error: Option<String>) {
        let Execution { count: pipelined, duration_us, cost } = execution;
        let phases = execution.phases();
        // The figures are those of the whole pipeline, which may have used other keys.
        let time = wall_clock_ms();
        let rows = cost.work.rows;
        let Lists { lists, next_id, .. } = &mut *self.lists.lock();
        let list = lists.entry((summary.audience.sender.tenant(), cause)).or_default();
        list.push_back(Arc::new(Logged {
            id: *next_id,
            time,
            duration_us,
            summary,
            pipelined,
            rows,
            phases,
            cause,
            error,
        }));
        *next_id += 1;
        list.drain(..list.len().saturating_sub(self.max_len.load(Relaxed)));
        if lists.values().map(VecDeque::len).sum::<usize>() > MAX_ENTRIES {
            lists.values_mut().max_by_key(|list| list.len()).and_then(VecDeque::pop_front);
        }
    }

    pub(super) fn tick(&self) {
        self.totals
            .iter()
            .zip(&self.totals_at_tick)
            .for_each(|(total, copy)| copy.store(total.load(Relaxed), Relaxed));
    }

    /// Returns the number of requests so far that were slow or have failed, by cause.
    pub fn totals(&self) -> [(Cause, u64); Cause::ALL.len()] {
        Cause::ALL.map(|cause| (cause, self.totals[cause as usize].load(Relaxed)))
    }

    /// Returns the entries that `viewer` may see, newest first.
    pub fn entries(&self, viewer: &Caller) -> Vec<Arc<Logged>> {
        let mut entries: Vec<_> = {
            let Lists { lists, resets, .. } = &*self.lists.lock();
            let first = resets.get(&viewer.tenant()).copied().unwrap_or(0);
            lists.values().flatten().filter(|entry| entry.id >= first).cloned().collect()
        };
        entries.retain(|entry| entry.summary.audience.includes(viewer));
        entries.sort_unstable_by_key(|entry| Reverse(entry.id));
        entries
    }

    /// Hides the current entries from `tenant`. They remain for the others, so that no client can erase its traces.
    pub fn reset(&self, tenant: Tenant) {
        let Lists { next_id, resets, .. } = &mut *self.lists.lock();
        resets.insert(tenant, *next_id);
    }

    /// Returns the [`slowest`] entries that `viewer` may see. `node` is the address of this node.
    pub fn report(&self, viewer: &Caller, node: &str, limit: usize) -> Vec<SlowRequest> {
        let describe = |entry: &Arc<Logged>| {
            let Logged { id, time, duration_us, ref summary, pipelined, rows, phases, cause, ref error } =
                **entry;
            SlowRequest {
                id,
                node: node.to_owned(),
                time,
                duration_us,
                client: summary.client.clone(),
                command: summary.command.clone(),
                db: summary.used_database(),
                key: summary.key().map(|(_, name)| JsonBytes(name.to_vec())),
                arguments: summary
                    .arguments
                    .iter()
                    .take(REPORTED_ARGUMENTS)
                    .cloned()
                    .map(JsonBytes)
                    .collect(),
                pipelined: pipelined as u64,
                rows,
                phases,
                cause,
                error: error.clone(),
            }
        };
        slowest(self.entries(viewer).iter().map(describe).collect(), limit)
    }
}

/// Keeps `limit` requests, slowest first. Recent ones are preferred, and the causes get equal shares.
pub fn slowest(mut requests: Vec<SlowRequest>, limit: usize) -> Vec<SlowRequest> {
    let cutoff = wall_clock_ms().saturating_sub(RECENT_MS);
    requests.sort_by_key(|request| (request.time < cutoff, Reverse(request.duration_us)));
    let mut counts = [0; Cause::ALL.len()];
    let rank = |request: SlowRequest| {
        counts[request.cause as usize] += 1;
        ((request.time < cutoff, counts[request.cause as usize]), request)
    };
    let mut ranked: Vec<_> = requests.into_iter().map(rank).collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    let mut kept: Vec<_> = ranked.into_iter().take(limit).map(|(_, request)| request).collect();
    kept.sort_by_key(|request| Reverse(request.duration_us));
    kept
}
