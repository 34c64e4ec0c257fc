//! Holds the [`Lock`] on some databases of a cluster.

use super::requests::{self, describe_locks, encode, key_in};
use crate::access::Databases;
use crate::api::slots::{DATABASE_COUNT, database_slot};
use crate::backoff::Backoff;
use crate::client::Client;
use crate::encoding::codec::Blob;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::dump::load::LoadStep;
use crate::kv::types::lock::{GroupLocks, LockAction, LockCommand};
use crate::kv::{Lock, LockClaim};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long the cluster may be unavailable. Giving up costs the holder what it has spooled. Its staging keys
/// need not last that long, because nothing expires for the holder of a lock.
const MAX_OUTAGE: Duration = Duration::from_secs(10 * 60);
/// How often a transaction may time out although its group answers other requests.
const MAX_TIMEOUTS: u32 = 3;

/// Repeats `attempt` while the cluster is unavailable. It must be safe to repeat.
pub fn persist<T>(attempt: impl FnMut() -> Result<T>) -> Result<T> {
    Backoff::up_to(Duration::from_secs(1)).retry_outages(MAX_OUTAGE, Error::is_transient, attempt)
}

/// Returns the locks of all groups, and the time of one.
pub fn list(client: &Client) -> Result<GroupLocks> {
    let view = client.cluster()?;
    let owner = |database| view.slots.owner(database_slot(database).unwrap_or(0));
    let by_group: BTreeMap<_, u8> = (0..DATABASE_COUNT).map(|database| (owner(database), database)).collect();
    let mut all = GroupLocks::default();
    for database in by_group.into_values() {
        let GroupLocks { held, completed, time } = describe_locks(client, Databases::only(database))?;
        all.held.extend(held);
        all.completed.extend(completed);
        all.time = time;
    }
    Ok(all)
}

/// Removes `lock`, whatever its progress. The ID of its `closer` tells its holder that this is the intended end.
pub fn release(client: &Client, lock: &Lock, closer: Option<u64>) -> Result<()> {
    send(client, lock.databases, LockAction::Release { id: lock.claim.id, closer }, &[])
}

/// Changes the closer of `lock`, and fails with [`ErrorCode::Locked`] if another process has changed either.
pub fn set_closer(client: &Client, lock: &mut Lock, new: Option<LockClaim>) -> Result<()> {
    let old = lock.closer.as_ref().map(|closer| closer.id);
    send(client, lock.databases, LockAction::SetCloser { id: lock.claim.id, old, new: new.clone() }, &[])?;
    lock.closer = new;
    Ok(())
}

/// Returns a claim that no other process has.
pub fn new_claim(progress: Blob) -> Result<LockClaim> {
    let id =
        getrandom::u64().map_err(|error| Error::new(ErrorCode::Io, format!("no random numbers: {error}")))?;
    Ok(LockClaim { id, progress })
}

fn send(client: &Client, databases: Databases, action: LockAction, steps: &[u8]) -> Result<()> {
    let mut load = Vec::new();
    encode(&LoadStep::Lock(LockCommand { databases, action }), &mut load);
    load.extend_from_slice(steps);
    requests::write(client, Some(&key_in(databases)), &load)
}

/// A lock that this process has acquired. The methods wait for an unavailable cluster, and fail with
/// [`ErrorCode::Locked`] once the lock is lost.
pub struct HeldLock<'a> {
    pub client: &'a Client,
    pub lock: Lock,
}

impl<'a> HeldLock<'a> {
    /// Locks `databases`, which must be empty unless the lock that `replaces` claims is taken over.
    pub fn acquire(
        client: &'a Client,
        databases: Databases,
        purpose: &str,
        replaces: Option<&LockClaim>,
        progress: Blob,
    ) -> Result<HeldLock<'a>> {
        let claim = new_claim(progress)?;
        let purpose = purpose.to_owned();
        let action = LockAction::Acquire {
            claim: claim.clone(),
            purpose: purpose.clone(),
            replaces: replaces.cloned(),
        };
        persist(|| send(client, databases, action.clone(), &[]))?;
        Ok(HeldLock { client, lock: Lock { databases, purpose, claim, closer: None } })
    }

    /// Takes the lock over from itself, so that no request that is still under way can write.
    pub fn renew(&mut self, progress: Blob) -> Result<()> {
        let Lock { databases, purpose, claim, .. } = &self.lock;
        *self = HeldLock::acquire(self.client, *databases, purpose, Some(claim), progress)?;
        Ok(())
    }

    /// Returns the step that lets a load write under the lock.
    pub fn claim(&self) -> LoadStep {
        let action = LockAction::Claim { claim: self.lock.claim.clone(), next: None, is_divisible: false };
        LoadStep::Lock(LockCommand { databases: self.lock.databases, action })
    }

    /// Executes the encoded `steps` exactly once, together with a change of the progress to `next`. If they
    /// `are_divisible`, they fail early with [`ErrorCode::RequestTooLarge`] rather than hold up other writes.
    pub fn advance(&mut self, steps: &[u8], next: Blob, are_divisible: bool) -> Result<()> {
        let advanced = LockClaim { id: self.lock.claim.id, progress: next.clone() };
        let claim = self.lock.claim.clone();
        let action = LockAction::Claim { claim, next: Some(next), is_divisible: are_divisible };
        let mut timeouts = 0;
        persist(|| match send(self.client, self.lock.databases, action.clone(), steps) {
            // An earlier attempt has taken effect.
            Err(error) if error.code() == ErrorCode::Locked && self.is_claimed_by(&advanced)? => Ok(()),
            Err(error) if error.is_transient() && self.is_claimed_by(&self.lock.claim)? => {
                timeouts += u32::from(error.code() == ErrorCode::UnknownOutcome);
                let too_slow = Error::new(ErrorCode::Conflict, "a command or a MULTI takes too long")
                    .hint("raise --max-transaction-time on every node");
                Err(if timeouts < MAX_TIMEOUTS { error } else { too_slow })
            }
            result => result,
        })?;
        self.lock.claim = advanced;
        Ok(())
    }

    /// Deletes the keys of `databases`. Change the progress before writing to them again.
    pub fn empty(&self, databases: Databases) -> Result<()> {
        persist(|| send(self.client, databases, LockAction::Empty(self.lock.claim.clone()), &[]))
    }

    /// Fails if the lock has been lost.
    pub fn check(&self) -> Result<()> {
        if persist(|| self.is_claimed_by(&self.lock.claim))? {
            Ok(())
        } else {
            Err(Error::new(ErrorCode::Locked, "another process has taken over or released the lock"))
        }
    }

    /// Returns whether the lock has been released as completed.
    pub fn is_completed(&self) -> Result<bool> {
        let completed = persist(|| describe_locks(self.client, self.lock.databases))?.completed;
        Ok(completed.iter().any(|lock| lock.claim.id == self.lock.claim.id))
    }

    fn is_claimed_by(&self, claim: &LockClaim) -> Result<bool> {
        Ok(describe_locks(self.client, self.lock.databases)?.held.iter().any(|lock| lock.claim == *claim))
    }
}
