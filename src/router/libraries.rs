//! Copies a catalog of libraries from its home to the other groups. See `docs/decisions/functions.md`.

use super::{DEFAULT_TIMEOUT, Options, Router};
use crate::access::{Caller, Tenant};
use crate::clock::Instant;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::libraries::{self, Catalog, LibraryOwner, MAX_CATALOG_BYTES};
use crate::kv::types::function::{CopyStatus, CopyStep, FunctionCommand};
use crate::kv::{self, Command, Outcome, Reply, Transaction};
use crate::limits::pools;
use futures_util::{StreamExt as _, stream};
use serde::de::DeserializeOwned;
use std::time::Duration;

/// The number of groups that receive a catalog at a time.
const CONCURRENT_COPIES: usize = 8;
/// The backoff before the new owners of migrated slots are asked.
const RETRY_BACKOFF: Duration = Duration::from_millis(20);

/// The owners whose slots can be in several groups.
const SPREAD_OWNERS: [LibraryOwner; 2] = [LibraryOwner::Cluster, LibraryOwner::Database(0)];

impl Router {
    /// Like [`Router::execute`], for a transaction that may change libraries. Returns once every group has the changes.
    ///
    /// # Errors
    ///
    /// Those of [`Router::execute`], and `UnknownOutcome` if a group could not be reached after the commit.
    pub async fn execute_with_libraries(
        &self,
        caller: &Caller,
        transaction: Transaction,
        options: Options,
    ) -> Result<Outcome> {
        let owners: Vec<LibraryOwner> =
            SPREAD_OWNERS.into_iter().filter(|owner| updates(&transaction, *owner)).collect();
        let deadline = Instant::now() + options.timeout;
        let outcome = self.execute(caller, transaction, options).await?;
        // Even a reply that the library exists tells the client that it can be called.
        for owner in owners {
            // A long transaction may have used up the time.
            let deadline = deadline.max(Instant::now() + options.timeout / 2);
            Box::pin(self.settle(owner, caller.tenant(), deadline)).await.map_err(|error| {
                Error::partially_applied("not every group has the current libraries yet", &error)
                    .hint("a group receives them as soon as it is available; check with `catstore status`")
            })?;
        }
        Ok(outcome)
    }

    /// Returns the catalogs whose home this node leads, and that other groups may lack. After a change of the
    /// topology, that includes the settled ones, because a group may have been promoted from an old replica.
    /// Blocks. Returns `None` if this node leads no group.
    pub fn catalogs_to_repair(&self, is_topology_new: bool) -> Option<Vec<LibraryOwner>> {
        let snapshot =
            self.leading_replica()?.confirmed_snapshot_blocking(Instant::now() + DEFAULT_TIMEOUT).ok()?;
        let slots = &snapshot.published.slots;
        let mut owners = Vec::new();
        for owner in SPREAD_OWNERS {
            if slots.owner(owner.home_slot()).is_none() || slots.has_sole_owner() {
                continue;
            }
            let stamp = kv::inspect(&snapshot, |txn| txn.catalog_stamp(owner)).ok()?;
            if stamp.version > 0 && (is_topology_new || !stamp.is_settled) {
                owners.push(owner);
            }
        }
        Some(owners)
    }

    /// Gives the catalog of `owner` to every group that lacks it.
    ///
    /// # Errors
    ///
    /// Those of [`Router::execute`]. The other groups have received the catalog nevertheless.
    pub async fn repair_catalog(&self, owner: LibraryOwner) -> Result<()> {
        self.distribute(owner, Tenant::ADMIN, Instant::now() + DEFAULT_TIMEOUT).await
    }

    /// Distributes a catalog, unless that is known to be unnecessary.
    async fn settle(&self, owner: LibraryOwner, tenant: Tenant, deadline: Instant) -> Result<()> {
        let home: CopyStatus = self.copy_step(owner, CopyStep::Describe, None, deadline).await?;
        if home.stamp.version == 0
            || home.stamp.is_settled
            || owner.slots().difference(&home.slots).is_empty()
        {
            return Ok(());
        }
        self.distribute(owner, tenant, deadline).await
    }

    async fn distribute(&self, owner: LibraryOwner, tenant: Tenant, deadline: Instant) -> Result<()> {
        let memory =
            crate::clock::timeout_at(deadline, pools::TRANSACTIONS.acquire(tenant, MAX_CATALOG_BYTES)).await;
        let _memory =
            memory.map_err(|_| Error::new(ErrorCode::Overloaded, "too many libraries are being loaded"))?;
        let catalog: Catalog = self.copy_step(owner, CopyStep::Fetch, None, deadline).await?;

        // A migration carries the catalog, so a slot is done once any of its owners has confirmed.
        let mut missing = owner.slots();
        let mut departures = Vec::new();
        loop {
            let groups = self.groups_owning_after(&missing, &std::mem::take(&mut departures))?;
            let copies = stream::iter(groups).map(|group| self.install(owner, &catalog, group, deadline));
            let results: Vec<_> = copies.buffer_unordered(CONCURRENT_COPIES).collect().await;
            let mut failure = Error::new(ErrorCode::Migrating, "slots kept migrating");
            for result in results {
                match result {
                    Ok(status) => {
                        missing = missing.difference(&status.slots);
                        departures.extend(status.departure);
                    }
                    Err(error) => failure = error,
                }
            }
            if missing.is_empty() {
                break;
            }
            if !failure.is_transient() || deadline.remaining() <= RETRY_BACKOFF {
                return Err(failure);
            }
            self.host.request_route_refresh();
            tokio::time::sleep(RETRY_BACKOFF).await;
        }
        self.copy_step::<CopyStatus>(owner, CopyStep::Settle(catalog.version), None, deadline).await.map(drop)
    }

    async fn install(
        &self,
        owner: LibraryOwner,
        catalog: &Catalog,
        group: u32,
        deadline: Instant,
    ) -> Result<CopyStatus> {
        let status: CopyStatus = self.copy_step(owner, CopyStep::Probe, Some(group), deadline).await?;
        if status.stamp.version >= catalog.version {
            return Ok(status);
        }
        self.copy_step(owner, CopyStep::Install(catalog.clone()), Some(group), deadline).await
    }

    /// Executes `step` in `group`, or else in the home, and decodes the reply.
    async fn copy_step<T: DeserializeOwned>(
        &self,
        owner: LibraryOwner,
        step: CopyStep,
        group: Option<u32>,
        deadline: Instant,
    ) -> Result<T> {
        let transaction = Transaction::single(FunctionCommand::Copy(owner, step));
        let options = Options::new(deadline.remaining());
        let outcome = match group {
            Some(group) => self.execute_on(&Caller::admin(), group, transaction, options).await?.0,
            None => self.execute(&Caller::admin(), transaction, options).await?,
        };
        match outcome.into_reply() {
            Reply::Bytes(bytes) => libraries::decode(&bytes.0),
            reply => Err(reply.unexpected()),
        }
    }
}

fn updates(transaction: &Transaction, owner: LibraryOwner) -> bool {
    transaction.commands.iter().any(|command| {
        let Command::Function(command) = command else { return false };
        matches!(&**command, FunctionCommand::Update(update) if update.owner == owner)
    })
}
