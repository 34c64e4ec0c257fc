//! "The machine died, and with it what it had told me it kept." Followers, leaders and everybody at once are killed
//! with -9 under load, or sleep for a while: the others go on, nothing acknowledged is lost, and no read is stale.

use crate::common::fleet::{Fleet, FleetConfig};
use crate::common::http_client::{connect, encode_request, read_reply};
use crate::common::workload::{Workload, WorkloadConfig};
use crate::common::{Node, sleep_ms};
use rustix::process::Signal;
use std::io::{BufReader, Write};

#[test]
fn whoever_dies_nothing_is_lost() {
    let words = &["--reads", "quorum"];
    let mut fleet = Fleet::start(FleetConfig { masters: 1, workers: 3, proxied: false, worker_args: words });
    let clients = Workload::start(&fleet.ports(), WorkloadConfig::default());
    for round in 0..3 {
        clients.wait_for_progress(50);
        let leader = fleet.leader();
        let others = fleet.followers(leader);
        fleet.workers[others[0]].kill();
        clients.wait_for_progress(50);
        fleet.workers[others[0]].restart();
        // As soon as it is there the other follower dies: now it is needed.
        fleet.workers[others[1]].kill();
        clients.wait_for_progress(30);
        fleet.workers[others[1]].restart();
        fleet.wait_for_catch_up();
        let leader = fleet.leader();
        fleet.workers[leader].kill();
        clients.wait_for_progress(30);
        assert_ne!(fleet.leader(), leader);
        fleet.workers[leader].restart();
        clients.wait_for_progress(10);
        // The power strip is switched off. They come back in another order each time: the first must not think that it
        // is alone.
        fleet.nodes().for_each(Node::kill);
        for place in 0..3 {
            fleet.workers[(round + place) % 3].restart();
        }
        fleet.masters[0].restart();
    }
    clients.wait_for_progress(30);
    fleet.wait_for_catch_up();
    clients.finish_and_check(&fleet.ports());
    fleet.assert_running();
}

/// As after a pause of a virtual machine: for a moment it believes that it still leads.
#[test]
fn a_leader_that_wakes_up_reads_nothing_stale() {
    let mut fleet = Fleet::new(1, 3);
    let clients = Workload::start(
        &fleet.ports(),
        WorkloadConfig { timeout: std::time::Duration::from_secs(2), ..WorkloadConfig::default() },
    );
    for round in 0..2 {
        clients.wait_for_progress(50);
        let leader = fleet.leader();
        let port = fleet.workers[leader].port;
        fleet.workers[leader].put("A", format!("before {round}"));
        fleet.workers[leader].signal(Signal::STOP);
        // Another one leads: longer than any lease and promise.
        clients.wait_for_progress(10);
        let after = format!("after {round}");
        fleet.workers[(leader + 1) % 3].put("A", &after);
        sleep_ms(2000);
        // These reach the sleeper before it has heard of anybody else.
        let waiting = [(); 8].map(|()| {
            let mut stream = connect(port).expect("a connection to a stopped node");
            stream.write_all(&encode_request(port, "GET", "/kv/A", &[], None)).expect("a request");
            stream
        });
        fleet.workers[leader].signal(Signal::CONT);
        for stream in waiting {
            let reply = read_reply(&mut BufReader::new(stream), false).expect("an answer");
            match reply.status {
                200 => assert_eq!(reply.text(), after, "a stale read"),
                status => assert!(matches!(status, 408 | 503), "{status} {}", reply.text()),
            }
        }
        clients.wait_for_progress(30);
        fleet.wait_for_catch_up();
    }
    clients.finish_and_check(&fleet.ports());
    fleet.assert_running();
}
