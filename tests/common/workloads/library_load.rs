//! Background load through the Rust client library.

use catstore_client::Client;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Threads that continuously write and read through one shared [`Client`].
pub struct LibraryLoad {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<LoadReport>>,
}

/// The results of a [`LibraryLoad`].
#[derive(Debug, Default)]
pub struct LoadReport {
    /// The number of writes. Each is followed by a read of the same key.
    pub writes: u64,
    /// A description of each failed request.
    pub errors: Vec<String>,
    /// The latency of the slowest request.
    pub max_latency: Duration,
}

impl LibraryLoad {
    /// Starts three threads, using the nodes at `ports` as seeds.
    pub fn start(ports: &[u16]) -> LibraryLoad {
        let stop = Arc::new(AtomicBool::new(false));
        let seeds: Vec<String> = ports.iter().map(u16::to_string).collect();
        let client = Client::builder(&seeds.join(",")).timeout(Duration::from_secs(60)).connect();
        let client = Arc::new(client.expect("connect the client"));
        let threads = (0..3)
            .map(|number| {
                let client = client.clone();
                let stop = stop.clone();
                std::thread::spawn(move || run_client(number, &client, &stop))
            })
            .collect();
        LibraryLoad { stop, threads }
    }

    /// Stops the threads and returns their combined results.
    pub fn finish(self) -> LoadReport {
        self.stop.store(true, Ordering::Relaxed);
        let mut total = LoadReport::default();
        for thread in self.threads {
            let report = thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            total.writes += report.writes;
            total.errors.extend(report.errors);
            total.max_latency = total.max_latency.max(report.max_latency);
        }
        total
    }
}

impl LoadReport {
    /// Asserts that requests were made and none failed.
    #[track_caller]
    pub fn assert_no_errors(&self) {
        assert!(self.errors.is_empty(), "requests through the library failed: {:?}", self.errors);
        assert!(self.writes > 10, "only {} writes through the library", self.writes);
    }
}

fn run_client(number: usize, client: &Client, stop: &AtomicBool) -> LoadReport {
    let mut report = LoadReport::default();
    let key = format!("library/{number}");
    while !stop.load(Ordering::Relaxed) {
        let value = report.writes.to_string();
        let start = Instant::now();
        if let Err(error) = client.put(&key, &value) {
            report.errors.push(format!("put {value} of {key}: {error}"));
        }
        report.max_latency = report.max_latency.max(start.elapsed());
        let start = Instant::now();
        match client.get(&key) {
            Ok(read) if read.as_ref().is_some_and(|read| read.bytes == value.as_bytes()) => {}
            other => report.errors.push(format!("get {key}: expected {value}, got {other:?}")),
        }
        report.max_latency = report.max_latency.max(start.elapsed());
        report.writes += 1;
        crate::sleep_ms(5);
    }
    report
}
