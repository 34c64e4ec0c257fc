//! `DUMP` and `RESTORE`.

use super::cursor::{Fragment, ValueCursor};
use super::export::key_type;
use super::items::{self, Element};
use super::ttl::Expiry;
use crate::api::KeyType;
use crate::encoding::codec::Blob;
use crate::error::{Error, ErrorCode};
use crate::kv::model::entry::Change;
use crate::kv::model::{CommandError, Failure, Key, NotifyFlags, Reply, malformed};
use crate::kv::rdb::{self, DecodeError, Dialect, Encoder, Part};
use crate::kv::txn::strings::blocks::visible_meta;
use crate::kv::txn::{Budget, Txn, store_plain};
use serde::{Deserialize, Serialize};
use std::io::{self, BufReader, Cursor, Read};

/// Items are written in steps of this size.
const STEP_BYTES: usize = 2 << 20;

const BAD_FORMAT: CommandError = CommandError::new("ERR Bad data format");

/// The arguments of `RESTORE`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Restore {
    pub key: Key,
    /// What `DUMP` has returned.
    pub payload: Blob,
    /// As in Redis, an invalid TTL is reported only if the key may be written.
    pub expiry: Result<Option<Expiry>, CommandError>,
    /// Whether an existing key is overwritten.
    pub replace: bool,
}

impl From<DecodeError> for Failure {
    fn from(_: DecodeError) -> Failure {
        BAD_FORMAT.into()
    }
}

pub(super) fn dump(txn: &mut Txn<'_>, key: &Key) -> Result<Reply, Failure> {
    let entry = txn.lookup(key)?;
    let Some(meta) = visible_meta(txn, &entry)? else { return Ok(Reply::Nil) };
    let key_type = key_type(meta.value_type);
    let length = meta.collection.map_or(meta.size, |rows| rows.length);
    // A stream is in the spool and in the payload at the same time.
    txn.charge_reply(meta.size * if key_type == KeyType::Stream { 2 } else { 1 })?;
    let value_type = rdb::type_of(key_type, meta.field_expiry.map(|_| Dialect::Redis));
    let mut encoder = Encoder::new(Cursor::new(Vec::new()));
    let mut payload = vec![value_type];
    encoder.begin(&mut payload, value_type, length).map_err(|_| malformed())?;
    let mut next = Some(ValueCursor::default());
    while let Some(cursor) = next {
        let (fragment, following) = cursor.read(txn, &entry)?;
        next = following;
        match fragment {
            Fragment::Bytes(bytes) => payload.extend_from_slice(&bytes),
            Fragment::Items(items) => {
                for Element(item) in items {
                    encoder.push(&mut payload, item, txn.wall_clock()).map_err(|_| malformed())?;
                }
            }
        }
    }
    rdb::seal_payload(&mut payload);
    Ok(Reply::Bytes(payload.into()))
}

impl Restore {
    pub(super) fn execute(&self, txn: &mut Txn<'_>) -> Result<Reply, Failure> {
        const DAMAGED: CommandError = CommandError::new("ERR DUMP payload version or checksum are wrong");
        let entry = txn.lookup(&self.key)?;
        if entry.exists() && !self.replace {
            return Err(CommandError::new("BUSYKEY Target key name already exists.").into());
        }
        let expires = self.expiry.clone()?.map(|expiry| expiry.resolve(txn));
        // This also pays for the spool, which is not much larger than the payload.
        txn.check_work(self.payload.len() as u64)?;
        let (body, version) = rdb::verify_payload(&self.payload).ok_or(DAMAGED)?;
        txn.without_notifications(|txn| {
            txn.delete(&entry, Change::Delete)?;
            let mut input = BufReader::new(Metered { bytes: body, budget: txn.budget, failure: None });
            let loaded = self.load(txn, &mut input, version);
            input.into_inner().failure.map_or(loaded, Err)?;
            let entry = txn.lookup(&self.key)?;
            expires.map_or(Ok(()), |time| txn.set_expiry(&entry, Some(time)))
        })?;
        match (txn.lookup(&self.key)?.exists(), entry.exists()) {
            (true, _) => txn.notify(NotifyFlags::GENERIC, "restore", &self.key),
            (false, true) => txn.notify(NotifyFlags::GENERIC, "del", &self.key),
            (false, false) => Ok(()),
        }?;
        Ok(Reply::Ok)
    }

    fn load(&self, txn: &mut Txn<'_>, body: impl Read, version: u16) -> Result<(), Failure> {
        let mut key_type = KeyType::String;
        let mut string = Vec::new();
        let mut step = Vec::new();
        let mut step_bytes = 0;
        let add = |txn: &mut Txn<'_>, key_type, step| {
            if items::add(txn, &self.key, key_type, step)? { Ok(()) } else { Err(Failure::from(BAD_FORMAT)) }
        };
        // The payload may be compressed, so an item can be much larger than it.
        let max_item_bytes = txn.budget.limits().reply_bytes as usize;
        rdb::read_payload(body, version, max_item_bytes, &mut Cursor::new(Vec::new()), &mut |part| {
            match part {
                Part::Begin(found) => key_type = found,
                Part::Bytes(bytes) => {
                    txn.check_work((string.len() + bytes.len()) as u64)?;
                    string.extend(bytes);
                }
                Part::Item(item) => {
                    txn.budget.charge_work(item.size() as u64)?;
                    step_bytes += item.size();
                    if step_bytes >= STEP_BYTES && !step.is_empty() {
                        step_bytes = item.size();
                        add(txn, key_type, std::mem::take(&mut step))?;
                    }
                    step.push(item);
                }
                Part::Unsupported(reason) => {
                    let detail = format!("the value cannot be restored: {reason}");
                    return Err(Error::new(ErrorCode::BadRequest, detail).into());
                }
                Part::TooLarge => return Err(txn.budget.too_much_memory()),
                Part::Omitted(_) => {}
            }
            Ok(())
        })?;
        if key_type == KeyType::String {
            let entry = txn.lookup(&self.key)?;
            return store_plain(txn, &entry, string.into(), None);
        }
        if step.is_empty() {
            return Err(BAD_FORMAT.into());
        }
        add(txn, key_type, step)
    }
}

/// Charges for a payload as it is read, because decoding can take long without yielding an item.
struct Metered<'a> {
    bytes: &'a [u8],
    budget: &'a Budget<'a>,
    failure: Option<Failure>,
}

impl Read for Metered<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.bytes.read(buffer)?;
        self.failure = self.budget.charge_work(count as u64).and_then(|()| self.budget.check_time()).err();
        if self.failure.is_some() { Err(io::ErrorKind::Other.into()) } else { Ok(count) }
    }
}
