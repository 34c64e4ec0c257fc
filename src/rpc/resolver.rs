//! Resolves the names of other nodes, and remembers the answers for the time when DNS fails.
//!
//! Every new connection asks again, because a name may have moved. Each name has at most one lookup in progress, so a
//! name server that hangs occupies a bounded number of threads. The state belongs to the process, as the resolver does.

use crate::clock::{Instant, timeout_at};
use crate::system::spawn;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::time::Duration;
use tokio::sync::watch;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a lookup may take before the previous answer is used. An election must not notice the delay.
const PATIENCE: Duration = Duration::from_millis(100);
/// Maximum number of IP addresses that are tried for one name.
const MAX_ADDRESSES: usize = 16;

static NAMES: Mutex<BTreeMap<String, Name>> = Mutex::new(BTreeMap::new());

#[derive(Default)]
struct Name {
    /// The result of the last lookup that succeeded.
    addresses: Vec<SocketAddr>,
    /// When the current lookup began, and a channel that closes when it ends.
    lookup: Option<(Instant, watch::Receiver<()>)>,
    error: Option<String>,
}

/// Returns the IP addresses of `address`, which has the form `host:port`.
pub async fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(literal) = address.parse() {
        return Ok(vec![literal]);
    }
    let (deadline, mut ended) = with_name(address, |name| {
        let (began, ended) = name.lookup.get_or_insert_with(|| (Instant::now(), look_up(address.to_owned())));
        (*began + if name.addresses.is_empty() { LOOKUP_TIMEOUT } else { PATIENCE }, ended.clone())
    });
    let _ = timeout_at(deadline, ended.changed()).await;
    with_name(address, |name| {
        if name.addresses.is_empty() {
            Err(io::Error::other(name.error.as_deref().unwrap_or("name resolution timed out")))
        } else {
            Ok(name.addresses.clone())
        }
    })
}

fn look_up(address: String) -> watch::Receiver<()> {
    let (running, ended) = watch::channel(());
    spawn("resolver", move || {
        let result = address.to_socket_addrs();
        with_name(&address, |name| {
            name.lookup = None;
            match result {
                Ok(addresses) => name.addresses = addresses.take(MAX_ADDRESSES).collect(),
                Err(error) => name.error = Some(error.to_string()),
            }
        });
        drop(running);
    });
    ended
}

fn with_name<T>(address: &str, action: impl FnOnce(&mut Name) -> T) -> T {
    action(NAMES.lock().entry(address.to_owned()).or_default())
}

/// Returns the IP addresses that `address` had when it was last resolved.
pub fn last_answer(address: &str) -> Vec<SocketAddr> {
    NAMES.lock().get(address).map(|name| name.addresses.clone()).unwrap_or_default()
}

/// Supplies an answer that an earlier process has received.
pub fn remember(address: &str, answer: Vec<SocketAddr>) {
    with_name(address, |name| name.addresses = answer);
}
