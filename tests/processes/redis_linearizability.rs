//! "The leader died, and now my counter is wrong." Redis clients work while leaders are killed: what INCR, SET NX,
//! GETDEL and MULTI answered can be explained by one order of events. Only what was called unknown, or what a
//! connection took with it when it broke, may have happened or not.

use crate::common::redis_client::{Redis, Value, encode_command};
use crate::common::{Fleet, Rng, sleep_ms, wait_until};
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use todc_utils::linearizability::WGLChecker;
use todc_utils::linearizability::history::{Action, History};
use todc_utils::specifications::Specification;

/// No client works longer than this, so that a test whose cluster is stuck fails instead of waiting for ever.
const LIMIT: Duration = Duration::from_secs(300);

/// What became of a command or a transaction.
enum Outcome {
    /// Its replies.
    Done(Vec<Value>),
    /// Certainly nothing.
    Refused,
    /// Nobody knows.
    Unknown,
}

/// A client that goes to another node when its own is gone.
struct Client<'a> {
    ports: &'a [u16],
    dice: Rng,
    connection: Option<Redis>,
}

impl Client<'_> {
    fn new(ports: &[u16], seed: usize) -> Client<'_> {
        Client { ports, dice: Rng::new(seed as u64), connection: None }
    }

    /// Sends one command, or several as a transaction.
    fn ask(&mut self, commands: &[String]) -> Outcome {
        if self.connection.is_none() {
            let port = self.ports[self.dice.below(self.ports.len() as u64) as usize];
            self.connection = Redis::connect(port).ok();
        }
        let Some(connection) = &mut self.connection else { return Outcome::Refused };
        match exchange(connection, commands) {
            Ok(reply) => judge(reply),
            Err(_) => {
                self.connection = None;
                Outcome::Unknown
            }
        }
    }
}

/// The last reply, which is that of EXEC if there are several commands.
fn exchange(connection: &mut Redis, commands: &[String]) -> std::io::Result<Value> {
    if let [command] = commands {
        return connection.query(command);
    }
    let lines = ["MULTI"].into_iter().chain(commands.iter().map(String::as_str)).chain(["EXEC"]);
    let bytes: Vec<u8> =
        lines.flat_map(|line| encode_command(&line.split(' ').collect::<Vec<_>>())).collect();
    connection.send(&bytes)?;
    for _ in 0..=commands.len() {
        connection.read()?;
    }
    connection.read()
}

fn judge(reply: Value) -> Outcome {
    let replies = if let Value::Array(replies) = reply { replies } else { vec![reply] };
    let error =
        replies.iter().find_map(|reply| if let Value::Error(text) = reply { Some(text) } else { None });
    match error {
        None => Outcome::Done(replies),
        Some(text) if text.starts_with("ERR outcome unknown") => Outcome::Unknown,
        Some(text) => {
            let word = text.split(' ').next().unwrap_or_default();
            assert!(["LOADING", "TRYAGAIN", "CLUSTERDOWN", "EXECABORT"].contains(&word), "{text}");
            Outcome::Refused
        }
    }
}

/// Has clients call `work`, which says whether anything was done, while five leaders are killed one after the other,
/// each after so many steps, and come back. Gives how many steps were done.
fn under_kills(
    fleet: &mut Fleet,
    clients: usize,
    steps: u64,
    work: impl Fn(usize, &mut Client) -> bool + Sync,
) -> u64 {
    let (ports, start) = (fleet.ports(), Instant::now());
    let (done, stop) = (AtomicU64::new(0), AtomicBool::new(false));
    let more = |what: &str| {
        let goal = done.load(Ordering::Relaxed) + steps / 2;
        wait_until(what, || (done.load(Ordering::Relaxed) >= goal).then_some(()));
    };
    std::thread::scope(|scope| {
        for number in 0..clients {
            let (mut client, work, done, stop) = (Client::new(&ports, number), &work, &done, &stop);
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) && start.elapsed() < LIMIT {
                    if work(number, &mut client) {
                        done.fetch_add(1, Ordering::Relaxed);
                    } else {
                        sleep_ms(50);
                    }
                }
            });
        }
        for _ in 0..5 {
            more("the clients are at work");
            let leader = fleet.leader();
            fleet.workers[leader].kill();
            more("the clients are at work without the leader");
            fleet.workers[leader].restart();
            fleet.wait_for_catch_up();
        }
        stop.store(true, Ordering::Relaxed);
    });
    done.into_inner()
}

/// A command on one of two keys, 0 and 1, which have their slot in common.
#[derive(Debug, Clone, Copy)]
enum Command {
    Get(usize),
    Incr(usize),
    SetNx(usize, i64),
    GetDel(usize),
}

impl Command {
    fn by_chance(dice: &mut Rng) -> Command {
        let key = dice.below(2) as usize;
        match dice.below(4) {
            0 => Command::Get(key),
            1 => Command::Incr(key),
            2 => Command::SetNx(key, dice.below(1 << 40) as i64),
            _ => Command::GetDel(key),
        }
    }

    fn line(self, pair: u64) -> String {
        match self {
            Command::Get(key) => format!("GET {{{pair}}}{key}"),
            Command::Incr(key) => format!("INCR {{{pair}}}{key}"),
            Command::SetNx(key, value) => format!("SET {{{pair}}}{key} {value} NX"),
            Command::GetDel(key) => format!("GETDEL {{{pair}}}{key}"),
        }
    }

    /// What it does to the keys, and what it answers.
    fn run(self, keys: &mut [Option<i64>; 2]) -> Option<i64> {
        match self {
            Command::Get(key) => keys[key],
            Command::Incr(key) => {
                keys[key] = Some(keys[key].unwrap_or(0) + 1);
                keys[key]
            }
            Command::SetNx(key, value) => match keys[key] {
                None => {
                    keys[key] = Some(value);
                    Some(OK)
                }
                Some(_) => None,
            },
            Command::GetDel(key) => keys[key].take(),
        }
    }
}

/// How an OK is written down beside numbers.
const OK: i64 = -1;

fn number(reply: &Value) -> Option<i64> {
    match reply {
        Value::Nil => None,
        Value::Integer(number) => Some(*number),
        Value::Simple(text) if text == "OK" => Some(OK),
        Value::Bulk(text) => Some(String::from_utf8_lossy(text).parse().expect("a number")),
        other => panic!("not an answer: {other:?}"),
    }
}

/// A command, or a transaction; without replies if its outcome is unknown.
#[derive(Debug, Clone)]
struct Operation {
    commands: Vec<Command>,
    replies: Option<Vec<Option<i64>>>,
}

struct Pair;

impl Specification for Pair {
    type State = [Option<i64>; 2];
    type Operation = Operation;

    fn init() -> Self::State {
        [None; 2]
    }

    fn apply(operation: &Operation, state: &Self::State) -> (bool, Self::State) {
        let mut state = *state;
        let replies: Vec<_> = operation.commands.iter().map(|command| command.run(&mut state)).collect();
        (operation.replies.as_ref().is_none_or(|told| *told == replies), state)
    }
}

/// An operation, when it was asked for and when its answer came. What is unknown ends after everything else: to take
/// effect last is the same as never.
type Event = (Duration, Duration, Operation);

fn is_linearizable(events: &[Event]) -> bool {
    let mut actions = Vec::new();
    for (process, (invoked, returned, operation)) in events.iter().enumerate() {
        actions.push((*invoked, 0, process, Action::Call(operation.clone())));
        actions.push((*returned, 1, process, Action::Response(operation.clone())));
    }
    actions.sort_by_key(|(at, kind, process, _)| (*at, *kind, *process));
    let actions = actions.into_iter().map(|(_, _, process, action)| (process, action)).collect();
    WGLChecker::<Pair>::is_linearizable(History::from_actions(actions))
}

#[test]
fn a_history_is_linearizable() {
    let mut fleet = Fleet::new(1, 3);
    let start = Instant::now();
    let pairs: Mutex<BTreeMap<u64, Vec<Event>>> = Mutex::default();
    let ask = |client: &mut Client, pair: u64, commands: Vec<Command>| {
        let lines: Vec<String> = commands.iter().map(|command| command.line(pair)).collect();
        let invoked = start.elapsed();
        let (returned, replies) = match client.ask(&lines) {
            Outcome::Done(replies) => (start.elapsed(), Some(replies.iter().map(number).collect())),
            Outcome::Unknown => (Duration::MAX, None),
            Outcome::Refused => return false,
        };
        let is_known = replies.is_some();
        let event = (invoked, returned, Operation { commands, replies });
        pairs.lock().expect("the history").entry(pair).or_default().push(event);
        is_known
    };
    let asked = AtomicU64::new(0);
    let done = under_kills(&mut fleet, 12, 1000, |_, client| {
        // All work on the same few pairs, and go on to others before a history is too long to be checked.
        let pair = asked.fetch_add(1, Ordering::Relaxed) / 300 * 6 + client.dice.below(6);
        let length = 1 + client.dice.below(3);
        let commands = (0..length).map(|_| Command::by_chance(&mut client.dice)).collect();
        ask(client, pair, commands)
    });
    // What every node says in the end belongs to the history.
    let all: Vec<u64> = pairs.lock().expect("the history").keys().copied().collect();
    for port in fleet.ports() {
        let ports = [port];
        let mut client = Client::new(&ports, 0);
        for pair in &all {
            let both = || vec![Command::Get(0), Command::Get(1)];
            wait_until("a pair is read", || ask(&mut client, *pair, both()).then_some(()));
        }
    }
    let pairs = pairs.into_inner().expect("the history");
    let unknown = pairs.values().flatten().filter(|event| event.2.replies.is_none()).count();
    println!("{done} operations on {} pairs, and {unknown} of unknown outcome", pairs.len());
    for (pair, events) in pairs {
        assert!(is_linearizable(&events), "no order explains what was told of pair {pair}:\n{events:#?}");
    }
    fleet.assert_running();
}
