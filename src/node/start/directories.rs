//! The data directories of a starting node.

use super::name;
use crate::api::NodeKind;
use crate::cluster::founding::pin_accepts;
use crate::error::{Error, ErrorCode, Result};
use crate::node::config::{Mode, NodeOptions};
use crate::store::data_dir::DataDir;
use crate::store::identity;
use std::path::Path;

/// The open directory of each role that the node has.
pub struct Directories {
    pub worker: Option<DataDir>,
    /// An error if it is damaged, and the worker can do without it.
    pub master: Option<Result<DataDir>>,
}

impl Directories {
    pub fn open(options: &NodeOptions) -> Result<Directories> {
        if options.mode() == Mode::Server {
            check_layout(&options.data)?;
            identity::check_format(&options.data_of(NodeKind::Master))?;
        }
        let open = |kind| DataDir::open(&options.data_of(kind), kind);
        let worker = if options.worker.is_some() { Some(open(NodeKind::Worker)?) } else { None };
        let master = if options.master.is_some() { Some(open(NodeKind::Master)) } else { None };
        // A damaged master does not count as empty.
        let has_replica = worker.as_ref().is_some_and(DataDir::is_bootstrapped);
        match master {
            Some(Err(error)) if error.code() != ErrorCode::Corrupt || !has_replica => Err(error),
            master => Ok(Directories { worker, master }),
        }
    }

    /// Returns the directory of the worker, or else that of the master.
    pub fn main(&self) -> Option<&DataDir> {
        self.intact().next()
    }

    fn intact(&self) -> impl Iterator<Item = &DataDir> {
        self.worker.iter().chain(self.master.iter().flatten())
    }

    /// Returns the cluster of the directories, unless they are empty or are about to become part of a copy.
    pub fn cluster(&self, options: &NodeOptions) -> Result<Option<String>> {
        let data = options.data.display();
        let current = self.intact().filter(|dir| !is_of_original(options, dir));
        let mut clusters = current.filter_map(|dir| dir.identity().cluster.clone());
        let Some(cluster) = clusters.next() else { return Ok(None) };
        if clusters.any(|other| other != cluster) {
            let detail = format!("the master and the worker in {data} belong to different clusters");
            return Err(Error::new(ErrorCode::Conflict, detail).hint("remove the directory `master` from it"));
        }
        if let Some(pinned) = &options.cluster_id
            && !pin_accepts(pinned, &cluster)
        {
            let detail = format!("{data} belongs to cluster {cluster}, not to {pinned}");
            return Err(Error::new(ErrorCode::Conflict, detail)
                .hint("correct --cluster-id (CATSTORE_CLUSTER_ID) or --data"));
        }
        Ok(Some(cluster))
    }
}

/// Returns whether `dir` belongs to the cluster that the node was told to copy.
pub fn is_of_original(options: &NodeOptions, dir: &DataDir) -> bool {
    options.from_cluster.is_some() && dir.identity().cluster == options.from_cluster
}

/// Rejects a directory that holds no server, but other files than those that come with an empty volume.
fn check_layout(data: &Path) -> Result<()> {
    let entries = std::fs::read_dir(data).into_iter().flatten().flatten();
    let names: Vec<String> = entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    let has = |wanted: &str| names.iter().any(|name| name == wanted);
    let role = identity::read(data).ok().flatten().map(|identity| identity.role);
    if has("master") || has("worker") || has(name::FILE) && !has(identity::FILE_NAME) {
        return Ok(());
    }
    let is_foreign =
        |name: &&String| ![".", "lost+found", "aquota."].iter().any(|prefix| name.starts_with(prefix));
    let Some(name) = names.iter().find(is_foreign) else { return Ok(()) };
    let (what, hint) = match role {
        Some(NodeKind::Master) => {
            ("belongs to a master".to_owned(), "move it to DIR/master and pass --data DIR")
        }
        Some(NodeKind::Worker) => {
            ("belongs to a worker".to_owned(), "move it to DIR/worker and pass --data DIR")
        }
        None => (
            format!("is not a catstore data directory, and contains {name:?}"),
            "choose an empty --data directory",
        ),
    };
    Err(Error::new(ErrorCode::IncompatibleDataDir, format!("{} {what}", data.display())).hint(hint))
}
