//! Authorization: who sent a request, and what they may do.
//!
//! A protocol adapter authenticates a token and obtains a [`Caller`], which travels with the request to the
//! group's leader. The leader checks the caller's permissions on every key access.

use crate::api::slots::{DATABASE_COUNT, DATABASE_MARKER, database_prefix, database_slots, split_database};
use crate::api::{MAX_SUB_DATABASE, SlotSet};
use crate::error::{Error, ErrorCode, Result};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// The role of a token. Each role includes the permissions of the previous ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Role {
    /// May read the status and the metrics.
    Monitor,
    /// May also read keys.
    Read,
    /// May also modify keys.
    Write,
    /// May also change the cluster and act as a node.
    Admin,
}

impl Role {
    /// Returns the name of the role as it appears in a token file.
    pub fn as_str(self) -> &'static str {
        match self {
            Role::Monitor => "monitor",
            Role::Read => "read",
            Role::Write => "write",
            Role::Admin => "admin",
        }
    }

    /// Parses the output of [`Role::as_str`].
    pub fn parse(name: &str) -> Option<Role> {
        [Role::Monitor, Role::Read, Role::Write, Role::Admin].into_iter().find(|role| role.as_str() == name)
    }
}

/// A set of Redis databases that is not empty. Its text form is a list such as `1,2`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Databases([u64; 4]);

impl Databases {
    pub const ALL: Databases = {
        let mut all = Databases::only(0);
        let mut database = 1;
        while database < DATABASE_COUNT {
            all = all.with(database);
            database += 1;
        }
        all
    };

    /// `database` must be below [`DATABASE_COUNT`].
    pub const fn only(database: u8) -> Databases {
        Databases([0; 4]).with(database)
    }

    const fn with(mut self, database: u8) -> Databases {
        self.0[database as usize / 64] |= 1 << (database % 64);
        self
    }

    /// Returns `None` if there are no `databases`.
    pub fn of(databases: impl IntoIterator<Item = u8>) -> Option<Databases> {
        let mut databases = databases.into_iter();
        let first = Databases::only(databases.next()?);
        Some(databases.fold(first, Databases::with))
    }

    fn is_single(self) -> bool {
        self.0.iter().map(|word| word.count_ones()).sum::<u32>() == 1
    }

    /// Returns the start of a sentence, such as `databases 1,2 are`.
    pub fn subject(self) -> String {
        if self == Databases::ALL {
            "all databases are".to_owned()
        } else if self.is_single() {
            format!("database {self} is")
        } else {
            format!("databases {self} are")
        }
    }

    pub fn contains(self, database: u8) -> bool {
        database < DATABASE_COUNT && self.0[usize::from(database / 64)] & (1 << (database % 64)) != 0
    }

    pub fn iter(self) -> impl Iterator<Item = u8> {
        (0..DATABASE_COUNT).filter(move |database| self.contains(*database))
    }

    /// Returns the lowest number.
    pub fn first(self) -> u8 {
        self.iter().next().unwrap_or_default()
    }

    pub fn overlaps(self, other: Databases) -> bool {
        self.0.iter().zip(other.0).any(|(left, right)| left & right != 0)
    }

    pub fn union(self, other: Databases) -> Databases {
        other.iter().fold(self, Databases::with)
    }

    pub fn slots(self) -> SlotSet {
        SlotSet::from_spans(self.iter().flat_map(|database| database_slots(database).spans().to_vec()))
    }
}

impl FromStr for Databases {
    type Err = &'static str;

    fn from_str(list: &str) -> Result<Databases, &'static str> {
        list.split(',').try_fold(Databases([0; 4]), |set, number| match number.parse::<u8>() {
            Ok(database @ ..DATABASE_COUNT) => Ok(set.with(database)),
            _ => Err("expected databases from 0 to 254, separated by commas"),
        })
    }
}

impl fmt::Display for Databases {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.iter().map(|database| database.to_string()).collect::<Vec<_>>().join(","))
    }
}

/// One application's database. A number is reused after its database has been dropped, but an ID is not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DatabaseId {
    pub number: u8,
    /// See [`DatabasePolicy::generation`](crate::api::DatabasePolicy::generation).
    pub generation: u32,
}

/// The current owner of a number, according to the policy with this [`revision`](crate::api::DatabasePolicy::revision).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Generation {
    pub database: DatabaseId,
    pub revision: (u64, u64),
}

/// A sub-database, such as `shop/1`, and the number that the tokens of its parent select.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SubDatabase {
    pub number: u8,
    pub database: DatabaseId,
}

/// Translates between the numbers that a client sees and those of the cluster. By default, they are the same.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Numbering(Option<[u8; MAX_SUB_DATABASE as usize + 1]>);

impl Numbering {
    /// No database has this number.
    const MISSING: u8 = DATABASE_COUNT;

    /// Returns the numbering in which `parent` is 0. Each of the `sub_databases` is a number of the cluster, and the
    /// number that it gets.
    pub fn of(parent: u8, sub_databases: impl IntoIterator<Item = (u8, u8)>) -> Numbering {
        let mut databases = [Numbering::MISSING; MAX_SUB_DATABASE as usize + 1];
        for (database, number) in sub_databases.into_iter().chain([(parent, 0)]) {
            if let Some(entry) = databases.get_mut(usize::from(number)) {
                *entry = database;
            }
        }
        Numbering(Some(databases))
    }

    /// Returns the database that the client means by `number`, if it has one.
    #[inline]
    pub fn database(self, number: u8) -> Option<u8> {
        let database = match self.0 {
            None => number,
            Some(databases) => *databases.get(usize::from(number))?,
        };
        (database != Numbering::MISSING).then_some(database)
    }

    /// Returns the number that the client sees for `database`, if it has that database.
    pub fn number(self, database: u8) -> Option<u8> {
        let Some(databases) = self.0 else { return Some(database) };
        databases.iter().position(|known| *known == database).map(|number| number as u8)
    }

    /// Like [`Numbering::number`], for a report. A sub-database that has been dropped since counts as its parent.
    pub fn shown(self, database: u8) -> u8 {
        self.number(database).unwrap_or(0)
    }

    /// Returns the highest number plus one.
    pub fn count(self) -> u8 {
        let highest = (0..DATABASE_COUNT).rfind(|number| self.database(*number).is_some());
        highest.map_or(0, |number| number + 1)
    }

    pub fn databases(self) -> Databases {
        let Some(databases) = self.0 else { return Databases::ALL };
        let known = databases.into_iter().filter(|database| *database != Numbering::MISSING);
        known.fold(Databases::only(databases[0]), Databases::with)
    }
}

/// The permissions of an authenticated client.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Caller {
    /// The role of the token.
    pub role: Role,
    /// `None` for a token from the file, which reaches all databases.
    database: Option<DatabaseId>,
    sub_databases: Vec<SubDatabase>,
}

impl Caller {
    /// Returns the caller that stands for an admin token, another node, or a client without a token on a cluster that
    /// requires none.
    pub const fn admin() -> Caller {
        Caller::with_role(Role::Admin)
    }

    /// Creates the caller of a token from the file.
    pub const fn with_role(role: Role) -> Caller {
        Caller { role, database: None, sub_databases: Vec::new() }
    }

    /// Creates the caller of a database's token, to whom the database looks like a server of its own.
    pub fn of_database(database: DatabaseId, read_only: bool) -> Caller {
        let role = if read_only { Role::Read } else { Role::Write };
        Caller { role, database: Some(database), sub_databases: Vec::new() }
    }

    /// Lets the token of a database reach these sub-databases of it, and no others.
    pub fn with_sub_databases(self, sub_databases: Vec<SubDatabase>) -> Caller {
        Caller { sub_databases, ..self }
    }

    pub fn sub_databases(&self) -> &[SubDatabase] {
        &self.sub_databases
    }

    /// Returns the database of the token and its sub-databases. A token from the file has none.
    pub fn database_ids(&self) -> impl Iterator<Item = DatabaseId> {
        self.database.into_iter().chain(self.sub_databases.iter().map(|sub| sub.database))
    }

    #[inline]
    pub fn numbering(&self) -> Numbering {
        let Some(own) = self.own_database() else { return Numbering::default() };
        Numbering::of(own, self.sub_databases.iter().map(|sub| (sub.database.number, sub.number)))
    }

    /// Returns whether the caller has the same permissions as `earlier`, apart from further sub-databases.
    pub fn continues(&self, earlier: &Caller) -> bool {
        (self.role, self.database) == (earlier.role, earlier.database)
            && earlier.sub_databases.iter().all(|sub| self.sub_databases.contains(sub))
    }

    /// Creates the caller of a token of the first database that has had `number`.
    #[cfg(feature = "internals")]
    pub fn writer_of(number: u8) -> Caller {
        Caller::of_database(DatabaseId { number, generation: 0 }, false)
    }

    /// Returns the database whose token the caller has, or `None` for any other caller.
    pub fn database_id(&self) -> Option<DatabaseId> {
        self.database
    }

    /// Returns the number in [`Caller::database_id`].
    pub fn own_database(&self) -> Option<u8> {
        self.database.map(|database| database.number)
    }

    pub fn databases(&self) -> Databases {
        self.numbering().databases()
    }

    pub fn has_all_databases(&self) -> bool {
        self.database.is_none()
    }

    /// Returns whether the caller may read every key that `other` may read. A database's token covers only the tokens
    /// of that database, because another caller may have used an earlier database with the same number.
    pub fn covers(&self, other: &Caller) -> bool {
        self.role >= Role::Read && (self.has_all_databases() || self.database == other.database)
    }

    pub fn tenant(&self) -> Tenant {
        match (self.database, self.role) {
            (Some(database), role) => Tenant::of_database(database, role < Role::Write),
            (None, Role::Admin) => Tenant::ADMIN,
            (None, Role::Write) => Tenant::WRITERS,
            (None, Role::Read) => Tenant::READERS,
            (None, Role::Monitor) => Tenant::MONITORS,
        }
    }

    /// Checks that the caller has at least the `required` role.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorCode::Forbidden`] if the caller has a lower role.
    pub fn check_role(&self, required: Role) -> Result<()> {
        if self.role >= required {
            return Ok(());
        }
        let detail = format!(
            "this request requires the {} role, but the token has the {} role",
            required.as_str(),
            self.role.as_str()
        );
        Err(Error::new(ErrorCode::Forbidden, detail).hint("use another token"))
    }

    /// Checks that the caller may use `database`, or every database if it is `None`.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorCode::Forbidden`], as do the checks below.
    pub fn check_database(&self, database: Option<u8>) -> Result<()> {
        if self.has_all_databases() || self.database_ids().any(|own| Some(own.number) == database) {
            return Ok(());
        }
        Err(Error::new(ErrorCode::Forbidden, "the token is restricted to its own database")
            .hint("use a token for all databases"))
    }

    /// Checks that the caller may use a stored key, or all keys that a listing with this prefix returns.
    #[inline]
    pub fn check_key(&self, key: &[u8]) -> Result<()> {
        if self.has_all_databases() {
            return Ok(());
        }
        // The marker alone is a prefix of the keys in many databases.
        self.check_database((key != DATABASE_MARKER).then(|| split_database(key).0))
    }

    /// Returns the stored form of a prefix of the names in `database`, if the caller may list those keys.
    pub fn stored_prefix(&self, database: u8, prefix: &[u8]) -> Result<Vec<u8>> {
        let stored = [&database_prefix(database)[..], prefix].concat();
        self.check_key(&stored)?;
        Ok(stored)
    }
}

/// The unit of isolation between tokens. A database has two tenants, however many tokens it has: its readers and its
/// writers. The tokens in the file form one tenant for each role.
///
/// Each tenant has its own request IDs, uploads, scripts and cursors, and its own [share](crate::limits) of a node's
/// resources. A tenant's ID is the same on every node and is persisted on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Tenant(pub u64);

impl Tenant {
    /// Admin tokens, other nodes, and every client of a cluster without tokens.
    pub const ADMIN: Tenant = Tenant(0);
    pub const WRITERS: Tenant = Tenant(1);
    pub const READERS: Tenant = Tenant(2);
    /// Owns the uploads that a node starts to store a large request body. They have no quota: each one already
    /// requires an open request and more than one chunk of data, and they must not be blocked by a flood of named
    /// uploads, which are cheap to create.
    pub const STREAMED: Tenant = Tenant(3);
    pub const MONITORS: Tenant = Tenant(4);

    /// Set in the IDs of a database's tenants, whose lowest bit tells the readers from the writers.
    const DATABASE_BIT: u64 = 1 << 7;

    fn of_database(database: DatabaseId, read_only: bool) -> Tenant {
        let owner = (u64::from(database.generation) << 16) | (u64::from(database.number) << 8);
        Tenant(owner | Tenant::DATABASE_BIT | u64::from(read_only))
    }

    /// Returns the other tenant of the same database.
    pub fn sibling(self) -> Option<Tenant> {
        (self.0 & Tenant::DATABASE_BIT != 0).then_some(Tenant(self.0 ^ 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_listing_reaches_another_database() {
        let caller = Caller::writer_of(0);
        assert!(caller.stored_prefix(0, b"").is_ok() && caller.stored_prefix(1, b"").is_err());
        assert!(caller.stored_prefix(0, b"\xff\xdb").is_err());
        assert!(caller.stored_prefix(0, b"\xff\xdb\x01").is_err());
        assert_eq!(Caller::writer_of(1).stored_prefix(1, b"a").unwrap(), b"\xff\xdb\x01a");
    }

    #[test]
    fn every_database_and_generation_has_its_own_tenants() {
        let mut tenants = std::collections::BTreeSet::from([0, 1, 2, 3, 4].map(Tenant));
        assert!(tenants.iter().all(|tenant| tenant.sibling().is_none()));
        for number in 0..DATABASE_COUNT {
            let own =
                |generation, read_only| Caller::of_database(DatabaseId { number, generation }, read_only);
            assert!(own(0, true).covers(&own(0, false)) && !own(1, false).covers(&own(0, false)));
            assert_eq!(own(0, true).tenant().sibling(), Some(own(0, false).tenant()));
            for caller in [own(0, false), own(0, true), own(1, false)] {
                assert!(tenants.insert(caller.tenant()));
                assert!(caller.databases().iter().eq([number]));
            }
        }
    }
}
