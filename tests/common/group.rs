//! A master and one group of several members.

use super::{Node, TestEnv, wait_until};
use serde_json::Value;

/// A group whose members have all joined and caught up when it is handed out. The workers stand at their index.
pub struct Group {
    // Dropped in this order: the processes first, then their folders.
    pub workers: Vec<Node>,
    pub master: Node,
    pub env: TestEnv,
}

impl Group {
    /// A group of `size` members; each worker gets `arguments` too.
    pub fn start(size: usize, arguments: &[&str]) -> Group {
        let home = TestEnv::new();
        let master = home.master();
        let mut group = Group { workers: Vec::new(), master, env: home };
        for number in 0..size {
            let mut words = if number == 0 { Vec::new() } else { vec!["--clone", "0"] };
            words.extend_from_slice(arguments);
            group.workers.push(group.env.worker_with(&group.master, &words));
        }
        group.wait_stable();
        group
    }

    /// Waits until all members are open, follow one leader, vote in odd number and have applied the same; returns the
    /// leader.
    pub fn wait_stable(&self) -> usize {
        self.wait(|facts| facts.iter().all(|one| one["applied"] == facts[0]["applied"]))
    }

    /// The same while writes go on: each member has applied what was the last entry a moment ago.
    pub fn wait_stable_under_load(&self) -> usize {
        let last = self.workers.iter().map(|node| worker_status(node)["last"].as_u64()).max().flatten();
        self.wait(|facts| facts.iter().all(|one| one["applied"].as_u64() >= last))
    }

    fn wait(&self, also: impl Fn(&[Value]) -> bool) -> usize {
        let size = self.workers.len();
        let voters = if size.is_multiple_of(2) { size - 1 } else { size };
        let count = |one: &Value, what: &str| one[what].as_array().map(Vec::len);
        wait_until("the members agree on who leads and who votes", || {
            let facts: Vec<Value> = self.workers.iter().map(worker_status).collect();
            let leader = facts[0]["leader"].as_u64()?;
            let agreed = facts.iter().all(|one| {
                (&one["leader"], &one["state"]) == (&leader.into(), &"open".into())
                    && count(one, "voters") == Some(voters)
                    && count(one, "outgoing") == Some(0)
                    && count(one, "learners") == Some(size - voters)
            });
            (agreed && also(&facts)).then_some(leader as usize)
        })
    }

    /// All nodes, with their names.
    pub fn nodes(&self) -> Vec<(String, &Node)> {
        let workers = self.workers.iter().enumerate();
        let workers = workers.map(|(index, node)| (format!("worker {index} ({})", role(node)), node));
        workers.chain([("the master".to_owned(), &self.master)]).collect()
    }
}

/// What a worker says of itself.
pub fn worker_status(node: &Node) -> Value {
    node.get("/worker").assert_status(200).json()
}

/// The bytes of all keys and values that a node has, of those values too that are not complete, or gone and not swept.
pub fn stored_bytes(node: &Node) -> usize {
    let facts = worker_status(node);
    ["bytes", "loose_bytes"].iter().filter_map(|name| facts[name].as_u64()).sum::<u64>() as usize
}

/// The role of a worker.
pub fn role(node: &Node) -> String {
    worker_status(node)["role"].as_str().unwrap_or_default().to_owned()
}
