//! What takes long: flushes, compactions, copies and digests, each on a thread of its own that tells the replica thread.

use super::Driver;
use crate::cluster::membership::index_of;
use crate::error::{Error, Kind, Result};
use crate::replica::compaction;
use crate::replica::digest;
use crate::replica::envelope;
use crate::replica::fetch;
use crate::replica::inbox::Job;
use crate::replica::machine::Machine;
use crate::replica::member::{Flush, Look};
use crate::replica::shared::lock;
use crate::replica::snapshot::Fetch;
use crate::store::log::RaftLog;
use crate::store::reclaim::{self, Relocation};
use crate::store::state::Generations;
use crate::system::{spawn, yield_to_others};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Between two rounds that give space back pass so much, and several times as long as the last one took if there was none to give.
const PAUSE: Duration = Duration::from_secs(1);
const RESTS: u32 = 9;
/// A round that is under way rests for longer than it takes.
const FOREVER: Duration = Duration::from_secs(3600);
/// Keys and values of so many bytes that were removed are worth a look at once.
const MUCH: u64 = 16 << 20;
/// With fewer bytes free above the reserve, the disk is nearly full.
const TIGHT: u64 = 256 << 20;

/// Damaged values that nobody gave are asked for again after so many ticks, if they are read.
const TICKS_PER_TRY: u64 = 100;

/// When it was looked for values that are gone last.
#[derive(Default)]
pub(super) struct Reclaiming {
    /// The first segment that the log needed then, how many bytes there were, and whether the disk was nearly full.
    seen: Option<(u32, u64, bool)>,
    /// The most bytes that there were since all rows were looked at.
    most: u64,
    rests_until: Arc<Mutex<Option<Instant>>>,
}

impl<M, L, G> Driver<M, L, G>
where
    M: Machine,
    L: RaftLog + 'static,
    G: Generations + 'static,
{
    /// Flushes on a thread of its own, so that writes go on meanwhile.
    pub(super) fn flush(&self, flush: Flush) {
        let inbox = self.inbox.clone();
        spawn("flush", move || {
            let done = flush.state.flush().map(|()| flush.index);
            // Not held any longer: a close waits for that.
            let state = Arc::downgrade(&flush.state);
            drop(flush);
            // A replica that was closed meanwhile no longer cuts its log.
            let _ = inbox.jobs.send(Job::Flushed(state, done));
        });
    }

    /// Gives the space of rows that are gone back to the system, on a thread of its own.
    pub(super) fn compact(&self) {
        let (state, shared) = (self.member.state(), self.inbox.shared.clone());
        spawn("compaction", move || {
            yield_to_others();
            if let Err(error) = compaction::run(&*state, &|| !shared.serves(&state)) {
                shared.suffer(&state, &error);
            }
        });
    }

    /// Pulls a snapshot on a thread of its own; the copy that was under way is no longer wanted.
    pub(super) fn pull(&mut self, fetch: Fetch<G::Building>) {
        let (inbox, wire) = (self.inbox.clone(), self.world.wire.clone());
        let cancelled = Arc::new(AtomicBool::new(false));
        std::mem::replace(&mut self.pulling, cancelled.clone()).store(true, Ordering::Relaxed);
        spawn("pull", move || {
            yield_to_others();
            let (from, id) = (index_of(fetch.from).unwrap_or_default(), fetch.name.id);
            log::info!("pulling snapshot {id:016x} at entry {} from member {from}", fetch.name.index);
            let built = fetch::pull(fetch, &*wire, &inbox.shared.copying, &cancelled);
            let built = built
                .inspect_err(|error| log::warn!("snapshot {id:016x} did not arrive: {error}"))
                .ok()
                .filter(|_| !cancelled.load(Ordering::Relaxed));
            // A replica that was closed meanwhile has no use for it.
            let _ = inbox.jobs.send(Job::Fetched(id, built));
        });
    }

    /// Has other members give the values that are damaged here, on a thread of its own; once in each tick.
    pub(super) fn mend(&mut self) {
        let state = self.member.state();
        if self.ticks.is_multiple_of(TICKS_PER_TRY) {
            state.values().forget_lost();
        }
        if state.values().damaged().is_empty() || self.mending.swap(true, Ordering::Relaxed) {
            return;
        }
        let (own, wire, mending) = (self.world.own.clone(), self.world.wire.clone(), self.mending.clone());
        let membership = self.member.core().membership();
        let members = [&membership.voters, &membership.voters_outgoing, &membership.learners];
        let others: Vec<u64> = members.into_iter().flatten().copied().filter(|id| *id != own.id).collect();
        let (shared, mut relocate) = (self.inbox.shared.clone(), self.relocate());
        spawn("mend", move || {
            let mut give = |row: &[u8], _: &[u8]| {
                let mut last = Error::new(Kind::Damaged, "no other member has it");
                for member in others.iter().filter(|member| !wire.is_gone(**member)) {
                    match wire.ask(*member, &envelope::question(&own, *member, row)) {
                        Ok(given) => return Ok(given),
                        Err(error) => last = error,
                    }
                }
                Err(last)
            };
            match reclaim::mend(&*state, &mut relocate, &mut give) {
                Ok(0) => {}
                Ok(count) => {
                    lock(&shared.numbers).mended += count as u64;
                    log::info!("{count} damaged values were fetched from other members");
                }
                Err(error) => log::warn!("damaged values are not written anew: {error}"),
            }
            mending.store(false, Ordering::Relaxed);
        });
    }

    /// Has the replica thread change rows that name places of values, and waits for it.
    fn relocate(&self) -> impl FnMut(Vec<Relocation>) -> Result<()> + Send + 'static {
        let jobs = self.inbox.jobs.clone();
        move |relocations| {
            let (done, told) = channel();
            let _ = jobs.send(Job::Relocate(relocations, done));
            // Rows that are not changed go on naming the old places.
            told.recv().map_err(|_| Error::new(Kind::Closed, "the replica takes no more work"))
        }
    }

    /// Gives the space of values that are gone back, on a thread of its own, if there may be some.
    pub(super) fn reclaim(&mut self) {
        let (member, world) = (&self.member, &self.world);
        let tight = (world.free)().is_some_and(|free| free.bytes < world.reserve + TIGHT);
        let (first_segment, bytes) = (member.core().log().first_segment(), member.machine().size_of_state());
        let now = (first_segment, bytes, tight);
        let Reclaiming { seen, most, rests_until } = &mut self.reclaiming;
        let mut rests = lock(rests_until);
        *most = bytes.max(*most);
        if *seen.get_or_insert(now) == now || rests.is_some_and(|until| Instant::now() < until) {
            return;
        }
        // The last look may have met a store that was still filling; a small one is looked at in no time.
        let removed = bytes < MUCH || *most > bytes + MUCH;
        if removed {
            *most = bytes;
        }
        *seen = Some(now);
        *rests = Some(Instant::now() + FOREVER);
        drop(rests);
        let slack = if tight { reclaim::SLACK / 16 } else { reclaim::SLACK };
        let state = member.state();
        let installs = state.values().installs();
        let look = reclaim::SpaceFacts { first_segment, installs, slack, removed, tight };
        let (shared, rests_until) = (self.inbox.shared.clone(), self.reclaiming.rests_until.clone());
        let mut relocate = self.relocate();
        spawn("reclaim", move || {
            yield_to_others();
            let began = Instant::now();
            let stopped = || !shared.serves(&state);
            let given = reclaim::run(&*state, look, &mut relocate, &stopped).unwrap_or_else(|error| {
                if !stopped() {
                    // What is damaged here somebody who reads or writes will meet.
                    log::warn!("the space of values that are gone does not come back: {error}");
                }
                false
            });
            if tight {
                state.values().remove_spares();
            }
            let rests = if given || tight { PAUSE } else { PAUSE.max(RESTS * began.elapsed()) };
            *lock(&rests_until) = Some(Instant::now() + rests);
        });
    }

    /// Takes a digest on a thread of its own.
    pub(super) fn look(&self, look: Look) {
        let shared = self.inbox.shared.clone();
        spawn("digest", move || {
            yield_to_others();
            match digest::take(&*look.view, look.index, &|| shared.closing.load(Ordering::Relaxed)) {
                Ok(None) => {}
                Ok(Some(digest)) => {
                    let digest::Digest { index, rows, hash } = &digest;
                    log::info!("the {rows} rows at entry {index} have the digest {hash}");
                    shared.note_digest(look.id, digest);
                }
                Err(error) => {
                    shared.suffer(&look.state, &error);
                }
            }
        });
    }
}
