//! `catstore demo`: runs a cluster in a temporary directory and stores two sample values. The nodes are child
//! processes that exit with the demo.

use crate::backoff::Backoff;
use crate::client::{Client, PutOptions};
use crate::cmd::admin::status;
use crate::cmd::terminal::{output, signals};
use crate::error::{Error, ErrorCode, Result};
use crate::node::shell_quote;
use crate::text;
use rustix::process::{Pid, Signal, kill_process, set_parent_process_death_signal};
use std::io::{self, BufRead, BufReader};
use std::net::TcpListener;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The value of key `B`.
const SAMPLE_IMAGE: &[u8] = include_bytes!("../../../examples/cat.jpg");
/// The environment variable that makes a node exit when its parent process exits.
const EXIT_WITH_PARENT_ENV: &str = "CATSTORE_EXIT_WITH_PARENT";
/// Maximum time to wait for heartbeats to report the voters and keys to the master.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Arguments of `catstore demo`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Number of workers, all in one replica group
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=64))]
    workers: u16,
    /// Exit after the demonstration instead of waiting for Ctrl-C
    #[arg(long)]
    exit: bool,
}

/// If this node was started by a demo, arranges for it to receive SIGTERM when the demo exits.
pub fn exit_with_parent() {
    if std::env::var_os(EXIT_WITH_PARENT_ENV).is_some()
        && let Err(error) = set_parent_process_death_signal(Some(Signal::TERM))
    {
        log::warn!("this node may outlive the demo that started it: {error}");
    }
}

impl Args {
    /// Runs the demo.
    pub fn run(self) -> Result<()> {
        let stop = signals::shutdown_flag()?;
        let dir = tempfile::Builder::new()
            .prefix("catstore-demo-")
            .tempdir()
            .map_err(|error| Error::new(ErrorCode::Io, "cannot create a temporary directory").cause(error))?;
        let mut nodes = Vec::new();
        let result = self.start_cluster(dir.path(), &mut nodes);
        while result.is_ok() && !self.exit && !stop.load(Ordering::Relaxed) {
            std::thread::sleep(POLL_INTERVAL);
        }
        // Stop the nodes in reverse order, so that the master is still up while the workers shut down.
        while nodes.pop().is_some() {}
        result
    }

    fn start_cluster(&self, dir: &Path, nodes: &mut Vec<DemoNode>) -> Result<()> {
        let ports = free_ports(1 + self.workers)?;
        let master = ports[0].to_string();
        output::write(format!("Starting a cluster in {}\n", dir.display()).as_bytes())?;
        nodes.push(DemoNode::start(&["master", &master], dir)?);
        for port in &ports[1..] {
            let port = port.to_string();
            // Keep the cache small, because many workers may share this machine.
            let mut arguments = vec!["worker", &port, "--master", &master, "--cache", "64MiB"];
            if nodes.len() > 1 {
                arguments.extend(["--clone", "0"]);
            }
            nodes.push(DemoNode::start(&arguments, dir)?);
        }
        let client = Client::connect(&master)?;
        put_and_get(&client, "A", b"happy", "text/plain; charset=utf-8")?;
        put_and_get(&client, "B", SAMPLE_IMAGE, "image/jpeg")?;
        // Wait for the next heartbeats to report the voters and key counts to the master.
        let mut backoff = Backoff::up_to(POLL_INTERVAL).within(STATUS_TIMEOUT);
        let (voters, mut status) = (usize::from((self.workers - 1) / 2 * 2 + 1), status::fetch(&client)?);
        while !status.groups.iter().all(|group| group.voters.len() >= voters && group.keys >= Some(2))
            && backoff.sleep()
        {
            status = status::fetch(&client)?;
        }
        output::write(format!("\n{}", status::render(&status)).as_bytes())?;
        if self.exit {
            return Ok(());
        }
        let program = program();
        let text = format!(
            "\nThe cluster runs until you press Ctrl-C. Web UI: http://127.0.0.1:{master}/\n\
             In another terminal, try:\n  \
             export CATSTORE_MASTER={master}\n  \
             {program} get A\n  \
             {program} get B -o cat.jpg\n  \
             {program} status --watch\n  \
             curl http://127.0.0.1:{master}/kv/A\n"
        );
        output::write(text.as_bytes())
    }
}

/// Returns a shell-quoted command that runs this program from any directory.
fn program() -> String {
    let invoked = std::env::args().next().unwrap_or_else(|| "catstore".to_owned());
    // A name without a slash was found on `PATH`.
    match std::path::absolute(&invoked) {
        Ok(path) if invoked.contains('/') => shell_quote(&path.to_string_lossy()),
        _ => shell_quote(&invoked),
    }
}

fn put_and_get(client: &Client, key: &str, value: &[u8], content_type: &str) -> Result<()> {
    let options = PutOptions { content_type: Some(content_type.to_owned()), ..PutOptions::default() };
    let stored = client.put_with(key, value, options)?;
    if client.get(key)?.is_none_or(|read| read.bytes != value) {
        return Err(Error::new(
            ErrorCode::Corrupt,
            format!("the value read from {key} differs from the value written"),
        ));
    }
    let (size, version) = (text::format_bytes(value.len() as u64), stored.version);
    output::write(format!("{key}: wrote {size} as version {version} and read it back\n").as_bytes())
}

/// A node running as a child process. Dropping it stops the node.
struct DemoNode {
    child: Child,
    /// Kept open so that the node's writes to standard output do not fail.
    output: BufReader<ChildStdout>,
}

impl DemoNode {
    /// Starts a node with its data under `dir` and waits until it is ready. The node inherits standard error.
    fn start(arguments: &[&str], dir: &Path) -> Result<DemoNode> {
        let name = format!("{}-{}", arguments[0], arguments[1]);
        let spawn_error = |error| Error::new(ErrorCode::Io, format!("cannot start {name}")).cause(error);
        let data = dir.join(&name).display().to_string();
        let arguments = [arguments, &["--data", &data]].concat();
        output::write(format!("$ {} {}\n", program(), arguments.join(" ")).as_bytes())?;
        let mut child = Command::new(std::env::current_exe().map_err(spawn_error)?)
            .args(arguments)
            // The user's `CATSTORE_*` variables must not affect the demo, except for the number of threads.
            .env_clear()
            .env(EXIT_WITH_PARENT_ENV, "1")
            .env("RUST_LOG", "error")
            .envs(std::env::var_os("CATSTORE_THREADS").map(|threads| ("CATSTORE_THREADS", threads)))
            .current_dir(dir)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            // Keep Ctrl-C from reaching the nodes, so that the demo can stop them in order.
            .process_group(0)
            .spawn()
            .map_err(spawn_error)?;
        let output = BufReader::new(child.stdout.take().expect("stdout is piped"));
        let mut node = DemoNode { child, output };
        let mut line = String::new();
        while !line.starts_with("ready ") {
            line.clear();
            if node.output.read_line(&mut line).map_err(spawn_error)? == 0 {
                return Err(Error::new(ErrorCode::Io, format!("{name} exited during startup")));
            }
        }
        output::write(line.as_bytes())?;
        Ok(node)
    }
}

impl Drop for DemoNode {
    fn drop(&mut self) {
        // A child's PID cannot be reused until it is reaped, so this cannot signal another process.
        if let (Ok(None), Some(pid)) = (self.child.try_wait(), Pid::from_raw(self.child.id().cast_signed())) {
            let _ = kill_process(pid, Signal::TERM);
        }
        let _ = self.child.wait();
    }
}

/// Returns `count` free ports, preferring 3000, 3001 and so on.
fn free_ports(count: u16) -> Result<Vec<u16>> {
    // Keep every listener open until the end, so that the ports are distinct.
    let bind = |port| TcpListener::bind(("127.0.0.1", port));
    let listeners = (3000..3000 + count).map(|preferred| bind(preferred).or_else(|_| bind(0)));
    let ports = listeners.collect::<io::Result<Vec<TcpListener>>>().and_then(|listeners| {
        listeners.iter().map(|listener| Ok(listener.local_addr()?.port())).collect::<io::Result<_>>()
    });
    ports.map_err(|error| Error::new(ErrorCode::Io, "cannot find a free port").cause(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_distinct_and_free() {
        let ports = free_ports(3).unwrap();
        let distinct: std::collections::HashSet<_> = ports.iter().collect();
        assert_eq!(distinct.len(), 3);
    }
}
