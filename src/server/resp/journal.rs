//! Describes a client's commands to the node's [activity](crate::activity), and to `MONITOR`.
//!
//! Which commands are slow or sampled is known only after they have run. A journal therefore keeps the arguments of a
//! pipeline until then, and parses them again for the few that need a description.

use super::commands::{self, Handler, Spec};
use super::errors::{cause_of, status_of};
use super::parser::Arguments;
use super::session::Session;
use crate::access::{Caller, Role};
use crate::activity::{Audience, Commands, Execution, Summary, shorten};
use crate::api::slots::stored_key;
use crate::api::{Cause, Sender};
use crate::kv::{Command, CommandError, CommandErrorKind, Cost, MAX_KEY_LEN};
use crate::telemetry::latency::micros;
use bytes::Bytes;
use std::fmt::Write as _;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// This many arguments of a command are kept. A command with more is not parsed again.
const MAX_ARGUMENTS: usize = 64;
/// An idle connection keeps room for this many commands, and as many arguments as one may have.
const IDLE_CALLS: usize = 32;
/// A line of `MONITOR` ends after this many bytes of arguments.
const MAX_MONITORED_BYTES: usize = 16 << 10;
const REDACTED: &[u8] = b"(redacted)";

/// A command, without its arguments.
#[derive(Clone, Copy)]
pub(super) struct Call {
    pub spec: &'static Spec,
    /// The database that it runs in.
    pub database: u8,
    /// Whether it follows `MULTI`.
    pub is_queued: bool,
}

struct Line {
    call: Call,
    /// The index of its first argument in the journal, and how many it had.
    start: u32,
    count: u32,
}

/// The commands that a client has sent, and that have not been recorded yet.
#[derive(Default)]
pub(super) struct Journal {
    lines: Vec<Line>,
    arguments: Vec<Bytes>,
    /// The name of the command that was recorded last.
    pub last_name: &'static str,
}

/// The errors of some commands, each with the position of its command among them.
pub(super) type Failures = [(usize, CommandError)];

impl Journal {
    /// Adds a command, and takes its arguments.
    #[inline(always)]
    pub fn push(&mut self, call: Call, arguments: &mut Arguments) {
        self.lines.push(Line { call, start: self.arguments.len() as u32, count: arguments.len() as u32 });
        if arguments.len() > MAX_ARGUMENTS {
            arguments.truncate(MAX_ARGUMENTS);
        }
        self.arguments.append(arguments);
    }

    /// Returns the number of commands that have not been recorded.
    pub fn unrecorded(&self) -> usize {
        self.lines.len()
    }

    /// Returns the name of the first command that has not been recorded.
    pub fn next_name(&self) -> &'static str {
        self.lines.first().map_or(self.last_name, |line| line.call.spec.name)
    }

    /// Records the next `execution.count` commands.
    pub fn record(&mut self, session: &Session, execution: Execution<'_>, failures: &Failures) {
        let activity = &session.node.activity;
        let lines = &self.lines[..execution.count];
        let name = |line: &Line| {
            commands::full_name(
                line.call.spec,
                &self.arguments[line.start as usize..][..line.count.min(2) as usize],
            )
        };
        let is_repeated = |left: &Line, right: &Line| {
            std::ptr::eq(left.call.spec, right.call.spec) && !left.call.spec.has_subcommands
        };

        if execution.cost.work.has_script_flush {
            let database = lines.last().map_or(session.database, |line| line.call.database);
            let label = session.node.view().database_label(database);
            session
                .audit(format_args!("FLUSHDB or FLUSHALL in a script that was called in database {label}"));
        }

        // Count the calls, one run of the same command at a time.
        let mut statistics = activity.statistics.lock();
        // A pipeline has one cost, even if it has used several databases.
        let database = lines.last().map_or(session.database, |line| line.call.database);
        statistics.add_cost(database, lines.len() as u64, execution.cost);
        for run in lines.chunk_by(is_repeated) {
            self.last_name = name(&run[0]);
            statistics.add_calls(self.last_name, run.len() as u64, execution.duration_us);
        }
        for (index, error) in failures {
            statistics.add_failure(name(&lines[*index]), status_of(error), &error.text());
            if error.kind() == CommandErrorKind::CrossSlot {
                session.node.router.record_cross_slot(&error.text());
            }
        }
        drop(statistics);

        // Offer them to the slow log and the samples.
        if let Some(caller) = &session.caller {
            let pending = Pending { session, caller, lines, arguments: &self.arguments };
            let mut logged =
                failures.iter().filter_map(|(index, error)| Some((*index, cause_of(error)?, error.text())));
            match logged.next() {
                Some((index, cause, error)) => {
                    activity.observe(execution, Some((index, cause, &error)), &pending)
                }
                None => activity.observe(execution, None, &pending),
            }
            for (index, cause, error) in logged.filter(|(_, cause, _)| *cause == Cause::Limit) {
                activity.slow_log.add_failure(execution, pending.summarize(index), cause, &error);
            }
        }

        self.forget(execution.count);
    }

    /// Removes the first `count` commands. The journal of a connection that keeps sending never becomes empty.
    fn forget(&mut self, count: usize) {
        self.lines.drain(..count);
        let Some(kept_start) = self.lines.first().map(|line| line.start) else {
            self.lines.shrink_to(IDLE_CALLS);
            self.arguments.clear();
            self.arguments.shrink_to(MAX_ARGUMENTS);
            return;
        };
        self.arguments.drain(..kept_start as usize);
        for line in &mut self.lines {
            line.start -= kept_start;
        }
    }

    /// Records all remaining commands as having failed with `error` after `duration`.
    pub fn record_failure(&mut self, session: &Session, duration: Duration, error: &CommandError) {
        if let count @ 1.. = self.unrecorded() {
            let failures: Vec<_> = (0..count).map(|index| (index, error.clone())).collect();
            self.record(
                session,
                Execution { count, duration_us: micros(duration), cost: &Cost::default() },
                &failures,
            );
        }
    }

    /// Records a command that has run alone. The journal must be empty.
    pub fn record_single(
        &mut self,
        session: &Session,
        (call, mut arguments): (Call, Arguments),
        (duration, cost): (Duration, &Cost),
        error: Option<&CommandError>,
    ) {
        self.push(call, &mut arguments);
        let failure = error.map(|error| (0, error.clone()));
        self.record(session, Execution { count: 1, duration_us: micros(duration), cost }, failure.as_slice());
    }
}

/// Records a request that was refused before it was parsed. `arguments` is empty if it could not even be read.
pub(super) fn record_rejection(session: &Session, arguments: &[Bytes], error: &CommandError) {
    let spec = arguments.first().and_then(|name| commands::find(name));
    let activity = &session.node.activity;
    let name = spec.map(|spec| commands::full_name(spec, arguments));
    activity.statistics.lock().add_rejection(name, status_of(error), &error.text());
    // The error for an unknown command quotes its arguments, which may be a password.
    if spec.is_none() && !arguments.is_empty() {
        return;
    }
    if let Some(caller) = &session.caller
        && let Some(cause) = cause_of(error)
    {
        let command = name.unwrap_or("(unknown)").to_owned();
        let database = session.database;
        let key = spec.and_then(|spec| first_key(spec, database, arguments));
        let audience = Audience::new(caller, key.as_deref());
        let arguments = vec![command.clone().into()];
        let summary = Summary { audience, client: sender(session), command, database, arguments };
        activity.slow_log.add_failure(
            Execution { count: 1, duration_us: 0, cost: &Cost::default() },
            summary,
            cause,
            &error.text(),
        );
    }
}

/// The commands that are being recorded.
struct Pending<'a> {
    session: &'a Session,
    caller: &'a Caller,
    lines: &'a [Line],
    arguments: &'a [Bytes],
}

impl Pending<'_> {
    fn request(&self, index: usize) -> Received<'_> {
        let Line { call, start, count } = self.lines[index];
        let arguments = &self.arguments[start as usize..][..MAX_ARGUMENTS.min(count as usize)];
        Received { session: self.session, call, arguments, count: count as usize }
    }
}

impl Commands for Pending<'_> {
    fn summarize(&self, index: usize) -> Summary {
        let request = self.request(index);
        let audience = if request.call.spec.is_exec() {
            // A transaction is known by the key of its first command.
            let first = (0..index).rev().take_while(|index| self.lines[*index].call.is_queued).last();
            self.request(first.unwrap_or(index)).audience(self.caller)
        } else {
            request.audience(self.caller)
        };
        Summary {
            audience,
            client: sender(self.session),
            command: commands::full_name(request.call.spec, request.arguments).to_owned(),
            database: request.call.database,
            arguments: shorten(request.without_secrets(), request.count),
        }
    }

    fn find_slowest(&self, fingerprint: u32) -> usize {
        let indexes = 0..self.lines.len();
        let call = |index: usize| self.lines[index].call;
        let matches = |index: &usize| {
            self.request(*index).parse().is_some_and(|command| command.fingerprint() == fingerprint)
        };
        let found = (fingerprint != 0 && indexes.len() > 1).then(|| indexes.clone().find(matches)).flatten();
        let suspicion = |index: &usize| (call(*index).spec.role == Role::Write, self.lines[*index].count);
        let index = found.or_else(|| indexes.clone().rev().max_by_key(suspicion)).unwrap_or(0);
        (index..indexes.end).find(|index| !call(*index).is_queued).unwrap_or(index)
    }
}

/// A command with at least the first [`MAX_ARGUMENTS`] of its `count` arguments.
struct Received<'a> {
    session: &'a Session,
    call: Call,
    arguments: &'a [Bytes],
    count: usize,
}

impl Received<'_> {
    fn parse(&self) -> Option<Command> {
        let (Handler::Data(parse), ..=MAX_ARGUMENTS) = (self.call.spec.handler, self.count) else {
            return None;
        };
        parse(&self.session.args(self.arguments).in_database(self.call.database)).ok()
    }

    fn audience(&self, sender: &Caller) -> Audience {
        match self.parse() {
            Some(command) => Audience::new(sender, command.keys().into_iter().map(|key| &key[..])),
            None => Audience::new(
                sender,
                first_key(self.call.spec, self.call.database, self.arguments).as_deref(),
            ),
        }
    }

    fn without_secrets(&self) -> impl Iterator<Item = &[u8]> {
        let shown = (self.call.spec.public_arguments)(self.arguments);
        self.arguments
            .iter()
            .enumerate()
            .map(move |(index, argument)| if index < shown { argument } else { REDACTED })
    }
}

/// Returns the stored form of the first key of a command that cannot be parsed.
fn first_key(spec: &Spec, database: u8, arguments: &[Bytes]) -> Option<Vec<u8>> {
    arguments.get(spec.first_key()?).map(|name| stored_key(database, &name[..name.len().min(MAX_KEY_LEN)]))
}

fn sender(session: &Session) -> Sender {
    let protocol = if session.connection.is_http() { "http" } else { "redis" };
    Sender {
        address: session.connection.address.to_string(),
        name: format!("{:.128}", session.name),
        protocol: protocol.into(),
        token: session.connection.token_name().as_deref().unwrap_or_default().to_owned(),
    }
}

/// Shows a command to the monitors that may see it. As in Redis, they see no administrative commands.
pub(super) fn feed_monitors(session: &Session, call: Call, arguments: &[Bytes]) {
    if call.spec.is_administrative() {
        return;
    }
    let Some(caller) = &session.caller else { return };
    let request = Received { session, call, arguments, count: arguments.len() };
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let address = session.connection.address;
    let mut line = String::new();
    let mut room = MAX_MONITORED_BYTES;
    for argument in request.without_secrets() {
        line += " \"";
        for byte in argument.iter().take(room) {
            match byte {
                7 => line += "\\a",
                8 => line += "\\b",
                b'\'' => line.push('\''),
                _ => _ = write!(line, "{}", byte.escape_ascii()),
            }
        }
        line.push('"');
        let Some(rest) = room.checked_sub(argument.len().max(1)) else {
            line += " \"... (truncated)\"";
            break;
        };
        room = rest;
    }
    let audience = request.audience(caller);
    // The tokens of the database see their own numbers.
    let time = format!("{}.{:06}", now.as_secs(), now.subsec_micros());
    let push = &session.node.push;
    push.feed_monitors(format!("{time} [{} {address}]{line}", call.database), |viewer| {
        viewer.has_all_databases() && audience.includes(viewer)
    });
    if !caller.has_all_databases() {
        let line = format!("{time} [{} {address}]{line}", session.numbering.shown(call.database));
        push.feed_monitors(line, |viewer| !viewer.has_all_databases() && audience.includes(viewer));
    }
}
