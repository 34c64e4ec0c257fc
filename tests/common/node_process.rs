//! Processes: a [`Launch`] says how one starts, a [`Node`] is one that runs.

use super::http_client::{self, Reply, Session};
use super::test_env::{BINARY, CapturedPipe, CmdOutput};
use super::{WAIT_TIMEOUT, sleep_ms, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{LazyLock, Mutex};
use std::time::{Duration, Instant};

/// The process that was last started for each port.
static STARTED: LazyLock<Mutex<HashMap<u16, u32>>> = LazyLock::new(Mutex::default);

/// The id of the process that was last started on `port`.
pub fn pid_for_port(port: u16) -> Option<u32> {
    STARTED.lock().expect("the started processes").get(&port).copied()
}

/// How a node starts; the same launch starts it again.
#[derive(Debug, Clone)]
pub struct NodeSpec {
    pub program: String,
    pub port: u16,
    pub data: PathBuf,
    pub args: Vec<String>,
    pub env_vars: Vec<(String, String)>,
    pub cwd: PathBuf,
    /// It must be ready within this time.
    pub startup_timeout: Duration,
    /// The file of a control group that it joins.
    pub cgroup_procs: Option<PathBuf>,
}

impl NodeSpec {
    /// The launch with an environment variable set.
    pub fn env(mut self, key: &str, value: &str) -> NodeSpec {
        self.env_vars.retain(|(known, _)| known != key);
        self.env_vars.push((key.into(), value.into()));
        self
    }

    /// The launch on another data folder.
    pub fn data(mut self, data: &Path) -> NodeSpec {
        let place = self.args.iter().position(|word| word == "--data").expect("--data");
        self.args[place + 1] = data.display().to_string();
        self.data = data.to_path_buf();
        self
    }

    /// The launch on another port.
    pub fn port(mut self, port: u16) -> NodeSpec {
        self.args[1] = port.to_string();
        self.port = port;
        self
    }

    /// The launch from another current folder.
    pub fn cwd(mut self, here: &Path) -> NodeSpec {
        self.cwd = here.to_path_buf();
        self
    }

    /// The command that this launch is.
    pub fn command(&self) -> Command {
        let mut command = Command::new(if self.cgroup_procs.is_some() { "/bin/sh" } else { &self.program });
        if let Some(group) = &self.cgroup_procs {
            command.args(["-c", "echo $$ >\"$0\" && exec \"$@\""]).arg(group).arg(&self.program);
        }
        command.env_clear().envs(self.env_vars.iter().map(|(key, value)| (key, value)));
        command.args(&self.args).current_dir(&self.cwd).stdin(Stdio::null());
        command
    }

    /// Starts the node and waits for its ready line; gives what it left if it ends instead.
    pub fn try_spawn(&self) -> Result<Node, CmdOutput> {
        let mut node = Node::spawn(self.clone(), self.command());
        let start = Instant::now();
        loop {
            let lines = node.out.text();
            if let Some(line) =
                lines.lines().find(|line| line.starts_with("ready ") && line.contains(" data "))
            {
                node.ready_line = line.to_owned();
                return Ok(node);
            }
            if let Some(code) = node.exit_code() {
                // Joined, so that everything it said is there.
                let (out, err) = node.end_of_output();
                node.watched = false;
                return Err(CmdOutput { code, stdout: out.into_bytes(), stderr: err });
            }
            if start.elapsed() > self.startup_timeout {
                let err = node.err.text();
                node.watched = false;
                panic!(
                    "{:?} printed no ready line within {:?}\nstdout: {lines}\nstderr: {err}",
                    self.args, self.startup_timeout
                );
            }
            sleep_ms(5);
        }
    }

    /// Starts the node, which must serve.
    #[track_caller]
    pub fn spawn(&self) -> Node {
        self.try_spawn().unwrap_or_else(|outcome| {
            panic!("{:?} ended with {} instead of serving:\n{}", self.args, outcome.code, outcome.stderr)
        })
    }

    /// Starts the node, which must refuse to: gives what it left.
    #[track_caller]
    pub fn expect_failure(&self) -> CmdOutput {
        match self.try_spawn() {
            Err(outcome) => {
                assert!(!outcome.stderr.contains("panicked at"), "{}", outcome.stderr);
                outcome
            }
            Ok(node) => panic!("{:?} serves although it should not: {}", self.args, node.ready_line),
        }
    }
}

/// A running (or killed) node.
pub struct Node {
    pub port: u16,
    pub data: PathBuf,
    pub spec: NodeSpec,
    /// The ready line.
    pub ready_line: String,
    child: Child,
    out: CapturedPipe,
    err: CapturedPipe,
    watched: bool,
}

impl Node {
    fn spawn(launch: NodeSpec, mut command: Command) -> Node {
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap_or_else(|error| panic!("{BINARY}: {error}"));
        STARTED.lock().expect("the started processes").insert(launch.port, child.id());
        let out = CapturedPipe::from(child.stdout.take().expect("stdout"));
        let err = CapturedPipe::from(child.stderr.take().expect("stderr"));
        let (port, data) = (launch.port, launch.data.clone());
        Node { port, data, spec: launch, ready_line: String::new(), child, out, err, watched: true }
    }

    /// Its process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Where it is reached.
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// What it has logged so far.
    pub fn log(&self) -> String {
        self.err.text()
    }

    /// Waits until it has logged this: its two outputs are read by two threads, in any order.
    #[track_caller]
    pub fn wait_for_log(&self, words: &str) {
        let start = Instant::now();
        while !self.log().contains(words) {
            assert!(start.elapsed() < WAIT_TIMEOUT, "nothing says {words:?}:\n{}", self.log());
            sleep_ms(5);
        }
    }

    /// Sends it a signal. Where that stops it, it has stopped: until one thread has taken the signal, others go on.
    pub fn signal(&self, signal: Signal) {
        let pid = Pid::from_raw(self.pid() as i32).expect("a process id");
        kill_process(pid, signal).expect("a signal to a node that runs");
        if signal == Signal::STOP {
            wait_until("it has stopped", || {
                let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid())).ok()?;
                status.contains("State:\tT").then_some(())
            });
        }
    }

    /// Kills it with -9.
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Its exit code if it has ended; -1 if a signal ended it.
    pub fn exit_code(&mut self) -> Option<i32> {
        self.child.try_wait().expect("the state of a child").map(|status| status.code().unwrap_or(-1))
    }

    /// Waits until it ends by itself.
    #[track_caller]
    pub fn wait(&mut self, limit: Duration) -> i32 {
        let start = Instant::now();
        loop {
            if let Some(code) = self.exit_code() {
                return code;
            }
            assert!(start.elapsed() < limit, "still running after {limit:?}:\n{}", self.log());
            sleep_ms(5);
        }
    }

    /// Sends SIGTERM and waits: it must exit 0 in time.
    #[track_caller]
    pub fn stop(&mut self) {
        self.signal(Signal::TERM);
        // 5 seconds are promised; the rest is for a loaded machine.
        let code = self.wait(Duration::from_secs(10));
        assert_eq!(code, 0, "after SIGTERM:\n{}", self.log());
    }

    /// Starts the same line again, after the process has ended.
    #[track_caller]
    pub fn restart(&mut self) {
        assert!(self.exit_code().is_some(), "it still runs");
        let fresh = self.spec.spawn();
        drop(std::mem::replace(self, fresh));
    }

    /// Kills it with -9, and starts it again.
    #[track_caller]
    pub fn kill_and_restart(&mut self) {
        self.kill();
        self.restart();
    }

    fn end_of_output(&mut self) -> (String, String) {
        let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
        (text(self.out.join()), text(self.err.join()))
    }

    /// One request on a connection of its own.
    #[track_caller]
    pub fn request(&self, method: &str, path: &str, headers: &[(&str, &str)], body: Option<&[u8]>) -> Reply {
        Session::new(self.port)
            .send(method, path, headers, body)
            .unwrap_or_else(|error| panic!("{method} {path} on port {}: {error}\n{}", self.port, self.log()))
    }

    /// `GET path`.
    #[track_caller]
    pub fn get(&self, path: &str) -> Reply {
        self.request("GET", path, &[], None)
    }

    /// `PUT /kv/KEY`, which must work.
    #[track_caller]
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Reply {
        let reply = self.request("PUT", &kv(key), &[], Some(value.as_ref()));
        assert!(matches!(reply.status, 200 | 201), "{} {}", reply.status, reply.text());
        reply
    }

    /// The value of a key, if it is there.
    #[track_caller]
    pub fn value(&self, key: impl AsRef<[u8]>) -> Option<Vec<u8>> {
        let reply = self.get(&kv(key));
        match reply.status {
            200 => Some(reply.body),
            404 => {
                reply.assert_problem(404, "not_found");
                None
            }
            status => panic!("{status} {}", reply.text()),
        }
    }

    /// Asserts that the key has this value.
    #[track_caller]
    pub fn assert_value(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        let shown = String::from_utf8_lossy(key.as_ref()).into_owned();
        let found = self.value(key).unwrap_or_else(|| panic!("{shown} is not there ({})", self.ready_line));
        let start = String::from_utf8_lossy(&found[..found.len().min(40)]).into_owned();
        assert!(found == value.as_ref(), "{shown} is {start:?}, {} bytes ({})", found.len(), self.ready_line);
    }

    /// Bytes as they are, on a connection of their own.
    pub fn send_raw(&self, bytes: &[u8]) -> std::io::Result<Reply> {
        http_client::send_raw(self.port, bytes)
    }
}

/// The path of a key's resource.
pub fn kv(key: impl AsRef<[u8]>) -> String {
    format!("/kv/{}", http_client::percent_encode(key))
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
        let (_, err) = self.end_of_output();
        if !self.watched {
            return;
        }
        if std::thread::panicking() {
            let lines: Vec<&str> = err.lines().collect();
            let tail = lines[lines.len().saturating_sub(30)..].join("\n");
            eprintln!("--- the last that {:?} said:\n{tail}\n---", self.spec.args);
        } else if err.contains("panicked at") {
            panic!("{:?} panicked:\n{err}", self.spec.args);
        }
    }
}
