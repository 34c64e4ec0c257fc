//! "I asked the wrong node, and it told me a fairy tale." What `status` says of three masters and a group of three,
//! whoever is asked and whoever is down.

use crate::common::{Fleet, wait_until};
use serde_json::{Value, json};

/// The masters that say that they lead.
fn leading(status: &Value) -> Vec<usize> {
    let masters = status["masters"].as_array().expect("masters");
    (0..masters.len()).filter(|index| masters[*index]["leader"] == true).collect()
}

#[test]
fn everybody_names_who_is_down_and_how_to_start_it() {
    let mut fleet = Fleet::new(3, 3);
    fleet.workers[1].put("A", "happy");
    for node in fleet.masters.iter().chain(&fleet.workers) {
        let status = wait_until("everybody was heard of", || {
            let status = fleet.env.status(node);
            let heard = |worker: &Value| worker["alive"] == true && worker["facts"]["keys"] == 1;
            let whole = status["groups"][0]["voters"] == json!([0, 1, 2]) && leading(&status).len() == 1;
            (whole && status["workers"].as_array()?.iter().all(heard)).then_some(status)
        });
        assert_eq!(status["groups"][0]["may_lose"], "any 1 of 3 may be lost", "{status}");
        for (said, master) in status["masters"].as_array().unwrap().iter().zip(&fleet.masters) {
            assert_eq!((&said["state"], &said["restart"]), (&json!("open"), &Value::Null), "{said}");
            assert_eq!(said["address"], format!("127.0.0.1:{}", master.port));
        }
    }
    let master = leading(&fleet.env.status(&fleet.workers[0]))[0];
    fleet.masters[master].kill();
    fleet.workers[2].kill();
    let lines = wait_until("both are missed, and another master leads", || {
        let status = fleet.env.status(&fleet.workers[0]);
        let line = |node: &Value| node["restart"].as_str().map(str::to_owned);
        let lines = [line(&status["masters"][master])?, line(&status["workers"][2])?];
        (leading(&status).len() == 1 && leading(&status) != [master]).then_some(lines)
    });
    wait_until("people are told so too", || {
        let text = fleet.env.run_at(&fleet.workers[1], &["status"]).assert_exit(0).text();
        lines.iter().all(|line| text.contains(line.as_str())).then_some(())
    });
    // These lines work as they are.
    for (node, line) in [&mut fleet.masters[master], &mut fleet.workers[2]].into_iter().zip(lines) {
        let words = line.strip_prefix("catstore ").expect("a command").split(' ');
        node.spec.args = words.map(str::to_owned).collect();
        node.restart();
    }
    assert!(fleet.workers[2].ready_line.starts_with("ready worker 2 at "), "{}", fleet.workers[2].ready_line);
    fleet.wait_for_writes(&fleet.ports());
}
