//! The names by which operators refer to servers.

use std::net::IpAddr;

/// Returns the names of the node at `address`, shortest first: the first label of its host, its host, and the address.
fn names(address: &str) -> impl Iterator<Item = &str> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    // A number would be taken for an index.
    let label = host.split('.').next().filter(|label| label.parse::<u32>().is_err());
    let is_local = host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    let short_names = if is_local { [None, None] } else { [label, Some(host)] };
    short_names.into_iter().flatten().chain([address])
}

/// Returns whether `name` refers to the node at `address`.
pub fn is_name_of(name: &str, address: &str) -> bool {
    !name.is_empty() && names(address).any(|own| own.eq_ignore_ascii_case(name))
}

/// Returns the shortest name of the node at `address` that refers to no other of `addresses`.
///
/// # Examples
///
/// ```
/// use catstore_client::api::short_name;
///
/// let all = ["alpha.example.com:3000", "10.0.0.2:3000", "beta:3000", "beta:3001"];
/// let names = all.map(|address| short_name(address, all.into_iter()));
/// assert_eq!(names, ["alpha", "10.0.0.2", "beta:3000", "beta:3001"]);
/// ```
pub fn short_name<'a>(address: &'a str, addresses: impl Iterator<Item = &'a str> + Clone) -> &'a str {
    let is_unique = |name: &&str| addresses.clone().all(|other| other == address || !is_name_of(name, other));
    names(address).find(is_unique).unwrap_or(address)
}
