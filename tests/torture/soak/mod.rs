//! A soak test of three servers under a mixed load. Run it with `make qualify SUITES=soak`.
//!
//! The group's leader, a follower and the masters' leader are killed in turn. No acknowledged write may be lost,
//! watchers must converge to the store's contents, `catstore verify` must pass, and resource use must level off.
//! One server is never killed, so that restarts cannot hide a leak.
//!
//! | Variable | Default | Meaning |
//! |---|---|---|
//! | `SOAK_MINUTES` | 60 | The duration of the load |
//! | `SOAK_RATE` | 400 | The approximate number of requests per second |
//! | `SOAK_CSV` | `target/tmp/soak.csv` | The file for the resource samples |

mod client;
mod resources;
mod workloads;

use crate::measure::{cpu_seconds, describe_latencies, setting};
use catstore_harness::fleet::try_get;
use catstore_harness::watch_workload::list_versions;
use catstore_harness::watcher::Watcher;
use catstore_harness::{Fleet, Node, Rng, StopOnDrop, sleep_ms, wait_until};
use client::{Client, Load, Timing};
use parking_lot::Mutex;
use resources::{Monitor, Series};
use rustix::process::Signal;
use std::path::PathBuf;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};
use workloads::{Queue, QueueKind, expire_keys, overwrite_values, run_scripts};

/// The index of the server that is never killed.
const SURVIVOR: usize = 1;
/// The time between kills. Short runs use a shorter interval so that each kind of node is killed at least once.
const KILL_INTERVAL: Duration = Duration::from_secs(180);
const DOWNTIME_MS: u64 = 5000;
const SAMPLE_INTERVAL_MS: u64 = 3000;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);
/// Resource growth is checked only in runs at least this long. In a shorter run, the caches and the watch history
/// are still filling up at the halfway point.
const MIN_DURATION_TO_LEVEL_OFF: Duration = Duration::from_secs(30 * 60);
const WATCHED: &str = "watched/";

#[test]
#[ignore = "make qualify SUITES=soak"]
fn nothing_is_lost_and_resources_level_off() {
    let duration = Duration::from_secs_f64(60.0 * setting("SOAK_MINUTES", 60.0));
    let csv =
        std::env::var_os("SOAK_CSV").unwrap_or(concat!(env!("CARGO_TARGET_TMPDIR"), "/soak.csv").into());
    let csv = PathBuf::from(csv);
    // A cache of the default size would not fill up before the test ends.
    let mut fleet = Fleet::start(3, &["--cache", "8MiB"]);
    let load = Load { ports: fleet.ports(), ..Load::default() };
    let series = fleet.members.iter().enumerate().map(|(index, node)| {
        Series::new(format!("server {index}"), node.port, &node.data, index == SURVIVOR)
    });
    let monitor = Mutex::new(Monitor::new(series.collect(), &csv));
    // One watcher keeps its stream for as long as possible, and the other keeps moving between the nodes.
    let watchers =
        [usize::MAX, 500].map(|events| Watcher::start(&load.ports, &format!("prefix={WATCHED}"), events));
    watchers.iter().for_each(Watcher::wait_until_synced);

    let kills = run_load(&mut fleet, &load, &monitor, &watchers, duration);

    let port = fleet.members[SURVIVOR].port;
    wait_until("the keys with a TTL have expired", || {
        list_versions(port, &format!("{WATCHED}lease/")).is_empty().then_some(())
    });
    let stored = list_versions(port, WATCHED);
    for watcher in &watchers {
        wait_until("a watcher has the store's contents", || {
            watcher.inspect(|received| received.contents() == stored).then_some(())
        });
    }
    println!("the watchers agree with the store on {} keys", stored.len());
    fleet.wait_for_catch_up();
    print!("{}", fleet.env.run_at(&fleet.members[SURVIVOR], &["verify"]).assert_exit(0).text());
    fleet.assert_running();

    let timings = load.timings.lock();
    println!("overall, with {kills} kills: {}", describe(timings.iter()));
    println!("outside of failovers: {}", describe(timings.iter().filter(|timing| !timing.overlaps_failover)));
    let growing = monitor.lock().compare(duration);
    println!("the samples are in {}", csv.display());
    if duration < MIN_DURATION_TO_LEVEL_OFF {
        println!("the run is too short to check that resource use levels off");
    } else {
        assert!(growing.is_empty(), "still growing: {growing:?}");
    }
}

/// Runs the clients and kills nodes for `duration`. Returns the number of kills.
fn run_load(
    fleet: &mut Fleet,
    load: &Load,
    monitor: &Mutex<Monitor>,
    watchers: &[Watcher],
    duration: Duration,
) -> u32 {
    // The rates below are in steps per second. Most steps send two or more requests.
    let scale = setting("SOAK_RATE", 400.0) / 400.0;
    let seeds = Mutex::new(Rng::from_env());
    let client = || Client::new(load, seeds.lock().next_u64());
    let queues = [QueueKind::List, QueueKind::Stream].map(|kind| Queue::create(&mut client(), kind));
    std::thread::scope(|scope| {
        let stop = StopOnDrop(&load.stop);
        let mut clients = vec![
            scope.spawn(|| {
                overwrite_values(client(), 40.0 * scale, &format!("{WATCHED}small/"), 5000, 10..240)
            }),
            scope.spawn(|| overwrite_values(client(), 40.0 * scale, "medium/", 3000, 300..32 << 10)),
            scope.spawn(|| overwrite_values(client(), 0.4 * scale, "large/", 8, 1 << 20..4 << 20)),
            scope.spawn(|| expire_keys(client(), 20.0 * scale, &format!("{WATCHED}lease/"))),
            scope.spawn(|| run_scripts(client(), 40.0 * scale)),
        ];
        for queue in &queues {
            clients.push(scope.spawn(|| queue.produce(client(), 20.0 * scale)));
            clients.push(scope.spawn(|| queue.consume(client())));
        }
        scope.spawn(|| {
            while !load.stop.load(SeqCst) {
                monitor.lock().sample();
                sleep_ms(SAMPLE_INTERVAL_MS);
            }
        });

        let start = Instant::now();
        let kill_interval = KILL_INTERVAL.min(duration / 4);
        let mut kills = 0;
        let mut reported_at = start;
        let mut reported_requests = 0;
        let mut reported_cpu = total_cpu(fleet);
        loop {
            sleep_ms(200);
            assert!(!clients.iter().any(|client| client.is_finished()), "a client found an anomaly");
            watchers.iter().for_each(|watcher| watcher.inspect(|_| ()));
            fleet.assert_running();
            let is_over = start.elapsed() >= duration;
            if is_over || reported_at.elapsed() >= PROGRESS_INTERVAL {
                let recent = load.timings.lock()[reported_requests..].to_vec();
                let cpu = total_cpu(fleet);
                println!(
                    "minute {:.0}: {}; {:.2} cores; {}",
                    start.elapsed().as_secs_f64() / 60.0,
                    describe(recent.iter()),
                    (cpu - reported_cpu) / reported_at.elapsed().as_secs_f64(),
                    monitor.lock().describe()
                );
                reported_at = Instant::now();
                reported_requests += recent.len();
                reported_cpu = cpu;
            }
            if is_over {
                break;
            }
            if start.elapsed() >= kill_interval * (kills + 1) {
                load.failover_edges.fetch_add(1, SeqCst);
                kill_and_recover(fleet, kills);
                load.failover_edges.fetch_add(1, SeqCst);
                kills += 1;
            }
        }
        drop(stop);
        clients
            .into_iter()
            .for_each(|client| println!("{}", client.join().expect("a client found an anomaly")));
        kills
    })
}

/// Kills the node selected by `turn`, restarts it, and waits until it has caught up.
fn kill_and_recover(fleet: &mut Fleet, turn: u32) {
    let nodes = &mut fleet.members;
    let (name, status_path, kills_leader) = match turn % 3 {
        0 => ("the leader, server", "/worker", true),
        1 => ("a follower, server", "/worker", false),
        _ => ("the leader of the masters, server", "/master", true),
    };
    let is_leader = |node: &Node| {
        try_get(node.port, status_path)
            .is_some_and(|reply| reply.status == 200 && reply.json()["role"] == "leader")
    };
    // The survivor must never be killed, so if it is the leader, pause it until another node is elected.
    let must_pause_survivor = kills_leader && is_leader(&nodes[SURVIVOR]);
    if must_pause_survivor {
        nodes[SURVIVOR].signal(Signal::STOP);
    }
    let victim = wait_until("a node has the role selected for killing", || {
        (0..nodes.len()).find(|index| *index != SURVIVOR && is_leader(&nodes[*index]) == kills_leader)
    });
    if must_pause_survivor {
        nodes[SURVIVOR].signal(Signal::CONT);
        sleep_ms(DOWNTIME_MS);
    }
    println!(
        "killing {name} {victim}{}",
        if must_pause_survivor { ", after pausing its predecessor" } else { "" }
    );
    nodes[victim].kill();
    sleep_ms(DOWNTIME_MS);
    nodes[victim].restart();
    fleet.wait_for_catch_up();
    fleet.wait_for_writes(&fleet.ports());
}

/// Returns the CPU time used by the test and all nodes, including those that were killed, in seconds.
fn total_cpu(fleet: &mut Fleet) -> f64 {
    fleet.nodes().map(|node| node.pid()).chain([std::process::id()]).map(cpu_seconds).sum()
}

fn describe<'a>(timings: impl Iterator<Item = &'a Timing> + Clone) -> String {
    let unknown = timings.clone().filter(|timing| timing.is_unknown).count();
    format!(
        "{}, {unknown} without a result",
        describe_latencies(timings.map(|timing| timing.latency).collect())
    )
}
