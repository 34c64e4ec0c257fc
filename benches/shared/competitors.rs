//! The servers that catstore is compared with, both configured for durable writes: Redis with `appendfsync
//! always`, and etcd with its defaults.

use super::Result;
use super::cluster::ExternalServer;
use super::common::{free_port, wait_until};
use super::dataset::Dataset;
use super::wrk::{Sample, Script};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Pipeline depth for loading keys into Redis.
const PIPELINE_DEPTH: usize = 1000;
/// Operations per etcd transaction. etcd allows at most 128 operations and 1.5 MiB.
const TRANSACTION_OPS: usize = 100;
const TRANSACTION_BYTES: usize = 1 << 20;
/// Size of the calibration run that estimates Redis's throughput: requests per connection, and total limit.
const CALIBRATION_REQUESTS: (usize, usize) = (100, 10_000);

/// A Redis server.
pub struct Redis {
    server: ExternalServer,
    data: Dataset,
}

impl Redis {
    /// Starts Redis and loads the key range that redis-benchmark uses.
    pub fn start(dir: &Path, data: &Dataset) -> Result<Redis> {
        let (dir, port) = (dir.join("redis"), free_port());
        fs::create_dir_all(&dir)?;
        let options = [
            format!("--port {port}"),
            "--bind 127.0.0.1".into(),
            format!("--dir {}", dir.display()),
            "--appendonly yes".into(),
            "--appendfsync always".into(),
        ];
        let args: Vec<String> = options
            .iter()
            .flat_map(|option| option.split(' ').map(str::to_owned))
            .chain(["--save".into(), String::new()])
            .collect();
        let server = ExternalServer::start("redis-server", port, &args, &dir)?;
        let mut stream = TcpStream::connect(server.address())?;
        let numbers: Vec<usize> = (0..data.keys).collect();
        let (size, value) = (data.size, "v".repeat(data.size));
        for batch in numbers.chunks(PIPELINE_DEPTH) {
            let sets: String = batch
                .iter()
                .map(|number| format!("*3\r\n$3\r\nSET\r\n$16\r\nkey:{number:012}\r\n${size}\r\n{value}\r\n"))
                .collect();
            stream.write_all(sets.as_bytes())?;
            let mut replies = vec![0; batch.len() * "+OK\r\n".len()];
            stream.read_exact(&mut replies)?;
            if replies != "+OK\r\n".repeat(batch.len()).as_bytes() {
                return Err(
                    format!("cannot load a key into Redis: {}", String::from_utf8_lossy(&replies)).into()
                );
            }
        }
        Ok(Redis { server, data: *data })
    }

    /// Runs the `get` or `set` test on random keys for roughly `seconds`, without pipelining.
    pub fn run(&self, test: &str, connections: usize, seconds: u64) -> Result<Sample> {
        let min_requests = (connections * CALIBRATION_REQUESTS.0).min(CALIBRATION_REQUESTS.1);
        let calibration = self.benchmark(test, connections, min_requests)?;
        self.benchmark(
            test,
            connections,
            ((calibration.per_second * seconds as f64) as usize).max(min_requests),
        )
    }

    fn benchmark(&self, test: &str, connections: usize, requests: usize) -> Result<Sample> {
        let output = Command::new("redis-benchmark")
            .args(["-h", "127.0.0.1", "-p", &self.server.port.to_string(), "--csv", "-t", test])
            .args(["-c", &connections.to_string(), "-d", &self.data.size.to_string()])
            .args(["-r", &self.data.keys.to_string(), "-n", &requests.to_string()])
            .output()
            .map_err(|error| format!("cannot run redis-benchmark: {error}; run `scripts/setup bench`"))?;
        let text = String::from_utf8_lossy(&output.stdout);
        // Columns: test, requests per second, mean, min, p50, p95, p99, max.
        let row = text.lines().find(|line| line.to_lowercase().starts_with(&format!("\"{test}\"")));
        let cells: Vec<f64> = row
            .into_iter()
            .flat_map(|row| row.split(',').skip(1))
            .filter_map(|cell| cell.trim_matches('"').parse().ok())
            .collect();
        match (output.status.success(), &cells[..]) {
            (true, [per_second, _, _, _, _, p99, _]) => Ok(Sample { per_second: *per_second, p99: *p99 }),
            _ => Err(format!("unexpected redis-benchmark output: {text}").into()),
        }
    }

    pub fn stop(self) -> Result<()> {
        self.server.stop()
    }
}

/// An etcd server.
pub struct Etcd {
    server: ExternalServer,
    get: Script,
    put: Script,
}

impl Etcd {
    /// Starts etcd, loads the keys, and restarts it, which gives its best read performance.
    pub fn start(dir: &Path, data: &Dataset) -> Result<Etcd> {
        let dir = dir.join("etcd");
        fs::create_dir_all(&dir)?;
        let (port, peer_port) = (free_port(), free_port());
        let server = start_etcd(&dir, port, peer_port)?;
        let value = BASE64.encode("v".repeat(data.size));
        let numbers: Vec<usize> = (0..data.keys).collect();
        for batch in numbers.chunks((TRANSACTION_BYTES / data.size.max(1)).clamp(1, TRANSACTION_OPS)) {
            let puts: Vec<serde_json::Value> = batch
                .iter()
                .map(|number| {
                    let key = BASE64.encode(data.key(*number));
                    serde_json::json!({ "requestPut": { "key": key, "value": value } })
                })
                .collect();
            let body = serde_json::to_vec(&serde_json::json!({ "success": puts }))?;
            ureq::post(format!("http://{}/v3/kv/txn", server.address()))
                .send(&body[..])?
                .body_mut()
                .read_to_vec()?;
        }
        server.stop()?;
        let server = start_etcd(&dir, port, peer_port)?;
        let keys = || (0..data.keys).map(|number| data.key(number));
        let get = Script::post(&dir, "/v3/kv/range", keys(), "")?;
        let put = Script::post(&dir, "/v3/kv/put", keys(), &format!(",\"value\":\"{value}\""))?;
        Ok(Etcd { server, get, put })
    }

    pub fn address(&self) -> String {
        self.server.address()
    }

    pub fn port(&self) -> u16 {
        self.server.port
    }

    pub fn pid(&self) -> u32 {
        self.server.pid()
    }

    /// Returns the script for linearizable reads of random keys.
    pub fn get(&self) -> &Script {
        &self.get
    }

    /// Returns the script for puts of random keys.
    pub fn put(&self) -> &Script {
        &self.put
    }

    pub fn stop(self) -> Result<()> {
        self.server.stop()
    }
}

fn start_etcd(dir: &Path, port: u16, peer_port: u16) -> Result<ExternalServer> {
    let data: PathBuf = dir.join("data");
    let options = [
        "--name=one".to_owned(),
        format!("--data-dir={}", data.display()),
        format!("--listen-client-urls=http://127.0.0.1:{port}"),
        format!("--advertise-client-urls=http://127.0.0.1:{port}"),
        format!("--listen-peer-urls=http://127.0.0.1:{peer_port}"),
        format!("--initial-advertise-peer-urls=http://127.0.0.1:{peer_port}"),
        format!("--initial-cluster=one=http://127.0.0.1:{peer_port}"),
        // Large values would fill the default quota of 2 GiB within minutes.
        "--quota-backend-bytes=8589934592".to_owned(),
        "--log-level=error".to_owned(),
    ];
    let server = ExternalServer::start("etcd", port, &options, dir)?;
    let url = format!("http://{}/health", server.address());
    wait_until("etcd is healthy", || ureq::get(&url).call().ok());
    Ok(server)
}

/// Returns the versions of Redis, etcd and wrk.
pub fn versions() -> String {
    let version_line = |program: &str| {
        let output = Command::new(program).arg("--version").output();
        let text = output.map_or_else(|_| Vec::new(), |output| [output.stdout, output.stderr].concat());
        String::from_utf8_lossy(&text).lines().next().unwrap_or("?").to_owned()
    };
    let field =
        |line: String, index: usize| line.split_whitespace().nth(index).unwrap_or("?").replace("v=", "");
    let [redis, etcd, wrk] = [("redis-server", 2), ("etcd", 2), ("wrk", 1)]
        .map(|(program, index)| field(version_line(program), index));
    format!("redis {redis}, etcd {etcd}, wrk {wrk}")
}
