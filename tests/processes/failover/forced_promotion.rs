//! `catstore promote` in a two-member group whose only voter is permanently lost: the safety checks, fencing
//! of the old voter, and promotion of a learner that missed a slot migration.

use catstore_harness::{Node, SplitCluster, TestEnv, copy_dir, wait_until};

/// Starts a cluster and adds a learner to its group.
fn cluster_with_learner() -> (SplitCluster, Node) {
    let cluster = SplitCluster::start();
    cluster.worker.put("A", "happy");
    let clone = cluster.env.worker_with(&cluster.master, &["--clone", "0"]);
    wait_until("the clone is a learner", || {
        (cluster.env.status(&cluster.master)["groups"][0]["learners"] == serde_json::json!([1])).then_some(())
    });
    (cluster, clone)
}

#[test]
#[ignore = "make test-all"]
fn promoted_learner_serves_requests_and_old_voter_is_fenced() {
    let (mut cluster, clone) = cluster_with_learner();
    let copy = cluster.env.path("copy");
    cluster.master.stop();
    copy_dir(&cluster.master.data, &copy);
    cluster.master.restart();
    let stderr = wait_until("the master sees that the voter is alive", || {
        let stderr = cluster.run(&["promote", "1", "--accept-data-loss"]).assert_exit(4).stderr;
        stderr.contains("no promotion is needed").then_some(stderr)
    });
    assert_eq!(stderr.lines().count(), 1, "{stderr}");
    cluster.worker.kill();
    let stderr = wait_until("the master knows that the voter is down", || {
        Some(cluster.run(&["promote", "1"]).assert_exit(4).stderr)
            .filter(|stderr| stderr.contains("may be lost"))
    });
    for expected in [
        "worker 0 will be removed permanently",
        "nothing was changed",
        "catstore promote 1 --accept-data-loss",
    ] {
        assert!(stderr.contains(expected), "missing {expected:?} in: {stderr}");
    }
    cluster.run(&["promote", "1", "--accept-data-loss"]).assert_exit(0);
    // The very first requests after the promotion succeed.
    assert_eq!(cluster.run(&["get", "A"]).assert_exit(0).text(), "happy");
    cluster.run(&["put", "A", "alone"]).assert_exit(0);
    let stderr = cluster.worker.spec.expect_failure().assert_exit(4).stderr;
    assert!(
        stderr.contains("excluded by the promotion of worker 1") && stderr.contains("--clone 1"),
        "{stderr}"
    );
    // A master restored from a copy taken before the promotion would readmit the old voter, so it must not start.
    cluster.master.kill();
    let stderr = cluster.master.spec.clone().data(&copy).expect_failure().assert_exit(4).stderr;
    assert!(stderr.contains("data directory is stale") && stderr.contains("--recover"), "{stderr}");
    cluster.master.restart();
    let third = cluster.env.worker_with(&cluster.master, &["--clone", "1"]);
    third.put("A", "three");
    clone.assert_value("A", "three");
}

const KEYS: usize = 200;

fn fill(node: &Node, prefix: &str) {
    for key in 0..KEYS {
        node.put(format!("key {key}"), format!("{prefix} {key}"));
    }
}

/// A cluster with one voter and one learner, used to test a learner that is down during a migration.
struct Fixture {
    env: TestEnv,
    master: Node,
    first: Node,
    clone: Node,
}

impl Fixture {
    fn start() -> Fixture {
        let env = TestEnv::new();
        let master = env.master();
        master.set_move_rate(100 << 20);
        let first = env.worker(&master);
        fill(&first, "old");
        let clone = env.worker_with(&master, &["--clone", "0"]);
        let fixture = Fixture { env, master, first, clone };
        wait_until("the clone is a learner", || {
            (fixture.status()["groups"][0]["learners"] == serde_json::json!([1])).then_some(())
        });
        fixture
    }

    fn status(&self) -> serde_json::Value {
        self.env.status(&self.master)
    }

    fn group_stats(&self, field: &str) -> Vec<u64> {
        let groups = self.status()["groups"].as_array().expect("groups").clone();
        groups.iter().map(|group| group[field].as_u64().unwrap_or_default()).collect()
    }

    fn wait_for_slots(&self, slots: &[u64]) {
        wait_until("the groups own the expected slots", || {
            (self.group_stats("slots") == slots).then_some(())
        });
        wait_until("no migration is in progress", || {
            (self.status()["migrations"] == serde_json::json!([])).then_some(())
        });
    }

    fn promote(&self, index: &str) {
        wait_until("the promotion succeeds", || {
            let output = self.env.run_at(&self.master, &["promote", index, "--accept-data-loss"]);
            (output.code == 0).then_some(())
        });
    }

    /// Overwrites every key, then checks that both nodes return the new values and that no key is stored in
    /// two groups.
    fn assert_writable(&self, nodes: [&Node; 2]) {
        fill(nodes[0], "newest");
        for key in 0..KEYS {
            for node in nodes {
                node.assert_value(format!("key {key}"), format!("newest {key}"));
            }
        }
        wait_until("each key is counted once", || {
            (self.group_stats("keys").iter().sum::<u64>() == KEYS as u64).then_some(())
        });
    }
}

#[test]
#[ignore = "make test-all"]
fn promoted_learner_does_not_serve_slots_that_migrated_while_it_was_down() {
    let mut fixture = Fixture::start();
    fixture.clone.kill();
    let second = fixture.env.worker(&fixture.master);
    fixture.wait_for_slots(&[8192, 8192]);
    fill(&second, "new");
    fixture.first.kill();
    fixture.clone.restart();
    fixture.promote("1");
    // Keys that migrated are unaffected by the data loss: the promoted learner must not serve its stale
    // values.
    let values: Vec<Vec<u8>> =
        (0..KEYS).map(|key| fixture.clone.value(format!("key {key}")).expect("the key exists")).collect();
    let new = values.iter().filter(|value| value.starts_with(b"new")).count();
    assert!((KEYS / 3..KEYS).contains(&new), "{new} of {KEYS} are new");
    fixture.assert_writable([&fixture.clone, &second]);
    assert_eq!(fixture.group_stats("slots"), [8192, 8192]);
}
