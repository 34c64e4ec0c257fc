//! Randomized test: clients with read and write tokens send requests of extreme sizes and counts to a group
//! of three workers with 1 GiB of memory each. No node may stop, no election may happen, and every request from
//! an unrelated tenant (the bystander) must succeed.
//!
//! `CATSTORE_TEST_SEED` reproduces a run, and `CATSTORE_EXTREME_SECONDS` sets its duration.

mod http;
mod redis;

use catstore_harness::cgroup::Cgroup;
use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::tenants::{
    BYSTANDER, READER, TENANT_READER, TENANT_WRITER, TenantCluster, Token, WRITER,
};
use catstore_harness::{NodeSpec, Rng, Session, listed_keys, peak_rss_bytes, sleep_ms};
use std::collections::VecDeque;
use std::net::TcpStream;
use std::time::{Duration, Instant};

const MEMORY_LIMIT: u64 = 1 << 30;
const DEFAULT_SECONDS: u64 = 20;
/// The attackers' tokens. Each entry gets its own thread.
const ATTACKERS: [Token; 6] = [TENANT_READER, TENANT_WRITER, TENANT_WRITER, TENANT_WRITER, READER, WRITER];
/// Maximum number of connections with unread replies that one attacker keeps open.
const MAX_STALLED: usize = 50;

/// Sends a random request to the node on the given port, using the given token. The request may fail in any way,
/// but must only change keys under `t/`. Returns the connection if it should stay open with its replies unread.
type Attack = fn(&mut Rng, u16, Token) -> Option<TcpStream>;

/// One entry per protocol.
const ATTACKS: &[Attack] = &[http::send_random_request, redis::send_random_request];

/// Returns a random element of `choices`.
fn pick<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.below(choices.len() as u64) as usize]
}

/// Returns a random size or count that is often at or near `limit`, and sometimes far beyond it.
fn extreme(rng: &mut Rng, limit: usize) -> usize {
    let within = rng.below(limit as u64) as usize;
    pick(rng, &[0, 1, within, within, limit - 1, limit, limit, limit + 1, 3 * limit])
}

/// Attacks random nodes until `end`; returns the number of attacks.
fn attack(mut rng: Rng, ports: &[u16], token: Token, end: Instant) -> usize {
    let mut stalled = VecDeque::new();
    let mut count = 0;
    while Instant::now() < end {
        let send = pick(&mut rng, ATTACKS);
        let port = pick(&mut rng, ports);
        stalled.extend(send(&mut rng, port, token));
        if stalled.len() > MAX_STALLED {
            stalled.pop_front();
        }
        count += 1;
    }
    count
}

/// Writes, reads and lists through every node in turn until `end`; returns the number of rounds.
fn run_bystander(mut rng: Rng, ports: &[u16], end: Instant) -> usize {
    let mut sessions: Vec<Session> = ports.iter().map(|port| Session::new(*port)).collect();
    let mut clients: Vec<Redis> = ports.iter().map(|port| Redis::connect(*port).unwrap()).collect();
    clients.iter_mut().for_each(|client| assert_eq!(client.call(&["AUTH", BYSTANDER.secret]), Value::ok()));
    let mut round = 0;
    while Instant::now() < end {
        let key = format!("b/{round}");
        let id = round.to_string();
        let size = pick(&mut rng, &[10, 10, 10, 1000, 200_000, 1_500_000]);
        let path = format!("/kv/{key}");
        let value = rng.bytes(size);
        let writer = &mut sessions[round % ports.len()];
        BYSTANDER
            .request(writer, "PUT", &path, &[("Catstore-Request-Id", &id)], Some(&value))
            .assert_status(201);
        let reader = &mut sessions[rng.below(ports.len() as u64) as usize];
        assert!(
            BYSTANDER.request(reader, "GET", &path, &[], None).assert_status(200).body == value,
            "{key} has the wrong value"
        );
        let page = BYSTANDER.request(reader, "GET", &format!("/kv?prefix={key}&limit=1"), &[], None);
        assert_eq!(listed_keys(&page.assert_status(200).json()), [key]);
        let client = &mut clients[rng.below(ports.len() as u64) as usize];
        let commands = [format!("SET b/redis{round} {round}"), format!("GET b/redis{round}")];
        let replies = client.pipeline(&commands);
        assert_eq!(replies, [Value::ok(), Value::Bulk(round.to_string().into())]);
        round += 1;
        sleep_ms(10);
    }
    round
}

#[test]
#[ignore = "make test-all"]
fn extreme_requests_do_not_disturb_the_group() {
    let mut rng = Rng::from_env();
    let seconds =
        std::env::var("CATSTORE_EXTREME_SECONDS").map_or(DEFAULT_SECONDS, |text| text.parse().unwrap());
    // Otherwise the output of a build may be written back during the test, and compete with the nodes for the disk.
    assert!(std::process::Command::new("sync").status().unwrap().success());
    // If cgroups are unavailable, peak memory usage is still checked below.
    let cgroups = [(); 3].map(|()| Cgroup::new("memory"));
    cgroups.iter().flatten().for_each(|cgroup| cgroup.set_limit(&MEMORY_LIMIT.to_string()));
    let mut unused = cgroups.iter().flatten();
    let cluster = TenantCluster::start_with(3, |spec| {
        let cgroup_procs = unused.next().map(Cgroup::procs_file);
        // Return freed memory to the system, as the allocator of a release build does.
        NodeSpec { cgroup_procs, ..spec }.env("MALLOC_MMAP_THRESHOLD_", "131072")
    });
    let terms_before = cluster.terms();
    let ports: &[u16] = &cluster.nodes().iter().map(|node| node.port).collect::<Vec<_>>();

    let end = Instant::now() + Duration::from_secs(seconds);
    std::thread::scope(|scope| {
        let attackers = ATTACKERS.map(|token| {
            let rng = Rng::new(rng.next_u64());
            scope.spawn(move || attack(rng, ports, token, end))
        });
        let rounds = run_bystander(Rng::new(rng.next_u64()), ports, end);
        println!("{rounds} bystander rounds; attacks: {:?}", attackers.map(|thread| thread.join().unwrap()));
    });

    for node in cluster.nodes() {
        BYSTANDER.get(node, "/health").assert_status(200);
        let peak = peak_rss_bytes(node.pid());
        println!("port {}: peak memory {} MiB", node.port, peak >> 20);
        assert!(peak < MEMORY_LIMIT);
        assert_eq!(BYSTANDER.put(node, "/kv/b/last", b"x").status / 100, 2);
    }
    cluster.assert_no_election(&terms_before);
}
