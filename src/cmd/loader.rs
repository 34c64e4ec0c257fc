//! Writes keys of any type into a cluster through the Redis protocol, for `import` and `restore`.
//!
//! A key is replaced completely or not at all. Every transaction ends with `CATSTORE.COMMIT`, so it has no effect if
//! one of its commands fails.
//!
//! - Small keys that belong to the same group are written in a single transaction, which is safe to retry.
//! - A larger key is built page by page under a *staging key* in the same slot, and then renamed. The staging
//!   key has a TTL, so it disappears if this process is killed.

use super::options::{ClientArgs, masters_or_default};
use super::redis_connection::{Connection, Pipeline, error_text};
use crate::api::slots::{database_prefix, slot, split_database};
use crate::api::{ClusterView, Item, KeyType};
use crate::client::{Client, MAX_KEY_LEN, parse_address};
use crate::clock::wall_clock_ms;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::{MAX_TRANSACTION_BYTES, MAX_TRANSACTION_KEYS};
use crate::server::http::MAX_TTL_MS;
use crate::store::record::CHUNK_SIZE;
use crate::tls::CaBundle;
use redis::{Cmd, Value, cmd};
use std::collections::BTreeMap;
use std::io::Read;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A batch or page is written once its total weight reaches this threshold. The weight of an element is its size in
/// bytes plus [`ELEMENT_WEIGHT`], which limits a transaction to about 1,000 elements.
const BATCH_WEIGHT: usize = 1 << 20;
const ELEMENT_WEIGHT: usize = 1 << 10;
/// The TTL of a staging key, which is renewed on every write.
const STAGING_TTL_MS: u64 = 10 * 60 * 1000;
/// The greatest integer that a command accepts.
const MAX_INTEGER: u64 = i64::MAX as u64;
/// Maximum length of the suffix that is appended to a key to form the name of its staging key.
const MAX_STAGING_SUFFIX_LEN: usize = 48;
/// How long a write is retried while the cluster is unavailable.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// A key that was not written, and why.
#[derive(Debug)]
pub struct Rejection {
    /// The key, including its database prefix.
    pub key: Vec<u8>,
    /// Why the key was not written.
    pub reason: String,
}

/// A collection that is being written. Pass it to [`Loader::finish`] or [`Loader::abandon`].
pub struct PendingCollection {
    key: Vec<u8>,
    key_type: KeyType,
    /// The items that have not been written yet, and their weight.
    items: Vec<Item>,
    weight: usize,
    /// The staging key, once a page has been written.
    staging: Option<Staging>,
    rejection: Option<String>,
}

impl PendingCollection {
    /// Starts an empty collection that will replace the stored key `key`.
    pub fn new(key: Vec<u8>, key_type: KeyType) -> PendingCollection {
        PendingCollection { key, key_type, items: Vec::new(), weight: 0, staging: None, rejection: None }
    }

    /// Returns whether the cluster has rejected a page, in which case further items are ignored.
    fn is_rejected(&self) -> bool {
        self.rejection.is_some()
    }
}

/// The staging key of one value.
///
/// Every page after the first begins by renaming the key, so a page that is sent twice fails the second time. The
/// first page has a name of its own, and the others alternate between two.
struct Staging {
    names: [Vec<u8>; 3],
    /// The number of pages that have been sent.
    pages: usize,
}

impl Staging {
    fn new(key: &[u8]) -> Staging {
        Staging { names: std::array::from_fn(|_| staging_name(key)), pages: 0 }
    }

    /// Returns the name of the key after `pages` pages, which must be at least one.
    fn name(&self, pages: usize) -> &[u8] {
        &self.names[if pages == 1 { 0 } else { 1 + pages % 2 }]
    }
}

enum Contents {
    String(Vec<u8>),
    Collection(KeyType, Vec<Item>),
}

/// A complete key that is buffered in a batch.
struct SmallKey {
    key: Vec<u8>,
    contents: Contents,
    expires_at_ms: Option<u64>,
}

#[derive(Default)]
struct Batch {
    keys: Vec<SmallKey>,
    weight: usize,
}

/// The ways in which a transaction can fail.
enum Failure {
    /// The transaction may succeed if retried, and may already have been applied.
    Transient(String),
    /// The transaction was rejected, and nothing was written.
    Rejected(String),
    /// No transaction can succeed.
    Fatal(Error),
}

/// Writes keys to a cluster. Keys are in their stored form, and expiry times are on this machine's clock.
///
/// The methods fail only if loading cannot continue. Problems with individual keys are collected in
/// [`Loader::rejections`].
pub struct Loader<'a> {
    client: &'a Client,
    view: ClusterView,
    /// The addresses that the user gave.
    addresses: Vec<String>,
    /// The number of attempts to connect so far, which selects the next node.
    connects: usize,
    token: Option<String>,
    ca: Option<Arc<CaBundle>>,
    connection: Option<Connection>,
    /// The buffered keys, by group and database.
    batches: BTreeMap<(Option<u32>, u8), Batch>,
    /// The number of keys that have been written.
    pub written: u64,
    /// The keys that could not be written. The caller removes those that it has reported.
    pub rejections: Vec<Rejection>,
}

impl<'a> Loader<'a> {
    /// Creates a loader for the cluster that `client` is connected to. `args` must be the arguments used to create
    /// `client`.
    pub fn new(client: &'a Client, args: &ClientArgs) -> Result<Loader<'a>> {
        let addresses = masters_or_default(&args.master);
        let addresses = addresses.iter().map(|address| parse_address(&address.replace("https://", "")));
        Ok(Loader {
            client,
            view: ClusterView::clone(&client.cached_view()),
            addresses: addresses.collect::<Result<_>>()?,
            connects: 0,
            token: args.token.read_token()?,
            ca: args.token.ca.as_deref().map(CaBundle::open).transpose()?,
            connection: None,
            batches: BTreeMap::new(),
            written: 0,
            rejections: Vec::new(),
        })
    }

    /// Replaces `key` with a string.
    pub fn put_string(&mut self, key: Vec<u8>, value: Vec<u8>, expires_at_ms: Option<u64>) -> Result<()> {
        let size = value.len();
        match size <= CHUNK_SIZE {
            true => self.enqueue(SmallKey { key, contents: Contents::String(value), expires_at_ms }, size),
            false => self.put_blocks(key, &mut &value[..], size as u64, expires_at_ms),
        }
    }

    /// Replaces `key` with the `size` bytes of `value`. Unlike an uploaded value, the resulting string can be
    /// modified in place.
    pub fn put_blocks(
        &mut self,
        key: Vec<u8>,
        value: &mut dyn Read,
        size: u64,
        expires_at_ms: Option<u64>,
    ) -> Result<()> {
        let mut pending = PendingCollection::new(key, KeyType::String);
        for offset in (0..size).step_by(CHUNK_SIZE) {
            let mut piece = vec![0; (size - offset).min(CHUNK_SIZE as u64) as usize];
            let read = value.read_exact(&mut piece);
            read.map_err(|error| Error::new(ErrorCode::Io, "cannot read a large value").cause(error))?;
            self.stage(&mut pending, |name, commands| {
                commands.push(command("SETRANGE", name).arg(offset).arg(piece).take());
            })?;
            if pending.is_rejected() {
                break;
            }
        }
        self.finish(pending, expires_at_ms)
    }

    /// Replaces `key` with the value that `upload` stores under the given stored key, with the given TTL.
    pub fn put_uploaded(
        &mut self,
        key: Vec<u8>,
        expires_at_ms: Option<u64>,
        upload: impl FnOnce(&[u8], Duration) -> Result<()>,
    ) -> Result<()> {
        let staging = Staging { pages: 1, ..Staging::new(&key) };
        let stored = [&database_prefix(split_database(&key).0), staging.name(1)].concat();
        // The TTL starts when the upload completes.
        upload(&stored, Duration::from_millis(STAGING_TTL_MS))?;
        let pending = PendingCollection::new(key, KeyType::String);
        self.finish(PendingCollection { staging: Some(staging), ..pending }, expires_at_ms)
    }

    /// Adds items to a collection.
    pub fn extend(&mut self, pending: &mut PendingCollection, items: Vec<Item>) -> Result<()> {
        for item in items {
            if pending.weight >= BATCH_WEIGHT {
                self.write_page(pending)?;
            }
            // A node closes the connection if a request is far too large, which would look like an outage.
            let has_too_many_fields =
                matches!(&item, Item::Entry { fields, .. } if fields.len() > MAX_TRANSACTION_KEYS);
            if has_too_many_fields || item.size() > MAX_TRANSACTION_BYTES {
                pending.rejection.get_or_insert_with(|| "one of its elements is too large".to_owned());
            }
            if pending.is_rejected() {
                break;
            }
            pending.weight += weight(&item, &pending.key);
            pending.items.push(item);
        }
        Ok(())
    }

    /// Replaces the key of `pending` with the items that were added.
    pub fn finish(&mut self, mut pending: PendingCollection, expires_at_ms: Option<u64>) -> Result<()> {
        if pending.staging.is_none() && !pending.is_rejected() {
            if !pending.items.is_empty() {
                let contents = Contents::Collection(pending.key_type, pending.items);
                return self.enqueue(SmallKey { key: pending.key, contents, expires_at_ms }, pending.weight);
            }
            // Writing it would only delete the existing key.
            pending.rejection = Some("it has no elements".to_owned());
        }
        self.write_page(&mut pending)?;
        if let Some(staging) = pending.staging.as_ref().filter(|_| !pending.is_rejected()) {
            let (database, name) = split_database(&pending.key);
            let rename = command("RENAME", staging.name(staging.pages)).arg(name).take();
            let set_ttl = expires_at_ms.map_or_else(|| command("PERSIST", name), |at| expire(name, at));
            pending.rejection = self.execute(database, &[rename, set_ttl], true)?.err();
        }
        match pending.rejection.take() {
            None => self.written += 1,
            Some(reason) => {
                self.rejections.push(Rejection { key: pending.key.clone(), reason });
                self.abandon(pending);
            }
        }
        Ok(())
    }

    /// Discards `pending` and leaves its key as it was.
    pub fn abandon(&mut self, pending: PendingCollection) {
        if let Some(staging) = &pending.staging {
            // Errors are ignored, because the staging key will expire anyway.
            let _ =
                self.attempt(split_database(&pending.key).0, &[cmd("DEL").arg(&staging.names[..]).take()]);
        }
    }

    /// Writes all buffered keys.
    pub fn flush(&mut self) -> Result<()> {
        std::mem::take(&mut self.batches).into_values().try_for_each(|batch| self.write_batch(&batch.keys))
    }

    fn enqueue(&mut self, key: SmallKey, weight: usize) -> Result<()> {
        let id = (self.view.slots.owner(slot(&key.key)), split_database(&key.key).0);
        let batch = self.batches.entry(id).or_default();
        batch.weight += weight + key.key.len() + ELEMENT_WEIGHT;
        batch.keys.push(key);
        if batch.weight < BATCH_WEIGHT {
            return Ok(());
        }
        let keys = std::mem::take(batch).keys;
        self.write_batch(&keys)
    }

    /// Writes `keys`, which must all be in the same database, in one transaction. If it is rejected, the batch is
    /// split in half and each half is retried separately.
    fn write_batch(&mut self, keys: &[SmallKey]) -> Result<()> {
        let Some(first) = keys.first() else { return Ok(()) };
        let (database, mut commands) = (split_database(&first.key).0, Vec::new());
        keys.iter().for_each(|key| replace(key, &mut commands));
        let result = match self.attempt(database, &commands) {
            // Retry the batch unchanged only if it holds a single key. A larger batch may have timed out because of
            // its size, so it is split below.
            Err(Failure::Transient(_)) if keys.len() == 1 => self.execute(database, &commands, false)?,
            Err(Failure::Transient(reason) | Failure::Rejected(reason)) => Err(reason),
            Err(Failure::Fatal(error)) => return Err(error),
            Ok(()) => Ok(()),
        };
        match result {
            Ok(()) => self.written += keys.len() as u64,
            Err(reason) if keys.len() == 1 => {
                self.rejections.push(Rejection { key: first.key.clone(), reason })
            }
            Err(reason) => {
                if reason.starts_with("CROSSSLOT") {
                    self.view = ClusterView::clone(&self.client.cluster()?);
                }
                let (left, right) = keys.split_at(keys.len() / 2);
                self.write_batch(left)?;
                self.write_batch(right)?;
            }
        }
        Ok(())
    }

    /// Moves the buffered items of `pending` to its staging key.
    fn write_page(&mut self, pending: &mut PendingCollection) -> Result<()> {
        let (items, key_type) = (std::mem::take(&mut pending.items), pending.key_type);
        pending.weight = 0;
        if pending.is_rejected() || items.is_empty() {
            return Ok(());
        }
        self.stage(pending, |name, commands| add_items(name, key_type, &items, commands))
    }

    /// Applies the commands that `add` appends to the staging key of `pending`, exactly once.
    fn stage(
        &mut self,
        pending: &mut PendingCollection,
        add: impl FnOnce(&[u8], &mut Vec<Cmd>),
    ) -> Result<()> {
        let staging = pending.staging.get_or_insert_with(|| Staging::new(&pending.key));
        staging.pages += 1;
        let (name, is_first, mut commands) = (staging.name(staging.pages), staging.pages == 1, Vec::new());
        match is_first {
            true => reset(name, pending.key_type, &mut commands),
            false => commands.push(command("RENAME", staging.name(staging.pages - 1)).arg(name).take()),
        }
        add(name, &mut commands);
        commands.push(command("PEXPIRE", name).arg(STAGING_TTL_MS).take());
        pending.rejection = self.execute(split_database(&pending.key).0, &commands, !is_first)?.err();
        Ok(())
    }

    /// Runs a transaction, with retries. It must be idempotent, unless it `renames_staging` first. The inner error
    /// is the reason for a rejection.
    fn execute(
        &mut self,
        database: u8,
        commands: &[Cmd],
        renames_staging: bool,
    ) -> Result<Result<(), String>> {
        let mut first_failure: Option<Instant> = None;
        loop {
            match self.attempt(database, commands) {
                Ok(()) => return Ok(Ok(())),
                Err(Failure::Rejected(reason)) if renames_staging && reason.ends_with("no such key") => {
                    return Ok(match first_failure {
                        // An earlier attempt was applied.
                        Some(_) => Ok(()),
                        None => Err("its staging key expired or was deleted".to_owned()),
                    });
                }
                Err(Failure::Rejected(reason)) => return Ok(Err(reason)),
                Err(Failure::Fatal(error)) => return Err(error),
                Err(Failure::Transient(reason)) => {
                    if first_failure.get_or_insert_with(Instant::now).elapsed() > RETRY_TIMEOUT {
                        let detail = format!("cannot write to the cluster: {reason}");
                        return Err(Error::new(ErrorCode::Unreachable, detail));
                    }
                    std::thread::sleep(RETRY_DELAY);
                }
            }
        }
    }

    /// Sends `commands` as one transaction.
    fn attempt(&mut self, database: u8, commands: &[Cmd]) -> Result<(), Failure> {
        let mut connection = self.connection.take().map_or_else(|| self.connect(), Ok)?;
        let mut pipeline = Pipeline::default();
        pipeline.push(cmd("SELECT").arg(database));
        pipeline.push(&cmd("MULTI"));
        commands.iter().for_each(|command| pipeline.push(command));
        pipeline.push(&cmd("CATSTORE.COMMIT"));
        let io_failure =
            |error: std::io::Error| Failure::Transient(format!("the connection failed: {error}"));
        connection.send(&pipeline).map_err(io_failure)?;
        let (mut first_error, mut last) = (None, Value::Nil);
        for _ in 0..pipeline.commands() {
            last = connection.receive().map_err(io_failure)?;
            first_error = first_error.or_else(|| error_text(&last));
        }
        let failure = first_error.map(classify);
        // The node may be cut off from the group, so a retry goes to another one.
        self.connection = Some(connection).filter(|_| !matches!(failure, Some(Failure::Transient(_))));
        match (failure, last) {
            (Some(failure), _) => Err(failure),
            (None, Value::Array(replies)) if replies.len() == commands.len() => Ok(()),
            _ => Err(Failure::Fatal(Error::new(
                ErrorCode::UnknownOutcome,
                "the cluster sent an unexpected reply",
            ))),
        }
    }

    /// Connects to the next node. The given addresses take turns with the workers, which may be the only nodes left
    /// or may be unreachable from here.
    fn connect(&mut self) -> Result<Connection, Failure> {
        let (turn, is_workers_turn) = (self.connects / 2, !self.connects.is_multiple_of(2));
        self.connects += 1;
        let view = self.client.cached_view();
        let worker = view.groups.iter().flat_map(|group| &group.members).cycle().nth(turn);
        // Unlike the Redis protocol, an HTTP request proves that the address still belongs to this cluster.
        let worker =
            worker.filter(|worker| is_workers_turn && self.client.worker_report(worker.index).is_ok());
        let address = worker.map_or(&self.addresses[turn % self.addresses.len()], |worker| &worker.address);
        let failure = |error| Failure::Transient(format!("cannot connect to {address}: {error}"));
        let mut connection = Connection::open(address, self.ca.as_ref()).map_err(failure)?;
        if let Some(token) = &self.token {
            // If a user name is given, a node that has no tokens accepts any password, as it does over HTTP.
            let reply = connection.call(cmd("AUTH").arg("default").arg(token)).map_err(failure)?;
            if let Some(error) = error_text(&reply) {
                return Err(classify(error));
            }
        }
        Ok(connection)
    }
}

fn classify(error: String) -> Failure {
    match error.split(' ').next().unwrap_or_default() {
        "LOADING" | "TRYAGAIN" | "CLUSTERDOWN" => Failure::Transient(error),
        "ERR"
            if error.starts_with("ERR outcome unknown") || error.starts_with("ERR max number of clients") =>
        {
            Failure::Transient(error)
        }
        "NOAUTH" | "WRONGPASS" => Failure::Fatal(Error::new(ErrorCode::Unauthorized, error)),
        "OOM" => Failure::Fatal(Error::new(ErrorCode::DiskFull, error)),
        _ => {
            Failure::Rejected(error.trim_start_matches("EXECABORT Transaction discarded because of: ").into())
        }
    }
}

/// Returns whether an expiry time is beyond the longest TTL that the HTTP API accepts.
pub fn is_distant(expires_at_ms: u64) -> bool {
    expires_at_ms.saturating_sub(wall_clock_ms()) > MAX_TTL_MS
}

/// Returns the command that makes `name` expire.
fn expire(name: &[u8], expires_at_ms: u64) -> Cmd {
    match is_distant(expires_at_ms) {
        // As a TTL, it could overflow when the node adds the current time.
        true => command("PEXPIREAT", name).arg(expires_at_ms.min(MAX_INTEGER)).take(),
        // A TTL does not depend on the cluster's clock agreeing with this one.
        false => command("PEXPIRE", name).arg(expires_at_ms.saturating_sub(wall_clock_ms()).max(1)).take(),
    }
}

fn weight(item: &Item, key: &[u8]) -> usize {
    // Each item of a stream takes commands of its own, which repeat the key.
    let (elements, commands) = match item {
        Item::Value(_) | Item::Field { .. } | Item::Scored { .. } => (1, 0),
        Item::Entry { fields, .. } => (1 + fields.len() / 16, 1),
        Item::Pending { .. } => (2, 2),
        Item::Group { .. } | Item::Consumer { .. } | Item::StreamState { .. } => (1, 1),
    };
    item.size() + elements * ELEMENT_WEIGHT + commands * key.len()
}

/// Returns an unused name in the same slot and database as `key`. It starts with the name of `key`, so that a token
/// restricted to a key prefix is allowed to write it.
fn staging_name(key: &[u8]) -> Vec<u8> {
    let (stem, target) = (&key[..key.len().min(MAX_KEY_LEN - MAX_STAGING_SUFFIX_LEN)], slot(key));
    let mut number = getrandom::u64().unwrap_or_else(|_| wall_clock_ms());
    loop {
        // Unless the stem has a hash tag, one in 16384 candidates hashes to the target slot.
        let candidate = [stem, format!(".catstore-staging-{number:016x}").as_bytes()].concat();
        if slot(&candidate) == target {
            return split_database(&candidate).1.to_vec();
        }
        number = number.wrapping_add(1);
    }
}

fn command(name: &str, key: &[u8]) -> Cmd {
    cmd(name).arg(key).take()
}

/// Appends the commands that replace a key.
fn replace(key: &SmallKey, commands: &mut Vec<Cmd>) {
    let name = split_database(&key.key).1;
    match &key.contents {
        Contents::String(value) => commands.push(command("SET", name).arg(&value[..]).take()),
        Contents::Collection(key_type, items) => {
            reset(name, *key_type, commands);
            add_items(name, *key_type, items, commands);
        }
    }
    commands.extend(key.expires_at_ms.map(|at| expire(name, at)));
}

/// Appends the commands that make `name` an empty collection. Streams are the only type that can exist while empty.
fn reset(name: &[u8], key_type: KeyType, commands: &mut Vec<Cmd>) {
    commands.push(command("DEL", name));
    if key_type == KeyType::Stream {
        commands.push(placeholder_entry(name, "0-1"));
        remove_placeholders(name, commands);
    }
}

fn parse_stream_id(id: &str) -> Option<(u64, u64)> {
    let (ms, sequence) = id.split_once('-')?;
    ms.parse().ok().zip(sequence.parse().ok())
}

fn placeholder_entry(name: &[u8], id: &str) -> Cmd {
    command("XADD", name).arg(id).arg("").arg("").take()
}

fn remove_placeholders(name: &[u8], commands: &mut Vec<Cmd>) {
    commands.push(command("XTRIM", name).arg("MAXLEN").arg(0).take());
    commands.push(command("XSETID", name).arg("0-0").take());
}

/// Appends the commands that add `items` to the collection `name`.
fn add_items(name: &[u8], key_type: KeyType, items: &[Item], commands: &mut Vec<Cmd>) {
    for run in items.chunk_by(|a, b| std::mem::discriminant(a) == std::mem::discriminant(b)) {
        let mut variadic: Option<Cmd> = None;
        for item in run {
            match item {
                Item::Value(value) => {
                    let add = if key_type == KeyType::List { "RPUSH" } else { "SADD" };
                    variadic.get_or_insert_with(|| command(add, name)).arg(&value.0);
                }
                Item::Field { field, value } => {
                    variadic.get_or_insert_with(|| command("HSET", name)).arg(&field.0).arg(&value.0);
                }
                Item::Scored { member, score } => {
                    variadic.get_or_insert_with(|| command("ZADD", name)).arg(score).arg(&member.0);
                }
                Item::Entry { id, fields } => {
                    let mut add = command("XADD", name).arg(id).take();
                    for (field, value) in fields {
                        add.arg(&field.0).arg(&value.0);
                    }
                    commands.push(add);
                }
                Item::Group { group, last_delivered_id, entries_read } => {
                    let mut create = cmd("XGROUP");
                    create.arg("CREATE").arg(name).arg(&group.0).arg(last_delivered_id);
                    commands.push(
                        create.arg(entries_read.map(|count| ("ENTRIESREAD", count.min(MAX_INTEGER)))).take(),
                    );
                }
                Item::Consumer { group, consumer } => {
                    commands.push(
                        cmd("XGROUP").arg("CREATECONSUMER").arg(name).arg(&group.0).arg(&consumer.0).take(),
                    );
                }
                // Only an existing entry can be claimed, but a pending entry may have been deleted. Pending entries
                // are therefore created from placeholders, while the stream is still empty.
                Item::Pending { group, consumer, id, delivered_at, deliveries } => {
                    let mut claim = command("XCLAIM", name);
                    claim.arg(&group.0).arg(&consumer.0).arg(0).arg(id).arg("TIME").arg(delivered_at);
                    claim.arg("RETRYCOUNT").arg(deliveries.min(&MAX_INTEGER)).arg("FORCE").arg("JUSTID");
                    commands.extend([placeholder_entry(name, id), claim]);
                }
                Item::StreamState { last_id, entries_added, max_deleted_id } => {
                    let mut set = command("XSETID", name);
                    set.arg(last_id).arg("ENTRIESADDED").arg(entries_added.min(&MAX_INTEGER));
                    // The source's last ID may be below its greatest deleted ID, but `XSETID` rejects that
                    // combination.
                    let max_deleted_id =
                        std::cmp::min_by_key(max_deleted_id, last_id, |id| parse_stream_id(id));
                    commands.push(set.arg("MAXDELETEDID").arg(max_deleted_id).take());
                }
            }
        }
        commands.extend(variadic);
        if let [Item::Pending { .. }, ..] = run {
            remove_placeholders(name, commands);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn greatest_deleted_id_does_not_exceed_the_last_id() {
        for (last_id, max_deleted_id, expected) in [("9-0", "10-0", "9-0"), ("10-0", "9-0", "9-0")] {
            let (last_id, max_deleted_id) = (last_id.to_owned(), max_deleted_id.to_owned());
            let (state, mut commands) =
                (Item::StreamState { last_id, entries_added: 1, max_deleted_id }, Vec::new());
            add_items(b"a", KeyType::Stream, &[state], &mut commands);
            assert!(commands[0].get_packed_command().ends_with(format!("\n{expected}\r\n").as_bytes()));
        }
    }

    #[test]
    fn staging_key_shares_the_slot_of_its_key() {
        let late_tag = [&[b'x'; 4090][..], b"{tag}"].concat();
        let in_database = [&database_prefix(3)[..], b"queue"].concat();
        for key in [&b"queue"[..], b"{user}queue", b"a{}b", b"a{b", &late_tag, &in_database] {
            let staging = [database_prefix(split_database(key).0), staging_name(key)].concat();
            assert!(slot(&staging) == slot(key) && staging.len() <= MAX_KEY_LEN);
        }
    }
}
