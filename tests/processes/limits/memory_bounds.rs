//! Memory stays bounded under bursts of large values and with slow readers. Excess requests are rejected with
//! `overloaded`, and no acknowledged write is lost.

use catstore_harness::http_client::{connect, encode_request, read_reply};
use catstore_harness::node_process::kv;
use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::{Cluster, Node, Session, anon_rss_bytes, percent_encode, sleep_ms, wait_until};
use std::io::{BufReader, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

const VALUE_SIZE: usize = 8 << 20;
/// The maximum memory usage of a node. This is less than the total size of the values in one burst.
const MEMORY_LIMIT: u64 = 700 << 20;

/// Samples the memory usage of nodes in a background thread.
struct MemoryMonitor {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<u64>,
}

impl MemoryMonitor {
    fn start(nodes: &[&Node]) -> MemoryMonitor {
        let pids: Vec<u32> = nodes.iter().map(|node| node.pid()).collect();
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let thread = std::thread::spawn(move || {
            let mut peak = 0;
            while !stopped.load(Ordering::Relaxed) {
                peak = pids.iter().map(|pid| anon_rss_bytes(*pid)).fold(peak, u64::max);
                sleep_ms(5);
            }
            peak
        });
        MemoryMonitor { stop, thread }
    }

    /// Stops sampling and asserts that no node reached [`MEMORY_LIMIT`].
    fn assert_bounded(self, scenario: &str) {
        self.stop.store(true, Ordering::Relaxed);
        let peak = self.thread.join().expect("monitor thread panicked");
        println!("{scenario}: peak {} MiB", peak >> 20);
        assert!(peak < MEMORY_LIMIT, "{scenario}: {} MiB", peak >> 20);
    }
}

/// Sends 100 concurrent puts of 8 MiB through `node` and checks the replies.
fn burst(cluster: &Cluster, node: &Node, name: &str) {
    let port = node.port;
    let threads: Vec<_> = (0..100)
        .map(|number: usize| {
            let path = kv(format!("{name} {number}"));
            std::thread::spawn(move || {
                let value = vec![number as u8; VALUE_SIZE];
                Session::new(port).send("PUT", &path, &[], Some(&value)).ok()
            })
        })
        .collect();
    let start = std::time::Instant::now();
    let replies: Vec<_> =
        threads.into_iter().map(|thread| thread.join().expect("writer thread panicked")).collect();
    let elapsed = start.elapsed();
    let mut stored = 0;
    let mut session = Session::new(cluster.server.port);
    for (number, reply) in replies.into_iter().enumerate() {
        // A node may close the connection when it rejects a body, so the client may not see a reply.
        let Some(reply) = reply else { continue };
        match reply.status {
            201 => {
                let found = session
                    .request("GET", &format!("/kv/{}", percent_encode(format!("{name} {number}"))), &[], None)
                    .assert_status(200);
                assert!(found.body == vec![number as u8; VALUE_SIZE], "value {number} is corrupt");
                stored += 1;
            }
            // The reply for a chunk came too late. For the last step of an upload, that is an unknown outcome.
            503 if reply.json()["type"] == "interrupted" => {
                session.request("GET", &kv(format!("{name} {number}")), &[], None).assert_status(404);
            }
            503 => {
                let reply = reply.assert_problem(503, "overloaded");
                assert!(reply.header("retry-after").is_some(), "missing Retry-After: {:?}", reply.headers);
            }
            504 => drop(reply.assert_problem(504, "unknown_outcome")),
            status => panic!("{status}: {}", reply.text()),
        }
    }
    println!("{name}: {stored} of 100 stored in {elapsed:?}");
    assert!(stored > 0);
    node.get("/health").assert_status(200);
}

#[test]
#[ignore = "make test-all"]
fn memory_is_bounded_with_large_writes_and_stalled_readers() {
    let _turn = catstore_harness::heavy_test();
    let cluster = Cluster::start();
    let monitor = MemoryMonitor::start(&[&cluster.server, cluster.gateway()]);
    burst(&cluster, &cluster.server, "at the owner");
    burst(&cluster, cluster.gateway(), "forwarded");
    monitor.assert_bounded("two bursts");
    cluster.server.put("large", vec![b'x'; VALUE_SIZE]);
    for node in [&cluster.server, cluster.gateway()] {
        let monitor = MemoryMonitor::start(&[node]);
        let mut stalled: Vec<_> = (0..150)
            .map(|_| {
                let mut stream = connect(node.port).unwrap();
                stream.write_all(&encode_request(node.port, "GET", "/kv/large", &[], None)).unwrap();
                stream
            })
            .collect();
        for number in 0..20 {
            // A busy node may reject requests, but must not report a client timeout (408), and must recover while
            // the readers are still stalled.
            wait_until("other clients are served", || {
                let health = node.get("/health");
                let put = node.request("PUT", "/kv/busy", &[], Some(number.to_string().as_bytes()));
                for reply in [&health, &put] {
                    assert!(
                        matches!(reply.status, 200 | 201 | 503 | 504),
                        "{} {}",
                        reply.status,
                        reply.text()
                    );
                }
                (health.status == 200 && put.status < 300).then_some(())
            });
        }
        monitor.assert_bounded("150 stalled readers of 8 MiB");
        // A reader that resumes gets the complete value or a clean rejection.
        let reply = read_reply(&mut BufReader::new(stalled.pop().unwrap()), false).unwrap();
        assert!(reply.status == 503 || reply.body.len() == VALUE_SIZE, "{}", reply.status);
    }
}

/// LevelDB keeps some keys of each table in memory, and cannot shorten keys that differ only at their end.
#[test]
#[ignore = "make test-all"]
fn long_keys_and_members_do_not_stay_in_memory() {
    let mut cluster = Cluster::start();
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    let name = |length: usize, number: usize| format!("{}{number:06}", "x".repeat(length - 6));
    for number in 0..200 {
        assert_eq!(redis.call(&["ZADD", "z", "0", &name(256 << 10, number)]), Value::Integer(1));
    }
    for page in 0..20 {
        let pairs = (0..1000).flat_map(|number| [name(4096, 1000 * page + number), "v".to_owned()]);
        assert_eq!(
            redis.call(&["MSET".to_owned()].into_iter().chain(pairs).collect::<Vec<_>>()),
            Value::ok()
        );
    }
    cluster.server.stop();
    cluster.server.restart();
    cluster.run(&["verify"]).assert_exit(0);
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    let last = Value::Array(vec![Value::Bulk(name(256 << 10, 199).into())]);
    assert!(redis.query("ZRANGE z -1 -1").unwrap() == last);
    cluster.server.stop();
    cluster.server.restart();
    cluster.run(&["list", "y"]).assert_exit(0);
    let memory = anon_rss_bytes(cluster.server.pid()) >> 20;
    assert!(memory < 60, "an idle worker uses {memory} MiB");
}
