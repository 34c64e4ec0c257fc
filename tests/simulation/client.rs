//! Simulated clients. Each runs one operation at a time, follows redirects, retries when that is safe, and
//! records its results in the history. Routing tables may be stale and are refreshed after a redirect.

use crate::history::{History, Observation, Versions, puts, stamp};
use crate::injected_bugs::Bug;
use crate::keys::{self, key};
use crate::node::{Nodes, at};
use crate::system::{Endpoint, MS, SECOND, System};
use crate::upload::Upload;
use crate::worker::ClientOp;
use crate::world::{Caller, Response};
use catstore::cluster::slot_migration::{SlotSet, SlotSpan};
use catstore::cluster::slots::{SlotTable, slot};
use catstore::error::ErrorCode;
use catstore::replica::command::{BatchCommand, Command, Condition, Put, Reply, Request};
use catstore::replica::envelope::MASTERS;
use catstore::replica::keyspace::{Keyspace, keys_of};
use catstore::replica::machine::Machine;
use catstore::replica::topology::TopologyMachine;
use catstore::store::record::checksum;
use std::collections::BTreeMap;

pub struct Client {
    number: u64,
    /// Last known leader of each group.
    leaders: BTreeMap<u32, u64>,
    /// Cached slot ownership.
    table: SlotTable,
    task: Option<Task>,
    attempts: u64,
    /// Key number and version of the most recently observed value.
    last_seen: Option<(u64, u64)>,
    /// A completed request with an ID and its reply, kept for a later replay.
    replayable: Option<(Request, Reply)>,
    /// Sequence number of the latest request in the client's session.
    session: u64,
    /// Mean delay between operations, in milliseconds.
    delay: u64,
    /// End time and target worker of a burst. During a burst the client sends requests rapidly: all reads and
    /// half of the writes go to the target.
    pub burst: (u64, u64),
    /// The client starts no new writes before this time.
    pub read_only_until: u64,
    /// Number of finished operations.
    pub done: u64,
    /// Requests to replay, with the replies they must receive.
    pub replays: Vec<(Request, Reply)>,
    /// Time of the last completed operation.
    last_completed: u64,
}

/// An operation in progress.
struct Task {
    op: ClientOp,
    /// Upload state, if the operation puts a chunked value.
    upload: Option<Upload>,
    /// The expected reply, if the operation replays an earlier request.
    expected_reply: Option<Reply>,
    invoked: u64,
    /// The newest versions observed by any client at invocation time.
    before: Versions,
    attempt: u64,
    tries: u64,
    /// Group and worker of the latest attempt.
    target: Option<(u32, u64)>,
    /// Whether an earlier attempt may have taken effect.
    uncertain: bool,
}

impl Client {
    /// Creates a client that waits `delay` milliseconds between operations on average.
    pub fn new(number: u64, delay: u64) -> Client {
        Client {
            number,
            leaders: BTreeMap::new(),
            table: SlotTable::default(),
            task: None,
            attempts: 0,
            last_seen: None,
            replayable: None,
            session: 0,
            delay,
            burst: (0, 0),
            read_only_until: 0,
            done: 0,
            replays: Vec::new(),
            last_completed: 0,
        }
    }

    /// Checks that the client completed an operation recently and has replayed all of its requests.
    pub fn check_liveness(&self, now: u64) -> Result<(), String> {
        let (idle_ms, pending) = ((now - self.last_completed) / MS, self.replays.len());
        match idle_ms > 10_000 || pending > 0 {
            true => Err(format!(
                "client {} last completed an operation {idle_ms} ms ago; {pending} replays are pending",
                self.number
            )),
            false => Ok(()),
        }
    }

    /// Starts the next operation, or the next attempt of the current one.
    pub fn step(
        &mut self,
        sys: &mut System,
        history: &mut History,
        masters: &Nodes<TopologyMachine>,
        workers: &Nodes<Keyspace>,
    ) {
        let number = self.number;
        let all_nodes: Vec<u64> =
            workers.groups().into_iter().flat_map(|group| workers.member_ids(group)).collect();
        if all_nodes.is_empty() {
            return sys.after(SECOND, move |world| world.run_client(number));
        }
        if self.table.ranges().is_empty()
            && let Some(master) = sys.pick(&masters.member_ids(MASTERS))
        {
            self.table = masters.process(master).map_or(SlotTable::default(), |(_, process)| {
                process.member.machine().publish().slots.clone()
            });
        }
        let task = self.task.take().unwrap_or_else(|| self.choose_task(sys, history));
        let task = self.task.insert(task);
        let slot = slot_of(&task.op);
        let owner = match slot {
            Some(slot) => self.table.owner(slot),
            // A group-wide operation stays with the group it was first sent to.
            None => task.target.map(|(group, _)| group).or_else(|| sys.pick(&workers.groups())),
        };
        let members = owner.map(|owner| workers.member_ids(owner)).filter(|members| !members.is_empty());
        let members = members.unwrap_or_else(|| all_nodes.clone());
        self.attempts += 1;
        task.attempt = self.attempts;
        task.tries += 1;
        let commits = !task.uncertain && task.upload.as_ref().is_none_or(Upload::is_complete);
        if commits || matches!(task.op, ClientOp::Read(_)) {
            // A write cannot take effect before its final command is sent, and only the last attempt of a
            // read counts.
            (task.invoked, task.before) = (sys.now, history.newest.clone());
        }
        let in_burst = self.burst.0 > sys.now && members.contains(&self.burst.1);
        let leader = owner.and_then(|owner| self.leaders.get(&owner).copied()).filter(|_| !sys.one_in(12));
        let preferred = match &task.op {
            ClientOp::ReadStale(_) => None,
            ClientOp::Read(_) if in_burst => Some(self.burst.1),
            _ if in_burst => Some(self.burst.1).filter(|_| sys.one_in(2)),
            // Occasionally send to a worker of any group.
            _ if slot.is_some() && sys.one_in(20) => sys.pick(&all_nodes),
            _ => leader,
        };
        let Some(to) = preferred.or_else(|| sys.pick(&members)) else { return };
        task.target = workers.0.get(&to).map(|node| (node.group, to));
        let (attempt, caller) = (self.attempts, Caller::Client(number, self.attempts));
        if let Some(delay) = sys.send(Endpoint::Client(number), Endpoint::Worker(to)).first() {
            let op = match (&task.upload, &task.op) {
                (Some(upload), ClientOp::Write(request)) => ClientOp::Write(upload.next(request)),
                _ => task.op.clone(),
            };
            at::<Keyspace>(sys, to, *delay, move |node, sys| node.handle_op(sys, caller, op));
        }
        let (min, max) = match sys.between(0, 3) {
            _ if in_burst => (20, 120),
            0 => (50, 500),
            _ => (500, 3000),
        };
        let timeout = sys.between(min, max) * MS;
        sys.after(timeout, move |world| {
            world.clients[number as usize].on_timeout(&mut world.sys, &mut world.history, attempt);
        });
    }

    /// Handles an attempt that timed out.
    fn on_timeout(&mut self, sys: &mut System, history: &mut History, attempt: u64) {
        let Some(task) = self.task.as_ref().filter(|task| task.attempt == attempt) else { return };
        task.target.and_then(|(group, _)| self.leaders.remove(&group));
        self.on_unknown_outcome(sys, history);
    }

    pub fn on_response(&mut self, sys: &mut System, history: &mut History, attempt: u64, response: Response) {
        let Some(task) = self.task.as_mut().filter(|task| task.attempt == attempt) else { return };
        match response {
            Response::Rejected(ErrorCode::UnknownOutcome, _) => self.on_unknown_outcome(sys, history),
            Response::Key(Reply::PartStored) => self.chunk_stored(sys),
            Response::Key(reply) if reply.refuses_an_upload() => {
                if !sys.counts.contains_key("clear") {
                    return sys.fail(format!("upload lost its chunks: {reply:?}"));
                }
                if let (Some(upload), ClientOp::Write(request)) = (&mut task.upload, &task.op)
                    && let Command::Put(put) = &request.command
                {
                    *upload = Upload::new(sys, put);
                }
                self.retry_or_give_up(sys, history);
            }
            Response::Rejected(_, leader) => {
                if let Some((group, _)) = task.target {
                    self.leaders.remove(&group);
                    self.leaders.extend(leader.map(|leader| (group, leader)));
                }
                self.retry_or_give_up(sys, history);
            }
            // A replica that has not received its data yet owns no slots.
            Response::Moved(_) if matches!(task.op, ClientOp::ReadStale(_)) => self.schedule_next(sys),
            Response::Moved(hint) => {
                sys.count("request sent to wrong group");
                let slot =
                    slot_of(&task.op).map(|slot| SlotSet::from_spans([SlotSpan { first: slot, last: slot }]));
                match (slot, hint) {
                    (Some(slot), Some(group)) if !sys.one_in(4) => self.table.assign(&slot, group),
                    _ => self.table = SlotTable::default(),
                }
                self.retry_or_give_up(sys, history);
            }
            response => self.complete(sys, history, response),
        }
    }

    /// Handles an attempt with an unknown outcome. Only reads, chunks, and writes with an ID are safe to
    /// retry.
    fn on_unknown_outcome(&mut self, sys: &mut System, history: &mut History) {
        let Some(task) = &mut self.task else { return };
        let is_chunk = task.upload.as_ref().is_some_and(|upload| !upload.is_complete());
        task.uncertain |= !is_chunk;
        if !is_chunk && matches!(&task.op, ClientOp::Write(request) if request.id.is_none()) {
            self.give_up(sys, history);
        } else {
            self.retry_or_give_up(sys, history);
        }
    }

    fn retry_or_give_up(&mut self, sys: &mut System, history: &mut History) {
        let (number, in_burst) = (self.number, self.burst.0 > sys.now);
        let Some(task) = &mut self.task else { return };
        if task.tries >= 12 {
            return self.give_up(sys, history);
        }
        // Ignore late responses until the next attempt starts.
        task.attempt = 0;
        let delay = sys.between(5, 40) * if in_burst { task.tries.min(4) } else { task.tries };
        sys.after(delay * MS, move |world| world.run_client(number));
    }

    /// Continues or abandons the upload after a chunk was stored.
    fn chunk_stored(&mut self, sys: &mut System) {
        let number = self.number;
        let Some(task) = &mut self.task else { return };
        let Some(upload) = &mut task.upload else { return };
        (task.attempt, task.tries) = (0, if task.uncertain { task.tries } else { 0 });
        let continues = upload.chunk_stored();
        if (!continues || sys.bug == Bug::UploadAbortedEarly)
            && let Some((_, worker)) = task.target
        {
            let request = Request { id: None, command: upload.abort_command() };
            sys.after(MS, move |world| world.write(worker, Caller::Detached, request));
        }
        if !continues && !task.uncertain {
            sys.count("upload abandoned");
            return self.schedule_next(sys);
        }
        let delay = if sys.one_in(10) { 2000 * MS } else { 20 * MS };
        let delay = sys.between(0, delay);
        sys.after(delay, move |world| world.run_client(number));
    }

    fn give_up(&mut self, sys: &mut System, history: &mut History) {
        if let Some(task) = self.task.take().filter(|task| task.uncertain && task.expected_reply.is_none())
            && let ClientOp::Write(request) = task.op
        {
            sys.count("write abandoned");
            history.add(task.invoked, None, Observation::Write(request.command, None));
        }
        self.schedule_next(sys);
    }

    fn schedule_next(&mut self, sys: &mut System) {
        let number = self.number;
        self.task = None;
        self.done += 1;
        let delay = if self.burst.0 > sys.now { 8 } else { self.delay };
        let delay = sys.between(0, 2 * delay * MS);
        sys.after(delay, move |world| world.run_client(number));
    }

    /// Records a completed operation.
    fn complete(&mut self, sys: &mut System, history: &mut History, response: Response) {
        let Some(task) = self.task.take() else { return };
        let (invoked, returned, before) = (task.invoked, Some(sys.now), &task.before);
        self.last_completed = sys.now;
        match (task.op, response) {
            (ClientOp::Write(request), Response::Key(reply)) if task.expected_reply.is_some() => {
                sys.count("request replayed");
                if task.expected_reply.as_ref() != Some(&reply) {
                    let first = task.expected_reply;
                    sys.fail(format!("{request:?} returned {first:?}, but its replay returned {reply:?}"));
                }
            }
            (ClientOp::Write(request), Response::Key(reply)) => {
                let is_plain = task.upload.is_none() && reply != Reply::DigestOrdered;
                if let Some(id) = request.id.as_ref().filter(|_| is_plain) {
                    self.replayable = Some((request.clone(), reply.clone()));
                    history.replayable.extend(id.contains('-').then(|| (request.clone(), reply.clone())));
                }
                for (key, stamp, version) in written(&request.command, &reply) {
                    history.observe_version(sys, key, stamp, version, before);
                    self.last_seen = Some((keys::number(key), version));
                }
                history.add(invoked, returned, Observation::Write(request.command, Some(reply)));
            }
            // An earlier attempt may have cleared the group while it owned other slots.
            (ClientOp::Write(request), Response::Cleared(_)) if task.uncertain => {
                history.add(invoked, None, Observation::Write(request.command, None));
            }
            (ClientOp::Write(_), Response::Cleared(slots)) => {
                history.add(invoked, returned, Observation::Clear(slots))
            }
            (ClientOp::Read(key), Response::Record(record)) => {
                if let Some((stamp, version)) = record {
                    history.observe_version(sys, &key, Some(stamp), version, before);
                    self.last_seen = Some((keys::number(&key), version));
                }
                history.add(invoked, returned, Observation::Read(key, record.map(|(stamp, _)| stamp)));
            }
            (ClientOp::ReadStale(key), Response::Record(Some((stamp, version)))) => {
                history.observe_value(sys, &key, stamp, version);
            }
            (ClientOp::ReadStale(_), Response::Record(None)) => {}
            (op, response) => sys.fail(format!("{op:?} got unexpected response {response:?}")),
        }
        self.schedule_next(sys);
    }

    /// Chooses the next operation at random.
    fn choose_task(&mut self, sys: &mut System, history: &mut History) -> Task {
        let number = sys.between(0, keys::KEY_COUNT - 1);
        let kind = match self.number % 2 {
            _ if self.read_only_until > sys.now => 0,
            0 if self.burst.0 > sys.now => 0,
            1 if self.burst.0 > sys.now => 99,
            _ => sys.between(0, 99),
        };
        let replayable = if kind == 50 { self.replayable.take() } else { None };
        let (mut upload, mut expected_reply) = (None, None);
        let op = match (self.replays.pop().or(replayable), kind) {
            (Some((request, reply)), _) => {
                expected_reply = Some(reply);
                ClientOp::Write(request)
            }
            (None, 0..=44) => ClientOp::Read(key(number)),
            (None, 45..=49) => ClientOp::ReadStale(key(number)),
            _ => {
                let command = self.command(sys, history, number);
                if let Command::Put(put) = &command {
                    upload = (self.burst.0 <= sys.now && sys.one_in(3)).then(|| Upload::new(sys, put));
                }
                ClientOp::Write(Request { id: self.id(sys, history), command })
            }
        };
        let (invoked, before) = (sys.now, history.newest.clone());
        let (attempt, tries, target, uncertain) = (0, 0, None, false);
        Task { op, upload, expected_reply, invoked, before, attempt, tries, target, uncertain }
    }

    /// Returns no ID, a unique ID, or a session ID. Only the latest request of a session can be replayed.
    fn id(&mut self, sys: &mut System, history: &mut History) -> Option<String> {
        let id = match sys.between(0, 3) {
            0 => format!("{}-{}", self.number, history.next_stamp()),
            1 => {
                self.session += 1;
                format!("{:032x}:{}", self.number + 1, self.session)
            }
            _ => return None,
        };
        self.replayable = None;
        Some(id)
    }

    fn command(&mut self, sys: &mut System, history: &mut History, number: u64) -> Command {
        match sys.between(0, 199) {
            0..=119 => Command::Put(self.put(sys, history, number)),
            120..=149 => Command::Delete { key: key(number), condition: self.condition(sys, number) },
            198 => {
                sys.count("clear");
                Command::Clear
            }
            199 => Command::Digest { id: sys.random.next_u64(), members: vec![1, 2, 3] },
            _ => {
                // All keys of a batch must be in the same slot.
                let mut numbers = keys::in_same_slot(number);
                let mut commands = Vec::new();
                for _ in 0..sys.between(1, 3) {
                    let number = numbers.swap_remove(sys.random.up_to(numbers.len() - 1));
                    commands.push(match sys.between(0, 5) {
                        0 => BatchCommand::Check { key: key(number), condition: self.condition(sys, number) },
                        1 => BatchCommand::Delete { key: key(number) },
                        _ => {
                            let put = self.put(sys, history, number);
                            BatchCommand::Put(Put { condition: Condition::Any, ..put })
                        }
                    });
                }
                Command::Batch(commands)
            }
        }
    }

    fn put(&mut self, sys: &mut System, history: &mut History, number: u64) -> Put {
        let value = history.next_stamp().to_string().into_bytes();
        Put {
            key: key(number),
            checksum: checksum(&value),
            value: value.into(),
            content_type: String::new(),
            ttl: sys.one_in(10).then(|| sys.between(500, 12_000)),
            condition: self.condition(sys, number),
        }
    }

    fn condition(&mut self, sys: &mut System, number: u64) -> Condition {
        match (sys.between(0, 9), self.last_seen) {
            (0, _) => Condition::Absent,
            (1, _) => Condition::Exists,
            (2..=5, Some((seen, version))) if seen == number => Condition::Version(version),
            _ => Condition::Any,
        }
    }
}

/// Returns the key, value stamp and version of everything that a command wrote.
fn written<'a>(command: &'a Command, reply: &Reply) -> Vec<(&'a [u8], Option<u64>, u64)> {
    let versions = match reply {
        Reply::Stored { version, .. } => vec![*version],
        Reply::Batch(versions) => versions.iter().flatten().copied().collect(),
        _ => Vec::new(),
    };
    match (command, reply) {
        (Command::Delete { key, .. }, Reply::Deleted { version }) => vec![(key, None, *version)],
        _ => {
            let puts = puts(command).into_iter().map(|put| (&put.key[..], Some(stamp(&put.value))));
            puts.zip(versions).map(|((key, stamp), version)| (key, stamp, version)).collect()
        }
    }
}

/// Returns the slot that an operation addresses, or `None` for a group-wide operation.
fn slot_of(op: &ClientOp) -> Option<u16> {
    match op {
        ClientOp::Read(key) | ClientOp::ReadStale(key) => Some(slot(key)),
        ClientOp::Write(request) => keys_of(&request.command).next().map(slot),
    }
}
