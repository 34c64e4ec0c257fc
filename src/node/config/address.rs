//! Helpers for `host:port` addresses.

use crate::error::{Error, ErrorCode, Result};
use std::net::{IpAddr, ToSocketAddrs, UdpSocket};

/// Returns whether `host`, a name or an IP literal, is reachable only from this machine.
pub fn is_loopback(host: &str) -> bool {
    let host = host.trim_start_matches('[').trim_end_matches(']');
    host.eq_ignore_ascii_case("localhost") || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

/// Formats `host:port`, with brackets around an IPv6 literal.
pub fn join(host: &str, port: u16) -> String {
    if host.contains(':') && !host.starts_with('[') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

/// Splits an address into its host and, if present, its port.
pub fn split(address: &str) -> (&str, Option<u16>) {
    match address.rsplit_once(':') {
        Some((host, port)) if !host.contains(':') || host.ends_with(']') => (host, port.parse().ok()),
        _ => (address, None),
    }
}

/// Returns the host of `host`, `host:port`, `[v6]` or `[v6]:port`, without brackets.
pub fn host_of(authority: &str) -> &str {
    split(authority).0.trim_matches(['[', ']'])
}

/// Fails if one of the two addresses is a loopback address and the other is not.
pub(in crate::node) fn check_same_scope(worker: &str, master: &str) -> Result<()> {
    let Some(master_is_local) = resolves_to_loopback(master) else { return Ok(()) };
    let worker_is_local = is_loopback(split(worker).0);
    if worker_is_local == master_is_local {
        return Ok(());
    }
    let (remote, local) = if worker_is_local { (master, worker) } else { (worker, master) };
    let detail = format!("{remote} is a network address, but {local} is reachable only from its own machine");
    Err(Error::new(ErrorCode::Conflict, detail)
        .hint("start both with --host 127.0.0.1, or both with --host 0.0.0.0 --token-file FILE"))
}

/// Returns whether `address` has an IP address. Blocks.
pub(in crate::node) fn resolves(address: &str) -> bool {
    resolves_to_loopback(address).is_some()
}

/// Returns whether `address` resolves to a loopback address, or `None` if it does not resolve.
fn resolves_to_loopback(address: &str) -> Option<bool> {
    let (host, _) = split(address);
    if is_loopback(host) {
        return Some(true);
    }
    address.to_socket_addrs().ok()?.next().map(|resolved| resolved.ip().is_loopback())
}

/// Returns the local address of the route to `peer`. No packet is sent.
pub(in crate::node) fn local_ip_for(peer: impl ToSocketAddrs) -> Option<IpAddr> {
    let peer = peer.to_socket_addrs().ok()?.next()?;
    let any = if peer.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let socket = UdpSocket::bind(any).ok()?;
    socket.connect(peer).ok()?;
    socket.local_addr().ok().map(|local| local.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_split_and_joined() {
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
    fn loopback_and_network_addresses_cannot_be_mixed() {
        assert!(check_same_scope("127.0.0.1:3001", "localhost:3000").is_ok());
        assert!(check_same_scope("10.0.0.5:3001", "10.0.0.1:3000").is_ok());
        let error = check_same_scope("127.0.0.1:3001", "10.0.0.1:3000").unwrap_err();
        assert_eq!(error.code(), ErrorCode::Conflict);
        assert!(error.hint_text().unwrap().contains("--host 0.0.0.0 --token-file FILE"));
        assert!(check_same_scope("10.0.0.5:3001", "127.0.0.1:3000").is_err());
    }
}
