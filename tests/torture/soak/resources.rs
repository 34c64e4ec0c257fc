//! Samples the memory, file descriptors and disk use of nodes, and checks that they level off.

use crate::measure::{MIB, allocated_bytes};
use catstore_harness::node_process::pid_for_port;
use std::fs::{self, File};
use std::io::Write as _;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The parts of the run that are compared, as fractions of its duration.
const MIDDLE: Range<f64> = 0.1..0.6;
const END: Range<f64> = 0.75..1.0;
/// The percentile of the samples that is compared. A node uses more memory and descriptors while it is the leader, so
/// a median would depend on how long it led in each part.
const PERCENTILE: usize = 90;

/// A quantity that must level off. Its value at the end of the run must not exceed `factor` times its value in the
/// middle, plus `slack`.
struct Resource {
    name: &'static str,
    factor: f64,
    slack: f64,
    /// Whether a restart would hide a leak. If so, only nodes that are never killed are checked.
    resets_on_restart: bool,
}

/// Memory usage excludes mapped files. Disk usage follows a sawtooth pattern, and its peaks can differ by one log
/// segment (64 MiB).
const RESOURCES: [Resource; 3] = [
    Resource { name: "memory_mib", factor: 1.1, slack: 8.0, resets_on_restart: true },
    Resource { name: "descriptors", factor: 1.1, slack: 10.0, resets_on_restart: true },
    Resource { name: "disk_mib", factor: 1.1, slack: 64.0, resets_on_restart: false },
];

/// The samples of one node.
pub struct Series {
    name: String,
    port: u16,
    data: PathBuf,
    is_never_killed: bool,
    samples: Vec<(Duration, [f64; RESOURCES.len()])>,
}

impl Series {
    pub fn new(name: String, port: u16, data: &Path, is_never_killed: bool) -> Series {
        Series { name, port, data: data.to_owned(), is_never_killed, samples: Vec::new() }
    }

    /// Returns `None` while the node is down.
    fn measure(&self, pid: u32) -> Option<[f64; RESOURCES.len()]> {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        let kibibytes: f64 = status.split_once("RssAnon:")?.1.split_whitespace().next()?.parse().ok()?;
        let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).ok()?.count();
        Some([kibibytes / 1024.0, descriptors as f64, allocated_bytes(&self.data) as f64 / MIB])
    }
}

/// The samples of all nodes, which are also written to a CSV file.
pub struct Monitor {
    nodes: Vec<Series>,
    csv: File,
    start: Instant,
}

impl Monitor {
    pub fn new(nodes: Vec<Series>, csv: &Path) -> Monitor {
        let mut csv = File::create(csv).expect("create the CSV file");
        let names = RESOURCES.map(|resource| resource.name).join(",");
        writeln!(csv, "seconds,node,pid,{names}").expect("write the CSV file");
        Monitor { nodes, csv, start: Instant::now() }
    }

    pub fn sample(&mut self) {
        for node in &mut self.nodes {
            let pid = pid_for_port(node.port).expect("the node was started");
            let at = self.start.elapsed();
            let Some(values) = node.measure(pid) else { continue };
            node.samples.push((at, values));
            let values = values.map(|value| format!("{value:.1}")).join(",");
            writeln!(self.csv, "{},{},{pid},{values}", at.as_secs(), node.name).expect("write the CSV file");
        }
    }

    /// Formats the latest samples of the nodes that are never killed.
    pub fn describe(&self) -> String {
        let describe = |node: &Series| {
            let (_, [memory, descriptors, disk]) = node.samples.last()?;
            Some(format!("{}: {memory:.0} MiB, {descriptors} fds, {disk:.0} MiB on disk", node.name))
        };
        let survivors = self.nodes.iter().filter(|node| node.is_never_killed);
        survivors.filter_map(describe).collect::<Vec<_>>().join("; ")
    }

    /// Prints the resource usage in the middle and at the end of a run that lasted `duration`. Returns the names of
    /// the resources that have not leveled off.
    pub fn compare(&self, duration: Duration) -> Vec<String> {
        let mut growing = Vec::new();
        for node in &self.nodes {
            for (column, resource) in RESOURCES.iter().enumerate() {
                if resource.resets_on_restart && !node.is_never_killed {
                    continue;
                }
                let [middle, end] = [MIDDLE, END].map(|part| {
                    let samples =
                        node.samples.iter().filter(|(at, _)| part.contains(&at.div_duration_f64(duration)));
                    let mut values: Vec<f64> = samples.map(|(_, values)| values[column]).collect();
                    values.sort_by(f64::total_cmp);
                    values.get(values.len() * PERCENTILE / 100).copied().unwrap_or(f64::NAN)
                });
                let name = format!("{} {}", node.name, resource.name);
                let limit = middle * resource.factor + resource.slack;
                println!("{name}: {middle:.0} in the middle, {end:.0} at the end, limit {limit:.0}");
                if end.partial_cmp(&limit).is_none_or(|order| order.is_gt()) {
                    growing.push(name);
                }
            }
        }
        growing
    }
}
