//! The smallest clusters.

use crate::{CmdOutput, Node, TestEnv};
use std::sync::OnceLock;

/// One server.
pub struct Cluster {
    // Field order matters: the processes must be dropped before their directories.
    gateway: OnceLock<Node>,
    pub server: Node,
    pub env: TestEnv,
}

impl Cluster {
    /// Starts a server that owns every slot. Automatic rebalancing is disabled, so groups added later get no slots.
    pub fn start() -> Cluster {
        Cluster::start_with(&[])
    }

    /// Like [`Cluster::start`], passing `args` to the server.
    pub fn start_with(args: &[&str]) -> Cluster {
        let env = TestEnv::new();
        let server = env.server(args);
        server.stop_rebalancing();
        Cluster::of(server, env)
    }

    /// Wraps a server that was started in `env`.
    pub fn of(server: Node, env: TestEnv) -> Cluster {
        Cluster { gateway: OnceLock::new(), server, env }
    }

    /// Returns a server that forwards every request. The first call starts it.
    pub fn gateway(&self) -> &Node {
        self.gateway.get_or_init(|| {
            // Automatic rebalancing would give the gateway slots.
            self.server.stop_rebalancing();
            self.add_group()
        })
    }

    /// Starts a server in a new group.
    pub fn add_group(&self) -> Node {
        self.env.join_new_group(&self.server, &[])
    }

    /// Starts another server in the first group.
    pub fn add_replica(&self) -> Node {
        self.env.join(&self.server, &[])
    }

    /// Runs a client subcommand against the server.
    pub fn run(&self, args: &[&str]) -> CmdOutput {
        self.env.run_at(&self.server, args)
    }
}

/// A master and one worker.
pub struct SplitCluster {
    // Field order matters: the processes must be dropped before their directories.
    pub worker: Node,
    pub master: Node,
    pub env: TestEnv,
}

impl SplitCluster {
    /// Starts a master and a worker that owns every slot. Automatic rebalancing is disabled, so groups added
    /// later get no slots.
    pub fn start() -> SplitCluster {
        SplitCluster::start_with(&[])
    }

    /// Like [`SplitCluster::start`], passing `args` to the worker.
    pub fn start_with(args: &[&str]) -> SplitCluster {
        let env = TestEnv::new();
        let master = env.master();
        master.stop_rebalancing();
        let worker = env.worker_with(&master, args);
        SplitCluster { worker, master, env }
    }

    /// Runs a client subcommand against the master.
    pub fn run(&self, args: &[&str]) -> CmdOutput {
        self.env.run_at(&self.master, args)
    }
}
