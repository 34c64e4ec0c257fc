//! Native equivalents of the Lua scripts that Redis clients use for locks. A lock is a string key whose value
//! identifies its owner.

use super::key::count;
use super::string::{delete_if_equal, store_plain};
use crate::codec::Blob;
use crate::kv::{Command, Expiry, Failure, Gather, Key, Keys, Reply, Ttl, Txn};
use serde::{Deserialize, Serialize};
use smallvec::smallvec;

/// A command on locks. Each replies with the number of locks for which it succeeded.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum LockCommand {
    /// Takes the lock if it is free.
    Acquire {
        /// The lock.
        key: Key,
        /// The new owner.
        owner: Blob,
        /// The TTL in milliseconds.
        ttl_ms: i64,
    },
    /// Stores the lock again if `owner` holds it.
    Reacquire {
        /// The lock.
        key: Key,
        /// The expected owner.
        owner: Blob,
        /// The TTL in milliseconds.
        ttl_ms: i64,
    },
    /// Sets the TTL if `owner` holds the lock.
    Renew {
        /// The lock.
        key: Key,
        /// The expected owner.
        owner: Blob,
        /// The TTL in milliseconds. If it is not positive, the lock is left unchanged.
        ttl_ms: i64,
    },
    /// Like `Renew`, but fails if the lock has no TTL.
    Extend {
        /// The lock.
        key: Key,
        /// The expected owner.
        owner: Blob,
        /// The TTL in milliseconds.
        ttl_ms: i64,
        /// Whether `ttl_ms` is added to the remaining time instead of replacing it.
        add: bool,
    },
    /// Deletes the locks that `owner` holds.
    Release {
        /// The locks.
        keys: Vec<Key>,
        /// The expected owner.
        owner: Blob,
    },
}

impl LockCommand {
    pub(crate) fn keys(&self) -> Keys<'_> {
        match self {
            Self::Acquire { key, .. }
            | Self::Reacquire { key, .. }
            | Self::Renew { key, .. }
            | Self::Extend { key, .. } => smallvec![key],
            Self::Release { keys, .. } => keys.iter().collect(),
        }
    }

    pub(crate) fn gather(&self) -> Option<Gather> {
        matches!(self, Self::Release { .. }).then_some(Gather::Sum)
    }

    pub(crate) fn split(&self) -> Vec<Command> {
        let Self::Release { keys, owner } = self else { return vec![self.clone().into()] };
        keys.iter()
            .map(|key| Self::Release { keys: vec![key.clone()], owner: owner.clone() }.into())
            .collect()
    }

    pub(crate) fn execute(&self, txn: &mut Txn<'_>) -> Result<Reply, Failure> {
        let succeeded = match self {
            Self::Acquire { key, owner, ttl_ms } => acquire(txn, key, owner, *ttl_ms, false),
            Self::Reacquire { key, owner, ttl_ms } => acquire(txn, key, owner, *ttl_ms, true),
            Self::Renew { key, owner, ttl_ms } => {
                prolong(txn, key, owner, |now, _| Some(now.saturating_add_signed(*ttl_ms)))
            }
            Self::Extend { key, owner, ttl_ms, add } => prolong(txn, key, owner, |now, current| {
                current.map(|current| if *add { current } else { now }.saturating_add_signed(*ttl_ms))
            }),
            Self::Release { keys, owner } => return count(keys, |key| delete_if_equal(txn, key, owner)),
        };
        succeeded.map(Reply::from_bool)
    }
}

fn acquire(txn: &mut Txn<'_>, key: &Key, owner: &Blob, ttl_ms: i64, held: bool) -> Result<bool, Failure> {
    let entry = txn.lookup(key)?;
    let allowed = if held { txn.value_equals(&entry, owner)? } else { !entry.exists() };
    if allowed {
        let expires = Ttl::Until(Expiry::In(ttl_ms)).resolve(txn, None);
        store_plain(txn, &entry, owner.clone(), expires)?;
    }
    Ok(allowed)
}

/// If `owner` holds the lock, sets its expiry time to `new_expiry(now, current_expiry)`.
fn prolong(
    txn: &mut Txn<'_>,
    key: &Key,
    owner: &[u8],
    new_expiry: impl FnOnce(u64, Option<u64>) -> Option<u64>,
) -> Result<bool, Failure> {
    let entry = txn.lookup(key)?;
    if !txn.value_equals(&entry, owner)? {
        return Ok(false);
    }
    let Some(time) = new_expiry(txn.now(), entry.expires()) else { return Ok(false) };
    // The client is told that it still holds the lock, so a time in the past must not delete it.
    if time > txn.now() {
        txn.set_expiry(&entry, Some(time))?;
    }
    Ok(true)
}
