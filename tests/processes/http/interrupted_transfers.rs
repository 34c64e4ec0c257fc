//! However an upload or a download ends, the sizes stay right, and whatever remains is listed and can be aborted.

use catstore_client::tls::CaBundle;
use catstore_harness::http_client::{connect, encode_request, read_reply};
use catstore_harness::redis_client::{Redis, Value, encode_command};
use catstore_harness::{Cluster, CmdOutput, Node, Rng, StopOnDrop, TestEnv, sleep_ms, wait_until};
use rustls::{ClientConnection, StreamOwned};
use std::fs;
use std::io::{BufReader, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const MIB: usize = 1 << 20;
const TLS_ARGS: [&str; 6] = ["--tls-cert", "cat.pem", "--tls-key", "cat.key", "--ca", "catstore-ca.pem"];

trait Stream: Read + Write {}

impl<T: Read + Write> Stream for T {}

/// A connection with or without TLS.
struct Connection {
    stream: Box<dyn Stream>,
    socket: TcpStream,
}

/// Three servers with the database `files`.
struct Store {
    servers: Vec<Node>,
    token: String,
    authorities: Option<Arc<CaBundle>>,
    env: TestEnv,
}

impl Store {
    fn start(has_tls: bool) -> Store {
        let env = TestEnv::new();
        env.run(&["token", "tls", "cat"]).assert_exit(0);
        let tls_args: &[&str] = if has_tls { &TLS_ARGS } else { &[] };
        let servers = env.servers(3, &[tls_args, &["--token-file", "catstore-token"]].concat());
        let authorities = has_tls.then(|| CaBundle::open(&env.path("cwd/catstore-ca.pem")).unwrap());
        let mut store = Store { servers, token: String::new(), authorities, env };
        let created = store.run(&["database", "create", "files", "--max-size", "1GiB", "--json"]).json();
        store.token = created["token"].as_str().unwrap().to_owned();
        store
    }

    /// Runs a subcommand as an admin, until it succeeds.
    fn run(&self, args: &[&str]) -> CmdOutput {
        let tls_args = if self.authorities.is_some() { &TLS_ARGS[4..] } else { &[] };
        let args = [args, tls_args, &["--token-file", "catstore-token"]].concat();
        wait_until(&format!("{args:?} succeeds"), || {
            let output = self.env.run_at(&self.servers[0], &args);
            assert!(output.code == 0 || output.code == 3, "{}", output.stderr);
            (output.code == 0).then_some(output)
        })
    }

    fn connect(&self, server: usize) -> Connection {
        let socket = connect(self.servers[server].port).unwrap();
        let plain = socket.try_clone().unwrap();
        let Some(authorities) = &self.authorities else {
            return Connection { stream: Box::new(plain), socket };
        };
        let tls = ClientConnection::new(authorities.client_config(), "cat".try_into().unwrap()).unwrap();
        Connection { stream: Box::new(StreamOwned::new(tls, plain)), socket }
    }

    fn request(&self, method: &str, path: &str, headers: &[(&str, &str)], body: Option<&[u8]>) -> Vec<u8> {
        let bearer = format!("Bearer {}", self.token);
        encode_request(0, method, path, &[headers, &[("Authorization", &bearer)]].concat(), body)
    }

    /// Returns the bytes of one way to transfer the value of a key.
    fn random_transfer(&self, rng: &mut Rng) -> Vec<u8> {
        let key = format!("file{}", rng.below(3));
        let path = format!("/kv/{key}");
        let value = vec![rng.below(256) as u8; 2 * MIB + rng.below(18 * MIB as u64) as usize];
        match rng.below(8) {
            0 => self.request("PUT", &path, &[], Some(&value)),
            1 => self.request("PUT", &path, &[("If-None-Match", "*")], Some(&value)),
            2 => self.request("PUT", "/kv/once", &[("Catstore-Request-Id", "same")], Some(&[7; 3 * MIB])),
            3 => {
                let body = [format!("{:x}\r\n", value.len()).as_bytes(), &value, b"\r\n0\r\n\r\n"].concat();
                self.request("PUT", &path, &[("Transfer-Encoding", "chunked")], Some(&body))
            }
            4 => {
                let part = format!("{path}?upload={}&part={}", rng.below(2), rng.below(3));
                self.request("PUT", &part, &[], Some(&[7; MIB]))
            }
            5 => {
                let set = encode_command(&[b"SET", key.as_bytes(), &value]);
                [encode_command(&["AUTH", &self.token]), set].concat()
            }
            _ => self.request("GET", &path, &[], None),
        }
    }

    /// Starts a transfer, and ends it somewhere. Returns the connection if it merely stalls.
    fn interrupt(&mut self, rng: &mut Rng, may_crash: bool) -> Option<Connection> {
        let server = rng.below(3) as usize;
        let bytes = self.random_transfer(rng);
        let is_complete = bytes.starts_with(b"GET") || rng.below(2) == 0;
        let length = if is_complete { bytes.len() } else { rng.below(bytes.len() as u64) as usize };
        let mut connection = self.connect(server);
        let is_sent =
            connection.stream.write_all(&bytes[..length]).and_then(|()| connection.stream.flush()).is_ok();
        if is_sent && is_complete && rng.below(2) == 0 {
            let _ = connection.stream.read(&mut [0; 1000]);
        }
        sleep_ms(rng.below(30));
        match rng.below(10) {
            0..4 => {
                rustix::net::sockopt::set_socket_linger(&connection.socket, Some(Duration::ZERO)).unwrap()
            }
            4 => return connection.socket.shutdown(Shutdown::Write).ok().map(|()| connection),
            5 => return Some(connection),
            6 if may_crash => {
                self.servers[server].kill_and_restart();
                self.run(&["put", "after-the-crash", "1"]);
            }
            _ => {}
        }
        None
    }

    fn uploads(&self) -> Vec<serde_json::Value> {
        self.run(&["uploads", "--db", "files", "--json"]).json()["largest"].as_array().unwrap().clone()
    }

    /// Returns the size of the database according to its counters.
    fn size(&self) -> u64 {
        let list = self.run(&["database", "list", "--json"]).json();
        let is_files = |database: &&serde_json::Value| database["settings"]["name"] == "files";
        list["databases"].as_array().unwrap().iter().find(is_files).unwrap()["bytes"].as_u64().unwrap()
    }

    /// Returns the size of its keys and uploads.
    fn recount(&self) -> u64 {
        let usage = self.run(&["du", "--db", "files", "--json"]).json();
        usage["bytes"].as_u64().unwrap() + usage["upload_bytes"].as_u64().unwrap()
    }
}

#[test]
#[ignore = "make test-all"]
fn interrupted_transfers_leave_only_what_is_listed() {
    let _turn = catstore_harness::heavy_test();
    let mut rng = Rng::from_env();
    for has_tls in [false, true] {
        let mut store = Store::start(has_tls);

        // Unless a server crashes, only what a client can resume remains. A stalled request times out.
        let stalled: Vec<Connection> = (0..50).filter_map(|_| store.interrupt(&mut rng, false)).collect();
        wait_until("the uploads of the requests are gone", || {
            store.uploads().iter().all(|upload| upload["is_resumable"] == true).then_some(())
        });
        drop(stalled);
        for _ in 0..25 {
            store.interrupt(&mut rng, true);
        }
        wait_until("the size equals a recount", || (store.size() == store.recount()).then_some(()));

        // Everything can be removed.
        store.run(&["delete", "--db", "files", "--prefix", "file", "--yes"]);
        store.run(&["delete", "--db", "files", "--prefix", "once", "--yes"]);
        let is_resumable = |upload: &&serde_json::Value| upload["is_resumable"] == true;
        if let Some(upload) = store.uploads().iter().find(is_resumable) {
            store.run(&["uploads", "--db", "files", "--abort", upload["id"].as_str().unwrap()]);
            assert!(store.uploads().iter().all(|other| other["id"] != upload["id"]));
        }
        store.run(&["uploads", "--db", "files", "--abort", "all"]);
        assert_eq!((store.uploads().len(), store.size()), (0, store.recount()));
        store.run(&["verify"]);
    }
}

#[test]
#[ignore = "make test-all"]
fn flush_fails_no_large_write_that_can_be_repeated() {
    let cluster = Cluster::start();
    let value = Rng::from_env().bytes(30 * MIB);
    fs::write(cluster.env.path("cwd/film"), &value).unwrap();
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    for writes_file in [false, true] {
        let is_done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let _stop = StopOnDrop(&is_done);
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) && cluster.server.get("/uploads").json()["count"] == 0
                {
                    sleep_ms(1);
                }
                cluster
                    .server
                    .request("POST", "/command", &[], Some(br#"{"args":["FLUSHDB"]}"#))
                    .assert_status(200);
            });
            if writes_file {
                cluster.run(&["put-file", "film", "film"]).assert_exit(0);
            } else {
                assert_eq!(redis.call(&[&b"SET"[..], b"film", &value]), Value::ok());
            }
        });
        wait_until("no upload remains", || {
            (cluster.server.get("/uploads").json()["count"] == 0).then_some(())
        });
    }
}

#[test]
#[ignore = "make test-all"]
fn download_survives_a_pause_that_would_end_another_connection() {
    let cluster = Cluster::start();
    let value = Rng::from_env().bytes(20 * MIB);
    cluster.server.put("film", &value);
    let mut socket = connect(cluster.server.port).unwrap();
    socket.write_all(&encode_request(cluster.server.port, "GET", "/kv/film", &[], None)).unwrap();
    sleep_ms(40_000);
    assert!(read_reply(&mut BufReader::new(socket), false).unwrap().body == value);
}
