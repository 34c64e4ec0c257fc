//! Long-running tests on real processes. Each has a make target, and runs the binary at the absolute path in
//! `CATSTORE_BIN` if that is set. This file holds the fault-injection test, `make qualify SUITES=torture`.
//!
//! HTTP and Redis clients use three servers for `TORTURE_MINUTES`, while the servers are
//! killed, suspended, slowed down and partitioned at random. Each key's history must be linearizable, no acknowledged
//! write may be lost, watchers must receive every change once and in order, no node may exit unexpectedly,
//! and the cluster must recover when the faults stop. Meanwhile, the databases [move](moves) between groups.
//! In between are phases with only [slow] faults.

mod faults;
mod many_groups;
mod measure;
mod moves;
mod overwrite;
mod redis;
mod slow;
mod soak;

use catstore_harness::cgroup::Cgroup;
use catstore_harness::watch_workload::WatchWorkload;
use catstore_harness::workload::{Workload, WorkloadConfig};
use catstore_harness::{Fleet, Links, Rng};
use faults::FaultInjector;
use std::path::Path;
use std::time::{Duration, Instant};

const DEFAULT_MINUTES: f64 = 15.0;
/// How often all faults are healed to check that the cluster recovers.
const RECOVERY_INTERVAL: Duration = Duration::from_secs(60);
/// The length of each of the two phases with slow faults that follow.
const SLOW_PHASE: Duration = Duration::from_secs(30);

#[test]
#[ignore = "make qualify SUITES=torture"]
fn history_is_linearizable_under_random_faults() {
    let minutes = measure::setting("TORTURE_MINUTES", DEFAULT_MINUTES);
    let end = Instant::now() + Duration::from_secs_f64(60.0 * minutes);
    let cgroups = (0..3).filter_map(|_| Cgroup::new("cpu")).collect();
    let mut fleet = Fleet::start_slowable(Links::Proxied, cgroups);
    let mut mover = moves::Mover::start(&fleet);
    let config = WorkloadConfig {
        clients: 16,
        request_id_percent: 70,
        timeout: Duration::from_secs(4),
        max_delay_ms: 20,
    };
    let clients = Workload::start(&fleet.ports(), config);
    let redis_clients =
        moves::DATABASES.map(|database| redis::RedisWorkload::start(&fleet.ports(), database));
    let mut watched = WatchWorkload::start(&fleet.ports());
    clients.wait_for_progress(200);
    watched.add_watcher(&fleet.ports(), 200);
    let mut rng = Rng::from_env();
    let mut injector = FaultInjector::new(Rng::new(rng.next_u64()));
    while Instant::now() < end {
        let recovery = end.min(Instant::now() + RECOVERY_INTERVAL);
        let count = std::thread::scope(|scope| {
            let moves = scope.spawn(|| mover.run_until(recovery, Rng::new(rng.next_u64())));
            while Instant::now() < recovery {
                injector.step(&mut fleet);
            }
            recover(&mut injector, &mut fleet, &clients);
            moves.join().expect("the databases move")
        });
        *injector.counts.entry("databases moved".into()).or_default() += count;
        mover.check_routes(&fleet, &mut rng);
        let count = slow::overlapping(&fleet, &mut rng, SLOW_PHASE);
        *injector.counts.entry("overlapping slow faults".into()).or_default() += count;
        recover(&mut injector, &mut fleet, &clients);
        let count = slow::one_at_a_time(&fleet, &mut rng, SLOW_PHASE);
        *injector.counts.entry("single slow faults".into()).or_default() += count;
    }
    recover(&mut injector, &mut fleet, &clients);
    watched.finish_and_check(fleet.ports()[0]);
    for workload in redis_clients {
        workload.finish_and_check(fleet.ports()[0]);
    }
    clients.finish_and_check(&fleet.ports());
    fleet.assert_running();
    mover.assert_running();
}

/// Heals all faults, then waits until every node has caught up and the clients make progress.
fn recover(injector: &mut FaultInjector, fleet: &mut Fleet, clients: &Workload) {
    injector.heal_all(fleet);
    fleet.wait_for_catch_up();
    fleet.wait_for_writes(&fleet.ports());
    clients.wait_for_progress(100);
    let writes = clients.writes();
    let reads = clients.reads();
    println!("{writes} writes and {reads} reads so far; faults: {:?}", injector.counts);
}

/// Tests the history checker with histories that each contain one anomaly.
#[test]
fn checker_detects_anomalies() {
    use catstore_harness::history::{Condition, Event, History, Request, Response};
    let event = |client: usize, request: Request, response: Response, invoked: u64| Event {
        key: "cat".into(),
        client,
        request,
        response,
        invoked,
        returned: invoked + 10,
        port: 1,
        attempts: 1,
    };
    let put = |stamp: u64, response: Response, invoked: u64| {
        event(1, Request::Put(stamp, Condition::Always), response, invoked)
    };
    let get =
        |found: Option<(u64, u64)>, invoked: u64| event(2, Request::Get, Response::Found(found), invoked);
    let check = |events: Vec<Event>| {
        let history = History::default();
        history.add(events);
        history.check(&Path::new(env!("CARGO_TARGET_TMPDIR")).join("checker-self-test-history.txt"));
    };
    let two_puts = || vec![put(1, Response::Created(1), 0), put(2, Response::Replaced(2), 20)];
    for (anomaly, events) in [
        ("a stale read", vec![get(Some((1, 1)), 40)]),
        ("a lost write", vec![get(None, 40)]),
        ("a write applied twice", vec![get(Some((2, 2)), 40), get(Some((1, 3)), 60)]),
        (
            "a violated precondition",
            vec![event(3, Request::Put(3, Condition::Equals(1)), Response::Replaced(3), 40)],
        ),
        ("a decreasing version", vec![put(3, Response::Replaced(1), 40)]),
    ] {
        let all = [two_puts(), events].concat();
        assert!(std::panic::catch_unwind(|| check(all)).is_err(), "{anomaly} was not detected");
    }
    // A write with an unknown outcome may take effect at any later time.
    check(vec![
        put(1, Response::Unknown, 0),
        get(None, 20),
        put(2, Response::Created(5), 40),
        get(Some((1, 6)), 60),
    ]);
}
