//! Writes keys of any type and size into a cluster. A key is replaced completely or not at all.
//!
//! - Small keys that belong to the same group share a [load](crate::kv::dump::load), which is one transaction.
//!   They are sent in the background, and not in the order of the source.
//! - A larger key is built under a *staging key* in the same slot, and then renamed. The staging key has a TTL, so it
//!   disappears if this process is killed.
//!
//! To keep existing keys, the load that creates a key requires it to be absent. That alone is correct, but a single
//! existing key fails a whole load, so after the first such key the others are *probed*, and left out if they exist.
//!
//! Every load has a request ID, so the client library can retry it without applying it twice.

mod window;

use self::window::{Delivery, Window};
use super::requests::{begin_writing, encode, probe};
use super::temp_file::cannot_keep;
use crate::api::slots::{slot, split_database, stored_key};
use crate::api::{Item, JsonBytes, KeyType};
use crate::backoff::Backoff;
use crate::client::{Client, MAX_KEY_LEN, MAX_TIMEOUT, PutOptions};
use crate::clock::wall_clock_ms;
use crate::encoding::codec::Blob;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::dump::KeyInfo;
use crate::kv::dump::load::LoadStep;
use crate::kv::types::cursor::Fragment;
use crate::kv::types::items::Element;
use crate::kv::{Expiry, STAGING_INFIX, glob, is_staging_key};
use crate::store::record::CHUNK_SIZE;
use std::io::{self, Read as _, Seek as _, Write as _};
use std::sync::LazyLock;
use std::time::Duration;
use tempfile::SpooledTempFile;

/// A load is sent once its weight reaches this threshold. The weight of an element is its size in bytes plus
/// [`ELEMENT_WEIGHT`], which limits a load to about 1,000 elements.
pub(super) const LOAD_WEIGHT: usize = 1 << 20;
pub(super) const ELEMENT_WEIGHT: usize = 1 << 10;
/// Room for the tags and lengths of a step, so that encoding it allocates once.
const FRAMING_BYTES: usize = 16;
/// Without a temporary directory, as in a read-only container, strings up to Redis's limit are kept in memory.
const MAX_UNSPOOLED_BYTES: usize = 512 << 20;
/// How long a write waits for a full disk. A bulk load can outrun garbage collection, which returns the
/// space of the log, and of an earlier attempt, within seconds.
const SPACE_TIMEOUT: Duration = Duration::from_secs(30);
/// The TTL of a staging key, which is renewed on every write.
const STAGING_TTL: Duration = Duration::from_secs(15 * 60);
// Otherwise a staging key could expire while a write to it is being retried. The last attempt of a patient load can
// begin at the end of its patience.
const _: () = assert!(STAGING_TTL.as_millis() > 2 * MAX_TIMEOUT.as_millis() + SPACE_TIMEOUT.as_millis());
/// A staging key starts with this much of its key. The search for one in the same slot hashes thousands of candidates.
const MAX_STAGING_STEM_LEN: usize = 256;

/// Why a key is left as it was.
pub(super) enum Omission {
    /// Its guard does not hold, or it exists and [`Loader::if_absent`] is set.
    ConditionFailed,
    Rejected(String),
}

/// A key that was not written, and why.
#[derive(Debug)]
pub struct Rejection {
    /// The key in its stored form.
    pub key: Vec<u8>,
    pub reason: String,
}

/// A value that is being written. Pass it to [`Loader::finish`] or [`Loader::abandon`].
pub struct Incoming {
    info: KeyInfo,
    /// The last fragment of a string. Most strings have no other.
    last_bytes: Blob,
    /// The earlier bytes of a string. How they are written depends on their number.
    string: SpooledTempFile,
    /// The encoded steps that have not been sent yet, and their weight.
    steps: Vec<u8>,
    weight: usize,
    /// The staging key, once it has been created.
    staging: Option<Vec<u8>>,
    /// Once this is set, further fragments are ignored.
    omission: Option<Omission>,
    rejects_repeats: bool,
    /// A field that keeps the staging key of a hash in existence, even if all of its real fields expire.
    placeholder: Option<Vec<u8>>,
}

impl Incoming {
    pub fn new(info: KeyInfo) -> Incoming {
        static HAS_TEMP_DIR: LazyLock<bool> = LazyLock::new(|| tempfile::tempfile().is_ok());
        let string = tempfile::spooled_tempfile(if *HAS_TEMP_DIR { CHUNK_SIZE } else { MAX_UNSPOOLED_BYTES });
        let omission = (split_database(&info.key).1.len() > MAX_KEY_LEN)
            .then(|| Omission::Rejected(format!("the key is longer than {MAX_KEY_LEN} bytes")));
        Incoming {
            info,
            last_bytes: Blob::default(),
            string,
            steps: Vec::new(),
            weight: 0,
            staging: None,
            omission,
            rejects_repeats: false,
            placeholder: None,
        }
    }

    /// Like [`Incoming::new`], but the value is rejected if it repeats a field or a member.
    pub fn from_snapshot(info: KeyInfo) -> Incoming {
        Incoming { rejects_repeats: info.key_type != KeyType::String, ..Incoming::new(info) }
    }

    fn push(&mut self, step: &LoadStep, weight: usize) {
        encode(step, &mut self.steps);
        self.weight += weight;
    }

    pub(super) fn is_staged(&self) -> bool {
        self.staging.is_some()
    }

    /// Returns the weight of the unsent steps.
    pub(super) fn weight(&self) -> usize {
        self.weight
    }

    /// Returns the load that replaces the key, once the value is [complete](Loader::complete).
    pub(super) fn take_last_load(&mut self, expires_at_ms: Option<u64>) -> Vec<u8> {
        let key = self.info.key.clone();
        let staging = self.staging.clone();
        let mut load = self.take_load(staging.as_ref().unwrap_or(&key));
        if staging.is_some() {
            encode(&LoadStep::RenameTo(key.into()), &mut load);
        }
        if staging.is_some() || expires_at_ms.is_some() {
            encode(&expire(expires_at_ms), &mut load);
        }
        if let Some(field) = self.placeholder.take() {
            encode(&LoadStep::RemoveElement(field.into()), &mut load);
        }
        load
    }

    /// Returns a load that applies the unsent steps to `key`.
    fn take_load(&mut self, key: &[u8]) -> Vec<u8> {
        let select = if self.staging.is_some() { LoadStep::Extend } else { LoadStep::Replace };
        let mut load = Vec::with_capacity(key.len() + self.steps.len() + FRAMING_BYTES);
        encode(&select(key.to_vec().into(), self.info.key_type), &mut load);
        if self.rejects_repeats {
            encode(&LoadStep::RejectRepeats, &mut load);
        }
        load.append(&mut self.steps);
        self.weight = 0;
        load
    }
}

/// Writes keys to a cluster.
///
/// The methods fail only if loading cannot continue. Problems with individual keys are collected in
/// [`Loader::rejections`].
pub struct Loader<'a> {
    pub(super) client: &'a Client,
    /// The size of the largest item that the cluster accepts. Sending a larger one would look like an outage.
    pub max_item_bytes: usize,
    /// The encoded step that claims a lock, or nothing.
    claim: Vec<u8>,
    /// The step that fails a load once another restore has begun, if the cluster awaits one.
    pub fence: Option<Box<LoadStep>>,
    /// The small keys that wait for the end of `delivery`.
    window: Window,
    delivery: Option<Delivery>,
    /// The number of keys that are known to have been written. All counts are complete after [`Loader::flush`].
    pub written: u64,
    /// Whether keys that exist are kept instead of replaced.
    pub if_absent: bool,
    /// The number of keys that were kept for that reason.
    pub existing: u64,
    /// The keys that could not be written. The caller removes those that it has reported.
    pub rejections: Vec<Rejection>,
}

impl<'a> Loader<'a> {
    /// Creates a loader, after checking that the client's token may write. `purpose` goes into a node's audit log, so
    /// it must hold no secret.
    pub fn new(client: &'a Client, purpose: &str) -> Result<Loader<'a>> {
        Ok(Loader::with_claim(client, begin_writing(client, purpose)?, Vec::new()))
    }

    /// Creates a loader whose loads begin with `claim`. Its expiry times are on the cluster's clock.
    pub fn under_lock(client: &'a Client, max_item_bytes: usize, claim: LoadStep) -> Loader<'a> {
        let mut encoded = Vec::new();
        encode(&claim, &mut encoded);
        Loader::with_claim(client, max_item_bytes, encoded)
    }

    /// Returns a loader with the same limit and claim.
    pub(super) fn sibling(&self) -> Loader<'a> {
        Loader::with_claim(self.client, self.max_item_bytes, self.claim.clone())
    }

    fn with_claim(client: &'a Client, max_item_bytes: usize, claim: Vec<u8>) -> Loader<'a> {
        Loader {
            client,
            max_item_bytes,
            claim,
            fence: None,
            window: Window::default(),
            delivery: None,
            written: 0,
            if_absent: false,
            existing: 0,
            rejections: Vec::new(),
        }
    }

    /// Adds the next fragment to a value.
    pub fn write(&mut self, value: &mut Incoming, fragment: Fragment) -> Result<()> {
        let items = match fragment {
            Fragment::Bytes(bytes) => {
                let earlier = std::mem::replace(&mut value.last_bytes, bytes);
                return value.string.write_all(&earlier).map_err(spool_error);
            }
            Fragment::Items(items) => items,
        };
        for Element(item) in items {
            // A large item has a load of its own.
            let weight = weight(&item, &value.info.key);
            if value.weight > 0 && value.weight + weight > LOAD_WEIGHT {
                self.stage(value)?;
            }
            if value.omission.is_none() {
                value.omission = self.check_size(item.size());
            }
            if value.omission.is_some() {
                break;
            }
            value.push(&LoadStep::Item(Element(item)), weight);
        }
        Ok(())
    }

    /// Rejects an item of `bytes` if the cluster would.
    pub(super) fn check_size(&self, bytes: usize) -> Option<Omission> {
        (bytes > self.max_item_bytes).then(|| {
            Omission::Rejected(format!(
                "one of its elements takes {bytes} bytes, which is too large for the --max-transaction-size of the \
                 cluster, or for this token"
            ))
        })
    }

    /// Sends all but the last load of `value`. Returns the reason if its key must be left as it is.
    pub(super) fn complete(&mut self, value: &mut Incoming) -> Result<Option<Omission>> {
        if value.info.key_type == KeyType::String && value.omission.is_none() {
            self.write_string(value)?;
        }
        // Writing it would only delete the existing key.
        if !value.is_staged() && value.steps.is_empty() {
            value.omission.get_or_insert(Omission::Rejected("it has no elements".to_owned()));
        }
        Ok(value.omission.take())
    }

    /// Replaces the key of `value` with the fragments that were added.
    pub fn finish(&mut self, mut value: Incoming, expires_at_ms: Option<u64>) -> Result<()> {
        let key = value.info.key.clone();
        let mut omitted = self.complete(&mut value)?;
        if omitted.is_none() {
            if !value.is_staged() {
                let weight = value.weight;
                self.window.push(&key, &value.take_load(&key), weight, expires_at_ms);
                let is_idle = self.delivery.as_ref().is_none_or(Delivery::is_finished);
                if is_idle && self.window.fills_a_load() || self.window.is_full() {
                    self.send_window()?;
                }
                return Ok(());
            }
            // An earlier value of the same key must not be written later.
            if self.delivery.is_some() || self.window.has(&key) {
                self.flush()?;
            }
            let sender = self.sender()?;
            let mut load = value.take_last_load(expires_at_ms);
            sender.guard(&key, &mut load);
            omitted = omission(sender.send(&key, &load))?;
        }
        match omitted {
            None => self.written += 1,
            Some(omission) => {
                self.omit(key, omission);
                self.abandon(value);
            }
        }
        Ok(())
    }

    /// Discards `value` and leaves its key as it was.
    pub fn abandon(&self, value: Incoming) {
        // Errors are ignored, because the staging key will expire anyway.
        let _ = value.staging.map(|staging| self.client.database(0)?.delete(staging));
    }

    /// Deletes the staging keys of `key`, including those that a killed process has left. Errors are ignored,
    /// because those keys will expire anyway.
    pub(super) fn remove_staging_keys(&self, key: &[u8]) {
        let prefix = staging_prefix(key);
        let (database, prefix) = split_database(&prefix);
        let Ok(client) = self.client.database(database) else { return };
        for listed in client.scan(prefix).map_while(Result::ok) {
            if is_staging_key(&listed.key.0) {
                let _ = client.delete(&listed.key.0);
            }
        }
    }

    /// Writes all buffered keys.
    pub fn flush(&mut self) -> Result<()> {
        self.send_window()?;
        self.await_delivery()
    }

    /// Turns the bytes of a string into a step if they are few, and otherwise writes them to the staging key.
    fn write_string(&mut self, value: &mut Incoming) -> Result<()> {
        let content_type = std::mem::take(&mut value.info.content_type);
        let last_bytes = std::mem::take(&mut value.last_bytes);
        let spooled = value.string.stream_position().map_err(spool_error)?;
        let length = spooled + last_bytes.len() as u64;
        if spooled == 0 && length <= CHUNK_SIZE as u64 {
            value.steps.reserve(last_bytes.len() + FRAMING_BYTES);
            value.push(&LoadStep::String { value: last_bytes, content_type }, length as usize);
            return Ok(());
        }
        value.string.write_all(&last_bytes).map_err(spool_error)?;
        value.string.rewind().map_err(spool_error)?;
        let next_chunk = |value: &mut Incoming| {
            let mut bytes = Vec::new();
            let read = (&mut value.string).take(CHUNK_SIZE as u64).read_to_end(&mut bytes);
            read.map(|_| bytes.into()).map_err(spool_error)
        };
        if length <= CHUNK_SIZE as u64 {
            let step = LoadStep::String { value: next_chunk(value)?, content_type };
            value.push(&step, length as usize);
        } else if let (true, Ok(length)) = (value.info.is_block_string, u32::try_from(length)) {
            for offset in (0..length).step_by(CHUNK_SIZE) {
                let step = LoadStep::Blocks { offset, bytes: next_chunk(value)? };
                value.push(&step, CHUNK_SIZE);
                self.stage(value)?;
            }
        } else {
            self.probe_large(value)?;
            if value.omission.is_some() {
                return Ok(());
            }
            let staging = value.staging.insert(staging_key(&value.info.key));
            // The TTL starts when the upload completes.
            let options = PutOptions {
                content_type: Some(content_type),
                ttl: Some(STAGING_TTL),
                ..PutOptions::default()
            };
            // The key is in its stored form, even if the client has started in the database of its token.
            let client = self.client.database(0)?;
            let result = await_space(|| {
                value.string.rewind().map_err(spool_error)?;
                client.put_file(&staging, &mut value.string, options.clone())
            });
            value.omission = omission(result)?;
        }
        Ok(())
    }

    /// Applies the unsent steps of `value` to its staging key.
    fn stage(&mut self, value: &mut Incoming) -> Result<()> {
        self.probe_large(value)?;
        if value.omission.is_some() {
            value.steps = Vec::new();
            value.weight = 0;
            return Ok(());
        }
        let staging = value.staging.clone().unwrap_or_else(|| staging_key(&value.info.key));
        if value.info.key_type == KeyType::Hash && value.placeholder.is_none() {
            let field = JsonBytes(value.placeholder.insert(staging.clone()).clone());
            value.push(
                &LoadStep::Item(Element(Item::Field {
                    field,
                    value: JsonBytes::default(),
                    expires_at_ms: None,
                })),
                0,
            );
        }
        let mut load = value.take_load(&staging);
        encode(&LoadStep::Expire(Some(Expiry::In(STAGING_TTL.as_millis() as i64))), &mut load);
        value.omission = omission(self.sender()?.send(&staging, &load))?;
        value.staging = Some(staging);
        Ok(())
    }

    /// Avoids creating a staging key for a value whose key exists and is to be kept.
    fn probe_large(&self, value: &mut Incoming) -> Result<()> {
        if self.if_absent && value.staging.is_none() && value.omission.is_none() {
            value.omission = match probe(self.client, &[&value.info.key]) {
                Ok(exists) => (exists == [true]).then_some(Omission::ConditionFailed),
                Err(error) => omission(Err(error))?,
            };
        }
        Ok(())
    }

    /// Starts to send the window after the previous one. If that has failed, the window is discarded.
    fn send_window(&mut self) -> Result<()> {
        let window = std::mem::take(&mut self.window);
        self.await_delivery()?;
        if !window.is_empty() {
            self.delivery = Some(Delivery::start(window, self.sender()?)?);
        }
        Ok(())
    }

    fn await_delivery(&mut self) -> Result<()> {
        let Some(delivery) = self.delivery.take() else { return Ok(()) };
        let tally = delivery.wait();
        self.written += tally.written;
        self.existing += tally.existing;
        self.rejections.extend(tally.rejections);
        tally.error.map_or(Ok(()), Err)
    }

    fn sender(&self) -> Result<Sender> {
        let mut first_steps = self.claim.clone();
        if let Some(fence) = &self.fence {
            encode(fence, &mut first_steps);
        }
        Ok(Sender {
            client: self.client.database(self.client.database_number())?,
            first_steps,
            if_absent: self.if_absent,
            has_kept_keys: self.existing > 0,
        })
    }

    fn omit(&mut self, key: Vec<u8>, omission: Omission) {
        match omission {
            Omission::ConditionFailed => self.existing += 1,
            Omission::Rejected(reason) => self.rejections.push(Rejection { key, reason }),
        }
    }
}

/// The settings of a [`Loader`], with which any thread can send its loads.
struct Sender {
    client: Client,
    /// The encoded claim and fence.
    first_steps: Vec<u8>,
    if_absent: bool,
    /// Whether an earlier key was found to exist.
    has_kept_keys: bool,
}

impl Sender {
    /// Makes `load` fail if `key` exists and is to be kept.
    fn guard(&self, key: &[u8], load: &mut Vec<u8>) {
        if self.if_absent {
            encode(&LoadStep::RequireAbsent(key.to_vec().into()), load);
        }
    }

    fn send(&self, key: &[u8], load: &[u8]) -> Result<()> {
        let load = if self.first_steps.is_empty() { load } else { &[&self.first_steps, load].concat() };
        await_space(|| self.client.load_patiently(key, load))
    }
}

/// Returns the step that ends a key at a time, or never. A TTL would grow by every delay of its load.
pub(super) fn expire(expires_at_ms: Option<u64>) -> LoadStep {
    LoadStep::Expire(expires_at_ms.map(|at| Expiry::At(at.try_into().unwrap_or(i64::MAX))))
}

/// Returns the stored form of a key from Redis, or why it cannot be stored.
pub fn redis_key(database: u8, name: &[u8]) -> Result<Vec<u8>, String> {
    let key = stored_key(database, name);
    if name.len() > MAX_KEY_LEN {
        Err(format!("keys must be at most {MAX_KEY_LEN} bytes long"))
    } else if split_database(&key) != (database, name) {
        Err("it starts with a prefix that is reserved for other databases".to_owned())
    } else {
        Ok(key)
    }
}

/// Returns whether the name of a key matches a glob-style pattern. Without a pattern, every name does.
pub fn matches_pattern(pattern: Option<&[u8]>, name: &[u8]) -> bool {
    const MAX_STEPS: u64 = 16 << 20;
    pattern.is_none_or(|pattern| glob::limited_to(MAX_STEPS).matches(pattern, name).unwrap_or(false))
}

/// Repeats a write that a full disk has rejected, for up to [`SPACE_TIMEOUT`]. Such a write had no effect.
pub(super) fn await_space<T>(write: impl FnMut() -> Result<T>) -> Result<()> {
    let is_full = |error: &Error| error.code() == ErrorCode::DiskFull;
    Backoff::up_to(Duration::from_secs(1)).within(SPACE_TIMEOUT).retry(is_full, write).map(drop)
}

/// Returns the reason if a write had no effect, and fails if other writes would fail too.
pub(super) fn omission(result: Result<()>) -> Result<Option<Omission>> {
    let Err(error) = result else { return Ok(None) };
    if error.is_transient() {
        return Err(error);
    }
    match error.code() {
        ErrorCode::Unauthorized
        | ErrorCode::DiskFull
        | ErrorCode::DatabaseFull
        | ErrorCode::Io
        | ErrorCode::Locked => Err(error),
        ErrorCode::ConditionFailed => Ok(Some(Omission::ConditionFailed)),
        ErrorCode::ValueTooLarge | ErrorCode::Forbidden => Ok(Some(Omission::Rejected(error.to_string()))),
        // Other hints are advice on the request, which the user did not write.
        _ => Ok(Some(Omission::Rejected(error.summary()))),
    }
}

fn weight(item: &Item, key: &[u8]) -> usize {
    // Each item of a stream takes commands of its own, which repeat the key.
    let (elements, commands) = match item {
        Item::Value(_) | Item::Field { .. } | Item::Scored { .. } => (1, 0),
        Item::Pending { .. } => (2, 2),
        Item::Entry { .. } | Item::Group { .. } | Item::Consumer { .. } | Item::StreamState { .. } => (1, 1),
    };
    item.size() + elements * ELEMENT_WEIGHT + commands * key.len()
}

/// Returns an unused key in the same slot and database as `key`. It starts like `key`.
fn staging_key(key: &[u8]) -> Vec<u8> {
    let prefix = staging_prefix(key);
    let target = slot(key);
    let mut number = getrandom::u64().unwrap_or_else(|_| wall_clock_ms());
    loop {
        // Unless the prefix has a hash tag, one in 16384 candidates hashes to the target slot.
        let candidate = [&prefix[..], format!("{number:016x}").as_bytes()].concat();
        if slot(&candidate) == target {
            return candidate;
        }
        number = number.wrapping_add(1);
    }
}

fn staging_prefix(key: &[u8]) -> Vec<u8> {
    [&key[..key.len().min(MAX_STAGING_STEM_LEN)], STAGING_INFIX.as_bytes()].concat()
}

fn spool_error(error: io::Error) -> Error {
    cannot_keep("a large value", error)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::slots::database_prefix;

    #[test]
    fn staging_key_shares_the_slot_and_the_database_of_its_key() {
        let late_tag = [&[b'x'; MAX_KEY_LEN - 5][..], b"{tag}"].concat();
        let in_database = [&database_prefix(3)[..], b"queue"].concat();
        for key in [&b"queue"[..], b"{user}queue", b"a{}b", b"a{b", &late_tag, &in_database] {
            let staging = staging_key(key);
            assert!(slot(&staging) == slot(key) && staging.len() <= MAX_KEY_LEN);
            assert_eq!(split_database(&staging).0, split_database(key).0);
        }
    }
}
