//! A restore, an import and an undo are killed at random points, and so is their server. Run again, each ends with the
//! keys of the cluster that the backup was taken from.

use catstore_harness::background::Background;
use catstore_harness::collections::{assert_same_keys, create_samples};
use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::{ChildGuard, Cluster, Rng, binary, sleep_ms, wait_until};
use rustix::process::Signal;
use std::process::Stdio;
use std::time::Instant;

const STRINGS: usize = 20_000;
const KILLS: usize = 6;

fn connect(cluster: &Cluster) -> Redis {
    Redis::connect(cluster.server.port).unwrap()
}

/// Writes many small keys, and some of every type. Returns the names of the latter.
fn fill(cluster: &Cluster) -> Vec<&'static str> {
    let mut redis = connect(cluster);
    let script = "for n = 1, ARGV[1] do redis.call('SET', 'small:' .. n, n * 7) end";
    assert_eq!(redis.call(&["EVAL", script, "0", &STRINGS.to_string()]), Value::Nil);
    create_samples(&mut redis)
}

fn assert_equal(model: &Cluster, actual: &Cluster, samples: &[&str]) {
    let mut get_all = vec!["MGET".to_owned()];
    get_all.extend((1..=STRINGS).map(|number| format!("small:{number}")));
    assert!(connect(actual).call(&get_all) == connect(model).call(&get_all), "a string differs");
    assert_same_keys(&mut connect(model), &mut connect(actual), samples);
    // A killed command leaves its staging keys to expire.
    let [expected, found] = [model, actual].map(|cluster| {
        let keys = connect(cluster).query("KEYS *").unwrap().text();
        keys.split(' ').filter(|key| !key.contains(".catstore-staging-")).count()
    });
    assert_eq!(found, expected);
}

fn follow(cluster: &Cluster, repository: &str) -> Background {
    let mut command = cluster.env.command(binary());
    command.args(["backup", "--follow", repository, "--master", &cluster.server.address()]);
    let mut archiver = Background::start(command);
    archiver.wait_for(&["a chain starts"]);
    archiver
}

/// Runs a command to its end, after several attempts in which it or the server is killed within `window_ms`.
fn run_through_kills(cluster: &mut Cluster, args: &[&str], window_ms: u64, rng: &mut Rng) {
    for attempt in 0..KILLS {
        let mut command = cluster.env.command(binary());
        command.args(args).args(["--master", &cluster.server.address()]);
        let ChildGuard(job) =
            &mut ChildGuard(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
        sleep_ms(rng.below(window_ms));
        if attempt % 3 == 2 {
            cluster.server.kill_and_restart();
            sleep_ms(rng.below(window_ms));
        }
        job.kill().unwrap();
    }
    cluster.run(args).assert_exit(0);
}

#[test]
#[ignore = "make test-all"]
fn jobs_end_with_the_same_keys_however_often_they_are_killed() {
    let mut rng = Rng::from_env();
    let model = Cluster::start();
    let samples = fill(&model);
    let [archive, rdb, repository] =
        ["keys.tar", "keys.rdb", "repository"].map(|name| model.env.path(name).display().to_string());
    model.run(&["backup", &archive]).assert_exit(0);
    model.run(&["export", &rdb]).assert_exit(0);
    let archiver = follow(&model, &repository);
    archiver.signal(Signal::TERM);
    archiver.assert_exit(0);

    // The kills are spread over the time that a restore takes on this machine.
    let mut undone = Cluster::start();
    let started = Instant::now();
    undone.run(&["restore", &archive]).assert_exit(0);
    let window_ms = started.elapsed().as_millis() as u64;
    for args in [["restore", &archive, "--yes"], ["restore", &repository, "--yes"], ["import", &rdb, "--yes"]]
    {
        let mut target = Cluster::start();
        run_through_kills(&mut target, &args, window_ms, &mut rng);
        assert_equal(&model, &target, &samples);
    }

    let _archiver = follow(&undone, "repository");
    assert_eq!(connect(&undone).query("FLUSHDB").unwrap(), Value::ok());
    let id = wait_until("the flush is archived", || {
        let history = undone.run(&["history"]).text();
        Some(history.split_once("--flush ")?.1.split_whitespace().next()?.to_owned())
    });
    run_through_kills(&mut undone, &["undo", "--flush", &id, "--yes"], 2 * window_ms, &mut rng);
    assert_equal(&model, &undone, &samples);
}
