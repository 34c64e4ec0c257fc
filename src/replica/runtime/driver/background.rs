//! Slow work that runs on background threads: flushes, garbage collection, snapshot transfers, repairs and
//! digests.

use super::Driver;
use crate::clock::Instant;
use crate::cluster::membership::index_of;
use crate::error::{Error, ErrorCode, Result};
use crate::replica::machine::StateMachine;
use crate::replica::raft::churn::{Churn, Monitor, Pressure, Sample, Tolerance};
use crate::replica::raft::envelope;
use crate::replica::raft::outputs::{DigestTask, FlushTask};
use crate::replica::raft::snapshot::Fetch;
use crate::replica::raft::task;
use crate::replica::runtime::compaction::{self, CompactionResult};
use crate::replica::runtime::inbox::Job;
use crate::replica::runtime::transport::PeerTransport;
use crate::replica::runtime::{digest, fetch};
use crate::store::gc::{self, Relocation};
use crate::store::log::{RaftLog, SEGMENT_SIZE};
use crate::store::repair;
use crate::store::state::Generations;
use crate::system::{lower_thread_priority, release_free_memory, spawn};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::time::Duration;

/// Unless the work is urgent, a background pass is followed by a pause this many times as long as the pass.
const PAUSE_RATIO: u32 = 9;
/// Value-log GC is considered to be behind once the segments that the Raft log has released since the last pass began
/// exceed 1/N of the data size. It then runs without a pause and at normal priority, to keep up with heavy writes.
const BACKLOG_DIVISOR: u64 = 16;
/// Deleting this much data triggers a scan for garbage, if it is also 1/N of what remains. The scan reads the
/// whole index.
const SIGNIFICANT_BYTES: u64 = 16 << 20;
const SIGNIFICANT_DIVISOR: u64 = 32;
/// The garbage that stays regardless of the amount of data, if space is low or the replica is at rest.
const THRIFTY_GARBAGE_ALLOWANCE: u64 = gc::GARBAGE_ALLOWANCE / 16;
/// With less free space than this, GC does not copy values while the index is being compacted: each task assumes
/// that all of the free space is available to it.
const MIN_FREE_FOR_GC_AND_COMPACTION: u64 = 512 << 20;

/// After a pass of GC, its files may stay pinned, or be kept as spares until the next pass, for this many ticks.
const TICKS_TO_RETURN_SPACE: u64 = 15;

/// Unrecoverable values become eligible for another repair attempt at this interval.
const TICKS_PER_REPAIR_RETRY: u64 = 100;

/// Returns whether there is enough free space to run value-log GC and index compaction concurrently.
fn has_space_for_gc_and_compaction(free: Option<u64>) -> bool {
    free.is_none_or(|free| free >= MIN_FREE_FOR_GC_AND_COMPACTION)
}

/// State of the background work that reclaims disk space.
#[derive(Default)]
pub(super) struct Reclaimer {
    monitor: Monitor,
    /// The changes that the monitor has yet to see.
    pub churn: Churn,
    /// Value-log GC. A pass reports whether it freed space.
    values: Task<bool>,
    /// The conditions under which the last pass of value-log GC began.
    seen: Option<GcConditions>,
    /// The largest size of the data since GC last scanned all rows.
    peak_bytes: u64,
    /// Whether a log trim has been requested and GC has not yet seen the segments that it releases.
    trimmed: bool,
    /// Whether the last pass of GC freed space.
    freed: bool,
    /// Deletion of the files that were still pinned when GC retired them.
    deletion: Task<()>,
    /// Whether the disk had room for deletions at some time during the latest pass of GC.
    pass_had_space: bool,
    /// The tick until which GC may be the reason why the disk is exhausted.
    borrows_until: u64,
    index: Task<(Tolerance, CompactionResult)>,
    /// Whether the last compaction was abandoned for lack of disk space.
    lacks_space: bool,
    /// Whether the tables that a compaction replaced may still be on disk.
    may_have_obsolete_tables: bool,
}

/// Value-log GC runs when one of these changes.
#[derive(Clone, Copy, PartialEq, Eq)]
struct GcConditions {
    first_segment: u32,
    data_bytes: u64,
    pressure: Pressure,
    /// Whether it keeps no spare segments, and little garbage.
    is_thrifty: bool,
    may_copy: bool,
}

/// Work that runs on its own thread, one pass at a time.
struct Task<T> {
    running: Option<Receiver<Pass<T>>>,
    /// When the completion of the last pass was observed.
    ended: Option<Instant>,
    /// How long the last pass took.
    took: Duration,
}

/// A pass that has finished.
struct Pass<T> {
    result: T,
    took: Duration,
}

impl<T> Default for Task<T> {
    fn default() -> Self {
        Task { running: None, ended: None, took: Duration::ZERO }
    }
}

impl<T: Send + 'static> Task<T> {
    fn start(&mut self, name: &str, pass: impl FnOnce() -> T + Send + 'static) {
        let (sender, receiver) = channel();
        self.running = Some(receiver);
        spawn(name, move || {
            let start = Instant::now();
            let result = pass();
            // The replica may have been closed.
            let _ = sender.send(Pass { result, took: start.elapsed() });
        });
    }

    /// Returns the result of a pass that has finished since the last call.
    fn poll(&mut self) -> Option<T> {
        let received = self.running.as_ref()?.try_recv();
        if !matches!(received, Err(TryRecvError::Empty)) {
            self.running = None;
        }
        let Pass { result, took } = received.ok()?;
        self.ended = Some(Instant::now());
        self.took = took;
        Some(result)
    }

    /// Returns whether no pass is running, and the time since the last pass ended is at least `ratio` times its
    /// duration.
    fn is_cooled_down(&self, ratio: u32) -> bool {
        self.running.is_none() && self.ended.is_none_or(|ended| ended.elapsed() >= ratio * self.took)
    }
}

/// Returns the value of `row` from any of `members`. It starts with the one at `preferred`, and records which
/// one had the value, so that a member that hangs delays a repair only once.
fn fetch_from_any(
    transport: &dyn PeerTransport,
    sender: &envelope::Sender,
    (members, preferred): (&[u64], &AtomicUsize),
    row: &[u8],
) -> Result<Vec<u8>> {
    let mut last_error = Error::new(ErrorCode::Corrupt, "no other member has the value");
    let in_turn =
        members.iter().enumerate().cycle().skip(preferred.load(Ordering::Relaxed)).take(members.len());
    for (position, &member) in in_turn.filter(|(_, member)| !transport.is_removed(**member)) {
        match transport.fetch_row(member, envelope::encode_request(sender, member, row).into()) {
            Ok(value) => {
                preferred.store(position, Ordering::Relaxed);
                return Ok(value.into());
            }
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

impl<M, L, G> Driver<M, L, G>
where
    M: StateMachine,
    L: RaftLog + 'static,
    G: Generations + 'static,
{
    /// Flushes in the background, so that writes can continue.
    pub(super) fn start_flush(&self, task: FlushTask) {
        let inbox = self.inbox.clone();
        spawn("flush", move || {
            let done = task.state.flush().map(|()| task.index);
            // Closing the store waits until all strong references are gone.
            let state = Arc::downgrade(&task.state);
            drop(task);
            let _ = inbox.jobs.send(Job::Flushed(state, done));
        });
    }

    /// Evaluates or applies a long transaction in the background.
    pub(super) fn start_task(&self, task: task::Task) {
        let inbox = self.inbox.clone();
        spawn("transaction", move || {
            let started = Instant::now();
            task.run(&|| started.elapsed().as_micros() as u64);
            release_free_memory();
            inbox.post(Job::Wake);
        });
    }

    /// Schedules a compaction of the whole index.
    pub(super) fn request_compaction(&mut self) {
        self.reclaimer.monitor.note_mass_deletion();
    }

    /// Fetches a Raft snapshot in the background.
    pub(super) fn start_transfer(&mut self, fetch: Fetch<G::Builder>) {
        let inbox = self.inbox.clone();
        let transport = self.environment.transport.clone();
        let cancelled = Arc::new(AtomicBool::new(false));
        self.cancel_transfer = cancelled.clone();
        spawn("pull", move || {
            lower_thread_priority();
            let from = index_of(fetch.from).unwrap_or_default();
            let id = fetch.name.id;
            log::info!("receiving snapshot {id:016x} at entry {} from member {from}", fetch.name.index);
            let built = fetch::pull(fetch, &*transport, &inbox.shared.transfer, &cancelled);
            if let Err(error) = &built {
                log::warn!("cannot receive snapshot {id:016x}: {error}");
            }
            let built = built.ok();
            if built.is_none() {
                *inbox.shared.transfer.lock() = None;
            }
            let _ = inbox.jobs.send(Job::Fetched(id, built));
        });
    }

    /// Fetches corrupt values from other members in the background. Called once per tick.
    pub(super) fn repair_values(&mut self) {
        let state = self.member.state();
        if self.ticks.is_multiple_of(TICKS_PER_REPAIR_RETRY) {
            state.value_log().clear_unrecoverable();
        }
        if state.value_log().rows_to_repair().is_empty() || self.repairing.swap(true, Ordering::Relaxed) {
            return;
        }
        let sender = self.environment.sender.clone();
        let transport = self.environment.transport.clone();
        let repairing = self.repairing.clone();
        let membership = self.member.core().membership();
        let members = [&membership.voters, &membership.voters_outgoing, &membership.learners];
        let others: Vec<u64> = members.into_iter().flatten().copied().filter(|id| *id != sender.id).collect();
        let shared = self.inbox.shared.clone();
        let mut relocate = self.relocate();
        spawn("repair", move || {
            let preferred = AtomicUsize::new(0);
            let fetch = |row: &[u8]| fetch_from_any(&*transport, &sender, (&others, &preferred), row);
            let mut count_and_relocate = |relocations: Vec<Relocation>| {
                log::info!("fetched {} corrupt value(s) from other members", relocations.len());
                shared.stats.lock().repaired += relocations.len() as u64;
                relocate(relocations)
            };
            if let Err(error) =
                repair::run(&*state, &mut count_and_relocate, &fetch, &|| !shared.is_serving(&state))
            {
                log::warn!("cannot write the repaired values: {error}");
            }
            repairing.store(false, Ordering::Relaxed);
        });
    }

    /// Returns a function that applies relocations on the replica thread and waits for the result.
    fn relocate(&self) -> impl FnMut(Vec<Relocation>) -> Result<()> + Send + 'static {
        let jobs = self.inbox.jobs.clone();
        move |relocations| {
            let (done, completion) = channel();
            let _ = jobs.send(Job::Relocate(relocations, done));
            // If the thread has exited, the rows keep pointing to the old locations.
            completion
                .recv()
                .map_err(|_| Error::new(ErrorCode::Closed, "the replica is no longer accepting requests"))
        }
    }

    /// Starts any space reclamation that is due for the log, the value log or the index. Called once a
    /// second.
    pub(super) fn reclaim(&mut self, free: Option<u64>, log_bytes: u64, is_disk_exhausted: bool) {
        let churn = std::mem::take(&mut self.reclaimer.churn);
        let data_bytes = self.member.machine().size_of_state();
        let monitor = &mut self.reclaimer.monitor;
        monitor.observe(Sample { churn, free, reserve: self.environment.reserve, log_bytes, data_bytes });
        // A trim flushes the index, which needs the same free space as deletions do.
        if !is_disk_exhausted && !self.member.holds_history() && monitor.take_trim() {
            self.member.trim_log();
            self.reclaimer.trimmed = true;
        }
        let is_collecting = self.is_collecting();
        self.compact_index(has_space_for_gc_and_compaction(free) || !is_collecting);
        if !is_collecting && !is_disk_exhausted {
            self.remove_obsolete_tables();
        }
        self.collect_values(free, false);
    }

    /// Makes LevelDB delete the tables that value-log GC was still scanning when a compaction replaced them. LevelDB
    /// does so only after a flush, which might never happen on an idle replica.
    fn remove_obsolete_tables(&mut self) {
        let Reclaimer { monitor, may_have_obsolete_tables, .. } = &mut self.reclaimer;
        if monitor.is_quiet() && std::mem::take(may_have_obsolete_tables) {
            let state = self.member.state();
            // A storage failure is latched, and the next write reports it.
            spawn("flush", move || drop(state.flush()));
        }
    }

    /// Starts deleting the retired files whose pins have been released. Returns whether a deletion is in progress.
    /// Called once per tick.
    pub(super) fn delete_unpinned_files(&mut self) -> bool {
        let deletion = &mut self.reclaimer.deletion;
        let state = self.member.state();
        let log = self.member.core().log();
        let newest_segment =
            log.data_pointer(log.last_index()).map_or(log.first_segment(), |entry| entry.file);
        state.value_log().limit_pins_of_views(newest_segment);
        // Sorted runs free a segment for each one that is written. Those must not wait for a long pass of GC to end.
        state.value_log().retire_unreferenced(log.first_segment());
        deletion.poll();
        if deletion.running.is_none() && state.value_log().has_unpinned_files() {
            let shared = self.inbox.shared.clone();
            deletion
                .start("delete", move || state.value_log().delete_unpinned(&|| !shared.is_serving(&state)));
        }
        deletion.running.is_some()
    }

    /// Whether a pass of value-log GC is still running.
    pub(super) fn is_collecting(&mut self) -> bool {
        let Reclaimer { values, freed, .. } = &mut self.reclaimer;
        *freed = values.poll().unwrap_or(*freed);
        values.running.is_some()
    }

    /// Whether value-log GC may occupy space that it will give back. It is not to blame for a disk that was exhausted
    /// before the pass began. Called once per tick, after any pass has been started.
    pub(super) fn borrows_space(&mut self, is_disk_exhausted: bool) -> bool {
        let Reclaimer { values, deletion, pass_had_space, borrows_until, .. } = &mut self.reclaimer;
        *pass_had_space |= !is_disk_exhausted;
        let is_copying = values.running.is_some() && *pass_had_space;
        let is_returning = deletion.running.is_some() && self.ticks < *borrows_until;
        if is_copying || is_returning {
            *borrows_until = self.ticks + TICKS_TO_RETURN_SPACE;
        }
        self.ticks < *borrows_until
    }

    /// Starts a full pass of value-log GC because writes are waiting for space. Must not be called while another
    /// pass is running.
    pub(super) fn collect_urgently(&mut self, free: Option<u64>) {
        self.collect_values(free, true);
    }

    /// Starts a pass of value-log GC if there may be new garbage, or if `is_urgent` is set.
    fn collect_values(&mut self, free: Option<u64>, is_urgent: bool) {
        let data_bytes = self.member.machine().size_of_state();
        let may_copy = has_space_for_gc_and_compaction(free) || self.reclaimer.index.running.is_none();
        let mut relocate = self.relocate();
        let Reclaimer { monitor, values, seen, peak_bytes, trimmed, freed, .. } = &mut self.reclaimer;
        *peak_bytes = data_bytes.max(*peak_bytes);
        let first_segment = self.member.core().log().first_segment();
        let pressure = monitor.pressure();
        let is_space_low = is_urgent || pressure >= Pressure::NearlyFull;
        let is_thrifty = is_space_low || monitor.is_at_rest();
        let now = GcConditions { first_segment, data_bytes, pressure, is_thrifty, may_copy };
        // The last pass may have exhausted its copy budget, or turned a segment into a spare after the spares were
        // removed.
        let resumes = is_urgent || (*freed && (is_space_low || monitor.is_quiet()));
        let released_segments = seen.map_or(0, |before| first_segment.saturating_sub(before.first_segment));
        let released_bytes = u64::from(released_segments) * u64::from(SEGMENT_SIZE);
        let is_behind = released_bytes > gc::GARBAGE_ALLOWANCE.max(data_bytes / BACKLOG_DIVISOR);
        let skips_pause = *freed || is_space_low || is_behind;
        let is_cooled_down = values.is_cooled_down(if skips_pause { 0 } else { PAUSE_RATIO });
        if !is_cooled_down || (*seen == Some(now) && !resumes) {
            return;
        }
        // Scanning all rows is expensive unless there are few, so it is done only when garbage is likely.
        let before = seen.replace(now);
        let allowance = if is_thrifty { THRIFTY_GARBAGE_ALLOWANCE } else { gc::GARBAGE_ALLOWANCE };
        let state = self.member.state();
        let has_become_thrifty = is_thrifty && before.is_some_and(|before| !before.is_thrifty);
        let released = before.is_some_and(|before| before.first_segment != first_segment);
        // Retained log history is released in several steps, so `trimmed` stays set until none is left.
        let force_scan = (released && std::mem::replace(trimmed, *trimmed && self.member.holds_history()))
            || resumes
            || has_become_thrifty && gc::has_left_too_much(state.value_log(), allowance)
            || before.is_none_or(|before| before.pressure < pressure || (may_copy && !before.may_copy))
            || pressure == Pressure::Full
            || data_bytes < SIGNIFICANT_BYTES
            || *peak_bytes > data_bytes + SIGNIFICANT_BYTES.max(data_bytes / SIGNIFICANT_DIVISOR);
        if force_scan {
            *peak_bytes = data_bytes;
        }
        let shared = self.inbox.shared.clone();
        let installs = state.value_log().install_count();
        let copy_budget = if may_copy { free.map_or(u64::MAX, |free| free / 4 * 3) } else { 0 };
        let options = gc::GcOptions {
            first_segment,
            install_count: installs,
            garbage_allowance: allowance,
            force_scan,
            low_disk_space: is_space_low,
            copy_budget,
        };
        values.start("reclaim", move || {
            if !is_urgent && !is_behind {
                lower_thread_priority();
            }
            let stopped = || !shared.is_serving(&state);
            let freed = gc::collect(&*state, options, &mut relocate, &stopped).unwrap_or_else(|error| {
                if !stopped() {
                    // If the cause is corruption, the next read or write of those rows reports it.
                    log::warn!("value-log garbage collection failed: {error}");
                }
                false
            });
            // A pinned file may become a spare after this pass, so another pass is needed to remove it.
            let awaits_pin = is_thrifty && state.value_log().has_retired_files();
            if is_thrifty {
                state.value_log().remove_recycled();
            }
            freed || awaits_pin
        });
        self.reclaimer.pass_had_space = false;
    }

    /// Starts a compaction of the index if one is due.
    fn compact_index(&mut self, may_start: bool) {
        let Reclaimer { monitor, index, lacks_space, may_have_obsolete_tables, .. } = &mut self.reclaimer;
        if let Some((tolerance, outcome)) = index.poll() {
            match outcome {
                CompactionResult::Unneeded { live_bytes } | CompactionResult::Compacted { live_bytes } => {
                    monitor.set_index_bytes(live_bytes)
                }
                CompactionResult::Postponed | CompactionResult::NoSpace => {
                    monitor.request_compaction(tolerance)
                }
            }
            if outcome == CompactionResult::NoSpace && !*lacks_space {
                log::warn!("the disk is too full to compact the index; free about 100 MiB on it");
            }
            *lacks_space = outcome == CompactionResult::NoSpace;
            *may_have_obsolete_tables |= matches!(outcome, CompactionResult::Compacted { .. });
        }
        // After the disk has filled up and clients have backed off, the free space stays just above the reserve.
        // That case is urgent too.
        let pressure = monitor.pressure();
        let urgent = !*lacks_space
            && (pressure == Pressure::Full || pressure == Pressure::NearlyFull && monitor.is_quiet());
        // Use a short pause on an idle replica: there are few writes to interfere with, and the last pass may have
        // been slow only because of concurrent writes.
        let ratio = if urgent || (monitor.is_quiet() && !*lacks_space) { 1 } else { PAUSE_RATIO };
        if !may_start || !index.is_cooled_down(ratio) {
            return;
        }
        let Some(tolerance) = monitor.take_compaction() else { return };
        let state = self.member.state();
        let shared = self.inbox.shared.clone();
        index.start("compaction", move || {
            // On a busy machine, a low priority would keep the disk full for minutes.
            if pressure == Pressure::Low {
                lower_thread_priority();
            }
            let outcome = compaction::run(&*state, tolerance, &|| !shared.is_serving(&state));
            let outcome = outcome.unwrap_or_else(|error| {
                // A shortage of file descriptors is temporary.
                if error.code() != ErrorCode::Overloaded {
                    shared.fail_if_live(&state, &error);
                }
                CompactionResult::Postponed
            });
            (tolerance, outcome)
        });
    }

    /// Computes a digest in the background.
    pub(super) fn start_digest(&self, task: DigestTask) {
        let shared = self.inbox.shared.clone();
        shared.running_digests.fetch_add(1, Ordering::AcqRel);
        spawn("digest", move || {
            lower_thread_priority();
            match digest::compute(&*task.view, task.index, &|| shared.closing.load(Ordering::Relaxed)) {
                Ok(None) => {}
                Ok(Some(digest)) => {
                    let digest::Digest { index, rows, hash } = &digest;
                    log::info!("digest of {rows} rows at entry {index}: {hash}");
                    shared.record_digest(task.id, digest);
                }
                // A shortage of file descriptors is temporary.
                Err(error) if error.code() == ErrorCode::Overloaded => {
                    log::warn!("cannot compute a digest: {error}")
                }
                Err(error) => {
                    shared.fail_if_live(&task.state, &error);
                }
            }
            shared.running_digests.fetch_sub(1, Ordering::AcqRel);
        });
    }
}
