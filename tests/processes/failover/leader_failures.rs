//! A failover is a pause: Redis clients of the surviving servers, which never retry, get no error and no duplicate.
//!
//! Each client has keys of its own, so it knows the reply to every command in advance.

use catstore_harness::fleet::Fleet;
use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::{Rng, StopOnDrop, sleep_ms, wait_until};
use rustix::process::Signal;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

const CLIENTS: usize = 8;
const SCRIPT: &str = "return{redis.call('INCR',KEYS[1]),redis.call('LLEN',KEYS[2])}";

/// What the keys of one client hold.
struct Model {
    name: usize,
    rng: Rng,
    counter: i64,
    list: VecDeque<String>,
    stream_len: i64,
}

impl Model {
    /// Returns a random command, and the reply that it must have.
    fn next_command(&mut self, may_block: bool) -> (String, Value) {
        let name = self.name;
        match self.rng.below(8) {
            0 => {
                self.counter += 1;
                (format!("INCR counter{name}"), Value::Integer(self.counter))
            }
            1 if self.list.len() < 20 => {
                let size = if self.rng.below(20) == 0 { 300_000 } else { self.rng.below(1000) };
                let element = format!("{}{}", self.rng.next_u64(), "x".repeat(size as usize));
                let command = format!("LPUSH list{name} {element}");
                self.list.push_front(element);
                (command, Value::Integer(self.list.len() as i64))
            }
            2 if may_block && !self.list.is_empty() => {
                let reply = [format!("list{name}")].into_iter().chain(self.list.pop_back());
                (
                    format!("BRPOP list{name} 0"),
                    Value::Array(reply.map(|text| Value::Bulk(text.into())).collect()),
                )
            }
            1..=3 => {
                let element = self.list.pop_back();
                (
                    format!("RPOP list{name}"),
                    element.map_or(Value::Nil, |element| Value::Bulk(element.into())),
                )
            }
            4 => {
                // Adding the same ID again is an error.
                self.stream_len += 1;
                let id = format!("1-{}", self.stream_len);
                (format!("XADD stream{name} {id} field value"), Value::Bulk(id.into()))
            }
            5 => {
                self.counter += 1;
                let reply = [self.counter, self.list.len() as i64].map(Value::Integer);
                (format!("EVAL {SCRIPT} 2 counter{name} list{name}"), Value::Array(reply.into()))
            }
            6 => (format!("XLEN stream{name}"), Value::Integer(self.stream_len)),
            _ => ("PING".into(), Value::Simple("PONG".into())),
        }
    }

    /// Sends a single command, a transaction, or a pipeline of both.
    fn step(&mut self, redis: &mut Redis) {
        let mut pipeline = Vec::new();
        for _ in 0..[1, 1, 5, 40][self.rng.below(4) as usize] {
            if self.rng.below(6) > 0 {
                pipeline.push(self.next_command(true));
                continue;
            }
            let (commands, replies): (Vec<_>, _) = (0..3).map(|_| self.next_command(false)).unzip();
            pipeline.push(("MULTI".into(), Value::ok()));
            pipeline.extend(commands.into_iter().map(|command| (command, Value::Simple("QUEUED".into()))));
            pipeline.push(("EXEC".into(), Value::Array(replies)));
        }
        let replies = redis.pipeline(&pipeline.iter().map(|(command, _)| command).collect::<Vec<_>>());
        for ((command, expected), reply) in pipeline.iter().zip(replies) {
            assert!(reply == *expected, "{command:.60}: {:.300}, not {:.60}", reply.text(), expected.text());
        }
    }
}

fn fail_leaders(count: usize, args: &[&str]) {
    let mut fleet = Fleet::start(3, args);
    let mut rng = Rng::from_env();
    let model = |name| Model {
        name,
        rng: Rng::new(rng.next_u64()),
        counter: 0,
        list: VecDeque::new(),
        stream_len: 0,
    };
    let mut models: Vec<_> = (0..CLIENTS).map(model).collect();
    for round in 0..count {
        let leader = fleet.leader();
        let survivors: Vec<_> =
            fleet.followers(leader).iter().map(|index| fleet.members[*index].port).collect();
        let steps: [AtomicU64; CLIENTS] = Default::default();
        let is_stopped = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let start = |model: &'_ mut Model| {
                let mut redis = Redis::connect(survivors[model.name % 2]).unwrap();
                while !is_stopped.load(Ordering::Relaxed) {
                    model.step(&mut redis);
                    steps[model.name].fetch_add(1, Ordering::Relaxed);
                }
            };
            let clients: Vec<_> = models.iter_mut().map(|model| scope.spawn(move || start(model))).collect();
            let _stop = StopOnDrop(&is_stopped);
            let await_progress = || {
                let before = steps.each_ref().map(|steps| steps.load(Ordering::Relaxed));
                wait_until("every client makes progress", || {
                    assert!(!clients.iter().any(|client| client.is_finished()), "failed in round {round}");
                    let mut steps = steps.iter().zip(before);
                    steps.all(|(steps, before)| steps.load(Ordering::Relaxed) > before + 2).then_some(())
                });
            };
            await_progress();
            sleep_ms(rng.below(100));
            let node = &mut fleet.members[leader];
            match round % 3 {
                0 => node.kill(),
                1 => node.signal(Signal::STOP),
                _ => node.stop(),
            }
            await_progress();
            if round % 3 == 1 {
                node.signal(Signal::CONT)
            } else {
                node.restart()
            }
            await_progress();
        });
        fleet.wait_for_voters(3);
        fleet.wait_for_catch_up();
        fleet.wait_for_writes(&fleet.ports());
    }
}

#[test]
#[ignore = "make test-all"]
fn clients_notice_only_a_pause() {
    // An election can take longer than the default while other tests are running.
    fail_leaders(3, &["--command-timeout", "30s"]);
}

#[test]
#[ignore = "make qualify SUITES=failovers"]
fn clients_notice_only_a_pause_in_100_failovers() {
    fail_leaders(100, &[]);
}
