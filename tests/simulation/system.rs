//! The simulation kernel: virtual time, the event queue, randomness, the network, and agreement checks.

use crate::checks::model::ExpiryTolerance;
use crate::cluster::instrumented::Journal;
use crate::faults::injected_bugs::Bug;
use crate::world::World;
use catstore::internals::kv;
use catstore::internals::replica::HistoryLimits;
use catstore::internals::store::doubles::SeededRng;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, Hash};
use std::sync::Arc;

/// One millisecond of virtual time.
pub const MS: u64 = 1000;
/// One second of virtual time.
pub const SECOND: u64 = 1000 * MS;

/// A network endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Endpoint {
    /// A master, by Raft ID.
    Master(u64),
    /// A worker, by Raft ID.
    Worker(u64),
    /// A client, by number.
    Client(u64),
}

type Event = Box<dyn FnOnce(&mut World)>;

/// The right of a member to serve reads by itself.
pub struct Lease {
    /// The member's current term.
    pub term: u64,
    /// The true time at which the lease ends.
    pub end: u64,
}

/// State shared by all nodes and clients.
pub struct System {
    /// Virtual time in microseconds.
    pub now: u64,
    /// The only source of randomness. Changing the order or number of draws changes what every seed does.
    pub random: SeededRng,
    pub net: Network,
    /// The injected bug.
    pub bug: Bug,
    /// False once the recovery period has begun.
    pub faults_enabled: bool,
    /// No new fault begins before this time.
    pub calm_until: u64,
    /// Number of occurrences of each event, for coverage.
    pub counts: BTreeMap<&'static str, u64>,
    /// A hash of the time of every event, of every count, and of every entry and state that was compared.
    pub trace: u64,
    /// The first invariant violation.
    pub failure: Option<String>,
    /// Members that have started or finished a round since the world last inspected them.
    pub changed: Vec<Endpoint>,
    /// After granting a vote, a member loses power with probability 1/N. A value of 0 disables this fault.
    pub power_loss_after_vote: u64,
    /// The settings of all workers.
    pub keyspace_config: kv::Config,
    /// How much of its log each member retains for watchers.
    pub history: HistoryLimits,
    pub journal: Arc<Mutex<Journal>>,
    /// The requests whose cancellation has reached the worker, as (client, attempt) pairs.
    pub cancelled: BTreeSet<(u64, u64)>,
    /// The nodes whose wall clock has been wrong by more than a few seconds.
    pub wrong_clocks: BTreeSet<Endpoint>,
    /// Whether every wall clock shows the true time for the whole run.
    pub has_exact_clocks: bool,
    /// Whether the workers run with `--reads lease`. Their clocks are then exact, and never stop.
    pub trusts_clocks: bool,
    pub expiry_tolerance: ExpiryTolerance,
    /// The true time in Unix milliseconds at which an entry was evaluated, by group, index and term.
    pub evaluated_at: BTreeMap<(u32, u64, u64), u64>,
    /// The lease of each member, by group and Raft ID.
    pub leases: BTreeMap<(u32, u64), Lease>,
    /// For each group, the index of the last entry that was checked, and the furthest that its clock has been behind
    /// the true time in milliseconds.
    clock_lags: BTreeMap<u32, (u64, i64)>,
    /// The highest version acknowledged or read in each group.
    acknowledged: BTreeMap<u32, u64>,
    /// Hash of the first value passed to [`System::check_agreement`] for each kind, group, and index or term.
    seen: foldhash::HashMap<(&'static str, u32, u64), u64>,
    /// Scheduled events, ordered by time and then by insertion.
    queue: BTreeMap<(u64, u64), Event>,
    sequence: u64,
}

impl System {
    pub fn new(seed: u64, bug: Bug) -> System {
        let mut random = SeededRng::new(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let has_exact_clocks = random.up_to(1) == 0;
        System {
            now: 0,
            random,
            net: Network::default(),
            bug,
            faults_enabled: true,
            calm_until: 0,
            counts: BTreeMap::new(),
            trace: 0,
            failure: None,
            changed: Vec::new(),
            power_loss_after_vote: 0,
            keyspace_config: kv::Config::default(),
            history: crate::cluster::watch_feed::history_limits(seed, bug),
            journal: Arc::default(),
            cancelled: BTreeSet::new(),
            wrong_clocks: BTreeSet::new(),
            has_exact_clocks,
            trusts_clocks: has_exact_clocks && seed % 5 < 2,
            expiry_tolerance: if has_exact_clocks { ExpiryTolerance::EXACT } else { ExpiryTolerance::SKEWED },
            evaluated_at: BTreeMap::new(),
            leases: BTreeMap::new(),
            clock_lags: BTreeMap::new(),
            acknowledged: BTreeMap::new(),
            seen: Default::default(),
            queue: BTreeMap::new(),
            sequence: 0,
        }
    }

    /// Schedules an event after `delay` microseconds.
    pub fn after(&mut self, delay: u64, event: impl FnOnce(&mut World) + 'static) {
        self.sequence += 1;
        self.queue.insert((self.now + delay, self.sequence), Box::new(event));
    }

    /// Removes the next event and advances the clock to it.
    pub fn next(&mut self) -> Option<Event> {
        let ((at, sequence), event) = self.queue.pop_first()?;
        self.now = at;
        self.add_to_trace((at, sequence));
        Some(event)
    }

    fn add_to_trace(&mut self, step: impl Hash) {
        self.trace = foldhash::quality::FixedState::default().hash_one((self.trace, step));
    }

    pub fn may_fail(&self) -> bool {
        self.faults_enabled && self.now >= self.calm_until
    }

    /// Counts an occurrence of `event`.
    pub fn count(&mut self, event: &'static str) {
        *self.counts.entry(event).or_default() += 1;
        self.add_to_trace(event);
    }

    /// Records an invariant violation. Only the first one is kept.
    pub fn fail(&mut self, reason: String) {
        self.failure.get_or_insert(reason);
    }

    /// Checks that every member of `group` observes the same value for `what` at this index or term.
    pub fn check_agreement(&mut self, what: &'static str, group: u32, number: u64, seen: impl Hash) {
        let seen = foldhash::quality::FixedState::default().hash_one(seen);
        self.add_to_trace(seen);
        if *self.seen.entry((what, group, number)).or_insert(seen) != seen {
            self.fail(format!("{what} {number} of group {group} differs between members"));
        }
    }

    /// Checks that no other member holds a lease at the moment when `leader` is elected in `term`. A lease of
    /// a later term does not count: a candidate that was paused may read its votes late, and then leads a
    /// term in which it can commit nothing.
    pub fn check_no_lease(&mut self, group: u32, leader: u64, term: u64) {
        let mut leases = self.leases.range((group, 0)..=(group, u64::MAX));
        let is_violated = |lease: &Lease| lease.end > self.now && lease.term <= term;
        if let Some(((_, holder), _)) = leases.find(|((_, id), lease)| *id != leader && is_violated(lease)) {
            self.fail(format!("member {leader} of group {group} was elected during the lease of {holder}"));
        }
    }

    /// Checks that the clock in a committed entry has not gained on the true time since any earlier entry. Otherwise, a
    /// TTL that spans both would end early.
    pub fn check_clock(&mut self, group: u32, index: u64, term: u64, clock: u64) {
        let Some(true_time) = self.evaluated_at.remove(&(group, index, term)) else { return };
        let lag = true_time as i64 - clock as i64;
        let (last_index, max_lag) = *self.clock_lags.entry(group).or_insert((index, lag));
        if index <= last_index {
            return;
        }
        self.clock_lags.insert(group, (index, lag.max(max_lag)));
        match max_lag - lag {
            0 => {}
            ..0 => self.count("group clock left out time"),
            gain => self.fail(format!("the clock of group {group} gained {gain} ms by entry {index}")),
        }
    }

    /// Returns the highest version acknowledged or read in `group`.
    pub fn acknowledged(&self, group: u32) -> u64 {
        self.acknowledged.get(&group).copied().unwrap_or(0)
    }

    /// Records that `group` acknowledged or served `version`.
    pub fn acknowledge(&mut self, group: u32, version: u64) {
        let highest = self.acknowledged.entry(group).or_default();
        *highest = version.max(*highest);
    }

    /// Returns a random number in `low..=high`.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.random.next_u64() % (high - low + 1)
    }

    /// Returns true with probability `1 / times`, or false if `times` is 0.
    pub fn one_in(&mut self, times: u64) -> bool {
        times > 0 && self.random.next_u64().is_multiple_of(times)
    }

    /// Picks a random element.
    pub fn pick<T: Clone>(&mut self, from: &[T]) -> Option<T> {
        from.get(self.random.up_to(from.len().saturating_sub(1))).cloned()
    }

    /// Simulates sending a message. Returns one delay per delivery: none if the message is lost, and two if it is
    /// duplicated.
    pub fn send(&mut self, from: Endpoint, to: Endpoint) -> Vec<u64> {
        if from == to {
            return vec![0];
        }
        if self.net.is_cut(from, to, self.now) || self.random.next_u64() % 1000 < self.net.loss_rate {
            self.count("message lost");
            return Vec::new();
        }
        let mut delays = vec![self.delay()];
        if self.random.next_u64() % 1000 < self.net.duplicate_rate {
            self.count("message duplicated");
            delays.push(self.delay() + self.between(0, 50 * MS));
        }
        delays
    }

    fn delay(&mut self) -> u64 {
        let mut delay = self.between(100, 600);
        if self.random.next_u64() % 1000 < self.net.delay_rate {
            self.count("message delayed");
            delay += self.between(MS, self.net.max_delay);
        }
        delay
    }
}

/// The active network faults.
#[derive(Debug, Default)]
pub struct Network {
    /// The time at which each cut link is restored. Links are directional.
    cuts: BTreeMap<(Endpoint, Endpoint), u64>,
    /// Messages lost per thousand.
    pub loss_rate: u64,
    /// Messages duplicated per thousand.
    pub duplicate_rate: u64,
    /// Messages delayed per thousand.
    pub delay_rate: u64,
    /// Maximum extra delay in microseconds.
    pub max_delay: u64,
}

impl Network {
    /// Cuts the link from `from` to `to`.
    pub fn cut(&mut self, from: Endpoint, to: Endpoint, until: u64) {
        let end = self.cuts.entry((from, to)).or_default();
        *end = until.max(*end);
    }

    /// Cuts the links between `node` and `others` in both directions.
    pub fn isolate(&mut self, node: Endpoint, others: &[Endpoint], until: u64) {
        for other in others.iter().filter(|other| **other != node) {
            self.cut(node, *other, until);
            self.cut(*other, node, until);
        }
    }

    /// Whether the link from `from` to `to` is cut.
    pub fn is_cut(&self, from: Endpoint, to: Endpoint, now: u64) -> bool {
        self.cuts.get(&(from, to)).is_some_and(|until| *until > now)
    }
}
