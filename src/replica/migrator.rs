//! What the leader of a group does next about moves: a plain value that is told what is known and answers with one act. It
//! holds nothing that must survive: a new leader begins with an empty one, asks the target where it stands, and goes on.
//! Its driver reads rows, proposes, sends, and tells it what came of that.
//!
//! What it must not do: cancel a migration before the target said that it aborted, finish one before the target said that it owns
//! the slots, and decide either by silence.

use super::keyspace::TransferChunk;
use super::migrations::{
    Adopt, Import, MigrationStep, Migrations, OutPhase, Outgoing, TargetWord, TransferPosition,
};
use crate::cluster::slot_migration::{MigrationPhase, MigrationProgress, MigrationTask};
use crate::cluster::slots::SlotTable;

/// Chunks have about so many bytes, or one larger row.
pub const CHUNK_BYTES: usize = 512 << 10;
/// With at most so many changes to follow the slots may be frozen.
const FEW_CHANGES: u64 = 1000;
/// The slots are frozen only if the target's last answer took at most so many milliseconds.
const PROMPT_MS: u64 = 100;
/// Requests for the slots wait for so many milliseconds at most before the target is asked to abort.
const FROZEN_MS: u64 = 5000;
/// The first pause after a failure, and the longest, in milliseconds; while requests wait the longest is shorter.
const PAUSE_MS: u64 = 20;
const LONGEST_PAUSE_MS: u64 = 2000;
const LONGEST_FROZEN_PAUSE_MS: u64 = 200;
/// How long to rest when there is nothing to do, in milliseconds.
const REST_MS: u64 = 500;
/// The longest pause for the sake of a rate, in milliseconds.
const LONGEST_BREAK_MS: u64 = 10_000;
/// The span that the rate is measured over, in milliseconds.
const RATE_MS: u64 = 3000;

/// What is known at the moment.
#[derive(Debug, Clone, Copy)]
pub struct Sight<'a> {
    /// Milliseconds of a clock that does not go back.
    pub now: u64,
    /// This group.
    pub group: u32,
    /// Its incarnation.
    pub incarnation: u64,
    /// The incarnation that began with this member; 0: none did.
    pub began: u64,
    /// What the group knows, as applied.
    pub migrations: &'a Migrations,
    /// The group's version counter, as applied.
    pub version: u64,
    /// The unfinished migration in which the masters want this group to give, if they do.
    pub order: Option<&'a MigrationTask>,
    /// The unfinished migration in which they want it to take, if they do.
    pub takes: Option<&'a MigrationTask>,
    /// Moves below this number are known to the masters, as orders or as done.
    pub next_migration: u64,
    /// Who owns which slot, if the masters say so of this incarnation of the group, or of a later one.
    pub slots: Option<&'a SlotTable>,
    /// Bytes a second that a copy may take; none: half of the time that it could.
    pub rate: Option<u64>,
}

/// One thing to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Act {
    /// Nothing before this time, unless something changes.
    Rest(u64),
    /// Propose to this group; then [`Migrator::proposed`] or [`Migrator::failed`].
    Propose(MigrationStep),
    /// Read what the migration sends from this place on ([`super::keyspace::read_chunk`]), and ask the target with the step of
    /// [`Migrator::import`].
    Send(Outgoing, TransferPosition),
    /// Ask the leader of this group to propose; then [`Migrator::heard`] or [`Migrator::failed`].
    Ask(u32, MigrationStep),
}

/// The decisions of one leader.
#[derive(Debug, Default)]
pub struct Migrator {
    /// The migration that the rest is about.
    id: u64,
    word: Option<TargetWord>,
    /// When the last question went out, and how long its answer took.
    asked: u64,
    took: u64,
    rest_until: u64,
    failures: u32,
    /// Upon what something was proposed last.
    proposed: Option<Migrations>,
    /// True if the last changes that were sent were all that there were.
    reached_end: bool,
    /// Since when requests wait.
    frozen: Option<u64>,
    /// Bytes of the chunk of a copy that is on its way, or 0.
    copying: u64,
    keys: u64,
    bytes: u64,
    /// When the rate was last measured, bytes by then, and the rate.
    measured: (u64, u64, u64),
}

impl Migrator {
    /// The next act.
    pub fn next(&mut self, sight: &Sight<'_>) -> Act {
        let out = sight.migrations.giving();
        if let Some(out) = out.filter(|out| out.id != self.id) {
            *self = Migrator { id: out.id, measured: (sight.now, 0, 0), ..Migrator::default() };
        }
        if sight.now < self.rest_until {
            return Act::Rest(self.rest_until);
        }
        let act = match out {
            _ if sight.migrations.awaits(sight.began) => adopt(sight),
            Some(out) if out.phase == OutPhase::Frozen => self.switch(sight, out),
            _ if sight.migrations.has_leftovers() => Act::Propose(MigrationStep::Purge),
            Some(out) => self.follow(sight, out),
            None => begin(sight),
        };
        match &act {
            // What was proposed changed nothing: somebody else has to move first.
            Act::Propose(_) if self.proposed.as_ref() == Some(sight.migrations) => {
                self.proposed = None;
                return Act::Rest(sight.now + REST_MS);
            }
            Act::Propose(_) => self.proposed = Some(sight.migrations.clone()),
            _ => self.asked = sight.now,
        }
        act
    }

    /// The step that sends what was read.
    pub fn import(
        &mut self,
        sight: &Sight<'_>,
        out: Outgoing,
        at: TransferPosition,
        chunk: TransferChunk,
    ) -> MigrationStep {
        let TransferChunk { rows, next, bytes, clock } = chunk;
        self.reached_end = matches!(next, TransferPosition::Changes(next) if next >= sight.migrations.noted);
        self.copying = if matches!(at, TransferPosition::Copy(_)) { bytes as u64 } else { 0 };
        self.keys += rows.len() as u64;
        self.bytes += bytes as u64;
        let last = (out.phase == OutPhase::Frozen && self.reached_end).then_some(sight.version);
        let Outgoing { id, slots, to, .. } = out;
        MigrationStep::Import(Import { id, slots, to, at, next, rows, clock, last })
    }

    /// The target answered.
    pub fn heard(&mut self, sight: &Sight<'_>, word: TargetWord) {
        self.took = sight.now.saturating_sub(self.asked);
        if self.word.replace(word) == self.word {
            self.stumble(sight);
        } else {
            self.failures = 0;
            if self.copying > 0 {
                // Half of the time is left to others, unless a rate says more.
                let pause = sight
                    .rate
                    .map_or(self.took, |rate| (self.copying * 1000 / rate.max(1)).saturating_sub(self.took));
                self.rest_until = sight.now + pause.min(LONGEST_BREAK_MS);
            }
        }
        let (since, before, _) = self.measured;
        let span = sight.now.saturating_sub(since);
        if span >= RATE_MS {
            self.measured = (sight.now, self.bytes, (self.bytes - before) * 1000 / span);
        }
    }

    /// What was proposed is applied.
    pub fn proposed(&mut self) {
        self.failures = 0;
    }

    /// What was read, asked or proposed failed, or got no answer.
    pub fn failed(&mut self, sight: &Sight<'_>) {
        (self.proposed, self.took) = (None, u64::MAX);
        self.stumble(sight);
    }

    /// How far the migration is, for others; `total` is about how many bytes there are in all.
    pub fn facts(&self, migrations: &Migrations, total: u64) -> Option<MigrationProgress> {
        let out = migrations.outgoing.as_ref()?;
        let is_own = out.id == self.id;
        let next = match &self.word {
            Some(TargetWord::Receiving(TransferPosition::Changes(next))) if is_own => Some(*next),
            _ => None,
        };
        let phase = match out.phase {
            OutPhase::Following if next.is_some() => MigrationPhase::CatchUp,
            OutPhase::Following => MigrationPhase::Copy,
            OutPhase::Frozen => MigrationPhase::Frozen,
            _ if !migrations.has_leftovers() => MigrationPhase::Done,
            OutPhase::Given => MigrationPhase::Release,
            OutPhase::Cancelled => MigrationPhase::Abort,
        };
        let (keys, bytes, rate) = if is_own { (self.keys, self.bytes, self.measured.2) } else { (0, 0, 0) };
        Some(MigrationProgress {
            id: out.id,
            phase,
            aborted: out.phase == OutPhase::Cancelled,
            keys,
            bytes,
            total_bytes: total.max(bytes),
            pending_changes: migrations.noted.saturating_sub(next.unwrap_or(out.first)),
            bytes_per_second: rate,
        })
    }

    /// The slots are served here while the target gets a copy, and then what changed meanwhile.
    fn follow(&self, sight: &Sight<'_>, out: &Outgoing) -> Act {
        match &self.word {
            Some(TargetWord::Aborted) => Act::Propose(MigrationStep::Cancel(out.id)),
            _ if is_called_off(sight, out) => abort(out),
            Some(TargetWord::Receiving(at)) => {
                let is_near = matches!(at, TransferPosition::Changes(next) if *next >= sight.migrations.noted
                    || self.reached_end && sight.migrations.noted - next <= FEW_CHANGES);
                if is_near && self.took <= PROMPT_MS {
                    // The expired keys of an abandoned import are never swept, and could prevent the freeze.
                    Act::Propose(
                        abandoned_import(sight).map_or(MigrationStep::Freeze(out.id), MigrationStep::Abort),
                    )
                } else {
                    Act::Send(out.clone(), at.clone())
                }
            }
            _ => Act::Send(out.clone(), TransferPosition::default()),
        }
    }

    /// Requests wait: the target takes the last changes, and with them the slots, or aborts.
    fn switch(&mut self, sight: &Sight<'_>, out: &Outgoing) -> Act {
        let waits = sight.now - *self.frozen.get_or_insert(sight.now);
        match &self.word {
            Some(TargetWord::Owned) => Act::Propose(MigrationStep::Finish(out.id)),
            Some(TargetWord::Aborted) => Act::Propose(MigrationStep::Cancel(out.id)),
            _ if out.revived || waits > FROZEN_MS || is_called_off(sight, out) => abort(out),
            // Perhaps it has everything.
            None => Act::Send(out.clone(), TransferPosition::Changes(sight.migrations.noted)),
            Some(TargetWord::Receiving(at @ TransferPosition::Changes(_))) => {
                Act::Send(out.clone(), at.clone())
            }
            // It was revived from a copy that lacks what it had acknowledged.
            Some(_) => abort(out),
        }
    }

    fn stumble(&mut self, sight: &Sight<'_>) {
        self.failures = self.failures.saturating_add(1);
        let is_frozen = sight.migrations.freezes_any();
        let longest = if is_frozen { LONGEST_FROZEN_PAUSE_MS } else { LONGEST_PAUSE_MS };
        self.rest_until = sight.now + (PAUSE_MS << self.failures.min(7)).min(longest);
    }
}

fn is_called_off(sight: &Sight<'_>, out: &Outgoing) -> bool {
    sight.order.is_some_and(|order| order.id == out.id && order.cancelled)
}

fn abort(out: &Outgoing) -> Act {
    Act::Ask(out.to, MigrationStep::Abort(out.id))
}

/// A group that goes on as another incarnation takes the masters' word on its slots, once that is as new as what the group knows. Of
/// a migration by which it takes slots the source may have the only copy: it is to end that first.
fn adopt(sight: &Sight<'_>) -> Act {
    let is_decided = |order: &MigrationTask| {
        matches!(sight.migrations.word(order.id), TargetWord::Owned | TargetWord::Aborted)
    };
    let knows = sight.migrations.latest() < sight.next_migration && sight.takes.is_none_or(is_decided);
    match sight.slots.filter(|_| knows) {
        None => Act::Rest(sight.now + REST_MS),
        Some(slots) => Act::Propose(MigrationStep::Adopt(Adopt {
            group: sight.group,
            incarnation: sight.incarnation,
            slots: slots.clone(),
            order: sight.order.or(sight.takes).cloned(),
        })),
    }
}

/// The group gives nothing now.
fn begin(sight: &Sight<'_>) -> Act {
    let last = sight.migrations.outgoing.as_ref().map_or(0, |out| out.id);
    if let Some(MigrationTask { id, slots, to, cancelled, .. }) = sight.order.filter(|order| order.id > last)
    {
        return Act::Propose(if *cancelled {
            MigrationStep::Cancel(*id)
        } else {
            MigrationStep::Begin { id: *id, slots: slots.clone(), to: *to }
        });
    }
    // A migration by which it takes slots may be over for the masters, because its source is gone.
    match abandoned_import(sight) {
        Some(id) => Act::Propose(MigrationStep::Abort(id)),
        None => Act::Rest(sight.now + REST_MS),
    }
}

/// The id of an unfinished import that the masters no longer list.
fn abandoned_import(sight: &Sight<'_>) -> Option<u64> {
    let id = sight.migrations.taking()?.id;
    (id < sight.next_migration && sight.takes.is_none_or(|order| order.id != id)).then_some(id)
}

#[cfg(test)]
mod tests;
