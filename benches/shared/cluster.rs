//! Starts and stops a catstore cluster and external servers. The catstore nodes use the test harness, which
//! panics if a process fails to start or stop.

use super::Result;
use super::common::{ChildGuard, Node, TestEnv, free_port, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

pub struct Cluster {
    // Fields drop in order: the processes must exit before their directories are removed.
    pub worker: Node,
    pub master: Node,
    env: TestEnv,
    dir: PathBuf,
}

impl Cluster {
    pub fn start(dir: &Path) -> Cluster {
        let env = TestEnv::new();
        let master = env.node_spec("master", free_port(), &[]).data(&dir.join("master")).spawn();
        let worker = start_worker(&env, &master, &dir.join("worker"), &[]);
        Cluster { worker, master, env, dir: dir.to_owned() }
    }

    /// Restarts the worker and returns the time to its first response.
    pub fn restart_worker(&mut self) -> Duration {
        self.worker.stop();
        let started = Instant::now();
        self.worker.restart();
        assert_eq!(self.worker.value("absent"), None);
        started.elapsed()
    }

    /// Starts another worker and waits until it is ready.
    pub fn join(&self, name: &str, args: &[&str]) -> Node {
        start_worker(&self.env, &self.master, &self.dir.join(name), args)
    }

    pub fn stop(mut self) {
        self.worker.stop();
        self.master.stop();
    }
}

fn start_worker(env: &TestEnv, master: &Node, dir: &Path, args: &[&str]) -> Node {
    let port = master.port.to_string();
    env.node_spec("worker", free_port(), &[&["--master", &port], args].concat()).data(dir).spawn()
}

/// Starts a worker with an empty data directory and returns the time to its first response.
pub fn first_start(dir: &Path) -> Duration {
    let env = TestEnv::new();
    let master = env.node_spec("master", free_port(), &[]).data(&dir.join("master")).spawn();
    let started = Instant::now();
    let worker = start_worker(&env, &master, &dir.join("worker"), &[]);
    assert_eq!(worker.value("absent"), None);
    started.elapsed()
}

/// A server process other than catstore.
pub struct ExternalServer {
    child: ChildGuard,
    pub port: u16,
}

impl ExternalServer {
    /// Starts the server and waits until it accepts connections.
    pub fn start(program: &str, port: u16, arguments: &[String], dir: &Path) -> Result<ExternalServer> {
        let log = || fs::File::options().create(true).append(true).open(dir.join("log"));
        let child = Command::new(program)
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(log()?)
            .stderr(log()?)
            .spawn()
            .map_err(|error| format!("cannot run {program}: {error}; run `scripts/setup bench`"))?;
        let server = ExternalServer { child: ChildGuard(child), port };
        wait_until("the server listens", || TcpStream::connect(server.address()).ok());
        Ok(server)
    }

    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    pub fn pid(&self) -> u32 {
        self.child.0.id()
    }

    /// Sends `SIGTERM` and waits for the process to exit.
    pub fn stop(mut self) -> Result<()> {
        kill_process(Pid::from_child(&self.child.0), Signal::TERM)?;
        self.child.0.wait()?;
        Ok(())
    }
}
