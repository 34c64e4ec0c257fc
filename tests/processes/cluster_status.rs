//! `catstore status` reports the same cluster state through every node, and shows how to restart nodes that
//! are down.

use crate::common::{Fleet, wait_until};
use serde_json::{Value, json};

/// Returns the indexes of the masters that are reported as the leader.
fn master_leaders(status: &Value) -> Vec<usize> {
    let masters = status["masters"].as_array().expect("masters");
    (0..masters.len()).filter(|index| masters[*index]["leader"] == true).collect()
}

#[test]
fn status_reports_failed_nodes_with_restart_commands() {
    let mut fleet = Fleet::new(3, 3);
    fleet.workers[1].put("A", "happy");
    for node in fleet.masters.iter().chain(&fleet.workers) {
        let status = wait_until("all workers have reported", || {
            let status = fleet.env.status(node);
            let has_reported = |worker: &Value| worker["alive"] == true && worker["report"]["keys"] == 1;
            let is_stable =
                status["groups"][0]["voters"] == json!([0, 1, 2]) && master_leaders(&status).len() == 1;
            (is_stable && status["workers"].as_array()?.iter().all(has_reported)).then_some(status)
        });
        assert_eq!(status["groups"][0]["fault_tolerance"], "tolerates 1 failure among 3 voters", "{status}");
        for (entry, master) in status["masters"].as_array().unwrap().iter().zip(&fleet.masters) {
            assert_eq!(
                (&entry["state"], &entry["restart_command"]),
                (&json!("open"), &Value::Null),
                "{entry}"
            );
            assert_eq!(entry["address"], format!("127.0.0.1:{}", master.port));
        }
    }
    let master = master_leaders(&fleet.env.status(&fleet.workers[0]))[0];
    fleet.masters[master].kill();
    fleet.workers[2].kill();
    let commands = wait_until("both nodes are reported down and another master is the leader", || {
        let status = fleet.env.status(&fleet.workers[0]);
        let command = |node: &Value| node["restart_command"].as_str().map(str::to_owned);
        let commands = [command(&status["masters"][master])?, command(&status["workers"][2])?];
        (master_leaders(&status).len() == 1 && master_leaders(&status) != [master]).then_some(commands)
    });
    wait_until("the text output shows the restart commands", || {
        let text = fleet.env.run_at(&fleet.workers[1], &["status"]).assert_exit(0).text();
        commands.iter().all(|command| text.contains(command.as_str())).then_some(())
    });
    // The restart commands work as printed.
    for (node, command) in [&mut fleet.masters[master], &mut fleet.workers[2]].into_iter().zip(commands) {
        let args = command.strip_prefix("catstore ").expect("a command").split(' ');
        node.spec.args = args.map(str::to_owned).collect();
        node.restart();
    }
    assert!(fleet.workers[2].ready_line.starts_with("ready worker 2 at "), "{}", fleet.workers[2].ready_line);
    fleet.wait_for_writes(&fleet.ports());
}
