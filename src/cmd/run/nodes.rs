//! `catstore server [PORT]`, `catstore master [PORT]` and `catstore worker PORT`, the commands that run a node.

use super::demo;
use crate::client::parse_address;
use crate::cluster::topology::DEFAULT_GROUP;
use crate::cmd::options::{NodeArgs, masters_or_default, parse_name, parse_peer, parse_size};
use crate::cmd::terminal::output;
use crate::encoding::duration;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::MAX_VALUE_SIZE;
use crate::node::{
    self, Exit, MasterOptions, NodeOptions, SentinelOptions, WorkerOptions, address, recover_topology,
};
use crate::server::listen;
use crate::telemetry::stderr;
use clap::builder::BoolishValueParser;
use std::num::ParseIntError;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// The default distance from the Sentinel port to its data port. Servers on one host often have consecutive
/// Sentinel ports.
const SENTINEL_DATA_OFFSET: u16 = 100;

/// The free disk space, in bytes, below which a master rejects changes. A LevelDB compaction writes four
/// memtables and the files that they overlap before it deletes anything.
const MASTER_DISK_RESERVE: u64 = 192 << 20;
const MAX_DEFAULT_RESERVE: u64 = 1 << 30;

/// Arguments of `catstore server`.
#[derive(Debug, clap::Args)]
pub struct ServerArgs {
    /// Port to listen on; 0 selects a free port
    #[arg(value_name = "PORT", env = "CATSTORE_PORT", default_value = "3000")]
    port: u16,
    /// The servers that create the cluster, and through which any other joins it: at least three, the same on every
    /// machine. The default port is this server's own
    #[arg(long, value_name = "HOST[:PORT],…", env = "CATSTORE_PEERS", value_delimiter = ',')]
    peers: Vec<String>,
    /// The replica group to join or create. Each group stores a share of the keys
    #[arg(long, value_name = "NAME", env = "CATSTORE_GROUP", default_value = DEFAULT_GROUP, value_parser = parse_name)]
    group: String,
    /// Replace this lost server or worker, which had another name than this server
    #[arg(long, value_name = "NAME|IDX", env = "CATSTORE_REPLACE")]
    replace: Option<String>,
    /// If no replica of this server's group remains, restart the group with no data
    #[arg(long, env = "CATSTORE_ACCEPT_DATA_LOSS", value_parser = BoolishValueParser::new())]
    accept_data_loss: bool,
    /// If this node creates the cluster, keep applications out until `catstore restore` has completed
    #[arg(long, env = "CATSTORE_AWAIT_RESTORE", value_parser = BoolishValueParser::new())]
    await_restore: bool,
    /// Like --plaintext, unless there are --peers. The default command of the image has it
    #[arg(long, hide = true)]
    plaintext_if_alone: bool,
    #[command(flatten)]
    store: StoreArgs,
    #[command(flatten)]
    pub node: NodeArgs,
}

/// Arguments of `catstore master`.
#[derive(Debug, clap::Args)]
pub struct MasterArgs {
    /// Port to listen on; 0 selects a free port
    #[arg(value_name = "PORT", env = "CATSTORE_PORT", default_value = "3000")]
    port: u16,
    /// Join the cluster of these masters (comma-separated)
    #[arg(long, value_name = "ADDR,…", env = "CATSTORE_JOIN")]
    #[arg(value_delimiter = ',', value_parser = parse_address)]
    join: Vec<String>,
    /// Comma-separated addresses of the cluster's nodes. A master with an empty data directory does not create a
    /// cluster if one of them belongs to one already; it rejoins that cluster, or exits. If it is in the list
    /// itself, it waits for all of them, as a server waits for its --peers
    #[arg(
        long,
        value_name = "ADDR,…",
        value_delimiter = ',',
        env = "CATSTORE_MASTER",
        hide_env_values = true
    )]
    master: Vec<String>,
    /// Replace this lost master; the new master gets its own address and index
    #[arg(long, value_name = "IDX", env = "CATSTORE_REPLACE", requires = "join")]
    replace: Option<u32>,
    /// If the data of all masters is lost, rebuild the topology from these workers and any other workers that
    /// they know about. Shows the result and prompts for confirmation
    #[arg(long, value_name = "ADDR,…", env = "CATSTORE_RECOVER", conflicts_with = "join")]
    #[arg(value_delimiter = ',', value_parser = parse_address)]
    recover: Vec<String>,
    /// Skip the confirmation prompt of --recover
    #[arg(short, long, env = "CATSTORE_YES", requires = "recover", value_parser = BoolishValueParser::new())]
    yes: bool,
    /// If this node creates the cluster, keep applications out until `catstore restore` has completed
    #[arg(long, env = "CATSTORE_AWAIT_RESTORE", value_parser = BoolishValueParser::new())]
    await_restore: bool,
    #[command(flatten)]
    pub node: NodeArgs,
}

/// Arguments of `catstore worker`.
#[derive(Debug, clap::Args)]
pub struct WorkerArgs {
    /// Port to listen on; 0 selects a free port
    #[arg(value_name = "PORT", env = "CATSTORE_PORT", required_unless_present = "port_option")]
    port: Option<u16>,
    /// Comma-separated master addresses [default: $MASTER, or 127.0.0.1:3000]
    #[arg(
        long,
        value_name = "ADDR,…",
        value_delimiter = ',',
        env = "CATSTORE_MASTER",
        hide_env_values = true
    )]
    master: Vec<String>,
    /// Join the group of this worker as a replica, even if that worker has since been removed. In an empty cluster,
    /// --clone 0 creates worker 0 [default: $CLONE]
    #[arg(long, value_name = "IDX", env = "CATSTORE_CLONE", value_parser = parse_index)]
    clone: Option<Index>,
    /// Replace this lost worker in its group; the new worker gets its own index
    #[arg(long, value_name = "NAME|IDX", env = "CATSTORE_REPLACE")]
    replace: Option<String>,
    /// Allow --replace when no replica of the group remains; the group restarts with no data
    #[arg(long, env = "CATSTORE_ACCEPT_DATA_LOSS", requires = "replace")]
    #[arg(value_parser = BoolishValueParser::new())]
    accept_data_loss: bool,
    #[command(flatten)]
    store: StoreArgs,
    #[command(flatten)]
    pub node: NodeArgs,
}

/// The options of a node that stores keys.
#[derive(Debug, clap::Args)]
struct StoreArgs {
    /// Directory that `/put_file` may read from [default: the current directory, if listening on loopback]
    #[arg(long, value_name = "DIR", env = "CATSTORE_FILES")]
    files: Option<PathBuf>,
    /// How a leader confirms its leadership for a read: by asking a quorum, or with a lease. A lease saves a
    /// round trip, but returns old values after the machine was paused
    #[arg(long, value_name = "quorum|lease", env = "CATSTORE_READS", default_value = "quorum")]
    #[arg(value_parser = ["lease", "quorum"], hide_possible_values = true)]
    reads: String,
    /// Maximum size of a value
    #[arg(long, value_name = "BYTES", env = "CATSTORE_MAX_VALUE", default_value = "1TiB")]
    #[arg(value_parser = parse_size)]
    max_value: usize,
    /// Reject new data when free disk space falls below this size [default: 1GiB, or a fifth of the volume if
    /// that is less]
    #[arg(long, value_name = "BYTES", env = "CATSTORE_RESERVE", value_parser = parse_size)]
    reserve: Option<usize>,
    /// Retain changes for this long, so that watchers can resume
    #[arg(long, value_name = "DURATION", env = "CATSTORE_WATCH_HISTORY", default_value = "5m")]
    #[arg(value_parser = duration::parse)]
    watch_history: Duration,
    /// Answer the discovery commands of Redis Sentinel on this port, usually 26379
    #[arg(long, value_name = "PORT", env = "CATSTORE_SENTINEL_PORT")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    sentinel_port: Option<u16>,
    /// The port to which Sentinel sends its clients [default: --sentinel-port plus 100]
    #[arg(long, value_name = "PORT", env = "CATSTORE_SENTINEL_DATA_PORT", requires = "sentinel_port")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    sentinel_data_port: Option<u16>,
    /// Service names to list for Sentinel clients that, like redis-py, look for theirs in the list
    #[arg(long, value_name = "NAME,…", env = "CATSTORE_SENTINEL_NAME", default_value = "mymaster,catstore")]
    #[arg(value_delimiter = ',', value_parser = parse_name)]
    sentinel_name: Vec<String>,
    /// Serve Redis Cluster clients on this port, such as 7379
    #[arg(long, value_name = "PORT", env = "CATSTORE_CLUSTER_PORT")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    cluster_port: Option<u16>,
}

/// A worker index, or `None` for an empty string. The alias stops clap from treating the value as optional.
type Index = Option<u32>;

fn parse_index(text: &str) -> Result<Index, ParseIntError> {
    if text.trim().is_empty() { Ok(None) } else { text.trim().parse().map(Some) }
}

fn parse_legacy_clone(text: &str) -> Result<Index> {
    parse_index(text).map_err(|error| {
        Error::new(ErrorCode::Usage, format!("invalid worker index {text:?} in $CLONE")).cause(error)
    })
}

/// Parses and sorts `--peers`. `port` is the default port.
fn parse_peers(peers: &[String], port: u16) -> Result<Vec<String>> {
    let texts = peers.iter().map(|text| text.trim()).filter(|text| !text.is_empty());
    let mut peers: Vec<String> = texts.map(|text| parse_peer(text, port)).collect::<Result<_>>()?;
    peers.sort_unstable();
    let usage = |detail: String, hint: &str| Err(Error::new(ErrorCode::Usage, detail).hint(hint));
    if let Some([peer, _]) = peers.windows(2).find(|pair| pair[0] == pair[1]) {
        return usage(format!("--peers names {peer} twice"), "list each server once");
    }
    if peers.len() == 2 {
        return usage("--peers names two servers, which tolerate no failure".into(), "list at least three");
    }
    match (peers.iter().find(|peer| is_local(peer)), peers.iter().find(|peer| !is_local(peer))) {
        (Some(local), Some(remote)) => usage(
            format!("--peers names {local}, which {remote} could not reach"),
            "use names or addresses that every server can reach",
        ),
        _ => Ok(peers),
    }
}

/// Returns the default of `--reserve` for the directory `data`, which need not exist.
fn default_reserve(data: &Path) -> u64 {
    (crate::store::volume_size(data) / 5).min(MAX_DEFAULT_RESERVE)
}

fn is_local(peer: &str) -> bool {
    address::is_loopback(address::host_of(peer))
}

impl ServerArgs {
    /// Runs the server until a signal stops it.
    pub fn run(self) -> Result<()> {
        let options = self.options()?;
        demo::exit_with_parent();
        run(options)
    }

    fn options(mut self) -> Result<NodeOptions> {
        let port = self.node.port_option.unwrap_or(self.port);
        let peers = parse_peers(&self.peers, port)?;
        if peers.iter().any(|peer| !is_local(peer)) {
            self.node.host.get_or_insert_with(|| "::".to_owned());
        } else if peers.iter().any(|peer| peer.starts_with('[')) {
            self.node.host.get_or_insert_with(|| "::1".to_owned());
        }
        let mut node = self.node.node_options("server", port)?;
        if peers.is_empty() {
            self.node.warn_of_other_stores("server", &node.data);
        }
        node.plaintext |= self.plaintext_if_alone && peers.is_empty();
        node.server_group = Some(self.group);
        node.allow_hosts.extend(peers.iter().cloned());
        node.peers = peers;
        let worker = self.store.add_worker(&mut node)?;
        worker.replace = self.replace;
        worker.accept_data_loss = self.accept_data_loss;
        let reserve = worker.reserve;
        node.awaits_restore = self.await_restore;
        let master = add_master(&mut node);
        master.reserve = reserve.min(MASTER_DISK_RESERVE);
        Ok(node)
    }
}

/// Gives `node` a master, and returns its options.
fn add_master(node: &mut NodeOptions) -> &mut MasterOptions {
    let master = MasterOptions {
        reserve: default_reserve(&node.data).min(MASTER_DISK_RESERVE),
        known_nodes: Vec::new(),
        replace: None,
        recovered: None,
    };
    node.master.insert(master)
}

/// Fails if two ports of `node` are the same. The failure to bind the second would blame another process.
fn check_distinct_ports(node: &NodeOptions) -> Result<()> {
    let mut ports = vec![("the main port", node.port)];
    if let Some(sentinel) = &node.sentinel {
        ports.push(("--sentinel-port", sentinel.port));
        ports.push(("--sentinel-data-port", sentinel.data_port));
    }
    ports.extend(node.cluster_port.map(|port| ("--cluster-port", port)));
    for (index, (name, port)) in ports.iter().enumerate() {
        if let Some((earlier, _)) = ports[..index].iter().find(|(_, other)| other == port) {
            return Err(Error::new(ErrorCode::Usage, format!("{earlier} and {name} are both {port}"))
                .hint(format!("choose another {name}")));
        }
    }
    Ok(())
}

impl StoreArgs {
    /// Gives `node` a worker that names no group, and returns its options.
    fn add_worker(self, node: &mut NodeOptions) -> Result<&mut WorkerOptions> {
        if self.max_value as u64 > MAX_VALUE_SIZE {
            let detail =
                format!("--max-value {} exceeds the limit of {MAX_VALUE_SIZE} bytes", self.max_value);
            return Err(Error::new(ErrorCode::Usage, detail).hint("use at most 64TiB"));
        }
        if let Some(port) = self.sentinel_port {
            let Some(data_port) = self.sentinel_data_port.or(port.checked_add(SENTINEL_DATA_OFFSET)) else {
                let detail = format!("--sentinel-port {port} leaves no room for its data port");
                return Err(Error::new(ErrorCode::Usage, detail).hint("add --sentinel-data-port PORT"));
            };
            node.sentinel = Some(SentinelOptions { port, data_port, names: self.sentinel_name });
        }
        node.cluster_port = self.cluster_port;
        check_distinct_ports(node)?;
        let worker = WorkerOptions {
            reserve: self.reserve.map_or_else(|| default_reserve(&node.data), |reserve| reserve as u64),
            clone: None,
            replace: None,
            accept_data_loss: false,
            files: self.files,
            max_value: self.max_value as u64,
            watch_history: self.watch_history,
            quorum_reads: self.reads == "quorum",
        };
        Ok(node.worker.insert(worker))
    }
}

impl MasterArgs {
    /// Runs the master until a signal stops it.
    pub fn run(self) -> Result<()> {
        let mut node = self.node.node_options("master", self.node.port_option.unwrap_or(self.port))?;
        if self.join.is_empty() && self.master.is_empty() && self.recover.is_empty() {
            self.node.warn_of_other_stores("master", &node.data);
        }
        node.peers = self.join;
        let for_recovery = node.clone();
        node.awaits_restore = self.await_restore;
        let master = add_master(&mut node);
        // Client commands read the same variable, and accept `https://` in it.
        let known = self.master.iter().map(|text| text.trim().trim_start_matches("https://"));
        master.known_nodes =
            known.filter(|text| !text.is_empty()).map(parse_address).collect::<Result<_>>()?;
        master.replace = self.replace;
        if !self.recover.is_empty() {
            let recovered = recover_topology(&for_recovery, &self.recover)?;
            for note in &recovered.notes {
                output::eprint_line(note);
            }
            if !self.yes {
                output::confirm(
                    "--recover",
                    "Start with this topology and permanently fence the previous masters?",
                )?;
            }
            master.recovered = Some(recovered);
        }
        run(node)
    }
}

/// Runs a node, and then the same command line again in this process, if the node asks for it.
fn run(options: NodeOptions) -> Result<()> {
    match node::run(options, listen)? {
        Exit::Done => Ok(()),
        Exit::StartAgain | Exit::SetAside => {
            stderr::flush();
            let mut arguments = std::env::args_os();
            let name = arguments.next().unwrap_or_default();
            let error = Command::new(crate::system::own_executable()).arg0(name).args(arguments).exec();
            Err(Error::new(ErrorCode::Io, "cannot start this node again").cause(error).hint("restart it"))
        }
    }
}

impl WorkerArgs {
    /// Runs the worker until a signal stops it.
    pub fn run(mut self) -> Result<()> {
        if let (None, Ok(legacy_clone)) = (self.clone, std::env::var("CLONE")) {
            self.clone = Some(parse_legacy_clone(&legacy_clone)?);
        }
        let options = self.options(std::env::var("MASTER").ok())?;
        run(options)
    }

    /// Builds the options of the node. `legacy_master` is the value of `$MASTER`.
    fn options(self, legacy_master: Option<String>) -> Result<NodeOptions> {
        let mut masters = self.master.clone();
        masters.retain(|text| !text.trim().is_empty());
        if masters.is_empty() {
            masters.extend(legacy_master.iter().flat_map(|list| list.split(',')).map(str::to_owned));
        }
        // Clap requires one of the two.
        let port = self.node.port_option.or(self.port).unwrap_or_default();
        let mut node = self.node.node_options("worker", port)?;
        node.peers =
            masters_or_default(&masters).iter().map(|text| parse_address(text)).collect::<Result<_>>()?;
        let worker = self.store.add_worker(&mut node)?;
        worker.clone = self.clone.flatten();
        worker.replace = self.replace;
        worker.accept_data_loss = self.accept_data_loss;
        Ok(node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cmd::{Cli, CliCommand};
    use clap::Parser;

    fn options(line: &str, legacy_master: Option<&str>) -> Result<NodeOptions> {
        let argv = ["catstore", "worker"].into_iter().chain(line.split(' '));
        let CliCommand::Worker(args) = Cli::try_parse_from(argv).unwrap().command else {
            panic!("not a worker")
        };
        args.options(legacy_master.map(str::to_owned))
    }

    #[test]
    fn master_option_overrides_legacy_variable_and_default() {
        let masters = |line, legacy| options(line, legacy).unwrap().peers;
        assert_eq!(masters("3001 --data /x", None), ["127.0.0.1:3000"]);
        assert_eq!(masters("3001 --data /x", Some("3005,b:1")), ["127.0.0.1:3005", "b:1"]);
        assert_eq!(masters("3001 --data /x --master 3006,c:2", Some("3005")), ["127.0.0.1:3006", "c:2"]);
        assert_eq!(masters("3001 --data /x --master x", None), ["x:3000"]);
        assert_eq!(options("3001 --data /x --master x:y", None).unwrap_err().code(), ErrorCode::Usage);
    }

    #[test]
    fn peers_are_completed_sorted_and_checked() {
        let parse = |list: &str| {
            let peers: Vec<_> = list.split(',').map(str::to_owned).collect();
            parse_peers(&peers, 7).map(|peers| peers.join(",")).map_err(|error| error.to_string())
        };
        assert_eq!(parse("c, B:1,[fe80::1],").unwrap(), "[fe80::1]:7,b:1,c:7");
        assert_eq!(parse("3,2,localhost").unwrap(), "127.0.0.1:2,127.0.0.1:3,localhost:7");
        for (list, expected) in
            [("a,b", "two servers"), ("a,b,a:7", "twice"), ("a,b,localhost", "could not reach")]
        {
            assert!(parse(list).unwrap_err().contains(expected), "{list}");
        }
    }

    #[test]
    fn worker_options_are_validated_and_converted() {
        assert_eq!(options("3001 --data /x --max-value 65t", None).unwrap_err().code(), ErrorCode::Usage);
        let node = options("3001 --data x --max-value 1m --clone 0 --cache 1m --threads 2", None).unwrap();
        let worker = node.worker.unwrap();
        assert_eq!((worker.max_value, worker.clone, node.cache), (1 << 20, Some(0), 1 << 20));
        assert!(node.data.is_absolute() && worker.quorum_reads);
        assert!(!options("3001 --data /x --reads lease", None).unwrap().worker.unwrap().quorum_reads);
        assert_eq!((parse_index(""), parse_index(" 3 ")), (Ok(None), Ok(Some(3))));
        assert!(parse_index("-1").is_err());
    }
}
