//! Keys and bytes by prefix, and unfinished uploads, over the groups of a database.
//!
//! Each group adds up its own keys until its step is full. Unlike a listing, a sum cannot be cut short afterwards, so
//! if one group has counted keys beyond the point where another has stopped, all are asked again, up to that point. A
//! page thus covers one range of keys in every slot, and its cursor stays valid when slots migrate.

use super::Scope;
use super::merge::Coverage;
use crate::access::Caller;
use crate::api::slots::database_slots;
use crate::api::{UploadList, Usage};
use crate::clock::Instant;
use crate::error::Result;
use crate::kv::{GroupUsage, KeyspaceCommand, Reply, UploadId, UsageQuery};
use crate::limits::blocking;
use crate::router::{Options, Router};

impl Router {
    /// Adds up the next range of keys. Also returns the key after which to continue, unless the range was the last.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Router::list`].
    pub async fn usage(
        &self,
        caller: &Caller,
        mut query: UsageQuery,
        options: Options,
    ) -> Result<(Usage<Vec<u8>>, Option<Vec<u8>>)> {
        let deadline = Instant::now() + options.timeout;
        caller.check_database(Some(query.database))?;
        let _permit = self.list_permit(caller, options.timeout).await?;
        let slots = database_slots(query.database);
        query.limit = query.limit.div_ceil(self.groups_owning(&slots)?.len());
        let add = |steps: &mut Vec<GroupUsage>, coverage: &mut Coverage, reply| match reply {
            Reply::Usage(step) => {
                coverage.add(&step.slots, step.departure.clone())?;
                steps.push(*step);
                Ok(())
            }
            reply => Err(reply.unexpected()),
        };
        let steps = loop {
            let command = KeyspaceCommand::Usage(Box::new(query.clone()));
            let options = Options { timeout: deadline.remaining(), ..options };
            let (steps, _) = self.ask_owners(caller, command, &slots, &Scope::Cluster, options, add).await?;
            let Some(end) = steps.iter().filter_map(|step| step.after.as_ref()).min() else { break steps };
            query.until = Some(end.clone());
            if steps.iter().all(|step| step.last_counted <= *end) {
                break steps;
            }
        };
        blocking(move || {
            let mut usage = Usage::default();
            for step in steps {
                usage.merge(step.usage);
            }
            Ok((usage, query.until))
        })
        .await
    }

    /// Returns the unfinished uploads of `database`.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Router::list`].
    pub async fn list_uploads(
        &self,
        caller: &Caller,
        database: u8,
        options: Options,
    ) -> Result<UploadList<Vec<u8>>> {
        self.collect_uploads(caller, database, KeyspaceCommand::ListUploads(database), options).await
    }

    /// Discards the upload `only`, or all unfinished uploads of `database`, and returns them.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Router::list`]. Some groups may then have discarded theirs.
    pub async fn abort_uploads(
        &self,
        caller: &Caller,
        database: u8,
        only: Option<UploadId>,
        options: Options,
    ) -> Result<UploadList<Vec<u8>>> {
        self.collect_uploads(caller, database, KeyspaceCommand::AbortUploads(database, only), options).await
    }

    async fn collect_uploads(
        &self,
        caller: &Caller,
        database: u8,
        command: KeyspaceCommand,
        options: Options,
    ) -> Result<UploadList<Vec<u8>>> {
        caller.check_database(Some(database))?;
        let _permit = self.list_permit(caller, options.timeout).await?;
        let add = |list: &mut UploadList<Vec<u8>>, coverage: &mut Coverage, reply| match reply {
            Reply::Uploads(uploads) => {
                coverage.add(&uploads.slots, uploads.departure.clone())?;
                list.merge(uploads.list);
                Ok(())
            }
            reply => Err(reply.unexpected()),
        };
        let slots = database_slots(database);
        let (list, _) = self.ask_owners(caller, command, &slots, &Scope::Cluster, options, add).await?;
        Ok(list)
    }
}
