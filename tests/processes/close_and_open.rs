//! "Can I take a backup, and does it open?" A closed worker answers `closed`, its folder may be copied, it opens again
//! with everything, also under load, and the copy is a whole folder too. A closed master keeps nobody from his data.

use crate::common::writers::{Load, Writer};
use crate::common::{Cluster, Rng, copy_dir, wait_until};

#[test]
fn a_closed_worker_says_so_and_its_copy_is_whole() {
    let mut cluster = Cluster::start();
    let mut dice = Rng::from_env();
    let port = cluster.worker.port;
    let writers = (0..8).map(|number| Writer::new(&format!("w{number}"), port, dice.next_u64(), 10_000));
    let load = Load::start(writers.collect());
    for _ in 0..5 {
        let before = load.acked();
        wait_until("writes go on", || (load.acked() > before + 50).then_some(()));
        cluster.worker.get("/close/0").assert_status(200);
        cluster.worker.get("/kv/A").assert_problem(503, "closed");
        cluster.worker.get("/worker/0").assert_status(200);
    }
    let mut writers = load.finish();
    writers.iter_mut().for_each(|writer| writer.check(&cluster.worker));
    cluster.worker.get("/close/7").assert_problem(409, "conflict");
    cluster.run(&["close", "0"]).assert_exit(0);
    for node in [&cluster.worker, &cluster.master] {
        node.get("/kv").assert_problem(503, "closed");
        node.request("PUT", "/kv/A", &[], Some(b"x")).assert_problem(503, "closed");
        node.get("/clear/0").assert_problem(503, "closed");
    }
    // A closed worker is not a dead one, and neither HEAD nor another site opens it.
    wait_until("the master sees it closed and alive", || {
        let worker = cluster.master.get("/master").assert_status(200).json()["workers"][0].clone();
        (worker["facts"]["state"] == "closed" && worker["alive"] == true).then_some(())
    });
    cluster.worker.request("HEAD", "/worker/0", &[], None);
    cluster.worker.request("GET", "/worker/0", &[("Sec-Fetch-Site", "cross-site")], None);
    let refused = cluster.run(&["get", "A"]).assert_exit(3).stderr;
    assert!(refused.contains("closed") && refused.contains("open"), "{refused}");
    cluster.run(&["open", "0"]).assert_exit(0);
    writers.iter_mut().for_each(|writer| writer.check(&cluster.worker));
    cluster.worker.get("/close/0").assert_status(200);
    let copy = cluster.env.path("backup");
    copy_dir(&cluster.worker.data, &copy);
    // The original goes away, and what was copied takes its place.
    cluster.worker.stop();
    let backup = cluster.worker.spec.clone().data(&copy).spawn();
    writers.iter_mut().for_each(|writer| writer.check(&backup));
    writers.iter_mut().for_each(|writer| writer.check(&cluster.master));
}

#[test]
fn a_closed_master_keeps_nobody_from_his_data() {
    let cluster = Cluster::start();
    cluster.worker.put("A", "happy");
    cluster.run(&["close", "--master"]).assert_exit(0);
    cluster.master.get("/health").assert_problem(503, "closed");
    // It forwards with the last known routes.
    cluster.master.assert_value("A", "happy");
    cluster.master.put("A", "by way of the master");
    cluster.worker.assert_value("A", "by way of the master");
    let status = cluster.master.get("/master").assert_status(200).json();
    assert_eq!((&status["state"], &status["workers"][0]["index"]), (&"open".into(), &0.into()), "{status}");
    cluster.run(&["open", "--master"]).assert_exit(0);
}
