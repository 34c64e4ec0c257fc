//! The sequential specification of the keyspace, which defines the valid replies to a transaction in each state.
//!
//! The model does not predict versions. It learns each one when a reply first reveals it, and requires the
//! versions of a key to increase.

use crate::checks::collection_model::Collections;
use crate::clients::keys::{self, KEY_COUNT};
use crate::clients::scripts;
use crate::system::MS;
use catstore::internals::encoding::codec::Blob;
use catstore::internals::kv::{
    Command, Expected, Expiry, Key, KeyCommand, KeyspaceCommand, ListQuery, Outcome, Page, Reply,
    StringCommand, Transaction, Ttl, ValueData, parse_integer,
};
use catstore::internals::store::record::checksum;
use catstore_client::api::Condition;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Stored {
    value: Blob,
    /// The earliest virtual time at which the key may expire.
    expires: Option<u64>,
    /// Whether [`KeyState::version`] is exact.
    is_version_known: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct KeyState {
    stored: Option<Stored>,
    /// A lower bound on the key's version. If the key is absent, its next version must be higher.
    version: u64,
    /// A lower bound on the version that the key had when it was last deleted.
    deleted_version: u64,
}

/// The state of all keys.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Model {
    strings: [KeyState; KEY_COUNT],
    pub collections: Collections,
}

/// The result of a check: `None` if a reply is impossible in the current state.
pub type Check<T = ()> = Option<T>;

pub fn ensure(holds: bool) -> Check {
    holds.then_some(())
}

/// How early a key may expire, measured in true time.
#[derive(Debug, Clone, Copy)]
pub struct ExpiryTolerance {
    /// The virtual time by which a TTL may be short.
    pub margin: u64,
    /// From this time on, any key with a TTL may have expired, because a group relied on wrong wall clocks.
    pub valid_until: u64,
}

impl ExpiryTolerance {
    /// With correct wall clocks, the only error is that they count whole milliseconds.
    pub const EXACT: ExpiryTolerance = ExpiryTolerance { margin: MS, valid_until: u64::MAX };
    /// Wall clocks that are off by up to two seconds in either direction.
    pub const SKEWED: ExpiryTolerance = ExpiryTolerance { margin: 5000 * MS, valid_until: u64::MAX };

    /// Returns the latest expiry time of a key that may be gone at `time`.
    pub fn latest_expiry_at(self, time: u64) -> u64 {
        if time < self.valid_until { time + self.margin } else { u64::MAX }
    }
}

pub fn earliest_expiry(invoked: u64, expiry: Expiry) -> u64 {
    let Expiry::In(ttl) = expiry else { unreachable!("clients use only relative TTLs") };
    invoked + ttl.unsigned_abs() * MS
}

impl KeyState {
    fn exists(&self) -> bool {
        self.stored.is_some()
    }

    fn value(&self) -> Option<&Blob> {
        self.stored.as_ref().map(|stored| &stored.value)
    }

    fn expires(&self) -> Option<u64> {
        self.stored.as_ref()?.expires
    }

    fn store(&mut self, value: Blob, expires: Option<u64>) {
        self.stored = Some(Stored { value, expires, is_version_known: false });
        self.version += 1;
    }

    fn delete(&mut self) -> bool {
        if self.exists() {
            self.deleted_version = self.version;
        }
        self.stored.take().is_some()
    }

    /// Changes the TTL of the key if it exists.
    fn set_expiry(&mut self, expires: Option<u64>) -> bool {
        self.value().cloned().map(|value| self.store(value, expires)).is_some()
    }

    /// Returns whether the key satisfies `condition`. Clients learn versions only from earlier replies, so a
    /// version that no reply has revealed yet cannot match.
    fn satisfies(&self, condition: Condition) -> bool {
        match condition {
            Condition::Any => true,
            Condition::Absent => !self.exists(),
            Condition::Exists => self.exists(),
            Condition::Version(version) => {
                self.stored.as_ref().is_some_and(|stored| stored.is_version_known) && self.version == version
            }
        }
    }

    /// Checks a reply that reveals either the key's version or that the key is absent.
    fn observe_version(&mut self, version: Option<u64>) -> Check {
        let (Some(stored), Some(version)) = (&mut self.stored, version) else {
            return ensure(!self.exists() && version.is_none());
        };
        ensure(if stored.is_version_known { version == self.version } else { version >= self.version })?;
        stored.is_version_known = true;
        self.version = version;
        Some(())
    }

    /// Checks the reply to a read. A chunked value is compared by checksum, because workers verify its chunks
    /// against that checksum.
    fn observe(&mut self, reply: &Reply) -> Check {
        let Reply::Value(found) = reply else { return ensure(*reply == Reply::Nil && !self.exists()) };
        let value = self.value()?;
        ensure(found.meta.size == value.len() as u64 && found.meta.checksum == checksum(value))?;
        ensure(found.meta.expires.is_some() == self.expires().is_some())?;
        if let ValueData::Inline(bytes) = &found.data {
            ensure(bytes == value)?;
        }
        self.observe_version(Some(found.meta.version))
    }

    fn observe_failed_condition(&mut self, condition: Condition, current: Option<u64>) -> Check {
        self.observe_version(current)?;
        ensure(!self.satisfies(condition))
    }

    fn observe_watch(&mut self, reply: &Reply) -> Check {
        match Expected::from_versions_reply(reply)? {
            Expected::Version(version) => self.observe_version(Some(version)),
            Expected::AbsentSince(version) => {
                ensure(!self.exists() && self.version <= version)?;
                self.version = version;
                Some(())
            }
            Expected::Exists | Expected::Absent => None,
        }
    }

    /// A read that spans groups may have taken the counter of an absent key before its moment. The key must not have
    /// changed since.
    fn observe_watch_among_others(&mut self, reply: &Reply) -> Check {
        match Expected::from_versions_reply(reply)? {
            expected @ Expected::AbsentSince(version) if version < self.version => {
                ensure(self.meets(expected))
            }
            _ => self.observe_watch(reply),
        }
    }

    fn meets(&self, expected: Expected) -> bool {
        match expected {
            Expected::Version(version) => self.satisfies(Condition::Version(version)),
            Expected::Exists => self.exists(),
            Expected::Absent => !self.exists(),
            Expected::AbsentSince(version) => !self.exists() && self.deleted_version <= version,
        }
    }
}

fn check_count(reply: &Reply, count: usize) -> Check {
    ensure(*reply == Reply::Integer(count as i64))
}

impl Model {
    /// Returns whether the states differ only in what is known of the versions.
    pub fn has_data_of(&self, other: &Model) -> bool {
        let data = |key: &KeyState| key.stored.as_ref().map(|stored| (stored.value.clone(), stored.expires));
        self.collections == other.collections
            && self.strings.iter().map(data).eq(other.strings.iter().map(data))
    }

    /// Returns the keys that `transaction` accesses and that may have expired by `time`. Collection keys are
    /// numbered after the string keys.
    pub fn expirable_keys(&self, transaction: &Transaction, time: u64) -> Vec<usize> {
        let is_accessed = |number: usize| {
            let key = keys::key(number);
            transaction.keys().next().is_none() || transaction.keys().any(|accessed| *accessed == key)
        };
        let is_due = |number: usize| self.strings[number].expires().is_some_and(|expires| expires <= time);
        let collections = self.collections.expirable_keys(transaction, time).map(|number| KEY_COUNT + number);
        (0..KEY_COUNT).filter(|number| is_due(*number) && is_accessed(*number)).chain(collections).collect()
    }

    pub fn expire(&mut self, number: usize) {
        match number.checked_sub(KEY_COUNT) {
            Some(collection) => self.collections.remove(collection),
            None => drop(self.strings[number].delete()),
        }
    }

    /// Returns the value of a string key.
    pub fn string(&mut self, key: &Key) -> Option<Blob> {
        self.key(key).value().cloned()
    }

    /// Stores a string without a TTL, or deletes it.
    pub fn set_string(&mut self, key: &Key, value: Option<Blob>) {
        match value {
            Some(value) => self.key(key).store(value, None),
            None => drop(self.key(key).delete()),
        }
    }

    /// Describes the keys that `transaction` accesses.
    pub fn describe(&self, transaction: &Transaction) -> String {
        let state = |key: &Key| match keys::number(key) {
            Some(number) => format!("{key:?} = {:?}", self.strings[number]),
            None => format!("{key:?} = {:?}", self.collections.get(key)),
        };
        transaction.keys().map(state).collect::<Vec<_>>().join(", ")
    }

    /// Executes a transaction that was sent at `invoked`. If `outcome` is impossible, returns `false` and leaves
    /// the state undefined.
    pub fn execute(&mut self, transaction: &Transaction, outcome: &Outcome, invoked: u64) -> bool {
        self.check_transaction(transaction, outcome, invoked).is_some()
    }

    fn key(&mut self, key: &Key) -> &mut KeyState {
        &mut self.strings[keys::number(key).expect("clients use only known keys")]
    }

    fn check_transaction(&mut self, transaction: &Transaction, outcome: &Outcome, invoked: u64) -> Check {
        for (position, precondition) in transaction.preconditions.iter().enumerate() {
            let state = self.key(&precondition.key);
            if let Outcome::PreconditionFailed { index, current } = *outcome
                && index == position
            {
                state.observe_version(current)?;
                let may_fail_spuriously = matches!(precondition.expected, Expected::AbsentSince(_));
                return ensure(may_fail_spuriously || !state.meets(precondition.expected));
            }
            ensure(state.meets(precondition.expected))?;
        }
        let Outcome::Executed(replies) = outcome else { return None };
        ensure(replies.len() == transaction.commands.len())?;
        for (command, reply) in transaction.commands.iter().zip(replies) {
            self.check_reply(command, reply, invoked)?;
        }
        Some(())
    }

    fn check_reply(&mut self, command: &Command, reply: &Reply, invoked: u64) -> Check {
        if let Command::Script(_) = command {
            return scripts::check(self, command, reply);
        }
        if command.keys().first().is_some_and(|key| keys::collection_number(key).is_some()) {
            return self.collections.check(command, reply, invoked);
        }
        match (command, reply) {
            (Command::String(command), _) => self.check_string_command(command, reply, invoked),
            (Command::Key(command), _) => self.check_key_command(command, reply, invoked),
            (Command::Keyspace(KeyspaceCommand::List(query)), Reply::Page(page)) => {
                self.check_page(query, page)
            }
            (
                Command::Keyspace(KeyspaceCommand::Flush(_) | KeyspaceCommand::Clear),
                Reply::Counts(counts),
            ) => {
                let slots = &counts.slots;
                let flushed = (0..KEY_COUNT).filter(|number| slots.contains(keys::slot(*number)));
                flushed.for_each(|number| self.expire(number));
                let flushed = (0..keys::COLLECTION_COUNT)
                    .filter(|number| slots.contains(keys::collection_slot(*number)));
                flushed.for_each(|number| self.collections.remove(number));
                Some(())
            }
            _ => None,
        }
    }

    fn check_each(
        &mut self,
        keys: &[Key],
        reply: &Reply,
        check: fn(&mut KeyState, &Reply) -> Check,
    ) -> Check {
        let Reply::Array(elements) = reply else { return None };
        ensure(elements.len() == keys.len())?;
        keys.iter().zip(elements).try_for_each(|(key, element)| check(self.key(key), element))
    }

    fn check_string_command(&mut self, command: &StringCommand, reply: &Reply, invoked: u64) -> Check {
        match command {
            StringCommand::Fetch(key) => self.key(key).observe(reply),
            StringCommand::GetMany(keys) => self.check_each(keys, reply, KeyState::observe),
            StringCommand::GetDelete(key) => {
                self.key(key).observe(reply)?;
                self.key(key).delete();
                Some(())
            }
            StringCommand::Set(set) => {
                let state = self.key(&set.key);
                let (version, created) = match *reply {
                    Reply::Stored { version, created } => (version, created),
                    Reply::ConditionFailed { current } => {
                        return state.observe_failed_condition(set.condition, current);
                    }
                    _ => return None,
                };
                ensure(state.satisfies(set.condition) && created != state.exists())?;
                let expires = match set.ttl {
                    Ttl::Never => None,
                    Ttl::Keep => state.expires(),
                    Ttl::Until(expiry) => Some(earliest_expiry(invoked, expiry)),
                };
                state.store(set.value.clone(), expires);
                state.observe_version(Some(version))
            }
            StringCommand::SetMany(pairs) => {
                pairs.iter().for_each(|(key, value)| self.key(key).store(value.clone(), None));
                ensure(*reply == Reply::Ok)
            }
            StringCommand::SetManyIfAbsent(pairs) => {
                let all_absent = pairs.iter().all(|(key, _)| !self.key(key).exists());
                if all_absent {
                    pairs.iter().for_each(|(key, value)| self.key(key).store(value.clone(), None));
                }
                ensure(*reply == Reply::from_bool(all_absent))
            }
            StringCommand::Increment { key, by } => {
                let state = self.key(key);
                let current = state.value().map_or(Some(0), |value| parse_integer(value));
                let Some(sum) = current.and_then(|current| current.checked_add(*by)) else {
                    return ensure(matches!(reply, Reply::Error(_)));
                };
                state.store(sum.to_string().into(), state.expires());
                ensure(*reply == Reply::Integer(sum))
            }
            StringCommand::Append { key, value } => {
                let state = self.key(key);
                let joined = [state.value().map_or(&[][..], |current| current), value].concat();
                ensure(*reply == Reply::Integer(joined.len() as i64))?;
                state.store(joined.into(), state.expires());
                Some(())
            }
            other => unreachable!("{other:?} is not modeled"),
        }
    }

    fn check_key_command(&mut self, command: &KeyCommand, reply: &Reply, invoked: u64) -> Check {
        match command {
            KeyCommand::Delete(keys) => {
                check_count(reply, keys.iter().filter(|key| self.key(key).delete()).count())
            }
            KeyCommand::Exists(keys) => {
                check_count(reply, keys.iter().filter(|key| self.key(key).exists()).count())
            }
            KeyCommand::Versions(keys) if keys.len() > 1 => {
                self.check_each(keys, reply, KeyState::observe_watch_among_others)
            }
            KeyCommand::Versions(keys) => self.check_each(keys, reply, KeyState::observe_watch),
            KeyCommand::Stat(key) => self.key(key).observe(reply),
            KeyCommand::DeleteIf { key, condition } => {
                let state = self.key(key);
                match *reply {
                    Reply::ConditionFailed { current } => state.observe_failed_condition(*condition, current),
                    _ => ensure(state.satisfies(*condition) && *reply == Reply::from_bool(state.delete())),
                }
            }
            KeyCommand::BatchDelete(key) => {
                self.key(key).delete();
                ensure(*reply == Reply::Nil)
            }
            KeyCommand::Expire { key, expiry, .. } => {
                let exists = self.key(key).set_expiry(Some(earliest_expiry(invoked, *expiry)));
                ensure(*reply == Reply::from_bool(exists))
            }
            KeyCommand::Persist(key) => {
                let state = self.key(key);
                ensure(*reply == Reply::from_bool(state.expires().is_some() && state.set_expiry(None)))
            }
            KeyCommand::Rename { from, to, replace } | KeyCommand::Copy { from, to, replace } => {
                let is_rename = matches!(command, KeyCommand::Rename { .. });
                let Some(source) = self.key(from).stored.clone() else {
                    return ensure(if is_rename {
                        matches!(reply, Reply::Error(_))
                    } else {
                        *reply == Reply::Integer(0)
                    });
                };
                if !replace && self.key(to).exists() {
                    return ensure(*reply == Reply::Integer(0));
                }
                self.key(to).store(source.value, source.expires);
                if is_rename {
                    self.key(from).delete();
                }
                ensure(*reply == if is_rename && *replace { Reply::Ok } else { Reply::Integer(1) })
            }
            other => unreachable!("{other:?} is not modeled"),
        }
    }

    /// Checks that `page` contains exactly the keys that exist in its key range and slots.
    fn check_page(&mut self, query: &ListQuery, page: &Page) -> Check {
        ensure(page.entries.is_sorted_by(|first, second| first.key < second.key))?;
        (0..KEY_COUNT).try_for_each(|number| {
            let key = keys::key(number).into_blob();
            let state = &mut self.strings[number];
            let entry = page.entries.iter().find(|entry| entry.key == key);
            let is_covered = page.slots.contains(keys::slot(number))
                && query.after.as_ref().is_none_or(|after| key > *after)
                && page.after.as_ref().is_none_or(|last| key <= *last);
            if !is_covered {
                return ensure(entry.is_none());
            }
            ensure(
                entry.and_then(|entry| entry.value.as_ref()).is_none_or(|value| state.value() == Some(value)),
            )?;
            state.observe_version(entry.map(|entry| entry.version))
        })
    }
}
