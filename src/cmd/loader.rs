//! Writes keys of any type into a cluster through the Redis protocol, for `import` and `restore`.
//!
//! A key is replaced atomically, never merged:
//!
//! - Small keys that belong to the same group are written in a single `MULTI`, which is safe to retry.
//! - A larger key is built page by page under a *staging key* in the same slot, and then renamed. The staging
//!   key has a TTL, so it disappears if this process is killed.

use super::options::{ClientArgs, masters_or_default};
use super::redis_connection::{Connection, Pipeline, error_text};
use crate::client::{Client, MAX_KEY_LEN, parse_address};
use crate::cluster::slots::{slot, split_database};
use crate::cluster::view::{ClusterView, Item, KeyType};
use crate::error::{Error, ErrorCode, Result};
use crate::kv::{CHUNK_SIZE, wall_clock_ms};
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
const STAGING_KEY_LOST: &str = "its staging key expired or was deleted";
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
    /// The name of the staging key, once a page has been written.
    staging: Option<Vec<u8>>,
    /// The number of elements that have been written.
    length: u64,
    rejection: Option<String>,
}

impl PendingCollection {
    /// Starts an empty collection that will replace the stored key `key`.
    pub fn new(key: Vec<u8>, key_type: KeyType) -> PendingCollection {
        PendingCollection {
            key,
            key_type,
            items: Vec::new(),
            weight: 0,
            staging: None,
            length: 0,
            rejection: None,
        }
    }

    /// Returns whether the cluster has rejected a page, in which case further items are ignored.
    fn is_rejected(&self) -> bool {
        self.rejection.is_some()
    }

    /// Returns the command that reads the length of the staging key, or `None` if writes to this type are
    /// idempotent.
    fn length_command(&self, staging: &[u8]) -> Option<Cmd> {
        match self.key_type {
            KeyType::List => Some(command("LLEN", staging)),
            KeyType::Stream => Some(command("XLEN", staging)),
            KeyType::String | KeyType::Hash | KeyType::Set | KeyType::SortedSet => None,
        }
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
    /// The addresses of the nodes to connect to. The current connection uses the first address.
    addresses: Vec<String>,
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
        let (database, staging) = (split_database(&key).0, staging_name(&key));
        let mut pending = PendingCollection {
            staging: Some(staging.clone()),
            ..PendingCollection::new(key, KeyType::String)
        };
        for offset in (0..size).step_by(CHUNK_SIZE) {
            let mut piece = vec![0; (size - offset).min(CHUNK_SIZE as u64) as usize];
            let read = value.read_exact(&mut piece);
            read.map_err(|error| Error::new(ErrorCode::Io, "cannot read a large value").cause(error))?;
            let commands = [
                command("EXISTS", &staging),
                command("SETRANGE", &staging).arg(offset).arg(piece).take(),
                command("PEXPIRE", &staging).arg(STAGING_TTL_MS).take(),
            ];
            pending.rejection = match self.execute(database, &commands)? {
                Ok(replies) if offset > 0 && replies[0] == Value::Int(0) => Some(STAGING_KEY_LOST.to_owned()),
                Ok(replies) => replies.iter().find_map(error_text),
                Err(reason) => Some(reason),
            };
            if pending.is_rejected() {
                break;
            }
        }
        self.finish(pending, expires_at_ms)
    }

    /// Adds items to a collection.
    pub fn extend(&mut self, pending: &mut PendingCollection, items: Vec<Item>) -> Result<()> {
        for item in items {
            if pending.weight >= BATCH_WEIGHT {
                self.write_page(pending)?;
            }
            if pending.is_rejected() {
                break;
            }
            pending.weight += weight(&item);
            pending.items.push(item);
        }
        Ok(())
    }

    /// Replaces the key of `pending` with the items that were added.
    pub fn finish(&mut self, mut pending: PendingCollection, expires_at_ms: Option<u64>) -> Result<()> {
        if pending.staging.is_none() {
            let contents = Contents::Collection(pending.key_type, pending.items);
            return self.enqueue(SmallKey { key: pending.key, contents, expires_at_ms }, pending.weight);
        }
        self.write_page(&mut pending)?;
        if !pending.is_rejected() {
            pending.rejection = self.publish(&pending, expires_at_ms)?.err();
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
            let _ = self.attempt(split_database(&pending.key).0, &[command("DEL", staging)]);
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
        let (database, mut commands, mut ends) = (split_database(&first.key).0, Vec::new(), Vec::new());
        for key in keys {
            replace(key, &mut commands);
            ends.push(commands.len());
        }
        let replies = match self.attempt(database, &commands) {
            // Retry the batch unchanged only if it holds a single key. A larger batch may have timed out because of
            // its size, so it is split below.
            Err(Failure::Transient(_)) if keys.len() == 1 => self.execute(database, &commands)?,
            Err(Failure::Transient(reason) | Failure::Rejected(reason)) => Err(reason),
            Err(Failure::Fatal(error)) => return Err(error),
            Ok(replies) => Ok(replies),
        };
        match replies {
            Ok(replies) => {
                let starts = std::iter::once(&0).chain(&ends);
                for (key, (start, end)) in keys.iter().zip(starts.zip(&ends)) {
                    match replies[*start..*end].iter().find_map(error_text) {
                        None => self.written += 1,
                        Some(reason) => self.reject_partial(key, reason)?,
                    }
                }
            }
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

    /// Rejects a key after one of its commands failed. `MULTI` does not roll back the other commands.
    fn reject_partial(&mut self, key: &SmallKey, mut reason: String) -> Result<()> {
        if let Contents::Collection(..) = key.contents {
            let (database, name) = split_database(&key.key);
            reason += match self.execute(database, &[command("DEL", name)])? {
                Ok(_) => "; the key has been removed from catstore",
                Err(_) => "; the key may have been partially written",
            };
        }
        self.rejections.push(Rejection { key: key.key.clone(), reason });
        Ok(())
    }

    /// Moves the buffered items of `pending` to its staging key.
    fn write_page(&mut self, pending: &mut PendingCollection) -> Result<()> {
        let items = std::mem::take(&mut pending.items);
        pending.weight = 0;
        if pending.is_rejected() || items.is_empty() {
            return Ok(());
        }
        let is_first = pending.staging.is_none();
        let staging = pending.staging.get_or_insert_with(|| staging_name(&pending.key)).clone();
        let mut commands = Vec::new();
        match is_first {
            true => reset(&staging, pending.key_type, &mut commands),
            false => commands.push(command("EXISTS", &staging)),
        }
        add_items(&staging, pending.key_type, &items, &mut commands);
        commands.push(command("PEXPIRE", &staging).arg(STAGING_TTL_MS).take());
        let added = items.iter().filter(|item| item.is_element()).count() as u64;
        pending.length += added;

        let (database, deadline) = (split_database(&pending.key).0, Instant::now() + RETRY_TIMEOUT);
        let mut is_retry = false;
        pending.rejection = loop {
            match self.attempt(database, &commands) {
                Ok(replies) if !is_first && replies.first() == Some(&Value::Int(0)) => {
                    break Some(STAGING_KEY_LOST.to_owned());
                }
                Ok(replies) => {
                    let mut errors = replies.iter().filter_map(error_text);
                    break errors.find(|error| !(is_retry && error.starts_with("BUSYGROUP")));
                }
                Err(Failure::Rejected(reason)) => break Some(reason),
                Err(Failure::Fatal(error)) => return Err(error),
                Err(Failure::Transient(reason)) => pause(deadline, &reason)?,
            }
            if added > 0 && self.has_length(pending, &staging)? == Some(true) {
                break None;
            }
            is_retry = true;
        };
        Ok(())
    }

    /// Returns whether the length of the staging key equals the number of elements sent, or `None` if writes to
    /// this type are idempotent and need no check.
    fn has_length(&mut self, pending: &PendingCollection, staging: &[u8]) -> Result<Option<bool>> {
        let Some(length) = pending.length_command(staging) else { return Ok(None) };
        // Including a write ensures that the read is ordered after any earlier attempt that is still in the log.
        let commands = [command("PEXPIRE", staging).arg(STAGING_TTL_MS).take(), length];
        let replies = self.execute(split_database(&pending.key).0, &commands)?;
        Ok(Some(replies.is_ok_and(|replies| replies.last() == Some(&Value::Int(pending.length as i64)))))
    }

    /// Renames the staging key of `pending` to its final name. The inner error is the reason for a rejection.
    fn publish(
        &mut self,
        pending: &PendingCollection,
        expires_at_ms: Option<u64>,
    ) -> Result<Result<(), String>> {
        let ((database, name), staging) =
            (split_database(&pending.key), pending.staging.as_deref().unwrap_or_default());
        if self.has_length(pending, staging)? == Some(false) {
            return Ok(Err("a write was repeated during a failover; try again".to_owned()));
        }
        let set_ttl = match expires_at_ms {
            Some(at) => command("PEXPIRE", staging).arg(remaining_ms(at)).take(),
            None => command("PERSIST", staging),
        };
        let commands = [set_ttl, command("RENAME", staging).arg(name).take()];
        let (deadline, mut is_retry) = (Instant::now() + RETRY_TIMEOUT, false);
        loop {
            match self.attempt(database, &commands) {
                // An earlier attempt already renamed the key.
                Ok(replies) if is_retry && replies.first() == Some(&Value::Int(0)) => return Ok(Ok(())),
                Ok(replies) => return Ok(replies.iter().find_map(error_text).map_or(Ok(()), Err)),
                Err(Failure::Rejected(reason)) => return Ok(Err(reason)),
                Err(Failure::Fatal(error)) => return Err(error),
                Err(Failure::Transient(reason)) => pause(deadline, &reason)?,
            }
            is_retry = true;
        }
    }

    /// Runs an idempotent transaction, with retries. The inner error is the reason for a rejection.
    fn execute(&mut self, database: u8, commands: &[Cmd]) -> Result<Result<Vec<Value>, String>> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        loop {
            match self.attempt(database, commands) {
                Ok(replies) => return Ok(Ok(replies)),
                Err(Failure::Rejected(reason)) => return Ok(Err(reason)),
                Err(Failure::Fatal(error)) => return Err(error),
                Err(Failure::Transient(reason)) => pause(deadline, &reason)?,
            }
        }
    }

    /// Sends `commands` as one transaction, and returns one reply for each.
    fn attempt(&mut self, database: u8, commands: &[Cmd]) -> Result<Vec<Value>, Failure> {
        let mut connection = self.connection.take().map_or_else(|| self.connect(), Ok)?;
        let mut pipeline = Pipeline::default();
        pipeline.push(cmd("SELECT").arg(database));
        pipeline.push(&cmd("MULTI"));
        commands.iter().for_each(|command| pipeline.push(command));
        pipeline.push(&cmd("EXEC"));
        let io_failure =
            |error: std::io::Error| Failure::Transient(format!("the connection failed: {error}"));
        connection.send(&pipeline).map_err(io_failure)?;
        let (mut first_error, mut last) = (None, Value::Nil);
        for _ in 0..pipeline.commands() {
            last = connection.receive().map_err(io_failure)?;
            first_error = first_error.or_else(|| error_text(&last));
        }
        self.connection = Some(connection);
        match (first_error, last) {
            (Some(error), _) => Err(classify(error)),
            (None, Value::Array(replies)) if replies.len() == commands.len() => Ok(replies),
            _ => Err(Failure::Fatal(Error::new(
                ErrorCode::UnknownOutcome,
                "the cluster sent an unexpected reply",
            ))),
        }
    }

    /// Connects to the next node.
    fn connect(&mut self) -> Result<Connection, Failure> {
        self.addresses.rotate_left(1);
        let address = &self.addresses[0];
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
        _ => Failure::Rejected(error),
    }
}

/// Waits before a retry, or fails if `deadline` has passed.
fn pause(deadline: Instant, reason: &str) -> Result<()> {
    if Instant::now() > deadline {
        return Err(Error::new(ErrorCode::Unreachable, format!("cannot write to the cluster: {reason}")));
    }
    std::thread::sleep(RETRY_DELAY);
    Ok(())
}

/// Converts an expiry time to a TTL in milliseconds. The result is at least 1, so that the existing key is replaced
/// even if the new one has already expired.
fn remaining_ms(expires_at_ms: u64) -> u64 {
    expires_at_ms.saturating_sub(wall_clock_ms()).max(1)
}

fn weight(item: &Item) -> usize {
    let elements = match item {
        Item::Entry { fields, .. } => 1 + fields.len() / 16,
        Item::Pending { .. } => 2,
        _ => 1,
    };
    item.size() + elements * ELEMENT_WEIGHT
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
    let (name, ttl_ms) = (split_database(&key.key).1, key.expires_at_ms.map(remaining_ms));
    match &key.contents {
        Contents::String(value) => {
            commands.push(command("SET", name).arg(&value[..]).arg(ttl_ms.map(|ttl| ("PX", ttl))).take());
        }
        Contents::Collection(key_type, items) => {
            reset(name, *key_type, commands);
            add_items(name, *key_type, items, commands);
            commands.extend(ttl_ms.map(|ttl| command("PEXPIRE", name).arg(ttl).take()));
        }
    }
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
                    commands.push(create.arg(entries_read.map(|count| ("ENTRIESREAD", count))).take());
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
                    claim.arg("RETRYCOUNT").arg(deliveries).arg("FORCE").arg("JUSTID");
                    commands.extend([placeholder_entry(name, id), claim]);
                }
                Item::StreamState { last_id, entries_added, max_deleted_id } => {
                    let mut set = command("XSETID", name);
                    set.arg(last_id).arg("ENTRIESADDED").arg(entries_added);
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
    use crate::cluster::slots::database_prefix;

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
