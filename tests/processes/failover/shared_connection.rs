//! Clients stream dependent commands on one connection without waiting for replies, so that several batches
//! are in flight. Every reply and the final state must be those of Redis, whatever happens to the leaders
//! meanwhile.
//!
//! A *stream* is one connection with keys of its own. If it ends early, because its server was killed or
//! because it closed its sending side, a prefix of its commands must have taken effect.

use catstore_harness::fleet::{Fleet, Links};
use catstore_harness::moves::move_database;
use catstore_harness::net::LinkState;
use catstore_harness::redis_client::{Redis, Value, encode_command, start_redis_server};
use catstore_harness::slow_faults::{pause, set_sync_delay, with_slowable_disk};
use catstore_harness::test_env::found_cluster;
use catstore_harness::{ChildGuard, Node, Rng, StopOnDrop, has_program, heavy_test, sleep_ms, wait_until};
use rustix::process::Signal;
use std::fs;
use std::net::{Shutdown, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, Ordering::Relaxed};
use std::thread::JoinHandle;
use std::time::Duration;

const CLIENTS: u64 = 3;
/// The second of these databases moves between the groups.
const DATABASES: [&str; 2] = ["1", "2"];
const NEIGHBOR_DATABASE: &str = "3";
const SCRIPT: &str = "redis.call('APPEND', KEYS[2], 's') return redis.call('INCR', KEYS[1])";
/// Runs for `ARGV[1]` seconds. Redis 7.0 has no `os`, and skips that part.
const SLOW_SCRIPT: &str = "pcall(function() local start = os.clock() \
    while os.clock() - start < tonumber(ARGV[1]) do end end) return redis.call('INCR', KEYS[1])";

type Command = Vec<String>;

fn command(words: &[&str]) -> Command {
    words.iter().map(|word| (*word).to_owned()).collect()
}

/// One connection to catstore, and what it has sent.
struct Stream {
    socket: TcpStream,
    /// Collects the replies until the connection ends, or until the reply to `ECHO end`.
    reader: JoinHandle<Vec<Value>>,
    sent: Vec<Command>,
    /// A counter, a string that grows, a list, and a string that is replaced.
    keys: [String; 4],
    digest: String,
    rng: Rng,
}

impl Stream {
    fn open(port: u16, mut rng: Rng) -> Option<Stream> {
        let mut redis = Redis::connect(port).ok()?;
        redis.0.get_ref().set_read_timeout(Some(Duration::from_secs(120))).unwrap();
        redis.send(&encode_command(&["SCRIPT", "LOAD", SCRIPT])).ok()?;
        let Value::Bulk(digest) = redis.read().ok()? else { return None };
        let socket = redis.0.get_ref().try_clone().unwrap();
        let reader = std::thread::spawn(move || {
            let mut replies = Vec::new();
            while replies.last() != Some(&Value::Bulk(b"end".into()))
                && let Ok(reply) = redis.read()
            {
                replies.push(reply);
            }
            replies
        });
        let name = rng.next_u64();
        let keys = ["counter", "text", "list", "value"].map(|kind| format!("{name}:{kind}"));
        let digest = String::from_utf8(digest).unwrap();
        let mut stream = Stream { socket, reader, sent: Vec::new(), keys, digest, rng };
        stream.send(vec![command(&["SELECT", DATABASES[0]])]);
        Some(stream)
    }

    /// Sends `commands` in one write. If the connection has ended, the missing replies show that.
    fn send(&mut self, commands: Vec<Command>) {
        let bytes: Vec<u8> = commands.iter().flat_map(|command| encode_command(command)).collect();
        let _ = std::io::Write::write_all(&mut self.socket, &bytes);
        self.sent.extend(commands);
    }

    /// Returns a command whose reply or effect depends on the earlier ones.
    fn simple_command(&mut self) -> Command {
        let [counter, text, list, value] = &self.keys;
        let number = self.rng.below(1000).to_string();
        match self.rng.below(12) {
            0 | 1 => command(&["INCR", counter]),
            2 | 3 => command(&["GET", counter]),
            4 => command(&["APPEND", text, &number]),
            5 => command(&["STRLEN", text]),
            6 => command(&["RPUSH", list, &number]),
            7 => command(&["LPOP", list]),
            8 => command(&["LRANGE", list, "0", "-1"]),
            9 => command(&["SET", value, &number]),
            10 => command(&["GET", value]),
            _ => command(&["EVALSHA", &self.digest, "2", counter, text]),
        }
    }

    /// Mostly returns one simple command. The others go to another lane of the queue, or end the overlap.
    fn random_commands(&mut self) -> Vec<Command> {
        let [counter, text, list, value] = self.keys.clone();
        let number = self.rng.next_u64();
        match self.rng.below(1000) {
            0 => vec![command(&["EVAL", SLOW_SCRIPT, "1", &counter, "0.12"])],
            1..4 => vec![command(&["EVAL", SLOW_SCRIPT, "1", &counter, "0.02"])],
            4..8 => vec![command(&["EVAL", &format!("{SCRIPT} -- {number}"), "2", &counter, &text])],
            8..16 => vec![command(&["SET", &value, &number.to_string().repeat(5000)])],
            16..24 => vec![command(&["RPUSH", &list, "pushed"]), command(&["BLPOP", &list, "0"])],
            24..32 => vec![command(&["PUBLISH", "news", "hello"])],
            32..45 => vec![command(&["SELECT", DATABASES[number as usize % 2]])],
            45..60 => vec![command(&["PING"])],
            60..120 => {
                let queued = [self.simple_command(), self.simple_command()];
                [&[command(&["MULTI"])], &queued[..], &[command(&["EXEC"])]].concat()
            }
            _ => vec![self.simple_command()],
        }
    }

    /// Sends `count` packets at intervals that are shorter than a commit.
    fn send_random_packets(&mut self, count: u64) {
        for _ in 0..count {
            let length = 1 + self.rng.below(4);
            let commands = (0..length).flat_map(|_| self.random_commands()).collect();
            self.send(commands);
            std::thread::sleep(Duration::from_micros(self.rng.below(4000)));
        }
    }

    /// Ends the stream, and compares it with the Redis on `redis_port`. Returns whether every command got its reply.
    fn finish(mut self, half_close: bool, redis_port: u16, survivor_port: u16) -> bool {
        self.send(vec![command(&["ECHO", "end"])]);
        if half_close {
            let _ = self.socket.shutdown(Shutdown::Write);
        }
        let replies = self.reader.join().unwrap();
        let mut redis = Redis::connect(redis_port).unwrap();
        redis.call(&["SCRIPT", "LOAD", SCRIPT]);
        for (index, reply) in replies.iter().enumerate() {
            let expected = redis.call(&self.sent[index]);
            let recent = self.sent[index.saturating_sub(5)..=index].iter();
            let recent: Vec<_> = recent.map(|command| format!("{:.80}", command.join(" "))).collect();
            assert!(
                *reply == expected,
                "{:.200}, not {:.200}, after {recent:#?}",
                reply.text(),
                expected.text()
            );
        }

        // The commands without a reply may have taken effect, but each database must have seen a prefix of them.
        let mut unexplained =
            DATABASES.map(|database| (database, state(survivor_port, database, &self.keys))).to_vec();
        let mut unanswered = self.sent[replies.len()..].iter();
        loop {
            unexplained.retain(|(database, actual)| *actual != state(redis_port, database, &self.keys));
            if unexplained.is_empty() {
                return replies.len() == self.sent.len();
            }
            let Some(next) = unanswered.next() else {
                panic!("no prefix gives {:.1000}", format!("{unexplained:?}"))
            };
            redis.call(next);
        }
    }
}

/// Reads the keys of a stream in one transaction.
fn state(port: u16, database: &str, [counter, text, list, value]: &[String; 4]) -> String {
    let mut redis = Redis::connect(port).unwrap();
    assert_eq!(redis.call(&["SELECT", database]), Value::ok());
    redis.transaction(&[format!("MGET {counter} {text} {value}"), format!("LRANGE {list} 0 -1")]).text()
}

/// Three servers whose commits take a few milliseconds, a second group that never fails, and Redis.
struct Rig {
    _redis: ChildGuard,
    redis_port: u16,
    outsiders: [Node; 3],
    fleet: Fleet,
    rng: Rng,
}

impl Rig {
    fn start() -> Rig {
        // An election can take longer than the default while other tests are running.
        let options = ["--command-timeout", "60s"];
        let mut fleet = Fleet::empty(Links::Proxied);
        let flag = fleet.env.path("hung-read");
        let spec = |_| {
            let spec = with_slowable_disk(&fleet.env, fleet.spec("server", &options));
            spec.env("HUNG_READ_FLAG", flag.to_str().unwrap())
        };
        fleet.members = found_cluster((0..3).map(spec).collect());
        fleet.wait_for_voters(3);
        fleet.members[0].stop_rebalancing();
        fleet.members.iter().for_each(|member| set_sync_delay(member, 4));
        let second_group = [&["--group", "second"], &options[..]].concat();
        let outsiders = std::array::from_fn(|_| fleet.env.join(&fleet.members[0], &second_group));
        let (_redis, redis_port) = start_redis_server(&fleet.env, "redis-server", &[]);
        Rig { _redis, redis_port, outsiders, fleet, rng: Rng::from_env() }
    }

    fn set_link(&self, left: usize, right: usize, state: LinkState) {
        let net = self.fleet.net.as_ref().unwrap();
        net.set(self.fleet.members[left].port, self.fleet.members[right].port, state);
        net.set(self.fleet.members[right].port, self.fleet.members[left].port, state);
    }

    /// Returns the leader according to member `index`.
    fn leader_seen_by(&self, index: usize) -> Option<usize> {
        Some(self.fleet.worker_status(index)?["leader"].as_u64()? as usize)
    }

    /// Runs the clients and a busy neighbor, while leaders are killed and paused, and a database moves.
    fn stream_through_faults(&mut self) {
        let Rig { fleet, outsiders: [outsider, ..], redis_port, rng, .. } = self;
        let redis_port = *redis_port;
        let outsider_port = outsider.port;
        let ports = fleet.member_ports();
        let leader_port = &AtomicU16::new(ports[fleet.leader()]);
        // The count of a server is odd while it is down.
        let kills: &[AtomicU64; 3] = &Default::default();
        let completed = &AtomicU64::new(0);
        let is_stopped = &AtomicBool::new(false);
        std::thread::scope(|scope| {
            let _stop = StopOnDrop(is_stopped);
            let mut threads = vec![scope.spawn(move || run_neighbor(outsider_port, is_stopped))];
            for _ in 0..CLIENTS {
                let mut rng = Rng::new(rng.next_u64());
                let ports = ports.clone();
                threads.push(scope.spawn(move || {
                    while !is_stopped.load(Relaxed) {
                        let port = if rng.below(4) > 0 {
                            leader_port.load(Relaxed)
                        } else {
                            ports[rng.below(3) as usize]
                        };
                        let kills = &kills[ports.iter().position(|other| *other == port).unwrap()];
                        let kills_before = kills.load(Relaxed);
                        let Some(mut stream) = Stream::open(port, Rng::new(rng.next_u64())) else {
                            sleep_ms(50);
                            continue;
                        };
                        stream.send_random_packets(1 + rng.below(300));
                        let half_close = rng.below(5) == 0;
                        let is_complete = stream.finish(half_close, redis_port, outsider_port);
                        let was_killed = kills_before % 2 == 1 || kills.load(Relaxed) != kills_before;
                        assert!(is_complete || half_close || was_killed, "a surviving server has hung up");
                        completed.fetch_add(is_complete.into(), Relaxed);
                    }
                }));
            }

            for round in 0..6 {
                let target = completed.load(Relaxed) + CLIENTS;
                wait_until("more streams are complete", || {
                    assert!(
                        !threads.iter().any(|thread| thread.is_finished()),
                        "a client failed before round {round}"
                    );
                    (completed.load(Relaxed) >= target).then_some(())
                });
                sleep_ms(rng.below(200));
                let leader = fleet.leader();
                match round % 3 {
                    0 => pause(&fleet.members[leader], 3000),
                    1 => {
                        let group = if round == 1 { outsider.index() as u32 } else { 0 };
                        move_database(&fleet.env, &fleet.master_list(), &[outsider], 2, group);
                    }
                    _ => {
                        kills[leader].fetch_add(1, Relaxed);
                        fleet.members[leader].kill();
                        fleet.wait_for_writes(&[outsider_port]);
                        fleet.members[leader].restart();
                        fleet.wait_for_writes(&ports);
                        kills[leader].fetch_add(1, Relaxed);
                    }
                }
                leader_port.store(ports[fleet.leader()], Relaxed);
            }
        });
    }

    /// A batch is lost with its leader. That server leads again before the thread of the connection, which
    /// has stalled, submits the next batch. Only the term shows that its predecessor is gone.
    fn stream_through_a_second_term(&mut self) {
        let leader = self.fleet.wait_stable();
        let followers = self.fleet.followers(leader);
        let mut stream =
            Stream::open(self.fleet.members[leader].port, Rng::new(self.rng.next_u64())).unwrap();
        let [counter, text, ..] = stream.keys.clone();

        // The first batch reaches no follower. Its many arguments move the connection to a spare thread, so
        // that the server still accepts its peers while that thread is stalled.
        let large = [command(&["SREM", "missing"]), command(&["member"; 20_000])].concat();
        followers.iter().for_each(|follower| self.set_link(leader, *follower, LinkState::Stalled));
        let last_index = || self.fleet.worker_status(leader).and_then(|status| status["last_index"].as_u64());
        let before = last_index();
        stream.send(vec![large, command(&["INCR", &counter]), command(&["APPEND", &text, "first"])]);
        wait_until("the first batch is proposed", || (last_index() > before).then_some(()));
        let flag = self.fleet.env.path("hung-read");
        fs::write(&flag, "").unwrap();
        stream.send(vec![command(&["INCR", &counter]), command(&["ECHO", "hang-here"])]);

        // Another leader replaces that entry. It then commits one that only the former leader has, which
        // therefore wins.
        let successor = wait_until("a follower leads", || {
            followers.iter().copied().find(|index| self.leader_seen_by(*index) == Some(*index))
        });
        let third = followers[usize::from(successor == followers[0])];
        self.fleet.members[successor].put("term", "second");
        self.fleet.heal();
        sleep_ms(500);
        self.set_link(successor, third, LinkState::Stalled);
        self.fleet.members[successor].put("term", "third");
        self.fleet.members[successor].signal(Signal::STOP);
        wait_until("the former leader returns", || {
            (self.leader_seen_by(third) == Some(leader)).then_some(())
        });
        sleep_ms(500);

        fs::remove_file(flag).unwrap();
        self.fleet.members[successor].signal(Signal::CONT);
        self.fleet.heal();
        stream.send_random_packets(20);
        assert!(stream.finish(false, self.redis_port, self.outsiders[0].port));
    }
}

/// Writes often enough to keep a share of the leader's time, so that the streams have to wait for theirs.
fn run_neighbor(port: u16, is_stopped: &AtomicBool) {
    let mut redis = Redis::connect(port).unwrap();
    redis.call(&["SELECT", NEIGHBOR_DATABASE]);
    let mut count = 0;
    while !is_stopped.load(Relaxed) {
        count += 1;
        assert_eq!(redis.call(&["INCR", "neighbor"]), Value::Integer(count));
    }
}

#[test]
#[ignore = "make test-all"]
fn streamed_commands_keep_their_order_through_faults() {
    if !has_program("redis-server") {
        return;
    }
    let _heavy = heavy_test();
    let mut rig = Rig::start();
    rig.stream_through_a_second_term();
    rig.stream_through_faults();
}
