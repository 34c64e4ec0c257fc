//! Authorization: who sent a request, and what they may do.
//!
//! A protocol adapter authenticates a token and obtains a [`Caller`], which travels with the request to the
//! group's leader. The leader checks the caller's permissions on every key access.

use crate::api::slots::{DATABASE_COUNT, DATABASE_MARKER, database_prefix, split_database};
use crate::encoding::codec::Blob;
use crate::encoding::text::printable;
use crate::error::{Error, ErrorCode, Result};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

/// The role of a token. Each role includes the permissions of the previous ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Role {
    /// May read keys and the cluster status.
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
            Role::Read => "read",
            Role::Write => "write",
            Role::Admin => "admin",
        }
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

    fn includes(self, other: Databases) -> bool {
        self.0.iter().zip(other.0).all(|(own, other)| other & !own == 0)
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
    /// See [`DatabaseSettings::generation`](crate::api::DatabaseSettings::generation).
    pub generation: u32,
}

/// The permissions of an authenticated client.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Caller {
    /// The role of the token.
    pub role: Role,
    scope: Scope,
    tenant: Tenant,
}

/// The keys that a caller may use. Every request copies this, so the common cases own no memory.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
enum Scope {
    All,
    /// That of a database's token.
    Database(DatabaseId),
    /// That of a token from the file, with a prefix or with a list of databases.
    Selected(Arc<KeySelection>),
}

#[derive(Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct KeySelection {
    prefix: Blob,
    databases: Databases,
}

impl Caller {
    /// Returns an unrestricted caller, which represents an admin token, another node, or a client without a token on a
    /// cluster that requires none.
    pub const fn admin() -> Caller {
        Caller { role: Role::Admin, scope: Scope::All, tenant: Tenant::ADMIN }
    }

    /// Creates a caller that may access only the keys that start with `prefix`, in any database.
    #[cfg(feature = "internals")]
    pub fn new(role: Role, prefix: Blob) -> Caller {
        Caller::in_databases(role, prefix, Databases::ALL)
    }

    /// Creates a caller that may access only the keys of `databases` that start with `prefix`.
    pub fn in_databases(role: Role, prefix: Blob, databases: Databases) -> Caller {
        let tenant = Tenant::of(role, &prefix, databases);
        let scope = if prefix.is_empty() && databases == Databases::ALL {
            Scope::All
        } else {
            Scope::Selected(Arc::new(KeySelection { prefix, databases }))
        };
        Caller { role, scope, tenant }
    }

    /// Creates the caller of a database's token, to whom the database looks like a server of its own.
    pub fn of_database(database: DatabaseId, read_only: bool) -> Caller {
        let role = if read_only { Role::Read } else { Role::Write };
        Caller { role, scope: Scope::Database(database), tenant: Tenant::of_database(database, read_only) }
    }

    /// Returns the database whose token the caller has, or `None` for any other caller.
    pub fn database_id(&self) -> Option<DatabaseId> {
        match self.scope {
            Scope::Database(database) => Some(database),
            Scope::All | Scope::Selected(_) => None,
        }
    }

    /// Returns the number in [`Caller::database_id`].
    pub fn own_database(&self) -> Option<u8> {
        self.database_id().map(|database| database.number)
    }

    pub fn databases(&self) -> Databases {
        match &self.scope {
            Scope::All => Databases::ALL,
            Scope::Database(database) => Databases::only(database.number),
            Scope::Selected(selection) => selection.databases,
        }
    }

    pub fn has_all_databases(&self) -> bool {
        self.databases() == Databases::ALL
    }

    /// Returns whether the caller is limited neither to a prefix nor to some databases.
    pub fn has_all_keys(&self) -> bool {
        matches!(self.scope, Scope::All)
    }

    /// Returns whether the caller may read every key that `other` may read. A database's token covers only the tokens
    /// of that database, because another caller may have used an earlier database with the same number.
    pub fn covers(&self, other: &Caller) -> bool {
        match &self.scope {
            Scope::All => true,
            Scope::Database(database) => other.database_id() == Some(*database),
            Scope::Selected(own) => {
                other.prefix().starts_with(&own.prefix) && own.databases.includes(other.databases())
            }
        }
    }

    /// Returns whether both callers may read exactly the same keys.
    pub fn has_same_keys(&self, other: &Caller) -> bool {
        self.covers(other) && other.covers(self)
    }

    /// Returns the key prefix that the caller is restricted to, which is empty if there is no restriction.
    pub fn prefix(&self) -> &[u8] {
        match &self.scope {
            Scope::All | Scope::Database(_) => &[],
            Scope::Selected(selection) => &selection.prefix,
        }
    }

    /// Returns whether the caller is limited to a prefix. Such a caller is not trusted, and gets strict budgets.
    pub fn is_restricted(&self) -> bool {
        !self.prefix().is_empty()
    }

    pub fn tenant(&self) -> Tenant {
        self.tenant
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
        let allowed = self.databases();
        if database.is_some_and(|database| allowed.contains(database)) || allowed == Databases::ALL {
            return Ok(());
        }
        let plural = if allowed.is_single() { "" } else { "s" };
        let detail = format!("the token is restricted to database{plural} {allowed}");
        let hint = match database {
            Some(_) => "choose the database with SELECT, ?db=N or --db N, or use another token",
            None => "use a token for all databases",
        };
        Err(Error::new(ErrorCode::Forbidden, detail).hint(hint))
    }

    /// Checks that the caller may use all keys of `database`, or of every database if it is `None`.
    pub fn check_all_keys(&self, database: Option<u8>) -> Result<()> {
        self.check_database(database).and_then(|()| self.check_prefix(b""))
    }

    /// Checks that the caller may use a stored key, or all keys that a listing with this prefix returns.
    #[inline]
    pub fn check_key(&self, key: &[u8]) -> Result<()> {
        if self.has_all_keys() { Ok(()) } else { self.check_scope(key) }
    }

    fn check_scope(&self, key: &[u8]) -> Result<()> {
        // The marker alone is a prefix of the keys in many databases.
        self.check_database((key != DATABASE_MARKER).then(|| split_database(key).0))?;
        self.check_prefix(key)
    }

    /// Checks that a stored key, with or without its database prefix, starts with the caller's prefix.
    fn check_prefix(&self, key: &[u8]) -> Result<()> {
        if key.starts_with(self.prefix()) || split_database(key).1.starts_with(self.prefix()) {
            return Ok(());
        }
        let detail = format!("the token is restricted to keys that start with {}", printable(self.prefix()));
        Err(Error::new(ErrorCode::Forbidden, detail).hint("use another token"))
    }

    /// Narrows the stored prefix of a listing to the keys that the caller may read. Fails if there are none.
    pub fn narrow(&self, prefix: &[u8]) -> Result<Vec<u8>> {
        let (database, name) = split_database(prefix);
        let narrowed = if self.prefix().starts_with(prefix) {
            self.prefix().to_vec()
        } else if database > 0 && self.prefix().starts_with(name) {
            [&database_prefix(database)[..], self.prefix()].concat()
        } else {
            prefix.to_vec()
        };
        self.check_key(&narrowed)?;
        Ok(narrowed)
    }

    /// Like [`Caller::narrow`], but for a prefix of the names in `database`.
    pub fn narrow_in(&self, database: u8, prefix: &[u8]) -> Result<Vec<u8>> {
        self.narrow(&[&database_prefix(database)[..], prefix].concat())
    }
}

/// The unit of isolation between tokens: all tokens with the same role, prefix and databases form one tenant.
///
/// Each tenant has its own request IDs, uploads, scripts and cursors, and its own [share](crate::limits) of a node's
/// resources. A database has two tenants of its own, however many tokens it has: its readers and its writers. A tenant's
/// ID is the same on every node and is persisted on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Tenant(pub u64);

impl Tenant {
    /// Admin tokens, other nodes, and every client of a cluster without tokens.
    pub const ADMIN: Tenant = Tenant(0);
    /// Write tokens without a prefix.
    pub const WRITERS: Tenant = Tenant(1);
    /// Read tokens without a prefix.
    pub const READERS: Tenant = Tenant(2);
    /// Owns the uploads that a node starts to store a large request body. They have no quota: each one already
    /// requires an open request and more than one chunk of data, and they must not be blocked by a flood of named
    /// uploads, which are cheap to create.
    pub const STREAMED: Tenant = Tenant(3);

    /// Set in the ID of every tenant with a prefix.
    const RESTRICTED_BIT: u64 = 1 << 63;
    /// Set in every ID that is a hash.
    const HASHED_BIT: u64 = 1 << 62;

    fn of(role: Role, prefix: &[u8], databases: Databases) -> Tenant {
        let has_all_keys = prefix.is_empty() && databases == Databases::ALL;
        match role {
            Role::Admin => Tenant::ADMIN,
            Role::Write if has_all_keys => Tenant::WRITERS,
            Role::Read if has_all_keys => Tenant::READERS,
            Role::Write | Role::Read => {
                let mut hasher = blake3::Hasher::new();
                hasher.update(&[u8::from(role == Role::Write)]);
                hasher.update(databases.0.map(u64::to_be_bytes).as_flattened());
                hasher.update(prefix);
                let mut hash = [0; 8];
                hasher.finalize_xof().fill(&mut hash);
                let restricted = if prefix.is_empty() { 0 } else { Tenant::RESTRICTED_BIT };
                Tenant((u64::from_be_bytes(hash) >> 2) | Tenant::HASHED_BIT | restricted)
            }
        }
    }

    /// The lowest byte continues the numbering of the constants.
    fn of_database(database: DatabaseId, read_only: bool) -> Tenant {
        let kind = Tenant::STREAMED.0 + 1 + u64::from(read_only);
        Tenant((u64::from(database.generation) << 16) | (u64::from(database.number) << 8) | kind)
    }

    /// Returns the maximum number of sessions (request IDs) that one group remembers for this tenant.
    pub fn max_sessions(self) -> u64 {
        if self.0 & Tenant::RESTRICTED_BIT == 0 { 1 << 20 } else { 1 << 16 }
    }

    /// Returns the maximum number of unfinished uploads that this tenant may have in one group.
    pub fn max_uploads(self) -> u64 {
        match self {
            Tenant::STREAMED => u64::MAX,
            Tenant(id) if id & Tenant::RESTRICTED_BIT == 0 => 4096,
            _ => 1024,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_listing_reaches_another_database() {
        let in_databases = |prefix: &'static str, list: &str| {
            Caller::in_databases(Role::Write, prefix.into(), list.parse().unwrap())
        };
        let caller = in_databases("", "0,1");
        assert!(caller.narrow(b"").is_ok() && caller.narrow_in(1, b"").is_ok());
        assert!(caller.narrow(b"\xff\xdb").is_err() && caller.narrow_in(2, b"").is_err());
        assert_eq!(in_databases("app/", "1").narrow_in(1, b"a").unwrap(), b"\xff\xdb\x01app/");
        assert!(caller.covers(&in_databases("app/", "1")) && !in_databases("", "1").covers(&caller));
        assert_ne!(in_databases("app/", "1").tenant(), in_databases("app/", "2").tenant());
    }

    #[test]
    fn every_database_and_generation_has_its_own_tenants() {
        let mut tenants = std::collections::BTreeSet::from([0, 1, 2, 3].map(Tenant));
        for number in 0..DATABASE_COUNT {
            let own =
                |generation, read_only| Caller::of_database(DatabaseId { number, generation }, read_only);
            let listed = Caller::in_databases(Role::Write, Blob::default(), Databases::only(number));
            assert!(own(0, true).covers(&own(0, false)) && !own(1, false).covers(&own(0, false)));
            for caller in [own(0, false), own(0, true), own(1, false), listed] {
                assert!(tenants.insert(caller.tenant()));
                assert!(caller.databases().iter().eq([number]));
                assert_eq!(caller.tenant().max_sessions(), Tenant::ADMIN.max_sessions());
            }
        }
    }

    #[test]
    fn prefix_applies_in_every_database() {
        let caller = Caller::new(Role::Write, "app/".into());
        assert!(caller.check_key(b"app/a").is_ok() && caller.check_key(b"\xff\xdb\x03app/a").is_ok());
        assert!(caller.check_key(b"b").is_err() && caller.check_key(b"").is_err());
        assert_eq!(caller.narrow(b"ap").unwrap(), b"app/");
        assert_eq!(caller.narrow(b"app/x").unwrap(), b"app/x");
        assert!(caller.narrow(b"b").is_err() && caller.check_role(Role::Admin).is_err());
        assert_ne!(caller.tenant(), Caller::new(Role::Read, "app/".into()).tenant());
    }
}
