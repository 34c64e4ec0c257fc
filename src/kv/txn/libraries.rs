//! Reads and writes the catalogs of libraries. Each is one row, and has a second row with its stamp.

use super::Txn;
use crate::encoding::codec;
use crate::kv::model::entry::encoding_error;
use crate::kv::model::libraries::{Catalog, LibraryOwner, Stamp, decode};
use crate::kv::model::{Failure, migrating, owns_part_of};
use crate::store::keys;

impl Txn<'_> {
    /// Checks that this group's copy of a catalog is kept up to date. That ends when it gives up the owner's last slot.
    pub fn check_serves_libraries(&self, owner: LibraryOwner) -> Result<(), Failure> {
        let owned = self.slots().assigned_slots().intersection(&owner.slots());
        let Some(span) = owned.spans().first() else { return Err(Failure::NotOwner(owner.home_slot())) };
        if owned.difference(&self.migrations().frozen_slots()).is_empty() {
            return Err(Failure::Retry(migrating(span.first)));
        }
        Ok(())
    }

    pub fn catalog_stamp(&self, owner: LibraryOwner) -> Result<Stamp, Failure> {
        let Some(row) = self.get_shared(&keys::catalog_stamp(owner.database()))? else {
            return Ok(Stamp::default());
        };
        Ok(decode(&row)?)
    }

    pub fn put_catalog_stamp(&mut self, owner: LibraryOwner, stamp: &Stamp) -> Result<(), Failure> {
        self.put(&keys::catalog_stamp(owner.database()), &codec::encode(stamp).map_err(encoding_error)?)
    }

    /// Reads a catalog. Its sources share one allocation.
    pub fn catalog(&self, owner: LibraryOwner) -> Result<Catalog, Failure> {
        let Some(row) = self.get(&keys::catalog(owner.database()))? else { return Ok(Catalog::default()) };
        self.budget.charge_work(row.len() as u64)?;
        Ok(decode(&row.into())?)
    }

    pub fn put_catalog(&mut self, owner: LibraryOwner, catalog: &Catalog) -> Result<(), Failure> {
        let row = codec::encode(catalog).map_err(encoding_error)?;
        self.budget.charge_work(row.len() as u64)?;
        // The overlay keeps superseded writes in memory, and a short command can cause one.
        self.charge_reply(row.len() as u64)?;
        self.put(&keys::catalog(owner.database()), &row)?;
        let stamp = Stamp { version: catalog.version, hash: blake3::hash(&row).into(), is_settled: false };
        self.put_catalog_stamp(owner, &stamp)
    }

    /// Removes the catalogs of those `databases` that have left this group.
    pub fn release_catalogs(&mut self, databases: &[u8]) -> Result<(), Failure> {
        for &database in databases {
            let stamp = keys::catalog_stamp(Some(database));
            if !owns_part_of(self.slots(), database) && self.get(&stamp)?.is_some() {
                self.delete_row(&stamp)?;
                self.delete_row(&keys::catalog(Some(database)))?;
            }
        }
        Ok(())
    }

    /// Empties the catalogs of this group's databases that are being dropped.
    pub fn empty_dropped_catalogs(&mut self) -> Result<(), Failure> {
        let dropped = self.control().databases.iter().filter(|(_, state)| state.policy.dropping);
        let dropped: Vec<u8> = dropped.map(|(database, _)| *database).collect();
        for database in dropped {
            let owner = LibraryOwner::Database(database);
            let catalog = self.catalog(owner)?;
            if owns_part_of(self.slots(), database) && !catalog.libraries.is_empty() {
                self.put_catalog(owner, &Catalog { version: catalog.version + 1, ..Catalog::default() })?;
            }
        }
        Ok(())
    }
}
