//! What a node is told when it starts, where it serves, and by which address others reach it. The command line fills the options in.
//!
//! A worker that only its own machine can reach is no use to a master elsewhere, nor the reverse: such pairs are refused.

use super::socket::NodeTls;
use super::tokens::TokenFile;
use crate::cluster::topology::RecoveredTopology;
use crate::error::{Error, ErrorCode, Result};
use std::net::{IpAddr, ToSocketAddrs, UdpSocket};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// The options that masters and workers have in common.
#[derive(Debug, Clone)]
pub struct NodeOptions {
    /// The address to listen on: a host name or an IP literal; `127.0.0.1` by default.
    pub host: String,
    /// The port to listen on; 0 takes a free one.
    pub port: u16,
    /// The data folder.
    pub data: PathBuf,
    /// The address (`host` or `host:port`) by which others reach this node.
    pub advertise: Option<String>,
    /// Further names in `Host` headers that are this node's own.
    pub allow_hosts: Vec<String>,
    /// Every request must carry one of these tokens.
    pub tokens: Option<TokenFile>,
    /// With this the node speaks nothing but TLS.
    pub tls: Option<Arc<NodeTls>>,
    /// Listen beyond loopback without a token.
    pub insecure: bool,
    /// Threads that serve HTTP; one per core if none.
    pub threads: Option<usize>,
    /// Bytes of memory for rows that were read or written lately.
    pub cache: usize,
}

/// The options of a master.
#[derive(Debug, Clone)]
pub struct MasterOptions {
    /// What every node has.
    pub node: NodeOptions,
    /// Masters to join, as `host:port`; none: found a cluster, or go on with the folder's own.
    pub join: Vec<String>,
    /// The lost master whose place this one takes.
    pub replace: Option<u32>,
    /// Workers to build a lost topology from, as `host:port`; none: nothing is recovered.
    pub recover: Vec<String>,
    /// The topology that was built of what they know, and that a person has agreed to.
    pub recovered: Option<RecoveredTopology>,
    /// Members that a group should have, if that was said.
    pub replicas: Option<u32>,
    /// After how long a node that is not heard of is unfit to vote, if that was said.
    pub dead_after: Option<Duration>,
    /// Whether slots move by themselves, if that was said.
    pub rebalance: Option<bool>,
    /// Bytes a second that the copy of a migration may take, if that was said.
    pub move_rate: Option<u64>,
}

/// The options of a worker.
#[derive(Debug, Clone)]
pub struct WorkerOptions {
    /// What every node has.
    pub node: NodeOptions,
    /// The masters, as `host:port`.
    pub masters: Vec<String>,
    /// The worker to clone.
    pub clone: Option<u32>,
    /// The lost worker whose place it takes.
    pub replace: Option<u32>,
    /// With `replace`: also where no majority of the group is left.
    pub accept_data_loss: bool,
    /// The folder that `/put_file` may read; the current folder on a loopback worker if none.
    pub files: Option<PathBuf>,
    /// The longest value in bytes.
    pub max_value: u64,
    /// Free bytes of the disk below which nothing is stored.
    pub reserve: u64,
    /// Every read asks a majority of the group.
    pub quorum_reads: bool,
}

impl NodeOptions {
    /// Refuses to listen beyond loopback without a token. Errors with [`ErrorCode::Usage`].
    pub fn check(&self) -> Result<()> {
        if self.tokens.is_some() || self.insecure || is_loopback(&self.host) {
            return Ok(());
        }
        Err(Error::new(
            ErrorCode::Usage,
            format!(
                "--host {} accepts connections from other machines, but no token is configured",
                self.host
            ),
        )
        .hint("add --token-file FILE (create one with `catstore token`), or --insecure"))
    }

    /// The names in `Host` headers that are this node's own, beside localhost and IP literals.
    pub fn names(&self) -> Vec<String> {
        let mut names = self.allow_hosts.clone();
        names.extend(self.advertise.clone());
        names.push(self.host.clone());
        names
    }
}

/// True if `host` (a name or an IP literal) means this machine only.
pub fn is_loopback(host: &str) -> bool {
    let host = host.trim_start_matches('[').trim_end_matches(']');
    host.eq_ignore_ascii_case("localhost") || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

/// `host:port`, with brackets around an IPv6 literal.
pub fn join(host: &str, port: u16) -> String {
    if host.contains(':') && !host.starts_with('[') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

/// Host and port of `host:port`.
pub fn split(address: &str) -> (&str, Option<u16>) {
    match address.rsplit_once(':') {
        Some((host, port)) if !host.contains(':') || host.ends_with(']') => (host, port.parse().ok()),
        _ => (address, None),
    }
}

/// The address that a node on `port` tells others. A wildcard host is replaced by the address from which this
/// machine reaches `towards`.
pub fn advertised(options: &NodeOptions, port: u16, towards: Option<&str>) -> String {
    if let Some(given) = &options.advertise {
        return match split(given) {
            (_, Some(_)) => given.clone(),
            (host, None) => join(host, port),
        };
    }
    let wildcard = options.host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified());
    if !wildcard {
        return join(&options.host, port);
    }
    let outward = towards.and_then(local_address).or_else(|| local_address("192.0.2.1:9"));
    join(&outward.map_or_else(|| "127.0.0.1".to_owned(), |ip| ip.to_string()), port)
}

/// Refuses a worker and a master of which only one can be reached from other machines. `advertised` is the
/// worker's own address. Errors with [`ErrorCode::Conflict`].
pub fn check_pair(advertised: &str, master: &str) -> Result<()> {
    let Some(master_is_local) = resolves_to_loopback(master) else { return Ok(()) };
    let worker_is_local = is_loopback(split(advertised).0);
    if worker_is_local == master_is_local {
        return Ok(());
    }
    let (far, near) = if worker_is_local { (master, advertised) } else { (advertised, master) };
    let detail = format!("{far} is a network address, but {near} is reachable only from its own machine");
    Err(Error::new(ErrorCode::Conflict, detail)
        .hint("start both with --host 127.0.0.1, or both with --host 0.0.0.0 --token-file FILE"))
}

/// `text` as one word of a shell command.
pub fn quote(text: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_./:,=@%+".contains(c);
    if !text.is_empty() && text.chars().all(plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', "'\\''"))
    }
}

/// None if the name does not resolve.
fn resolves_to_loopback(address: &str) -> Option<bool> {
    let (host, _) = split(address);
    if is_loopback(host) {
        return Some(true);
    }
    address.to_socket_addrs().ok()?.next().map(|resolved| resolved.ip().is_loopback())
}

/// The local address of a route to `towards`; no packet is sent.
fn local_address(towards: &str) -> Option<IpAddr> {
    let towards = towards.to_socket_addrs().ok()?.next()?;
    let any = if towards.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let socket = UdpSocket::bind(any).ok()?;
    socket.connect(towards).ok()?;
    socket.local_addr().ok().map(|local| local.ip())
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
            allow_hosts: Vec::new(),
            tokens: None,
            tls: None,
            insecure: true,
            threads: None,
            cache: 0,
        }
    }

    #[test]
    fn addresses_come_apart_and_together() {
        assert_eq!(split("a:1"), ("a", Some(1)));
        assert_eq!(split("[::1]:1"), ("[::1]", Some(1)));
        assert_eq!(split("::1"), ("::1", None));
        assert_eq!(split("a"), ("a", None));
        assert_eq!(join("::1", 5), "[::1]:5");
        assert_eq!(join("a", 5), "a:5");
        assert!(
            is_loopback("127.0.0.7") && is_loopback("[::1]") && is_loopback("LOCALHOST") && !is_loopback("a")
        );
    }

    #[test]
    fn a_node_tells_others_where_it_is() {
        assert_eq!(advertised(&node("127.0.0.1", None), 7, None), "127.0.0.1:7");
        assert_eq!(advertised(&node("10.0.0.5", None), 7, None), "10.0.0.5:7");
        assert_eq!(advertised(&node("0.0.0.0", Some("cats.example")), 7, None), "cats.example:7");
        assert_eq!(advertised(&node("0.0.0.0", Some("cats.example:80")), 7, None), "cats.example:80");
        assert_eq!(advertised(&node("0.0.0.0", None), 7, Some("127.0.0.1:3000")), "127.0.0.1:7");
    }

    #[test]
    fn half_reachable_pairs_are_refused() {
        assert!(check_pair("127.0.0.1:3001", "localhost:3000").is_ok());
        assert!(check_pair("10.0.0.5:3001", "10.0.0.1:3000").is_ok());
        let error = check_pair("127.0.0.1:3001", "10.0.0.1:3000").unwrap_err();
        assert_eq!(error.code(), ErrorCode::Conflict);
        assert!(error.hint_text().unwrap().contains("--host 0.0.0.0 --token-file FILE"));
        assert!(check_pair("10.0.0.5:3001", "127.0.0.1:3000").is_err());
    }

    #[test]
    fn words_of_a_shell_command() {
        assert_eq!(quote("/a/b-c.d"), "/a/b-c.d");
        assert_eq!(quote("a b"), "'a b'");
        assert_eq!(quote("a'b"), "'a'\\''b'");
        assert_eq!(quote(""), "''");
    }

    fn options(host: &str, token: Option<&str>, insecure: bool) -> NodeOptions {
        NodeOptions { tokens: token.map(crate::server::tokens::tests::file), insecure, ..node(host, None) }
    }

    #[test]
    fn other_machines_need_a_token() {
        assert!(options("127.0.0.1", None, false).check().is_ok());
        assert!(options("::1", None, false).check().is_ok());
        assert!(options("localhost", None, false).check().is_ok());
        assert!(options("0.0.0.0", Some("admin t"), false).check().is_ok());
        assert!(options("0.0.0.0", None, true).check().is_ok());
        assert_eq!(options("0.0.0.0", None, false).check().unwrap_err().code(), ErrorCode::Usage);
        assert_eq!(options("cats.example", None, false).check().unwrap_err().code(), ErrorCode::Usage);
    }
}
