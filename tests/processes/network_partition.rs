//! "The network broke in two, and both halves went on." The leader is cut off from everybody else, in each way in which
//! a network breaks, while clients talk to both sides: one side serves, nothing is lost, nothing is stale, and when the
//! network is whole again, with whatever was still on its way, so is the group.

use crate::common::fleet::try_get;
use crate::common::net::LinkState;
use crate::common::workload::{Workload, WorkloadConfig};
use crate::common::{Fleet, wait_until};
use std::time::Duration;

/// What becomes of what the leader says, and of what it is told.
const CUTS: [(LinkState, LinkState); 4] = [
    (LinkState::Stalled, LinkState::Stalled),
    (LinkState::Broken, LinkState::Broken),
    (LinkState::Stalled, LinkState::Open),
    // It must notice by itself that nobody answers, and give way.
    (LinkState::Open, LinkState::Stalled),
];

#[test]
fn one_side_serves() {
    let mut fleet = Fleet::with_proxies(1, 3);
    let habits = WorkloadConfig { clients: 10, timeout: Duration::from_secs(2), ..WorkloadConfig::default() };
    let clients = Workload::start(&fleet.ports(), habits);
    for (says, hears) in CUTS {
        println!("the leader's words are {says:?}, and those to it {hears:?}");
        clients.wait_for_progress(50);
        let leader = fleet.leader();
        let port = fleet.workers[leader].port;
        fleet.workers[leader].put("A", "before");
        let net = fleet.net.as_ref().expect("links");
        for other in fleet.ports().into_iter().filter(|other| *other != port) {
            net.set(port, other, says);
            net.set(other, port, hears);
        }
        let new = wait_until("another one leads", || {
            let others: Vec<_> =
                fleet.followers(leader).into_iter().filter_map(|index| fleet.worker_status(index)).collect();
            let new = others.iter().find(|facts| facts["role"] == "leader")?["index"].as_u64()?;
            others.iter().all(|facts| facts["leader"] == new).then_some(new as usize)
        });
        fleet.workers[new].put("A", "after");
        // It answers its own clients, but neither with what is old nor with what nobody else knows.
        if let Some(reply) = try_get(port, "/kv/A") {
            assert!(reply.status != 200 || reply.text() == "after", "read behind the cut: {reply:?}");
        }
        // Many of them wait at the silent one.
        clients.wait_for_progress(15);
        fleet.heal();
        fleet.wait_for_catch_up();
    }
    clients.wait_for_progress(50);
    clients.finish_and_check(&fleet.ports());
    fleet.assert_running();
}
