//! Tells systemd when a service has started, as described in sd_notify(3). Does nothing without `NOTIFY_SOCKET`.
//!
//! `systemctl start` thus fails if the settings are wrong, and normally returns with a server that is ready.

use std::ffi::OsStr;
use std::io;
use std::os::unix::net::{SocketAddr, UnixDatagram};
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
    let Some(name) = std::env::var_os(SOCKET_VARIABLE) else { return };
    if let Err(error) = send(state, &name) {
        log::warn!("cannot notify the service manager: {error}");
    }
}

fn send(state: &str, name: &OsStr) -> io::Result<()> {
    let address = match name.as_encoded_bytes() {
        #[cfg(target_os = "linux")]
        [b'@', rest @ ..] => <SocketAddr as std::os::linux::net::SocketAddrExt>::from_abstract_name(rest)?,
        _ => SocketAddr::from_pathname(name)?,
    };
    UnixDatagram::unbound()?.send_to_addr(state.as_bytes(), &address).map(drop)
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use std::os::linux::net::SocketAddrExt as _;

    #[test]
    fn socket_may_be_in_the_abstract_namespace() {
        let name = format!("catstore-test-{}", crate::system::random_u64().unwrap());
        let manager = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
        send("READY=1", OsStr::new(&format!("@{name}"))).unwrap();
        let mut state = [0; 7];
        manager.recv(&mut state).unwrap();
        assert_eq!(&state, b"READY=1");
    }
}
