//! What the clients of a node are doing: statistics, the slow log, a sample of requests, and their history.
//!
//! The node that a client is connected to records its requests, with the [`Cost`] that their leaders have reported. For
//! most requests it only adds to the [`Statistics`]. The adapter builds a [`Summary`] of the few that are slow, have
//! failed or are sampled.

pub mod blocked;
pub mod clients;
mod history;
pub mod orders;
pub mod sizes;
pub mod slow_log;
mod statistics;
pub mod top;

pub use statistics::{RequestStats, Statistics};

use crate::access::Caller;
use crate::api::slots::split_database;
use crate::api::{Cause, Phases, Sender};
use crate::kv::Cost;
use parking_lot::Mutex;

/// The limits of a [`Summary`]. Those on arguments are the ones that the slow log of Redis has.
const MAX_KEYS: usize = 16;
const MAX_KEY_BYTES: usize = 256;
const MAX_ARGUMENTS: usize = 32;
const MAX_ARGUMENT_BYTES: usize = 128;

/// The records of one node.
#[derive(Default)]
pub struct Activity {
    pub statistics: Mutex<Statistics>,
    pub slow_log: slow_log::Log,
    pub samples: top::Samples,
    pub clients: clients::Clients,
    pub history: Mutex<history::History>,
    pub sizes: sizes::Sizes,
}

/// One request, or the commands of a pipeline that were executed together.
#[derive(Debug, Clone, Copy)]
pub struct Execution<'a> {
    /// The number of commands, at least 1.
    pub count: usize,
    pub duration_us: u64,
    pub cost: &'a Cost,
}

impl Execution<'_> {
    /// Divides the duration. The reported waits can add up to more, because groups work concurrently.
    fn phases(&self) -> Phases {
        let mut queue_us = self.duration_us;
        let reported = [self.cost.evaluation_us, self.cost.fsync_us, self.cost.replication_us];
        let [evaluation_us, fsync_us, replication_us] = reported.map(|time_us| {
            let time_us = queue_us.min(time_us.into());
            queue_us -= time_us;
            time_us
        });
        Phases { queue_us, evaluation_us, fsync_us, replication_us }
    }
}

/// The commands of an [`Execution`], as their adapter describes them.
pub trait Commands {
    fn summarize(&self, index: usize) -> Summary;

    /// Returns the index of the command with the fingerprint in [`Cost::slowest`], or else of the likeliest one.
    fn find_slowest(&self, _fingerprint: u32) -> usize {
        0
    }
}

impl Activity {
    /// Samples an execution, and logs it if it was slow. `failure` is the first of its commands that must be logged in
    /// any case, with the cause and the error.
    #[inline]
    pub fn observe(
        &self,
        execution: Execution<'_>,
        failure: Option<(usize, Cause, &str)>,
        commands: &dyn Commands,
    ) {
        self.samples.observe(execution, commands);
        match failure {
            Some((index, cause, error)) => {
                self.slow_log.add_failure(execution, commands.summarize(index), cause, error)
            }
            None => self.slow_log.observe(execution, commands),
        }
    }
}

/// Decides who may see a request.
#[derive(Debug)]
pub struct Audience {
    sender: Caller,
    /// The start of the first keys, in their stored form.
    keys: Vec<Vec<u8>>,
}

impl Audience {
    pub fn new<'a>(sender: &Caller, keys: impl IntoIterator<Item = &'a [u8]>) -> Audience {
        let keys = keys.into_iter().take(MAX_KEYS).map(|key| key[..key.len().min(MAX_KEY_BYTES)].to_vec());
        Audience { sender: sender.clone(), keys: keys.collect() }
    }

    /// Returns whether `viewer` may read all that the sender may read.
    pub fn includes(&self, viewer: &Caller) -> bool {
        viewer.covers(&self.sender)
    }
}

/// A description of a request, of bounded size.
#[derive(Debug)]
pub struct Summary {
    pub audience: Audience,
    pub client: Sender,
    pub command: String,
    /// The selected database.
    pub database: u8,
    /// See [`shorten`].
    pub arguments: Vec<Vec<u8>>,
}

impl Summary {
    /// Returns the database of the first key, or else the selected one.
    fn used_database(&self) -> u8 {
        self.key().map_or(self.database, |(database, _)| database)
    }

    /// Returns the database and the name of the first key.
    fn key(&self) -> Option<(u8, &[u8])> {
        self.audience.keys.first().map(|key| split_database(key))
    }
}

/// Copies the start of a request that has `count` arguments, and notes what is left out as Redis does.
pub fn shorten<'a>(arguments: impl IntoIterator<Item = &'a [u8]>, count: usize) -> Vec<Vec<u8>> {
    let kept = if count > MAX_ARGUMENTS { MAX_ARGUMENTS - 1 } else { count };
    let copy = |argument: &[u8]| match argument.split_at_checked(MAX_ARGUMENT_BYTES) {
        Some((start, rest @ [_, ..])) => {
            [start, format!("... ({} more bytes)", rest.len()).as_bytes()].concat()
        }
        _ => argument.to_vec(),
    };
    let note = (count > kept).then(|| format!("... ({} more arguments)", count - kept).into());
    arguments.into_iter().take(kept).map(copy).chain(note).collect()
}
