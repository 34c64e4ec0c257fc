//! The sizes of the databases in the last hour, which each master keeps for the web UI.

use crate::access::Caller;
use crate::api::{ClusterView, DatabaseStatus};
use crate::clock::wall_clock_ms;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};

const POINT_INTERVAL_MS: u64 = 10_000;
const MAX_POINTS: usize = 360;

/// The sizes at one `time`, in Unix milliseconds.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SizePoint {
    time: u64,
    /// By database. Unknown sizes are omitted.
    pub bytes: BTreeMap<u8, u64>,
}

struct Sample {
    time: u64,
    /// The number, the generation and the size of each database.
    sizes: Vec<(u8, u32, u64)>,
}

/// The samples, oldest first.
#[derive(Default)]
pub struct Sizes(Mutex<VecDeque<Sample>>);

impl Sizes {
    /// Returns whether it is time for another point.
    pub fn is_due(&self) -> bool {
        self.0.lock().back().is_none_or(|last| last.time.abs_diff(wall_clock_ms()) >= POINT_INTERVAL_MS)
    }

    pub fn record(&self, databases: &[DatabaseStatus]) {
        let time = wall_clock_ms();
        let measure = |database: &DatabaseStatus| {
            Some((database.number, database.settings.policy.generation, database.bytes?))
        };
        let mut samples = self.0.lock();
        // The clock may have been set back.
        samples.retain(|sample| sample.time < time);
        samples.push_back(Sample { time, sizes: databases.iter().filter_map(measure).collect() });
        if samples.len() > MAX_POINTS {
            samples.pop_front();
        }
    }

    /// Returns the points after `time`, with the databases that still exist, and of which `viewer` may read every key.
    pub fn since(&self, time: u64, viewer: &Caller, view: &ClusterView) -> Vec<SizePoint> {
        let mut points = Vec::new();
        for sample in self.0.lock().iter().filter(|sample| sample.time > time) {
            let mut bytes = BTreeMap::new();
            for &(number, generation, size) in &sample.sizes {
                let exists = generation
                    == view.databases.get(&number).map_or(0, |settings| settings.policy.generation);
                if exists && viewer.databases().contains(number) {
                    bytes.insert(number, size);
                }
            }
            points.push(SizePoint { time: sample.time, bytes });
        }
        points
    }
}
