//! Each change of one key. The rows of elements do not name their key, so the key is replayed.

use super::playback::Playback;
use super::window::{Owners, Reader, Stretch, Subject};
use crate::api::slots::{slot, split_database};
use crate::api::{SlotSet, SlotSpan};
use crate::error::Result;
use crate::kv::history::describe::describe_change;
use crate::kv::history::events::{Effect, Event};
use crate::kv::history::replay::DatabaseRows;
use std::collections::BTreeMap;
use std::ops::Range;

/// Only this many of the last changes are described.
const MAX_REVISIONS: usize = 1000;

/// What one commit has done to the key.
#[derive(Debug, Default)]
pub struct Revision {
    /// In Unix milliseconds.
    pub time: u64,
    /// `None` for a flush.
    pub effect: Option<Effect>,
    /// The number of transactions. There is no state between those of one commit.
    pub writes: u64,
    /// The ID of the undo that has made the change.
    pub undo: Option<u64>,
    /// Lines that say what has changed.
    pub details: Vec<String>,
    version: u64,
    group: u32,
    /// The entry of the group's previous commit, and that of this one.
    after: u64,
    index: u64,
}

#[derive(Debug)]
pub struct KeyHistory {
    /// In Unix milliseconds.
    pub window: Range<u64>,
    /// Whether the window is from before the cluster was restored.
    pub precedes_restore: bool,
    /// Oldest first.
    pub revisions: Vec<Revision>,
    /// The number of earlier revisions in the window.
    pub omitted: u64,
}

/// Returns the history of a stored `key`, by default for the last hour.
///
/// # Errors
///
/// `Conflict` if the window has a gap or nothing of it is archived, and `Corrupt` if an object is damaged.
pub fn read(
    reader: Reader<'_>,
    subject: Subject,
    key: &[u8],
    from: Option<u64>,
    to: Option<u64>,
) -> Result<KeyHistory> {
    let slots = SlotSet::from_spans([SlotSpan { first: slot(key), last: slot(key) }]);
    let (catalog, window) = reader.archived_part(from, to, &slots)?;
    let stretches = reader.stretches(&catalog, &window, &slots)?;

    // The entries alone tell when the key has changed.
    let mut by_version = BTreeMap::new();
    let mut omitted = 0;
    let owners = reader.owners(&catalog, subject, window.start);
    for stretch in &stretches {
        find_revisions(reader, stretch, owners.clone(), key, |revision| {
            by_version.insert(revision.version, revision);
            if by_version.len() > MAX_REVISIONS {
                by_version.pop_first();
                omitted += 1;
            }
        })?;
    }

    let rows = DatabaseRows::of_keys(split_database(key).0, [key]);
    let mut revisions: Vec<Revision> = by_version.into_values().collect();
    for stretch in &stretches {
        let own: Vec<_> = revisions.iter_mut().filter(|revision| revision.group == stretch.group()).collect();
        let Some((first, last)) = own.first().zip(own.last()) else { continue };
        let stretch = Stretch { chain: stretch.chain, after: first.after, last: last.index };
        let mut playback = Playback::before(reader.chain_reader(&catalog), &stretch, &rows)?;
        let mut own = own.into_iter().peekable();
        reader.read_entries(&stretch, "replaying", &mut |index, payload| {
            let Some(revision) = own.next_if(|revision| revision.index == index) else {
                return playback.apply(payload);
            };
            let [mut before, mut after] = playback.step(payload)?;
            // What cleanup removes is already hidden at its time.
            if revision.effect.is_some_and(|effect| !effect.is_requested()) {
                before.published.counters.clock = 0;
                after.published.counters.clock = 0;
            }
            revision.details = describe_change(key, &before, &after, payload)?;
            Ok(())
        })?;
    }
    // A flush does not change a key that is absent.
    revisions.retain(|revision| revision.effect.is_some() || !revision.details.is_empty());
    Ok(KeyHistory { window, precedes_restore: reader.precedes_restore(&catalog), revisions, omitted })
}

fn find_revisions(
    reader: Reader<'_>,
    stretch: &Stretch<'_>,
    mut owners: Owners,
    key: &[u8],
    mut visit: impl FnMut(Revision),
) -> Result<()> {
    let mut pending: Option<Revision> = None;
    let mut after = stretch.after;
    reader.read_events(stretch, &mut |index, event| {
        match event {
            Event::Key(event) if event.key == key => {
                let revision = pending.get_or_insert_default();
                let is_outweighed = match event.effect {
                    Effect::Changed => revision.effect == Some(Effect::Created),
                    Effect::FieldsExpired => revision.effect.is_some(),
                    Effect::Created
                    | Effect::Replaced
                    | Effect::Deleted
                    | Effect::Emptied
                    | Effect::Expired
                    | Effect::Evicted => false,
                };
                if !is_outweighed {
                    revision.effect = Some(event.effect);
                }
                revision.writes += 1;
                revision.undo = event.undo.map(|undo| undo.id);
                revision.version = event.version;
            }
            Event::Flush(flush) if flush.emptied_slots().contains(slot(key)) => {
                pending = Some(Revision { writes: 1, version: flush.version, ..Revision::default() });
            }
            Event::Commit(time) => {
                if let Some(revision) = pending.take()
                    && owners.includes(split_database(key).0)
                {
                    visit(Revision { time, group: stretch.group(), after, index, ..revision });
                }
                after = index;
            }
            Event::Control(row) => owners.follow(row)?,
            Event::Key(_)
            | Event::Flush(_)
            | Event::Withdrawn(_)
            | Event::UndoneElement { .. }
            | Event::LibrariesChanged(_) => {}
        }
        Ok(())
    })
}
