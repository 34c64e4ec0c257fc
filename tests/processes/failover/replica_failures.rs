//! Followers, leaders and the entire cluster are killed with SIGKILL or paused under load. The remaining
//! members keep serving, no acknowledged write is lost, and no read is stale.

use catstore_harness::fleet::Fleet;
use catstore_harness::http_client::{connect, encode_request, read_reply};
use catstore_harness::workload::{Workload, WorkloadConfig};
use catstore_harness::{Node, sleep_ms};
use rustix::process::Signal;
use std::io::{BufReader, Write};

#[test]
#[ignore = "make test-all"]
fn acknowledged_writes_survive_replica_crashes() {
    let args = &["--reads", "quorum"];
    let mut fleet = Fleet::start(3, args);
    let workload = Workload::start(&fleet.ports(), WorkloadConfig::default());
    for round in 0..3 {
        workload.wait_for_progress(50);
        let leader = fleet.leader();
        let followers = fleet.followers(leader);
        fleet.members[followers[0]].kill();
        workload.wait_for_progress(50);
        fleet.members[followers[0]].restart();
        // Kill the other follower immediately, so that the quorum depends on the restarted one.
        fleet.members[followers[1]].kill();
        workload.wait_for_progress(30);
        fleet.members[followers[1]].restart();
        fleet.wait_for_catch_up();
        let leader = fleet.leader();
        fleet.members[leader].kill();
        workload.wait_for_progress(30);
        assert_ne!(fleet.leader(), leader);
        fleet.members[leader].restart();
        workload.wait_for_progress(10);
        // Simulate a power failure. The restart order varies by round, and the first node up must not act as
        // if it were the only member.
        fleet.nodes().for_each(Node::kill);
        for offset in 0..3 {
            fleet.members[(round + offset) % 3].restart();
        }
    }
    workload.wait_for_progress(30);
    fleet.wait_for_catch_up();
    workload.finish_and_check(&fleet.ports());
    fleet.assert_running();
}

/// A leader that resumes after a pause, as a suspended virtual machine would, briefly believes that it is still
/// the leader.
#[test]
#[ignore = "make test-all"]
fn resumed_leader_serves_no_stale_reads() {
    let mut fleet = Fleet::start(3, &[]);
    let workload = Workload::start(
        &fleet.ports(),
        WorkloadConfig { timeout: std::time::Duration::from_secs(2), ..WorkloadConfig::default() },
    );
    for round in 0..2 {
        workload.wait_for_progress(50);
        let leader = fleet.leader();
        let port = fleet.members[leader].port;
        fleet.members[leader].put("A", format!("before {round}"));
        fleet.members[leader].signal(Signal::STOP);
        // Another member takes over. Keep the old leader paused for longer than any lease.
        workload.wait_for_progress(10);
        let after = format!("after {round}");
        fleet.members[(leader + 1) % 3].put("A", &after);
        sleep_ms(2000);
        // These reads reach the old leader before it learns of the new one.
        let pending = [(); 8].map(|()| {
            let mut stream = connect(port).expect("connect to the paused node");
            stream.write_all(&encode_request(port, "GET", "/kv/A", &[], None)).expect("send the request");
            stream
        });
        fleet.members[leader].signal(Signal::CONT);
        for stream in pending {
            let reply = read_reply(&mut BufReader::new(stream), false).expect("a reply");
            match reply.status {
                200 => assert_eq!(reply.text(), after, "the old leader served a stale read"),
                status => assert!(matches!(status, 408 | 503), "{status} {}", reply.text()),
            }
        }
        workload.wait_for_progress(30);
        fleet.wait_for_catch_up();
    }
    workload.finish_and_check(&fleet.ports());
    fleet.assert_running();
}
