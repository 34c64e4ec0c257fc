//! Deletion of all keys that start with a prefix.
//!
//! The keys are listed in byte order and deleted in batches, each of which is an ordinary transaction. The deletion
//! therefore follows migrations, produces watch events and lets other writes through, but it is not atomic.

use crate::access::Caller;
use crate::api::slots::{database_of_prefix, slots_in, split_database};
use crate::api::{DeletedKeys, JsonBytes};
use crate::clock::Instant;
use crate::encoding::codec::Blob;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::{Key, KeyCommand, KeyspaceCommand, ListQuery, Outcome, Reply, Transaction};
use crate::limits::pools;
use crate::router::{Options, Router, Scope};
use crate::version::WITHDRAWALS;
use std::time::Duration;

/// The number of keys that are listed per request, unless the caller sets a limit.
const PAGE_KEYS: usize = 10_000;
/// The number of keys that are deleted per transaction.
const BATCH_KEYS: usize = 1000;
/// No new batch is started once this much time has passed.
const MAX_DURATION: Duration = Duration::from_secs(60);

/// Selects the keys for [`Router::delete_prefix`].
#[derive(Debug, Clone)]
pub struct PrefixDeletion {
    /// The prefix of the stored keys.
    pub prefix: Blob,
    /// Only keys that sort after this one are deleted.
    pub after: Option<Blob>,
    /// If set, only one page of at most this many keys is deleted.
    pub limit: Option<usize>,
}

impl Router {
    /// Deletes the selected keys in all groups. A key that is written concurrently may or may not be deleted.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Router::execute`] if nothing was deleted, and `UnknownOutcome` otherwise.
    pub async fn delete_prefix(
        &self,
        caller: &Caller,
        deletion: PrefixDeletion,
        options: Options,
    ) -> Result<DeletedKeys> {
        let mut deleted = 0;
        match self.delete_pages(caller, deletion, options, &mut deleted).await {
            Ok(after) => Ok(DeletedKeys { deleted, after }),
            Err(error) => Err(DeletedKeys::partial_failure(deleted, error)),
        }
    }

    /// Adds the number of deleted keys to `deleted`. Returns where to continue if the limit was reached.
    async fn delete_pages(
        &self,
        caller: &Caller,
        PrefixDeletion { prefix, after, limit }: PrefixDeletion,
        options: Options,
        deleted: &mut u64,
    ) -> Result<Option<JsonBytes>> {
        let began = Instant::now();
        let is_from_start = after.as_ref().is_none_or(|after| split_database(after).1.is_empty());
        if is_from_start && self.host.view().cluster_version >= WITHDRAWALS {
            for group in self.groups_owning(&slots_in(database_of_prefix(&prefix)))? {
                let withdraw = Transaction::single(KeyspaceCommand::WithdrawPrefix(prefix.clone()));
                self.execute_on(caller, group, withdraw, options).await?;
            }
        }
        let mut query = ListQuery { prefix, after, limit: limit.unwrap_or(PAGE_KEYS), values: false };
        loop {
            self.check_deletion_may_continue(began)?;
            let (page, _) = self.list(caller, query.clone(), &Scope::Cluster, options).await?;
            let keys = page.keys.into_iter().map(|listed| Key::from_stored(listed.key.0.into()));
            let mut keys = keys.collect::<Result<Vec<Key>>>()?;
            // The number of concurrent deletions is not limited, so their pages are charged to the memory budget.
            let mut reservation = pools::REQUESTS.empty(caller.tenant());
            reservation.grow(keys.iter().map(|key| size_of::<Key>() + key.len()).sum())?;
            // A batch must lie in one group. The keys of a group are neighbors in the order of their slots, so a
            // batch that spans groups is halved.
            keys.sort_by_cached_key(Key::slot);
            let mut batches: Vec<&[Key]> = keys.chunks(BATCH_KEYS).collect();
            while let Some(batch) = batches.pop() {
                self.check_deletion_may_continue(began)?;
                let delete = Transaction::single(KeyCommand::Delete(batch.to_vec())).without_mark();
                match self.execute(caller, delete, options).await.map(Outcome::into_reply) {
                    Ok(Reply::Integer(count)) => *deleted += count.unsigned_abs(),
                    Ok(reply) => return Err(reply.unexpected()),
                    Err(error) if error.code() == ErrorCode::CrossSlot && batch.len() > 1 => {
                        batches.extend(batch.chunks(batch.len().div_ceil(2)));
                    }
                    Err(error) => return Err(error),
                }
            }
            match page.after {
                Some(after) if limit.is_none() => query.after = Some(after.0.into()),
                after => return Ok(after),
            }
        }
    }

    fn check_deletion_may_continue(&self, began: Instant) -> Result<()> {
        if self.host.is_stopping() {
            return Err(Error::new(ErrorCode::Closed, "the node is stopping").hint("use another node"));
        }
        if began.elapsed() > MAX_DURATION {
            let detail = format!("the deletion did not finish within {} seconds", MAX_DURATION.as_secs());
            return Err(Error::new(ErrorCode::DeadlineExceeded, detail).hint("repeat the request"));
        }
        Ok(())
    }
}
