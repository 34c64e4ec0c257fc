//! Inspects the rows of collections to check invariants that replies do not reveal, and to track coverage.

use catstore::internals::kv::verify::{check_parts, count_leaked_rows, layout_of};
use catstore::internals::kv::{Command, ControlState, Key, Keyspace, ListCommand, Request, SortedSetCommand};
use catstore::internals::replica::StateMachine;
use catstore::internals::store::keys::{self, decode_member, record_key};
use catstore::internals::store::record::{ValueType, decode_meta};
use catstore::internals::store::state::{State, View, WriteBatch};
use std::collections::BTreeSet;
use std::ops::ControlFlow;

/// Runs the checks of `catstore verify`: each collection matches its header, and other rows are marked as garbage.
pub fn check(state: &dyn State) -> Result<(), String> {
    let mut names = Vec::new();
    let scanned = state.scan(keys::RECORDS.0, keys::RECORDS.1, &mut |row, _| {
        names.extend(record_key(row).map(<[u8]>::to_vec));
        ControlFlow::Continue(())
    });
    let leaked = scanned.and_then(|()| {
        let view = state.view()?;
        names.iter().try_for_each(|key| check_parts(&*view, key, &|| Ok(())))?;
        count_leaked_rows(&*view, &|_| true, &|| Ok(()))
    });
    match leaked.map_err(|error| error.to_string())? {
        0 => Ok(()),
        leaked => Err(format!("{leaked} rows belong to no collection")),
    }
}

/// Returns whether `row` is a member of a collection that is marked for background deletion.
pub fn is_dropped(state: &dyn State, row: &[u8]) -> bool {
    decode_member(row)
        .is_some_and(|(_, slot, id)| matches!(state.get(&keys::garbage(slot, id, 0)), Ok(Some(_))))
}

pub fn is_page(row: &[u8]) -> bool {
    keys::kind_of(row).is_some_and(|kind| kind.name == "page")
}

/// Returns whether the `rows` that `entry` has produced include a page that it does not contain.
pub fn has_delta(entry: &[u8], rows: &WriteBatch) -> bool {
    let is_absent = |page: &Vec<u8>| memchr::memmem::find(entry, page).is_none();
    rows.changes.iter().any(|(row, page)| is_page(row) && page.as_ref().is_some_and(is_absent))
}

/// Returns whether writing `value` to `row` changes no more than the counts in a branch page.
pub fn only_changes_counts(state: &dyn State, row: &[u8], value: &[u8]) -> bool {
    // A page begins with its level and its number of cells.
    let has_same_shape = |old: Vec<u8>| old.len() == value.len() && old[..3] == value[..3];
    is_page(row) && value[0] > 0 && state.get(row).ok().flatten().is_some_and(has_same_shape)
}

/// Returns a key that could serve `request`, if the request is a blocking pop.
pub fn ready_key<'a>(view: &dyn View, request: &'a Request) -> Option<&'a Key> {
    let keys = match request.as_blocking()?.0 {
        Command::List(ListCommand::Move { source, .. }) => std::slice::from_ref(source),
        Command::List(ListCommand::PopFirst { keys, .. })
        | Command::SortedSet(SortedSetCommand::PopFirst { keys, .. }) => keys,
        _ => return None,
    };
    keys.iter().find(|key| {
        let Ok(Some(record)) = view.get(&keys::record(key)) else { return false };
        let (meta, _) = decode_meta(&record).expect("the record is valid");
        let control = view.get(&keys::CONTROL_ROW).ok().flatten();
        let is_flushed = control
            .is_some_and(|row| ControlState::decode(&row).expect("the row is valid").is_dead(key, &meta));
        // A record with a TTL may have expired.
        meta.expires.is_none() && !is_flushed
    })
}

/// Returns the coverage events for a log entry's changes to collections. `state` is the state before the entry is
/// applied, and `is_internal` is true if the entry did not originate from a client.
pub fn events(
    state: &dyn State,
    keyspace: &Keyspace,
    rows: &WriteBatch,
    is_internal: bool,
) -> BTreeSet<&'static str> {
    let is_served =
        |row: &[u8]| keys::slot_of(row).is_some_and(|slot| keyspace.publish().check_serves(slot).is_ok());
    let event = |(row, value): &(Vec<u8>, Option<Vec<u8>>)| {
        let is_header = record_key(row).and_then(crate::clients::keys::collection_number).is_some();
        if is_header && let Some(header) = value {
            let (meta, _) = decode_meta(header).ok()?;
            let layout = layout_of(header)?;
            if layout.tables.iter().count() > 1 {
                return Some("members moving to a new table");
            }
            let can_be_packed =
                matches!(meta.value_type, ValueType::Hash | ValueType::Set | ValueType::SortedSet);
            if can_be_packed && layout.tables.iter().count() == 0 {
                let is_compact = meta.size > keyspace.publish().config.max_packed_bytes as u64;
                return Some(if is_compact {
                    "collection is packed by its creation"
                } else {
                    "collection is packed"
                });
            }
            let was_packed = state.get(row).ok().flatten().and_then(|old| layout_of(&old));
            if can_be_packed && was_packed.is_some_and(|old| old.tables.iter().count() == 0) {
                return Some("collection unpacked");
            }
            if layout.root.id == 0 && layout.tables.iter().count() == 0 {
                return None;
            }
            return Some(match meta.value_type {
                ValueType::Hash => "hash has rows",
                ValueType::List => "list has rows",
                ValueType::Set => "set has rows",
                ValueType::SortedSet => "sorted set has rows",
                ValueType::Stream => "stream has rows",
                _ => "block string has rows",
            });
        }
        if let Some(page) = value
            && is_page(row)
            && page[0] > 0
        {
            return Some("tree has three levels");
        }
        if !is_internal {
            return None;
        }
        match value {
            None if is_page(row) => is_served(row).then_some("pages deleted in the background"),
            Some(_) => decode_member(row).map(|_| "collection elements imported"),
            None if is_header => is_served(row).then_some("collection expired"),
            None => (is_dropped(state, row) && is_served(row))
                .then_some("collection elements deleted in the background"),
        }
    };
    let mut events: BTreeSet<_> = rows.changes.iter().filter_map(event).collect();
    if events.contains("collection unpacked") && keyspace.publish().config.long.rows != u64::MAX {
        events.insert("collection unpacked on a small budget");
    }
    events
}
