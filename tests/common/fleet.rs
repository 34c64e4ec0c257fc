//! A fleet: masters and the workers of one group, as processes that can be killed, stopped and cut off.

use super::http_client::{Reply, Session};
use super::net::{LinkState, Net};
use super::{Node, TestEnv, wait_until};
use serde_json::Value;
use std::time::Duration;

/// A node that says nothing for so long about itself is taken for one that cannot.
const SILENCE: Duration = Duration::from_secs(2);

/// How a group begins.
#[derive(Debug, Clone, Copy)]
pub struct FleetConfig {
    /// How many masters.
    pub masters: usize,
    /// How many workers.
    pub workers: usize,
    /// Links between nodes can be cut.
    pub proxied: bool,
    /// More words for each worker.
    pub worker_args: &'static [&'static str],
}

/// Masters, and the workers of group 0; worker *i* has the index *i*.
pub struct Fleet {
    // Dropped in this order: the processes first, then their folders.
    pub workers: Vec<Node>,
    pub masters: Vec<Node>,
    pub net: Option<Net>,
    pub env: TestEnv,
    words: &'static [&'static str],
}

impl Fleet {
    /// A group whose members all serve and vote as they should.
    pub fn new(masters: usize, workers: usize) -> Fleet {
        Fleet::start(FleetConfig { masters, workers, proxied: false, worker_args: &[] })
    }

    /// The same, with links that can be cut.
    pub fn with_proxies(masters: usize, workers: usize) -> Fleet {
        Fleet::start(FleetConfig { masters, workers, proxied: true, worker_args: &[] })
    }

    /// Starts what `plan` says, and waits until it is complete.
    pub fn start(plan: FleetConfig) -> Fleet {
        let net = plan.proxied.then(Net::new);
        let mut fleet = Fleet {
            workers: Vec::new(),
            masters: Vec::new(),
            net,
            env: TestEnv::new(),
            words: plan.worker_args,
        };
        for _ in 0..plan.masters {
            fleet.add_master();
        }
        for _ in 0..plan.workers {
            fleet.add_worker();
        }
        fleet.wait_for_voters(voter_count(plan.workers));
        fleet
    }

    /// One more master.
    pub fn add_master(&mut self) -> &mut Node {
        let first = self.masters.first().map(|master| self.address(master.port));
        let words: Vec<&str> = first.iter().flat_map(|first| ["--join", first]).collect();
        let node = self.launch("master", &words);
        self.masters.push(node);
        self.masters.last_mut().expect("the new master")
    }

    /// One more worker; all but the first clone worker 0.
    pub fn add_worker(&mut self) -> &mut Node {
        self.add_clone_of(0)
    }

    /// One more worker, which clones worker `source` unless it is the first.
    pub fn add_clone_of(&mut self, source: usize) -> &mut Node {
        let index = self.workers.len();
        let node = self.worker(source);
        assert!(node.ready_line.starts_with(&format!("ready worker {index} ")), "{}", node.ready_line);
        self.workers.push(node);
        self.workers.last_mut().expect("the new worker")
    }

    fn worker(&self, source: usize) -> Node {
        let (source, masters) = (source.to_string(), self.master_list());
        let mut words = vec!["--master", masters.as_str()];
        if !self.workers.is_empty() {
            words.extend(["--clone", &source]);
        }
        words.extend(self.words);
        self.launch("worker", &words)
    }

    /// The addresses of all masters, as `--master` takes them.
    pub fn master_list(&self) -> String {
        self.masters.iter().map(|master| self.address(master.port)).collect::<Vec<_>>().join(",")
    }

    fn launch(&self, role: &str, words: &[&str]) -> Node {
        let Some(net) = &self.net else { return self.env.start(role, words) };
        let port = super::free_port();
        let address = net.add_proxy(port);
        let words: Vec<&str> = words.iter().copied().chain(["--advertise", &address]).collect();
        self.env.node_spec(role, port, &words).spawn()
    }

    /// Where the other nodes reach the one that listens on `port`.
    fn address(&self, port: u16) -> String {
        let nodes = self.masters.iter().chain(&self.workers);
        let words = nodes.filter(|node| node.port == port).flat_map(|node| &node.spec.args);
        let advertised = words.skip_while(|word| *word != "--advertise").nth(1).cloned();
        advertised.unwrap_or_else(|| format!("127.0.0.1:{port}"))
    }

    /// The ports of all nodes, masters first.
    pub fn ports(&self) -> Vec<u16> {
        self.masters.iter().chain(&self.workers).map(|node| node.port).collect()
    }

    /// The ports of the workers.
    pub fn worker_ports(&self) -> Vec<u16> {
        self.workers.iter().map(|node| node.port).collect()
    }

    /// All links are whole again.
    pub fn heal(&self) {
        self.net.as_ref().expect("links that can be cut").heal();
    }

    /// What worker `index` says of itself, if it says anything.
    pub fn worker_status(&self, index: usize) -> Option<Value> {
        let reply = try_get(self.workers[index].port, "/worker")?;
        (reply.status == 200).then(|| reply.json())
    }

    /// The worker that leads, of those that answer: the others that answer follow it.
    pub fn leader(&self) -> usize {
        wait_until("one worker leads", || self.try_leader())
    }

    /// The same, if there is one at this moment.
    pub fn try_leader(&self) -> Option<usize> {
        let facts: Vec<Value> =
            (0..self.workers.len()).filter_map(|index| self.worker_status(index)).collect();
        let leads = |facts: &&Value| facts["role"] == "leader";
        let leader = facts.iter().filter(leads).max_by_key(|facts| facts["term"].as_u64())?;
        let agreed = facts.iter().all(|facts| facts["leader"] == leader["index"]);
        agreed.then(|| leader["index"].as_u64().expect("an index") as usize)
    }

    /// The members that do not lead, by ascending index.
    pub fn followers(&self, leader: usize) -> Vec<usize> {
        (0..self.workers.len()).filter(|index| *index != leader).collect()
    }

    /// Waits until the leader counts `count` voters and no change is under way.
    pub fn wait_for_voters(&self, count: usize) {
        wait_until(&format!("{count} workers vote"), || {
            let facts = self.worker_status(self.try_leader()?)?;
            let length = |name: &str| facts[name].as_array().map_or(0, Vec::len);
            (length("voters") == count && length("outgoing") == 0).then_some(())
        });
    }

    /// Waits until every worker that runs has applied what the leader has applied now.
    pub fn wait_for_catch_up(&self) {
        let applied = |facts: &Value| facts["applied"].as_u64().expect("an index");
        let goal = applied(&self.worker_status(self.leader()).expect("the facts of the leader"));
        for index in 0..self.workers.len() {
            wait_until(&format!("worker {index} has entry {goal}"), || {
                (applied(&self.worker_status(index)?) >= goal).then_some(())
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

    /// All nodes, masters first.
    pub fn nodes(&mut self) -> impl Iterator<Item = &mut Node> {
        self.masters.iter_mut().chain(&mut self.workers)
    }

    /// Asserts that nobody has ended.
    #[track_caller]
    pub fn assert_running(&mut self) {
        for node in self.nodes() {
            let code = node.exit_code();
            assert_eq!(code, None, "{:?} ended by itself:\n{}", node.spec.args, node.log());
        }
    }
}

/// The largest odd number up to `members`: so many of them vote.
pub fn voter_count(members: usize) -> usize {
    members - (members + 1) % 2
}

/// `GET path` of a node that may be dead or silent.
pub fn try_get(port: u16, path: &str) -> Option<Reply> {
    Session::with_timeout(port, SILENCE).send("GET", path, &[], None).ok()
}
