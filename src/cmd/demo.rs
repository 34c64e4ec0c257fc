//! `catstore demo`: a cluster in a temporary folder, a value and a picture put and read back, until Ctrl-C. Its nodes are child
//! processes that end with it.

use super::{output, signals, status, text};
use crate::client::{Client, PutOptions};
use crate::error::{Error, ErrorCode, Result};
use crate::server::quote;
use rustix::process::{Pid, Signal, kill_process, set_parent_process_death_signal};
use std::io::{self, BufRead, BufReader};
use std::net::TcpListener;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// The picture that goes into `B`.
const PICTURE: &[u8] = include_bytes!("../../examples/cat.jpg");
/// Set for a node that is to end with the process that started it.
const VARIABLE: &str = "CATSTORE_ENDS_WITH_PARENT";
/// The master hears of the workers' keys and votes within this time.
const HEARTBEAT: Duration = Duration::from_secs(5);
const LOOK: Duration = Duration::from_millis(100);

/// Arguments of `catstore demo`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// How many workers: the first founds a group, the others clone it
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=64))]
    workers: u16,
    /// Ends when everything was shown, instead of waiting for Ctrl-C
    #[arg(long)]
    exit: bool,
}

/// Has this process end as by SIGTERM once the one that started it is gone, if that is a demo.
pub fn exit_with_parent() {
    if std::env::var_os(VARIABLE).is_some()
        && let Err(error) = set_parent_process_death_signal(Some(Signal::TERM))
    {
        log::warn!("this node may outlive the demo that started it: {error}");
    }
}

impl Args {
    /// Runs the demo.
    pub fn run(self) -> Result<()> {
        let stop = signals::shutdown_flag()?;
        let folder = tempfile::Builder::new()
            .prefix("catstore-demo-")
            .tempdir()
            .map_err(|error| Error::new(ErrorCode::Io, "no temporary folder can be made").cause(error))?;
        let mut nodes = Vec::new();
        let result = self.show(folder.path(), &mut nodes);
        while result.is_ok() && !self.exit && !stop.load(Ordering::Relaxed) {
            std::thread::sleep(LOOK);
        }
        // Workers first: they say goodbye to a master that still listens.
        while nodes.pop().is_some() {}
        result
    }

    fn show(&self, folder: &Path, nodes: &mut Vec<DemoNode>) -> Result<()> {
        let ports = free_ports(1 + self.workers)?;
        let master = ports[0].to_string();
        output::write(format!("a cluster in {}\n", folder.display()).as_bytes())?;
        nodes.push(DemoNode::start(&["master", &master], folder)?);
        for port in &ports[1..] {
            let port = port.to_string();
            // They share one machine, and there may be many.
            let mut arguments = vec!["worker", &port, "--master", &master, "--cache", "64MiB"];
            if nodes.len() > 1 {
                arguments.extend(["--clone", "0"]);
            }
            nodes.push(DemoNode::start(&arguments, folder)?);
        }
        let client = Client::connect(&master)?;
        put_and_get(&client, "A", b"happy", "text/plain; charset=utf-8")?;
        put_and_get(&client, "B", PICTURE, "image/jpeg")?;
        // The master hears within a second who votes, and of the keys.
        let (deadline, voters) = (Instant::now() + HEARTBEAT, usize::from((self.workers - 1) / 2 * 2 + 1));
        let mut status = status::fetch(&client)?;
        while Instant::now() < deadline
            && !status.groups.iter().all(|group| group.voters.len() >= voters && group.keys >= Some(2))
        {
            std::thread::sleep(LOOK);
            status = status::fetch(&client)?;
        }
        output::write(format!("\n{}", status::render(&status)).as_bytes())?;
        if self.exit {
            return Ok(());
        }
        let program = program();
        let text = format!(
            "\nIt is up until Ctrl-C. In a browser: http://127.0.0.1:{master}/\n\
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

/// This program as it was called.
fn program() -> String {
    quote(&std::env::args().next().unwrap_or_else(|| "catstore".to_owned()))
}

fn put_and_get(client: &Client, key: &str, value: &[u8], content_type: &str) -> Result<()> {
    let options = PutOptions { content_type: Some(content_type.to_owned()), ..PutOptions::default() };
    let stored = client.put_with(key, value, options)?;
    if client.get(key)?.is_none_or(|read| read.bytes != value) {
        return Err(Error::new(ErrorCode::Corrupt, format!("{key} came back different from what was put")));
    }
    let (size, version) = (text::format_bytes(value.len() as u64), stored.version);
    output::write(format!("{key}: {size} put as version {version}, read back byte for byte\n").as_bytes())
}

/// A node that runs as a child process. It is stopped when this value is dropped.
struct DemoNode {
    child: Child,
    /// Kept open, so that the node can write to it.
    output: BufReader<ChildStdout>,
}

impl DemoNode {
    /// Starts this same program, with its data in `folder`, and waits until it is ready. What it warns of stands on our standard error.
    fn start(arguments: &[&str], folder: &Path) -> Result<DemoNode> {
        let name = format!("{}-{}", arguments[0], arguments[1]);
        let wrong = |error| Error::new(ErrorCode::Io, format!("{name} cannot be started")).cause(error);
        let data = folder.join(&name).display().to_string();
        let arguments = [arguments, &["--data", &data]].concat();
        output::write(format!("$ {} {}\n", program(), arguments.join(" ")).as_bytes())?;
        let mut child = Command::new(std::env::current_exe().map_err(wrong)?)
            .args(arguments)
            // Nothing there is to steer it.
            .env_clear()
            .env(VARIABLE, "1")
            .env("RUST_LOG", "error")
            .current_dir(folder)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            // Ctrl-C on the terminal is for us; we stop the nodes in order.
            .process_group(0)
            .spawn()
            .map_err(wrong)?;
        let output = BufReader::new(child.stdout.take().expect("a pipe"));
        let mut node = DemoNode { child, output };
        let mut line = String::new();
        while !line.starts_with("ready ") {
            line.clear();
            if node.output.read_line(&mut line).map_err(wrong)? == 0 {
                return Err(Error::new(ErrorCode::Io, format!("{name} has ended by itself")));
            }
        }
        output::write(line.as_bytes())?;
        Ok(node)
    }
}

impl Drop for DemoNode {
    fn drop(&mut self) {
        // A child that was not waited for keeps its number: this cannot hit a stranger.
        if let (Ok(None), Some(pid)) = (self.child.try_wait(), Pid::from_raw(self.child.id().cast_signed())) {
            let _ = kill_process(pid, Signal::TERM);
        }
        let _ = self.child.wait();
    }
}

/// 3000, 3001 … where nobody listens; others where somebody does.
fn free_ports(count: u16) -> Result<Vec<u16>> {
    // All are held until all are found, so that they are distinct.
    let bind = |port| TcpListener::bind(("127.0.0.1", port));
    let held = (3000..3000 + count).map(|wished| bind(wished).or_else(|_| bind(0)));
    let ports = held.collect::<io::Result<Vec<TcpListener>>>().and_then(|held| {
        held.iter().map(|listener| Ok(listener.local_addr()?.port())).collect::<io::Result<_>>()
    });
    ports.map_err(|error| Error::new(ErrorCode::Io, "there is no free port").cause(error))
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
