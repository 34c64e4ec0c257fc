//! `GET`, `INCR`, `SET NX`, `GETDEL` and `MULTI` stay linearizable while leaders are killed. An operation is
//! indeterminate only if its reply says that the outcome is unknown or its connection broke.

use catstore_harness::redis_client::{Redis, Value, encode_command};
use catstore_harness::{Fleet, Rng, sleep_ms, wait_until};
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use todc_utils::linearizability::WGLChecker;
use todc_utils::linearizability::history::{Action, History};
use todc_utils::specifications::Specification;

/// Upper bound on each client's run time, so that a stuck cluster fails the test instead of hanging it.
const MAX_RUN_TIME: Duration = Duration::from_secs(300);

/// The outcome of a command or transaction.
enum Outcome {
    /// Executed, with these replies.
    Done(Vec<Value>),
    /// Definitely not executed.
    Rejected,
    /// May or may not have been executed.
    Unknown,
}

/// A client that reconnects to a random node when its connection breaks.
struct Client<'a> {
    ports: &'a [u16],
    rng: Rng,
    connection: Option<Redis>,
}

impl Client<'_> {
    fn new(ports: &[u16], seed: usize) -> Client<'_> {
        Client { ports, rng: Rng::new(seed as u64), connection: None }
    }

    /// Sends one command, or several as a transaction.
    fn execute(&mut self, commands: &[String]) -> Outcome {
        if self.connection.is_none() {
            let port = self.ports[self.rng.below(self.ports.len() as u64) as usize];
            self.connection = Redis::connect(port).ok();
        }
        let Some(connection) = &mut self.connection else { return Outcome::Rejected };
        match exchange(connection, commands) {
            Ok(reply) => classify(reply),
            Err(_) => {
                self.connection = None;
                Outcome::Unknown
            }
        }
    }
}

/// Sends the commands and returns the last reply, which is the reply to `EXEC` if there are several commands.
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

fn classify(reply: Value) -> Outcome {
    let replies = if let Value::Array(replies) = reply { replies } else { vec![reply] };
    let error =
        replies.iter().find_map(|reply| if let Value::Error(text) = reply { Some(text) } else { None });
    match error {
        None => Outcome::Done(replies),
        Some(text) if text.starts_with("ERR outcome unknown") => Outcome::Unknown,
        Some(text) => {
            let prefix = text.split(' ').next().unwrap_or_default();
            assert!(["LOADING", "TRYAGAIN", "CLUSTERDOWN", "EXECABORT"].contains(&prefix), "{text}");
            Outcome::Rejected
        }
    }
}

/// Runs `work` in a loop on `clients` threads while the leader is killed and restarted five times, once every
/// `steps` successful calls. `work` returns whether it succeeded. Returns the number of successful calls.
fn run_with_leader_kills(
    fleet: &mut Fleet,
    clients: usize,
    steps: u64,
    work: impl Fn(usize, &mut Client) -> bool + Sync,
) -> u64 {
    let ports = fleet.ports();
    let start = Instant::now();
    let done = AtomicU64::new(0);
    let stop = AtomicBool::new(false);
    let wait_for_progress = |description: &str| {
        let goal = done.load(Ordering::Relaxed) + steps / 2;
        wait_until(description, || (done.load(Ordering::Relaxed) >= goal).then_some(()));
    };
    std::thread::scope(|scope| {
        for number in 0..clients {
            let mut client = Client::new(&ports, number);
            let work = &work;
            let done = &done;
            let stop = &stop;
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) && start.elapsed() < MAX_RUN_TIME {
                    if work(number, &mut client) {
                        done.fetch_add(1, Ordering::Relaxed);
                    } else {
                        sleep_ms(50);
                    }
                }
            });
        }
        for _ in 0..5 {
            wait_for_progress("the clients make progress");
            let leader = fleet.leader();
            fleet.members[leader].kill();
            wait_for_progress("the clients make progress after the leader is killed");
            fleet.members[leader].restart();
            fleet.wait_for_catch_up();
        }
        stop.store(true, Ordering::Relaxed);
    });
    done.into_inner()
}

/// A command on key 0 or 1 of a pair. Both keys are in the same slot.
#[derive(Debug, Clone, Copy)]
enum Command {
    Get(usize),
    Incr(usize),
    SetNx(usize, i64),
    GetDel(usize),
}

impl Command {
    fn random(rng: &mut Rng) -> Command {
        let key = rng.below(2) as usize;
        match rng.below(4) {
            0 => Command::Get(key),
            1 => Command::Incr(key),
            2 => Command::SetNx(key, rng.below(1 << 40) as i64),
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

    /// Applies the command to the model and returns the expected reply.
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

/// Represents the reply `OK` in a history of integers.
const OK: i64 = -1;

fn reply_to_integer(reply: &Value) -> Option<i64> {
    match reply {
        Value::Nil => None,
        Value::Integer(number) => Some(*number),
        Value::Simple(text) if text == "OK" => Some(OK),
        Value::Bulk(text) => Some(String::from_utf8_lossy(text).parse().expect("an integer value")),
        other => panic!("unexpected reply: {other:?}"),
    }
}

/// A command or transaction. `replies` is `None` if its outcome is unknown.
#[derive(Debug, Clone)]
struct Operation {
    commands: Vec<Command>,
    replies: Option<Vec<Option<i64>>>,
}

struct PairModel;

impl Specification for PairModel {
    type State = [Option<i64>; 2];
    type Operation = Operation;

    fn init() -> Self::State {
        [None; 2]
    }

    fn apply(operation: &Operation, state: &Self::State) -> (bool, Self::State) {
        let mut state = *state;
        let replies: Vec<_> = operation.commands.iter().map(|command| command.run(&mut state)).collect();
        (operation.replies.as_ref().is_none_or(|observed| *observed == replies), state)
    }
}

/// An operation with its invocation and response times. An indeterminate operation is recorded as completing after
/// all the others, because taking effect last is indistinguishable from never taking effect.
type Event = (Duration, Duration, Operation);

fn is_linearizable(events: &[Event]) -> bool {
    let mut actions = Vec::new();
    for (process, (invoked, returned, operation)) in events.iter().enumerate() {
        actions.push((*invoked, 0, process, Action::Call(operation.clone())));
        actions.push((*returned, 1, process, Action::Response(operation.clone())));
    }
    actions.sort_by_key(|(time, kind, process, _)| (*time, *kind, *process));
    let actions = actions.into_iter().map(|(_, _, process, action)| (process, action)).collect();
    WGLChecker::<PairModel>::is_linearizable(History::from_actions(actions))
}

#[test]
fn history_is_linearizable_across_leader_failures() {
    let mut fleet = Fleet::start(3, &[]);
    let start = Instant::now();
    let pairs: Mutex<BTreeMap<u64, Vec<Event>>> = Mutex::default();
    let record = |client: &mut Client, pair: u64, commands: Vec<Command>| {
        let lines: Vec<String> = commands.iter().map(|command| command.line(pair)).collect();
        let invoked = start.elapsed();
        let (returned, replies) = match client.execute(&lines) {
            Outcome::Done(replies) => (start.elapsed(), Some(replies.iter().map(reply_to_integer).collect())),
            Outcome::Unknown => (Duration::MAX, None),
            Outcome::Rejected => return false,
        };
        let is_known = replies.is_some();
        let event = (invoked, returned, Operation { commands, replies });
        pairs.lock().expect("history lock poisoned").entry(pair).or_default().push(event);
        is_known
    };
    let issued = AtomicU64::new(0);
    let done = run_with_leader_kills(&mut fleet, 12, 1000, |_, client| {
        // All clients contend on a few pairs, and move on to new ones before a history becomes too long to
        // check.
        let pair = issued.fetch_add(1, Ordering::Relaxed) / 300 * 6 + client.rng.below(6);
        let length = 1 + client.rng.below(3);
        let commands = (0..length).map(|_| Command::random(&mut client.rng)).collect();
        record(client, pair, commands)
    });
    // Add a final read of every pair through every node to the history.
    let pair_ids: Vec<u64> = pairs.lock().expect("history lock poisoned").keys().copied().collect();
    for port in fleet.ports() {
        let ports = [port];
        let mut client = Client::new(&ports, 0);
        for pair in &pair_ids {
            let both = || vec![Command::Get(0), Command::Get(1)];
            wait_until("a pair is read", || record(&mut client, *pair, both()).then_some(()));
        }
    }
    let pairs = pairs.into_inner().expect("history lock poisoned");
    let unknown = pairs.values().flatten().filter(|event| event.2.replies.is_none()).count();
    println!("{done} operations on {} pairs, {unknown} with an unknown outcome", pairs.len());
    for (pair, events) in pairs {
        assert!(is_linearizable(&events), "the history of pair {pair} is not linearizable:\n{events:#?}");
    }
    fleet.assert_running();
}
