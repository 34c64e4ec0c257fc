//! A cluster of servers in one replica group.

use super::{CmdOutput, Node, TestEnv, wait_until};
use serde_json::{Value, json};
use std::sync::OnceLock;

/// A replica group. `servers[i]` is the server with index `i`.
pub struct Group {
    // Field order matters: the processes must be dropped before their directories.
    gateway: OnceLock<Node>,
    pub servers: Vec<Node>,
    pub env: TestEnv,
}

impl Group {
    /// Starts a group of `size` servers, passing `args` to each, and waits until it is stable.
    pub fn start(size: usize, args: &[&str]) -> Group {
        let env = TestEnv::new();
        Group::of(env.servers(size, &[&["--no-rebalance"], args].concat()), env)
    }

    /// Wraps servers that were started in `env`, and waits until they are stable.
    pub fn of(servers: Vec<Node>, env: TestEnv) -> Group {
        let group = Group { gateway: OnceLock::new(), servers, env };
        group.wait_stable();
        group
    }

    /// Returns a server outside the group, which forwards every request. The first call starts it.
    pub fn gateway(&self) -> &Node {
        self.gateway.get_or_init(|| self.env.join_new_group(&self.servers[0], &[]))
    }

    /// Returns the addresses of the servers, in the format of `--master`.
    pub fn addresses(&self) -> String {
        self.servers.iter().map(Node::address).collect::<Vec<_>>().join(",")
    }

    /// Runs a client subcommand against the servers.
    pub fn run(&self, args: &[&str]) -> CmdOutput {
        self.env.run(&[args, &["--master", &self.addresses()]].concat())
    }

    /// Waits until all members are in the `open` state, agree on the leader and the voters, and have the
    /// same applied index. Returns the leader's index.
    pub fn wait_stable(&self) -> usize {
        self.wait(|statuses| statuses.iter().all(|status| status["applied"] == statuses[0]["applied"]))
    }

    /// Like [`Group::wait_stable`], for a group that is receiving writes: each member only has to apply the
    /// entries that existed at the time of the call.
    pub fn wait_stable_under_load(&self) -> usize {
        let last_index =
            self.servers.iter().map(|node| worker_status(node)["last_index"].as_u64()).max().flatten();
        self.wait(|statuses| statuses.iter().all(|status| status["applied"].as_u64() >= last_index))
    }

    fn wait(&self, condition: impl Fn(&[Value]) -> bool) -> usize {
        let size = self.servers.len();
        let voters = if size.is_multiple_of(2) { size - 1 } else { size };
        let count = |status: &Value, field: &str| status[field].as_array().map(Vec::len);
        wait_until("the members agree on the leader and the voters", || {
            let statuses: Vec<Value> = self.servers.iter().map(worker_status).collect();
            let leader = statuses[0]["leader"].as_u64()?;
            let agreed = statuses.iter().all(|status| {
                (&status["leader"], &status["state"]) == (&leader.into(), &"open".into())
                    && count(status, "voters") == Some(voters)
                    && count(status, "outgoing_voters") == Some(0)
                    && count(status, "learners") == Some(size - voters)
            });
            (agreed && condition(&statuses)).then_some(leader as usize)
        })
    }

    /// Returns all nodes, each with a name for assertion messages.
    pub fn nodes(&self) -> Vec<(String, &Node)> {
        let servers = self.servers.iter().enumerate();
        let servers = servers.map(|(index, node)| (format!("server {index} ({})", role(node)), node));
        servers.chain([("the gateway".to_owned(), self.gateway())]).collect()
    }
}

/// Returns the worker's reply to `GET /worker`.
pub fn worker_status(node: &Node) -> Value {
    node.get("/worker").assert_status(200).json()
}

/// Returns the size of a node's keys and values in bytes, including the chunks of incomplete uploads and of
/// deleted values that have not been removed yet.
pub fn stored_bytes(node: &Node) -> usize {
    let status = worker_status(node);
    ["bytes", "unreferenced_bytes"].iter().filter_map(|name| status[name].as_u64()).sum::<u64>() as usize
}

/// Returns the worker's Raft role.
pub fn role(node: &Node) -> String {
    worker_status(node)["role"].as_str().unwrap_or_default().to_owned()
}

/// Waits until each of `nodes` has applied a configuration with these nodes as its only voters. `path` is `/worker` or
/// `/master`. Before that, a joint configuration may still need the previous voters.
pub fn wait_until_all_vote(path: &str, nodes: &[&Node]) {
    wait_until("the membership change has ended on every voter", || {
        let is_settled = |node: &&Node| {
            let status = node.get(path).json();
            let voters = status["voters"].as_array().cloned().unwrap_or_default();
            voters.len() == nodes.len()
                && voters.contains(&status["index"])
                && status["outgoing_voters"] == json!([])
        };
        nodes.iter().all(is_settled).then_some(())
    });
}
