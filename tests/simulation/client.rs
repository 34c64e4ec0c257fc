//! Clients: each does one operation after another, follows hints, asks again where that is safe, and writes down what
//! it was answered and when. It finds the group of a key by routes that may be old; who is asked in vain says so, and it looks
//! at newer ones.

use crate::history::{Did, History, Versions, puts, stamp};
use crate::keys::{self, key};
use crate::node::{Nodes, at};
use crate::planted::Bug;
use crate::system::{MS, Place, SECOND, System};
use crate::upload::Upload;
use crate::worker::Question;
use crate::world::{Answer, Caller};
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

/// A client.
pub struct Client {
    number: u64,
    /// Who leads each group, as far as it knows.
    leaders: BTreeMap<u32, u64>,
    /// Who owns which slot, as far as it knows.
    table: SlotTable,
    task: Option<Task>,
    attempts: u64,
    /// The last value that it knows of a key: the key's number, and the version.
    known: Option<(u64, u64)>,
    /// A request with an id that was answered, to send it again some time.
    past: Option<(Request, Reply)>,
    /// The number of the last request of its session.
    session: u64,
    /// Milliseconds between operations.
    pause: u64,
    /// It hurries until then: it reads from this worker only, and writes there or wherever it can.
    pub hurry: (u64, u64),
    /// It writes nothing before then.
    pub quiet: u64,
    /// Operations that came to an end.
    pub done: u64,
    /// Requests to send again, and what they must be answered.
    pub audit: Vec<(Request, Reply)>,
    /// When an operation was answered last.
    answered: u64,
}

/// An operation under way.
struct Task {
    question: Question,
    /// The parts of the value that it puts, if that is in parts.
    upload: Option<Upload>,
    /// The answer that a repeat of an old request must get.
    repeats: Option<Reply>,
    invoked: u64,
    /// The versions that had been seen then.
    before: Versions,
    attempt: u64,
    tries: u64,
    /// The group that was asked last, and its worker.
    asked: Option<(u32, u64)>,
    /// True if some attempt may have been done.
    uncertain: bool,
}

impl Client {
    /// A client that rests for so many milliseconds between operations.
    pub fn new(number: u64, pause: u64) -> Client {
        Client {
            number,
            leaders: BTreeMap::new(),
            table: SlotTable::default(),
            task: None,
            attempts: 0,
            known: None,
            past: None,
            session: 0,
            pause,
            hurry: (0, 0),
            quiet: 0,
            done: 0,
            audit: Vec::new(),
            answered: 0,
        }
    }

    /// What must hold at the end: it was answered lately, and every repeat was.
    pub fn judge(&self, now: u64) -> Result<(), String> {
        let (silent, left) = ((now - self.answered) / MS, self.audit.len());
        match silent > 10_000 || left > 0 {
            true => Err(format!(
                "client {} was answered {silent} ms ago, {left} requests are not repeated yet",
                self.number
            )),
            false => Ok(()),
        }
    }

    /// Begins the next operation, or the next attempt of the one under way.
    pub fn act(
        &mut self,
        sys: &mut System,
        history: &mut History,
        masters: &Nodes<TopologyMachine>,
        workers: &Nodes<Keyspace>,
    ) {
        let number = self.number;
        let everybody: Vec<u64> =
            workers.groups().into_iter().flat_map(|group| workers.there(group)).collect();
        if everybody.is_empty() {
            return sys.after(SECOND, move |world| world.act(number));
        }
        if self.table.ranges().is_empty()
            && let Some(master) = sys.pick(&masters.there(MASTERS))
        {
            self.table = masters
                .up(master)
                .map_or(SlotTable::default(), |(_, up)| up.member.machine().publish().slots.clone());
        }
        let task = self.task.take().unwrap_or_else(|| self.choose(sys, history));
        let task = self.task.insert(task);
        let slot = slot_of(&task.question);
        let owner = match slot {
            Some(slot) => self.table.owner(slot),
            // What is about all keys of a group stays there.
            None => task.asked.map(|(group, _)| group).or_else(|| sys.pick(&workers.groups())),
        };
        let members = owner.map(|owner| workers.there(owner)).filter(|members| !members.is_empty());
        let members = members.unwrap_or_else(|| everybody.clone());
        self.attempts += 1;
        task.attempt = self.attempts;
        task.tries += 1;
        let commits = !task.uncertain && task.upload.as_ref().is_none_or(Upload::is_complete);
        if commits || matches!(task.question, Question::Read(_)) {
            // Nothing is written before its command is on its way, and of reads the last attempt counts.
            (task.invoked, task.before) = (sys.now, history.newest.clone());
        }
        let hurries = self.hurry.0 > sys.now && members.contains(&self.hurry.1);
        let leader = owner.and_then(|owner| self.leaders.get(&owner).copied()).filter(|_| !sys.one_in(12));
        let known = match &task.question {
            Question::ReadStale(_) => None,
            Question::Read(_) if hurries => Some(self.hurry.1),
            _ if hurries => Some(self.hurry.1).filter(|_| sys.one_in(2)),
            // Anybody may be asked.
            _ if slot.is_some() && sys.one_in(20) => sys.pick(&everybody),
            _ => leader,
        };
        let Some(to) = known.or_else(|| sys.pick(&members)) else { return };
        task.asked = workers.0.get(&to).map(|node| (node.group, to));
        let (attempt, caller) = (self.attempts, Caller::Client(number, self.attempts));
        if let Some(delay) = sys.send(Place::Client(number), Place::Worker(to)).first() {
            let question = match (&task.upload, &task.question) {
                (Some(upload), Question::Write(request)) => Question::Write(upload.next(request)),
                _ => task.question.clone(),
            };
            at::<Keyspace>(sys, to, *delay, move |node, sys| node.question(sys, caller, question));
        }
        let (least, most) = match sys.between(0, 3) {
            _ if hurries => (20, 120),
            0 => (50, 500),
            _ => (500, 3000),
        };
        let patience = sys.between(least, most) * MS;
        sys.after(patience, move |world| {
            world.clients[number as usize].lose_patience(&mut world.sys, &mut world.history, attempt);
        });
    }

    /// An attempt was not answered in time.
    fn lose_patience(&mut self, sys: &mut System, history: &mut History, attempt: u64) {
        let Some(task) = self.task.as_ref().filter(|task| task.attempt == attempt) else { return };
        task.asked.and_then(|(group, _)| self.leaders.remove(&group));
        self.unknown(sys, history);
    }

    /// An answer.
    pub fn answer(&mut self, sys: &mut System, history: &mut History, attempt: u64, answer: Answer) {
        let Some(task) = self.task.as_mut().filter(|task| task.attempt == attempt) else { return };
        match answer {
            Answer::Refused(ErrorCode::UnknownOutcome, _) => self.unknown(sys, history),
            Answer::Key(Reply::PartStored) => self.part_stored(sys),
            Answer::Key(reply) if reply.refuses_an_upload() => {
                if !sys.counts.contains_key("clear") {
                    return sys.fail(format!("the parts of an upload are gone: {reply:?}"));
                }
                if let (Some(upload), Question::Write(request)) = (&mut task.upload, &task.question)
                    && let Command::Put(put) = &request.command
                {
                    *upload = Upload::new(sys, put);
                }
                self.again_or_end(sys, history);
            }
            Answer::Refused(_, leader) => {
                if let Some((group, _)) = task.asked {
                    self.leaders.remove(&group);
                    self.leaders.extend(leader.map(|leader| (group, leader)));
                }
                self.again_or_end(sys, history);
            }
            // A copy that is not there yet owns no slot.
            Answer::Moved(_) if matches!(task.question, Question::ReadStale(_)) => self.rest(sys),
            Answer::Moved(hint) => {
                sys.count("asked the wrong group");
                let slot = slot_of(&task.question)
                    .map(|slot| SlotSet::from_spans([SlotSpan { first: slot, last: slot }]));
                match (slot, hint) {
                    (Some(slot), Some(group)) if !sys.one_in(4) => self.table.assign(&slot, group),
                    _ => self.table = SlotTable::default(),
                }
                self.again_or_end(sys, history);
            }
            answer => self.close(sys, history, answer),
        }
    }

    /// Nobody knows whether the attempt was done: only a request with an id, a part of a value, or a read is asked again.
    fn unknown(&mut self, sys: &mut System, history: &mut History) {
        let Some(task) = &mut self.task else { return };
        let arrives = task.upload.as_ref().is_some_and(|upload| !upload.is_complete());
        task.uncertain |= !arrives;
        if !arrives && matches!(&task.question, Question::Write(request) if request.id.is_none()) {
            self.give_up(sys, history);
        } else {
            self.again_or_end(sys, history);
        }
    }

    fn again_or_end(&mut self, sys: &mut System, history: &mut History) {
        let (number, hurries) = (self.number, self.hurry.0 > sys.now);
        let Some(task) = &mut self.task else { return };
        if task.tries >= 12 {
            return self.give_up(sys, history);
        }
        // Until it asks again it hears nothing.
        task.attempt = 0;
        let pause = sys.between(5, 40) * if hurries { task.tries.min(4) } else { task.tries };
        sys.after(pause * MS, move |world| world.act(number));
    }

    /// A part of the value is stored.
    fn part_stored(&mut self, sys: &mut System) {
        let number = self.number;
        let Some(task) = &mut self.task else { return };
        let Some(upload) = &mut task.upload else { return };
        (task.attempt, task.tries) = (0, if task.uncertain { task.tries } else { 0 });
        let goes_on = upload.part_stored();
        if (!goes_on || sys.bug == Bug::UploadForgotten)
            && let Some((_, worker)) = task.asked
        {
            let request = Request { id: None, command: upload.end() };
            sys.after(MS, move |world| world.write(worker, Caller::Nobody, request));
        }
        if !goes_on && !task.uncertain {
            sys.count("upload broken off");
            return self.rest(sys);
        }
        let pause = if sys.one_in(10) { 2000 * MS } else { 20 * MS };
        let pause = sys.between(0, pause);
        sys.after(pause, move |world| world.act(number));
    }

    fn give_up(&mut self, sys: &mut System, history: &mut History) {
        if let Some(task) = self.task.take().filter(|task| task.uncertain && task.repeats.is_none())
            && let Question::Write(request) = task.question
        {
            sys.count("write given up");
            history.add(task.invoked, None, Did::Write(request.command, None));
        }
        self.rest(sys);
    }

    fn rest(&mut self, sys: &mut System) {
        let number = self.number;
        self.task = None;
        self.done += 1;
        let pause = if self.hurry.0 > sys.now { 8 } else { self.pause };
        let pause = sys.between(0, 2 * pause * MS);
        sys.after(pause, move |world| world.act(number));
    }

    /// An operation was done.
    fn close(&mut self, sys: &mut System, history: &mut History, answer: Answer) {
        let Some(task) = self.task.take() else { return };
        let (invoked, returned, before) = (task.invoked, Some(sys.now), &task.before);
        self.answered = sys.now;
        match (task.question, answer) {
            (Question::Write(request), Answer::Key(reply)) if task.repeats.is_some() => {
                sys.count("request repeated");
                if task.repeats.as_ref() != Some(&reply) {
                    let first = task.repeats;
                    sys.fail(format!("{request:?} was answered {first:?}, its repeat {reply:?}"));
                }
            }
            (Question::Write(request), Answer::Key(reply)) => {
                let is_plain = task.upload.is_none() && reply != Reply::DigestOrdered;
                if let Some(id) = request.id.as_ref().filter(|_| is_plain) {
                    self.past = Some((request.clone(), reply.clone()));
                    history.past.extend(id.contains('-').then(|| (request.clone(), reply.clone())));
                }
                for (key, stamp, version) in written(&request.command, &reply) {
                    history.saw(sys, key, stamp, version, before);
                    self.known = Some((keys::number(key), version));
                }
                history.add(invoked, returned, Did::Write(request.command, Some(reply)));
            }
            // What the group owned when it was cleared nobody knows by now.
            (Question::Write(request), Answer::Cleared(_)) if task.uncertain => {
                history.add(invoked, None, Did::Write(request.command, None));
            }
            (Question::Write(_), Answer::Cleared(slots)) => history.add(invoked, returned, Did::Clear(slots)),
            (Question::Read(key), Answer::Record(record)) => {
                if let Some((stamp, version)) = record {
                    history.saw(sys, &key, Some(stamp), version, before);
                    self.known = Some((keys::number(&key), version));
                }
                history.add(invoked, returned, Did::Read(key, record.map(|(stamp, _)| stamp)));
            }
            (Question::ReadStale(key), Answer::Record(Some((stamp, version)))) => {
                history.pair(sys, &key, stamp, version);
            }
            (Question::ReadStale(_), Answer::Record(None)) => {}
            (question, answer) => sys.fail(format!("{question:?} was answered {answer:?}")),
        }
        self.rest(sys);
    }

    /// What it does next.
    fn choose(&mut self, sys: &mut System, history: &mut History) -> Task {
        let number = sys.between(0, keys::KEYS - 1);
        let kind = match self.number % 2 {
            _ if self.quiet > sys.now => 0,
            0 if self.hurry.0 > sys.now => 0,
            1 if self.hurry.0 > sys.now => 99,
            _ => sys.between(0, 99),
        };
        let past = if kind == 50 { self.past.take() } else { None };
        let (mut upload, mut repeats) = (None, None);
        let question = match (self.audit.pop().or(past), kind) {
            (Some((request, reply)), _) => {
                repeats = Some(reply);
                Question::Write(request)
            }
            (None, 0..=44) => Question::Read(key(number)),
            (None, 45..=49) => Question::ReadStale(key(number)),
            _ => {
                let command = self.command(sys, history, number);
                if let Command::Put(put) = &command {
                    upload = (self.hurry.0 <= sys.now && sys.one_in(3)).then(|| Upload::new(sys, put));
                }
                Question::Write(Request { id: self.id(sys, history), command })
            }
        };
        let (invoked, before) = (sys.now, history.newest.clone());
        let (attempt, tries, asked, uncertain) = (0, 0, None, false);
        Task { question, upload, repeats, invoked, before, attempt, tries, asked, uncertain }
    }

    /// Some requests have an id of their own, others one of the client's session, of which only the last one may be repeated.
    fn id(&mut self, sys: &mut System, history: &mut History) -> Option<String> {
        let id = match sys.between(0, 3) {
            0 => format!("{}-{}", self.number, history.next_stamp()),
            1 => {
                self.session += 1;
                format!("{:032x}:{}", self.number + 1, self.session)
            }
            _ => return None,
        };
        self.past = None;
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
                // All keys of a batch are in one slot.
                let mut numbers = keys::family(number);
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
        match (sys.between(0, 9), self.known) {
            (0, _) => Condition::Absent,
            (1, _) => Condition::Exists,
            (2..=5, Some((known, version))) if known == number => Condition::Version(version),
            _ => Condition::Any,
        }
    }
}

/// The keys that a command wrote, with the stamps of their values and the versions that they got.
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

/// The slot that a question is about; none for what is about all keys of a group.
fn slot_of(question: &Question) -> Option<u16> {
    match question {
        Question::Read(key) | Question::ReadStale(key) => Some(slot(key)),
        Question::Write(request) => keys_of(&request.command).next().map(slot),
    }
}
