//! A group with one member and no log.

use crate::access::Caller;
use crate::api::slots::{SlotTable, slot};
use crate::error::{Error, ErrorCode, Result};
use crate::kv::chunks::Upload;
use crate::kv::eval::{Keyspace, Request, Stop, Transaction, initial_rows};
use crate::kv::migration::steps::Step;
use crate::kv::model::{Key, Outcome, Reply};
use crate::kv::txn::{Config, Published};
use crate::kv::types::internal::InternalCommand;
use crate::kv::types::key::KeyCommand;
use crate::kv::types::string::{Set, StringCommand};
use crate::kv::types::ttl::Ttl;
use crate::replica::{BatchContext, DiskAdmission, Effort, Evaluator as _, GroupTime, StateMachine as _};
use crate::store::doubles::empty_value_log;
use crate::store::keys;
use crate::store::log::Position;
use crate::store::record::{self, ChunkLayout};
use crate::store::state::{State, View, Visitor, WriteBatch};
use crate::store::value_log::ValueLog;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::iter::successors;
use std::sync::Arc;

pub type RowMap = BTreeMap<Vec<u8>, Vec<u8>>;

pub fn stored_key(key: &[u8]) -> Key {
    Key::from_stored(key.to_vec().into()).unwrap()
}

pub fn put(key: &[u8], value: &[u8], ttl_ms: Option<u64>) -> Transaction {
    let set = Set { ttl: Ttl::from_millis(ttl_ms), ..Set::new(stored_key(key), value.to_vec().into()) };
    Transaction::single(StringCommand::Set(set))
}

pub fn delete(key: &[u8]) -> Transaction {
    Transaction::single(KeyCommand::Delete(vec![stored_key(key)]))
}

/// A state that tests can edit and copy. It serves as its own view, because nothing writes during a read.
#[derive(Default)]
pub struct Rows(pub Mutex<RowMap>);

impl Rows {
    fn range(&self, from: &[u8], to: &[u8]) -> RowMap {
        self.0
            .lock()
            .range(from.to_vec()..to.to_vec())
            .map(|(row, value)| (row.clone(), value.clone()))
            .collect()
    }
}

impl View for Rows {
    fn get(&self, row: &[u8]) -> Result<Option<Vec<u8>>> {
        Ok(self.0.lock().get(row).cloned())
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        // The visitor may read, so the lock is released for each row.
        let first_from = |start: Vec<u8>| {
            self.0.lock().range(start..to.to_vec()).next().map(|(row, value)| (row.clone(), value.clone()))
        };
        let mut rows = successors(first_from(from.to_vec()), |(row, _)| first_from([row, &[0][..]].concat()));
        let _ = rows.try_for_each(|(row, value)| visit(&row, &value));
        Ok(())
    }

    fn value_log(&self) -> &Arc<ValueLog> {
        empty_value_log()
    }
}

impl State for Rows {
    fn get(&self, row: &[u8]) -> Result<Option<Vec<u8>>> {
        View::get(self, row)
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        View::scan(self, from, to, visit)
    }

    fn write(&self, batch: &WriteBatch) -> Result<()> {
        let mut rows = self.0.lock();
        for (row, value) in &batch.changes {
            match value {
                Some(value) => rows.insert(row.clone(), value.clone()),
                None => rows.remove(row),
            };
        }
        Ok(())
    }

    fn flush(&self) -> Result<()> {
        Ok(())
    }

    fn view(&self) -> Result<Arc<dyn View>> {
        Ok(Arc::new(Rows(Mutex::new(self.0.lock().clone()))))
    }

    fn failure(&self) -> Option<Error> {
        None
    }

    fn value_log(&self) -> &Arc<ValueLog> {
        empty_value_log()
    }
}

pub struct Group {
    pub rows: Rows,
    machine: Keyspace,
    pub clock: u64,
    /// The migration steps that the group has executed.
    pub steps: Vec<Step>,
}

impl Group {
    pub fn new(slots: &SlotTable, clock: u64) -> Group {
        let rows = Rows::default();
        rows.write(&initial_rows(slots).unwrap()).unwrap();
        let machine = Keyspace::load(&rows, &Config::default()).unwrap();
        Group { rows, machine, clock, steps: Vec::new() }
    }

    pub fn execute(&mut self, transaction: Transaction) -> Result<Reply, ErrorCode> {
        self.execute_all(vec![transaction]).remove(0)
    }

    /// Executes a pipeline in as few log entries as possible, stopping at the first rejected transaction.
    pub fn execute_all(&mut self, transactions: Vec<Transaction>) -> Vec<Result<Reply, ErrorCode>> {
        let mut request =
            Request { transactions, ..Request::single(Caller::admin(), Transaction::default()) };
        let mut replies = Vec::new();
        while !request.transactions.is_empty() {
            self.clock += 1;
            let clock = self.clock;
            let space = DiskAdmission::default();
            let context = BatchContext { space, ..BatchContext::at(1, GroupTime { clock, wall_offset: 0 }) };
            let mut batch = self.machine.begin_batch(&self.rows, context);
            let response = batch.evaluate(&request, Effort::Heavy).unwrap();
            let proposal = batch.finish().unwrap();
            if proposal.must_log {
                self.apply(proposal.payload);
            }
            request.transactions.drain(..response.results.len());
            let results = response.results.into_iter();
            replies
                .extend(results.map(|result| result.map(Outcome::into_reply).map_err(|error| error.code())));
            if let Some(stop) = response.stop.filter(|stop| !matches!(stop, Stop::Yield)) {
                replies.push(Err(stop.into_error().code()));
                break;
            }
        }
        replies
    }

    fn apply(&mut self, payload: Vec<u8>) {
        let at = Position { index: self.machine.position().index + 1, term: 1 };
        let applied = self.machine.apply(&self.rows, at, &payload.into()).unwrap();
        self.rows.write(&applied.rows).unwrap();
        // The cached state must match the rows.
        let cached = self.published();
        self.machine = Keyspace::load(&self.rows, &Config::default()).unwrap();
        let loaded = self.published();
        assert_eq!((cached.databases, cached.control), (loaded.databases, loaded.control));
    }

    pub fn step(&mut self, step: Step) -> Reply {
        self.steps.push(step.clone());
        self.execute(Transaction::single(InternalCommand::Migration(Box::new(step)))).unwrap()
    }

    pub fn clean_up(&mut self) {
        self.execute(Transaction::single(InternalCommand::Cleanup)).unwrap();
        for (database, _) in self.published().databases.iter() {
            self.execute(Transaction::single(InternalCommand::CleanDatabase { database, payer: database }))
                .unwrap();
        }
    }

    /// Replaces all rows with an earlier state.
    pub fn restore(&mut self, rows: RowMap) {
        *self.rows.0.lock() = rows;
        self.machine = Keyspace::load(&self.rows, &Config::default()).unwrap();
    }

    pub fn published(&self) -> Published {
        self.machine.publish()
    }

    /// Returns the value of an encoded record, whether it is inline or chunked.
    pub fn value_of(&self, key: &[u8], encoded: &[u8]) -> Vec<u8> {
        let (meta, offset) = record::decode_meta(encoded).unwrap();
        let Some(ChunkLayout { upload, chunk_size }) = meta.chunks else { return encoded[offset..].to_vec() };
        let chunk = |number| {
            View::record_at(&self.rows, &keys::chunk(slot(key), upload, number as u32)).unwrap().unwrap()
        };
        (0..meta.size.div_ceil(chunk_size.into())).flat_map(|number| chunk(number).value().to_vec()).collect()
    }

    pub fn records(&self) -> RowMap {
        self.rows.range(keys::RECORDS.0, keys::RECORDS.1)
    }

    /// Checks that the counters and derived rows match the data, and that the outbox is empty.
    pub fn check(&self) {
        let mut count = 0;
        let mut bytes = 0;
        let mut expiring = 0;
        for (row, value) in self.records() {
            let (meta, _) = record::decode_meta(&value).unwrap();
            count += 1;
            bytes += row.len() as u64 - 1 + meta.stored_size();
            expiring += u64::from(meta.expires.is_some());
        }
        let Published { counters, databases, .. } = self.published();
        assert_eq!((counters.keys, counters.bytes, counters.expiring), (count, bytes, expiring));
        let total = databases.total();
        assert_eq!((total.keys as u64, total.expiring as u64), (count, expiring));
        let uploads = self.rows.range(keys::UPLOADS.0, keys::UPLOADS.1);
        let uploading: u64 = uploads.values().map(|row| Upload::decode(row).unwrap().bytes()).sum();
        assert_eq!((total.bytes as u64, total.uploading as u64), (bytes + uploading, uploading));
        let rows = self.rows.0.lock();
        let rows_like = |example: &[u8]| rows.keys().filter(|row| row[0] == example[0]).count() as u64;
        assert_eq!(rows_like(&keys::outbox(0)), 0);
        assert_eq!(rows.keys().filter(|row| keys::decode_expiry(row).is_some()).count() as u64, expiring);
        assert_eq!(rows_like(&keys::session(&[0; 16])), counters.sessions);
        assert_eq!(rows_like(&keys::session_age(0, &[0; 16])), counters.sessions);
        assert_eq!(rows_like(keys::UPLOADS.0) + rows_like(keys::GARBAGE_ROWS.0), counters.unreferenced);
    }
}
