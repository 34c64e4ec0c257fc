//! Inspects the rows of collections to check invariants that replies do not reveal, and to track coverage.

use catstore::internals::kv::{Command, Key, Keyspace, ListCommand, Request, SortedSetCommand};
use catstore::internals::replica::StateMachine;
use catstore::internals::store::inspect::check_parts;
use catstore::internals::store::keys::{self, decode_garbage, decode_member, record_key};
use catstore::internals::store::record::{ValueType, decode_meta};
use catstore::internals::store::state::{State, View, WriteBatch};
use catstore_client::api::slots::slot;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

/// Checks that each collection's row count matches its header, and that other member rows are marked as garbage.
pub fn check(state: &dyn State) -> Result<(), String> {
    let (mut counted, mut found, mut garbage) =
        (BTreeMap::new(), BTreeMap::<_, [u64; 2]>::new(), BTreeSet::new());
    let mut names = Vec::new();
    let scanned = state.scan(keys::ALL.0, keys::ALL.1, &mut |row, value| {
        if let Some((space, slot, id, _)) = decode_member(row) {
            found.entry((slot, id)).or_default()[space as usize] += 1;
        } else if let (Some(key), Ok((meta, _))) = (record_key(row), decode_meta(value)) {
            let header = meta.collection.filter(|header| header.rows != [0, 0]);
            counted.extend(header.map(|header| ((slot(key), header.id), header.rows)));
        }
        garbage.extend(decode_garbage(row));
        names.extend(record_key(row).map(<[u8]>::to_vec));
        ControlFlow::Continue(())
    });
    // `catstore verify` must never raise a false alarm.
    let verified = scanned.and_then(|()| {
        let view = state.view()?;
        names.iter().try_for_each(|key| check_parts(&*view, key, &|| Ok(())))
    });
    verified.map_err(|error| error.to_string())?;
    found.retain(|collection, _| !garbage.contains(collection));
    match counted == found {
        true => Ok(()),
        false => Err(format!("collection headers record {counted:?} rows, but the scan found {found:?}")),
    }
}

/// Returns whether `row` is a member of a collection that is marked for background deletion.
pub fn is_dropped(state: &dyn State, row: &[u8]) -> bool {
    decode_member(row)
        .is_some_and(|(_, slot, id, _)| matches!(state.get(&keys::garbage(slot, id)), Ok(Some(_))))
}

/// Returns a key that could serve `request`, if the request is a blocking pop.
pub fn ready_key<'a>(view: &dyn View, request: &'a Request) -> Option<&'a Key> {
    let keys = match request.as_blocking()?.0 {
        Command::List(ListCommand::Move { source, .. }) => std::slice::from_ref(source),
        Command::List(ListCommand::PopFirst { keys, .. })
        | Command::SortedSet(SortedSetCommand::PopFirst { keys, .. }) => keys,
        _ => return None,
    };
    // A record with a TTL may have expired.
    let is_permanent = |record: Vec<u8>| decode_meta(&record).is_ok_and(|(meta, _)| meta.expires.is_none());
    keys.iter().find(|key| view.get(&keys::record(key)).ok().flatten().is_some_and(is_permanent))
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
        let is_header = record_key(row).and_then(crate::keys::collection_number).is_some();
        match value {
            Some(header) if is_header => {
                let (meta, _) = decode_meta(header).ok()?;
                meta.collection.filter(|header| header.rows != [0, 0])?;
                Some(match meta.value_type {
                    ValueType::Hash => "hash has rows",
                    ValueType::List => "list has rows",
                    ValueType::Set => "set has rows",
                    ValueType::SortedSet => "sorted set has rows",
                    ValueType::Stream => "stream has rows",
                    _ => "block string has rows",
                })
            }
            _ if !is_internal => None,
            Some(_) => decode_member(row).map(|_| "collection elements imported"),
            None if is_header => is_served(row).then_some("collection expired"),
            None => (is_dropped(state, row) && is_served(row))
                .then_some("collection elements deleted in the background"),
        }
    };
    rows.changes.iter().filter_map(event).collect()
}
