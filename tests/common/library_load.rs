//! Programs that use the client library.

use catstore::client::Client;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Threads that write and read through one client of the library, without a pause worth the name.
pub struct LibraryLoad {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<LoadReport>>,
}

/// What came of it.
#[derive(Debug, Default)]
pub struct LoadReport {
    /// Writes, each with a read after it.
    pub writes: u64,
    /// Requests that failed.
    pub errors: Vec<String>,
    /// The longest that one request took.
    pub max_latency: Duration,
}

impl LibraryLoad {
    /// Starts three of them, which know the nodes at `ports`.
    pub fn start(ports: &[u16]) -> LibraryLoad {
        let stop = Arc::new(AtomicBool::new(false));
        let seeds: Vec<String> = ports.iter().map(u16::to_string).collect();
        let client = Client::builder(&seeds.join(",")).timeout(Duration::from_secs(60)).connect();
        let client = Arc::new(client.expect("a client"));
        let threads = (0..3)
            .map(|number| {
                let (client, stop) = (client.clone(), stop.clone());
                std::thread::spawn(move || work(number, &client, &stop))
            })
            .collect();
        LibraryLoad { stop, threads }
    }

    /// Stops them.
    pub fn finish(self) -> LoadReport {
        self.stop.store(true, Ordering::Relaxed);
        let mut all = LoadReport::default();
        for thread in self.threads {
            let done = thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            all.writes += done.writes;
            all.errors.extend(done.errors);
            all.max_latency = all.max_latency.max(done.max_latency);
        }
        all
    }
}

impl LoadReport {
    /// Asserts that requests were made and none failed.
    #[track_caller]
    pub fn assert_no_errors(&self) {
        assert!(self.errors.is_empty(), "requests through the library failed: {:?}", self.errors);
        assert!(self.writes > 10, "{} writes through the library", self.writes);
    }
}

fn work(number: usize, client: &Client, stop: &AtomicBool) -> LoadReport {
    let mut done = LoadReport::default();
    let key = format!("library/{number}");
    while !stop.load(Ordering::Relaxed) {
        let value = done.writes.to_string();
        let start = Instant::now();
        if let Err(error) = client.put(&key, &value) {
            done.errors.push(format!("put {value} of {key}: {error}"));
        }
        done.max_latency = done.max_latency.max(start.elapsed());
        let start = Instant::now();
        match client.get(&key) {
            Ok(read) if read.as_ref().is_some_and(|read| read.bytes == value.as_bytes()) => {}
            other => done.errors.push(format!("get {key} instead of {value}: {other:?}")),
        }
        done.max_latency = done.max_latency.max(start.elapsed());
        done.writes += 1;
        super::sleep_ms(5);
    }
    done
}
