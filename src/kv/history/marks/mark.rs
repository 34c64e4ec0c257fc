//! What an undo remembers about one key, and how each event changes that. This module performs no I/O.
//!
//! Suppose that the window is from 12:00 to 12:05, and the log has these events of the hash `cart:7`:
//!
//! | Time | Version | Event | The mark afterwards |
//! |---|---|---|---|
//! | 12:01 | 40 | a field is set | [`Verdict::Revert`], and the window ends at version 40 |
//! | 12:03 | 52 | deleted | the window ends at version 52, with the key removed |
//! | 12:10 | 90 | an earlier run of this undo puts it back | [`Since::is_written`] |
//! | 12:12 | 97 | a client removes a field | [`Since::is_touched`], and [`Repair::PutBack`] |
//!
//! So a second run leaves the key alone: it has been repaired, and is in use again. Without the last two events, the
//! undo would put it back. Every rule compares versions, so the events may arrive in any order.

use crate::api::KeyType;
use crate::kv::history::events::{Effect, KeyEvent};
use crate::kv::model::entry::UndoTag;
use serde::{Deserialize, Serialize};

/// What an undo does about a key.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(super) enum Verdict {
    /// Nothing. The window has only created it, although deletions are selected, or has left it evicted.
    #[default]
    Ignore,
    /// It tells the operator, because the key has only doubtful deletions.
    Report(Doubt),
    Revert,
}

/// A deletion that may be the ordinary work of an application, such as a finished job or a released lock.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Doubt {
    pub cause: DoubtCause,
    pub key_type: KeyType,
    /// In Unix milliseconds.
    pub time: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DoubtCause {
    Emptied,
    CreatedInWindow,
    /// The log has no state between its last write and its deletion.
    WrittenInSameEntry,
}

/// What the entry of a deletion says about it.
#[derive(Debug, Clone, Copy)]
pub struct Deletion {
    pub key_type: KeyType,
    /// In Unix milliseconds.
    pub time: u64,
    pub doubt: Option<DoubtCause>,
}

/// What has happened to a key since the window. Any combination is possible.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Since {
    /// Whether anyone has written it, including an undo.
    pub is_written: bool,
    /// Whether anyone may have set its deadline.
    pub has_new_deadline: bool,
    /// Whether a client other than an undo has written or flushed it. The next two also ignore undos.
    pub is_touched: bool,
    /// Whether it has been created, or replaced by another key.
    pub is_recreated: bool,
    /// Whether it has been removed or replaced, other than by losing its last element.
    pub is_deleted: bool,
    /// What an earlier undo of this window has done, if a client has written the key after that.
    pub repair: Repair,
    pub withdrawn: Withdrawn,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Repair {
    #[default]
    None,
    /// It has put the whole key back, as this undo would.
    PutBack,
    /// It has only added the elements of a deleted collection to its successor.
    Merged,
}

/// What clients have asked to remove while it was missing. An undo must not bring that back.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Withdrawn {
    #[default]
    Nothing,
    /// [`Marks::is_withdrawn`](super::Marks::is_withdrawn) tells which.
    SomeElements,
    Everything,
}

/// The versions of the last flushes of a key's slot, or 0. A flush does not name its keys, so it is no event of theirs.
#[derive(Debug, Clone, Copy)]
pub(super) struct LastFlushes {
    pub in_window: u64,
    pub later: u64,
}

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Mark {
    pub verdict: Verdict,
    /// The version of its last event in the window. Any higher one is later.
    pub window_end: u64,
    /// The version of its first creation in the window, if only deletions are selected.
    created: Option<u64>,
    /// Its last event so far.
    last: LastEvent,
    /// The versions of the last writes since the window, by a client and by an undo.
    client_version: u64,
    undo_version: u64,
    /// Its `repair` is that of the last undo, whether or not a client has followed.
    since: Since,
}

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
struct LastEvent {
    version: u64,
    is_removal: bool,
}

impl Mark {
    /// Returns the mark of a key that has no event in a window that flushes it.
    pub fn flushed() -> Mark {
        Mark { verdict: Verdict::Revert, ..Mark::default() }
    }

    pub fn is_to_revert(&self) -> bool {
        matches!(self.verdict, Verdict::Revert)
    }

    /// Returns whether a flush with this version has come after every event of the key.
    pub fn precedes(&self, flush: u64) -> bool {
        self.last.version < flush
    }

    /// Adds an event of the window.
    pub fn add(&mut self, event: KeyEvent<'_>) {
        if event.version >= self.window_end {
            self.window_end = event.version;
            // An eviction leaves nothing of the changes to undo.
            self.verdict = if event.effect == Effect::Evicted { Verdict::Ignore } else { Verdict::Revert };
        }
        self.follow(event);
    }

    pub fn add_creation(&mut self, version: u64) {
        self.created = Some(self.created.map_or(version, |first| first.min(version)));
    }

    /// Adds a deletion at `version`, after all creations. Returns whether it can be reverted, in which case the window
    /// of this key ends here. That holds for one deletion at most, because any further one follows a creation.
    pub fn add_deletion(&mut self, version: u64, deletion: Deletion) -> bool {
        let is_new = self.created.is_some_and(|created| created < version);
        let Some(cause) = deletion.doubt.or(is_new.then_some(DoubtCause::CreatedInWindow)) else {
            self.verdict = Verdict::Revert;
            self.window_end = version;
            self.last = LastEvent { version, is_removal: true };
            return true;
        };
        let is_news = match self.verdict {
            Verdict::Ignore => true,
            // A busy queue is emptied all the time, which must not hide the moment when it was deleted.
            Verdict::Report(known) => known.cause == DoubtCause::Emptied && cause != known.cause,
            Verdict::Revert => false,
        };
        if is_news {
            self.verdict = Verdict::Report(Doubt { cause, key_type: deletion.key_type, time: deletion.time });
        }
        false
    }

    /// Adds an event after the window of the undo `own`.
    pub fn add_later(&mut self, event: KeyEvent<'_>, own: UndoTag) {
        self.follow(event);
        let is_new_key = matches!(event.effect, Effect::Created | Effect::Replaced);
        let is_changed = event.effect == Effect::Changed;
        self.since.is_written |= event.effect.is_requested();
        self.since.has_new_deadline |= is_new_key || is_changed && event.may_set_deadline;
        if let Some(undo) = event.undo {
            if event.version > self.undo_version {
                self.undo_version = event.version;
                self.since.repair = Repair::of(event, undo, own);
            }
            return;
        }
        self.since.is_recreated |= is_new_key;
        self.since.is_deleted |=
            event.effect == Effect::Replaced || event.effect.is_removal() && event.effect != Effect::Emptied;
        if event.effect.is_requested() {
            self.since.is_touched = true;
            self.client_version = self.client_version.max(event.version);
        }
    }

    /// Notes that a client has asked to delete the key after the window, and has found nothing.
    pub fn withdraw_key(&mut self) {
        self.since =
            Since { withdrawn: Withdrawn::Everything, is_touched: true, is_deleted: true, ..self.since };
    }

    pub fn withdraw_elements(&mut self, withdrawn: Withdrawn) {
        self.since.withdrawn = self.since.withdrawn.max(withdrawn);
    }

    /// Returns what has happened since the window, including the `flushes`.
    pub fn since(&self, flushes: LastFlushes) -> Since {
        let mut since = self.since;
        if self.client_version <= self.undo_version {
            since.repair = Repair::None;
        }
        let was_present = !self.last.is_removal && !self.precedes(flushes.in_window);
        since.is_touched |= was_present && self.precedes(flushes.later);
        since.is_deleted |= since.is_touched && flushes.later > self.window_end;
        since
    }

    fn follow(&mut self, event: KeyEvent<'_>) {
        if event.version > self.last.version {
            self.last = LastEvent { version: event.version, is_removal: event.effect.is_removal() };
        }
    }
}

impl Repair {
    /// Returns what `event`, a write of the undo `earlier`, has done for the undo `own`.
    fn of(event: KeyEvent<'_>, earlier: UndoTag, own: UndoTag) -> Repair {
        // A key that has returned to just before its deletion still has the other damage of the period.
        let is_same_goal = earlier.since <= own.since && (own.is_of_deletions || !earlier.is_of_deletions);
        if !is_same_goal || event.is_partial {
            return Repair::None;
        }
        match event.effect {
            Effect::Created | Effect::Replaced => Repair::PutBack,
            Effect::Changed if event.key_type == KeyType::String => Repair::PutBack,
            // A deadline comes before the elements of its key, which an interrupted undo may not have reached.
            Effect::Changed if !event.may_set_deadline => Repair::Merged,
            _ => Repair::None,
        }
    }
}
