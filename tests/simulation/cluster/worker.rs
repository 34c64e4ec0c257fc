//! Request handling on a worker. This module stands in for the router's asynchronous serving code.
//!
//! The chunks of a value in a reply are read in the background. These reads take virtual time, so they race with
//! writes.

use crate::clients::workload::LARGE_VALUE_SIZE;
use crate::cluster::confirmation::Forwarded;
use crate::cluster::instrumented::{Instrumented, InstrumentedConfig, Leaks, TaggedRequest};
use crate::cluster::node::{Node, Nodes, Process, SimMachine, at};
use crate::faults::injected_bugs::Bug;
use crate::system::{Endpoint, MS, System};
use crate::world::{Caller, Response, World, respond};
use catstore::internals::kv::chunks::read_chunk;
use catstore::internals::kv::{
    self, ChunkedValue, Command, Keyspace, Limits, Outcome, ReadBudget, ReadProgress, Reply, Stop,
    StringCommand, Transaction, ValueData,
};
use catstore::internals::replica::{BatchContext, Effort, Evaluator, Snapshot, StateMachine, Ticket};
use catstore::internals::store::record::checksum;
use catstore_client::api::RaftRole;
use catstore_client::error::{Error, ErrorCode, Result};
use std::sync::Arc;

/// A client's request that a worker is handling.
pub struct Incoming {
    pub caller: Caller,
    tagged: TaggedRequest,
    pub forwarded: Option<Forwarded>,
    /// Whether a follower passes the request on to its leader.
    relay: bool,
    timeout_ms: u64,
    /// The highest version acknowledged before the request arrived.
    pub min_version: u64,
    /// [`Bug::TornRead`]: the first element of the reply, which was read from an earlier snapshot.
    torn: Option<Reply>,
}

impl Incoming {
    pub fn new(caller: Caller, tagged: TaggedRequest, relay: bool, timeout_ms: u64) -> Incoming {
        Incoming { caller, tagged, forwarded: None, relay, timeout_ms, min_version: 0, torn: None }
    }
}

/// A chunked value that is being read.
struct ChunkReader {
    /// The value being read. Its pin keeps the chunks from being deleted while the member remains the leader.
    value: ChunkedValue,
    checksum: u32,
    bytes: Vec<u8>,
    next: u32,
    /// The member's term at the start of the read, or 0 if it was not the leader.
    term: u64,
}

/// Returns random keyspace settings. For most seeds, the budgets are so small that ordinary transactions exceed
/// them.
pub fn random_config(sys: &mut System) -> kv::Config {
    let handler = if sys.bug == Bug::ScriptWriteLost {
        crate::faults::bug_hooks::call_without_sets
    } else {
        kv::execute_script_call
    };
    let scripts = kv::ScriptConfig { handler: Some(handler), real_time: false, isolates_compiler: false };
    let max_packed_bytes = sys.between(0, 60) as usize;
    let max_compact_bytes = max_packed_bytes + sys.between(0, 120) as usize;
    let defaults = kv::Config { scripts, max_packed_bytes, max_compact_bytes, ..kv::Config::default() };
    if sys.one_in(4) {
        // Only these seeds have the budget for large collections, and for moving their members.
        return kv::Config { max_ignored_tombstones: 1, max_tombstones_per_row: 0, ..defaults };
    }
    // Any single value fits within the final budget.
    let mut limits = |rows: (u64, u64), min_bytes: u64| Limits {
        rows: sys.between(rows.0, rows.1),
        work_bytes: sys.between(min_bytes, 3 * min_bytes),
        written_bytes: sys.between(2 * min_bytes, 4 * min_bytes),
        reply_bytes: sys.between(min_bytes, 3 * min_bytes),
        time_us: u64::MAX,
        ..Limits::BOUNDED
    };
    kv::Config {
        light: limits((1, 8), LARGE_VALUE_SIZE / 4),
        small_read: limits((1, 8), LARGE_VALUE_SIZE / 4),
        heavy: limits((4, 30), LARGE_VALUE_SIZE / 2),
        long: limits((15, 120), LARGE_VALUE_SIZE),
        part_bytes: sys.between(20, 300) as usize,
        tree: kv::TreeSizes {
            page: sys.between(40, 160) as usize,
            root: sys.between(10, 40) as usize,
            element: sys.between(8, 40) as usize,
            ..defaults.tree
        },
        max_ignored_tombstones: sys.between(0, 3),
        max_tombstones_per_row: sys.between(0, 1),
        batch_bytes: sys.between(100, 2000) as usize,
        batch_work_bytes: sys.between(100, 2000),
        step_rows: sys.between(3, 30) as usize,
        max_inline_delete_rows: sys.between(0, 6),
        ..defaults
    }
}

impl SimMachine for Instrumented {
    fn endpoint(id: u64) -> Endpoint {
        Endpoint::Worker(id)
    }

    fn nodes(world: &mut World) -> (&mut Nodes<Instrumented>, &mut System) {
        (&mut world.workers, &mut world.sys)
    }

    fn config(sys: &System, group: u32) -> InstrumentedConfig {
        InstrumentedConfig {
            group,
            keyspace: sys.keyspace_config.clone(),
            journal: sys.journal.clone(),
            bug: sys.bug,
            old_build: sys.journal.lock().upgrade.choose_build(),
        }
    }

    fn leak(&self, snapshot: &mut Arc<Snapshot<Self>>) -> Vec<(Ticket, kv::Response)> {
        let Leaks { view, responses } = std::mem::take(&mut *self.leaks.lock());
        if let Some(view) = view {
            *snapshot = Arc::new(Snapshot {
                view,
                state: snapshot.state.clone(),
                published: snapshot.published.clone(),
            });
        }
        responses
    }

    fn respond(node: &mut Node<Instrumented>, sys: &mut System, caller: Caller, mut response: kv::Response) {
        for outcome in response.results.iter_mut().flatten() {
            let Outcome::Executed(replies) = outcome else { continue };
            replies.iter_mut().for_each(|reply| node.inspect_reply(sys, reply));
        }
        let relayed_to = matches!(caller, Caller::Client { relay: Some(_), .. }).then_some(node.id);
        respond(sys, node.endpoint(), caller, Response::Executed { response, relayed_to });
    }
}

impl Process<Instrumented> {
    /// Returns the snapshot that readers see.
    pub fn keyspace_snapshot(&self) -> kv::Snapshot {
        let live = &self.live;
        kv::Snapshot { view: live.view.clone(), state: live.state.clone(), published: live.published.clone() }
    }
}

impl Node<Instrumented> {
    /// Handles a client's request. If the process is down, the request times out or the connection is refused.
    pub fn serve(&mut self, sys: &mut System, mut incoming: Incoming) {
        let endpoint = self.endpoint();
        let caller = incoming.caller;
        let request = &incoming.tagged.request;
        let Some(process) = &self.process else {
            if sys.one_in(2) {
                let refused = Error::new(ErrorCode::Unreachable, "connection refused");
                respond(sys, endpoint, caller, Response::Rejected(refused, None));
            }
            return;
        };
        if request.stale {
            return self.read(sys, incoming);
        }
        if process.status.role != RaftRole::Leader {
            return self.redirect(sys, incoming);
        }
        incoming.min_version = sys.acknowledged(self.group);
        if request.as_blocking().is_some() {
            return self.submit_with_timeout(sys, caller, incoming.tagged, incoming.timeout_ms);
        }
        let starts_with_read = request.transactions.first().is_some_and(Transaction::is_read_only);
        if request.is_read_only() || starts_with_read && process.lease > self.clock.ms(sys.now) {
            self.confirm_and_read(sys, incoming);
        } else if let Some(response) = self.reply_before_commit(sys, request) {
            Instrumented::respond(self, sys, caller, response);
        } else {
            self.submit_with_timeout(sys, caller, incoming.tagged, incoming.timeout_ms);
        }
    }

    /// Relays a request to the leader, or rejects it with a leader hint.
    fn redirect(&self, sys: &mut System, mut incoming: Incoming) {
        let Some(process) = &self.process else { return };
        let endpoint = self.endpoint();
        let leader = process.status.leader;
        match &mut incoming.caller {
            Caller::Client { relay, .. } if incoming.relay && leader != 0 => {
                sys.count("request relayed");
                *relay = Some(endpoint);
                incoming.relay = false;
                let min_version = sys.acknowledged(self.group);
                incoming.forwarded = process.term_answer().map(|answer| Forwarded { answer, min_version });
                if let Some(delay) = sys.send(endpoint, Endpoint::Worker(leader)).first() {
                    at::<Instrumented>(sys, leader, *delay, |node, sys| node.serve(sys, incoming));
                }
            }
            caller => respond(
                sys,
                endpoint,
                *caller,
                process.rejection(Error::new(ErrorCode::NotLeader, "not the leader")),
            ),
        }
    }

    /// Serves the reads at the start of a request from the published snapshot.
    pub fn read(&mut self, sys: &mut System, mut incoming: Incoming) {
        let Some(process) = &self.process else { return };
        let mut snapshot = process.keyspace_snapshot();
        let request = &incoming.tagged.request;
        let version = snapshot.published.counters.version;
        let min_version = incoming.min_version;
        if version < min_version {
            return sys.fail(format!(
                "worker {} reads at version {version}, but version {min_version} was acknowledged",
                self.id
            ));
        }
        if !request.stale {
            sys.acknowledge(self.group, version);
        }
        crate::faults::bug_hooks::tamper_with_snapshot(sys.bug, self.group, &mut snapshot);
        let clock = process.group_clock(self.clock.ms(sys.now));
        let mut response = kv::Response::default();
        let mut progress = kv::read(&snapshot, request, &mut response, clock, ReadBudget::Small, &|| 0);
        if matches!(progress, Ok(ReadProgress::OutOfBudget)) && response.results.is_empty() {
            sys.count("large read");
            progress =
                kv::read(&snapshot, request, &mut response, clock, ReadBudget::escalated(request), &|| 0);
        }
        match progress {
            Err(error) => return self.handle_error(sys, "read", &error),
            Ok(ReadProgress::Done) => {}
            Ok(_) if !response.results.is_empty() => response.stop = Some(Stop::Yield),
            Ok(_) => {
                sys.count("read needed the log");
                return self.submit_with_timeout(sys, incoming.caller, incoming.tagged, incoming.timeout_ms);
            }
        }
        if sys.bug == Bug::TornRead
            && let Some(Command::String(StringCommand::GetMany(_))) = request.transactions[0].commands.first()
            && let Some(Ok(Outcome::Executed(replies))) = response.results.first_mut()
            && let Reply::Array(elements) = &mut replies[0]
        {
            let Some(first) = incoming.torn.take() else {
                incoming.torn = Some(elements.swap_remove(0));
                return self.after(sys, 40 * MS, |node, sys| node.serve(sys, incoming));
            };
            elements[0] = first;
        }
        sys.journal.lock().record_read(
            self.group,
            snapshot.published.counters.index,
            &incoming.tagged,
            &response,
        );
        Instrumented::respond(self, sys, incoming.caller, response);
    }

    /// [`Bug::ReplyBeforeCommit`]: evaluates a request, and returns its response if it changes nothing.
    fn reply_before_commit(&self, sys: &System, request: &kv::Request) -> Option<kv::Response> {
        if sys.bug != Bug::ReplyBeforeCommit {
            return None;
        }
        let process = self.process.as_ref()?;
        let mut keyspace = Keyspace::load(&*process.member.state(), &sys.keyspace_config).ok()?;
        let time = keyspace.time();
        let term = process.status.term;
        let context = BatchContext::at(term, time);
        let mut batch = keyspace.begin_batch(&*process.live.view, context);
        let response = batch.evaluate(request, Effort::Long)?;
        let proposal = batch.finish().ok()?;
        if proposal.must_log { None } else { Some(response) }
    }

    /// Records the version that a reply acknowledges, and starts reading its chunked values.
    fn inspect_reply(&mut self, sys: &mut System, reply: &mut Reply) {
        match reply {
            // The reply to a repeated request may come from the previous owner of the slot.
            Reply::Stored { version, .. } => {
                let applied =
                    self.process.as_ref().map_or(0, |process| process.live.published.counters.version);
                sys.acknowledge(self.group, applied.min(*version));
            }
            Reply::Array(elements) => {
                elements.iter_mut().for_each(|element| self.inspect_reply(sys, element))
            }
            Reply::Value(found) => {
                let (ValueData::Chunked(chunked), Some(process)) = (&mut found.data, &self.process) else {
                    return;
                };
                sys.count("chunked value read");
                let mut pin = std::mem::take(&mut chunked.pin);
                if sys.bug == Bug::UnpinnedRead {
                    pin = Default::default();
                }
                let value = ChunkedValue { pin, ..chunked.clone() };
                let term = if process.status.role == RaftRole::Leader { process.status.term } else { 0 };
                let reader =
                    ChunkReader { value, checksum: found.meta.checksum, bytes: Vec::new(), next: 0, term };
                self.schedule_chunk(sys, reader);
            }
            _ => {}
        }
    }

    fn schedule_chunk(&self, sys: &mut System, reader: ChunkReader) {
        let max_delay = if sys.one_in(8) { 1500 * MS } else { 5 * MS };
        let delay = sys.between(0, max_delay);
        self.after(sys, delay, move |node, sys| {
            if let Err(error) = node.read_next_chunk(sys, reader) {
                node.handle_error(sys, "read a chunk", &error);
            }
        });
    }

    fn read_next_chunk(&self, sys: &mut System, mut reader: ChunkReader) -> Result<()> {
        let Some(process) = &self.process else { return Ok(()) };
        match read_chunk(&*process.keyspace_snapshot().view, &reader.value, reader.next, None) {
            Ok(chunk) => reader.bytes.extend_from_slice(&chunk),
            Err(error) if error.code() == ErrorCode::Conflict => {
                let is_leader = (process.status.role, process.status.term) == (RaftRole::Leader, reader.term);
                let removal_expected = process.live.published.control.migrations.outgoing.is_some();
                if is_leader && !removal_expected {
                    sys.fail(format!("worker {} removed a chunk that is being read", self.id));
                }
                return Ok(());
            }
            Err(error) => return Err(error),
        }
        reader.next += 1;
        if reader.next < reader.value.chunk_count() {
            self.schedule_chunk(sys, reader);
        } else if checksum(&reader.bytes) != reader.checksum {
            sys.fail(format!(
                "the chunks of {:?} on worker {} do not match its checksum",
                reader.value, self.id
            ));
        }
        Ok(())
    }
}
