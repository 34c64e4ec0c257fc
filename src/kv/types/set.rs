//! Commands on sets. See the `dictionary` module for the storage layout.

use super::dictionary::{Dictionary, Field};
use crate::codec::Blob;
use crate::kv::model::number::parse_integer;
use crate::kv::model::{Failure, Key, Keys, Reply};
use crate::kv::txn::hashed::{ScanOptions, scan_reply};
use crate::kv::txn::{KeyEntry, Txn};
use serde::{Deserialize, Serialize};
use smallvec::smallvec;
use std::collections::BTreeSet;
use std::ops::ControlFlow;

type Members<'k> = Dictionary<'k, true>;

/// A command on sets.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum SetCommand {
    /// `SADD`. Replies with the number of new members.
    Add {
        key: Key,
        /// The members to add.
        members: Vec<Blob>,
    },
    /// `SREM`. Replies with the number of members that existed.
    Remove {
        key: Key,
        /// The members to remove.
        members: Vec<Blob>,
    },
    /// `SMOVE`. Replies 1 or 0.
    Move {
        /// The source.
        from: Key,
        /// The destination.
        to: Key,
        /// The member to move.
        member: Blob,
    },
    /// `SCARD`. Replies with an integer.
    Length(Key),
    /// `SMEMBERS`. Replies with a set.
    Members(Key),
    /// `SISMEMBER`. Replies 1 or 0.
    Contains {
        key: Key,
        /// The member to look for.
        member: Blob,
    },
    /// `SMISMEMBER`. Replies with an array of 1 or 0.
    ContainsMany {
        key: Key,
        /// The members to look for.
        members: Vec<Blob>,
    },
    /// `SPOP`. Replies with a set if a count is given, and with a member or nil otherwise.
    Pop {
        key: Key,
        /// The maximum number of members.
        count: Option<u64>,
    },
    /// `SRANDMEMBER`. Replies with an array if a count is given, and with a member or nil otherwise.
    Random {
        key: Key,
        /// The maximum number of members. If it is negative, exactly `-count` members are returned, and the same
        /// member may appear more than once.
        count: Option<i64>,
    },
    /// `SSCAN`. Replies with the next cursor and an array of members.
    Scan {
        key: Key,
        /// The page to return.
        options: ScanOptions,
    },
    /// `SUNION`, `SINTER` and `SDIFF`, which reply with a set, and their `STORE` variants, which reply with its
    /// size.
    Combine {
        /// How the sets are combined.
        operation: SetOperation,
        keys: Vec<Key>,
        /// The key to store the result in. Any existing value is replaced.
        destination: Option<Key>,
    },
    /// `SINTERCARD`. Replies with an integer.
    IntersectionLength {
        keys: Vec<Key>,
        /// The count at which to stop. 0 means no limit.
        limit: u64,
    },
}

/// An operation on several sets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SetOperation {
    /// The members that are in at least one set.
    Union,
    /// The members that are in every set.
    Intersection,
    /// The members of the first set that are not in any other set.
    Difference,
}

impl SetCommand {
    pub(crate) fn keys(&self) -> Keys<'_> {
        match self {
            Self::Add { key, .. }
            | Self::Remove { key, .. }
            | Self::Length(key)
            | Self::Members(key)
            | Self::Contains { key, .. }
            | Self::ContainsMany { key, .. }
            | Self::Pop { key, .. }
            | Self::Random { key, .. }
            | Self::Scan { key, .. } => smallvec![key],
            Self::Move { from, to, .. } => smallvec![from, to],
            Self::Combine { keys, destination, .. } => destination.iter().chain(keys).collect(),
            Self::IntersectionLength { keys, .. } => keys.iter().collect(),
        }
    }

    pub(crate) fn is_read(&self) -> bool {
        match self {
            Self::Length(_)
            | Self::Members(_)
            | Self::Contains { .. }
            | Self::ContainsMany { .. }
            | Self::Random { .. }
            | Self::Scan { .. }
            | Self::Combine { destination: None, .. }
            | Self::IntersectionLength { .. } => true,
            Self::Add { .. }
            | Self::Remove { .. }
            | Self::Move { .. }
            | Self::Pop { .. }
            | Self::Combine { destination: Some(_), .. } => false,
        }
    }

    pub(crate) fn execute(&self, txn: &mut Txn<'_>) -> Result<Reply, Failure> {
        match self {
            Self::Add { key, members } => add(txn, key, members),
            Self::Remove { key, members } => Members::open(txn, key)?.remove_and_save(txn, members),
            Self::Move { from, to, member } => move_member(txn, from, to, member).map(Reply::from_bool),
            Self::Length(key) => Ok(Reply::Integer(Members::open(txn, key)?.len() as i64)),
            Self::Members(key) => {
                let members = SetReader(Members::open(txn, key)?).members(txn)?;
                set_reply(txn, members)
            }
            Self::Contains { key, member } => {
                Members::open(txn, key)?.contains(txn, member).map(Reply::from_bool)
            }
            Self::ContainsMany { key, members } => {
                let set = Members::open(txn, key)?;
                let replies = members.iter().map(|member| set.contains(txn, member).map(Reply::from_bool));
                replies.collect::<Result<_, _>>().map(Reply::Array)
            }
            Self::Pop { key, count } => {
                let popped = pop(txn, key, count.unwrap_or(1))?;
                Ok(if count.is_some() { Reply::Set(popped) } else { first_or_nil(popped) })
            }
            Self::Random { key, count } => {
                let picked = Members::open(txn, key)?.sample(txn, count.unwrap_or(1))?;
                let picked = names(txn, &picked)?;
                Ok(if count.is_some() { Reply::Array(picked) } else { first_or_nil(picked) })
            }
            Self::Scan { key, options } => {
                let (cursor, members) = Members::open(txn, key)?.scan(txn, options)?;
                Ok(scan_reply(cursor, names(txn, &members)?))
            }
            Self::Combine { operation, keys, destination } => {
                let members = combine(txn, *operation, keys)?;
                match destination {
                    Some(destination) => store(txn, destination, &members),
                    None => set_reply(txn, members),
                }
            }
            Self::IntersectionLength { keys, limit } => {
                let sets = open_all(txn, keys)?;
                Ok(Reply::Integer(intersection(txn, sets, *limit)?.len() as i64))
            }
        }
    }
}

/// A read-only view of a set. A missing key is treated as an empty set.
#[derive(Debug)]
pub(crate) struct SetReader<'k>(Members<'k>);

impl<'k> SetReader<'k> {
    /// Charges the set's memory usage to the transaction's budget, because a command can have thousands of sets
    /// open.
    pub(crate) fn from_entry(txn: &Txn<'_>, entry: KeyEntry<'k>) -> Result<SetReader<'k>, Failure> {
        let members = Members::from_entry(entry)?;
        txn.budget.charge_work(members.packed_memory())?;
        Ok(SetReader(members))
    }

    pub(crate) fn len(&self) -> u64 {
        self.0.len()
    }

    pub(crate) fn contains(&self, txn: &Txn<'_>, member: &[u8]) -> Result<bool, Failure> {
        self.0.contains(txn, member)
    }

    pub(crate) fn members(&self, txn: &Txn<'_>) -> Result<Vec<Blob>, Failure> {
        Ok(self.0.all(txn)?.into_iter().map(|field| field.name).collect())
    }

    pub(crate) fn for_each(
        &self,
        txn: &Txn<'_>,
        mut visit: impl FnMut(Blob) -> Result<ControlFlow<()>, Failure>,
    ) -> Result<(), Failure> {
        self.0.for_each(txn, |field| visit(field.name))
    }

    /// Returns `true` if the set is packed and contains only integers.
    pub(super) fn is_integer_set(&self, txn: &Txn<'_>) -> Result<bool, Failure> {
        Ok(self.0.is_packed() && are_integers(&self.members(txn)?))
    }
}

fn are_integers(members: &[Blob]) -> bool {
    members.iter().all(|member| parse_integer(member).is_some())
}

fn set_reply(txn: &Txn<'_>, mut members: Vec<Blob>) -> Result<Reply, Failure> {
    /// Redis returns sets of up to this many integers in ascending order, and some clients rely on it.
    const MAX_SORTED_LEN: usize = 512;
    if members.len() <= MAX_SORTED_LEN && are_integers(&members) {
        members.sort_by_cached_key(|member| parse_integer(member));
    }
    members.into_iter().map(|member| txn.bulk(member)).collect::<Result<_, _>>().map(Reply::Set)
}

fn names(txn: &Txn<'_>, members: &[Field]) -> Result<Vec<Reply>, Failure> {
    members.iter().map(|member| member.name_reply(txn)).collect()
}

fn first_or_nil(replies: Vec<Reply>) -> Reply {
    replies.into_iter().next().unwrap_or(Reply::Nil)
}

fn add(txn: &mut Txn<'_>, key: &Key, members: &[Blob]) -> Result<Reply, Failure> {
    let mut set = Members::open(txn, key)?;
    let added = insert_all(txn, &mut set, members)?;
    if added > 0 {
        set.save(txn)?;
    }
    Ok(Reply::Integer(added))
}

fn insert_all(txn: &mut Txn<'_>, set: &mut Members<'_>, members: &[Blob]) -> Result<i64, Failure> {
    members.iter().map(|member| set.insert(txn, member, Blob::default()).map(i64::from)).sum()
}

fn move_member(txn: &mut Txn<'_>, from: &Key, to: &Key, member: &Blob) -> Result<bool, Failure> {
    let mut source = Members::open(txn, from)?;
    if source.len() == 0 || from == to {
        return source.contains(txn, member);
    }
    let mut destination = Members::open(txn, to)?;
    if !source.remove(txn, member)? {
        return Ok(false);
    }
    source.save(txn)?;
    if destination.insert(txn, member, Blob::default())? {
        destination.save(txn)?;
    }
    Ok(true)
}

fn pop(txn: &mut Txn<'_>, key: &Key, count: u64) -> Result<Vec<Reply>, Failure> {
    let mut set = Members::open(txn, key)?;
    let picked = set.sample(txn, count.min(set.len()) as i64)?;
    let replies = names(txn, &picked)?;
    if picked.is_empty() {
        return Ok(replies);
    }
    if count >= set.len() {
        return set.destroy(txn).map(|()| replies);
    }
    picked.iter().try_for_each(|member| set.remove(txn, &member.name).map(drop))?;
    set.save(txn).map(|()| replies)
}

fn open_all<'k>(txn: &mut Txn<'_>, keys: &'k [Key]) -> Result<Vec<SetReader<'k>>, Failure> {
    keys.iter().map(|key| txn.lookup(key).and_then(|entry| SetReader::from_entry(txn, entry))).collect()
}

fn combine(txn: &mut Txn<'_>, operation: SetOperation, keys: &[Key]) -> Result<Vec<Blob>, Failure> {
    let sets = open_all(txn, keys)?;
    match operation {
        SetOperation::Union => {
            let mut members = BTreeSet::new();
            for set in &sets {
                members.extend(set.members(txn)?);
            }
            Ok(members.into_iter().collect())
        }
        SetOperation::Intersection => intersection(txn, sets, 0),
        SetOperation::Difference => difference(txn, &sets),
    }
}

/// Returns up to `limit` common members, or all of them if `limit` is zero. The cost depends only on the smallest
/// set.
fn intersection(txn: &Txn<'_>, mut sets: Vec<SetReader<'_>>, limit: u64) -> Result<Vec<Blob>, Failure> {
    sets.sort_by_key(SetReader::len);
    let mut common = Vec::new();
    let Some((smallest, others)) = sets.split_first() else { return Ok(common) };
    smallest.for_each(txn, |member| {
        for other in others {
            if !other.contains(txn, &member)? {
                return Ok(ControlFlow::Continue(()));
            }
        }
        common.push(member);
        Ok(if common.len() as u64 == limit { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    Ok(common)
}

fn difference(txn: &Txn<'_>, sets: &[SetReader<'_>]) -> Result<Vec<Blob>, Failure> {
    let Some((first, others)) = sets.split_first() else { return Ok(Vec::new()) };
    let mut remaining: BTreeSet<Blob> = first.members(txn)?.into_iter().collect();
    for other in others {
        // Iterate over the smaller side.
        if other.len() <= remaining.len() as u64 {
            for member in other.members(txn)? {
                remaining.remove(&member);
            }
            continue;
        }
        for member in std::mem::take(&mut remaining) {
            if !other.contains(txn, &member)? {
                remaining.insert(member);
            }
        }
    }
    Ok(remaining.into_iter().collect())
}

fn store(txn: &mut Txn<'_>, key: &Key, members: &[Blob]) -> Result<Reply, Failure> {
    let mut set = Members::replace(txn, key)?;
    let length = insert_all(txn, &mut set, members)?;
    set.save(txn).map(|()| Reply::Integer(length))
}
