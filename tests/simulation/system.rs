//! Virtual time and what happens when, chance, the network, and what must be the same for all who see it.

use crate::doubles::SeededRng;
use crate::planted::Bug;
use crate::world::World;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

/// A millisecond, in the unit of virtual time.
pub const MS: u64 = 1000;
/// A second, in the unit of virtual time.
pub const SECOND: u64 = 1000 * MS;

/// A machine of the simulation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Place {
    /// A master, by Raft id.
    Master(u64),
    /// A worker, by Raft id.
    Worker(u64),
    /// A client.
    Client(u64),
}

/// Something that happens.
type Event = Box<dyn FnOnce(&mut World)>;

/// Everything that members and clients share.
pub struct System {
    /// Virtual time, microseconds.
    pub now: u64,
    /// Chance.
    pub random: SeededRng,
    /// The network.
    pub net: Net,
    /// The bug that is planted.
    pub bug: Bug,
    /// True while faults go on.
    pub faults: bool,
    /// How often what happened.
    pub counts: BTreeMap<&'static str, u64>,
    /// The first thing that must not be.
    pub failure: Option<String>,
    /// Members whose last run has come to its end, or who have started, and at whom nobody has looked since.
    pub changed: Vec<Place>,
    /// Members lose power with such a chance (one in so many) after they voted; 0 never.
    pub power_after_vote: u64,
    /// So many of its own entries may wait for a majority before a leader proposes another one: 1 in production; 2 in
    /// one seed of four, where more overtakes more.
    pub in_flight: usize,
    /// The highest version that each group acknowledged, or that was read there.
    acknowledged: BTreeMap<u32, u64>,
    seen: BTreeMap<(&'static str, u32, u64), u64>,
    /// What will happen, by time and in the order in which it was planned.
    queue: BTreeMap<(u64, u64), Event>,
    planned: u64,
}

impl System {
    /// A new one.
    pub fn new(seed: u64, bug: Bug) -> System {
        System {
            now: 0,
            random: SeededRng::new(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15)),
            net: Net::default(),
            bug,
            faults: true,
            counts: BTreeMap::new(),
            failure: None,
            changed: Vec::new(),
            power_after_vote: 0,
            in_flight: 1,
            acknowledged: BTreeMap::new(),
            seen: BTreeMap::new(),
            queue: BTreeMap::new(),
            planned: 0,
        }
    }

    /// Plans what happens in `delay` microseconds.
    pub fn after(&mut self, delay: u64, event: impl FnOnce(&mut World) + 'static) {
        self.planned += 1;
        self.queue.insert((self.now + delay, self.planned), Box::new(event));
    }

    /// The next event; time goes on to it.
    pub fn next(&mut self) -> Option<Event> {
        let ((at, _), event) = self.queue.pop_first()?;
        self.now = at;
        Some(event)
    }

    /// Counts something.
    pub fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    /// Something that must not be.
    pub fn fail(&mut self, why: String) {
        self.failure.get_or_insert(why);
    }

    /// Whoever sees this of a group must see the same.
    pub fn agree(&mut self, what: &'static str, group: u32, number: u64, seen: impl Hash) {
        let mut hasher = DefaultHasher::new();
        seen.hash(&mut hasher);
        let seen = hasher.finish();
        if *self.seen.entry((what, group, number)).or_insert(seen) != seen {
            self.fail(format!("{what} {number} of group {group} is not the same for all members"));
        }
    }

    /// The highest version that `group` acknowledged, or that was read there.
    pub fn acknowledged(&self, group: u32) -> u64 {
        self.acknowledged.get(&group).copied().unwrap_or(0)
    }

    /// `group` acknowledged this version, or it was read there.
    pub fn acknowledge(&mut self, group: u32, version: u64) {
        let highest = self.acknowledged.entry(group).or_default();
        *highest = version.max(*highest);
    }

    /// A number from `low` to `high` inclusive.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.random.next_u64() % (high - low + 1)
    }

    /// True once in `times`; never if that is 0.
    pub fn one_in(&mut self, times: u64) -> bool {
        times > 0 && self.random.next_u64().is_multiple_of(times)
    }

    /// One of them, if there is any.
    pub fn pick<T: Clone>(&mut self, from: &[T]) -> Option<T> {
        from.get(self.random.up_to(from.len().saturating_sub(1))).cloned()
    }

    /// Sends something from one place to another: how long each copy of it takes; none if it is lost.
    pub fn send(&mut self, from: Place, to: Place) -> Vec<u64> {
        if from == to {
            return vec![0];
        }
        if self.net.is_cut(from, to, self.now) || self.random.next_u64() % 1000 < self.net.lose {
            self.count("message lost");
            return Vec::new();
        }
        let mut delays = vec![self.delay()];
        if self.random.next_u64() % 1000 < self.net.repeat {
            self.count("message repeated");
            delays.push(self.delay() + self.between(0, 50 * MS));
        }
        delays
    }

    fn delay(&mut self) -> u64 {
        let mut delay = self.between(100, 600);
        if self.random.next_u64() % 1000 < self.net.slow {
            self.count("message delayed");
            delay += self.between(MS, self.net.longest);
        }
        delay
    }
}

/// What the network does to messages.
#[derive(Debug, Default)]
pub struct Net {
    /// Cut links, one way each, and until when.
    cuts: BTreeMap<(Place, Place), u64>,
    /// So many of a thousand messages are lost.
    pub lose: u64,
    /// So many arrive twice.
    pub repeat: u64,
    /// So many are late,
    pub slow: u64,
    /// by up to this, microseconds.
    pub longest: u64,
}

impl Net {
    /// Cuts the way from one place to another.
    pub fn cut(&mut self, from: Place, to: Place, until: u64) {
        let end = self.cuts.entry((from, to)).or_default();
        *end = until.max(*end);
    }

    /// Cuts the ways between one place and others.
    pub fn isolate(&mut self, one: Place, others: &[Place], until: u64) {
        for other in others.iter().filter(|other| **other != one) {
            self.cut(one, *other, until);
            self.cut(*other, one, until);
        }
    }

    fn is_cut(&self, from: Place, to: Place, now: u64) -> bool {
        self.cuts.get(&(from, to)).is_some_and(|until| *until > now)
    }
}
