//! Startup options of masters, workers and servers.

pub mod address;
pub mod certificate_names;
pub(super) mod tls;
pub mod tokens;

use crate::api::NodeKind;
use crate::cluster::topology::RecoveredTopology;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::TransactionLimits;
use address::is_loopback;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tls::NodeTls;
use tokens::TokenFile;

/// The row cache of a server's master, which stores only the topology.
const SERVER_MASTER_CACHE: usize = 8 << 20;

/// The subcommand that a node runs, which selects its roles.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    Server,
    Master,
    Worker,
}

impl Mode {
    pub fn as_str(self) -> &'static str {
        match self {
            Mode::Server => "server",
            Mode::Master => "master",
            Mode::Worker => "worker",
        }
    }

    /// Returns the option that gives [`NodeOptions::peers`].
    pub fn peers_option(self) -> &'static str {
        match self {
            Mode::Server => "--peers",
            Mode::Master => "--join",
            Mode::Worker => "--master",
        }
    }
}

/// The options of a node. It has at least one role, and is a server if it has both.
#[derive(Debug, Clone)]
pub struct NodeOptions {
    /// The address to listen on: a host name or an IP literal; `127.0.0.1` by default.
    pub host: String,
    /// The port to listen on; 0 selects a free port.
    pub port: u16,
    /// The data directory. That of a server contains one for each role.
    pub data: PathBuf,
    /// The address (`host` or `host:port`) at which other nodes and clients reach this node.
    pub advertise: Option<String>,
    /// The address (`host:port`) at which applications reach all nodes, such as that of a load balancer.
    pub shared_address: Option<String>,
    /// Additional host names to accept in `Host` headers.
    pub allow_hosts: Vec<String>,
    /// The accepted tokens. With `None`, requests are not authenticated.
    pub tokens: Option<TokenFile>,
    /// If set, the node accepts and opens only TLS connections.
    pub tls: Option<Arc<NodeTls>>,
    /// Allows listening on a non-loopback address without tokens, and without TLS.
    pub insecure: bool,
    /// Allows listening on a non-loopback address without TLS.
    pub plaintext: bool,
    /// The number of network threads. The default is the number of CPUs minus one, but at least one.
    pub threads: Option<usize>,
    /// The size of the row cache, in bytes.
    pub cache: usize,
    /// Rejects Lua scripts, whether they come from this node's own clients or are forwarded to it as a group's
    /// leader.
    pub no_scripts: bool,
    /// The size and the duration that a transaction may have.
    pub transactions: TransactionLimits,
    /// How long a Redis command waits for its group to have a leader.
    pub command_timeout: Duration,
    /// The node's failure domain.
    pub zone: Option<String>,
    /// The name of the group of a server.
    pub server_group: Option<String>,
    /// If set, a worker answers Sentinel commands.
    pub sentinel: Option<SentinelOptions>,
    /// The port on which a worker is a node of a Redis Cluster.
    pub cluster_port: Option<u16>,
    /// Whether a cluster that this node creates keeps applications out until it has been restored.
    pub awaits_restore: bool,
    /// The nodes through which this one finds its cluster, as `host:port`: the `--peers` of a server, which are sorted,
    /// the `--join` of a master, or the `--master` of a worker.
    pub peers: Vec<String>,
    /// If set, the node joins only this cluster, and creates none.
    pub cluster_id: Option<String>,
    /// If the directory belongs to this cluster, or is empty, the node takes part in a copy of it.
    pub from_cluster: Option<String>,
    /// If the directory belongs to a node of this name, it passes to this node.
    pub renamed_from: Option<String>,
    pub master: Option<MasterOptions>,
    pub worker: Option<WorkerOptions>,
}

/// How a worker answers the discovery commands of Redis Sentinel.
#[derive(Debug, Clone)]
pub struct SentinelOptions {
    /// The port to listen on.
    pub port: u16,
    /// The port to which clients are sent. There, a leader is a master and its followers are replicas.
    pub data_port: u16,
    /// The service names to list, in addition to those of the databases.
    pub names: Vec<String>,
}

/// The options of a master.
#[derive(Debug, Clone)]
pub struct MasterOptions {
    /// The free disk space, in bytes, below which changes are rejected.
    pub reserve: u64,
    /// Nodes, as `host:port`, that a master with an empty data directory and no peers asks before it creates a
    /// cluster.
    pub known_nodes: Vec<String>,
    /// The index of a lost master to replace.
    pub replace: Option<u32>,
    /// A topology that was rebuilt from the workers, once the operator has confirmed it.
    pub recovered: Option<RecoveredTopology>,
}

/// The options of a worker.
#[derive(Debug, Clone)]
pub struct WorkerOptions {
    /// The index of an existing worker. If set, this worker joins that worker's group.
    pub clone: Option<u32>,
    /// The index or the name of a lost worker to replace.
    pub replace: Option<String>,
    /// Allows `replace` to reset a group that has lost all of its replicas.
    pub accept_data_loss: bool,
    /// The directory that `/put_file` may read. Defaults to the current directory if the worker listens on a
    /// loopback address.
    pub files: Option<PathBuf>,
    /// Maximum size of a value, in bytes.
    pub max_value: u64,
    /// The free disk space, in bytes, below which new data is rejected.
    pub reserve: u64,
    /// Confirms leadership with a quorum for every read, instead of relying on the lease.
    pub quorum_reads: bool,
    /// How long changes are retained, so that watchers can resume.
    pub watch_history: Duration,
}

impl NodeOptions {
    pub fn mode(&self) -> Mode {
        match (&self.master, &self.worker) {
            (Some(_), Some(_)) => Mode::Server,
            (Some(_), None) => Mode::Master,
            (None, _) => Mode::Worker,
        }
    }

    /// Returns the data directory of the role `kind`.
    pub fn data_of(&self, kind: NodeKind) -> PathBuf {
        match self.mode() {
            Mode::Server => self.data.join(kind.as_str()),
            Mode::Master | Mode::Worker => self.data.clone(),
        }
    }

    /// Returns the size of the master's row cache, in bytes.
    pub fn master_cache(&self) -> usize {
        if self.worker.is_some() { SERVER_MASTER_CACHE } else { self.cache }
    }

    /// Returns the nodes that must agree on a new cluster if this node is one of them, sorted.
    pub fn founders(&self) -> Vec<String> {
        let Some(master) = &self.master else { return Vec::new() };
        let mut founders =
            if self.peers.is_empty() { master.known_nodes.clone() } else { self.peers.clone() };
        founders.sort_unstable();
        founders.dedup();
        founders
    }

    /// Returns whether a cluster that this node creates keeps applications out until it is opened. Otherwise, servers
    /// that have lost their volumes would serve an empty store to the tokens that their deployment declares.
    pub fn creates_closed_cluster(&self) -> bool {
        let is_deployment = self.mode() == Mode::Server && self.peers.len() > 1 && self.tokens.is_some();
        self.awaits_restore || is_deployment && self.from_cluster.is_none()
    }

    /// Validates the options.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorCode::Usage`] if other machines could connect without a token, or read the traffic.
    pub fn check(&self) -> Result<()> {
        let refuse = |problem: &str, hint: &str| {
            let detail = format!(
                "this node listens on {}, where other machines can connect, but {problem}",
                self.host
            );
            Err(Error::new(ErrorCode::Usage, detail).hint(hint))
        };
        if self.insecure || is_loopback(&self.host) {
            Ok(())
        } else if self.tokens.is_none() {
            refuse(
                "no token is configured",
                "add --token-file FILE (CATSTORE_TOKEN_FILE), which `catstore token` creates, or --insecure",
            )
        } else if self.tls.is_none() && !self.plaintext {
            refuse(
                "without TLS, tokens and values would cross the network in clear",
                "for a new cluster, add --tls-cert, --tls-key and --ca, whose files `catstore token tls` creates; \
                 in a cluster without TLS, or on a network that you trust, set CATSTORE_PLAINTEXT=true or \
                 add --plaintext",
            )
        } else {
            Ok(())
        }
    }

    /// Returns the names to accept in `Host` headers, in addition to localhost and IP literals.
    pub fn host_names(&self) -> Vec<String> {
        let mut names = self.allow_hosts.clone();
        names.extend(self.advertise.clone());
        names.extend(self.shared_address.clone());
        names.extend(self.tls.iter().flat_map(|tls| tls.names()));
        names.push(self.host.clone());
        names
    }

    /// Returns the address to advertise when listening on `port`. A wildcard host is replaced by the local
    /// address of the route to `peer`.
    pub(super) fn advertised_address(&self, port: u16, peer: Option<&str>) -> String {
        if let Some(advertised) = &self.advertise {
            return match address::split(advertised) {
                (_, Some(_)) => advertised.clone(),
                (host, None) => address::join(host, port),
            };
        }
        if !self.host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified()) {
            return address::join(&self.host, port);
        }
        // The documentation addresses (RFC 5737 and RFC 3849) select the default routes.
        let through_ipv6 = self.host.contains(':').then_some("[2001:db8::1]:9");
        let local =
            [peer, Some("192.0.2.1:9"), through_ipv6].into_iter().flatten().find_map(address::local_ip_for);
        address::join(&local.map_or_else(|| "127.0.0.1".to_owned(), |ip| ip.to_string()), port)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(host: &str, advertise: Option<&str>) -> NodeOptions {
        NodeOptions {
            host: host.into(),
            port: 3001,
            data: "/my data".into(),
            advertise: advertise.map(str::to_owned),
            shared_address: None,
            allow_hosts: Vec::new(),
            tokens: None,
            tls: None,
            insecure: true,
            plaintext: false,
            threads: None,
            cache: 0,
            no_scripts: false,
            transactions: TransactionLimits::default(),
            command_timeout: Duration::ZERO,
            zone: None,
            server_group: None,
            awaits_restore: false,
            sentinel: None,
            cluster_port: None,
            peers: Vec::new(),
            cluster_id: None,
            from_cluster: None,
            renamed_from: None,
            master: None,
            worker: None,
        }
    }

    #[test]
    fn advertised_address_resolves_wildcards_and_overrides() {
        assert_eq!(node("127.0.0.1", None).advertised_address(7, None), "127.0.0.1:7");
        assert_eq!(node("10.0.0.5", None).advertised_address(7, None), "10.0.0.5:7");
        assert_eq!(node("0.0.0.0", Some("cats.example")).advertised_address(7, None), "cats.example:7");
        assert_eq!(node("0.0.0.0", Some("cats.example:80")).advertised_address(7, None), "cats.example:80");
        assert_eq!(node("0.0.0.0", None).advertised_address(7, Some("127.0.0.1:3000")), "127.0.0.1:7");
    }

    fn options(host: &str, token: Option<&str>, insecure: bool) -> NodeOptions {
        NodeOptions { tokens: token.map(tokens::tests::token_file), insecure, ..node(host, None) }
    }

    #[test]
    fn public_host_requires_a_token_and_tls() {
        assert!(options("127.0.0.1", None, false).check().is_ok());
        assert!(options("::1", None, false).check().is_ok());
        assert!(options("localhost", None, false).check().is_ok());
        let in_clear = options("0.0.0.0", Some("admin t"), false);
        assert!(in_clear.check().unwrap_err().to_string().contains("CATSTORE_PLAINTEXT"));
        assert!(NodeOptions { plaintext: true, ..in_clear }.check().is_ok());
        assert!(NodeOptions { plaintext: true, ..options("0.0.0.0", None, false) }.check().is_err());
        assert!(options("0.0.0.0", None, true).check().is_ok());
        assert_eq!(options("0.0.0.0", None, false).check().unwrap_err().code(), ErrorCode::Usage);
        assert_eq!(options("cats.example", None, false).check().unwrap_err().code(), ErrorCode::Usage);
    }
}
