//! The requests and replies with which operators manage databases and their tokens.

use super::slots::DATABASE_COUNT;
use super::{
    ClusterView, DatabasePolicy, DatabaseSettings, DatabaseStatus, Eviction, Layout, MAX_SUB_DATABASE,
    MigrationStatus, TokenSecret,
};
use crate::error::{Error, ErrorCode, Result};
use serde::{Deserialize, Deserializer, Serialize};
use std::collections::BTreeMap;

const MAX_NAME_LEN: usize = 63;

/// Checks the name of a database or of a token. It must be safe in URLs and logs, and must not look like a number.
///
/// # Errors
///
/// [`ErrorCode::BadRequest`], which states the rule.
pub fn check_name(name: &str) -> Result<()> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    let starts_with_letter = name.starts_with(|first: char| first.is_ascii_alphabetic());
    if starts_with_letter && name.len() <= MAX_NAME_LEN && name.bytes().all(is_allowed) {
        return Ok(());
    }
    Err(Error::new(
        ErrorCode::BadRequest,
        format!(
            "a name starts with a letter, and has at most {MAX_NAME_LEN} letters, digits, dots, dashes or underscores"
        ),
    ))
}

/// Splits the name of a sub-database, such as `shop/1`. Returns `None` for any other text.
pub fn split_sub_database(name: &str) -> Option<(&str, u8)> {
    let (parent, digits) = name.split_once('/')?;
    let number = (1..=MAX_SUB_DATABASE).find(|number| number.to_string() == digits)?;
    check_name(parent).is_ok().then_some((parent, number))
}

/// Like [`check_name`], but also accepts the name of a sub-database.
///
/// # Errors
///
/// [`ErrorCode::BadRequest`], which states the rule.
pub fn check_database_name(name: &str) -> Result<()> {
    let Some((parent, _)) = name.split_once('/') else { return check_name(name) };
    check_name(parent)?;
    if split_sub_database(name).is_some() {
        return Ok(());
    }
    let detail = format!("a number from 1 to {MAX_SUB_DATABASE} must follow the slash, as in {parent}/1");
    Err(Error::new(ErrorCode::BadRequest, detail).hint(format!("{parent} itself is number 0 to its tokens")))
}

/// Returns the sub-databases of `parent`, including those that are being dropped: the number of each in the
/// cluster, and the number that the tokens select.
pub fn sub_databases(
    databases: &BTreeMap<u8, DatabaseSettings>,
    parent: u8,
) -> impl Iterator<Item = (u8, u8)> {
    databases.iter().filter_map(move |(database, settings)| {
        let found = settings.policy.parent?;
        (found.database == parent).then_some((*database, found.number))
    })
}

/// Returns the number of the database that `text` identifies by its number, or by its name in `databases`.
///
/// # Errors
///
/// [`ErrorCode::BadRequest`] if there is none. It is not `NotFound`, which would pass for a missing key.
pub fn find_database(databases: &BTreeMap<u8, DatabaseSettings>, text: &str) -> Result<u8> {
    if let Ok(number @ ..DATABASE_COUNT) = text.parse() {
        return Ok(number);
    }
    if text.contains('/') {
        check_database_name(text)?;
    } else if check_name(text).is_err() {
        let detail = format!("the database must be a name, or a number from 0 to {}", DATABASE_COUNT - 1);
        return Err(Error::new(ErrorCode::BadRequest, detail));
    }
    let named = databases.iter().find(|(_, settings)| settings.name.as_deref() == Some(text));
    named.map(|(number, _)| *number).ok_or_else(|| {
        Error::new(ErrorCode::BadRequest, format!("there is no database {text}"))
            .hint("see `catstore database list`")
    })
}

impl ClusterView {
    /// Returns the number of the database that `text` identifies by its number or its name.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::BadRequest`] if there is none.
    pub fn find_database(&self, text: &str) -> Result<u8> {
        find_database(&self.databases, text)
    }

    /// Returns the policy of a database, or the default.
    pub fn policy(&self, database: u8) -> DatabasePolicy {
        self.databases.get(&database).map(|settings| settings.policy).unwrap_or_default()
    }
}

impl DatabaseSettings {
    /// Returns whether nothing is set, as in a database that has been dropped.
    pub fn is_default(&self) -> bool {
        let DatabasePolicy { revision, generation, .. } = self.policy;
        let policy = DatabasePolicy { revision, generation, ..DatabasePolicy::default() };
        self.name.is_none() && self.pinned_to.is_none() && self.policy == policy
    }
}

/// The body of `POST /databases`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NewDatabase {
    /// See [`check_database_name`].
    pub name: String,
    /// The limit on the logical size in bytes.
    pub max_size: Option<u64>,
    /// Which keys are evicted at the limit.
    pub evict: Eviction,
    /// The ID of the group to keep it in.
    pub pinned_to: Option<u32>,
    /// The secret of its first token. By default, it is random. A sub-database has no tokens.
    pub secret: Option<TokenSecret>,
}

impl NewDatabase {
    /// Returns how it differs from a database without settings.
    pub fn change(&self) -> DatabaseChange {
        DatabaseChange {
            name: Some(self.name.clone()),
            max_size: self.max_size.map(Some),
            evict: self.evict.is_on().then_some(self.evict),
            pinned_to: self.pinned_to.map(Some),
            ..DatabaseChange::default()
        }
    }
}

/// The body of `PUT /databases/NAME`, which creates the database or updates it. A limit that is absent is removed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DatabaseDeclaration {
    /// The limit on the logical size in bytes.
    pub max_size: Option<u64>,
    /// Which keys are evicted at the limit.
    pub evict: Eviction,
    /// See [`DatabasePolicy::max_transaction_ms`].
    pub max_transaction_ms: Option<u64>,
    /// The ID of the group to keep it in. With `None`, it stays where it is, and keeps its pin.
    pub pinned_to: Option<u32>,
    /// All declared tokens. Those of an earlier declaration that are not among them are revoked, and tokens that were
    /// issued in other ways stay. With `None`, no token changes.
    pub tokens: Option<Vec<DeclaredToken>>,
    /// If set, a database that exists is changed only if it has this [revision](DatabasePolicy::revision).
    /// None has `(0, 0)`.
    pub if_revision: Option<(u64, u64)>,
}

impl DatabaseDeclaration {
    /// Returns the change that gives the database `name` these settings.
    pub fn change(&self, name: &str) -> DatabaseChange {
        DatabaseChange {
            name: Some(name.to_owned()),
            max_size: Some(self.max_size),
            evict: Some(self.evict),
            max_transaction_ms: Some(self.max_transaction_ms),
            pinned_to: self.pinned_to.map(Some),
            if_revision: self.if_revision,
            ..DatabaseChange::default()
        }
    }
}

/// A token in a [`DatabaseDeclaration`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeclaredToken {
    /// Its secret.
    pub secret: TokenSecret,
    /// Whether it may only read.
    #[serde(default)]
    pub read_only: bool,
}

/// The body of `PATCH /databases/DATABASE`. A setting that is absent stays as it is. `Some(None)`, or `null` in JSON,
/// removes it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DatabaseChange {
    /// See [`check_name`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The limit on the logical size in bytes.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    pub max_size: Option<Option<u64>>,
    /// Which keys are evicted at the limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub evict: Option<Eviction>,
    /// See [`DatabasePolicy::max_transaction_ms`].
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    pub max_transaction_ms: Option<Option<u64>>,
    /// The ID of the group to keep it in.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    pub pinned_to: Option<Option<u32>>,
    /// Whether that pin is [temporary](DatabaseSettings::temporary_pin).
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub temporary_pin: bool,
    /// The layout of database 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub layout: Option<Layout>,
    /// If set, the change is rejected unless the database still has this [revision](DatabasePolicy::revision).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub if_revision: Option<(u64, u64)>,
}

/// Tells a field that is `null` from one that is absent.
fn present<'de, T: Deserialize<'de>, D: Deserializer<'de>>(field: D) -> Result<Option<T>, D::Error> {
    T::deserialize(field).map(Some)
}

impl DatabaseChange {
    /// Returns `settings` with this change, and with the same revision.
    pub fn applied_to(&self, mut settings: DatabaseSettings) -> DatabaseSettings {
        settings.name = self.name.clone().or(settings.name);
        if let Some(group) = self.pinned_to {
            settings.pinned_to = group;
            settings.temporary_pin = self.temporary_pin && group.is_some();
        }
        let policy = &mut settings.policy;
        policy.max_size = self.max_size.unwrap_or(policy.max_size);
        policy.evict = self.evict.unwrap_or(policy.evict);
        policy.max_transaction_ms = self.max_transaction_ms.unwrap_or(policy.max_transaction_ms);
        policy.layout = self.layout.unwrap_or(policy.layout);
        settings
    }

    /// Returns whether it asks for the database to be in one group.
    pub fn places(&self) -> bool {
        matches!(self.pinned_to, Some(Some(_))) || self.layout == Some(Layout::Whole)
    }
}

/// The reply to `GET /databases`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseList {
    /// The databases that are in use and that the token may read completely, sorted by number.
    pub databases: Vec<DatabaseStatus>,
}

/// A database, and how far its settings have taken effect.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseProgress {
    /// The database.
    pub database: DatabaseStatus,
    /// The IDs of the groups that may still enforce an earlier policy.
    pub pending_groups: Vec<u32>,
    /// Whether it has yet to reach the group that it is pinned to, or to become whole.
    pub is_moving: bool,
    /// Why it cannot move at the moment.
    pub obstacle: Option<String>,
    /// The migrations of its slots.
    pub migrations: Vec<MigrationStatus>,
    /// The addresses of the nodes that have not confirmed this request. They use the earlier names and tokens
    /// until they hear from a master.
    pub unconfirmed: Vec<String>,
}

impl DatabaseProgress {
    /// Checks that the policy is in effect.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::UnknownOutcome`] if it is not known to be.
    pub fn check_applied(&self) -> Result<()> {
        let Some(group) = self.pending_groups.first() else { return Ok(()) };
        let label = self.database.label();
        let detail = format!(
            "the change of database {label} is saved but pending, because group {group} has not applied it"
        );
        Err(Error::new(ErrorCode::UnknownOutcome, detail)
            .hint("it takes effect once that group is available; see `catstore status`"))
    }
}

/// The body of `POST /tokens/DATABASE`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NewToken {
    /// See [`check_name`]. It is unique within the database.
    pub name: String,
    /// Whether it may only read.
    pub read_only: bool,
    /// By default, it is random.
    pub secret: Option<TokenSecret>,
}

/// A new token, which the cluster cannot show again.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IssuedToken {
    /// The number of its database.
    pub number: u8,
    /// The name of its database.
    pub name: Option<String>,
    /// The name of the token.
    pub token_name: String,
    /// The password for Redis clients, and the bearer token for HTTP.
    pub token: String,
    /// `redis://default:TOKEN@HOST:PORT`, or `rediss://` with TLS.
    pub url: String,
    /// Whether the address in the URL is known to stand for all nodes. Otherwise it is the one that the
    /// request was sent to.
    pub is_address_shared: bool,
    /// Whether the cluster has a token file. Without one, a client that sends no token is an administrator.
    pub has_token_file: bool,
    /// See [`DatabaseProgress::unconfirmed`].
    pub unconfirmed: Vec<String>,
}

/// The reply to `GET /tokens/DATABASE`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenList {
    /// The tokens, oldest first.
    pub tokens: Vec<TokenStatus>,
    /// Uses before this time, in Unix milliseconds, may have been forgotten in a restart.
    pub since_ms: u64,
    /// The addresses of the nodes that did not report their uses.
    pub unreachable: Vec<String>,
}

/// A token of a database.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenStatus {
    /// Its name.
    pub name: String,
    /// Whether it may only read.
    pub read_only: bool,
    /// Whether it comes from a [`DatabaseDeclaration`].
    pub is_declared: bool,
    /// The last known use, in Unix milliseconds.
    pub last_used_ms: Option<u64>,
}
