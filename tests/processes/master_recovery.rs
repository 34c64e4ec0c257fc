//! "Both machines with a master burned down." All masters' folders are gone, the workers live: `--recover` brings the
//! cluster back, with every key readable and every index kept, and what the lost masters left never comes back.

use crate::common::{Node, TestEnv, copy_dir, wait_until};
use serde_json::{Value, json};

#[test]
fn every_key_is_readable_and_every_index_kept() {
    let home = TestEnv::new();
    let mut first = home.master();
    let port = first.port.to_string();
    let mut second = home.start("master", &["--join", &port]);
    let list = format!("{port},{}", second.port);
    let worker = |words: &[&str]| home.start("worker", &[&["--master", list.as_str()], words].concat());
    let founders = [worker(&[]), worker(&[])];
    // While both have as many members: slots do not go to where there are fewer copies.
    let whole = |master: &Node, voters: Value| {
        wait_until("the groups are as they should be", || {
            let groups = home.status(master)["groups"].clone();
            let halves = groups[0]["slots"] == 8192 && groups[1]["slots"] == 8192;
            (halves && groups[0]["voters"] == voters && groups[0]["leader"].is_number()).then_some(())
        });
    };
    whole(&first, json!([0]));
    let mut workers: Vec<Node> =
        founders.into_iter().chain([(); 2].map(|()| worker(&["--clone", "0"]))).collect();
    whole(&first, json!([0, 2, 3]));
    for number in 0..200 {
        workers[0].put(format!("key-{number}"), format!("value-{number}"));
    }
    let uuids = |master: &Node| -> Vec<Value> {
        home.status(master)["workers"]
            .as_array()
            .unwrap()
            .iter()
            .map(|worker| worker["uuid"].clone())
            .collect()
    };
    let before = uuids(&first);
    let named = workers[1].port.to_string();
    let recovery = home.node_spec("master", second.port, &["--recover", &named, "--yes"]);
    // While a master lives there is nothing to recover.
    second.kill();
    let said = recovery.expect_failure().assert_exit(4).stderr;
    assert!(said.contains("lives") && said.contains("--join"), "{said}");
    first.kill();
    let rescued = home.path("rescued");
    copy_dir(&first.data, &rescued);
    [&first, &second].iter().for_each(|master| std::fs::remove_dir_all(&master.data).unwrap());
    workers[2].kill();
    // Nothing is done before somebody agrees.
    let said =
        home.node_spec("master", second.port, &["--recover", &named]).expect_failure().assert_exit(2).stderr;
    assert!(said.contains("say --yes") && said.contains("worker 3 of group 0"), "{said}");
    // The workers find it where a lost one was.
    let master = recovery.spawn();
    workers[2].restart();
    whole(&master, json!([0, 2, 3]));
    assert_eq!(uuids(&master), before);
    for number in 0..200 {
        master.assert_value(format!("key-{number}"), format!("value-{number}"));
    }
    workers[2].put("after", "all");
    // What the lost masters left is refused: it asks the workers before it serves.
    let said = first.spec.clone().data(&rescued).expect_failure().assert_exit(4).stderr;
    assert!(said.contains("recovered without this one"), "{said}");
    // A new worker gets an index that nobody had.
    let new = home.worker_with(&master, &["--clone", "0"]);
    assert!(new.ready_line.starts_with("ready worker 20 at "), "{}", new.ready_line);
    new.assert_value("after", "all");
}
