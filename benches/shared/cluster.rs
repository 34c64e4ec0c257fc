//! A master and a worker of the built binary, with their data on a real disk, and servers that are not ours. Processes
//! are those of the tests' harness, which panics where one does not start or stop.

use super::Result;
use super::common::{ChildGuard, Node, TestEnv, free_port, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

pub struct Cluster {
    // Dropped in this order: the processes first, then their folders.
    pub worker: Node,
    pub master: Node,
    home: TestEnv,
    folder: PathBuf,
}

impl Cluster {
    pub fn start(folder: &Path) -> Cluster {
        let home = TestEnv::new();
        let master = home.node_spec("master", free_port(), &[]).data(&folder.join("master")).spawn();
        let worker = start_worker(&home, &master, &folder.join("worker"), &[]);
        Cluster { worker, master, home, folder: folder.to_owned() }
    }

    /// Stops the worker and starts it again on its folder; the time from its start to its first answer.
    pub fn restart_worker(&mut self) -> Duration {
        self.worker.stop();
        let started = Instant::now();
        self.worker.restart();
        assert_eq!(self.worker.value("absent"), None);
        started.elapsed()
    }

    /// Starts one more worker in a folder of its own, and waits until it can serve.
    pub fn join(&self, name: &str, words: &[&str]) -> Node {
        start_worker(&self.home, &self.master, &self.folder.join(name), words)
    }

    pub fn stop(mut self) {
        self.worker.stop();
        self.master.stop();
    }
}

fn start_worker(home: &TestEnv, master: &Node, folder: &Path, words: &[&str]) -> Node {
    let port = master.port.to_string();
    home.node_spec("worker", free_port(), &[&["--master", &port], words].concat()).data(folder).spawn()
}

/// Starts a worker on a new folder; the time from its start to its first answer.
pub fn first_start(folder: &Path) -> Duration {
    let home = TestEnv::new();
    let master = home.node_spec("master", free_port(), &[]).data(&folder.join("master")).spawn();
    let started = Instant::now();
    let worker = start_worker(&home, &master, &folder.join("worker"), &[]);
    assert_eq!(worker.value("absent"), None);
    started.elapsed()
}

/// A server that is not ours.
pub struct Peer {
    child: ChildGuard,
    pub port: u16,
}

impl Peer {
    /// Starts it, and waits until it listens.
    pub fn start(program: &str, port: u16, arguments: &[String], folder: &Path) -> Result<Peer> {
        let log = || fs::File::options().create(true).append(true).open(folder.join("log"));
        let child = Command::new(program)
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(log()?)
            .stderr(log()?)
            .spawn()
            .map_err(|error| format!("{program} cannot be run ({error}); type: scripts/setup bench"))?;
        let peer = Peer { child: ChildGuard(child), port };
        wait_until("the server listens", || TcpStream::connect(peer.address()).ok());
        Ok(peer)
    }

    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// SIGTERM, and the end of the process.
    pub fn stop(mut self) -> Result<()> {
        kill_process(Pid::from_child(&self.child.0), Signal::TERM)?;
        self.child.0.wait()?;
        Ok(())
    }
}
