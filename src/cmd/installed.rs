//! The cluster of the server that is installed on this machine, as its settings file describes it.
//!
//! On a server that was set up with the package, `catstore status` needs no options: it finds the address,
//! the token file and the certificate authority in the server's settings. With `CATSTORE_PORT=7000` and
//! `CATSTORE_PEERS=a,b,c`, it tries `127.0.0.1:7000`, and then `a:7000`, `b:7000` and `c:7000`.
//!
//! - Client commands take only addresses and credentials from the file, so no setting of the server changes
//!   what they do.
//! - The admin token must not leak to a mistyped `--master`. The credentials are therefore used only for
//!   addresses that are known to belong to this cluster.
//! - Nodes never read the file, because a node that is started by hand must not join the cluster.

use super::options::{AuthArgs, has_port, parse_peer, read_error};
use crate::client::{Client, DEFAULT_PORT};
use crate::error::{Error, ErrorCode, Result};
use crate::node::address::{self, host_of, is_loopback};
use crate::node::certificate_names;
use crate::system::settings::{self, Variables};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

pub struct InstalledCluster {
    /// The settings file.
    pub path: PathBuf,
    pub auth: AuthArgs,
    /// Where to find the cluster, as `host:port`.
    addresses: Vec<String>,
    /// Its other addresses, which may not work from this machine.
    aliases: Vec<String>,
    /// Whether the file sets up a server. The package is also installed for its client alone.
    has_server: bool,
}

impl InstalledCluster {
    /// Reads the settings file, if there is one.
    pub fn load() -> Result<Option<InstalledCluster>> {
        let Some(path) = settings::find(settings::SERVER_FILE) else { return Ok(None) };
        let variables = settings::read(&path).map_err(|error| read_error(&path, error))?;
        let certificate = variables
            .get("CATSTORE_TLS_CERT")
            .and_then(|path| crate::reload::read_text(Path::new(path)).ok());
        let names = certificate_names::from_pem(&certificate.unwrap_or_default());
        let cluster = InstalledCluster::new(&path, &variables, &names);
        cluster.map(Some).map_err(|error| error.context(&path.to_string_lossy()))
    }

    /// `names` are those in the server's certificate.
    fn new(path: &Path, variables: &Variables, names: &[String]) -> Result<InstalledCluster> {
        let port = variables.get("CATSTORE_PORT").map_or(Ok(DEFAULT_PORT), |text| text.parse());
        let port =
            port.map_err(|error| Error::new(ErrorCode::Usage, "invalid CATSTORE_PORT").cause(error))?;
        let own_addresses = own_addresses(variables, names, port)?;
        let peers = address_list(variables, "CATSTORE_PEERS", port)?;
        let has_server = !peers.is_empty();

        // Unless the file names a master, try this machine first, and then its peers.
        let mut addresses = address_list(variables, "CATSTORE_MASTER", DEFAULT_PORT)?;
        let is_client_only = !addresses.is_empty() && !has_server;
        if addresses.is_empty() {
            let own = &own_addresses[0];
            addresses.push(own.clone());
            addresses.extend(peers.iter().filter(|peer| *peer != own).cloned());
        }

        // A node on a machine that is only a client of the cluster belongs to some other cluster.
        let mut aliases = if is_client_only { Vec::new() } else { own_addresses };
        aliases.extend(peers);

        // A service runs in the root directory.
        let file = |name: &str| variables.get(name).map(|path| Path::new("/").join(path));
        let auth = AuthArgs { token_file: file("CATSTORE_TOKEN_FILE"), ca: file("CATSTORE_CA") };
        Ok(InstalledCluster { path: path.to_owned(), auth, addresses, aliases, has_server })
    }

    /// Connects to the `named` addresses, or to this cluster if there are none. `given` overrides its credentials.
    pub fn connect(
        &self,
        named: &[String],
        given: &AuthArgs,
        connect: impl Fn(&[String], &AuthArgs) -> Result<Client>,
    ) -> Result<Client> {
        let auth = AuthArgs {
            token_file: given.token_file.clone().or(self.auth.token_file.clone()),
            ca: given.ca.clone().or(self.auth.ca.clone()),
        };
        if named.is_empty() {
            return connect(&self.addresses, &auth).map_err(|error| self.advise(error));
        }
        let mut known = [self.addresses.as_slice(), &self.aliases].concat();
        if let Some(addresses) = find_all(named, &known) {
            return connect(&addresses, &auth);
        }

        // The addresses may belong to another cluster, so try them without the credentials of this one.
        let refusal = match connect(named, given) {
            Ok(client) => return Ok(client),
            Err(error) => error,
        };
        let lacks_credentials = matches!(refusal.code(), ErrorCode::Unauthorized | ErrorCode::Forbidden);
        if !lacks_credentials || auth == *given {
            return Err(refusal);
        }

        // They may be members that have joined since the file was written. The cluster knows.
        if let Ok(client) = connect(&self.addresses, &auth) {
            let view = client.cached_view();
            let workers = view.groups.iter().flat_map(|group| &group.members);
            known.extend(view.masters.iter().cloned());
            known.extend(workers.map(|member| member.address.clone()));
        }
        match find_all(named, &known) {
            Some(addresses) => connect(&addresses, &auth),
            None => Err(refusal.hint(format!(
                "the credentials in {} are used only for the known addresses of its cluster; pass \
                 --token-file FILE, and --ca FILE for TLS",
                self.path.display()
            ))),
        }
    }

    /// Replaces the advice to start a node by hand.
    fn advise(&self, error: Error) -> Error {
        if error.code() != ErrorCode::Unreachable || error.hint_text().is_none() {
            return error;
        }
        if !self.has_server {
            return error.hint(format!(
                "run this command on a server, or name one with --master ADDR; to make this machine a \
                 server, set CATSTORE_PEERS in {}",
                self.path.display()
            ));
        }
        error.hint(format!(
            "see why with `sudo journalctl -u catstore`, start the server with `sudo systemctl start \
             catstore`, or check {}",
            self.path.display()
        ))
    }
}

/// Returns the addresses of the server on this machine, of which the first is the best. `names` are those in
/// its certificate.
fn own_addresses(variables: &Variables, names: &[String], port: u16) -> Result<Vec<String>> {
    let host = match variables.get("CATSTORE_HOST") {
        Some(host) if !is_wildcard(host) => host_of(host),
        _ => "127.0.0.1",
    };
    let listening = address::join(host, port);
    let mut addresses = Vec::new();

    // The server is reached where it listens, unless its certificate rules that out.
    if names.is_empty() || names.iter().any(|name| name == host) {
        addresses.push(listening.clone());
    }
    addresses.extend(address_list(variables, "CATSTORE_ADVERTISE", port)?);
    let remote_names = names.iter().filter(|name| !name.starts_with('*') && !is_loopback(name));
    addresses.extend(remote_names.map(|name| address::join(name, port)));
    addresses.push(listening);
    if is_loopback(host) {
        addresses.push(address::join("localhost", port));
    }
    Ok(addresses)
}

/// Parses the comma-separated addresses in the variable `name`. Those without a port get `port`.
fn address_list(variables: &Variables, name: &str, port: u16) -> Result<Vec<String>> {
    let Some(list) = variables.get(name) else { return Ok(Vec::new()) };
    let texts = list.split(',').map(without_scheme).filter(|text| !text.is_empty());
    texts.map(|text| parse_peer(text, port)).collect()
}

fn is_wildcard(host: &str) -> bool {
    host_of(host).parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified())
}

fn without_scheme(text: &str) -> &str {
    text.trim().trim_start_matches("https://").trim_end_matches('/')
}

/// Looks up each of the `named` addresses among the `known` ones. A bare host matches any port.
fn find_all(named: &[String], known: &[String]) -> Option<Vec<String>> {
    named.iter().map(|text| find(without_scheme(text), known)).collect()
}

fn find(text: &str, known: &[String]) -> Option<String> {
    let wanted = parse_peer(text, DEFAULT_PORT).ok()?;
    let found = if has_port(text) {
        known.iter().find(|address| **address == wanted)
    } else {
        known.iter().find(|address| host_of(address) == host_of(&wanted))
    };
    found.cloned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn addresses_are_those_of_the_server_and_its_peers() {
        for (settings, names, expected) in [
            ("", "", "127.0.0.1:3000"),
            ("PORT=7 PEERS=a,b:8 HOST=0.0.0.0", "a localhost 127.0.0.1", "127.0.0.1:7 a:7 b:8"),
            ("HOST=10.0.0.1", "", "10.0.0.1:3000"),
            ("HOST=10.0.0.1 PEERS=a,b", "b localhost 127.0.0.1", "b:3000 a:3000"),
            ("ADVERTISE=a.x.y", "*.x.y", "a.x.y:3000"),
            ("MASTER=https://cats PEERS=a,b", "", "cats:3000"),
        ] {
            let pairs = settings.split(' ').filter_map(|pair| pair.split_once('='));
            let variables =
                pairs.map(|(name, value)| (format!("CATSTORE_{name}"), value.to_owned())).collect();
            let cluster = InstalledCluster::new(Path::new(""), &variables, &words(names)).unwrap();
            assert_eq!(cluster.addresses, words(expected), "{settings}");
        }
    }

    #[test]
    fn one_unknown_address_makes_a_list_unknown() {
        let known = words("127.0.0.1:7 b:7");
        assert_eq!(find_all(&words("7 B"), &known).as_ref(), Some(&known));
        for named in ["8", "b:3000", "b c"] {
            assert_eq!(find_all(&words(named), &known), None, "{named}");
        }
    }
}
