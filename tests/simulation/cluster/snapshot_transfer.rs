//! Both sides of a chunked snapshot transfer.

use crate::cluster::node::{Node, SimMachine, at};
use crate::faults::injected_bugs::Bug;
use crate::system::{MS, System};
use catstore::internals::replica::raft::snapshot::{self, Fetch};
use catstore::internals::store::doubles::MemoryBuilder;
use catstore::internals::store::keys;
use catstore::internals::store::state::GenerationBuilder;

/// Maximum number of requests for one chunk.
const MAX_ATTEMPTS: u64 = 25;

/// An incoming snapshot transfer.
pub struct SnapshotTransfer {
    id: u64,
    /// The member that offers the snapshot.
    pub from: u64,
    builder: MemoryBuilder,
    /// The last row received. The next chunk starts after it.
    after: Vec<u8>,
    /// Number of chunks received.
    received: u64,
}

impl<M: SimMachine> Node<M> {
    /// Starts fetching a snapshot.
    pub fn start_transfer(&mut self, sys: &mut System, fetch: Fetch<MemoryBuilder>) {
        let Some(process) = &mut self.process else { return };
        let Fetch { from, name, builder } = fetch;
        process.transfer =
            Some(SnapshotTransfer { id: name.id, from, builder, after: Vec::new(), received: 0 });
        self.request_chunk(sys, (name.id, 0), MAX_ATTEMPTS);
    }

    fn transfer_awaiting(&mut self, chunk: (u64, u64)) -> Option<&mut SnapshotTransfer> {
        self.process.as_mut()?.transfer.as_mut().filter(|transfer| (transfer.id, transfer.received) == chunk)
    }

    /// Requests a chunk, identified by snapshot ID and chunk number, and retries until it arrives.
    fn request_chunk(&mut self, sys: &mut System, chunk: (u64, u64), attempts_left: u64) {
        let id = self.id;
        let endpoint = self.endpoint();
        let Some(transfer) = self.transfer_awaiting(chunk) else { return };
        if attempts_left == 0 {
            return self.end_transfer(sys, false);
        }
        let from = transfer.from;
        let after = transfer.after.clone();
        for delay in sys.send(endpoint, M::endpoint(from)) {
            let after = after.clone();
            at::<M>(sys, from, delay, move |source, sys| source.serve_chunk(sys, id, chunk, &after));
        }
        self.after(sys, 400 * MS, move |node, sys| node.request_chunk(sys, chunk, attempts_left - 1));
    }

    /// Serves a chunk request.
    fn serve_chunk(&mut self, sys: &mut System, to: u64, chunk: (u64, u64), after: &[u8]) {
        let max_bytes = sys.between(100, 3000) as usize;
        let is_late = sys.one_in(20);
        let Some(process) = &self.process else { return };
        let offer = process.offers.get(&chunk.0);
        let data = match offer.map(|offer| snapshot::encode(offer, after, max_bytes, &|| is_late)).transpose()
        {
            Ok(data) => data,
            Err(error) => return self.handle_error(sys, "read a snapshot", &error),
        };
        for delay in sys.send(self.endpoint(), M::endpoint(to)) {
            let mut data = data.clone();
            if let Some(bytes) = data.as_mut()
                && sys.faults_enabled
                && sys.one_in(50)
            {
                sys.count("snapshot chunk corrupted");
                let position = sys.random.up_to(bytes.len() - 1);
                bytes[position] ^= 1;
            }
            at::<M>(sys, to, delay, move |node, sys| node.on_chunk(sys, chunk, data));
        }
        self.job(sys, move |process, now| {
            process.member.snapshot_used(now, chunk.0);
            Ok(())
        });
    }

    /// Handles a chunk. `None` means that the snapshot is no longer offered.
    fn on_chunk(&mut self, sys: &mut System, chunk: (u64, u64), data: Option<Vec<u8>>) {
        let Some(transfer) = self.transfer_awaiting(chunk) else { return };
        let Some(data) = data else { return self.end_transfer(sys, false) };
        // A corrupt chunk is requested again after the timeout.
        let Ok(mut decoded) = snapshot::decode(&data) else { return };
        if sys.bug == Bug::RequestIdsLost {
            decoded
                .rows
                .changes
                .retain(|(row, _)| keys::kind_of(row).is_none_or(|kind| !kind.name.starts_with("session")));
        }
        let written = transfer.builder.write(&decoded.rows);
        let written = written.and_then(|()| if decoded.last { transfer.builder.finish() } else { Ok(()) });
        transfer.received += 1;
        transfer.after = decoded.end.unwrap_or_default();
        let next = (transfer.id, transfer.received);
        match written {
            Err(error) => self.handle_error(sys, "write a snapshot", &error),
            Ok(()) if decoded.last => self.end_transfer(sys, true),
            Ok(()) => {
                let max_delay = if sys.one_in(10) { 400 * MS } else { 5 * MS };
                let delay = sys.between(100, max_delay);
                self.after(sys, delay, move |node, sys| node.request_chunk(sys, next, MAX_ATTEMPTS));
            }
        }
    }

    /// Ends the transfer and passes the snapshot to the member if it is complete.
    fn end_transfer(&mut self, sys: &mut System, is_complete: bool) {
        let Some(transfer) = self.process.as_mut().and_then(|process| process.transfer.take()) else {
            return;
        };
        self.job(sys, move |process, _| {
            process.member.fetched(transfer.id, is_complete.then_some(transfer.builder));
            Ok(())
        });
    }
}
