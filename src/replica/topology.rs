//! The masters' machine: the [`Topology`] of `cluster`, kept in one row, behind the same pipeline as the keyspace.

use super::machine::{Applied, Effect, Machine, Payload, Position, begin_payload, open_payload};
use crate::cluster::membership::{DesiredMembership, desired_master_membership};
use crate::cluster::topology::{Topology, TopologyCommand, TopologyReply};
use crate::error::{Error, ErrorCode, Result};
use crate::store::keys;
use crate::store::state::{Batch, State};
use std::sync::Arc;

/// The first byte of the payload of entries that carry topology commands, as JSON.
pub const PAYLOAD: u8 = 2;

/// The masters' machine.
#[derive(Debug)]
pub struct TopologyMachine {
    position: Position,
    clock: u64,
    topology: Arc<Topology>,
}

/// The rows of a new cluster.
pub fn initial_rows(topology: &Topology) -> Result<Batch> {
    let mut rows = Batch::default();
    rows.put(keys::COUNTERS_ROW.to_vec(), encode_counters(Position::default(), 0));
    rows.put(keys::TOPOLOGY_ROW.to_vec(), encode_topology(topology)?);
    Ok(rows)
}

/// Layout: index, term, clock, each u64 little-endian. The store reads the first two at start.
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

impl Machine for TopologyMachine {
    type Command = TopologyCommand;
    type Reply = TopologyReply;
    type Published = Arc<Topology>;

    fn load(state: &dyn State) -> Result<TopologyMachine> {
        let damaged =
            |what: &str| Error::new(ErrorCode::Corrupt, format!("the row for {what} is missing or corrupt"));
        let counters = state.get(&keys::COUNTERS_ROW)?.ok_or_else(|| damaged("counters"))?;
        let (position, clock) = decode_counters(&counters).ok_or_else(|| damaged("counters"))?;
        let row = state.get(&keys::TOPOLOGY_ROW)?.ok_or_else(|| damaged("the topology"))?;
        let topology: Topology =
            serde_json::from_slice(&row).map_err(|error| damaged("the topology").cause(error))?;
        topology.slots.validate().map_err(|why| Error::new(ErrorCode::Corrupt, why))?;
        Ok(TopologyMachine { position, clock, topology: Arc::new(topology) })
    }

    fn position(&self) -> Position {
        self.position
    }

    fn clock(&self) -> u64 {
        self.clock
    }

    fn size(command: &TopologyCommand) -> usize {
        // Commands are few and small: they are measured by encoding them. One that does not encode fails later.
        serde_json::to_vec(command).map_or(0, |encoded| encoded.len())
    }

    fn alone(_command: &TopologyCommand) -> bool {
        false
    }

    fn needs_space(_command: &TopologyCommand) -> bool {
        true
    }

    fn encode(clock: u64, commands: &[TopologyCommand]) -> Result<Vec<u8>> {
        let mut payload = begin_payload(PAYLOAD, clock, 0);
        serde_json::to_writer(&mut payload, commands)
            .map_err(|error| Error::new(ErrorCode::Internal, "cannot encode a command").cause(error))?;
        Ok(payload)
    }

    fn apply(
        &mut self,
        _state: &dyn State,
        at: Position,
        payload: &Payload,
    ) -> Result<Applied<TopologyReply>> {
        let payload = &payload.bytes[..];
        let mut batch = Batch::default();
        let mut replies = Vec::new();
        if !payload.is_empty() {
            let (clock, commands) = open_payload(payload, PAYLOAD)?;
            let commands: Vec<TopologyCommand> = serde_json::from_slice(commands).map_err(|error| {
                Error::new(ErrorCode::Corrupt, "cannot decode the commands of a log entry").cause(error)
            })?;
            self.clock = self.clock.max(clock);
            let topology = Arc::make_mut(&mut self.topology);
            replies.extend(commands.iter().map(|command| topology.apply(command)));
            batch.put(keys::TOPOLOGY_ROW.to_vec(), encode_topology(topology)?);
        }
        self.position = at;
        batch.put(keys::COUNTERS_ROW.to_vec(), encode_counters(self.position, self.clock));
        Ok(Applied {
            effect: Effect::Write(batch),
            replies,
            digest: None,
            shifts: false,
            frees: false,
            work: 0,
        })
    }

    fn due(&self, _now: u64) -> Option<TopologyCommand> {
        None
    }

    fn wanted(&self) -> Option<DesiredMembership> {
        Some(desired_master_membership(&self.topology))
    }

    fn publish(&self) -> Arc<Topology> {
        self.topology.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn counters_come_back(index: u64, term: u64, clock: u64) {
            let position = Position { index, term };
            prop_assert_eq!(decode_counters(&encode_counters(position, clock)), Some((position, clock)));
        }

        #[test]
        fn arbitrary_counters_never_panic(row: Vec<u8>) {
            let _ = decode_counters(&row);
        }
    }
}
