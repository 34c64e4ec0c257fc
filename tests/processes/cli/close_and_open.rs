//! Closing and reopening nodes. A closed worker replies with `closed`, loses no data when reopened under
//! load, and has a data directory that is safe to copy. A closed master still forwards requests.

use catstore_harness::writers::{Load, Writer};
use catstore_harness::{Rng, SplitCluster, copy_dir, wait_until};

#[test]
#[ignore = "make test-all"]
fn closed_worker_rejects_requests_and_can_be_copied() {
    let mut cluster = SplitCluster::start();
    let mut rng = Rng::from_env();
    let port = cluster.worker.port;
    let writers = (0..8).map(|number| Writer::new(&format!("w{number}"), port, rng.next_u64(), 10_000));
    let load = Load::start(writers.collect());
    for _ in 0..5 {
        let before = load.acked();
        wait_until("writes make progress", || (load.acked() > before + 50).then_some(()));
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
    // A closed worker still counts as alive. HEAD and cross-site requests do not reopen it.
    wait_until("the master reports the worker as closed and alive", || {
        let worker = cluster.master.get("/master").assert_status(200).json()["workers"][0].clone();
        (worker["report"]["state"] == "closed" && worker["alive"] == true).then_some(())
    });
    cluster.worker.request("HEAD", "/worker/0", &[], None);
    cluster.worker.request("GET", "/worker/0", &[("Sec-Fetch-Site", "cross-site")], None);
    let stderr = cluster.run(&["get", "A"]).assert_exit(3).stderr;
    assert!(stderr.contains("closed") && stderr.contains("open"), "{stderr}");
    cluster.run(&["open", "0"]).assert_exit(0);
    writers.iter_mut().for_each(|writer| writer.check(&cluster.worker));
    cluster.worker.get("/close/0").assert_status(200);
    let copy = cluster.env.path("backup");
    copy_dir(&cluster.worker.data, &copy);
    // Replace the original with the copy.
    cluster.worker.stop();
    let backup = cluster.worker.spec.clone().data(&copy).spawn();
    writers.iter_mut().for_each(|writer| writer.check(&backup));
    writers.iter_mut().for_each(|writer| writer.check(&cluster.master));
}

#[test]
fn closed_master_still_forwards_requests() {
    let cluster = SplitCluster::start();
    cluster.worker.put("A", "happy");
    cluster.run(&["close", "--master"]).assert_exit(0);
    cluster.master.get("/health").assert_problem(503, "closed");
    // The master forwards requests using its last known routing table.
    cluster.master.assert_value("A", "happy");
    cluster.master.put("A", "forwarded");
    cluster.worker.assert_value("A", "forwarded");
    let status = cluster.master.get("/master").assert_status(200).json();
    assert_eq!((&status["state"], &status["workers"][0]["index"]), (&"open".into(), &0.into()), "{status}");
    cluster.run(&["open", "--master"]).assert_exit(0);
}
