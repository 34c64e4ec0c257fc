//! Records client operations and checks that they are linearizable.
//!
//! Every written value is a *stamp*: a unique number that identifies the write.

use crate::keys;
use crate::linearizability::{self, Effect, Op, Precondition, Verdict};
use crate::system::{MS, System};
use catstore::cluster::slot_migration::SlotSet;
use catstore::cluster::slots::slot;
use catstore::replica::command::{BatchCommand, Command, Condition, Put, Reply, Request};
use std::collections::BTreeMap;

/// How early a key may expire: a percentage of its TTL for clock drift, plus milliseconds for migrations,
/// which can advance the group's clock.
const EXPIRY_TOLERANCE: (u64, u64) = (15, 5000);

/// An operation and its result.
#[derive(Debug, Clone)]
pub enum Observation {
    /// A write and its reply, or `None` if the outcome is unknown.
    Write(Command, Option<Reply>),
    /// A clear of a group that owned these slots.
    Clear(SlotSet),
    /// A read of a key and the stamp that it returned.
    Read(Vec<u8>, Option<u64>),
}

/// Maps keys to versions.
pub type Versions = BTreeMap<Vec<u8>, u64>;

/// Everything that the clients observed.
#[derive(Default)]
pub struct History {
    operations: Vec<(u64, Option<u64>, Observation)>,
    stamps: u64,
    /// The version of each stamp.
    versions: BTreeMap<u64, u64>,
    /// The stamp of each key and version.
    values: BTreeMap<(Vec<u8>, u64), u64>,
    /// The newest observed version of each key.
    pub newest: Versions,
    /// Start time, end time and keys of each completed listing.
    pub lists: Vec<(u64, u64, Vec<Vec<u8>>)>,
    /// Requests with unique IDs and their original replies.
    pub replayable: Vec<(Request, Reply)>,
}

impl History {
    /// Returns a new, unique stamp.
    pub fn next_stamp(&mut self) -> u64 {
        self.stamps += 1;
        self.stamps
    }

    /// Records an operation. `returned` is `None` if the outcome is unknown.
    pub fn add(&mut self, invoked: u64, returned: Option<u64>, observation: Observation) {
        self.operations.push((invoked, returned, observation));
    }

    /// Checks that `stamp` was written, and that stamps and versions of a key map one to one.
    pub fn observe_value(&mut self, sys: &mut System, key: &[u8], stamp: u64, version: u64) {
        let known = *self.versions.entry(stamp).or_insert(version);
        let owner = *self.values.entry((key.to_vec(), version)).or_insert(stamp);
        if stamp == 0 || stamp > self.stamps || known != version || owner != stamp {
            let key = String::from_utf8_lossy(key);
            sys.fail(format!(
                "{key} has value {stamp} at version {version}, but that value had version {known} and that \
                 version had value {owner}"
            ));
        }
    }

    /// Records an observed version and checks that versions never decrease, even across migrations. `before`
    /// holds the versions that had been observed when the operation was invoked.
    pub fn observe_version(
        &mut self,
        sys: &mut System,
        key: &[u8],
        stamp: Option<u64>,
        version: u64,
        before: &Versions,
    ) {
        if let Some(stamp) = stamp {
            self.observe_value(sys, key, stamp, version);
        }
        let name = String::from_utf8_lossy(key);
        match before.get(key) {
            Some(before) if version < *before => {
                sys.fail(format!("{name} was seen at version {before}, and then at {version}"));
            }
            _ => {}
        }
        let newest = self.newest.entry(key.to_vec()).or_default();
        *newest = version.max(*newest);
    }

    /// Checks that each key's history is linearizable and consistent with the listings.
    pub fn check(&self, sys: &mut System) -> Result<(), String> {
        for key in (0..keys::KEY_COUNT).map(keys::key) {
            let mut ops = self.ops_for(&key);
            // A listing must contain every key that existed for its entire duration.
            for (began, ended, _) in self.lists.iter().filter(|(.., listed)| !listed.contains(&key)) {
                if let Some(op) = ops.iter().find(|op| existed_throughout(op, &ops, *began, *ended)) {
                    let key = String::from_utf8_lossy(&key);
                    return Err(format!(
                        "the listing from {began} to {ended} omits {key}, which {op:?} wrote"
                    ));
                }
            }
            match linearizability::check(&ops) {
                Verdict::Linearizable => sys.count("linearizable history"),
                Verdict::Inconclusive => sys.count("inconclusive history"),
                Verdict::NotLinearizable => {
                    ops.sort_by_key(|op| op.invoked);
                    let (key, ops) =
                        (String::from_utf8_lossy(&key), ops.iter().map(|op| format!("{op:?}\n")));
                    return Err(format!(
                        "the history of {key} is not linearizable:\n{}",
                        ops.collect::<String>()
                    ));
                }
            }
        }
        Ok(())
    }

    /// Returns the operations on `key`.
    fn ops_for(&self, key: &[u8]) -> Vec<Op> {
        let mut ops = Vec::new();
        for (invoked, returned, observation) in &self.operations {
            let (invoked, returned) = (*invoked, *returned);
            let effects = match observation {
                Observation::Read(name, stamp) if name == key => {
                    vec![(stamp.map_or(Precondition::Absent, Precondition::Equals), Effect::Keep)]
                }
                Observation::Clear(slots) if slots.contains(slot(key)) => {
                    vec![(Precondition::Any, Effect::Remove)]
                }
                Observation::Write(command, reply) => self.write_effects(key, command, reply.as_ref()),
                _ => Vec::new(),
            };
            ops.extend(effects.iter().map(|(precondition, effect)| Op {
                invoked,
                returned,
                precondition: *precondition,
                effect: *effect,
            }));
            if let (Observation::Write(command, _), Some((_, Effect::Set(value)))) =
                (observation, effects.first())
                && let Some(put) = puts(command).into_iter().find(|put| stamp(&put.value) == *value)
                && let Some(ttl) = put.ttl
            {
                // Model expiry as a delete with an unknown outcome that starts at the earliest allowed time.
                let invoked =
                    invoked + ttl.saturating_sub(ttl * EXPIRY_TOLERANCE.0 / 100 + EXPIRY_TOLERANCE.1) * MS;
                ops.push(Op {
                    invoked,
                    returned: None,
                    precondition: Precondition::Equals(*value),
                    effect: Effect::Remove,
                });
            }
        }
        ops
    }

    /// Derives a command's precondition and effect on `key` from its reply.
    fn write_effects(
        &self,
        key: &[u8],
        command: &Command,
        reply: Option<&Reply>,
    ) -> Vec<(Precondition, Effect)> {
        let found = |version: Option<u64>| match version {
            None => Precondition::Absent,
            Some(version) => self
                .values
                .get(&(key.to_vec(), version))
                .map_or(Precondition::Present, |stamp| Precondition::Equals(*stamp)),
        };
        let holds = |condition: &Condition| match condition {
            Condition::Any => Precondition::Any,
            Condition::Absent => Precondition::Absent,
            Condition::Exists => Precondition::Present,
            Condition::Version(version) => found(Some(*version)),
        };
        match (command, reply) {
            (Command::Clear, _) => vec![(Precondition::Any, Effect::Remove)],
            (Command::Put(Put { key: name, .. }) | Command::Delete { key: name, .. }, _) if name != key => {
                Vec::new()
            }
            (Command::Put(_) | Command::Delete { .. }, Some(Reply::ConditionFailed { current, .. })) => {
                vec![(found(*current), Effect::Keep)]
            }
            (Command::Put(put), reply) => {
                let precondition = match (put.condition, reply) {
                    (Condition::Any | Condition::Exists, Some(Reply::Stored { created, .. })) => {
                        if *created {
                            Precondition::Absent
                        } else {
                            Precondition::Present
                        }
                    }
                    (condition, _) => holds(&condition),
                };
                vec![(precondition, Effect::Set(stamp(&put.value)))]
            }
            (Command::Delete { .. }, Some(Reply::Absent)) => vec![(Precondition::Absent, Effect::Keep)],
            (Command::Delete { condition: Condition::Any, .. }, Some(_)) => {
                vec![(Precondition::Present, Effect::Remove)]
            }
            (Command::Delete { condition, .. }, _) => vec![(holds(condition), Effect::Remove)],
            (Command::Batch(commands), Some(Reply::ConditionFailed { current, op })) => {
                match op.and_then(|op| commands.get(op as usize)) {
                    Some(BatchCommand::Check { key: name, .. }) if name == key => {
                        vec![(found(*current), Effect::Keep)]
                    }
                    _ => Vec::new(),
                }
            }
            (Command::Batch(commands), reply) => {
                let effect = |command: &BatchCommand| match command {
                    BatchCommand::Put(put) if put.key == key => {
                        Some((Precondition::Any, Effect::Set(stamp(&put.value))))
                    }
                    BatchCommand::Delete { key: name } if name == key => {
                        Some((Precondition::Any, Effect::Remove))
                    }
                    BatchCommand::Check { key: name, condition } if name == key && reply.is_some() => {
                        Some((holds(condition), Effect::Keep))
                    }
                    _ => None,
                };
                commands.iter().filter_map(effect).collect()
            }
            _ => Vec::new(),
        }
    }
}

/// Whether `op` guarantees that the key existed from `began` to `ended`.
fn existed_throughout(op: &Op, ops: &[Op], began: u64, ended: u64) -> bool {
    let wrote = matches!(op.effect, Effect::Set(_)) && op.returned.is_some_and(|returned| returned <= began);
    let removes = |other: &Op| {
        let before = other.returned.is_some_and(|returned| returned < op.invoked);
        other.effect == Effect::Remove && other.invoked <= ended && !before
    };
    wrote && !ops.iter().any(removes)
}

/// Returns the puts in a command.
pub fn puts(command: &Command) -> Vec<&Put> {
    fn put(command: &BatchCommand) -> Option<&Put> {
        if let BatchCommand::Put(put) = command { Some(put) } else { None }
    }
    match command {
        Command::Put(put) => vec![put],
        Command::Batch(commands) => commands.iter().filter_map(put).collect(),
        _ => Vec::new(),
    }
}

/// Parses a value as a stamp. Returns 0, which is never written, if the value is malformed.
pub fn stamp(value: &[u8]) -> u64 {
    std::str::from_utf8(value).ok().and_then(|value| value.parse().ok()).unwrap_or(0)
}
