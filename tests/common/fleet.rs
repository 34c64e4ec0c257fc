//! A cluster whose nodes can be killed, paused, slowed down and partitioned.

use super::cgroup::Cgroup;
use super::http_client::{Reply, Session};
use super::net::Net;
use super::slow_faults::with_slowable_disk;
use super::test_env::found_cluster;
use super::{Node, NodeSpec, TestEnv, wait_until};
use serde_json::Value;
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

/// One replica group. `members[i]` is the server or worker with index `i`.
pub struct Fleet {
    // Field order matters: the processes must be dropped before their directories.
    pub members: Vec<Node>,
    /// Empty if the members are servers.
    pub masters: Vec<Node>,
    pub net: Option<Net>,
    cgroups: Vec<Cgroup>,
    pub env: TestEnv,
}

impl Fleet {
    /// Starts `size` servers, passing `args` to each, and waits until the group has all its voters.
    pub fn start(size: usize, links: Links, args: &[&str]) -> Fleet {
        let mut fleet = Fleet::empty(links);
        fleet.members = found_cluster((0..size).map(|_| fleet.spec("server", args)).collect());
        fleet.wait_for_voters(voter_count(size));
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
        Fleet { members: Vec::new(), masters: Vec::new(), net, cgroups: Vec::new(), env: TestEnv::new() }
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

    /// Returns the addresses of all masters, in the format of `--master`.
    pub fn master_list(&self) -> String {
        self.masters.iter().map(|master| master.spec.advertised()).collect::<Vec<_>>().join(",")
    }

    /// Returns the spec of a node that uses the links of this fleet.
    pub fn spec(&self, role: &str, args: &[&str]) -> NodeSpec {
        let mut spec = self.env.node_spec(role, super::free_port(), args);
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
                let mut session = Session::with_timeout(*port, super::WAIT_TIMEOUT);
                let reply = session.send("PUT", &super::node_process::kv("await"), &[], Some(b"x")).ok()?;
                matches!(reply.status, 200 | 201).then_some(())
            });
        }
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
