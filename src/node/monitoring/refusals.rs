//! Rate-limited logging of refusals that an operator can fix. Many clients do not show the error that they get.
//!
//! Rejected credentials are never passed to this module.

use crate::clock::Instant;
use crate::error::Error;
use parking_lot::Mutex;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// The period to which the limits apply.
const WINDOW: Duration = Duration::from_secs(10);
/// Maximum lines per window for one IP address and kind of refusal, so that one client cannot crowd out the others.
const MAX_LINES_PER_SOURCE: usize = 3;
/// Maximum lines per window for all clients together.
const MAX_LINES: usize = 30;

/// A node's log of failed logins and refused requests.
#[derive(Debug, Default)]
pub struct RefusalLog(Mutex<Option<Window>>);

/// The failures since `start`, the time of the first one.
#[derive(Debug)]
struct Window {
    start: Instant,
    logged: Vec<(Option<IpAddr>, &'static str)>,
    suppressed: u64,
}

impl RefusalLog {
    /// Logs that `peer` presented an unknown token over `protocol`, or only counts it if a limit is reached.
    pub fn record_failed_login(&self, protocol: &'static str, peer: Option<SocketAddr>) {
        if self.admit(protocol, peer) {
            let peer = peer.map_or_else(|| "an unknown address".to_owned(), |peer| peer.to_string());
            log::warn!("failed login from {peer} over {protocol}: authentication token is not valid");
        }
    }

    /// Logs that an HTTP request of `peer` looked like one that a web page has forged, or only counts it.
    pub fn record_suspect_request(&self, peer: SocketAddr, error: &Error) {
        if self.admit("suspect request", Some(peer)) {
            log::warn!("refused an HTTP request from {peer}: {error}");
        }
    }

    /// Counts a refusal, and returns whether it may be logged.
    fn admit(&self, kind: &'static str, peer: Option<SocketAddr>) -> bool {
        let mut window = self.0.lock();
        let window =
            window.get_or_insert_with(|| Window { start: Instant::now(), logged: Vec::new(), suppressed: 0 });
        let source = (peer.map(|peer| peer.ip()), kind);
        let from_source = window.logged.iter().filter(|logged| **logged == source).count();
        if from_source >= MAX_LINES_PER_SOURCE || window.logged.len() >= MAX_LINES {
            window.suppressed += 1;
            return false;
        }
        window.logged.push(source);
        true
    }

    /// Ends the window if it has elapsed, and logs the number of suppressed failures. Call this
    /// periodically.
    pub fn tick(&self) {
        let ended = self.0.lock().take_if(|window| window.start.elapsed() >= WINDOW);
        if let Some(Window { suppressed: count @ 1.., .. }) = ended {
            log::warn!(
                "{count} more failed logins or refused requests in the last {WINDOW:?} were not logged"
            );
        }
    }
}
