//! The leader is partitioned from all other nodes, symmetrically and asymmetrically, while clients use both sides.
//! Only the majority side serves requests, no write is lost and no read is stale. The group converges after the
//! partition heals, even though delayed messages are then delivered.

use catstore_harness::fleet::try_get;
use catstore_harness::net::LinkState;
use catstore_harness::workload::{Workload, WorkloadConfig};
use catstore_harness::{Fleet, wait_until};
use std::time::Duration;

/// The state of the leader's (outbound, inbound) links in each scenario.
const PARTITIONS: [(LinkState, LinkState); 4] = [
    (LinkState::Stalled, LinkState::Stalled),
    (LinkState::Broken, LinkState::Broken),
    (LinkState::Stalled, LinkState::Open),
    // The leader must detect the missing replies and step down by itself.
    (LinkState::Open, LinkState::Stalled),
];

#[test]
#[ignore = "make test-all"]
fn only_the_majority_serves_requests_during_a_partition() {
    let mut fleet = Fleet::start_proxied();
    let config = WorkloadConfig { clients: 10, timeout: Duration::from_secs(2), ..WorkloadConfig::default() };
    let workload = Workload::start(&fleet.ports(), config);
    for (outbound, inbound) in PARTITIONS {
        println!("leader links: outbound {outbound:?}, inbound {inbound:?}");
        workload.wait_for_progress(50);
        let leader = fleet.leader();
        let port = fleet.members[leader].port;
        fleet.members[leader].put("A", "before");
        let net = fleet.net.as_ref().expect("the fleet has proxies");
        for other in fleet.ports().into_iter().filter(|other| *other != port) {
            net.set(port, other, outbound);
            net.set(other, port, inbound);
        }
        let new_leader = wait_until("the majority elects a new leader", || {
            let others: Vec<_> =
                fleet.followers(leader).into_iter().filter_map(|index| fleet.worker_status(index)).collect();
            let new_leader = others.iter().find(|report| report["role"] == "leader")?["index"].as_u64()?;
            others.iter().all(|report| report["leader"] == new_leader).then_some(new_leader as usize)
        });
        fleet.members[new_leader].put("A", "after");
        // Clients can still reach the old leader, which must not return a stale or uncommitted value.
        if let Some(reply) = try_get(port, "/kv/A") {
            assert!(
                reply.status != 200 || reply.text() == "after",
                "stale read from the isolated leader: {reply:?}"
            );
        }
        // Progress is slow, because many clients are blocked on the isolated node.
        workload.wait_for_progress(15);
        fleet.heal();
        fleet.wait_for_catch_up();
    }
    workload.wait_for_progress(50);
    workload.finish_and_check(&fleet.ports());
    fleet.assert_running();
}
