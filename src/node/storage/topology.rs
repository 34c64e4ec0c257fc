//! The masters' state machine: the [`Topology`], stored as JSON in one row.
//!
//! The leader applies a batch of commands to a copy of the topology, and appends the result to the Raft log if the
//! topology has changed.

use crate::cluster::membership::{DesiredMembership, desired_master_membership};
use crate::cluster::topology::{Topology, TopologyCommand, TopologyReply};
use crate::error::{Error, ErrorCode, Result};
use crate::replica::{
    Applied, BatchContext, DiskAdmission, Effort, Evaluator, Payload, Proposal, RequestClass, StateMachine,
    begin_payload, parse_payload,
};
use crate::store::keys;
use crate::store::log::Position;
use crate::store::state::{State, View, WriteBatch};
use std::sync::Arc;

/// The format byte of log entries that hold a topology.
const PAYLOAD_FORMAT: u8 = 3;
/// The approximate size of a command, for queue limits and disk admission.
const COMMAND_BYTES: usize = 1 << 10;

/// The state machine that the masters replicate.
#[derive(Debug, Clone)]
pub struct TopologyMachine {
    position: Position,
    clock: u64,
    topology: Arc<Topology>,
}

/// Returns the initial rows for a new master with the given `topology`.
pub fn initial_rows(topology: &Topology) -> Result<WriteBatch> {
    let mut rows = WriteBatch::default();
    rows.put(keys::COUNTERS_ROW.to_vec(), encode_counters(Position::default(), 0));
    rows.put(keys::TOPOLOGY_ROW.to_vec(), encode_topology(topology)?);
    Ok(rows)
}

/// Encodes the index, term and clock, each as a little-endian u64. The store reads the first two at startup.
fn encode_counters(position: Position, clock: u64) -> Vec<u8> {
    [position.index, position.term, clock].iter().flat_map(|number| number.to_le_bytes()).collect()
}

fn decode_counters(row: &[u8]) -> Option<(Position, u64)> {
    let (&[index, term, clock], []) = row.as_chunks::<8>() else { return None };
    let [index, term, clock] = [index, term, clock].map(u64::from_le_bytes);
    Some((Position { index, term }, clock))
}

fn encode_topology(topology: &Topology) -> Result<Vec<u8>> {
    serde_json::to_vec(topology)
        .map_err(|error| Error::new(ErrorCode::Internal, "cannot encode the topology").cause(error))
}

fn decode_topology(bytes: &[u8]) -> Result<Topology> {
    let topology: Topology =
        serde_json::from_slice(bytes).map_err(|error| corrupt_row("the topology").cause(error))?;
    topology.slots.validate().map_err(|reason| Error::new(ErrorCode::Corrupt, reason))?;
    Ok(topology)
}

fn corrupt_row(name: &str) -> Error {
    Error::new(ErrorCode::Corrupt, format!("the row for {name} is missing or corrupt"))
}

/// A batch of topology commands that is being evaluated.
pub struct TopologyBatch<'a> {
    applied: &'a Topology,
    topology: Topology,
    clock: u64,
    space: DiskAdmission,
}

impl Evaluator<TopologyMachine> for TopologyBatch<'_> {
    fn evaluate(&mut self, command: &TopologyCommand, _effort: Effort) -> Option<Result<TopologyReply>> {
        // A change counts as a deletion, because members must be able to restart and to be replaced while
        // disks are full.
        Some(self.space.admit(COMMAND_BYTES as u64, false).map(|()| self.topology.apply(command)))
    }

    fn is_full(&self) -> bool {
        // The size of the entry does not depend on the number of commands.
        false
    }

    fn finish(self) -> Result<Proposal> {
        if self.topology == *self.applied {
            return Ok(Proposal::default());
        }
        let topology = encode_topology(&self.topology)?;
        let mut payload = begin_payload(PAYLOAD_FORMAT, self.clock, topology.len());
        payload.extend_from_slice(&topology);
        Ok(Proposal { payload, must_log: true, ..Proposal::default() })
    }
}

impl StateMachine for TopologyMachine {
    type Config = ();
    type Request = TopologyCommand;
    /// The only error is [`ErrorCode::DiskFull`].
    type Response = Result<TopologyReply>;
    type Published = Arc<Topology>;
    type Batch<'a> = TopologyBatch<'a>;

    fn load(state: &dyn State, _config: &()) -> Result<TopologyMachine> {
        let counters = state.get(&keys::COUNTERS_ROW)?.and_then(|row| decode_counters(&row));
        let (position, clock) = counters.ok_or_else(|| corrupt_row("counters"))?;
        let row = state.get(&keys::TOPOLOGY_ROW)?.ok_or_else(|| corrupt_row("the topology"))?;
        Ok(TopologyMachine { position, clock, topology: Arc::new(decode_topology(&row)?) })
    }

    fn position(&self) -> Position {
        self.position
    }

    fn fork(&mut self) -> TopologyMachine {
        self.clone()
    }

    fn classify(_command: &TopologyCommand) -> RequestClass {
        RequestClass { bytes: COMMAND_BYTES, ..RequestClass::default() }
    }

    fn begin_batch<'a>(&'a mut self, _view: &'a dyn View, context: BatchContext<'a>) -> TopologyBatch<'a> {
        let applied = &*self.topology;
        TopologyBatch { applied, topology: applied.clone(), clock: context.time.clock, space: context.space }
    }

    fn apply(&mut self, _state: &dyn State, at: Position, payload: &Payload) -> Result<Applied> {
        let mut rows = WriteBatch::default();
        if !payload.bytes.is_empty() {
            let (clock, topology) = parse_payload(&payload.bytes, PAYLOAD_FORMAT)?;
            self.clock = self.clock.max(clock);
            self.topology = Arc::new(decode_topology(topology)?);
            rows.put(keys::TOPOLOGY_ROW.to_vec(), topology.to_vec());
        }
        self.position = at;
        rows.put(keys::COUNTERS_ROW.to_vec(), encode_counters(self.position, self.clock));
        Ok(Applied { rows, digest: None, needs_compaction: false })
    }

    fn desired_membership(&self) -> Option<DesiredMembership> {
        Some(desired_master_membership(&self.topology))
    }

    fn publish(&self) -> Arc<Topology> {
        self.topology.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::ClusterSettings;
    use crate::cluster::topology::SettingsChange;
    use proptest::prelude::*;

    #[test]
    fn only_a_changed_topology_is_logged() {
        let applied = Topology::default();
        let evaluate = |replicas| {
            let topology = applied.clone();
            let space = DiskAdmission::default();
            let mut batch = TopologyBatch { applied: &applied, topology, clock: 7, space };
            let change = ClusterSettings { replicas: Some(replicas), ..ClusterSettings::default() };
            let command = TopologyCommand::UpdateSettings(SettingsChange::Operator(change));
            batch.evaluate(&command, Effort::Light).unwrap().unwrap();
            batch.finish().unwrap()
        };
        assert!(!evaluate(0).must_log, "rejected");
        assert!(!evaluate(1).must_log, "unchanged");
        let proposal = evaluate(3);
        let (clock, topology) = parse_payload(&proposal.payload, PAYLOAD_FORMAT).unwrap();
        assert_eq!((proposal.must_log, clock), (true, 7));
        assert_eq!(decode_topology(topology).unwrap().settings.replicas, 3);
    }

    proptest! {
        #[test]
        fn counters_round_trip(index: u64, term: u64, clock: u64) {
            let position = Position { index, term };
            prop_assert_eq!(decode_counters(&encode_counters(position, clock)), Some((position, clock)));
        }

        #[test]
        fn arbitrary_counters_never_panic(row: Vec<u8>) {
            let _ = decode_counters(&row);
        }
    }
}
