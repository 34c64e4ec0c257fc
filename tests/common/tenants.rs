//! A cluster with tokens for several tenants.

use super::redis_client::{self, Redis};
use super::{Node, NodeSpec, Reply, Session, TestEnv, free_port, wait_until};
use serde_json::Value;

/// An access token accepted by a [`TenantCluster`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Token {
    pub secret: &'static str,
    pub role: &'static str,
    pub prefix: &'static str,
}

pub const ADMIN: Token = Token { secret: "admin-0123456789abcdef0123456789", role: "admin", prefix: "" };
pub const READER: Token = Token { secret: "reader-0123456789abcdef012345678", role: "read", prefix: "" };
pub const WRITER: Token = Token { secret: "writer-0123456789abcdef012345678", role: "write", prefix: "" };
pub const PREFIX_READER: Token =
    Token { secret: "t-reader-0123456789abcdef0123456", role: "read", prefix: "t/" };
pub const PREFIX_WRITER: Token =
    Token { secret: "t-writer-0123456789abcdef0123456", role: "write", prefix: "t/" };
/// The tenant that must not be affected by the others.
pub const BYSTANDER: Token =
    Token { secret: "bystander-0123456789abcdef012345", role: "write", prefix: "b/" };
/// A token that is limited to database 1.
pub const DATABASE_WRITER: Token =
    Token { secret: "database-0123456789abcdef0123456", role: "write", prefix: "" };

impl Token {
    /// Opens a Redis connection with this token.
    pub fn connect(&self, node: &Node) -> Redis {
        let mut redis = Redis::connect(node.port).expect("connect");
        assert_eq!(redis.call(&["AUTH", self.secret]), redis_client::Value::ok());
        redis
    }

    /// Returns the value of the `Authorization` header.
    pub fn bearer(&self) -> String {
        format!("Bearer {}", self.secret)
    }

    /// Sends one request with this token.
    #[track_caller]
    pub fn request(
        &self,
        session: &mut Session,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: Option<&[u8]>,
    ) -> Reply {
        let bearer = self.bearer();
        session.request(method, path, &[headers, &[("Authorization", &bearer)]].concat(), body)
    }

    /// Sends `GET path` on a new connection.
    #[track_caller]
    pub fn get(&self, node: &Node, path: &str) -> Reply {
        self.request(&mut Session::new(node.port), "GET", path, &[], None)
    }

    /// Sends `PUT path` on a new connection.
    #[track_caller]
    pub fn put(&self, node: &Node, path: &str, body: &[u8]) -> Reply {
        self.request(&mut Session::new(node.port), "PUT", path, &[], Some(body))
    }
}

/// A master and one group, with every node configured to accept the tokens above.
pub struct TenantCluster {
    // Field order matters: the processes must be dropped before their directories.
    pub workers: Vec<Node>,
    pub master: Node,
    pub env: TestEnv,
}

impl TenantCluster {
    /// Starts a master and a group of `size` voters. `size` must be odd.
    pub fn start(size: usize) -> TenantCluster {
        TenantCluster::start_with(size, |_, spec| spec)
    }

    /// Returns the Raft term of each worker.
    pub fn terms(&self) -> Vec<u64> {
        let term = |worker| worker_status(worker)["term"].as_u64().expect("the status has a term");
        self.workers.iter().map(term).collect()
    }

    /// Asserts that there has been no election since [`TenantCluster::terms`] returned `before`, unless the disk
    /// stalled. Other programs can delay an fsync for seconds, and the group is then expected to elect a new leader.
    #[track_caller]
    pub fn assert_no_election(&self, before: &[u64]) {
        let terms = self.terms();
        let disk_stalled = self.workers.iter().any(|worker| worker.log().contains("slow fsync"));
        assert!(
            terms == before || disk_stalled,
            "an election changed the terms from {before:?} to {terms:?}"
        );
    }

    /// Like [`TenantCluster::start`], but lets `adjust` change the spec of each worker.
    pub fn start_with(size: usize, adjust: impl Fn(usize, NodeSpec) -> NodeSpec) -> TenantCluster {
        let env = TestEnv::new();
        let tokens = [ADMIN, READER, WRITER, PREFIX_READER, PREFIX_WRITER, BYSTANDER];
        let lines = tokens.map(|token| format!("{} {} {}\n", token.role, token.secret, token.prefix));
        let text = format!("{}write {} db=1\n", lines.concat(), DATABASE_WRITER.secret);
        std::fs::write(env.path("cwd/tokens"), text).expect("write the token file");
        let master = env.start("master", &["--token-file", "tokens"]);
        let port = master.port.to_string();
        let start = |index| {
            let args = ["--token-file", "tokens", "--master", &port, "--clone", "0"];
            adjust(index, env.node_spec("worker", free_port(), &args)).spawn()
        };
        let cluster = TenantCluster { workers: (0..size).map(start).collect(), master, env };
        wait_until("all workers are voters and agree on the leader", || {
            let statuses: Vec<Value> = cluster.workers.iter().map(worker_status).collect();
            let count = |status: &Value, field: &str| status[field].as_array().map(Vec::len);
            let is_settled = |status: &Value| {
                status["leader"].is_u64()
                    && status["leader"] == statuses[0]["leader"]
                    && (count(status, "voters"), count(status, "outgoing_voters")) == (Some(size), Some(0))
            };
            statuses.iter().all(is_settled).then_some(())
        });
        wait_until("the master routes requests", || {
            (ADMIN.get(&cluster.master, "/kv/absent").status == 404).then_some(())
        });
        cluster
    }

    /// Returns all nodes, with the master last.
    pub fn nodes(&self) -> Vec<&Node> {
        self.workers.iter().chain([&self.master]).collect()
    }
}

/// Returns the reply to `GET /worker`.
pub fn worker_status(worker: &Node) -> Value {
    READER.get(worker, "/worker").assert_status(200).json()
}
