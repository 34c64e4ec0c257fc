//! Generates random transactions.

use crate::checks::history::History;
use crate::clients::keys::{self, KEY_COUNT, key};
use crate::system::System;
use catstore::internals::encoding::codec::Blob;
use catstore::internals::kv::{
    Command, Expected, ExpireFlags, Expiry, Key, KeyCommand, KeyspaceCommand, ListQuery, Precondition, Set,
    StringCommand, Transaction, Ttl,
};
use catstore_client::api::Condition;

/// The maximum size of a generated value. Two values of this size exceed the smallest budgets.
pub const LARGE_VALUE_SIZE: u64 = 400;

/// Generates the transactions of one pipeline.
pub struct Generator<'a> {
    pub sys: &'a mut System,
    pub history: &'a mut History,
    /// The keys to choose from. If they are in several slots, transactions may span groups.
    candidates: Vec<usize>,
    /// The latest version of each key that the client has seen.
    versions: &'a [Option<u64>; KEY_COUNT],
}

impl<'a> Generator<'a> {
    pub fn new(
        sys: &'a mut System,
        history: &'a mut History,
        versions: &'a [Option<u64>; KEY_COUNT],
    ) -> Generator<'a> {
        let candidates = if sys.one_in(2) {
            keys::in_same_slot(sys.random.up_to(KEY_COUNT - 1))
        } else {
            (0..KEY_COUNT).collect()
        };
        Generator { sys, history, candidates, versions }
    }

    fn key_number(&mut self) -> usize {
        self.candidates[self.sys.random.up_to(self.candidates.len() - 1)]
    }

    pub fn key(&mut self) -> Key {
        key(self.key_number())
    }

    /// Returns between `min` and four distinct keys.
    pub fn keys(&mut self, min: u64) -> Vec<Key> {
        let mut remaining = self.candidates.clone();
        let count = (self.sys.between(min, 4) as usize).min(remaining.len());
        (0..count).map(|_| key(remaining.swap_remove(self.sys.random.up_to(remaining.len() - 1)))).collect()
    }

    /// Returns a unique value. Most are integers.
    pub fn value(&mut self) -> Blob {
        let width = if self.sys.one_in(8) { self.sys.between(20, LARGE_VALUE_SIZE) as usize } else { 0 };
        format!("{:.<width$}", 1000 * self.history.next_id()).into()
    }

    fn pairs(&mut self) -> Vec<(Key, Blob)> {
        self.keys(2).into_iter().map(|key| (key, self.value())).collect()
    }

    pub fn expiry(&mut self) -> Expiry {
        Expiry::In(self.sys.between(500, 12_000) as i64)
    }

    fn condition(&mut self, number: usize) -> Condition {
        match (self.sys.between(0, 9), self.versions[number]) {
            (0, _) => Condition::Absent,
            (1, _) => Condition::Exists,
            (2..=3, Some(version)) => Condition::Version(version),
            _ => Condition::Any,
        }
    }

    pub fn set(&mut self) -> Set {
        let number = self.key_number();
        let ttl = match self.sys.between(0, 11) {
            0 => Ttl::Until(self.expiry()),
            1 => Ttl::Keep,
            _ => Ttl::Never,
        };
        Set { ttl, condition: self.condition(number), ..Set::new(key(number), self.value()) }
    }

    pub fn read(&mut self) -> Command {
        match self.sys.between(0, 9) {
            0..=2 => StringCommand::GetMany(self.keys(2)).into(),
            3 => KeyCommand::Exists(self.keys(1)).into(),
            4 => KeyCommand::Stat(self.key()).into(),
            _ => StringCommand::Fetch(self.key()).into(),
        }
    }

    /// Returns a write whose condition never holds, so that it only reveals the key's version.
    pub fn failing_write(&mut self) -> Command {
        KeyCommand::DeleteIf { key: self.key(), condition: Condition::Version(u64::MAX) }.into()
    }

    pub fn write(&mut self) -> Command {
        let number = self.key_number();
        match self.sys.between(0, 29) {
            0..=3 => StringCommand::SetMany(self.pairs()).into(),
            4 => StringCommand::SetManyIfAbsent(self.pairs()).into(),
            5..=7 => StringCommand::Increment { key: key(number), by: self.sys.between(1, 9) as i64 }.into(),
            8..=9 => StringCommand::Append { key: key(number), value: self.value() }.into(),
            10 => StringCommand::GetDelete(key(number)).into(),
            11 => KeyCommand::Delete(self.keys(1)).into(),
            12..=13 => KeyCommand::DeleteIf { key: key(number), condition: self.condition(number) }.into(),
            14 => KeyCommand::BatchDelete(key(number)).into(),
            15 => {
                KeyCommand::Expire { key: key(number), expiry: self.expiry(), flags: ExpireFlags::default() }
                    .into()
            }
            16 => KeyCommand::Persist(key(number)).into(),
            kind @ 17..=20 => {
                let keys = self.keys(2);
                let replace = !self.sys.one_in(3);
                let from = keys[0].clone();
                let to = keys[1].clone();
                if kind < 19 {
                    KeyCommand::Rename { from, to, replace }
                } else {
                    KeyCommand::Copy { from, to, replace }
                }
                .into()
            }
            _ => self.set().into(),
        }
    }

    fn command(&mut self) -> Command {
        if self.sys.one_in(3) { self.read() } else { self.write() }
    }

    /// Returns a `MULTI` block or an HTTP batch.
    pub fn multi(&mut self) -> Transaction {
        let mut transaction =
            Transaction::atomic((0..self.sys.between(2, 4)).map(|_| self.command()).collect::<Vec<_>>());
        let number = self.key_number();
        let expected = match self.condition(number) {
            Condition::Any => None,
            Condition::Absent => Some(Expected::Absent),
            Condition::Exists => Some(Expected::Exists),
            Condition::Version(version) => Some(Expected::Version(version)),
        };
        transaction
            .preconditions
            .extend(expected.map(|expected| Precondition { key: key(number), expected }));
        transaction
    }

    /// Returns up to `max_length` transactions that meet the requirements of [`crate::checks::history::Pipeline`].
    pub fn pipeline(&mut self, max_length: u64) -> Vec<Transaction> {
        let mut transactions: Vec<Transaction> = Vec::new();
        for _ in 0..self.sys.between(2, max_length) {
            let next = if self.sys.one_in(6) { self.multi() } else { Transaction::single(self.command()) };
            if next.is_read_only() || !transactions.contains(&next) {
                transactions.push(next);
            }
        }
        transactions
    }

    pub fn list(&mut self) -> Command {
        let after = self.sys.one_in(2).then(|| self.key().into_blob());
        let limit = self.sys.between(1, 16) as usize;
        let values = self.sys.one_in(2);
        KeyspaceCommand::List(ListQuery { prefix: Blob::default(), after, limit, values }).into()
    }
}
