//! Runs the master of a server, and replaces it if the cluster rejects it.
//!
//! A master holds nothing that the others lack. If it was excluded by a recovery, or its directory is stale or corrupt,
//! the server sets the directory aside and joins with a new one, while its worker keeps serving.

use super::Server;
use super::discovery::create_or_join;
use crate::error::{Error, ErrorCode, Result};
use crate::node::master::start::serve;
use crate::node::monitoring::health;
use crate::node::peers::endpoints::Standing;
use crate::node::peers::registration::is_rejection;
use crate::node::{Event, Node};
use crate::parallel::parallel_map;
use crate::store::data_dir::DataDir;
use crate::store::identity::NodeKind;
use crate::system::random_u64;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(1);
/// The name that the directory of a replaced master is given.
pub const REPLACED_DIR: &str = "master.old";

/// The open directory of a master, whose start has been counted.
pub struct Opened {
    pub dir: DataDir,
    pub run_id: u64,
}

/// Counts the start of the current master half with the directory `dir`.
pub fn begin(node: &Node, server: &Server, mut dir: DataDir) -> Result<Opened> {
    let (master, instance_id) = (server.master(), random_u64()?);
    master.set_info(node.address(), &dir, instance_id, Standing::Opening);
    let run_id = dir.record_start(instance_id)?;
    master.master()?.store.run_id.store(run_id, Ordering::Relaxed);
    Ok(Opened { dir, run_id })
}

/// Sets the directory of the master aside, and opens an empty one. The master must not be running.
pub fn begin_anew(node: &Node, server: &Server) -> Result<Opened> {
    let path = &server.options.master.node.data;
    let aside = path.with_file_name(REPLACED_DIR);
    let remove = |path: &Path| if path.exists() { std::fs::remove_dir_all(path) } else { Ok(()) };
    remove(&aside).and_then(|()| std::fs::rename(path, &aside)).map_err(|error| {
        Error::new(ErrorCode::Io, format!("cannot move {} to {}", path.display(), aside.display()))
            .cause(error)
    })?;
    begin(node, server, DataDir::open(path, NodeKind::Master)?)
}

/// Runs the master until the server stops.
pub fn supervise(node: &Node, server: &Server, mut opened: Result<Opened>) {
    loop {
        let master = server.master();
        let (is_replaceable, error) = match opened.and_then(|opened| start(node, server, &master, opened)) {
            Ok(()) => match wait_for_failure(node, server, &master) {
                Some(error) => (is_rejection(&error), error),
                None => return,
            },
            Err(error) => (is_rejection(&error) || error.code() == ErrorCode::Corrupt, error),
        };
        if node.is_stopping() {
            return;
        }
        log::error!("this server's master has stopped, but its worker continues: {}", error.detail());
        master.stopping.send_replace(true);
        if !is_replaceable {
            return;
        }
        if let Err(error) = master.store().close() {
            log::debug!("cannot close the master: {error}");
        }
        opened = Node::new_master(&server.options.master).and_then(|new| {
            *server.master.write() = new;
            wait_until_dispensable(node)?;
            log::warn!("joining the masters again, with a new directory");
            begin_anew(node, server)
        });
        if let Err(error) = &opened {
            return log::error!("cannot replace this server's master: {error}");
        }
    }
}

fn start(node: &Node, server: &Server, master: &Arc<Node>, Opened { mut dir, run_id }: Opened) -> Result<()> {
    if !dir.is_bootstrapped() {
        create_or_join(node, server, master, &mut dir, run_id)?;
    }
    health::start_disk_probe(master)?;
    serve(master, &server.options.master, dir, run_id)
}

/// Returns why `master` must stop, or `None` once the server stops.
fn wait_for_failure(node: &Node, server: &Server, master: &Node) -> Option<Error> {
    let mut lacks_peers = server.options.peers.is_empty();
    while !node.is_stopping() {
        if node.view().masters.len() > 1 && std::mem::take(&mut lacks_peers) {
            log::warn!(
                "this server has no --peers, although it is not alone; add the option before the next start, or it \
                 may create a second cluster if it loses its disk"
            );
        }
        if let Some(Event::Fatal(error)) = master.next_event(POLL_INTERVAL) {
            return Some(error);
        }
        if node.topology_version().0 > master.topology_version().0.max(1) {
            return Some(Error::new(ErrorCode::Conflict, "it was excluded by master recovery"));
        }
        if let Some(failure) = master.store().poll_failure() {
            return Some(failure);
        }
    }
    None
}

/// Waits until the other masters have a leader, and have accepted the worker. If they reject the worker too, the whole
/// directory is at fault, and the server exits.
fn wait_until_dispensable(node: &Node) -> Result<()> {
    let have_leader = || {
        let identify = |address: &String| node.peers.identify(NodeKind::Master, address, IDENTIFY_TIMEOUT);
        let mut replies = parallel_map(&node.view().masters, identify).into_iter().flatten();
        replies.any(|reply| reply.has_leader && Some(&*reply.view.cluster) == node.peers.cluster())
    };
    while !node.is_stopping() {
        if node.worker()?.heartbeat.is_registered() && have_leader() {
            return Ok(());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Err(Error::new(ErrorCode::Closed, "this server is stopping"))
}
