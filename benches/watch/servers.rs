//! Starts catstore and etcd, and loads the same keys into both. The servers are killed on drop.

use crate::{Result, VALUE_SIZE};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use catstore_harness::{ChildGuard, Node, Session, TestEnv, free_port, wait_until};
use serde_json::json;
use std::fs::File;
use std::path::Path;
use std::process::{Command, Stdio};

/// The number of keys loaded per request. etcd allows at most 128 operations in a transaction.
pub const BATCH: usize = 100;

/// Returns the key with the given index. Consecutive keys share a hash tag, so they can be loaded in batches.
pub fn key(number: usize) -> String {
    format!("{{{:05}}}-{number:08}", number / BATCH)
}

fn batches(keys: usize) -> impl Iterator<Item = impl Iterator<Item = String>> {
    (0..keys).step_by(BATCH).map(move |first| (first..keys.min(first + BATCH)).map(key))
}

/// A server with all keys, and one that only forwards.
pub struct Catstore {
    // Fields drop in order: the processes must exit before the environment's directory is removed.
    pub server: Node,
    pub gateway: Node,
    _env: TestEnv,
}

impl Catstore {
    pub fn start(dir: &Path, keys: usize) -> Catstore {
        let env = TestEnv::new();
        let server =
            env.node_spec("server", free_port(), &["--no-rebalance"]).data(&dir.join("server")).spawn();
        let gateway = env.join_new_group(&server, &[]);
        let (mut session, value) = (Session::new(server.port), "v".repeat(VALUE_SIZE));
        for batch in batches(keys) {
            let puts: Vec<_> = batch.map(|key| json!({"op": "put", "key": key, "value": value})).collect();
            session.batch(&puts).assert_status(200);
        }
        Catstore { server, gateway, _env: env }
    }
}

/// A single etcd member.
pub struct Etcd {
    child: ChildGuard,
    pub port: u16,
}

impl Etcd {
    pub fn start(dir: &Path, keys: usize) -> Result<Etcd> {
        let port = free_port();
        let [url, peer_url] = [port, free_port()].map(|port| format!("http://127.0.0.1:{port}"));
        let child = Command::new("etcd")
            .args(["--name", "one", "--initial-cluster", &format!("one={peer_url}")])
            .args(["--listen-client-urls", &url, "--advertise-client-urls", &url])
            .args(["--listen-peer-urls", &peer_url, "--initial-advertise-peer-urls", &peer_url])
            .arg("--data-dir")
            .arg(dir.join("etcd"))
            .stdout(Stdio::null())
            .stderr(File::create(dir.join("etcd.log"))?)
            .spawn()
            .map_err(|error| format!("cannot run etcd: {error}; run `scripts/setup bench-watch`"))?;
        let etcd = Etcd { child: ChildGuard(child), port };
        wait_until("etcd is healthy", || ureq::get(format!("{url}/health")).call().ok());
        let value = BASE64.encode("v".repeat(VALUE_SIZE));
        for batch in batches(keys) {
            let put = |key| json!({"requestPut": {"key": BASE64.encode(key), "value": value}});
            let body = json!({"success": batch.map(put).collect::<Vec<_>>()}).to_string();
            ureq::post(format!("{url}/v3/kv/txn")).send(body)?.body_mut().read_to_vec()?;
        }
        Ok(etcd)
    }

    pub fn pid(&self) -> u32 {
        self.child.0.id()
    }
}
