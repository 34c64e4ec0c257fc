//! What clients did and were answered, and whether one order explains it all.

use crate::keys;
use crate::linear::{self, Effect, Op, Precondition, Verdict};
use crate::system::{MS, System};
use catstore::cluster::slot_migration::SlotSet;
use catstore::cluster::slots::slot;
use catstore::replica::command::{BatchCommand, Command, Condition, Put, Reply, Request};
use std::collections::BTreeMap;

/// A time to live may end early by a part that its leader's drift and the time of day take, in hundredths, and by what a migration of
/// slots, or several of them, put the group's clock forward, in milliseconds.
const EARLY: (u64, u64) = (15, 5000);

/// One operation and its answer.
#[derive(Debug, Clone)]
pub enum Did {
    /// A write; no reply if its outcome is unknown.
    Write(Command, Option<Reply>),
    /// A clear of a group that owned these slots.
    Clear(SlotSet),
    /// A read of a key, and the stamp of what it found.
    Read(Vec<u8>, Option<u64>),
}

/// By key: a version.
pub type Versions = BTreeMap<Vec<u8>, u64>;

/// Everything that clients saw.
#[derive(Default)]
pub struct History {
    done: Vec<(u64, Option<u64>, Did)>,
    stamps: u64,
    /// The version of each value, by its stamp.
    versions: BTreeMap<u64, u64>,
    /// The stamp of the value that a key had in a version.
    values: BTreeMap<(Vec<u8>, u64), u64>,
    /// The newest version of each key that somebody saw.
    pub newest: Versions,
    /// Complete lists: when each began and ended, and the keys in it.
    pub lists: Vec<(u64, u64, Vec<Vec<u8>>)>,
    /// Requests with ids and their first answers.
    pub past: Vec<(Request, Reply)>,
}

impl History {
    /// A number that no other write has.
    pub fn next_stamp(&mut self) -> u64 {
        self.stamps += 1;
        self.stamps
    }

    /// Writes down an operation.
    pub fn add(&mut self, invoked: u64, returned: Option<u64>, did: Did) {
        self.done.push((invoked, returned, did));
    }

    /// A value has one version, a version of a key has one value, and somebody wrote it.
    pub fn pair(&mut self, sys: &mut System, key: &[u8], stamp: u64, version: u64) {
        let known = *self.versions.entry(stamp).or_insert(version);
        let owner = *self.values.entry((key.to_vec(), version)).or_insert(stamp);
        if stamp == 0 || stamp > self.stamps || known != version || owner != stamp {
            let key = String::from_utf8_lossy(key);
            sys.fail(format!(
                "{key} holds value {stamp} in version {version}; it had version {known}, and that version value {owner}"
            ));
        }
    }

    /// The version of a key was seen by an operation, and perhaps its value. Versions never go back, whichever group has the key:
    /// `before` holds those that had been seen when it was asked for.
    pub fn saw(&mut self, sys: &mut System, key: &[u8], stamp: Option<u64>, version: u64, before: &Versions) {
        if let Some(stamp) = stamp {
            self.pair(sys, key, stamp, version);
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

    /// Is there one order for each key that explains every answer? Errors say for which key there is none.
    pub fn check(&self, sys: &mut System) -> Result<(), String> {
        for key in (0..keys::KEYS).map(keys::key) {
            let mut ops = self.of_key(&key);
            // A list holds every key that existed from its beginning to its end.
            for (began, ended, _) in self.lists.iter().filter(|(.., listed)| !listed.contains(&key)) {
                if let Some(op) = ops.iter().find(|op| stays(op, &ops, *began, *ended)) {
                    let key = String::from_utf8_lossy(&key);
                    return Err(format!("the list from {began} to {ended} lacks {key}, which {op:?} wrote"));
                }
            }
            match linear::check(&ops) {
                Verdict::Linearizable => sys.count("linearizable history"),
                Verdict::Inconclusive => sys.count("history too hard to check"),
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

    /// What was done to one key.
    fn of_key(&self, key: &[u8]) -> Vec<Op> {
        let mut ops = Vec::new();
        for (invoked, returned, did) in &self.done {
            let (invoked, returned) = (*invoked, *returned);
            let effects = match did {
                Did::Read(name, stamp) if name == key => {
                    vec![(stamp.map_or(Precondition::Absent, Precondition::Equals), Effect::Keep)]
                }
                Did::Clear(slots) if slots.contains(slot(key)) => vec![(Precondition::Any, Effect::Remove)],
                Did::Write(command, reply) => self.write(key, command, reply.as_ref()),
                _ => Vec::new(),
            };
            ops.extend(effects.iter().map(|(need, effect)| Op {
                invoked,
                returned,
                precondition: *need,
                effect: *effect,
            }));
            if let (Did::Write(command, _), Some((_, Effect::Set(value)))) = (did, effects.first())
                && let Some(put) = puts(command).into_iter().find(|put| stamp(&put.value) == *value)
                && let Some(ttl) = put.ttl
            {
                // It ends by itself, not before its time; nobody is told when.
                let invoked = invoked + ttl.saturating_sub(ttl * EARLY.0 / 100 + EARLY.1) * MS;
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

    /// What a command did to a key, by its reply.
    fn write(&self, key: &[u8], command: &Command, reply: Option<&Reply>) -> Vec<(Precondition, Effect)> {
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
                let need = match (put.condition, reply) {
                    (Condition::Any | Condition::Exists, Some(Reply::Stored { created, .. })) => {
                        if *created {
                            Precondition::Absent
                        } else {
                            Precondition::Present
                        }
                    }
                    (condition, _) => holds(&condition),
                };
                vec![(need, Effect::Set(stamp(&put.value)))]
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

/// True if what `op` wrote, or something that followed it, was there from `began` to `ended`.
fn stays(op: &Op, ops: &[Op], began: u64, ended: u64) -> bool {
    let wrote = matches!(op.effect, Effect::Set(_)) && op.returned.is_some_and(|returned| returned <= began);
    let removes = |other: &Op| {
        let before = other.returned.is_some_and(|returned| returned < op.invoked);
        other.effect == Effect::Remove && other.invoked <= ended && !before
    };
    wrote && !ops.iter().any(removes)
}

/// The values that a command writes.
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

/// The stamp that a value is; 0 if nobody wrote it.
pub fn stamp(value: &[u8]) -> u64 {
    std::str::from_utf8(value).ok().and_then(|value| value.parse().ok()).unwrap_or(0)
}
