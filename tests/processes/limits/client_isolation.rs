//! Per-client resource limits: one client cannot exhaust a node's memory or connection permits.

use catstore_harness::http_client::{connect, encode_request};
use catstore_harness::redis_client::{Redis, Value, encode_command};
use catstore_harness::tenants::{ADMIN, BYSTANDER, READER, TenantCluster, Token, WRITER};
use catstore_harness::{Cluster, Node, NodeSpec, anon_rss_bytes, counter, peak_rss_bytes, wait_until};
use std::io::{Read as _, Write as _};
use std::time::Duration;

const MIB: usize = 1 << 20;

/// Opens an authenticated Redis connection, unless the node rejects it.
fn log_in(node: &Node, token: Token) -> Option<Redis> {
    let mut redis = Redis::connect(node.port).unwrap();
    (redis.call(&["AUTH", token.secret]) == Value::ok()).then_some(redis)
}

#[test]
#[ignore = "make test-all"]
fn pipelined_replies_count_toward_the_memory_limit() {
    let cluster = TenantCluster::start(1);
    let worker = &cluster.servers[0];
    ADMIN.put(worker, "/kv/big", &vec![b'x'; 15 * MIB]).assert_status(201);
    let get = encode_command(&["GET", "big"]);
    for separator in [&["UNWATCH"][..], &["DBSIZE"]] {
        let mut clients: Vec<_> = (0..80).map(|_| log_in(worker, READER).unwrap()).collect();
        for client in &mut clients {
            client.send(&[get.clone(), encode_command(separator)].concat().repeat(2)).unwrap();
        }
        for client in &clients {
            // Replies have started to arrive, or the connection was closed.
            let _ = client.0.get_ref().peek(&mut [0]);
        }
        let peak = peak_rss_bytes(worker.pid()) >> 20;
        assert!(peak < 700, "{separator:?}: {peak} MiB");
    }
}

fn get_request(node: &Node, token: Token, path: &str, headers: &[(&str, &str)]) -> Vec<u8> {
    encode_request(node.port, "GET", path, &[headers, &[("Authorization", &token.bearer())]].concat(), None)
}

fn metric(node: &Node, name: &str) -> f64 {
    counter(&ADMIN.get(node, "/metrics").text(), name)
}

#[test]
#[ignore = "make test-all"]
fn queued_pipelined_requests_use_little_memory() {
    const CLIENTS: u64 = 20;
    // Return freed memory to the system, as the allocator of a release build does.
    let _turn = catstore_harness::heavy_test();
    let cluster = TenantCluster::start_with(1, |spec| spec.env("MALLOC_MMAP_THRESHOLD_", "131072"));
    let worker = &cluster.servers[0];
    ADMIN.put(worker, "/kv/big", &vec![b'x'; 30 * MIB]).assert_status(201);
    let download = get_request(worker, READER, "/kv/big", &[]);
    let large_head = get_request(worker, READER, "/kv/a", &[("X", &"a".repeat(120_000))]);
    let mut streams = Vec::new();
    // On a slow machine, earlier clients time out, and later downloads take over their share of the reply budget.
    let uncharged_bytes = || {
        let replies = metric(worker, r#"catstore_pool_used{pool="replies"}"#);
        anon_rss_bytes(worker.pid()) as i64 - replies as i64
    };
    let mut measure = |pipelined: &[u8]| {
        // The downloads of earlier clients may still be filling their buffers.
        let mut last = 0;
        wait_until("the node's memory stops growing", || {
            catstore_harness::sleep_ms(100);
            (std::mem::replace(&mut last, anon_rss_bytes(worker.pid())) >= last).then_some(())
        });
        let before = uncharged_bytes();
        for _ in 0..CLIENTS {
            let mut stream = connect(worker.port).unwrap();
            stream.set_write_timeout(Some(Duration::from_millis(10))).unwrap();
            let _ = stream.write_all(&[&download, pipelined].concat());
            stream.peek(&mut [0]).unwrap();
            streams.push(stream);
        }
        (uncharged_bytes() - before) / CLIENTS as i64
    };
    // Take the median, because a copy of the large value may be allocated or freed during any one measurement.
    let mut growth_with = |pipelined: &[u8]| {
        let mut growths = [(); 5].map(|()| measure(pipelined));
        growths.sort_unstable();
        growths[2]
    };
    // Exhaust the reply memory budget before measuring.
    growth_with(b"");
    growth_with(b"");
    for pipelined in [large_head.repeat(17), b"GET / HTTP/1.1\r\nHost: a\r\n\r\n".repeat(5000)] {
        let growth = growth_with(&pipelined);
        println!("{growth} bytes per connection");
        assert!(growth < 512 << 10, "{growth} bytes per connection");
    }

    let mut redis = log_in(worker, READER).unwrap();
    redis.send(&[&b"*100000\r\n"[..], &b"$0\r\n\r\n".repeat(10_000)].concat()).unwrap();
    wait_until("the parser's memory counts against the budget", || {
        (metric(worker, r#"catstore_pool_used{pool="requests"}"#) > 200e3).then_some(())
    });
}

/// Starts a worker with a limit of 240 open files, which gives it 80 client permits and 48 peer permits.
fn start_with_few_permits() -> TenantCluster {
    TenantCluster::start_with(1, |mut spec: NodeSpec| {
        let program = std::mem::replace(&mut spec.program, "prlimit".into());
        spec.args.splice(..0, ["--nofile=240".to_owned(), program]);
        spec
    })
}

fn take_all_permits(node: &Node, token: Token) -> Vec<Redis> {
    std::iter::from_fn(|| log_in(node, token)).collect()
}

#[test]
#[ignore = "make test-all"]
fn forwarded_requests_leave_permits_for_other_clients() {
    let cluster = start_with_few_permits();
    let worker = &cluster.servers[0];
    let gateway = cluster.gateway();
    ADMIN.put(worker, "/kv/big", &vec![b'x'; 30 * MIB]).assert_status(201);
    let direct = take_all_permits(worker, READER);
    let download = |_| {
        let mut stream = connect(gateway.port).unwrap();
        stream.write_all(&get_request(gateway, READER, "/kv/big", &[])).unwrap();
        stream.peek(&mut [0]).unwrap();
        stream
    };
    let downloads: Vec<_> = (0..50).map(download).collect();
    for node in [worker, gateway] {
        BYSTANDER.get(node, "/kv/b/absent").assert_status(404);
    }
    drop((direct, downloads));
}

#[test]
fn forwarded_request_is_counted_only_by_the_first_node() {
    let cluster = TenantCluster::start(1);
    let worker = &cluster.servers[0];
    let client_puts = || {
        let page = ADMIN.get(worker, "/metrics").text();
        let lines = page
            .lines()
            .filter(|line| line.starts_with("catstore_requests_total") && line.contains("\"put\""));
        lines.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum::<u64>()
    };
    BYSTANDER.put(worker, "/kv/b/1", b"x").assert_status(201);
    assert_eq!(client_puts(), 1);
    BYSTANDER.put(cluster.gateway(), "/kv/b/2", b"x").assert_status(201);
    assert_eq!(client_puts(), 1);
}

#[test]
#[ignore = "make test-all"]
fn node_without_a_free_client_permit_is_not_ready() {
    let cluster = start_with_few_permits();
    let worker = &cluster.servers[0];
    let mut held = Vec::new();
    wait_until("the worker is not ready", || {
        held.extend(take_all_permits(worker, ADMIN));
        (worker.get("/readyz").status == 503).then_some(())
    });
    ADMIN.get(worker, "/health").assert_problem(503, "overloaded");
    worker.get("/livez").assert_status(200);
    // Other nodes are still served.
    ADMIN.get(cluster.gateway(), "/health").assert_status(200);
    ADMIN.put(cluster.gateway(), "/kv/a", b"x").assert_status(201);
    held.pop();
    wait_until("the worker is ready", || (worker.get("/readyz").status == 200).then_some(()));
}

#[test]
#[ignore = "make test-all"]
fn idle_transactions_leave_memory_for_requests() {
    let Cluster { server, .. } = &Cluster::start();
    let value = "x".repeat(1_000_000);
    let mut idle = Vec::new();
    let (mut client, error) = loop {
        let mut client = Redis::connect(server.port).unwrap();
        client.call(&["MULTI"]);
        let mut replies = (0..7).map(|_| client.call(&["SET", "k", &value]));
        match replies.find(|reply| matches!(reply, Value::Error(_))) {
            Some(error) => break (client, error),
            None => idle.push(client),
        }
    };
    error.assert_error("open transactions");
    client.call(&["EXEC"]).assert_error("EXECABORT");
    let keys = (0..2000).map(|number| format!("{number:04000}"));
    client
        .call(&["WATCH".to_owned()].into_iter().chain(keys).collect::<Vec<_>>())
        .assert_error("open transactions");
    client.call(&["UNWATCH"]);
    assert_eq!(client.transaction(&["SET a 1"]), Value::Array(vec![Value::ok()]));
    server.put("large", vec![b'x'; 3 * MIB]).assert_status(201);
}

#[test]
#[ignore = "make test-all"]
fn revoked_token_loses_its_permits_and_connections() {
    let cluster = start_with_few_permits();
    let worker = &cluster.servers[0];
    let mut valid = log_in(worker, BYSTANDER).unwrap();
    let revoked = take_all_permits(worker, READER);
    let tokens = format!("admin {}\n", ADMIN.secret);
    std::fs::write(cluster.env.path("cwd/tokens"), tokens).unwrap();
    wait_until("the permits are free", || (take_all_permits(worker, ADMIN).len() > 60).then_some(()));
    for mut redis in revoked {
        std::io::copy(&mut redis.0, &mut std::io::sink()).expect("the node closes the connection");
    }
    assert_eq!(valid.call(&["GET", "b/absent"]), Value::Nil);
}

#[test]
fn a_changed_token_applies_to_clients_that_are_blocked_or_not_reading() {
    let cluster = TenantCluster::start(1);
    let worker = &cluster.servers[0];
    WRITER.put(worker, "/kv/b/large", &vec![b'x'; MIB / 2]).assert_status(201);
    let [mut stalled, mut blocked] = [(); 2].map(|()| log_in(worker, WRITER).unwrap());
    let reads = encode_command(&["GET", "b/large"]).repeat(100);
    stalled
        .send(&[reads, encode_command(&["SET", "b/late", "x"]), encode_command(&["QUIT"])].concat())
        .unwrap();
    blocked.send(&encode_command(&["BLPOP", "b/list", "0"])).unwrap();
    stalled.read().unwrap();
    // If the token changed before the node read the command, the reply would be an ordinary `NOPERM`.
    let mut admin = log_in(worker, ADMIN).unwrap();
    wait_until("the client is blocked", || {
        let Value::Bulk(info) = admin.call(&["INFO", "clients"]) else { panic!("INFO failed") };
        String::from_utf8_lossy(&info).contains("blocked_clients:1").then_some(())
    });
    let tokens = format!("admin {}\nread {}\n", ADMIN.secret, WRITER.secret);
    std::fs::write(cluster.env.path("cwd/tokens"), tokens).unwrap();
    wait_until("the token is read-only", || {
        (WRITER.put(worker, "/kv/b/1", b"x").status == 403).then_some(())
    });
    while stalled.read().is_ok() {}
    ADMIN.get(worker, "/kv/b/late").assert_status(404);
    assert_eq!(blocked.0.read(&mut [0]).expect("the node closes the connection"), 0);
}
