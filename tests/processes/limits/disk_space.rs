//! Randomized test: one token tries every way to store or to pin data. The disk stays within the bounds of
//! docs/operations/limits.md, and a neighbor gets no error.
//!
//! `CATSTORE_TEST_SEED` reproduces the choices.

use catstore_harness::http_client::{connect, encode_request};
use catstore_harness::redis_client::{Redis, Value, encode_command};
use catstore_harness::tmpfs::{Tmpfs, free_bytes};
use catstore_harness::{Cluster, Rng, Session, TestEnv, free_port, sleep_ms, wait_until};
use std::io::Write as _;
use std::net::TcpStream;
use std::thread;

const MIB: usize = 1 << 20;
const DISK_BYTES: usize = 900 * MIB;
const RESERVE_BYTES: usize = 128 * MIB;
/// The size limit of each database.
const LIMIT_BYTES: usize = 24 * MIB;
/// The budget for the receipts of a database with that limit.
const RECEIPT_BYTES: usize = 32 * MIB;
const NEIGHBOR_VALUE_BYTES: usize = MIB / 2;

/// The client that tries to fill the disk. Any of its requests may fail.
struct Hog {
    rng: Rng,
    token: String,
    /// The leader, and a server that forwards and therefore asks for receipts.
    ports: [u16; 2],
    /// The connections that it keeps open without reading them.
    stalled: Vec<TcpStream>,
}

const WAYS: &[fn(&mut Hog)] = &[
    Hog::store_values,
    Hog::store_bookkeeping,
    Hog::replace_large_values,
    Hog::start_uploads,
    Hog::use_request_ids,
    Hog::leave_a_receipt,
    Hog::stall_a_reply,
    Hog::stall_an_http_response,
    Hog::flush,
];

impl Hog {
    fn port(&mut self) -> u16 {
        self.ports[self.rng.below(2) as usize]
    }

    fn name(&mut self) -> String {
        format!("key{}", self.rng.below(1000))
    }

    fn redis(&mut self) -> Redis {
        login(self.port(), &self.token)
    }

    fn put(&mut self, path: &str, header: (&str, &str), body: &[u8]) {
        let bearer = format!("Bearer {}", self.token);
        drop(Session::new(self.port()).send("PUT", path, &[("Authorization", &bearer), header], Some(body)));
    }

    fn store_values(&mut self) {
        let name = self.name();
        let value = "v".repeat(10_000);
        let mut redis = self.redis();
        redis.pipeline(&vec![format!("RPUSH rows {value}"); 300]);
        redis.pipeline(&[format!("COPY rows {name}"), format!("SETRANGE sparse{name} 400000000 x")]);
    }

    /// Stores data in the places that are not values.
    fn store_bookkeeping(&mut self) {
        let long = format!("{}{}", self.name(), "n".repeat(3000));
        let mut commands = Vec::new();
        for number in 0..50 {
            commands.push(format!("SET {long}{number} 1 EX 3600"));
            commands.push(format!("XGROUP CREATE stream {long}{number} 0 MKSTREAM"));
            commands.push(format!("XGROUP CREATECONSUMER stream {long}0 {long}{number}"));
            commands.push(format!("HSETEX fields EX 3600 FIELDS 1 {long}{number} 1"));
        }
        let mut redis = self.redis();
        redis.pipeline(&commands);
        let name = self.name();
        let library = format!(
            "#!lua name={name}\n--{}\nredis.register_function('{name}', function() end)",
            long.repeat(60)
        );
        redis.call(&["FUNCTION", "LOAD", &library]);
        self.put(&format!("/kv/{name}"), ("Content-Type", &"t".repeat(255)), b"");
    }

    fn replace_large_values(&mut self) {
        let mut redis = self.redis();
        for _ in 0..4 {
            redis.call(&["SET", "large", &"v".repeat(8 * MIB)]);
            self.stall(&encode_command(&["GET", "large"]));
        }
    }

    fn start_uploads(&mut self) {
        let name = self.name();
        for part in 0..3 {
            self.put(&format!("/kv/{name}?upload=1&part={part}"), ("Accept", "*/*"), &[7; MIB / 4]);
        }
    }

    fn use_request_ids(&mut self) {
        for _ in 0..50 {
            let id = self.rng.next_u64().to_string();
            self.put("/kv/once", ("Catstore-Request-Id", &id), b"1");
        }
    }

    /// A blocked command keeps the router from reusing the session, which would replace its receipt.
    fn leave_a_receipt(&mut self) {
        let script = "redis.call('del', 'n') redis.pcall('incr', 'n') return string.rep('x', 12e6)";
        login(self.ports[1], &self.token).call(&["EVAL", script, "0"]);
        let mut blocked = login(self.ports[1], &self.token);
        blocked.send(&encode_command(&["BLPOP", "nothing", "0"])).unwrap();
        self.stalled.push(blocked.0.into_inner());
    }

    fn stall(&mut self, request: &[u8]) {
        let mut redis = self.redis();
        redis.send(request).unwrap();
        self.stalled.push(redis.0.into_inner());
    }

    fn stall_a_reply(&mut self) {
        let requests = ["LRANGE rows 0 -1\r\n", "REPLCONF rdb-only 1\r\nSYNC\r\n", "HGETALL fields\r\n"];
        let request = requests[self.rng.below(3) as usize];
        self.stall(request.as_bytes());
    }

    fn stall_an_http_response(&mut self) {
        let path = ["/kv/large", "/watch?initial=true&values=true"][self.rng.below(2) as usize];
        let bearer = format!("Bearer {}", self.token);
        let port = self.port();
        let mut stream = connect(port).unwrap();
        stream.write_all(&encode_request(port, "GET", path, &[("Authorization", &bearer)], None)).unwrap();
        self.stalled.push(stream);
    }

    fn flush(&mut self) {
        drop(self.redis().query("FLUSHDB"));
    }
}

fn login(port: u16, token: &str) -> Redis {
    let mut redis = Redis::connect(port).unwrap();
    assert_eq!(redis.call(&["AUTH", token]), Value::ok());
    redis
}

fn create_database(cluster: &Cluster, name: &str) -> String {
    let created =
        cluster.run(&["database", "create", name, "--max-size", &format!("{LIMIT_BYTES}B"), "--json"]);
    created.assert_exit(0).json()["token"].as_str().unwrap().to_owned()
}

/// Overwrites more than fits on the disk, so that any snapshot that is held for good fills it.
fn work_as_neighbor(mut redis: Redis, disk: &Tmpfs) {
    let value = "v".repeat(NEIGHBOR_VALUE_BYTES);
    for round in 0..3 * DISK_BYTES / 2 / (10 * NEIGHBOR_VALUE_BYTES) {
        for key in 0..10 {
            assert_eq!(redis.call(&["SET", &key.to_string(), &value]), Value::ok(), "round {round}");
        }
        assert!(free_bytes(&disk.path) > RESERVE_BYTES / 2, "round {round}");
        // A disk in memory is faster than the checks of its free space.
        sleep_ms(50);
    }
}

#[test]
#[ignore = "make test-all"]
fn one_token_cannot_take_the_disk_from_a_neighbor() {
    let env = TestEnv::new();
    let Some(disk) = Tmpfs::mount(env.path("disk"), &format!("size={DISK_BYTES}")) else { return };
    let arguments = ["--reserve", &RESERVE_BYTES.to_string(), "--watch-history", "5s"];
    let server = env.node_spec("server", free_port(), &arguments).data(&disk.path.join("server")).spawn();
    let cluster = Cluster::of(server, env);
    let ports = [cluster.server.port, cluster.gateway().port];
    let mut hog =
        Hog { rng: Rng::from_env(), token: create_database(&cluster, "hog"), ports, stalled: Vec::new() };
    let neighbor = login(ports[0], &create_database(&cluster, "neighbor"));

    thread::scope(|scope| {
        let neighbor = scope.spawn(|| work_as_neighbor(neighbor, &disk));
        while !neighbor.is_finished() {
            let way = WAYS[hog.rng.below(WAYS.len() as u64) as usize];
            way(&mut hog);
        }
    });

    // The blocked commands stay, and so do their receipts.
    hog.stalled.retain(|stream| stream.peer_addr().is_ok_and(|peer| peer.port() == ports[1]));
    wait_until("the disk is within the documented bound", || {
        let used_bytes = DISK_BYTES - free_bytes(&disk.path);
        (used_bytes <= 2 * (2 * LIMIT_BYTES + RECEIPT_BYTES) + 128 * MIB).then_some(())
    });
}
