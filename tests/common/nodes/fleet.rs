//! A replicated cluster, whose nodes can be killed, paused, slowed down and partitioned.

use crate::cgroup::Cgroup;
use crate::http_client::{Reply, Session};
use crate::net::Net;
use crate::slow_faults::with_slowable_disk;
use crate::test_env::found_cluster;
use crate::{CmdOutput, Node, NodeSpec, TestEnv, sleep_ms, wait_until};
use serde_json::{Value, json};
use std::sync::OnceLock;
use std::time::Duration;

/// A node that does not reply to a status request within this time is treated as down.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// How the nodes of a [`Fleet`] reach each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Links {
    Direct,
    /// Through [`Net`], so that links can be cut.
    Proxied,
}

/// A replica group, and any that are added later. `members[i]` is the server or worker with index `i`.
pub struct Fleet {
    // Field order matters: the processes must be dropped before their directories.
    gateway: OnceLock<Node>,
    pub members: Vec<Node>,
    /// Empty if the members are servers.
    pub masters: Vec<Node>,
    pub net: Option<Net>,
    cgroups: Vec<Cgroup>,
    pub env: TestEnv,
}

impl Fleet {
    /// Starts `size` servers, passing `args` to each, and waits until they are stable. Automatic rebalancing
    /// is disabled, so groups added later get no slots.
    pub fn start(size: usize, args: &[&str]) -> Fleet {
        let env = TestEnv::new();
        let fleet = Fleet::of(env.servers(size, args), env);
        fleet.members[0].stop_rebalancing();
        fleet
    }

    /// Starts three servers, which give half of their slots to a [second group](Fleet::add_second_group).
    pub fn start_rebalancing() -> Fleet {
        let env = TestEnv::new();
        Fleet::of(env.servers(3, &[]), env)
    }

    /// Wraps servers that were started in `env`, and waits until they are stable.
    pub fn of(members: Vec<Node>, env: TestEnv) -> Fleet {
        let fleet = Fleet { members, env, ..Fleet::empty(Links::Direct) };
        fleet.wait_stable();
        fleet
    }

    /// Starts three servers whose links can be cut.
    pub fn start_proxied() -> Fleet {
        let mut fleet = Fleet::empty(Links::Proxied);
        fleet.members = found_cluster((0..3).map(|_| fleet.spec("server", &[])).collect());
        fleet.wait_for_voters(3);
        fleet
    }

    /// Starts three servers for [`slow_faults`](crate::slow_faults). They can be given CPU quotas if there is one of
    /// `cgroups` for each.
    pub fn start_slowable(links: Links, cgroups: Vec<Cgroup>) -> Fleet {
        let mut fleet = Fleet { cgroups, ..Fleet::empty(links) };
        let spec = |number: usize| NodeSpec {
            cgroup_procs: fleet.cgroups.get(number).map(Cgroup::procs_file),
            ..with_slowable_disk(&fleet.env, fleet.spec("server", &[]))
        };
        fleet.members = found_cluster((0..3).map(spec).collect());
        fleet.wait_for_voters(3);
        fleet
    }

    /// Like [`Fleet::start`], with separate masters and workers.
    pub fn split(masters: usize, workers: usize, links: Links) -> Fleet {
        let mut fleet = Fleet::empty(links);
        for _ in 0..masters {
            fleet.add_master();
        }
        for _ in 0..workers {
            fleet.add_worker();
        }
        fleet.wait_for_voters(voter_count(workers));
        fleet
    }

    pub fn empty(links: Links) -> Fleet {
        let net = (links == Links::Proxied).then(Net::new);
        Fleet {
            gateway: OnceLock::new(),
            members: Vec::new(),
            masters: Vec::new(),
            net,
            cgroups: Vec::new(),
            env: TestEnv::new(),
        }
    }

    /// Starts another master.
    pub fn add_master(&mut self) -> &mut Node {
        let first = self.masters.first().map(|master| master.spec.advertised());
        let args: Vec<&str> = first.iter().flat_map(|first| ["--join", first]).collect();
        let node = self.spec("master", &args).spawn();
        self.masters.push(node);
        self.masters.last_mut().expect("a master was just added")
    }

    /// Starts another worker. Every worker after the first is a clone of worker 0.
    pub fn add_worker(&mut self) -> &mut Node {
        self.add_clone_of(0)
    }

    /// Starts another worker as a clone of worker `source`. `source` is ignored for the first worker.
    pub fn add_clone_of(&mut self, source: usize) -> &mut Node {
        let index = self.members.len();
        let node = self.spawn_worker(source);
        assert!(node.ready_line.starts_with(&format!("ready worker {index} ")), "{}", node.ready_line);
        self.members.push(node);
        self.members.last_mut().expect("a worker was just added")
    }

    /// Starts a worker in a group of its own.
    pub fn add_group(&mut self) {
        let node = self.spec("worker", &["--master", &self.master_list()]).spawn();
        self.members.push(node);
    }

    fn spawn_worker(&self, source: usize) -> Node {
        let source = source.to_string();
        let masters = self.master_list();
        let mut args = vec!["--master", masters.as_str()];
        if !self.members.is_empty() {
            args.extend(["--clone", &source]);
        }
        self.spec("worker", &args).spawn()
    }

    /// Starts three more servers, which form group 3.
    pub fn add_second_group(&mut self) {
        for _ in 0..3 {
            self.members.push(self.env.join(&self.members[0], &["--group", "second"]));
        }
    }

    /// Returns a server outside the group, which forwards every request. The first call starts it.
    pub fn gateway(&self) -> &Node {
        self.gateway.get_or_init(|| self.env.join_new_group(&self.members[0], &[]))
    }

    /// Returns the addresses of all masters, in the format of `--master`.
    pub fn master_list(&self) -> String {
        let masters = if self.masters.is_empty() { &self.members } else { &self.masters };
        masters.iter().map(|master| master.spec.advertised()).collect::<Vec<_>>().join(",")
    }

    /// Runs a client subcommand against the masters.
    pub fn run(&self, args: &[&str]) -> CmdOutput {
        self.env.run(&[args, &["--master", &self.master_list()]].concat())
    }

    /// Returns the spec of a node that uses the links of this fleet.
    pub fn spec(&self, role: &str, args: &[&str]) -> NodeSpec {
        let mut spec = self.env.node_spec(role, crate::free_port(), args);
        if let Some(net) = &self.net {
            spec.args.extend(["--advertise".to_owned(), net.add_proxy(spec.port)]);
        }
        spec
    }

    /// Returns the ports of all nodes, masters first.
    pub fn ports(&self) -> Vec<u16> {
        self.masters.iter().chain(&self.members).map(|node| node.port).collect()
    }

    /// Returns the ports of the members.
    pub fn member_ports(&self) -> Vec<u16> {
        self.members.iter().map(|node| node.port).collect()
    }

    /// Restores all links.
    pub fn heal(&self) {
        self.net.as_ref().expect("the fleet has proxies").heal();
    }

    /// Returns the reply of worker `index` to `GET /worker`, or `None` if the request fails.
    pub fn worker_status(&self, index: usize) -> Option<Value> {
        let reply = try_get(self.members[index].port, "/worker")?;
        (reply.status == 200).then(|| reply.json())
    }

    /// Waits until all reachable workers agree on a leader, and returns its index.
    pub fn leader(&self) -> usize {
        wait_until("the workers agree on a leader", || self.try_leader())
    }

    /// Returns the leader's index, if all reachable workers currently agree on one.
    pub fn try_leader(&self) -> Option<usize> {
        let statuses: Vec<Value> =
            (0..self.members.len()).filter_map(|index| self.worker_status(index)).collect();
        let is_leader = |status: &&Value| status["role"] == "leader";
        let leader = statuses.iter().filter(is_leader).max_by_key(|status| status["term"].as_u64())?;
        let agreed = statuses.iter().all(|status| status["leader"] == leader["index"]);
        agreed.then(|| leader["index"].as_u64().expect("the index is a number") as usize)
    }

    /// Returns the indexes of all workers except `leader`, in ascending order.
    pub fn followers(&self, leader: usize) -> Vec<usize> {
        (0..self.members.len()).filter(|index| *index != leader).collect()
    }

    /// Waits until the leader reports `count` voters, and the membership change has ended on all of them.
    pub fn wait_for_voters(&self, count: usize) {
        wait_until(&format!("the group has {count} voters"), || {
            let voters = self.worker_status(self.try_leader()?)?["voters"].as_array()?.clone();
            let is_settled = |status: &Value| {
                let length = |name: &str| status[name].as_array().map_or(0, Vec::len);
                voters.contains(&status["index"])
                    && length("voters") == count
                    && length("outgoing_voters") == 0
            };
            let statuses = (0..self.members.len()).filter_map(|index| self.worker_status(index));
            (statuses.filter(is_settled).count() == count).then_some(())
        });
    }

    /// Waits until all members are in the `open` state, agree on the leader and the voters, and have the
    /// same applied index. Returns the leader's index.
    pub fn wait_stable(&self) -> usize {
        self.wait_for_agreement(|statuses| {
            statuses.iter().all(|status| status["applied"] == statuses[0]["applied"])
        })
    }

    /// Like [`Fleet::wait_stable`], for a group that is receiving writes: each member only has to apply the
    /// entries that existed at the time of the call.
    pub fn wait_stable_under_load(&self) -> usize {
        let last_index =
            self.members.iter().map(|node| worker_status(node)["last_index"].as_u64()).max().flatten();
        self.wait_for_agreement(|statuses| {
            statuses.iter().all(|status| status["applied"].as_u64() >= last_index)
        })
    }

    fn wait_for_agreement(&self, condition: impl Fn(&[Value]) -> bool) -> usize {
        let size = self.members.len();
        let voters = voter_count(size);
        let count = |status: &Value, field: &str| status[field].as_array().map(Vec::len);
        wait_until("the members agree on the leader and the voters", || {
            let statuses: Vec<Value> = self.members.iter().map(worker_status).collect();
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

    /// Waits until every worker has reached the leader's current applied index.
    pub fn wait_for_catch_up(&self) {
        let applied = |status: &Value| status["applied"].as_u64().expect("the index is a number");
        let target = applied(&wait_until("the leader reports", || self.worker_status(self.try_leader()?)));
        for index in 0..self.members.len() {
            wait_until(&format!("worker {index} has applied entry {target}"), || {
                (applied(&self.worker_status(index)?) >= target).then_some(())
            });
        }
    }

    /// Waits until a write through each of `ports` succeeds.
    pub fn wait_for_writes(&self, ports: &[u16]) {
        for port in ports {
            wait_until(&format!("a write through port {port} succeeds"), || {
                let mut session = Session::with_timeout(*port, crate::WAIT_TIMEOUT);
                let reply = session.send("PUT", &crate::node_process::kv("await"), &[], Some(b"x")).ok()?;
                matches!(reply.status, 200 | 201).then_some(())
            });
        }
    }

    /// Returns the output of `catstore status --json`, or `None` if the command fails.
    fn status(&self) -> Option<Value> {
        let output = self.run(&["status", "--json"]);
        (output.code == 0).then(|| output.json())
    }

    /// Returns the index of the leader of `group`.
    fn leader_of(&self, group: u64) -> Option<usize> {
        let status = self.status()?;
        let groups = status["groups"].as_array()?;
        let leader = groups.iter().find(|status| status["group"] == group)?["leader"].as_u64();
        leader.map(|leader| leader as usize)
    }

    /// Returns the index of the server that leads the masters.
    pub fn master_leader(&self) -> Option<usize> {
        let status = self.status()?;
        let is_leader = |master: &&Value| master["leader"] == true;
        let leader = status["masters"].as_array()?.iter().find(is_leader)?;
        self.members.iter().position(|server| leader["address"] == server.address())
    }

    /// Returns the slot counts of both groups, and the number of active migrations.
    pub fn slot_counts(&self) -> Option<(u64, u64, usize)> {
        let status = self.status()?;
        let slots = |group: u64| {
            let groups = status["groups"].as_array()?;
            groups.iter().find(|status| status["group"] == group)?["slots"].as_u64()
        };
        Some((slots(0)?, slots(3).unwrap_or(0), status["migrations"].as_array().map_or(0, Vec::len)))
    }

    /// Kills a leader and restarts it after `downtime_ms`. Successive values of `turn` select the leader of
    /// the first group, the second group and the masters. Returns false if there is no such leader.
    pub fn restart_leader(&mut self, turn: usize, downtime_ms: u64) -> bool {
        let victim = match turn % 3 {
            0 => self.leader_of(0),
            1 => self.leader_of(3),
            _ => self.master_leader(),
        };
        let Some(victim) = victim.map(|index| &mut self.members[index]) else { return false };
        victim.kill();
        sleep_ms(downtime_ms);
        victim.restart();
        true
    }

    /// Returns the servers and the gateway, each with a name for assertion messages.
    pub fn named_nodes(&self) -> Vec<(String, &Node)> {
        let servers = self.members.iter().enumerate();
        let servers = servers.map(|(index, node)| (format!("server {index} ({})", role(node)), node));
        servers.chain([("the gateway".to_owned(), self.gateway())]).collect()
    }

    /// Returns all nodes, masters first.
    pub fn nodes(&mut self) -> impl Iterator<Item = &mut Node> {
        self.masters.iter_mut().chain(&mut self.members)
    }

    /// Asserts that no node has exited.
    #[track_caller]
    pub fn assert_running(&mut self) {
        for node in self.nodes() {
            let code = node.exit_code();
            assert_eq!(code, None, "{:?} exited unexpectedly:\n{}", node.spec.args, node.log());
        }
    }
}

/// Returns the number of voters in a group of the given size: the largest odd number not exceeding `members`.
pub fn voter_count(members: usize) -> usize {
    members - (members + 1) % 2
}

/// Sends `GET path` to a node that may be down or unresponsive.
pub fn try_get(port: u16, path: &str) -> Option<Reply> {
    Session::with_timeout(port, STATUS_TIMEOUT).send("GET", path, &[], None).ok()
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
