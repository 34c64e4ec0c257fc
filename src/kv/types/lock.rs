//! Commands on the [locks](Lock) of a group. They require the admin role, because a lock holds up migrations.

use crate::access::{Databases, Role};
use crate::api::slots::database_slot;
use crate::encoding::codec::{self, Blob};
use crate::encoding::text::pluralize;
use crate::error::{Error, ErrorCode};
use crate::kv::model::entry::{FlushCause, encoding_error};
use crate::kv::model::{Failure, Lock, LockClaim, Reply, migrating};
use crate::kv::txn::Txn;
use serde::{Deserialize, Serialize};

/// The maximum length of a purpose, and of a progress.
const MAX_TEXT_BYTES: usize = 1024;
/// How long a transaction may hold up the group's other writes if its sender could divide it, in microseconds.
const DIVISIBLE_TIME_US: u64 = 1_000_000;

/// A command for the group that owns `databases`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockCommand {
    pub databases: Databases,
    pub action: LockAction,
}

/// What a [`LockCommand`] does. Unless noted otherwise, it replies `OK`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockAction {
    /// Replies with the encoded [`GroupLocks`].
    Describe,
    /// Locks databases that are empty, or takes over the lock that `replaces` claims. That lock grows to
    /// cover the other `databases`, which must be empty.
    Acquire { claim: LockClaim, purpose: String, replaces: Option<LockClaim> },
    /// Lets the rest of the transaction write under the lock, and sets its progress to `next`. A transaction that
    /// `is_divisible` gets less time.
    Claim { claim: LockClaim, next: Option<Blob>, is_divisible: bool },
    /// Flushes those of the databases that the lock covers.
    Empty(LockClaim),
    /// Removes the lock with this ID. With the ID of its `closer`, that completes it.
    Release { id: u64, closer: Option<u64> },
    /// Changes the closer of the lock with this ID, if it is still `old`.
    SetCloser { id: u64, old: Option<u64>, new: Option<LockClaim> },
}

/// The locks of a group.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct GroupLocks {
    pub held: Vec<Lock>,
    /// The last lock of each database, if it was completed.
    pub completed: Vec<Lock>,
    /// The leader's time, in Unix milliseconds.
    pub time: u64,
}

impl LockCommand {
    /// Returns the slot that the command is routed by.
    pub(super) fn slot(&self) -> u16 {
        self.databases.iter().next().and_then(database_slot).unwrap_or(0)
    }

    pub(super) fn is_read(&self) -> bool {
        self.action == LockAction::Describe
    }

    pub(crate) fn is_exclusive(&self) -> bool {
        match self.action {
            LockAction::Describe | LockAction::Claim { .. } => false,
            LockAction::Acquire { .. }
            | LockAction::Empty(_)
            | LockAction::Release { .. }
            | LockAction::SetCloser { .. } => true,
        }
    }

    pub(super) fn execute(&self, txn: &mut Txn<'_>) -> Result<Reply, Failure> {
        txn.caller().check_role(Role::Admin)?;
        match txn.slots().owner(self.slot()) {
            None => return Err(Failure::NotOwner(self.slot())),
            Some(_) if !txn.serves(self.slot()) => return Err(Failure::Retry(migrating(self.slot()))),
            Some(_) => {}
        }
        match &self.action {
            LockAction::Describe => {
                let control = txn.control();
                let locks = GroupLocks {
                    held: control.locks.clone(),
                    completed: control.completed_locks.clone(),
                    time: txn.wall_clock(),
                };
                return txn.bulk(codec::encode(&locks).map_err(encoding_error)?.into());
            }
            LockAction::Acquire { claim, purpose, replaces } => {
                check_length(purpose.len().max(claim.progress.len()))?;
                let purpose = crate::encoding::text::sanitize(purpose);
                let claim = claim.clone();
                acquire(
                    txn,
                    Lock { databases: self.databases, purpose, claim, closer: None },
                    replaces.as_ref(),
                )?;
            }
            LockAction::Claim { claim, next, is_divisible } => {
                if *is_divisible {
                    txn.budget.shorten(DIVISIBLE_TIME_US);
                }
                let index = hold(txn, claim)?;
                if let Some(next) = next {
                    check_length(next.len())?;
                    txn.control_mut().locks[index].claim.progress = next.clone();
                }
            }
            LockAction::Empty(claim) => {
                let index = hold(txn, claim)?;
                let locked = txn.control().locks[index].databases;
                let covered = self.databases.iter().filter(|database| locked.contains(*database));
                txn.flush(covered, FlushCause::Flush)?;
            }
            LockAction::Release { id, closer: Some(_) }
                if txn.control().completed_locks.iter().any(|lock| lock.claim.id == *id) => {}
            LockAction::Release { id, closer } => {
                let index = find(txn, |claim| claim.id == *id)?;
                if closer.is_some() {
                    check_closer(&txn.control().locks[index], &[*closer])?;
                }
                let control = txn.control_mut();
                let lock = control.locks.remove(index);
                control.completed_locks.extend(closer.map(|_| lock));
            }
            LockAction::SetCloser { id, old, new } => {
                check_length(new.as_ref().map_or(0, |closer| closer.progress.len()))?;
                let index = find(txn, |claim| claim.id == *id)?;
                check_closer(&txn.control().locks[index], &[*old, new.as_ref().map(|closer| closer.id)])?;
                txn.control_mut().locks[index].closer = new.clone();
            }
        }
        Ok(Reply::Ok)
    }
}

fn check_length(bytes: usize) -> Result<(), Error> {
    let too_long = || Error::new(ErrorCode::BadRequest, "the purpose or the progress of a lock is too long");
    if bytes <= MAX_TEXT_BYTES { Ok(()) } else { Err(too_long()) }
}

fn check_closer(lock: &Lock, expected: &[Option<u64>]) -> Result<(), Error> {
    if expected.contains(&lock.closer.as_ref().map(|closer| closer.id)) {
        Ok(())
    } else {
        Err(Error::new(ErrorCode::Locked, "another process is cutting over"))
    }
}

/// Returns the index of the lock with a matching claim.
fn find(txn: &Txn<'_>, matches: impl Fn(&LockClaim) -> bool) -> Result<usize, Error> {
    let index = txn.control().locks.iter().position(|lock| matches(&lock.claim));
    index.ok_or_else(|| Error::new(ErrorCode::Locked, "another process has taken over or released the lock"))
}

fn hold(txn: &mut Txn<'_>, claim: &LockClaim) -> Result<usize, Error> {
    find(txn, |current| current == claim).inspect(|_| txn.held_lock = Some(claim.id))
}

fn acquire(txn: &mut Txn<'_>, lock: Lock, replaces: Option<&LockClaim>) -> Result<(), Failure> {
    if find(txn, |claim| claim.id == lock.claim.id).is_ok() {
        return Ok(());
    }
    let Some(replaces) = replaces else {
        make_way_for(txn, &lock)?;
        txn.control_mut().locks.push(lock);
        return Ok(());
    };
    let index = find(txn, |claim| claim == replaces)
        .map_err(|error| error.hint("stop that process, and try again"))?;
    let held = txn.control().locks[index].databases;
    if let Some(further) = Databases::of(lock.databases.iter().filter(|database| !held.contains(*database))) {
        make_way_for(txn, &Lock { databases: further, ..lock.clone() })?;
    }
    let old = &mut txn.control_mut().locks[index];
    *old = Lock { databases: held.union(lock.databases), closer: old.closer.take(), ..lock };
    Ok(())
}

/// Checks that the databases of `lock` are free, empty and settled in this group, and forgets their completed locks.
fn make_way_for(txn: &mut Txn<'_>, lock: &Lock) -> Result<(), Failure> {
    let counts = txn.database_counts();
    for database in lock.databases.iter() {
        if let Some(other) = txn.control().lock_of(database) {
            return Err(other.error().into());
        }
        let keys = counts.get(database).keys.unsigned_abs();
        let problem = if !txn.slots().is_whole(database) {
            "the databases are spread over several groups".to_owned()
        } else if keys > 0 {
            format!("database {database} is not empty: it has {}", pluralize(keys, "key"))
        } else {
            continue;
        };
        let hint =
            "empty it, or import one database into an empty one other than 0, with `--db N --into-db M`";
        return Err(Error::new(ErrorCode::Conflict, problem).hint(hint).into());
    }
    if txn.migrations().active_outgoing().is_some_and(|out| lock.covers_any(&out.slots)) {
        let hint = "retry when the migration has finished; `catstore status` shows its progress";
        return Err(Error::new(ErrorCode::Conflict, "the databases are migrating").hint(hint).into());
    }
    txn.control_mut().completed_locks.retain(|completed| !completed.overlaps(lock.databases));
    Ok(())
}
