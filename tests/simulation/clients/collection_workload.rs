//! Generates commands on collections and block strings, including blocking ones.

use crate::clients::keys::{self, COLLECTION_SLOTS, Kind, collection};
use crate::clients::scripts::Program;
use crate::clients::workload::Generator;
use bytes::Bytes;
use catstore::internals::encoding::codec::Blob;
use catstore::internals::kv::types::list::End;
use catstore::internals::kv::types::serialization::Restore;
use catstore::internals::kv::types::sorted_set::Extreme;
use catstore::internals::kv::{
    Command, ExpireFlags, Key, KeyCommand, ListCommand, ScriptCall, SortedSetCommand, StreamCommand,
    Transaction,
};
use catstore::internals::kv::{parse_script_call, rdb};
use catstore_client::api::{Item, JsonBytes, KeyType};
use std::io::Cursor;

/// The number of distinct member names in most commands. It is small, so that lookups often succeed.
const MEMBERS: u64 = 12;
/// Enough members to exceed the default limits for packing and inline deletion.
const BULK_MEMBERS: u64 = 140;

/// Parses a Redis command whose arguments are separated by spaces.
pub fn parse(line: &str) -> Command {
    let arguments: Vec<Bytes> = line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
    match parse_script_call(0, Default::default(), &arguments) {
        Ok(ScriptCall::Command { command, .. }) => command,
        other => unreachable!("{line} is parsed as {other:?}"),
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

impl Generator<'_> {
    fn slot(&mut self) -> usize {
        self.sys.random.up_to(COLLECTION_SLOTS - 1)
    }

    /// Picks a collection kind and returns it with two keys of that kind, from a random slot and the next one.
    fn collection_keys(&mut self) -> (Kind, Key, Key) {
        use Kind::{Blocks, Hash, HyperLogLog, List, Queue, Set, SortedSet, Stream};
        let kinds = [Queue, Queue, List, Hash, Set, SortedSet, Stream, Stream, Blocks, HyperLogLog];
        let kind = kinds[self.sys.random.up_to(kinds.len() - 1)];
        let slot = self.slot();
        (kind, collection(slot, kind), collection((slot + 1) % COLLECTION_SLOTS, kind))
    }

    fn member(&mut self) -> String {
        format!("member{}", self.sys.between(1, MEMBERS))
    }

    /// Returns an offset near a block boundary. It is large enough that the string must be stored in blocks.
    fn block_offset(&mut self) -> u64 {
        1024 * self.sys.between(4, 6) + if self.sys.one_in(4) { 1020 } else { self.sys.between(0, 20) }
    }

    /// Returns the arguments that add a few elements or, if the budget allows it, occasionally many.
    fn elements(&mut self, kind: Kind) -> String {
        let is_bulk = self.sys.keyspace_config.long.rows > 10 * BULK_MEMBERS && self.sys.one_in(12);
        let count = if is_bulk { BULK_MEMBERS } else { self.sys.between(1, 3) };
        let mut element = |number: u64| {
            let member = if is_bulk { format!("member{number}") } else { self.member() };
            let value = if is_bulk { self.history.next_id().to_string() } else { text(&self.value()) };
            match kind {
                Kind::Hash => format!("{member} {value}"),
                Kind::Set => member,
                Kind::SortedSet => format!("{} {member}", self.sys.between(0, 9)),
                _ => value,
            }
        };
        (0..count).map(&mut element).collect::<Vec<_>>().join(" ")
    }

    /// Returns a command that reads either a whole collection or a part that is small enough for any budget.
    pub fn collection_read(&mut self) -> Command {
        let (kind, key, _) = self.collection_keys();
        let key = text(&key);
        let is_whole = self.sys.one_in(2);
        let member = self.member();
        parse(&match (kind, is_whole) {
            (Kind::Queue | Kind::List, true) => format!("LRANGE {key} 0 -1"),
            (Kind::Queue | Kind::List, false) => format!("LRANGE {key} -3 -1"),
            (Kind::Hash, true) => format!("HGETALL {key}"),
            (Kind::Hash, false) => format!("HGET {key} {member}"),
            (Kind::Set, true) => format!("SMEMBERS {key}"),
            (Kind::Set, false) => format!("SISMEMBER {key} {member}"),
            (Kind::SortedSet, true) => format!("ZRANGE {key} 0 -1 WITHSCORES"),
            (Kind::SortedSet, false) => format!("ZSCORE {key} {member}"),
            (Kind::Stream, true) => format!("XRANGE {key} - +"),
            (Kind::Stream, false) => format!("XREVRANGE {key} + - COUNT 2"),
            (Kind::HyperLogLog, _) => format!("PFCOUNT {key}"),
            (Kind::Blocks, true) => format!("GET {key}"),
            (Kind::Blocks, false) => {
                let start = self.block_offset();
                format!("GETRANGE {key} {start} {}", start + 40)
            }
        })
    }

    /// Returns a write transaction. It starts with an `EXISTS` for each key, which reveals whether the key has
    /// expired, so that the checker does not have to backtrack.
    pub fn collection_write(&mut self) -> Transaction {
        let (kind, key, other) = self.collection_keys();
        if matches!(kind, Kind::Hash | Kind::Set) && self.sys.one_in(8) {
            return self.churn(kind, key);
        }
        let command = match self.sys.between(0, 29) {
            0 => KeyCommand::Delete(vec![key]).into(),
            1 => KeyCommand::Expire { key, expiry: self.expiry(), flags: ExpireFlags::default() }.into(),
            2 if self.sys.one_in(2) => KeyCommand::Rename { from: key, to: other, replace: true }.into(),
            2 => KeyCommand::Copy { from: key, to: other, replace: true }.into(),
            3..=6 if kind == Kind::List => self.replacement(key, &other),
            3..=5 if kind == Kind::SortedSet => parse(&format!(
                "GEOSEARCHSTORE {} {} FROMLONLAT -179.9 -85 BYRADIUS 100 km",
                text(&key),
                text(&other)
            )),
            3..=19 => parse(&self.addition(kind, &text(&key))),
            _ => parse(&self.change(kind, &text(&key), &text(&other))),
        };
        let probe = |key: &&Key| KeyCommand::Exists(vec![(*key).clone()]).into();
        let probes: Vec<Command> = command.keys().iter().map(probe).collect();
        Transaction::atomic(probes.into_iter().chain([command]))
    }

    /// Adds members and deletes some of them, which can begin a move to a new table.
    fn churn(&mut self, kind: Kind, key: Key) -> Transaction {
        let (add, delete, value) =
            if kind == Kind::Hash { ("HSET", "HDEL", " 0") } else { ("SADD", "SREM", "") };
        let members: String = (1..=7).map(|number| format!(" member{number}{value}")).collect();
        let addition = parse(&format!("{add} {}{members}", text(&key)));
        let deletions = (1..=self.sys.between(1, 3))
            .map(|number| parse(&format!("{delete} {} member{number}", text(&key))));
        let probe = KeyCommand::Exists(vec![key.clone()]).into();
        Transaction::atomic([probe, addition].into_iter().chain(deletions))
    }

    /// Returns a `SORT` or a `RESTORE` that replaces the list `key`.
    fn replacement(&mut self, key: Key, other: &Key) -> Command {
        if self.sys.one_in(2) {
            let source = text(if self.sys.one_in(2) { &key } else { other });
            return parse(&format!("SORT {source} ALPHA STORE {}", text(&key)));
        }
        let elements = self.elements(Kind::List);
        let mut encoder = rdb::Encoder::new(Cursor::new(Vec::new()));
        let value_type = rdb::type_of(KeyType::List, None);
        let mut payload = vec![value_type];
        encoder
            .begin(&mut payload, value_type, elements.split(' ').count() as u64)
            .expect("writes to memory");
        for element in elements.split(' ') {
            encoder.push(&mut payload, Item::Value(JsonBytes(element.into())), 0).expect("writes to memory");
        }
        rdb::seal_payload(&mut payload);
        KeyCommand::Restore(Box::new(Restore {
            key,
            payload: payload.into(),
            expiry: Ok(None),
            replace: true,
        }))
        .into()
    }

    fn addition(&mut self, kind: Kind, key: &str) -> String {
        match kind {
            Kind::Queue => format!("RPUSH {key} {}", text(&self.value())),
            Kind::List => format!("LPUSH {key} {}", self.elements(kind)),
            Kind::Hash if self.sys.one_in(2) => {
                // The fields outlive the run, but their TTLs need pages, which are logged as deltas.
                let seconds = self.sys.between(100_000_000, 200_000_000);
                let pairs = self.elements(kind);
                format!("HSETEX {key} EX {seconds} FIELDS {} {pairs}", pairs.split(' ').count() / 2)
            }
            Kind::Hash => format!("HSET {key} {}", self.elements(kind)),
            Kind::Set => format!("SADD {key} {}", self.elements(kind)),
            Kind::SortedSet => format!("ZADD {key} {}", self.elements(kind)),
            Kind::Stream if self.sys.one_in(4) => format!("XGROUP CREATE {key} group 0 MKSTREAM"),
            Kind::Stream => format!("XADD {key} 1-* field {}", text(&self.value())),
            Kind::HyperLogLog => format!("PFADD {key} {}", self.member()),
            Kind::Blocks => format!("SETRANGE {key} {} {}", self.block_offset(), self.history.next_id()),
        }
    }

    fn change(&mut self, kind: Kind, key: &str, other: &str) -> String {
        let member = self.member();
        let number = self.sys.between(0, 8);
        match (kind, self.sys.one_in(2)) {
            (Kind::Queue, _) | (Kind::List, true) => format!("LPOP {key}"),
            (Kind::List, false) => format!("LTRIM {key} 1 {}", number * number),
            (Kind::Hash, _) => format!("HDEL {key} {member}"),
            (Kind::Set, true) => format!("SPOP {key}"),
            (Kind::Set, false) => format!("SMOVE {key} {other} {member}"),
            (Kind::SortedSet, true) => format!("ZREM {key} {member}"),
            (Kind::SortedSet, false) => format!("ZREMRANGEBYRANK {key} 0 {number}"),
            (Kind::Stream, true) => format!("XACK {key} group 1-{number}"),
            (Kind::Stream, false) => format!("XTRIM {key} MAXLEN {number}"),
            (Kind::HyperLogLog, _) => format!("PFMERGE {key} {other}"),
            (Kind::Blocks, _) => format!("APPEND {key} {}", self.history.next_id()),
        }
    }

    /// Returns a blocking command. If it has no timeout, the caller must interrupt it.
    pub fn blocking(&mut self) -> Command {
        let timeout_ms = Some(match self.sys.between(0, 39) {
            0..=3 => 0,
            // Longer than the router's `MAX_ATTEMPT_WAIT`, so that the command needs a second attempt.
            4 => self.sys.between(5100, 6000),
            _ => self.sys.between(1, 1200),
        });
        let slot = self.slot();
        let queue = collection(slot, Kind::Queue);
        let list = collection(slot, Kind::List);
        match self.sys.between(0, 9) {
            choice @ 0..=3 => {
                let other = (choice == 0).then(|| collection((slot + 1) % COLLECTION_SLOTS, Kind::Queue));
                let keys = [queue].into_iter().chain(other).collect();
                ListCommand::PopFirst { keys, end: End::Left, count: None, timeout_ms }.into()
            }
            4..=6 => ListCommand::Move {
                source: queue,
                destination: list,
                from: End::Left,
                to: End::Right,
                timeout_ms,
            }
            .into(),
            7 => {
                let keys = vec![collection(slot, Kind::SortedSet)];
                SortedSetCommand::PopFirst { keys, end: Extreme::Min, count: None, timeout_ms }.into()
            }
            _ => {
                let key = text(&collection(slot, Kind::Stream));
                let mut command = parse(&format!("XREADGROUP GROUP group consumer COUNT 1 STREAMS {key} >"));
                if let Command::Stream(StreamCommand::Read(read)) = &mut command {
                    read.block_ms = timeout_ms;
                }
                command
            }
        }
    }

    /// Returns a script that accesses several keys, which are usually in the same slot.
    pub fn script(&mut self) -> Command {
        let slot: usize = self.slot();
        let argument: Blob = self.value();
        let string = if self.sys.one_in(4) { self.key() } else { keys::key(slot) };
        let keys = [collection(slot, Kind::Queue), collection(slot, Kind::Hash), string];
        match self.sys.between(0, 3) {
            0 => Program::Inspect.command(&keys, argument),
            1 => Program::Swap.command(&self.keys(2)[..2], argument),
            _ => Program::Enqueue.command(&keys, argument),
        }
    }
}
