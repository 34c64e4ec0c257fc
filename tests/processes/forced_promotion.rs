//! "The machine with the vote is gone for good, and my keys are on the other one." A group of two: what a refused write
//! says, that it comes back by itself, and what `promote` says and does when it cannot.

use crate::common::{Cluster, Node, TestEnv, copy_dir, wait_until};

/// A cluster, and a clone of its worker that is a live copy.
fn two() -> (Cluster, Node) {
    let cluster = Cluster::start();
    cluster.worker.put("A", "happy");
    let clone = cluster.env.worker_with(&cluster.master, &["--clone", "0"]);
    wait_until("the clone is a live copy", || {
        (cluster.env.status(&cluster.master)["groups"][0]["learners"] == serde_json::json!([1])).then_some(())
    });
    (cluster, clone)
}

#[test]
fn the_survivor_goes_on_alone_and_nobody_takes_it_back() {
    let (mut cluster, clone) = two();
    let copy = cluster.env.path("copy");
    cluster.master.stop();
    copy_dir(&cluster.master.data, &copy);
    cluster.master.restart();
    let said = wait_until("the master hears the voter", || {
        let said = cluster.run(&["promote", "1", "--accept-data-loss"]).assert_exit(4).stderr;
        said.contains("nothing needs to be lost").then_some(said)
    });
    assert_eq!(said.lines().count(), 1, "{said}");
    cluster.worker.kill();
    let said = wait_until("the master knows that the voter is down", || {
        Some(cluster.run(&["promote", "1"]).assert_exit(4).stderr).filter(|said| said.contains("may be lost"))
    });
    for part in ["worker 0 may never come back", "nothing was done", "catstore promote 1 --accept-data-loss"]
    {
        assert!(said.contains(part), "no {part:?}: {said}");
    }
    cluster.run(&["promote", "1", "--accept-data-loss"]).assert_exit(0);
    // It serves: the first requests go through.
    assert_eq!(cluster.run(&["get", "A"]).assert_exit(0).text(), "happy");
    cluster.run(&["put", "A", "alone"]).assert_exit(0);
    let said = cluster.worker.spec.expect_failure().assert_exit(4).stderr;
    assert!(said.contains("left behind when worker 1 was promoted") && said.contains("--clone 1"), "{said}");
    // Nor do masters that have forgotten the promotion take the other one back.
    cluster.master.kill();
    let said = cluster.master.spec.clone().data(&copy).expect_failure().assert_exit(4).stderr;
    assert!(said.contains("old copy") && said.contains("--recover"), "{said}");
    cluster.master.restart();
    let third = cluster.env.worker_with(&cluster.master, &["--clone", "1"]);
    third.put("A", "three");
    clone.assert_value("A", "three");
}

const KEYS: usize = 200;

fn fill(node: &Node, word: &str) {
    for key in 0..KEYS {
        node.put(format!("key {key}"), format!("{word} {key}"));
    }
}

/// A group whose copy slept while slots moved, and a founder that gave or took them.
struct Slept {
    home: TestEnv,
    master: Node,
    first: Node,
    clone: Node,
}

impl Slept {
    fn start() -> Slept {
        let home = TestEnv::new();
        let master = home.start("master", &["--move-rate", "100m"]);
        let first = home.worker(&master);
        fill(&first, "old");
        let clone = home.worker_with(&master, &["--clone", "0"]);
        let slept = Slept { home, master, first, clone };
        wait_until("the clone is a live copy", || {
            (slept.status()["groups"][0]["learners"] == serde_json::json!([1])).then_some(())
        });
        slept
    }

    fn status(&self) -> serde_json::Value {
        self.home.status(&self.master)
    }

    fn of_each(&self, what: &str) -> Vec<u64> {
        let groups = self.status()["groups"].as_array().expect("groups").clone();
        groups.iter().map(|group| group[what].as_u64().unwrap_or_default()).collect()
    }

    fn await_slots(&self, slots: &[u64]) {
        wait_until("slots are where they belong", || (self.of_each("slots") == slots).then_some(()));
        wait_until("nothing moves", || (self.status()["migrations"] == serde_json::json!([])).then_some(()));
    }

    fn promote(&self, index: &str) {
        wait_until("the promotion", || {
            let outcome = self.home.run_at(&self.master, &["promote", index, "--accept-data-loss"]);
            (outcome.code == 0).then_some(())
        });
    }

    /// Every key is in one group, takes a value, and has it wherever it is read.
    fn writes_go_on(&self, nodes: [&Node; 2]) {
        fill(nodes[0], "newest");
        for key in 0..KEYS {
            for node in nodes {
                node.assert_value(format!("key {key}"), format!("newest {key}"));
            }
        }
        wait_until("each key is counted once", || {
            (self.of_each("keys").iter().sum::<u64>() == KEYS as u64).then_some(())
        });
    }
}

#[test]
fn a_copy_that_slept_while_slots_went_does_not_serve_them() {
    let mut slept = Slept::start();
    slept.clone.kill();
    let second = slept.home.worker(&slept.master);
    slept.await_slots(&[8192, 8192]);
    fill(&second, "new");
    slept.first.kill();
    slept.clone.restart();
    slept.promote("1");
    // What moved away is not touched by the loss, and the copy does not serve what it has of it.
    let values: Vec<Vec<u8>> =
        (0..KEYS).map(|key| slept.clone.value(format!("key {key}")).expect("a value")).collect();
    let new = values.iter().filter(|value| value.starts_with(b"new")).count();
    assert!((KEYS / 3..KEYS).contains(&new), "{new} of {KEYS} are new");
    slept.writes_go_on([&slept.clone, &second]);
    assert_eq!(slept.of_each("slots"), [8192, 8192]);
}
