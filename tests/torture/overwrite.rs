//! Checks that disk usage stays proportional to the data size while the data is overwritten at full speed. Run it
//! with `make qualify SUITES=overwrite`.
//!
//! | Variable | Default | Meaning |
//! |---|---|---|
//! | `OVERWRITE_GIB` | 10 | The total size of all values |
//! | `OVERWRITE_VALUE_KIB` | 16 | The size of one value |
//! | `OVERWRITE_ORDER` | `shuffled` | `shuffled` overwrites each key once per pass. `uniform` picks every key independently, so that old files still contain some live values. |

use crate::measure::{MIB, allocated_bytes, cpu_seconds, setting};
use catstore_harness::redis_client::{Redis, Value, encode_command};
use catstore_harness::{Cluster, Rng, StopOnDrop, sleep_ms, wait_until};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Instant;

const OVERWRITES: u8 = 5;
const MAX_AMPLIFICATION: f64 = 2.2;
/// The watch history, the log segments and a fixed amount of uncollected garbage take up space
/// regardless of the data size.
/// Allowing for this overhead raises the limit only for data sets smaller than 4 GiB.
const FIXED_OVERHEAD: f64 = 768.0 * MIB;
const CONNECTIONS: usize = 4;
const PIPELINE_BYTES: usize = 512 << 10;
const SAMPLE_INTERVAL_MS: u64 = 100;

/// Values are slices of one random buffer, so generating them costs nothing.
struct Values {
    pool: Vec<u8>,
    size: usize,
}

impl Values {
    fn get(&self, key: usize, pass: u8) -> &[u8] {
        let offset = (key * 8 + usize::from(pass)) % (self.pool.len() - self.size);
        &self.pool[offset..offset + self.size]
    }

    /// Splits `keys` among several connections, and calls `send` with each pipeline's keys.
    fn for_pipelines(&self, port: u16, keys: &[usize], send: impl Fn(&mut Redis, &[usize]) + Sync) {
        std::thread::scope(|scope| {
            for share in keys.chunks(keys.len().div_ceil(CONNECTIONS)) {
                scope.spawn(|| {
                    let mut redis = Redis::connect(port).expect("connect to the worker");
                    share.chunks(PIPELINE_BYTES.div_ceil(self.size)).for_each(|keys| send(&mut redis, keys));
                });
            }
        });
    }

    fn write(&self, redis: &mut Redis, keys: &[usize], pass: u8) {
        let mut pipeline = Vec::with_capacity(keys.len() * (self.size + 64));
        for key in keys {
            pipeline.extend(format!("*3\r\n$3\r\nSET\r\n$10\r\n{key:010}\r\n${}\r\n", self.size).as_bytes());
            pipeline.extend(self.get(*key, pass));
            pipeline.extend(b"\r\n");
        }
        // The commands are idempotent, and may time out while the disk is saturated.
        wait_until("a pipeline succeeds", || {
            redis.send(&pipeline).expect("send a pipeline");
            let replies = keys.iter().map(|_| redis.read().expect("read a reply"));
            let error = replies.filter(|reply| *reply != Value::ok()).reduce(|first, _| first);
            error.inspect(|error| println!("retrying a pipeline after {error:?}")).is_none().then_some(())
        });
    }
}

#[test]
#[ignore = "make qualify SUITES=overwrite"]
fn disk_use_is_bounded_while_data_is_overwritten() {
    let size = (setting("OVERWRITE_VALUE_KIB", 16.0) * 1024.0) as usize;
    let count = (setting("OVERWRITE_GIB", 10.0) * 1024.0 * MIB) as usize / size;
    let is_uniform = std::env::var("OVERWRITE_ORDER").is_ok_and(|order| order == "uniform");
    let data_bytes = (count * size) as f64;
    let mut rng = Rng::from_env();
    let values = Values { pool: rng.bytes(size + (16 << 20)), size };
    let cluster = Cluster::start();
    let worker = &cluster.server;
    let all_keys = (0..count).collect::<Vec<_>>();
    let mut last_pass = vec![0; count];
    let mut peak = 0;
    let stop = AtomicBool::new(false);
    let recent_peak = AtomicU64::new(0);
    let describe = |bytes: u64| format!("{:.0} MiB ({:.2}x)", bytes as f64 / MIB, bytes as f64 / data_bytes);

    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        scope.spawn(|| {
            while !stop.load(SeqCst) {
                recent_peak.fetch_max(allocated_bytes(&worker.data), SeqCst);
                sleep_ms(SAMPLE_INTERVAL_MS);
            }
        });
        for pass in 0..=OVERWRITES {
            let mut keys = all_keys.clone();
            for position in 0..count {
                if is_uniform && pass > 0 {
                    keys[position] = rng.below(count as u64) as usize
                } else {
                    keys.swap(position, rng.below(position as u64 + 1) as usize)
                }
            }
            keys.iter().for_each(|key| last_pass[*key] = pass);
            let start = Instant::now();
            values.for_pipelines(worker.port, &keys, |redis, keys| values.write(redis, keys, pass));
            let rate = data_bytes / MIB / start.elapsed().as_secs_f64();
            let now = allocated_bytes(&worker.data);
            let pass_peak = recent_peak.swap(0, SeqCst).max(now);
            println!("pass {pass}: {rate:.0} MiB/s, peak {}, now {}", describe(pass_peak), describe(now));
            peak = peak.max(pass_peak);
        }
        values.for_pipelines(worker.port, &all_keys, |redis, keys| {
            let get = |key: &usize| encode_command(&["GET", &format!("{key:010}")]);
            redis.send(&keys.iter().flat_map(get).collect::<Vec<_>>()).expect("send a pipeline");
            for &key in keys {
                match redis.read().expect("read a reply") {
                    Value::Bulk(value) => {
                        assert!(value == values.get(key, last_pass[key]), "key {key} differs")
                    }
                    reply => panic!("key {key}: {reply:?}"),
                }
            }
        });
    });

    let peak = peak.max(recent_peak.into_inner());
    let limit = (MAX_AMPLIFICATION * data_bytes).max(2.0 * data_bytes + FIXED_OVERHEAD) as u64;
    let [server, generator] = [worker.pid(), std::process::id()].map(cpu_seconds);
    println!("verified {count} values; CPU time: worker {server:.0} s, generator {generator:.0} s");
    println!("peak {}, limit {}", describe(peak), describe(limit));
    assert!(peak <= limit, "the data directory exceeded its limit");
}
