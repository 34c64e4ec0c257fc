//! Per-test isolation (directories, environment variables, ports) and helpers for running commands.

use crate::node_process::{Node, NodeSpec};
use crate::{WAIT_TIMEOUT, sleep_ms};
use serde_json::Value;
use std::collections::BTreeSet;
use std::io::{self, Read};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, LazyLock, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The binary under test: the absolute path in `CATSTORE_BIN`, or else the one that was built with the tests.
pub fn binary() -> &'static str {
    static PATH: LazyLock<String> = LazyLock::new(|| {
        std::env::var("CATSTORE_BIN").unwrap_or_else(|_| profile_dir().join("catstore").display().to_string())
    });
    &PATH
}

/// Returns the directory, such as `target/debug`, whose `build` holds the running test.
pub fn profile_dir() -> PathBuf {
    let test = std::env::current_exe().unwrap();
    test.ancestors().find(|dir| dir.ends_with("build")).and_then(Path::parent).unwrap().to_owned()
}

/// Makes the names of data directories unique.
static NEXT_NODE_ID: AtomicU32 = AtomicU32::new(0);

/// Returns an unused port.
///
/// The port is below the ephemeral range, so that no outgoing connection can take it while a node restarts.
/// No port is returned twice, because a master rejects a new worker at the address of an existing one.
///
/// Ports are probed by connecting rather than binding. If another test forked during the probe, the child
/// would inherit the listening socket and occupy the port until it calls `exec`.
pub fn free_port() -> u16 {
    use std::hash::{BuildHasher, RandomState};
    static ALLOCATED: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());
    let mut allocated = ALLOCATED.lock().expect("lock the allocated ports");
    for attempt in 0..10_000_u64 {
        let port = 12_000 + (RandomState::new().hash_one(attempt) % 20_000) as u16;
        if !allocated.contains(&port) && is_unused(port) {
            allocated.insert(port);
            return port;
        }
    }
    panic!("no free port between 12000 and 32000");
}

fn is_unused(port: u16) -> bool {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let result = TcpStream::connect_timeout(&address, Duration::from_secs(1));
    result.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

/// The exit code and output of a finished command.
#[derive(Debug)]
pub struct CmdOutput {
    pub code: i32,
    pub stdout: Vec<u8>,
    pub stderr: String,
}

impl CmdOutput {
    /// Returns the standard output as text.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.stdout).into_owned()
    }

    /// Parses the standard output as a single JSON document.
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.stdout)
            .unwrap_or_else(|error| panic!("not one JSON document ({error}): {self:?}"))
    }

    /// Asserts that the command exited with `code` and did not panic.
    #[track_caller]
    pub fn assert_exit(self, code: i32) -> CmdOutput {
        assert_eq!(self.code, code, "stdout: {}\nstderr: {}", self.text(), self.stderr);
        assert!(!self.stderr.contains("panicked at"), "{}", self.stderr);
        self
    }
}

/// A temporary directory that holds a test's home, cache, working and data directories. Removed on drop.
pub struct TestEnv {
    dir: tempfile::TempDir,
}

impl TestEnv {
    /// Creates an empty environment.
    #[expect(clippy::new_without_default, reason = "it creates directories")]
    pub fn new() -> TestEnv {
        crate::raise_open_file_limit();
        let dir = tempfile::Builder::new()
            .prefix("catstore-test-")
            .tempdir()
            .expect("create a temporary directory");
        let env = TestEnv { dir };
        for name in ["home", "data", "cache", "config", "tmp", "cwd"] {
            std::fs::create_dir(env.path(name)).expect("create a subdirectory");
        }
        env
    }

    /// Resolves `name` relative to the root of the environment.
    pub fn path(&self, name: impl AsRef<Path>) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Builds a command that is confined to this environment, with `cwd/` as its working directory.
    pub fn command(&self, program: &str) -> Command {
        // Reset SIGINT, which is ignored if the tests run in the background. The absolute path lets the
        // standard library avoid `fork`, whose child would briefly hold the file locks of stores that other
        // tests are closing.
        let mut command = Command::new("/usr/bin/env");
        command
            .args(["--default-signal=INT", program])
            .env_clear()
            .env("PATH", std::env::var_os("PATH").unwrap_or_default())
            .env("HOME", self.path("home"))
            .env("XDG_DATA_HOME", self.path("data"))
            .env("XDG_CACHE_HOME", self.path("cache"))
            .env("XDG_CONFIG_HOME", self.path("config"))
            .env("CATSTORE_CONFIG_DIR", self.path("config"))
            .env("TMPDIR", self.path("tmp"))
            .current_dir(self.path("cwd"))
            .stdin(Stdio::null());
        command
    }

    /// Runs `catstore` to completion.
    pub fn run(&self, args: &[&str]) -> CmdOutput {
        let mut command = self.command(binary());
        command.args(args);
        run_command(command, &[])
    }

    /// Runs a client subcommand with `CATSTORE_MASTER` pointing at `node`.
    pub fn run_at(&self, node: &Node, args: &[&str]) -> CmdOutput {
        self.run_with_input(node, args, &[])
    }

    /// Runs `catstore status --json` against `node` and returns its output.
    #[track_caller]
    pub fn status(&self, node: &Node) -> Value {
        self.run_at(node, &["status", "--json"]).assert_exit(0).json()
    }

    /// Like [`TestEnv::run_at`], with `input` on standard input.
    pub fn run_with_input(&self, node: &Node, args: &[&str], input: &[u8]) -> CmdOutput {
        let mut command = self.command(binary());
        command.args(args).env("CATSTORE_MASTER", node.port.to_string());
        run_command(command, input)
    }

    /// Returns the spec for a node with a new data directory, without starting the node.
    pub fn node_spec(&self, role: &str, port: u16, args: &[&str]) -> NodeSpec {
        let number = NEXT_NODE_ID.fetch_add(1, Ordering::Relaxed);
        let data = self.path(format!("{role}-{number}"));
        let mut all_args =
            vec![role.to_owned(), port.to_string(), "--data".into(), data.display().to_string()];
        all_args.extend(args.iter().map(|arg| (*arg).to_owned()));
        let command = self.command(binary());
        let env_vars = command
            .get_envs()
            .filter_map(|(key, value)| {
                Some((key.to_string_lossy().into_owned(), value?.to_string_lossy().into_owned()))
            })
            .collect();
        NodeSpec {
            program: binary().to_owned(),
            port,
            data,
            args: all_args,
            env_vars,
            cwd: self.path("cwd"),
            startup_timeout: WAIT_TIMEOUT,
            cgroup_procs: None,
        }
    }

    /// Starts a server that is a cluster of its own.
    pub fn server(&self, args: &[&str]) -> Node {
        self.start("server", args)
    }

    /// Starts a cluster of `count` servers in one group, and returns them in the order of their indexes. The first one
    /// leads.
    pub fn servers(&self, count: usize, args: &[&str]) -> Vec<Node> {
        found_cluster((0..count).map(|_| self.node_spec("server", free_port(), args)).collect())
    }

    /// Adds a server to the cluster of `member`, with the same token file unless `args` names one.
    pub fn join(&self, member: &Node, args: &[&str]) -> Node {
        let peers = member.spec.peers();
        let token_file = member.spec.option("--token-file");
        let mut args = [&["--peers", &peers], args].concat();
        if let Some(file) = &token_file
            && !args.contains(&"--token-file")
        {
            args.extend(["--token-file", file.as_str()]);
        }
        self.start("server", &args)
    }

    /// Adds a server in a group of its own. Without rebalancing, it gets no slots, and so forwards every request.
    pub fn join_new_group(&self, member: &Node, args: &[&str]) -> Node {
        let group = format!("group-{}", NEXT_NODE_ID.fetch_add(1, Ordering::Relaxed));
        self.join(member, &[&["--group", &group], args].concat())
    }

    /// Starts a master.
    pub fn master(&self) -> Node {
        self.start("master", &[])
    }

    /// Starts a worker that registers with `master`.
    pub fn worker(&self, master: &Node) -> Node {
        self.worker_with(master, &[])
    }

    /// Like [`TestEnv::worker`], with extra arguments.
    pub fn worker_with(&self, master: &Node, args: &[&str]) -> Node {
        let port = master.port.to_string();
        let mut all_args = vec!["--master", port.as_str()];
        all_args.extend_from_slice(args);
        self.start("worker", &all_args)
    }

    /// Starts a node on a free port, and retries if another process takes the port first.
    pub fn start(&self, role: &str, args: &[&str]) -> Node {
        for _ in 0..5 {
            let spec = self.node_spec(role, free_port(), args);
            let port = format!("{}", spec.port);
            match spec.try_spawn() {
                Ok(node) => return node,
                Err(output) if output.stderr.contains("in use") && output.stderr.contains(&port) => {}
                Err(output) => panic!("{role} did not start: exit {}\n{}", output.code, output.stderr),
            }
        }
        panic!("five consecutive ports were already in use");
    }
}

/// Like [`TestEnv::servers`], for servers that have no `--peers` yet.
pub fn found_cluster(mut specs: Vec<NodeSpec>) -> Vec<Node> {
    // Two servers cannot found a cluster, so the second one joins the first.
    let founders = if specs.len() < 3 { &specs[..1] } else { &specs };
    let peers = founders.iter().map(NodeSpec::advertised).collect::<Vec<_>>().join(",");
    specs.iter_mut().for_each(|spec| spec.args.extend(["--peers".to_owned(), peers.clone()]));
    let mut servers: Vec<Node> = specs.iter().map(NodeSpec::launch).collect();
    servers.iter_mut().for_each(Node::wait_ready);
    servers.sort_by_key(Node::index);
    servers[0].spec.open_cluster();
    servers
}

/// Runs a command to completion with `input` on standard input. Panics after [`WAIT_TIMEOUT`].
pub fn run_command(mut command: Command, input: &[u8]) -> CmdOutput {
    use std::io::Write;
    command.stdin(if input.is_empty() { Stdio::null() } else { Stdio::piped() });
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let mut stdout = CapturedPipe::from(child.stdout.take().expect("stdout"));
    let mut stderr = CapturedPipe::from(child.stderr.take().expect("stderr"));
    let stdin_writer = child.stdin.take().map(|mut stdin| {
        let input = input.to_vec();
        // Ignore write errors: the command may exit without reading its input.
        std::thread::spawn(move || drop(stdin.write_all(&input)))
    });
    let start = Instant::now();
    let status = loop {
        if let Some(status) = child.try_wait().expect("poll the process") {
            break status;
        }
        if start.elapsed() > WAIT_TIMEOUT {
            let _ = child.kill();
            let _ = child.wait();
            panic!("{command:?} did not exit within {WAIT_TIMEOUT:?}:\n{}", stderr.text());
        }
        sleep_ms(5);
    };
    if let Some(stdin_writer) = stdin_writer {
        stdin_writer.join().expect("join the stdin writer");
    }
    let stderr = String::from_utf8_lossy(&stderr.join()).into_owned();
    CmdOutput { code: status.code().unwrap_or(-1), stdout: stdout.join(), stderr }
}

/// A process that is killed when it goes out of scope.
pub struct ChildGuard(pub Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Collects the output of a pipe on a background thread.
pub struct CapturedPipe {
    bytes: Arc<Mutex<Vec<u8>>>,
    reader: Option<JoinHandle<()>>,
}

impl CapturedPipe {
    pub fn from(mut pipe: impl Read + Send + 'static) -> CapturedPipe {
        let bytes = Arc::new(Mutex::new(Vec::new()));
        let sink = Arc::clone(&bytes);
        let reader = std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(count @ 1..) = pipe.read(&mut buffer) {
                sink.lock().expect("lock the captured output").extend_from_slice(&buffer[..count]);
            }
        });
        CapturedPipe { bytes, reader: Some(reader) }
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.bytes.lock().expect("lock the captured output")).into_owned()
    }

    pub fn join(&mut self) -> Vec<u8> {
        if let Some(reader) = self.reader.take() {
            reader.join().expect("join the pipe reader");
        }
        self.bytes.lock().expect("lock the captured output").clone()
    }
}
