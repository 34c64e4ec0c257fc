//! A fully replicated cluster with up to two groups.

use super::{Node, TestEnv, sleep_ms};
use serde_json::Value;

/// Up to two groups of three servers: group 0 (servers 0 to 2) and group 3 (servers 3 to 5).
pub struct ShardedCluster {
    pub servers: Vec<Node>,
    pub env: TestEnv,
}

impl ShardedCluster {
    /// Starts the first group, which owns every slot. `args` is passed to its servers.
    pub fn start(args: &[&str]) -> ShardedCluster {
        let env = TestEnv::new();
        ShardedCluster { servers: env.servers(3, args), env }
    }

    /// Returns the addresses of all servers, in the format of `--master`.
    pub fn master_list(&self) -> String {
        self.servers.iter().map(Node::address).collect::<Vec<_>>().join(",")
    }

    /// Starts the second group.
    pub fn add_group(&mut self) {
        for _ in 0..3 {
            self.servers.push(self.env.join(&self.servers[0], &["--group", "second"]));
        }
    }

    /// Returns the ports of all servers.
    pub fn ports(&self) -> Vec<u16> {
        self.servers.iter().map(|node| node.port).collect()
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

    /// Returns the index of the server that leads the masters.
    pub fn master_leader(&self) -> Option<usize> {
        let status = self.status()?;
        let is_leader = |master: &&Value| master["leader"] == true;
        let leader = status["masters"].as_array()?.iter().find(is_leader)?;
        self.servers.iter().position(|server| leader["address"] == server.address())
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
        let Some(victim) = victim.map(|index| &mut self.servers[index]) else { return false };
        victim.kill();
        sleep_ms(downtime_ms);
        victim.restart();
        true
    }

    /// Asserts that no node has exited.
    pub fn assert_running(&mut self) {
        for node in &mut self.servers {
            assert_eq!(node.exit_code(), None, "{:?} exited unexpectedly:\n{}", node.spec.args, node.log());
        }
    }
}
