//! Counts and latencies of requests, for metrics and `INFO`.

use crate::api::{ClusterView, Lookups};
use crate::kv::Cost;
use crate::telemetry::latency::Latencies;
use foldhash::HashMap;
use std::collections::BTreeMap;

/// Scripts can invent classes of errors, so only this many are told apart, up to this length.
const MAX_ERROR_CLASSES: usize = 128;
const MAX_ERROR_CLASS_BYTES: usize = 32;
const REDIS_ROUTE: &str = "redis";
const OK: u16 = 200;

/// The completed requests of one HTTP route or one Redis command.
#[derive(Debug, Clone, Default)]
pub struct RequestStats {
    pub latencies: Latencies,
    /// The number of requests by HTTP status, except for 200.
    other_statuses: BTreeMap<u16, u64>,
    /// The number of commands that were not executed because of their arity or the token. Nothing else counts them.
    pub rejected: u64,
    /// Whether the route inspects or controls the cluster, as opposed to reading or writing keys.
    is_operational: bool,
}

impl RequestStats {
    /// Returns the number of requests by HTTP status.
    pub fn statuses(&self) -> impl Iterator<Item = (u16, u64)> {
        let succeeded = (OK, self.latencies.count() - self.count_from(0));
        Some(succeeded).filter(|(_, count)| *count > 0).into_iter().chain(self.other_statuses.clone())
    }

    /// Returns the number of requests whose status is at least `status`, and is not 200.
    pub fn count_from(&self, status: u16) -> u64 {
        self.other_statuses.range(status..).map(|(_, count)| count).sum()
    }

    fn merge(&mut self, other: &RequestStats) {
        self.latencies.merge(&other.latencies);
        for (status, count) in &other.other_statuses {
            *self.other_statuses.entry(*status).or_default() += count;
        }
    }
}

/// The requests that a node has received.
#[derive(Debug, Clone, Default)]
pub struct Statistics {
    /// The route `redis` has only the requests that are not in `commands`.
    routes: HashMap<&'static str, RequestStats>,
    commands: Vec<(&'static str, RequestStats)>,
    /// Indexes into `commands`: by name, and of the last one used.
    indexes: HashMap<&'static str, usize>,
    last: usize,
    /// The number of Redis errors, by their first word and in total.
    pub error_classes: BTreeMap<String, u64>,
    pub errors: u64,
    pub lookups: Lookups,
    /// Indexed by number, up to the highest that has been used.
    databases: Vec<DatabaseStats>,
}

/// The requests for one database.
#[derive(Debug, Clone, Copy, Default)]
pub struct DatabaseStats {
    /// The [generation](crate::api::DatabasePolicy::generation) that they belong to.
    generation: u32,
    pub commands: u64,
    pub lookups: Lookups,
}

impl Statistics {
    pub fn add_http(&mut self, route: &'static str, is_operational: bool, status: u16, duration_us: u64) {
        let stats = self.routes.entry(route).or_default();
        stats.latencies.record(duration_us, 1);
        stats.is_operational = is_operational;
        if status != OK {
            *stats.other_statuses.entry(status).or_default() += 1;
        }
    }

    #[inline]
    fn command(&mut self, name: &'static str) -> &mut RequestStats {
        if !self.commands.get(self.last).is_some_and(|(last, _)| std::ptr::eq(*last, name)) {
            self.last = *self.indexes.entry(name).or_insert_with(|| {
                self.commands.push((name, RequestStats::default()));
                self.commands.len() - 1
            });
        }
        &mut self.commands[self.last].1
    }

    /// Records `count` calls of a Redis command, each of which took `duration_us`.
    #[inline]
    pub fn add_calls(&mut self, command: &'static str, count: u64, duration_us: u64) {
        self.command(command).latencies.record(duration_us, count);
    }

    /// Marks one of the recorded calls as failed.
    pub fn add_failure(&mut self, command: &'static str, status: u16, error: &str) {
        *self.command(command).other_statuses.entry(status).or_default() += 1;
        self.add_error(error);
    }

    /// Records a Redis request that was not executed. `command` is `None` if it is unknown.
    pub fn add_rejection(&mut self, command: Option<&'static str>, status: u16, error: &str) {
        command.into_iter().for_each(|command| self.command(command).rejected += 1);
        self.add_http(REDIS_ROUTE, false, status, 0);
        self.add_error(error);
    }

    fn add_error(&mut self, error: &str) {
        /// The classes that scripts invent must not crowd these out.
        const OWN_CLASSES: &str = "CLUSTERDOWN CROSSSLOT ERR EXECABORT LOADING NOAUTH NOPERM NOSCRIPT OOM \
            TRYAGAIN WRONGPASS WRONGTYPE";
        let is_class = |word: &&str| {
            (1..=MAX_ERROR_CLASS_BYTES).contains(&word.len())
                && word.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
        };
        let class = error.split_once(' ').map(|(word, _)| word).filter(is_class).unwrap_or("ERR");
        self.errors += 1;
        if let Some(count) = self.error_classes.get_mut(class) {
            *count += 1;
        } else if self.error_classes.len() < MAX_ERROR_CLASSES
            || OWN_CLASSES.split(' ').any(|own| own == class)
        {
            self.error_classes.insert(class.to_owned(), 1);
        }
    }

    /// Records `commands` requests for `database`, with their total `cost`.
    #[inline]
    pub fn add_cost(&mut self, database: u8, commands: u64, cost: &Cost) {
        let lookups = Lookups { hits: cost.work.hits.into(), misses: cost.work.misses.into() };
        self.lookups += lookups;
        let stats = self.database_mut(database);
        stats.commands += commands;
        stats.lookups += lookups;
    }

    #[inline]
    fn database_mut(&mut self, database: u8) -> &mut DatabaseStats {
        let index = usize::from(database);
        if self.databases.len() <= index {
            self.databases.resize(index + 1, DatabaseStats::default());
        }
        &mut self.databases[index]
    }

    /// Returns the databases that have had requests. First forgets those that `view` shows to have been dropped.
    pub fn databases(&mut self, view: &ClusterView) -> BTreeMap<u8, DatabaseStats> {
        for (database, settings) in &view.databases {
            let generation = settings.policy.generation;
            let stats = self.database_mut(*database);
            if stats.generation != generation {
                *stats = DatabaseStats { generation, ..DatabaseStats::default() };
            }
        }
        (0..=u8::MAX).zip(self.databases.iter().copied()).filter(|(_, stats)| stats.commands > 0).collect()
    }

    /// Returns the statistics of each Redis command, or subcommand such as `client|list`.
    pub fn commands(&self) -> BTreeMap<&'static str, &RequestStats> {
        self.commands.iter().map(|(name, stats)| (*name, stats)).collect()
    }

    /// Returns the statistics of each route. All Redis commands share one.
    pub fn routes(&self) -> BTreeMap<&'static str, RequestStats> {
        let mut routes = BTreeMap::from_iter(self.routes.clone());
        self.commands.iter().for_each(|(_, stats)| routes.entry(REDIS_ROUTE).or_default().merge(stats));
        routes
    }

    /// Adds up the Redis commands, and the HTTP requests for keys.
    pub(super) fn total(&self) -> RequestStats {
        let mut total = RequestStats::default();
        let all = self.routes.values().chain(self.commands.iter().map(|(_, stats)| stats));
        all.filter(|stats| !stats.is_operational).for_each(|stats| total.merge(stats));
        total
    }

    /// Implements `CONFIG RESETSTAT`, which leaves the routes as they are.
    pub fn reset(&mut self) {
        let routes = self.routes().into_iter().collect();
        let cleared = |stats: &DatabaseStats| DatabaseStats {
            generation: stats.generation,
            ..DatabaseStats::default()
        };
        *self = Statistics {
            routes,
            databases: self.databases.iter().map(cleared).collect(),
            ..Statistics::default()
        };
    }
}
