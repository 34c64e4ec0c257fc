//! Asks the servers that send no heartbeats whether they are running, so that the status can tell those that wait from
//! those that are down. The reset of a group also need not wait for a member that runs without its data.

use super::Master;
use crate::api::{Absence, AbsenceState, NodeEntry, NodeKind};
use crate::cluster::waiting::{Wait, is_refusal};
use crate::error::ErrorCode;
use crate::node::peers::Peers;
use crate::parallel::parallel_map;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(2);
/// A server is asked before its last heartbeat expires, so that it is not shown as down in between.
const SILENCE: Duration = Duration::from_secs(2);
// Otherwise a server would be shown as down before it is asked.
const _: () = assert!(super::HEARTBEAT_TIMEOUT.as_millis() > SILENCE.as_millis() + INTERVAL.as_millis());
/// Each question takes a thread.
const MAX_ASKED: usize = 16;

/// Keeps the absences of `master` up to date until it stops. Blocks.
pub fn keep_asking(master: &Master) {
    while !master.is_stopping() {
        std::thread::sleep(INTERVAL);
        let topology = master.topology();
        let is_silent = |index: &u32| {
            master.heartbeats().get(index).is_none_or(|last| last.received_at.elapsed() > SILENCE)
        };
        let silent: Vec<(&u32, &NodeEntry)> = topology
            .workers
            .iter()
            .filter(|(_, entry)| entry.server && entry.removal_reason.is_none() && !entry.address.is_empty())
            .filter(|(index, _)| is_silent(index))
            .take(MAX_ASKED)
            .collect();
        let found = parallel_map(&silent, |&(index, entry)| {
            Ok(ask(&master.shared.peers, &topology.cluster, entry).map(|absence| (*index, absence)))
        });
        *master.absences.lock() = found.into_iter().flatten().flatten().collect();
    }
}

/// Returns why the server `entry` of `cluster` is absent, or `None` if it does not say.
fn ask(peers: &Peers, cluster: &str, entry: &NodeEntry) -> Option<Absence> {
    let found = match peers.identify(NodeKind::Worker, &entry.address, TIMEOUT) {
        Ok(found) => found,
        Err(error) if is_refusal(&error) => {
            let reason = Wait::for_peers("it is running", &[&error]).error().to_string();
            return Some(Absence { state: AbsenceState::Rejected, reason });
        }
        Err(_) => return None,
    };
    if !found.view.cluster.is_empty() && found.view.cluster != cluster {
        let reason = format!(
            "it serves cluster {}; to bring it back, stop it, move its data directory away, and start it with --peers \
             (CATSTORE_PEERS)",
            found.view.cluster
        );
        return Some(Absence { state: AbsenceState::Foreign, reason });
    }
    let error = peers.check_health(&entry.address, TIMEOUT).err()?;
    if error.code() != ErrorCode::Starting {
        return None;
    }
    let has_lost_data = found.info.is_some_and(|info| info.uuid != entry.uuid);
    let state = if has_lost_data { AbsenceState::Waiting } else { AbsenceState::Starting };
    Some(Absence { state, reason: format!("it says: {error}") })
}
