//! Rate-limited logging of failed logins. The rejected credentials are never passed to this module.

use crate::clock::Instant;
use parking_lot::Mutex;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// The period to which the limits apply.
const WINDOW: Duration = Duration::from_secs(10);
/// Maximum lines per window for one IP address and protocol, so that one client cannot crowd out the others.
const MAX_LINES_PER_SOURCE: usize = 3;
/// Maximum lines per window for all clients together.
const MAX_LINES: usize = 30;

/// A node's log of failed logins.
#[derive(Debug, Default)]
pub struct FailedLogins(Mutex<Option<Window>>);

/// The failures since `start`, the time of the first one.
#[derive(Debug)]
struct Window {
    start: Instant,
    logged: Vec<(Option<IpAddr>, &'static str)>,
    suppressed: u64,
}

impl FailedLogins {
    /// Logs that `peer` presented an unknown token over `protocol`, or only counts it if a limit is reached.
    pub fn record(&self, protocol: &'static str, peer: Option<SocketAddr>) {
        let mut window = self.0.lock();
        let window =
            window.get_or_insert_with(|| Window { start: Instant::now(), logged: Vec::new(), suppressed: 0 });
        let source = (peer.map(|peer| peer.ip()), protocol);
        let from_source = window.logged.iter().filter(|logged| **logged == source).count();
        if from_source >= MAX_LINES_PER_SOURCE || window.logged.len() >= MAX_LINES {
            window.suppressed += 1;
            return;
        }
        window.logged.push(source);
        let peer = peer.map_or_else(|| "an unknown address".to_owned(), |peer| peer.to_string());
        log::warn!("failed login from {peer} over {protocol}: authentication token is not valid");
    }

    /// Ends the window if it has elapsed, and logs the number of suppressed failures. Call this
    /// periodically.
    pub fn tick(&self) {
        let ended = self.0.lock().take_if(|window| window.start.elapsed() >= WINDOW);
        if let Some(Window { suppressed: count @ 1.., .. }) = ended {
            log::warn!("{count} more failed logins in the last {WINDOW:?} were not logged");
        }
    }
}
