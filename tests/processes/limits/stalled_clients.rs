//! Hundreds of clients use every feature that holds memory, and never read a reply. No node exceeds its memory limit.

use catstore_harness::cgroup::Cgroup;
use catstore_harness::http_client::{connect, encode_request};
use catstore_harness::node_process::NodeSpec;
use catstore_harness::redis_client::{Redis, Value, encode_command};
use catstore_harness::tenants::{ADMIN, BYSTANDER, PREFIX_WRITER, TenantCluster, Token, WRITER};
use catstore_harness::{peak_rss_bytes, wait_until};
use std::io::Write;
use std::net::TcpStream;
use std::time::Duration;

const MIB: usize = 1 << 20;
const CLIENTS_PER_FEATURE: usize = 45;

fn encode(commands: &[&[&str]]) -> Vec<u8> {
    commands.iter().flat_map(|command| encode_command(command)).collect()
}

/// Returns what a client sends for each feature of the Redis protocol. Unchecked, each would hold over 1 GiB.
fn redis_requests() -> Vec<Vec<u8>> {
    let large = "x".repeat(MIB);
    let long_script = format!("return 1 --{}", &large[..250_000]);
    let publisher = "local s = ('x'):rep(4e6) for i = 1, 8 do redis.call('publish', 't/news', s) end";
    vec![
        encode(&[&["GET", "t/value"], &["LRANGE", "t/list", "0", "-1"]]).repeat(1000),
        [encode(&[&["MULTI"]]), encode(&[&["SET", "t/queued", &large]]).repeat(7)].concat(),
        encode(&[&["MULTI"], &["INCR", "t/n"], &["LRANGE", "t/list", "0", "-1"], &["EXEC"]]).repeat(20),
        encode(&[&["XREAD", "BLOCK", "0", "STREAMS", "t/stream", "$"]]).repeat(20),
        encode(&[&["SUBSCRIBE", "t/news"]]),
        encode(&[&["EVAL", publisher, "0"]]).repeat(2),
        encode(&[&["EVAL", &long_script, "0"], &["EVAL", "return ('x'):rep(3e7)", "0"]]).repeat(4),
    ]
}

/// Sends as much of `bytes` as the node accepts. It may reject requests, stop reading or disconnect.
fn send_without_reading(port: u16, bytes: &[u8]) -> TcpStream {
    let mut stream = connect(port).unwrap();
    stream.set_write_timeout(Some(Duration::from_millis(50))).unwrap();
    let _ = stream.write_all(bytes);
    stream
}

/// Repeats `command` until it is not rejected.
fn insist(port: u16, token: Token, command: &[&str]) {
    wait_until(&format!("{} succeeds", command[0]), || {
        let mut redis = Redis::connect(port).ok()?;
        redis.send(&encode(&[&["AUTH", token.secret], command])).ok()?;
        let reply = redis.read().and_then(|_| redis.read()).ok()?;
        (!matches!(reply, Value::Error(_))).then_some(())
    });
}

#[test]
fn no_node_is_killed_at_1_gib() {
    let Some(cgroups) = (0..3).map(|_| Cgroup::new("memory")).collect::<Option<Vec<_>>>() else { return };
    cgroups.iter().for_each(|cgroup| cgroup.set_limit(&(1024 * MIB).to_string()));
    let mut unused = cgroups.iter();
    let mut cluster = TenantCluster::start_with(3, |spec| {
        // Return freed memory to the system, as the allocator of a release build does.
        NodeSpec { cgroup_procs: unused.next().map(Cgroup::procs_file), ..spec }
            .env("MALLOC_MMAP_THRESHOLD_", "131072")
    });
    // The requests to the second worker are forwarded.
    let ports = [cluster.servers[0].port, cluster.servers[1].port];
    let large = "x".repeat(MIB);
    insist(ports[0], ADMIN, &["SET", "t/value", &large]);
    for _ in 0..8 {
        insist(ports[0], ADMIN, &["RPUSH", "t/list", &large]);
    }

    let (requests, mut clients) = (redis_requests(), Vec::new());
    for number in 0..CLIENTS_PER_FEATURE {
        let (port, token) = (ports[number % 2], [ADMIN, WRITER, PREFIX_WRITER][number % 3]);
        for request in &requests {
            clients.push(send_without_reading(
                port,
                &[&encode(&[&["AUTH", token.secret]]), &request[..]].concat(),
            ));
        }
        let headers = [("Authorization", &token.bearer()[..])];
        let watch = encode_request(port, "GET", "/watch?prefix=t/&values=true", &headers, None);
        clients.push(send_without_reading(port, &watch));
    }
    let entry = "x".repeat(3 * MIB);
    for round in 0..12 {
        insist(ports[0], ADMIN, &["XADD", "t/stream", "MAXLEN", "1", "*", "field", &entry]);
        insist(ports[1], ADMIN, &["PUBLISH", "t/news", &entry]);
        insist(ports[0], ADMIN, &["SET", "t/watched", &large]);
        insist(ports[round % 2], BYSTANDER, &["INCR", "b/count"]);
    }

    for worker in &mut cluster.servers {
        assert_eq!(worker.exit_code(), None, "a worker was killed");
        println!("peak memory: {} MiB", peak_rss_bytes(worker.pid()) >> 20);
    }
}
