//! Control groups, which leave a process few threads or little memory.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

/// A control group (cgroups(7)) of its own, gone when it is dropped. Its processes must have ended by then.
pub struct Cgroup {
    folder: PathBuf,
}

impl Cgroup {
    /// One that counts `what` (`pids` or `memory`). Nothing if this user may not make one; the reason is printed.
    pub fn new(what: &str) -> Option<Cgroup> {
        let first = Path::new("/sys/fs/cgroup").join(what);
        let root = if first.is_dir() { first } else { PathBuf::from("/sys/fs/cgroup") };
        // Version 2 has to be told; version 1 has no such file.
        let _ = fs::write(root.join("cgroup.subtree_control"), format!("+{what}"));
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let folder = root.join(format!("catstore-test-{}-{what}-{number}", std::process::id()));
        let limit = [format!("{what}.max"), format!("{what}.limit_in_bytes")];
        let made = fs::create_dir(&folder);
        let group = Cgroup { folder };
        if made.is_ok() && limit.iter().any(|file| group.folder.join(file).exists()) {
            return Some(group);
        }
        println!("skipped: no control group for {what} can be made: {made:?}");
        None
    }

    /// The file to which a process writes its id to join.
    pub fn procs_file(&self) -> PathBuf {
        self.folder.join("cgroup.procs")
    }

    /// Sets a limit, whatever its file is called.
    pub fn set_limit(&self, value: &str) {
        let files = ["pids.max", "memory.max", "memory.limit_in_bytes"].map(|file| self.folder.join(file));
        let file = files.iter().find(|file| file.exists()).expect("a limit");
        fs::write(file, value).expect("a limit that is set");
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.folder);
    }
}
