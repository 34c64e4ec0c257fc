//! Tells systemd when a service has started, as described in sd_notify(3). Does nothing without `NOTIFY_SOCKET`.
//!
//! `systemctl start` thus fails if the settings are wrong, and normally returns with a server that is ready.

use std::os::unix::net::UnixDatagram;
use std::time::Duration;

const SOCKET_VARIABLE: &str = "NOTIFY_SOCKET";
/// A process that has not failed after this long counts as started. It may be waiting for machines that the
/// operator has yet to start.
const START_TIME: Duration = Duration::from_secs(5);

/// Reports in a few seconds that this process has started, if it is still running then.
pub fn report_started_soon() {
    if std::env::var_os(SOCKET_VARIABLE).is_some() {
        super::spawn("service-start", || {
            std::thread::sleep(START_TIME);
            report_started();
        });
    }
}

pub fn report_started() {
    notify("READY=1");
}

/// Reports that this node is ready in `cluster`, which is open. `packaging/service` reads the ID from the status.
pub fn report_joined(cluster: &str) {
    notify(&format!("STATUS=joined cluster {cluster}"));
}

fn notify(state: &str) {
    let Some(path) = std::env::var_os(SOCKET_VARIABLE) else { return };
    if let Err(error) = UnixDatagram::unbound().and_then(|socket| socket.send_to(state.as_bytes(), path)) {
        log::warn!("cannot notify the service manager: {error}");
    }
}
