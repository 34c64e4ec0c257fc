//! A cluster with tokens for several tenants.

use crate::redis_client::{self, Redis};
use crate::test_env::found_cluster;
use crate::{Node, NodeSpec, Reply, Session, TestEnv, free_port, wait_until};
use serde_json::{Value, json};
use std::sync::OnceLock;

/// An access token accepted by a [`TenantCluster`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Token {
    pub secret: &'static str,
    pub role: &'static str,
}

pub const ADMIN: Token = Token { secret: "admin-0123456789abcdef0123456789", role: "admin" };
pub const MONITOR: Token = Token { secret: "monitor-0123456789abcdef01234567", role: "monitor" };
pub const READER: Token = Token { secret: "reader-0123456789abcdef012345678", role: "read" };
pub const WRITER: Token = Token { secret: "writer-0123456789abcdef012345678", role: "write" };
/// The tokens of database 0.
pub const TENANT_READER: Token =
    Token { secret: "catdb_1111111111111111111111111111111111111111111111111111111111111111", role: "read" };
pub const TENANT_WRITER: Token =
    Token { secret: "catdb_2222222222222222222222222222222222222222222222222222222222222222", role: "write" };
/// The token of database 1.
pub const DATABASE_WRITER: Token =
    Token { secret: "catdb_3333333333333333333333333333333333333333333333333333333333333333", role: "write" };
/// The token of database 2, which must not be affected by the others.
pub const BYSTANDER: Token =
    Token { secret: "catdb_4444444444444444444444444444444444444444444444444444444444444444", role: "write" };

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

/// One group of servers, which accept the tokens above.
pub struct TenantCluster {
    // Field order matters: the processes must be dropped before their directories.
    pub servers: Vec<Node>,
    gateway: OnceLock<Node>,
    pub env: TestEnv,
}

impl TenantCluster {
    /// Starts a group of `size` voters. `size` must be odd.
    pub fn start(size: usize) -> TenantCluster {
        TenantCluster::start_with(size, |spec| spec)
    }

    /// Returns the Raft term of each server.
    pub fn terms(&self) -> Vec<u64> {
        let term = |worker| worker_status(worker)["term"].as_u64().expect("the status has a term");
        self.servers.iter().map(term).collect()
    }

    /// Asserts that there has been no election since [`TenantCluster::terms`] returned `before`, unless the disk
    /// stalled. Other programs can delay an fsync for seconds, and the group is then expected to elect a new leader.
    /// A leader that they leave too little CPU time may also hand over, which interrupts no request.
    #[track_caller]
    pub fn assert_no_election(&self, before: &[u64]) {
        let terms = self.terms();
        let has_logged = |text: &str| self.servers.iter().any(|server| server.log().contains(text));
        let is_excused = has_logged("slow fsync") || has_logged("hands over the leadership");
        assert!(terms == before || is_excused, "an election changed the terms from {before:?} to {terms:?}");
    }

    /// Like [`TenantCluster::start`], but lets `adjust` change the spec of each server.
    pub fn start_with(size: usize, mut adjust: impl FnMut(NodeSpec) -> NodeSpec) -> TenantCluster {
        let env = TestEnv::new();
        let lines =
            [ADMIN, MONITOR, READER, WRITER].map(|token| format!("{} {}\n", token.role, token.secret));
        std::fs::write(env.path("cwd/tokens"), lines.concat()).expect("write the token file");
        let spec = |_| adjust(env.node_spec("server", free_port(), &["--token-file", "tokens"]));
        let cluster = TenantCluster {
            gateway: OnceLock::new(),
            servers: found_cluster((0..size).map(spec).collect()),
            env,
        };
        wait_until("all servers are voters and agree on the leader", || {
            let statuses: Vec<Value> = cluster.servers.iter().map(worker_status).collect();
            let count = |status: &Value, field: &str| status[field].as_array().map(Vec::len);
            let is_settled = |status: &Value| {
                status["leader"].is_u64()
                    && status["leader"] == statuses[0]["leader"]
                    && (count(status, "voters"), count(status, "outgoing_voters")) == (Some(size), Some(0))
            };
            statuses.iter().all(is_settled).then_some(())
        });
        cluster.servers[0].stop_rebalancing();
        for (database, token) in
            [(0, TENANT_READER), (0, TENANT_WRITER), (1, DATABASE_WRITER), (2, BYSTANDER)]
        {
            cluster.add_token(database, token);
        }
        cluster
    }

    /// Adds the token of a database, and names it after its role.
    fn add_token(&self, database: u8, token: Token) {
        let body = json!({"name": token.role, "read_only": token.role == "read", "secret": token.secret})
            .to_string();
        let path = format!("/tokens/{database}");
        wait_until("all servers accept the token", || {
            ADMIN.request(&mut Session::new(self.servers[0].port), "POST", &path, &[], Some(body.as_bytes()));
            self.servers.iter().all(|server| token.get(server, "/cluster").status == 200).then_some(())
        });
    }

    /// Returns a server outside the group, which forwards every request. The first call starts it.
    pub fn gateway(&self) -> &Node {
        self.gateway.get_or_init(|| self.env.join_new_group(&self.servers[0], &[]))
    }

    /// Returns all nodes, with the gateway last.
    pub fn nodes(&self) -> Vec<&Node> {
        self.servers.iter().chain([self.gateway()]).collect()
    }
}

/// Returns the reply to `GET /worker`.
pub fn worker_status(worker: &Node) -> Value {
    READER.get(worker, "/worker").assert_status(200).json()
}
