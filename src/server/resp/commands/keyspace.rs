//! Commands on a whole database: `DBSIZE`, `FLUSHDB`, `FLUSHALL`, `KEYS`, `RANDOMKEY` and `SCAN`.

use super::{CommandResult, Handler, Spec, bulk, row};
use crate::access::{Caller, Databases};
use crate::api::slots::{hash_slot, split_database, stored_key};
use crate::clock::Instant;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::glob::{self, fixed_prefix};
use crate::kv::types::args::Args;
use crate::kv::types::keyspace::parse_flush;
use crate::kv::types::scan::{KeyScan, MAX_PAGE_KEYS, parse_scan};
use crate::kv::types::spec::NO_KEYS;
use crate::kv::{CommandError, ListQuery, MAX_KEY_LEN, Reply};
use crate::limits::{blocking, pools};
use crate::node::Node;
use crate::router::{DEFAULT_TIMEOUT, Options, Scope};
use crate::server::auth::{audited, with_restore_point};
use crate::server::resp::errors::from_error;
use crate::server::resp::session::Session;
use std::time::Duration;

pub(super) const COMMANDS: &[Spec] = &[
    row("dbsize", 1, "readonly fast", NO_KEYS, Handler::Keyspace(|session, _| Box::pin(size(session)))),
    row("flushall", -1, "write", NO_KEYS, Handler::Keyspace(|session, args| Box::pin(flush(session, args)))),
    row("flushdb", -1, "write", NO_KEYS, Handler::Keyspace(|session, args| Box::pin(flush(session, args)))),
    row("keys", 2, "readonly", NO_KEYS, Handler::Keyspace(|session, args| Box::pin(keys(session, args)))),
    row("randomkey", 1, "readonly", NO_KEYS, Handler::Keyspace(|session, _| Box::pin(random_key(session)))),
    row("scan", -2, "readonly", NO_KEYS, Handler::Keyspace(|session, args| Box::pin(scan(session, args)))),
];

/// The memory that a key in a `KEYS` reply takes in addition to its name.
const KEY_OVERHEAD: usize = 64;
/// Maximum length of a pattern. This is enough to escape every byte of the longest key.
const MAX_PATTERN_BYTES: usize = 2 * MAX_KEY_LEN;
/// Maximum number of pattern matching steps per page. A page holds at most 1 MiB of keys.
const MAX_MATCH_STEPS: u64 = 16 << 20;
/// So many of these steps may run on a network thread.
const MAX_INLINE_MATCH_STEPS: u64 = 32 << 10;
/// How long a command may keep fetching pages.
const LISTING_TIMEOUT: Duration = Duration::from_secs(60);

async fn size(session: &Session) -> CommandResult {
    let caller = session.caller()?;
    let counts = session
        .node
        .router
        .count(caller, Some(session.database), &session.scope(), Options::new(DEFAULT_TIMEOUT))
        .await;
    Ok(Reply::Integer(counts.map_err(|error| from_error(&error))?.get(session.database).keys))
}

/// Returns the databases that `FLUSHDB` or `FLUSHALL` empties. The cluster port has only one.
pub(in crate::server::resp) fn flushed_databases(
    session: &Session,
    args: &Args<'_>,
) -> Result<Databases, CommandError> {
    let databases = parse_flush(args)?;
    Ok(session.port_database().map_or(databases, Databases::only))
}

async fn flush(session: &Session, args: &Args<'_>) -> CommandResult {
    let caller = session.caller()?;
    let databases = flushed_databases(session, args)?;
    let first = (databases != Databases::ALL).then(|| databases.first());
    let what = match first {
        Some(_) => {
            let view = session.node.view();
            let labels: Vec<String> =
                databases.iter().map(|database| view.database_label(database)).collect();
            format!("{} of database {}", args.option(0), labels.join(", "))
        }
        None => "FLUSHALL".to_owned(),
    };
    let what = with_restore_point(&session.node, caller, first, what).await;
    let scope = session.scope();
    let flush = session.node.router.flush(caller, databases, &scope, Options::new(DEFAULT_TIMEOUT));
    let flushed = audited(&session.node, &session.connection, what, flush).await;
    flushed.map(|()| Reply::Ok).map_err(|error| from_error(&error))
}

async fn keys(session: &Session, args: &Args<'_>) -> CommandResult {
    KeyLister::new(session)?.all_matching(args.get(1), usize::MAX).await.map_err(|error| from_error(&error))
}

/// Returns up to `limit` keys of `slot`. Keys are not stored by slot, so this is as slow as `KEYS`.
pub(super) async fn keys_in_slot(session: &Session, slot: u16, limit: usize) -> CommandResult {
    let lister = KeyLister { slot: Some(slot), ..KeyLister::new(session)? };
    lister.all_matching(b"*", limit).await.map_err(|error| from_error(&error))
}

/// Counts the keys of `slot`, as slowly as [`keys_in_slot`] lists them.
pub(super) async fn count_in_slot(session: &Session, slot: u16) -> CommandResult {
    let lister = KeyLister { slot: Some(slot), ..KeyLister::new(session)? };
    lister.count().await.map_err(|error| from_error(&error))
}

async fn random_key(session: &Session) -> CommandResult {
    KeyLister::new(session)?.random_key().await.map_err(|error| from_error(&error))
}

async fn scan(session: &Session, args: &Args<'_>) -> CommandResult {
    let KeyScan { cursor, pattern, count, type_name } = parse_scan(args)?;
    let listing = KeyLister { value_type: type_name.as_deref(), ..KeyLister::new(session)? };
    let router = &session.node.router;
    let resumed = cursor != 0;
    let timeout = session.options().timeout;
    let step = async {
        let after =
            if resumed { Some(router.resume_cursor(listing.caller, cursor, timeout).await?) } else { None };
        let page = listing.matching_page(&pattern, after, count).await?;
        let next = page.after.map(|after| router.issue_cursor(listing.caller, session.id, after, resumed));
        Ok((next.transpose()?.unwrap_or(0), page.keys))
    };
    let (next, keys) = step.await.map_err(|error: Error| from_error(&error))?;
    let keys = keys.into_iter().map(bulk).collect();
    Ok(Reply::Array(vec![bulk(next.to_string()), Reply::Array(keys)]))
}

/// Keys in byte order, without their database prefix.
struct NamePage {
    keys: Vec<Vec<u8>>,
    /// The key after which the next page begins; `None` on the last page.
    after: Option<Vec<u8>>,
}

impl NamePage {
    /// Removes the keys that do not match `pattern`. Changes nothing if that takes more than `max_steps`.
    fn keep_matching(&mut self, pattern: &[u8], max_steps: u64) -> Result<()> {
        let mut matcher = glob::limited_to(max_steps);
        let matches = self.keys.iter().map(|key| matcher.matches(pattern, key));
        let mut matches = matches.collect::<Result<Vec<bool>>>()?.into_iter();
        self.keys.retain(|_| matches.next() == Some(true));
        Ok(())
    }
}

/// Lists the keys of the selected database that the client may read.
struct KeyLister<'a> {
    node: &'a Node,
    caller: &'a Caller,
    database: u8,
    /// If set, only keys whose type has this name are listed.
    value_type: Option<&'a [u8]>,
    /// If set, only keys in this hash slot are listed.
    slot: Option<u16>,
    scope: Scope,
    started: Instant,
}

impl<'a> KeyLister<'a> {
    fn new(session: &'a Session) -> Result<KeyLister<'a>, CommandError> {
        let caller = session.caller()?;
        Ok(KeyLister {
            node: &session.node,
            caller,
            database: session.database,
            value_type: None,
            slot: None,
            scope: session.scope(),
            started: Instant::now(),
        })
    }

    async fn count(&self) -> Result<Reply> {
        let mut after = None;
        let mut count = 0;
        loop {
            let page = self.page(b"", after, MAX_PAGE_KEYS).await?;
            count += page.keys.len() as i64;
            after = page.after;
            if after.is_none() {
                return Ok(Reply::Integer(count));
            }
            self.check_may_continue()?;
        }
    }

    async fn all_matching(&self, pattern: &[u8], limit: usize) -> Result<Reply> {
        let mut memory = pools::REPLIES.empty(self.caller.tenant());
        let max_bytes = self.node.router.max_reply_bytes();
        let mut after = None;
        let mut found = Vec::new();
        let mut bytes = 0;
        loop {
            let page = self.matching_page(pattern, after, MAX_PAGE_KEYS).await?;
            bytes += page.keys.iter().map(|key| key.len() + KEY_OVERHEAD).sum::<usize>();
            if bytes > max_bytes {
                let detail = format!("the matching keys exceed {} MiB", max_bytes >> 20);
                return Err(Error::new(ErrorCode::RequestTooLarge, detail).hint("use SCAN"));
            }
            found.extend(page.keys.into_iter().map(bulk));
            after = page.after;
            if after.is_none() || found.len() >= limit {
                found.truncate(limit);
                return Ok(Reply::Array(found));
            }
            memory.resize(bytes)?;
            self.check_may_continue()?;
        }
    }

    async fn random_key(&self) -> Result<Reply> {
        let options = Options::new(DEFAULT_TIMEOUT);
        if let Some(key) =
            self.node.router.random_key(self.caller, self.database, &self.scope, options).await?
        {
            return Ok(bulk(split_database(&key).1.to_vec()));
        }
        // A few keys may hide among many that have expired.
        let mut after = None;
        loop {
            let mut page = self.page(b"", after, 1).await?;
            if !page.keys.is_empty() || page.after.is_none() {
                return Ok(page.keys.pop().map_or(Reply::Nil, bulk));
            }
            after = page.after;
            self.check_may_continue()?;
        }
    }

    fn check_may_continue(&self) -> Result<()> {
        if self.node.is_stopping() {
            return Err(Error::new(ErrorCode::Closed, "the node is stopping").hint("connect to another node"));
        }
        if self.started.elapsed() > LISTING_TIMEOUT {
            let detail = format!("the command did not finish within {} seconds", LISTING_TIMEOUT.as_secs());
            return Err(Error::new(ErrorCode::RequestTooLarge, detail).hint("use SCAN"));
        }
        Ok(())
    }

    /// Fetches up to `limit` keys and keeps those that match `pattern`.
    async fn matching_page(&self, pattern: &[u8], after: Option<Vec<u8>>, limit: usize) -> Result<NamePage> {
        if pattern.len() > MAX_PATTERN_BYTES {
            let detail = format!("the pattern exceeds {MAX_PATTERN_BYTES} bytes");
            return Err(Error::new(ErrorCode::RequestTooLarge, detail).hint("use a shorter pattern"));
        }
        let prefix = fixed_prefix(pattern);
        if prefix.len() > MAX_KEY_LEN {
            return Ok(NamePage { keys: Vec::new(), after: None });
        }
        let mut page = self.page(prefix, after, limit).await?;
        if page.keys.is_empty() || &pattern[prefix.len()..] == b"*" {
            return Ok(page);
        }
        if page.keep_matching(pattern, MAX_INLINE_MATCH_STEPS).is_ok() {
            return Ok(page);
        }
        // Longer matching runs off the network thread, and counts toward the limit on concurrent listings.
        let permit = self.node.router.list_permit(self.caller, DEFAULT_TIMEOUT).await?;
        let pattern = pattern.to_vec();
        blocking(move || {
            let _permit = permit;
            page.keep_matching(&pattern, MAX_MATCH_STEPS).map(|()| page)
        })
        .await
    }

    /// Fetches up to `limit` keys that start with `prefix`.
    async fn page(&self, prefix: &[u8], after: Option<Vec<u8>>, limit: usize) -> Result<NamePage> {
        // The empty name has a stored form of its own, which is not the first.
        let position = |name: &[u8]| stored_key(self.database, name).into();
        let prefix = self.caller.stored_prefix(self.database, prefix)?.into();
        let after = after.as_deref().map(position);
        let query = ListQuery { prefix, after, limit, values: false };
        let (page, _) =
            self.node.router.list(self.caller, query, &self.scope, Options::new(DEFAULT_TIMEOUT)).await?;
        let name = |key: &[u8]| split_database(key).1.to_vec();
        let has_type =
            |actual: &str| self.value_type.is_none_or(|name| name.eq_ignore_ascii_case(actual.as_bytes()));
        let listed = page.keys.iter().filter(|listed| has_type(listed.key_type.as_str()));
        let mut keys: Vec<_> = listed.map(|listed| name(&listed.key.0)).collect();
        if let Some(slot) = self.slot {
            keys.retain(|key| hash_slot(key) == slot);
        }
        Ok(NamePage { keys, after: page.after.map(|after| name(&after.0)) })
    }
}
