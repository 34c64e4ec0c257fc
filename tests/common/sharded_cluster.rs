//! A fully replicated cluster with up to two groups.

use super::{Node, TestEnv, sleep_ms};
use serde_json::Value;

/// Three masters and up to two groups of three workers: group 0 (workers 0 to 2) and group 3 (workers 3 to
/// 5).
pub struct ShardedCluster {
    pub masters: Vec<Node>,
    pub workers: Vec<Node>,
    pub env: TestEnv,
}

impl ShardedCluster {
    /// Starts the masters and the first group, which owns every slot. `args` is passed to the first master.
    pub fn start(args: &[&str]) -> ShardedCluster {
        let env = TestEnv::new();
        let mut masters = vec![env.start("master", args)];
        let first = masters[0].port.to_string();
        for _ in 0..2 {
            masters.push(env.start("master", &["--join", &first]));
        }
        let mut cluster = ShardedCluster { masters, workers: Vec::new(), env };
        cluster.add_group();
        cluster
    }

    /// Returns the addresses of all masters.
    pub fn master_list(&self) -> String {
        let addresses: Vec<String> =
            self.masters.iter().map(|master| format!("127.0.0.1:{}", master.port)).collect();
        addresses.join(",")
    }

    /// Starts a worker that creates a new group, and two clones of it.
    pub fn add_group(&mut self) {
        let (masters, source) = (self.master_list(), self.workers.len().to_string());
        for member in 0..3 {
            let mut args = vec!["--master", masters.as_str()];
            if member > 0 {
                args.extend(["--clone", &source]);
            }
            self.workers.push(self.env.start("worker", &args));
        }
    }

    /// Returns the ports of all nodes, masters first.
    pub fn ports(&self) -> Vec<u16> {
        self.masters.iter().chain(&self.workers).map(|node| node.port).collect()
    }

    /// Returns the output of `catstore status --json`, or `None` if the command fails.
    pub fn status(&self) -> Option<Value> {
        let output = self.env.run(&["status", "--json", "--master", &self.master_list()]);
        (output.code == 0).then(|| output.json())
    }

    /// Returns the index of the leader of `group`.
    pub fn leader_of(&self, group: u64) -> Option<usize> {
        let status = self.status()?;
        let groups = status["groups"].as_array()?;
        let leader = groups.iter().find(|status| status["group"] == group)?["leader"].as_u64();
        leader.map(|leader| leader as usize)
    }

    /// Returns the index of the master that is currently the leader.
    pub fn master_leader(&self) -> Option<usize> {
        let status = self.status()?;
        let is_leader = |master: &&Value| master["leader"] == true;
        let index = status["masters"].as_array()?.iter().find(is_leader)?["index"].as_u64()?;
        Some(index as usize)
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
            0 => self.leader_of(0).map(|index| &mut self.workers[index]),
            1 => self.leader_of(3).map(|index| &mut self.workers[index]),
            _ => self.master_leader().map(|index| &mut self.masters[index]),
        };
        let Some(victim) = victim else { return false };
        victim.kill();
        sleep_ms(downtime_ms);
        victim.restart();
        true
    }

    /// Asserts that no node has exited.
    pub fn assert_running(&mut self) {
        for node in self.masters.iter_mut().chain(&mut self.workers) {
            assert_eq!(node.exit_code(), None, "{:?} exited unexpectedly:\n{}", node.spec.args, node.log());
        }
    }
}
