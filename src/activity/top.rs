//! A sample of recent requests, from which the busiest commands, keys and clients are estimated.
//!
//! On average, one request in each *interval* is sampled, and stands for that many. The interval follows the load, so
//! sampling costs the same at any rate. An expensive request is always sampled, and stands for itself.

use super::{Commands, Execution, Summary};
use crate::access::Caller;
use crate::api::slots::split_database;
use crate::api::{ClusterView, JsonBytes, Load, Phases, Subject, Top, TopRow};
use crate::encoding::text::printable;
use parking_lot::Mutex;
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::time::{Duration, Instant};

pub(super) const WINDOW: Duration = Duration::from_secs(10);
/// The interval is chosen for this many samples per tick, and doubles whenever that many have been taken.
const SAMPLES_PER_TICK: u64 = 64;
/// The window shrinks if it has more samples.
const MAX_SAMPLES: usize = 2048;
/// The number of rows with the most requests, and with the most evaluation time, for the cluster and for a node.
const ROWS: usize = 20;
const NODE_ROWS: usize = 50;
/// A client is slow if it takes this many microseconds of evaluation for each request, and in each second.
const SLOW_REQUEST_US: f64 = 5000.0;
const SLOW_CLIENT_US: u64 = 50_000;
/// A key is hot if it gets this many requests a second, and either this share of all or this multiple of the
/// next key's.
const HOT_KEY_RATE: f64 = 1000.0;
const HOT_KEY_SHARE: f64 = 0.2;
const HOT_KEY_FACTOR: f64 = 4.0;
/// Its requests must also wait for this many microseconds a second, which means that on average one is always waiting.
const HOT_KEY_QUEUE_US: u64 = 1_000_000;
/// Disks and followers are slow if a write waits this many microseconds for them on average, as in the alert rules.
pub(super) const SLOW_COMMIT_US: u64 = 25_000;
/// Fewer writes a second say too little about the followers.
const MIN_WRITE_RATE: f64 = 1.0;

struct Sample {
    taken_at: Instant,
    weight: u64,
    phases: Phases,
    summary: Summary,
}

struct Window {
    samples: VecDeque<Arc<Sample>>,
    /// No sample since this time has been dropped.
    start: Instant,
    interval: u64,
    /// The number of random samples since the last tick, and the sum of their weights.
    taken: u64,
    weight: u64,
}

impl Default for Window {
    fn default() -> Window {
        Window { samples: VecDeque::new(), start: Instant::now(), interval: 1, taken: 0, weight: 0 }
    }
}

impl Window {
    /// Counts a random sample. Returns its weight, and the distance to the next.
    fn advance(&mut self) -> (u64, u64) {
        let weight = self.interval;
        self.taken += 1;
        self.weight += weight;
        self.interval <<= u32::from(self.taken.is_multiple_of(SAMPLES_PER_TICK));
        // A constant distance would miss some commands of a client that repeats a sequence.
        (weight, 1 + RandomState::new().hash_one(()) % (2 * self.interval - 1))
    }

    fn push(&mut self, weight: u64, phases: Phases, summary: Summary) {
        let summary = Summary { arguments: Vec::new(), ..summary };
        self.samples.push_back(Arc::new(Sample { taken_at: Instant::now(), weight, phases, summary }));
        if self.samples.len() > MAX_SAMPLES
            && let Some(dropped) = self.samples.pop_front()
        {
            self.start = dropped.taken_at;
        }
    }
}

/// The samples of a node.
#[derive(Default)]
pub struct Samples {
    /// The number of commands before the next sample.
    countdown: AtomicI64,
    window: Mutex<Window>,
}

impl Samples {
    #[inline]
    pub(super) fn observe(&self, execution: Execution<'_>, commands: &dyn Commands) {
        // While another thread takes a sample, the countdown is negative, which becomes a large index.
        let index = self.countdown.fetch_sub(execution.count as i64, Relaxed) as usize;
        if index < execution.count || execution.cost.slowest.0 > 0 {
            self.take(execution, commands, index);
        }
    }

    #[cold]
    fn take(&self, execution: Execution<'_>, commands: &dyn Commands, mut index: usize) {
        let all = execution.phases();
        let (slowest_us, fingerprint) = execution.cost.slowest;
        // A command waits while the others of its pipeline are evaluated.
        let with_evaluation = |evaluation_us: u64| Phases {
            evaluation_us,
            queue_us: (all.queue_us + all.evaluation_us).saturating_sub(evaluation_us),
            ..all
        };
        let slowest = (slowest_us > 0).then(|| commands.find_slowest(fingerprint));
        if let Some(summary) = slowest.map(|slowest| commands.summarize(slowest)) {
            self.window.lock().push(1, with_evaluation(slowest_us.into()), summary);
        }
        let others = (execution.count - usize::from(slowest.is_some())).max(1) as u64;
        let phases = with_evaluation(all.evaluation_us.saturating_sub(slowest_us.into()) / others);
        while index < execution.count {
            let summary = (Some(index) != slowest).then(|| commands.summarize(index));
            let mut window = self.window.lock();
            let (weight, distance) = window.advance();
            summary.into_iter().for_each(|summary| window.push(weight, phases, summary));
            index += distance as usize;
            self.countdown.store(index as i64 - execution.count as i64, Relaxed);
        }
    }

    pub(super) fn tick(&self) {
        let window = &mut *self.window.lock();
        window.interval = (window.weight / SAMPLES_PER_TICK).max(1);
        window.taken = 0;
        window.weight = 0;
        self.countdown.fetch_min(2 * window.interval as i64 - 2, Relaxed);
        window.start =
            Instant::now().checked_sub(WINDOW).map_or(window.start, |start| start.max(window.start));
        window.samples.retain(|sample| sample.taken_at >= window.start);
    }

    /// Estimates the requests per second of each database. They are rounded up, so that a quiet one does not
    /// seem unused.
    pub fn request_rates(&self) -> BTreeMap<u8, u64> {
        let window = self.window.lock();
        let mut counts = BTreeMap::<u8, u64>::new();
        for sample in &window.samples {
            *counts.entry(sample.summary.used_database()).or_default() += sample.weight;
        }
        let elapsed_ms = (window.start.elapsed().as_millis() as u64).max(1);
        counts.into_iter().map(|(database, count)| (database, (1000 * count).div_ceil(elapsed_ms))).collect()
    }

    /// Adds up the samples that `viewer` may see.
    pub(super) fn report(&self, viewer: &Caller) -> Top {
        let (samples, seconds) = {
            let window = self.window.lock();
            (window.samples.clone(), window.start.elapsed().as_secs_f64())
        };
        let mut top = Top::default();
        for sample in samples.iter().filter(|sample| sample.summary.audience.includes(viewer)) {
            let summary = &sample.summary;
            let requests = sample.weight as f64 / seconds;
            let phases =
                sample.phases.to_array().map(|time_us| (time_us as f64 * requests).round() as u64).into();
            let load = Load { requests, phases };
            top.total += load;
            top.databases.push(TopRow { subject: Subject::Database { db: summary.used_database() }, load });
            top.commands
                .push(TopRow { subject: Subject::Command { command: summary.command.clone() }, load });
            top.clients.push(TopRow { subject: Subject::Client { client: summary.client.clone() }, load });
            for (db, name) in summary.audience.keys.iter().map(|key| split_database(key)) {
                top.keys.push(TopRow { subject: Subject::Key { db, key: JsonBytes(name.to_vec()) }, load });
            }
        }
        condense(top, NODE_ROWS)
    }
}

/// Merges the rows with the same subject, and keeps the first `limit` by requests and by evaluation time.
fn condense(mut top: Top, limit: usize) -> Top {
    for rows in [&mut top.databases, &mut top.commands, &mut top.keys, &mut top.clients] {
        let mut loads = HashMap::<Subject, Load>::new();
        rows.drain(..).for_each(|row| *loads.entry(row.subject).or_default() += row.load);
        rows.extend(loads.into_iter().map(|(subject, load)| TopRow { subject, load }));
        keep_busiest(rows, limit, limit);
    }
    top
}

/// Keeps the `by_requests` rows with the most requests and, of the others, the `by_time` with the most evaluation time.
pub fn keep_busiest(rows: &mut Vec<TopRow>, by_requests: usize, by_time: usize) {
    let compare = |left: &TopRow, right: &TopRow| right.load.requests.total_cmp(&left.load.requests);
    rows.sort_by(compare);
    if let Some(others) = rows.get_mut(by_requests..) {
        others.sort_by_key(|row| Reverse(row.load.phases.evaluation_us));
    }
    rows.truncate(by_requests + by_time);
    rows.sort_by(compare);
}

/// Combines the reports of the nodes, and adds the findings that concern the whole cluster.
pub fn merge(reports: Vec<Top>, unreachable: Vec<String>, view: &ClusterView) -> Top {
    let mut top = Top { unreachable, ..Top::default() };
    for report in reports {
        top.total += report.total;
        top.databases.extend(report.databases);
        top.commands.extend(report.commands);
        top.keys.extend(report.keys);
        top.clients.extend(report.clients);
        top.findings.extend(report.findings);
    }
    let mut top = condense(top, ROWS);
    let findings = [slow_client(&top), hot_key(&top, view), slow_followers(&top)];
    top.findings.extend(findings.into_iter().flatten());
    top
}

fn slow_client(top: &Top) -> Option<String> {
    let mean_us = |row: &TopRow| row.load.phases.evaluation_us as f64 / row.load.requests;
    let slow = top.clients.iter().filter(|row| mean_us(row) >= SLOW_REQUEST_US);
    let row = slow.max_by_key(|row| row.load.phases.evaluation_us)?;
    let (Subject::Client { client }, time_us @ SLOW_CLIENT_US..) =
        (&row.subject, row.load.phases.evaluation_us)
    else {
        return None;
    };
    Some(format!(
        "slow client: the requests of {client} take {:.0} ms each to evaluate, and {} ms of every second",
        mean_us(row) / 1000.0,
        time_us / 1000
    ))
}

fn hot_key(top: &Top, view: &ClusterView) -> Option<String> {
    let [TopRow { subject: Subject::Key { db, key }, load }, others @ ..] = &top.keys[..] else {
        return None;
    };
    let rate = load.requests;
    let share = (load.requests / top.total.requests).min(1.0);
    let stands_out =
        share >= HOT_KEY_SHARE || others.iter().all(|other| rate >= HOT_KEY_FACTOR * other.load.requests);
    (rate >= HOT_KEY_RATE && stands_out && load.phases.queue_us >= HOT_KEY_QUEUE_US).then(|| {
        let key = printable(&key.0);
        let db = view.database_label(*db);
        let percent = 100.0 * share;
        format!("hot key: {key} in database {db} gets {rate:.0} requests a second, {percent:.0}% of all")
    })
}

fn slow_followers(top: &Top) -> Option<String> {
    let writes = top.commands.iter().filter(|row| row.load.phases.replication_us > 0);
    let rate: f64 = writes.map(|row| row.load.requests).sum();
    let mean_us = top.total.phases.replication_us as f64 / rate;
    (rate >= MIN_WRITE_RATE && mean_us >= SLOW_COMMIT_US as f64).then(|| {
        format!(
            "slow replication: a write waits {:.0} ms for followers; check their disks and the network",
            mean_us / 1000.0
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::activity::Audience;
    use crate::api::Sender;
    use crate::kv::Cost;

    /// A pipeline in which every fourth command has the key `hot`.
    struct Pipeline;

    impl Commands for Pipeline {
        fn summarize(&self, index: usize) -> Summary {
            let key = if index.is_multiple_of(4) { "hot".to_owned() } else { index.to_string() };
            let client = Sender::default();
            let audience = Audience::new(&Caller::admin(), [key.as_bytes()]);
            Summary { audience, client, command: "get".into(), database: 0, arguments: Vec::new() }
        }
    }

    #[test]
    fn a_key_is_hot_only_if_many_requests_wait_for_it() {
        let is_hot = |requests, queue_us| {
            let load = Load { requests, phases: Phases { queue_us, ..Phases::default() } };
            let row = TopRow { subject: Subject::Key { db: 0, key: JsonBytes(b"queue".into()) }, load };
            hot_key(&Top { total: load, keys: vec![row], ..Top::default() }, &ClusterView::default())
                .is_some()
        };
        assert!(!is_hot(18.0, 5_000_000) && !is_hot(5000.0, 100_000));
        assert!(is_hot(5000.0, 5_000_000));
    }

    #[test]
    fn few_samples_estimate_many_requests() {
        let samples = Samples::default();
        for _ in 0..10 {
            let execution = Execution { count: 100, duration_us: 1, cost: &Cost::default() };
            (0..1000).for_each(|_| samples.observe(execution, &Pipeline));
            samples.tick();
        }
        let weight: u64 = samples.window.lock().samples.iter().map(|sample| sample.weight).sum();
        assert!((850_000..1_150_000).contains(&weight), "{weight}");
        let top = samples.report(&Caller::admin());
        assert!((0.15..0.35).contains(&(top.keys[0].load.requests / top.total.requests)), "{top:?}");
    }
}
