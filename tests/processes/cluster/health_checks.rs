//! `/health`, `/readyz`, `PING`, `ROLE`, the metrics and `catstore status` report whether a node can serve.

use catstore_harness::fleet::role;
use catstore_harness::net::LinkState;
use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::{Fleet, Links, Node, SplitCluster, TestEnv, counter, free_port, wait_until};
use rustix::process::Signal;
use std::path::PathBuf;
use std::process::Command;

fn redis(node: &Node, command: &str) -> Value {
    Redis::connect(node.port).unwrap().query(command).unwrap()
}

/// Waits until every kind of health check gives the expected result.
fn wait_for_health(node: &Node, healthy: bool) {
    let status = if healthy { 200 } else { 503 };
    wait_until(&format!("the health checks of {} report {status}", node.ready_line), || {
        node.get("/livez").assert_status(200);
        let http_status_matches = ["/health", "/readyz"].iter().all(|path| node.get(path).status == status);
        // A node that cannot serve may hang up.
        let query = |command| Redis::connect(node.port).unwrap().query(command).ok();
        let pong = query("PING") == Some(Value::Simple("PONG".into()));
        let is_master = query("ROLE").is_some_and(|reply| reply.text().starts_with("master"));
        // Whether an unhealthy node is still a master depends on whether its clients have anywhere else to go.
        (http_status_matches && pong == healthy && (is_master || !healthy)).then_some(())
    });
}

/// A file system on a loop device, whose writes can be suspended.
struct FreezableDisk(PathBuf);

impl FreezableDisk {
    /// Creates and mounts the file system. Returns `None` if the current user cannot mount it.
    fn mount(env: &TestEnv) -> Option<FreezableDisk> {
        let script =
            "truncate -s 3G disk.img && mkfs.ext4 -q disk.img && mkdir disk && mount -o loop disk.img disk";
        let output = Command::new("sh").args(["-c", script]).current_dir(env.path("")).output().unwrap();
        if !output.status.success() {
            catstore_harness::skip(&format!(
                "cannot mount a loop device: {}",
                String::from_utf8_lossy(&output.stderr).trim()
            ));
            return None;
        }
        Some(FreezableDisk(env.path("disk")))
    }

    /// Suspends writes until the returned guard is dropped. The guard must be dropped before killing a node that
    /// uses this disk.
    fn freeze(&self) -> Frozen<'_> {
        assert!(Command::new("fsfreeze").arg("--freeze").arg(&self.0).status().unwrap().success());
        Frozen(self)
    }
}

impl Drop for FreezableDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

struct Frozen<'a>(&'a FreezableDisk);

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        let _ = Command::new("fsfreeze").arg("--unfreeze").arg(&self.0.0).status();
    }
}

#[test]
#[ignore = "make test-all"]
fn leader_with_a_hung_disk_steps_down_and_forwards_requests() {
    let env = TestEnv::new();
    let Some(disk) = FreezableDisk::mount(&env) else { return };
    let master = env.master();
    let first = env.node_spec("worker", free_port(), &["--master", &master.address()]);
    let first = first.data(&disk.0.join("worker")).spawn();
    let clones = [(); 2].map(|()| env.worker_with(&master, &["--clone", "0"]));
    wait_until("the group has three voters", || {
        let tolerance = env.status(&master)["groups"][0]["fault_tolerance"].clone();
        tolerance.as_str()?.starts_with("tolerates 1 failure among 3 voters").then_some(())
    });
    let frozen = disk.freeze();
    wait_until("another member takes over", || {
        (redis(&clones[0], "SET a new") == Value::Simple("OK".into())).then_some(())
    });
    wait_for_health(&first, false);
    assert_eq!(counter(&first.get("/metrics").text(), "catstore_leader"), 0.0);
    wait_until("exactly one member is the leader", || {
        (clones.iter().filter(|node| role(node) == "leader").count() == 1).then_some(())
    });
    wait_until("status reports the stalled node", || {
        env.run_at(&master, &["status"]).text().contains("worker 0 is stalled").then_some(())
    });
    first.assert_value("a", "new");
    first.put("b", "forwarded");
    drop(frozen);
    wait_for_health(&first, true);
}

#[test]
#[ignore = "make test-all"]
fn idle_nodes_detect_a_hung_disk() {
    let env = TestEnv::new();
    let Some(disk) = FreezableDisk::mount(&env) else { return };
    let master = env.node_spec("master", free_port(), &[]).data(&disk.0.join("master")).spawn();
    let worker = env.node_spec("worker", free_port(), &["--master", &master.address()]);
    let worker = worker.data(&disk.0.join("worker")).spawn();
    worker.put("a", "happy");
    // The worker serves before it has registered and saved the topology, which both need the disk.
    env.run_at(&master, &["status", "--wait"]).assert_exit(0);
    catstore_harness::sleep_ms(1500);
    let frozen = disk.freeze();
    wait_for_health(&worker, false);
    wait_for_health(&master, false);
    wait_until("status reports both stalled nodes", || {
        let status = env.run_at(&master, &["status"]).text();
        (status.contains("master 0 is stalled") && status.contains("worker 0 is stalled")).then_some(())
    });
    assert_eq!(redis(&worker, "GET a"), Value::Bulk("happy".into()));
    drop(frozen);
    wait_for_health(&worker, true);
    wait_for_health(&master, true);
}

#[test]
#[ignore = "make test-all"]
fn forwarding_nodes_are_unhealthy_while_no_group_is_available() {
    let SplitCluster { worker, master, env } = &SplitCluster::start();
    let learner = env.worker_with(master, &["--clone", "0"]);
    let without_slots = env.worker(master);
    let forwarders = [master, &learner, &without_slots];
    forwarders.iter().for_each(|node| wait_for_health(node, true));
    worker.signal(Signal::STOP);
    forwarders.iter().for_each(|node| wait_for_health(node, false));
    worker.signal(Signal::CONT);
    forwarders.iter().for_each(|node| wait_for_health(node, true));
    without_slots.get("/close/2").assert_status(200);
    wait_for_health(&without_slots, false);
}

#[test]
#[ignore = "make test-all"]
fn member_that_cannot_send_to_its_group_is_unhealthy() {
    let fleet = Fleet::split(1, 3, Links::Proxied);
    let others = fleet.followers(fleet.leader());
    let follower = &fleet.members[others[0]];
    for port in fleet.member_ports().into_iter().filter(|port| *port != follower.port) {
        fleet.net.as_ref().unwrap().set(follower.port, port, LinkState::Stalled);
    }
    wait_for_health(follower, false);
    wait_for_health(&fleet.members[others[1]], true);
    fleet.heal();
    wait_for_health(follower, true);
}

#[test]
fn probes_are_unauthenticated_and_omit_cluster_details() {
    let env = TestEnv::new();
    env.run(&["token", "tokens"]).assert_exit(0);
    let master = env.start("master", &["--token-file", "tokens"]);
    let headers = [("Host", "10.1.2.3:3000"), ("Catstore-Cluster", "x"), ("Catstore-Node", "10.0.0.1:1")];
    for path in ["/livez", "/readyz"] {
        master.request("HEAD", path, &headers, None).assert_status(200);
        let reply = master.request("GET", path, &headers, None).assert_status(200);
        assert_eq!((reply.text().trim(), reply.header("catstore-cluster")), ("ok", None));
    }
    master.get("/health").assert_status(401);
    let token = std::fs::read_to_string(env.path("cwd/tokens")).unwrap();
    let bearer = format!("Bearer {}", token.split_whitespace().last().unwrap());
    master.request("POST", "/close", &[("Authorization", &bearer)], None).assert_status(200);
    master.get("/livez").assert_status(200);
    assert!(!master.get("/readyz").assert_status(503).text().contains("closed"));
}
