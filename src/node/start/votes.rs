//! A server is ready only when it votes, so that a rolling restart may then stop the next one.

use crate::clock::Instant;
use crate::cluster::membership::{DesiredMembership, desired_master_membership, desired_membership, raft_id};
use crate::cluster::waiting::{Cause, Wait};
use crate::error::Result;
use crate::node::Node;
use crate::node::shared::registration::Waiter;
use crate::node::storage::has_current_state;
use crate::replica::ReplicaStats;
use std::time::Duration;

/// How long a new learner waits to be promoted together with another one, which may be down.
const GROWTH_TIMEOUT: Duration = Duration::from_secs(10);
/// A server is ready without its master if that has found no leader for this long.
const MASTER_TIMEOUT: Duration = Duration::from_secs(5);

/// Waits until both roles vote, or are not needed as voters. Blocks.
pub fn await_votes(node: &Node) -> Result<()> {
    let mut waiter = Waiter::new(&node.shared);
    let mut master_seen_at = Instant::now();
    loop {
        let stats = match node.replica() {
            Ok(replica) => replica.stats(),
            Err(error) => {
                waiter.wait(Wait::new(Cause::Admission, error.to_string()))?;
                continue;
            }
        };
        let view = node.view();
        let is_impatient = waiter.elapsed() > GROWTH_TIMEOUT;
        let desired = desired_membership(&view, node.group().unwrap_or_default());
        let master = node.master()?;
        let replica = master.store.replica().ok();
        if replica.as_ref().is_some_and(|replica| has_current_state(replica)) {
            master_seen_at = Instant::now();
        }
        let is_master_settled = replica.is_some_and(|replica| {
            let desired = desired_master_membership(&master.topology());
            master.check_started().is_ok()
                && is_settled(master.index(), &desired, &replica.stats(), is_impatient)
        });
        let wait = if view.forming {
            Wait::for_peers("the new cluster serves requests once all of its servers have joined", &[])
        } else if stats.awaits_witnesses {
            let detail =
                "this server's data may be an old copy, so it waits for every other member of its group";
            Wait::new(Cause::Peers, detail)
                .remedy("start them; if one is lost for good, `catstore status` says how to continue")
        } else if stats.is_on_probation {
            node.shared.probation_wait()
        } else if !is_settled(node.index(), &desired, &stats, is_impatient) {
            Wait::new(Cause::Startup, "this server's worker does not vote yet")
        } else if !is_master_settled && master_seen_at.elapsed() < MASTER_TIMEOUT {
            Wait::new(Cause::Startup, "this server's master does not vote yet")
        } else {
            return Ok(());
        };
        waiter.wait(wait)?;
    }
}

/// Returns whether member `index` votes, or is a learner in a group that has all its voters.
fn is_settled(
    index: Option<u32>,
    desired: &DesiredMembership,
    stats: &ReplicaStats,
    is_impatient: bool,
) -> bool {
    let has_its_voters = stats.voters.iter().all(|voter| !desired.removed.contains(&raft_id(*voter)))
        && (stats.voters.len() >= desired.voter_count() || is_impatient);
    let has_its_role =
        |index| stats.voters.contains(&index) || stats.learners.contains(&index) && has_its_voters;
    stats.outgoing.is_empty() && index.is_some_and(has_its_role)
}
