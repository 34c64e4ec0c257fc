//! Measures LevelDB's write throughput without a server in front of it.

use super::dataset::Dataset;
use super::wrk::Sample;
use super::{CONNECTIONS, Result};
// Links the checksum routine that LevelDB uses in a worker (see `src/store/leveldb.rs`).
use catstore as _;
use leveldb::database::Database;
use leveldb::kv::KV;
use leveldb::options::{Options, WriteOptions};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// A prime stride, which visits every key when the key count is a round number.
const KEY_STRIDE: usize = 7919;

/// A byte-string key. The bindings require a type that implements `db_key::Key`.
pub struct Bytes(Vec<u8>);

impl db_key::Key for Bytes {
    fn from_u8(key: &[u8]) -> Bytes {
        Bytes(key.to_vec())
    }

    fn as_slice<T, F: Fn(&[u8]) -> T>(&self, f: F) -> T {
        f(&self.0)
    }
}

/// Measures synchronous puts from [`CONNECTIONS`] threads, which exercises LevelDB's group commit.
pub fn synced_puts(dir: &Path, data: &Dataset, duration: Duration) -> Result<Sample> {
    let mut options = Options::new();
    options.create_if_missing = true;
    let database: Database<Bytes> = Database::open(dir, options).map_err(|error| error.to_string())?;
    let (value, written, started) = (vec![b'v'; data.size], AtomicU64::new(0), Instant::now());
    let work = |thread: usize| -> Result<()> {
        let mut number = thread;
        while started.elapsed() < duration {
            let key = Bytes(data.key(number % data.keys).into_bytes());
            let mut options = WriteOptions::new();
            options.sync = true;
            database.put(options, key, &value).map_err(|error| error.to_string())?;
            written.fetch_add(1, Ordering::Relaxed);
            number = number.wrapping_add(KEY_STRIDE);
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let work = &work;
        let threads: Vec<_> = (0..CONNECTIONS).map(|thread| scope.spawn(move || work(thread))).collect();
        threads.into_iter().try_for_each(|thread| thread.join().map_err(|_| "a writer thread panicked")?)
    })?;
    let per_second = written.load(Ordering::Relaxed) as f64 / started.elapsed().as_secs_f64();
    Ok(Sample { per_second, p99: f64::NAN })
}
