//! Network fault injection. Each node advertises the address of a dedicated TCP proxy. The proxy identifies
//! the calling node, so each direction of each link can be controlled separately.
//!
//! Like TCP, a stalled link loses no data: bytes sent before or during the stall are delivered late, once the
//! link heals, even if the sender has closed the connection in the meantime. A broken link drops its
//! connections.

use crate::node_process::pid_for_port;
use crate::sleep_ms;
use std::collections::HashMap;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, RwLock};
use std::time::Duration;

/// How often a proxy checks the state of its link.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Maximum number of bytes forwarded at a time.
const BUFFER_SIZE: usize = 32 << 10;

/// The state of one direction of a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum LinkState {
    /// Forwards data normally.
    #[default]
    Open,
    /// Forwards data at about 1 MB/s.
    Slow,
    /// Holds data back until the link heals.
    Stalled,
    /// Closes connections.
    Broken,
}

/// A set of proxies. Nodes are identified by their ports. Other callers, such as the test itself, are never
/// cut off.
#[derive(Default)]
pub struct Net {
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    ports: RwLock<Vec<u16>>,
    /// Keyed by `(from, to)`.
    links: RwLock<HashMap<(u16, u16), LinkState>>,
    stopped: AtomicBool,
    listeners: Mutex<Vec<SocketAddr>>,
}

impl Net {
    /// Creates an empty network.
    pub fn new() -> Net {
        Net::default()
    }

    /// Starts a proxy for the node on `port`, and returns the address that the node must advertise.
    pub fn add_proxy(&self, port: u16) -> String {
        // `free_port` avoids the ephemeral range, so no outgoing connection can be using the port.
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, crate::free_port())).expect("bind the proxy");
        let address = listener.local_addr().expect("get the proxy address");
        self.shared.ports.write().expect("lock the ports").push(port);
        self.shared.listeners.lock().expect("lock the listeners").push(address);
        let shared = self.shared.clone();
        std::thread::spawn(move || shared.accept(&listener, port));
        address.to_string()
    }

    /// Sets the state of the link in the direction from `from` to `to`.
    pub fn set(&self, from: u16, to: u16, link_state: LinkState) {
        self.shared.links.write().expect("lock the links").insert((from, to), link_state);
    }

    /// Restores all links.
    pub fn heal(&self) {
        self.shared.links.write().expect("lock the links").clear();
    }
}

impl Drop for Net {
    fn drop(&mut self) {
        self.shared.stopped.store(true, Ordering::Relaxed);
        for address in self.shared.listeners.lock().expect("lock the listeners").iter() {
            // Wake the accept loop so that it exits.
            let _ = TcpStream::connect(address);
        }
    }
}

impl Shared {
    fn accept(self: &Arc<Shared>, listener: &TcpListener, to: u16) {
        for stream in listener.incoming() {
            if self.stopped.load(Ordering::Relaxed) {
                return;
            }
            let Ok(stream) = stream else { continue };
            let shared = self.clone();
            std::thread::spawn(move || {
                // Connection failures are expected here.
                let _ = shared.proxy_connection(stream, to);
            });
        }
    }

    fn proxy_connection(self: &Arc<Shared>, caller: TcpStream, to: u16) -> io::Result<()> {
        let Some(from) = self.identify_caller(&caller)? else { return Ok(()) };
        // A TCP handshake needs both directions.
        if !self.wait_for_link(from, to) || !self.wait_for_link(to, from) {
            return Ok(());
        }
        let callee = TcpStream::connect((Ipv4Addr::LOCALHOST, to))?;
        for stream in [&caller, &callee] {
            stream.set_nodelay(true)?;
            stream.set_read_timeout(Some(POLL_INTERVAL))?;
        }
        let caller_out = caller.try_clone()?;
        let callee_out = callee.try_clone()?;
        let reverse = {
            let shared = self.clone();
            std::thread::spawn(move || shared.pump(callee, caller_out, to, from))
        };
        self.pump(caller, callee_out, from, to);
        let _ = reverse.join();
        Ok(())
    }

    /// Forwards bytes in one direction until either end closes or the link breaks.
    fn pump(&self, mut source: TcpStream, mut sink: TcpStream, from: u16, to: u16) {
        let mut buffer = vec![0; BUFFER_SIZE];
        loop {
            let read = match source.read(&mut buffer) {
                Ok(count) => count,
                Err(error) if is_timeout(&error) => {
                    if self.link_state(from, to) == LinkState::Broken || self.stopped.load(Ordering::Relaxed)
                    {
                        break;
                    }
                    continue;
                }
                Err(_) => break,
            };
            // End of stream is delayed like data.
            if !self.wait_for_link(from, to) {
                break;
            }
            if read == 0 {
                let _ = sink.shutdown(Shutdown::Write);
                return;
            }
            if sink.write_all(&buffer[..read]).is_err() {
                break;
            }
        }
        for stream in [&source, &sink] {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }

    /// Blocks while the link is stalled. Returns false if it is broken or the network was dropped.
    fn wait_for_link(&self, from: u16, to: u16) -> bool {
        loop {
            match self.link_state(from, to) {
                LinkState::Open => return true,
                LinkState::Slow => {
                    sleep_ms(BUFFER_SIZE as u64 / 1024);
                    return true;
                }
                LinkState::Broken => return false,
                LinkState::Stalled if self.stopped.load(Ordering::Relaxed) => return false,
                LinkState::Stalled => sleep_ms(POLL_INTERVAL.as_millis() as u64),
            }
        }
    }

    fn link_state(&self, from: u16, to: u16) -> LinkState {
        self.links.read().expect("lock the links").get(&(from, to)).copied().unwrap_or_default()
    }

    /// Returns the port of the node that owns the other end of `stream`, or 0 if the caller is not a node.
    /// Returns `None` if the connection is already gone: treating it as a non-node would let it cross
    /// partitions.
    fn identify_caller(&self, stream: &TcpStream) -> io::Result<Option<u16>> {
        let Some(inode) = socket_inode(stream.peer_addr()?.port(), stream.local_addr()?.port()) else {
            return Ok(None);
        };
        let socket = PathBuf::from(format!("socket:[{inode}]"));
        let ports = self.ports.read().expect("lock the ports").clone();
        let owns_socket = |pid: u32| {
            let Ok(files) = std::fs::read_dir(format!("/proc/{pid}/fd")) else { return false };
            files.flatten().any(|file| std::fs::read_link(file.path()).is_ok_and(|link| link == socket))
        };
        Ok(Some(ports.into_iter().find(|port| pid_for_port(*port).is_some_and(owns_socket)).unwrap_or(0)))
    }
}

/// Returns the inode of the loopback socket connected from port `local` to port `remote`. Both ports are
/// needed, because connections to different destinations can share a local port.
///
/// It asks through sock_diag(7). Reading `/proc/net/tcp` takes seconds while other tests have many connections.
#[cfg(target_os = "linux")]
pub fn socket_inode(local: u16, remote: u16) -> Option<u64> {
    use rustix::net::{AddressFamily, SocketFlags, SocketType, netlink, socket_with};

    const SOCK_DIAG_BY_FAMILY: [u8; 2] = 20_u16.to_ne_bytes();
    const NLM_F_REQUEST: [u8; 2] = 1_u16.to_ne_bytes();
    const AF_INET: u8 = 2;
    const IPPROTO_TCP: u8 = 6;
    const TCP_ESTABLISHED: u8 = 1;
    const INET_DIAG_NOCOOKIE: u8 = 0xff;

    // A `struct nlmsghdr` of 16 bytes, and a `struct inet_diag_req_v2`.
    let mut request = [0; 72];
    request[..4].copy_from_slice(&72_u32.to_ne_bytes());
    request[4..6].copy_from_slice(&SOCK_DIAG_BY_FAMILY);
    request[6..8].copy_from_slice(&NLM_F_REQUEST);
    request[16..18].copy_from_slice(&[AF_INET, IPPROTO_TCP]);
    request[24..26].copy_from_slice(&local.to_be_bytes());
    request[26..28].copy_from_slice(&remote.to_be_bytes());
    request[28..32].copy_from_slice(&Ipv4Addr::LOCALHOST.octets());
    request[44..48].copy_from_slice(&Ipv4Addr::LOCALHOST.octets());
    request[64..].fill(INET_DIAG_NOCOOKIE);
    let kernel = socket_with(
        AddressFamily::NETLINK,
        SocketType::DGRAM,
        SocketFlags::CLOEXEC,
        Some(netlink::SOCK_DIAG),
    );
    let kernel = kernel.expect("the kernel has sock_diag");
    rustix::io::write(&kernel, &request).ok()?;

    // The header, and either an error or a `struct inet_diag_msg`, which ends with the inode.
    let mut reply = [0; 88];
    rustix::io::read(&kernel, &mut reply).ok()?;
    if reply[4..6] != SOCK_DIAG_BY_FAMILY || reply[17] != TCP_ESTABLISHED {
        return None;
    }
    Some(u32::from_ne_bytes(*reply.last_chunk()?).into())
}

#[cfg(not(target_os = "linux"))]
pub fn socket_inode(_local: u16, _remote: u16) -> Option<u64> {
    None
}

fn is_timeout(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut | io::ErrorKind::Interrupted)
}
