//! Size-limited file systems for disk-full tests.

use std::path::{Path, PathBuf};
use std::process::Command;

/// A tmpfs that is unmounted on drop.
pub struct Tmpfs {
    /// The mount point.
    pub path: PathBuf,
}

impl Tmpfs {
    /// Mounts a tmpfs at `path`. If that is not permitted, skips the test and returns `None`.
    pub fn mount(path: PathBuf, options: &str) -> Option<Tmpfs> {
        std::fs::create_dir_all(&path).expect("create the mount point");
        let mount = Command::new("mount").args(["-t", "tmpfs", "-o", options, "tmpfs"]).arg(&path).output();
        match mount {
            Ok(output) if output.status.success() => Some(Tmpfs { path }),
            Ok(output) => {
                crate::skip(&format!("mount failed: {}", String::from_utf8_lossy(&output.stderr).trim()));
                None
            }
            Err(error) => {
                crate::skip(&format!("mount: {error}"));
                None
            }
        }
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        // Unmount lazily: a node that was just killed may still have open files.
        let _ = Command::new("umount").arg("-l").arg(&self.path).status();
    }
}

/// Returns the available space, in bytes, of the file system that contains `path`.
pub fn free_bytes(path: &Path) -> usize {
    let output = Command::new("df").args(["-k", "--output=avail"]).arg(path).output().expect("df");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let kibibytes = text.lines().nth(1).and_then(|line| line.trim().parse::<usize>().ok());
    kibibytes.unwrap_or_else(|| panic!("unexpected df output: {text:?}")) * 1024
}
