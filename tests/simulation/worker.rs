//! Request handling on a worker. Reads of chunked values take virtual time, so they can race with writes.

use crate::history;
use crate::injected_bugs::Bug;
use crate::node::{Node, Nodes, PendingRead, SimMachine};
use crate::system::{Endpoint, MS, System};
use crate::world::{Caller, Response, World, respond};
use catstore::cluster::slots::slot;
use catstore::error::{Error, ErrorCode};
use catstore::replica::command::{Reply, Request};
use catstore::replica::core::RaftRole;
use catstore::replica::keyspace::{Keyspace, PartsPin, Published, expired};
use catstore::store::keys;
use std::sync::Arc;

/// A client's request to a worker.
#[derive(Debug, Clone)]
pub enum ClientOp {
    Write(Request),
    /// A linearizable read of a key.
    Read(Vec<u8>),
    /// A read of the local replica, which may be stale.
    ReadStale(Vec<u8>),
}

/// A read in progress.
struct Reader {
    caller: Caller,
    version: u64,
    value: Vec<u8>,
    /// Row keys of the unread chunks, in reverse order.
    rows: Vec<Vec<u8>>,
    /// The member's term at the start of the read, or 0 if it was not the leader.
    term: u64,
    /// Only stale reads may be slow. Slow linearizable reads would make histories too expensive to check.
    slow: bool,
    /// Protects the chunks from removal while the member remains the leader.
    _pin: Option<PartsPin>,
}

impl SimMachine for Keyspace {
    fn endpoint(id: u64) -> Endpoint {
        Endpoint::Worker(id)
    }

    fn nodes(world: &mut World) -> (&mut Nodes<Keyspace>, &mut System) {
        (&mut world.workers, &mut world.sys)
    }

    fn to_response(reply: Reply, published: &Published) -> Response {
        match reply {
            Reply::Cleared { .. } => Response::Cleared(published.slots.assigned_slots()),
            Reply::Frozen { .. } | Reply::Migrating { .. } => Response::Rejected(ErrorCode::Migrating, None),
            Reply::NotOwner { .. } => Response::Moved(None),
            reply => Response::Key(reply),
        }
    }

    fn read(node: &mut Node<Keyspace>, sys: &mut System, pending: PendingRead) {
        sys.count("quorum read");
        node.read(sys, pending, false);
    }
}

impl Node<Keyspace> {
    /// Handles a client request. If the process is down, the request times out or the connection is refused.
    pub fn handle_op(&mut self, sys: &mut System, caller: Caller, op: ClientOp) {
        let Some(process) = &self.process else {
            if sys.one_in(2) {
                respond(sys, self.endpoint(), caller, Response::Rejected(ErrorCode::Unreachable, None));
            }
            return;
        };
        match op {
            ClientOp::Write(request) => self.submit(sys, caller, request),
            ClientOp::ReadStale(key) => self.read(sys, PendingRead { caller, key, min_version: 0 }, true),
            ClientOp::Read(key) => {
                let pending = PendingRead { caller, key, min_version: sys.acknowledged(self.group) };
                let leads = sys.bug == Bug::ReadWithoutLease && process.status.role == RaftRole::Leader;
                if process.lease > self.clock.ms(sys.now) || leads {
                    sys.count("lease read");
                    self.read(sys, pending, false);
                } else {
                    self.confirm(sys, pending);
                }
            }
        }
    }

    fn read(&mut self, sys: &mut System, PendingRead { caller, key, min_version }: PendingRead, slow: bool) {
        let (endpoint, slot) = (self.endpoint(), slot(&key));
        let Some(process) = &self.process else { return };
        let (state, published) = &process.live;
        let version = published.counters.version;
        if version < min_version {
            sys.fail(format!(
                "{endpoint:?} reads at version {version}, but version {min_version} was acknowledged"
            ));
        }
        if !slow {
            sys.acknowledge(self.group, version);
        }
        let slots_changing = || Error::new(ErrorCode::Migrating, "slot ownership is changing");
        let served = if process.slots_changing { Err(slots_changing()) } else { published.serves(slot) };
        if let Some(error) = served.err().filter(|_| sys.bug != Bug::ReadMigratedSlot) {
            let response = match error.code() {
                code if code.is_misdirected() => Response::Moved(published.migrations.given_to(slot)),
                _ => process.rejection(&error),
            };
            return respond(sys, endpoint, caller, response);
        }
        let record = match state.record(&key) {
            Ok(record) => record.filter(|record| !expired(&record.meta, published.counters.clock)),
            Err(error) => return self.on_read_error(sys, caller, &error),
        };
        let Some(record) = record else { return respond(sys, endpoint, caller, Response::Record(None)) };
        let term = if process.status.role == RaftRole::Leader { process.status.term } else { 0 };
        let (version, value) = (record.meta.version, record.value().to_vec());
        let mut reader = Reader { caller, version, value, rows: Vec::new(), term, slow, _pin: None };
        if let Some(chunks) = record.meta.chunks {
            sys.count("chunked value read");
            let count = record.meta.size.div_ceil(chunks.chunk_size.into()) as u32;
            reader.value.clear();
            reader.rows = (0..count).rev().map(|number| keys::chunk(slot, chunks.upload, number)).collect();
            let pinned = sys.bug != Bug::UnpinnedRead;
            reader._pin = pinned.then(|| published.downloads.begin(chunks.upload));
        }
        self.read_next_chunk(sys, reader);
    }

    /// Handles a read error. The client may retry if a snapshot replaced the state during the read.
    fn on_read_error(&mut self, sys: &mut System, caller: Caller, error: &Error) {
        match &self.process {
            Some(process) if !Arc::ptr_eq(&process.live.0, &process.member.state()) => {
                respond(sys, self.endpoint(), caller, Response::Rejected(ErrorCode::Repairing, None));
            }
            _ => self.handle_error(sys, "read", error),
        }
    }

    /// Reads the next chunk and schedules the following one, or responds if the value is complete.
    fn read_next_chunk(&mut self, sys: &mut System, mut reader: Reader) {
        let endpoint = self.endpoint();
        let Some(process) = &self.process else { return };
        let Some(row) = reader.rows.pop() else {
            let response = Response::Record(Some((history::stamp(&reader.value), reader.version)));
            return respond(sys, endpoint, reader.caller, response);
        };
        match process.live.0.record_at(&row) {
            Ok(Some(chunk)) => {
                reader.value.extend_from_slice(chunk.value());
                let delay = match sys.between(0, 7) {
                    0 | 1 if reader.slow => sys.between(0, 1500 * MS),
                    0 => sys.between(0, 60 * MS),
                    _ => 0,
                };
                self.after(sys, delay, move |node, sys| node.read_next_chunk(sys, reader));
            }
            Ok(None) => {
                let leads = (process.status.role, process.status.term) == (RaftRole::Leader, reader.term);
                let removal_expected =
                    process.live.1.migrations.outgoing.is_some() || sys.counts.contains_key("clear");
                if leads && !removal_expected {
                    sys.fail(format!("{endpoint:?} removed a chunk that is being read"));
                }
                respond(sys, endpoint, reader.caller, Response::Rejected(ErrorCode::Conflict, None));
            }
            Err(error) => self.on_read_error(sys, reader.caller, &error),
        }
    }
}
