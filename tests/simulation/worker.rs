//! How workers are asked: commands, and reads, which take their time where a value is in parts.

use crate::history;
use crate::node::{Asked, Node, Nodes, Subject};
use crate::planted::Bug;
use crate::system::{MS, Place, System};
use crate::world::{Answer, Caller, World, respond};
use catstore::cluster::slots::slot;
use catstore::error::{Error, ErrorCode};
use catstore::replica::command::{Reply, Request};
use catstore::replica::core::RaftRole;
use catstore::replica::keyspace::{Keyspace, PartsPin, Published, expired};
use catstore::store::keys;
use std::sync::Arc;

/// What clients ask of a worker.
#[derive(Debug, Clone)]
pub enum Question {
    /// A command.
    Write(Request),
    /// A linearizable read of a key.
    Read(Vec<u8>),
    /// A read of what is there, however old.
    ReadStale(Vec<u8>),
}

/// Somebody who reads a value.
struct Reader {
    caller: Caller,
    version: u64,
    value: Vec<u8>,
    /// The rows of the parts that are missing, the last one first.
    rows: Vec<Vec<u8>>,
    /// The term in which this member leads since it began; 0 if it does not.
    term: u64,
    /// Who reads what is there, however old, may be slow: others would make histories that are hard to check.
    slow: bool,
    /// The parts stay as long as this is there and the member leads.
    _pin: Option<PartsPin>,
}

impl Subject for Keyspace {
    fn place(id: u64) -> Place {
        Place::Worker(id)
    }

    fn nodes(world: &mut World) -> (&mut Nodes<Keyspace>, &mut System) {
        (&mut world.workers, &mut world.sys)
    }

    fn answer(reply: Reply, published: &Published) -> Answer {
        match reply {
            Reply::Cleared { .. } => Answer::Cleared(published.slots.assigned_slots()),
            Reply::Frozen { .. } | Reply::Migrating { .. } => Answer::Refused(ErrorCode::Migrating, None),
            Reply::NotOwner { .. } => Answer::Moved(None),
            reply => Answer::Key(reply),
        }
    }

    fn read(node: &mut Node<Keyspace>, sys: &mut System, asked: Asked) {
        sys.count("read by round");
        node.read(sys, asked, false);
    }
}

impl Node<Keyspace> {
    /// A client asks. If nobody hears it, it gets no answer, or a refused connection.
    pub fn question(&mut self, sys: &mut System, caller: Caller, question: Question) {
        let Some(up) = &self.up else {
            if sys.one_in(2) {
                respond(sys, self.place(), caller, Answer::Refused(ErrorCode::Unreachable, None));
            }
            return;
        };
        match question {
            Question::Write(request) => self.submit(sys, caller, request),
            Question::ReadStale(key) => self.read(sys, Asked { caller, key, due: 0 }, true),
            Question::Read(key) => {
                let asked = Asked { caller, key, due: sys.acknowledged(self.group) };
                let leads = sys.bug == Bug::ReadWithoutLease && up.status.role == RaftRole::Leader;
                if up.lease > self.clock.ms(sys.now) || leads {
                    sys.count("read by lease");
                    self.read(sys, asked, false);
                } else {
                    self.confirm(sys, asked);
                }
            }
        }
    }

    fn read(&mut self, sys: &mut System, Asked { caller, key, due }: Asked, slow: bool) {
        let (place, slot) = (self.place(), slot(&key));
        let Some(up) = &self.up else { return };
        let (state, published) = &up.live;
        let version = published.counters.version;
        if version < due {
            sys.fail(format!("{place:?} reads at version {version}, but version {due} was acknowledged"));
        }
        if !slow {
            sys.acknowledge(self.group, version);
        }
        let shifting = || Error::new(ErrorCode::Migrating, "slots change hands");
        let served = if up.shifting { Err(shifting()) } else { published.serves(slot) };
        if let Some(error) = served.err().filter(|_| sys.bug != Bug::ReadGivenAway) {
            let answer = match error.code() {
                ErrorCode::Moved => Answer::Moved(published.migrations.given_to(slot)),
                _ => up.refusal(&error),
            };
            return respond(sys, place, caller, answer);
        }
        let record = match state.record(&key) {
            Ok(record) => record.filter(|record| !expired(&record.meta, published.counters.clock)),
            Err(error) => return self.not_read(sys, caller, &error),
        };
        let Some(record) = record else { return respond(sys, place, caller, Answer::Record(None)) };
        let term = if up.status.role == RaftRole::Leader { up.status.term } else { 0 };
        let (version, value) = (record.meta.version, record.value().to_vec());
        let mut reader = Reader { caller, version, value, rows: Vec::new(), term, slow, _pin: None };
        if let Some(parts) = record.meta.chunks {
            sys.count("value in parts read");
            let count = record.meta.size.div_ceil(parts.chunk_size.into()) as u32;
            reader.value.clear();
            reader.rows = (0..count).rev().map(|number| keys::chunk(slot, parts.upload, number)).collect();
            let noted = sys.bug != Bug::ReaderNotNoted;
            reader._pin = noted.then(|| published.downloads.begin(parts.upload));
        }
        self.read_on(sys, reader);
    }

    /// A read fails: it may be asked again if all rows were replaced meanwhile.
    fn not_read(&mut self, sys: &mut System, caller: Caller, error: &Error) {
        match &self.up {
            Some(up) if !Arc::ptr_eq(&up.live.0, &up.member.state()) => {
                respond(sys, self.place(), caller, Answer::Refused(ErrorCode::Migrating, None));
            }
            _ => self.failed(sys, "read", error),
        }
    }

    /// Reads the next part, if one is missing, and rests a while.
    fn read_on(&mut self, sys: &mut System, mut reader: Reader) {
        let place = self.place();
        let Some(up) = &self.up else { return };
        let Some(row) = reader.rows.pop() else {
            let answer = Answer::Record(Some((history::stamp(&reader.value), reader.version)));
            return respond(sys, place, reader.caller, answer);
        };
        match up.live.0.record_at(&row) {
            Ok(Some(part)) => {
                reader.value.extend_from_slice(part.value());
                let pause = match sys.between(0, 7) {
                    0 | 1 if reader.slow => sys.between(0, 1500 * MS),
                    0 => sys.between(0, 60 * MS),
                    _ => 0,
                };
                self.after(sys, pause, move |node, sys| node.read_on(sys, reader));
            }
            Ok(None) => {
                let leads = (up.status.role, up.status.term) == (RaftRole::Leader, reader.term);
                let given = up.live.1.migrations.outgoing.is_some() || sys.counts.contains_key("clear");
                if leads && !given {
                    sys.fail(format!("{place:?} removed a part that somebody reads"));
                }
                respond(sys, place, reader.caller, Answer::Refused(ErrorCode::Conflict, None));
            }
            Err(error) => self.not_read(sys, reader.caller, &error),
        }
    }
}
