//! Temporary cgroups that limit a node's threads, memory or CPU time.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

/// A cgroup (see cgroups(7)) that is removed on drop. Its processes must have exited by then.
pub struct Cgroup {
    dir: PathBuf,
}

impl Cgroup {
    /// Creates a cgroup with the given controller (`pids`, `memory` or `cpu`). If that is not permitted, skips the
    /// test and returns `None`.
    pub fn new(controller: &str) -> Option<Cgroup> {
        let v1_root = Path::new("/sys/fs/cgroup").join(controller);
        let root = if v1_root.is_dir() { v1_root } else { PathBuf::from("/sys/fs/cgroup") };
        // cgroup v2 requires enabling the controller; v1 has no such file.
        let _ = fs::write(root.join("cgroup.subtree_control"), format!("+{controller}"));
        static NEXT_ID: AtomicU32 = AtomicU32::new(0);
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let dir = root.join(format!("catstore-test-{}-{controller}-{id}", std::process::id()));
        let limit_files =
            ["max", "limit_in_bytes", "cfs_quota_us"].map(|name| format!("{controller}.{name}"));
        let created = fs::create_dir(&dir);
        let cgroup = Cgroup { dir };
        if created.is_ok() && limit_files.iter().any(|file| cgroup.dir.join(file).exists()) {
            return Some(cgroup);
        }
        let cause = created.map_or_else(|error| error.to_string(), |()| "no such controller".to_owned());
        crate::skip(&format!("cannot create a {controller} cgroup: {cause}"));
        None
    }

    /// Returns the path of `cgroup.procs`. A process joins the cgroup by writing its PID to this file.
    pub fn procs_file(&self) -> PathBuf {
        self.dir.join("cgroup.procs")
    }

    /// Sets the limit on threads or memory, under either cgroup v1 or v2.
    pub fn set_limit(&self, value: &str) {
        let files = ["pids.max", "memory.max", "memory.limit_in_bytes"].map(|file| self.dir.join(file));
        let file = files.iter().find(|file| file.exists()).expect("find the limit file");
        fs::write(file, value).expect("set the cgroup limit");
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.dir);
    }
}
