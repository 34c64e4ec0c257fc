//! Removing entries that consumer groups may still need: `XDELEX`, `XACKDEL`, and their options in `XADD` and `XTRIM`.
//!
//! A group *refers* to an entry until it has both read and acknowledged it.

use super::group::Group;
use super::id::{StreamId, parse_id};
use super::{Deferred, Stream, entries, fail, pending};
use crate::encoding::codec::Blob;
use crate::kv::model::{CommandError, Failure, Key, Reply};
use crate::kv::txn::Txn;
use crate::kv::types::args::{Args, SYNTAX};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};

/// The replies of `XDELEX` and `XACKDEL` for one ID.
const NOT_FOUND: i64 = -1;
const DELETED: i64 = 1;
const STILL_REFERENCED: i64 = 2;

/// How a removal treats the references of consumer groups.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum References {
    /// `KEEPREF`: the ID stays pending.
    #[default]
    Keep,
    /// `DELREF`: the ID is no longer pending in any group.
    Delete,
    /// `ACKED`: the entry stays while any group refers to it.
    Respect,
}

impl References {
    pub(super) fn of_option(option: &str) -> Option<References> {
        match option {
            "KEEPREF" => Some(References::Keep),
            "DELREF" => Some(References::Delete),
            "ACKED" => Some(References::Respect),
            _ => None,
        }
    }
}

/// The arguments of `XDELEX` and `XACKDEL`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Deletion {
    /// For `XACKDEL`, the group that acknowledges the entries. Those that are not pending in it stay.
    pub group: Option<Blob>,
    pub references: References,
    pub ids: Deferred<Vec<StreamId>>,
    /// The number of IDs, even if one is invalid.
    pub count: usize,
}

/// Parses `[KEEPREF | DELREF | ACKED] IDS count id [id ...]`, which follows the key and the `group`.
pub(super) fn parse_deletion(args: &Args<'_>, group: Option<Blob>) -> Deferred<Box<Deletion>> {
    let mut references = None;
    let mut ids = None;
    let mut index = if group.is_some() { 3 } else { 2 };
    while index < args.len() {
        let option = args.option(index);
        if option == "IDS" && index + 1 < args.len() {
            let count = args.at_least(index + 1, 1, "ERR Number of IDs must be a positive integer")? as usize;
            let Some(texts) = args.rest(index + 2).get(..count) else {
                return fail("ERR The `numids` parameter must match the number of arguments");
            };
            ids = Some(texts);
            index += 2 + count;
        } else if references.is_none() {
            references = Some(References::of_option(&option).ok_or(SYNTAX)?);
            index += 1;
        } else {
            return Err(SYNTAX);
        }
    }
    let texts = ids.ok_or(SYNTAX)?;
    let ids = texts.iter().map(|text| parse_id(text)).collect();
    Ok(Box::new(Deletion { group, references: references.unwrap_or_default(), ids, count: texts.len() }))
}

pub(super) fn delete(
    txn: &mut Txn<'_>,
    key: &Key,
    deletion: &Deferred<Box<Deletion>>,
) -> Result<Reply, Failure> {
    let mut stream = Stream::open_or_new(txn, key)?;
    let deletion = deletion.as_ref().map_err(CommandError::clone)?;
    if !stream.exists() {
        txn.withdraw(key, None);
    }
    let acknowledging = match &deletion.group {
        Some(name) => Group::open(txn, &stream, name)?,
        None => None,
    };
    txn.charge_reply(deletion.count.saturating_mul(size_of::<Reply>()) as u64)?;
    if !stream.exists() || deletion.group.is_some() && acknowledging.is_none() {
        return Ok(Reply::Array(vec![Reply::Integer(NOT_FOUND); deletion.count]));
    }

    let groups = match deletion.references {
        References::Keep => Vec::new(),
        References::Delete | References::Respect => all_groups(txn, &stream)?,
    };
    let length_before = stream.len();
    let mut replies = Vec::new();
    for &id in deletion.ids.as_ref().map_err(CommandError::clone)? {
        let reply = if let Some(group) = &acknowledging
            && !group.acknowledge(txn, &mut stream, id)?
        {
            NOT_FOUND
        } else if deletion.references == References::Respect && is_referenced(txn, &stream, &groups, id)? {
            STILL_REFERENCED
        } else {
            if deletion.references == References::Delete {
                acknowledge_in_all(txn, &mut stream, &groups, id)?;
            }
            let existed = entries::delete_one(txn, &mut stream, id)?;
            if existed || acknowledging.is_some() { DELETED } else { NOT_FOUND }
        };
        replies.push(Reply::Integer(reply));
    }

    if stream.len() < length_before {
        stream.save_as(txn, "xdel")?;
    } else {
        pending::save_if_changed(txn, stream)?;
    }
    Ok(Reply::Array(replies))
}

/// Acknowledges the entries at `ranks` in every group. This lowers the ranks of all entries.
pub(super) fn release(txn: &Txn<'_>, stream: &mut Stream<'_>, ranks: Range<u64>) -> Result<(), Failure> {
    let groups = all_groups(txn, stream)?;
    for id in pending_among(txn, stream, &groups, ranks)?.into_values() {
        acknowledge_in_all(txn, stream, &groups, id)?;
    }
    Ok(())
}

/// Returns the ranks of the first `count` entries among `ranks` to which no group refers, as ascending runs.
pub(super) fn unreferenced(
    txn: &Txn<'_>,
    stream: &Stream<'_>,
    mut ranks: Range<u64>,
    mut count: u64,
) -> Result<Vec<Range<u64>>, Failure> {
    let groups = all_groups(txn, stream)?;
    if let Some(read_by_all) = groups.iter().map(|group| group.state.last_delivered).min() {
        ranks.end = ranks.end.min(entries::ranks(txn, stream, StreamId::MIN..=read_by_all)?.end);
    }
    let mut runs = Vec::new();
    let mut next = ranks.start;
    while count > 0 && next < ranks.end {
        // The window doubles, so the work is proportional to the pending entries that must be passed.
        let end = ranks.end.min(next + count.max(next - ranks.start));
        for stop in pending_among(txn, stream, &groups, next..end)?.into_keys().chain([end]) {
            let length = count.min(stop - next);
            if length > 0 {
                runs.push(next..next + length);
                count -= length;
            }
            next = end.min(stop + 1);
        }
    }
    Ok(runs)
}

fn all_groups(txn: &Txn<'_>, stream: &Stream<'_>) -> Result<Vec<Group>, Failure> {
    let mut groups = Vec::new();
    let mut memory = 0;
    for rank in 0..Group::count(txn, stream)? {
        let group = Group::at_rank(txn, stream, rank)?;
        memory += size_of::<Group>() + group.name.len();
        txn.check_work(memory as u64)?;
        groups.push(group);
    }
    Ok(groups)
}

/// Returns the IDs, by rank, of the entries at `ranks` that are pending in any group. `ranks` must not be empty.
fn pending_among(
    txn: &Txn<'_>,
    stream: &Stream<'_>,
    groups: &[Group],
    ranks: Range<u64>,
) -> Result<BTreeMap<u64, StreamId>, Failure> {
    /// The memory of an element in the map, whose nodes may be half empty.
    const ELEMENT_BYTES: usize = 2 * size_of::<(u64, StreamId)>();
    let first = stream.tree.at(txn, ranks.start, entries::id_of)?;
    let last = stream.tree.at(txn, ranks.end - 1, entries::id_of)?;
    let mut found = BTreeMap::new();
    for group in groups {
        group.scan_pending(txn, stream, None, first..=last, |pending| {
            if let Some(rank) = entries::rank_of(txn, stream, pending.id)? {
                found.insert(rank, pending.id);
                txn.check_work((found.len() * ELEMENT_BYTES) as u64)?;
            }
            Ok(ControlFlow::Continue(()))
        })?;
    }
    Ok(found)
}

fn is_referenced(
    txn: &Txn<'_>,
    stream: &Stream<'_>,
    groups: &[Group],
    id: StreamId,
) -> Result<bool, Failure> {
    for group in groups {
        if group.state.last_delivered < id || group.pending(txn, stream, id)?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

fn acknowledge_in_all(
    txn: &Txn<'_>,
    stream: &mut Stream<'_>,
    groups: &[Group],
    id: StreamId,
) -> Result<(), Failure> {
    for group in groups {
        group.acknowledge(txn, stream, id)?;
    }
    Ok(())
}
