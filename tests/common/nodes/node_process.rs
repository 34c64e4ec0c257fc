//! Node processes. A [`NodeSpec`] describes how to start a node, and a [`Node`] is the running process.

use crate::http_client::{self, Reply, Session};
use crate::test_env::{CapturedPipe, CmdOutput, binary, run_command};
use crate::{WAIT_TIMEOUT, sleep_ms, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{LazyLock, Mutex};
use std::time::{Duration, Instant};

/// The most recently started process for each port.
static PID_BY_PORT: LazyLock<Mutex<HashMap<u16, u32>>> = LazyLock::new(Mutex::default);

/// Returns the PID of the process most recently started on `port`.
pub fn pid_for_port(port: u16) -> Option<u32> {
    PID_BY_PORT.lock().expect("lock the PID table").get(&port).copied()
}

/// The command line and environment of a node. Also used to restart it.
#[derive(Debug, Clone)]
pub struct NodeSpec {
    pub program: String,
    pub port: u16,
    pub data: PathBuf,
    pub args: Vec<String>,
    pub env_vars: Vec<(String, String)>,
    pub cwd: PathBuf,
    /// Maximum time to wait for the ready line.
    pub startup_timeout: Duration,
    /// The `cgroup.procs` file of a cgroup for the process to join.
    pub cgroup_procs: Option<PathBuf>,
}

impl NodeSpec {
    /// Sets an environment variable.
    pub fn env(mut self, key: &str, value: &str) -> NodeSpec {
        self.env_vars.retain(|(name, _)| name != key);
        self.env_vars.push((key.into(), value.into()));
        self
    }

    /// Sets the data directory.
    pub fn data(mut self, data: &Path) -> NodeSpec {
        let position = self.args.iter().position(|arg| arg == "--data").expect("--data");
        self.args[position + 1] = data.display().to_string();
        self.data = data.to_path_buf();
        self
    }

    /// Sets the port.
    pub fn port(mut self, port: u16) -> NodeSpec {
        self.args[1] = port.to_string();
        self.port = port;
        self
    }

    /// Adds an option to the command line.
    pub fn with_option(mut self, name: &str, value: &str) -> NodeSpec {
        self.args.extend([name.to_owned(), value.to_owned()]);
        self
    }

    /// Moves the node to a free port, and tells it so with `--renamed-from`.
    pub fn renamed(self) -> NodeSpec {
        let previous = self.advertised();
        self.port(crate::free_port()).with_option("--renamed-from", &previous)
    }

    /// Sets the working directory.
    pub fn cwd(mut self, cwd: &Path) -> NodeSpec {
        self.cwd = cwd.to_path_buf();
        self
    }

    /// Returns the address at which other nodes reach this one.
    pub fn advertised(&self) -> String {
        self.option("--advertise").unwrap_or_else(|| format!("127.0.0.1:{}", self.port))
    }

    /// Returns the `--peers` with which a server joins this one.
    pub fn peers(&self) -> String {
        self.option("--peers").unwrap_or_else(|| self.advertised())
    }

    pub(crate) fn option(&self, name: &str) -> Option<String> {
        self.args.iter().skip_while(|arg| *arg != name).nth(1).cloned()
    }

    /// Builds the command without running it.
    pub fn command(&self) -> Command {
        let mut command = Command::new(if self.cgroup_procs.is_some() { "/bin/sh" } else { &self.program });
        if let Some(procs_file) = &self.cgroup_procs {
            command.args(["-c", "echo $$ >\"$0\" && exec \"$@\""]).arg(procs_file).arg(&self.program);
        }
        command.env_clear().envs(self.env_vars.iter().map(|(key, value)| (key, value)));
        command.args(&self.args).current_dir(&self.cwd).stdin(Stdio::null());
        command
    }

    /// Runs `catstore init` with the credentials of this server, if it has any, unless it waits for a restore.
    #[track_caller]
    pub fn open_cluster(&self) {
        let has_tokens = self.option("--token-file").is_some()
            || self.env_vars.iter().any(|(name, _)| name == "CATSTORE_TOKEN_FILE");
        if !has_tokens || self.args.iter().any(|arg| arg == "--await-restore") {
            return;
        }
        let mut args = vec!["init".to_owned(), "--master".to_owned(), self.port.to_string()];
        for name in ["--token-file", "--ca"] {
            args.extend(self.option(name).into_iter().flat_map(|value| [name.to_owned(), value]));
        }
        let init = NodeSpec { program: crate::binary().to_owned(), args, cgroup_procs: None, ..self.clone() };
        crate::run_command(init.command(), &[]).assert_exit(0);
    }

    /// Starts the node without waiting for it.
    pub fn launch(&self) -> Node {
        Node::spawn(self.clone(), self.command())
    }

    /// Starts the node and waits for its ready line. If the node exits first, returns its output as the error.
    pub fn try_spawn(&self) -> Result<Node, CmdOutput> {
        let mut node = self.launch();
        node.try_wait_ready().map(|()| node)
    }

    /// Starts the node, and panics if it exits before it is ready.
    #[track_caller]
    pub fn spawn(&self) -> Node {
        self.try_spawn().unwrap_or_else(|output| {
            panic!("{:?} exited with code {} during startup:\n{}", self.args, output.code, output.stderr)
        })
    }

    /// Starts a node that is expected to exit during startup, and returns its output.
    #[track_caller]
    pub fn expect_failure(&self) -> CmdOutput {
        match self.try_spawn() {
            Err(output) => {
                assert!(!output.stderr.contains("panicked at"), "{}", output.stderr);
                output
            }
            Ok(node) => panic!("{:?} started but should have failed: {}", self.args, node.ready_line),
        }
    }
}

/// A running (or killed) node.
pub struct Node {
    pub port: u16,
    pub data: PathBuf,
    pub spec: NodeSpec,
    /// The `ready ...` line that the node printed at startup.
    pub ready_line: String,
    child: Child,
    stdout: CapturedPipe,
    stderr: CapturedPipe,
    check_on_drop: bool,
}

impl Node {
    fn spawn(spec: NodeSpec, mut command: Command) -> Node {
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap_or_else(|error| panic!("{}: {error}", spec.program));
        PID_BY_PORT.lock().expect("lock the PID table").insert(spec.port, child.id());
        let stdout = CapturedPipe::from(child.stdout.take().expect("stdout"));
        let stderr = CapturedPipe::from(child.stderr.take().expect("stderr"));
        let port = spec.port;
        let data = spec.data.clone();
        Node { port, data, spec, ready_line: String::new(), child, stdout, stderr, check_on_drop: true }
    }

    /// Waits for the ready line. If the node exits first, returns its output as the error.
    pub fn try_wait_ready(&mut self) -> Result<(), CmdOutput> {
        let start = Instant::now();
        loop {
            let lines = self.stdout.text();
            if let Some(line) =
                lines.lines().find(|line| line.starts_with("ready ") && line.contains(" data "))
            {
                self.ready_line = line.to_owned();
                return Ok(());
            }
            if let Some(code) = self.exit_code() {
                // Wait for the reader threads, so that the output is complete.
                let (stdout, stderr) = self.collect_output();
                self.check_on_drop = false;
                return Err(CmdOutput { code, stdout: stdout.into_bytes(), stderr });
            }
            if start.elapsed() > self.spec.startup_timeout {
                let stderr = self.stderr.text();
                self.check_on_drop = false;
                panic!(
                    "{:?} printed no ready line within {:?}\nstdout: {lines}\nstderr: {stderr}",
                    self.spec.args, self.spec.startup_timeout
                );
            }
            sleep_ms(5);
        }
    }

    /// Waits for the ready line, and panics if the node exits first.
    #[track_caller]
    pub fn wait_ready(&mut self) {
        if let Err(CmdOutput { code, stderr, .. }) = self.try_wait_ready() {
            panic!("{:?} exited with code {code} during startup:\n{stderr}", self.spec.args)
        }
    }

    /// Returns the index of a server or worker that is ready.
    pub fn index(&self) -> usize {
        self.ready_line
            .split(' ')
            .nth(2)
            .and_then(|index| index.parse().ok())
            .expect("the ready line has an index")
    }

    /// Returns the directory that holds the keys of a server.
    pub fn worker_dir(&self) -> PathBuf {
        self.data.join("worker")
    }

    /// Returns the process ID.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the address on which the node listens.
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Returns the node's standard error so far.
    pub fn log(&self) -> String {
        self.stderr.text()
    }

    /// Waits until the log contains `text`. Standard output and standard error are read by separate threads,
    /// so the log may lag behind the ready line.
    #[track_caller]
    pub fn wait_for_log(&self, text: &str) {
        let start = Instant::now();
        while !self.log().contains(text) {
            assert!(start.elapsed() < WAIT_TIMEOUT, "log does not contain {text:?}:\n{}", self.log());
            sleep_ms(5);
        }
    }

    /// Sends a signal. For SIGSTOP, also waits until the process has stopped, because its threads keep
    /// running until one of them handles the signal.
    pub fn signal(&self, signal: Signal) {
        let pid = Pid::from_raw(self.pid() as i32).expect("the PID is valid");
        kill_process(pid, signal).expect("signal the node");
        if signal == Signal::STOP {
            wait_until("the process has stopped", || {
                let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid())).ok()?;
                status.contains("State:\tT").then_some(())
            });
        }
    }

    /// Kills the process with SIGKILL and reaps it.
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Returns the exit code, or `None` if the process is still running. Returns -1 if it was killed by a signal.
    pub fn exit_code(&mut self) -> Option<i32> {
        self.child.try_wait().expect("poll the process").map(|status| status.code().unwrap_or(-1))
    }

    /// Waits for the process to exit and returns its exit code.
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

    /// Sends SIGTERM and asserts that the node exits with code 0.
    #[track_caller]
    pub fn stop(&mut self) {
        self.signal(Signal::TERM);
        let code = self.wait(WAIT_TIMEOUT);
        assert_eq!(code, 0, "after SIGTERM:\n{}", self.log());
    }

    /// Starts the node again with the same command line. The process must have exited.
    #[track_caller]
    pub fn restart(&mut self) {
        assert!(self.exit_code().is_some(), "the node is still running");
        let restarted = self.spec.spawn();
        drop(std::mem::replace(self, restarted));
    }

    /// Kills the node with SIGKILL and starts it again.
    #[track_caller]
    pub fn kill_and_restart(&mut self) {
        self.kill();
        self.restart();
    }

    fn collect_output(&mut self) -> (String, String) {
        let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
        (text(self.stdout.join()), text(self.stderr.join()))
    }

    /// Sends one request on a new connection.
    #[track_caller]
    pub fn request(&self, method: &str, path: &str, headers: &[(&str, &str)], body: Option<&[u8]>) -> Reply {
        Session::new(self.port)
            .send(method, path, headers, body)
            .unwrap_or_else(|error| panic!("{method} {path} on port {}: {error}\n{}", self.port, self.log()))
    }

    /// Runs `catstore settings` with `options` against this node, and asserts that it succeeds.
    #[track_caller]
    pub fn change_settings(&self, options: &[&str]) {
        let mut command = Command::new(binary());
        command.env_clear().env("CATSTORE_CONFIG_DIR", "").current_dir(&self.spec.cwd);
        command.args(["settings", "--master", &self.address()]).args(options);
        if let Some(file) = self.spec.option("--token-file") {
            command.args(["--token-file", &file]);
        }
        run_command(command, &[]).assert_exit(0);
    }

    /// Turns automatic rebalancing off, so that groups that are added later get no slots.
    #[track_caller]
    pub fn stop_rebalancing(&self) {
        self.change_settings(&["--rebalance", "off"]);
    }

    /// Limits the bandwidth of moves, in bytes per second.
    #[track_caller]
    pub fn set_move_rate(&self, rate: u64) {
        self.change_settings(&["--move-rate", &rate.to_string()]);
    }

    /// Sends `GET path`.
    #[track_caller]
    pub fn get(&self, path: &str) -> Reply {
        self.request("GET", path, &[], None)
    }

    /// Sends `PUT /kv/KEY` and asserts that it succeeds.
    #[track_caller]
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Reply {
        let reply = self.request("PUT", &kv(key), &[], Some(value.as_ref()));
        assert!(matches!(reply.status, 200 | 201), "{} {}", reply.status, reply.text());
        reply
    }

    /// Returns the value of a key, or `None` if it does not exist.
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
        let name = String::from_utf8_lossy(key.as_ref()).into_owned();
        let found = self.value(key).unwrap_or_else(|| panic!("{name} does not exist ({})", self.ready_line));
        let prefix = String::from_utf8_lossy(&found[..found.len().min(40)]).into_owned();
        assert!(found == value.as_ref(), "{name} is {prefix:?}, {} bytes ({})", found.len(), self.ready_line);
    }

    /// Sends raw bytes on a new connection and reads one reply.
    pub fn send_raw(&self, bytes: &[u8]) -> std::io::Result<Reply> {
        http_client::send_raw(self.port, bytes)
    }
}

/// Returns the URL path of a key.
pub fn kv(key: impl AsRef<[u8]>) -> String {
    format!("/kv/{}", http_client::percent_encode(key))
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
        let (_, stderr) = self.collect_output();
        if !self.check_on_drop {
            return;
        }
        if std::thread::panicking() {
            let lines: Vec<&str> = stderr.lines().collect();
            let tail = lines[lines.len().saturating_sub(30)..].join("\n");
            eprintln!("--- last log lines of {:?}:\n{tail}\n---", self.spec.args);
        } else if stderr.contains("panicked at") {
            panic!("{:?} panicked:\n{stderr}", self.spec.args);
        }
    }
}
