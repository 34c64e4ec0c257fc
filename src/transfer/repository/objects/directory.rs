//! Lists and deletes the files of a repository without following symbolic links, which others may have put there.

use super::Listed;
use rustix::fs::{AtFlags, Mode, OFlags, openat, unlinkat};
use rustix::io::Errno;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// Visits the regular files below `root`, apart from those in `lost+found`, which only root may read.
pub(super) fn list(root: &Path, visit: &mut dyn FnMut(Listed<'_>)) -> io::Result<()> {
    let mut prefixes = vec![String::new()];
    while let Some(prefix) = prefixes.pop() {
        let Some(entries) = if_present(std::fs::read_dir(root.join(&prefix)))? else { continue };
        for entry in entries {
            let entry = entry?;
            let Some(metadata) = if_present(entry.metadata())? else { continue };
            let path = format!("{prefix}{}", entry.file_name().to_string_lossy());
            if metadata.is_file() {
                let time =
                    metadata.mtime().saturating_mul(1000).saturating_add(metadata.mtime_nsec() / 1_000_000);
                visit(Listed { path: &path, size: metadata.len(), time });
            } else if metadata.is_dir() && path != "lost+found" {
                prefixes.push(path + "/");
            }
        }
    }
    Ok(())
}

/// Fails if a file at `path` would be behind a link, where no listing would find it.
pub(super) fn check_no_link(root: &Path, path: &str) -> io::Result<()> {
    for (end, _) in path.match_indices('/') {
        if root.join(&path[..end]).is_symlink() {
            return Err(io::Error::other(format!("{} is a symbolic link", &path[..end])));
        }
    }
    Ok(())
}

/// Deletes the files at `paths`, and the directories that become empty.
pub(super) fn delete(root: &Path, paths: &[String]) -> io::Result<()> {
    let root = File::open(root)?;
    for path in paths {
        match delete_in(root.as_fd(), path) {
            Ok(()) | Err(Errno::NOENT) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Opens one directory at a time, because a link may have replaced any of them since the listing.
fn delete_in(parent: BorrowedFd<'_>, path: &str) -> Result<(), Errno> {
    let Some((name, rest)) = path.split_once('/') else { return unlinkat(parent, path, AtFlags::empty()) };
    let directory =
        openat(parent, name, OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?;
    delete_in(directory.as_fd(), rest)?;
    // This fails unless it is empty.
    let _ = unlinkat(parent, name, AtFlags::REMOVEDIR);
    Ok(())
}

fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn links_are_not_followed() {
        let [root, elsewhere] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let root = root.path();
        fs::create_dir_all(root.join("a/own")).unwrap();
        std::os::unix::fs::symlink(elsewhere.path(), root.join("a/link")).unwrap();
        for path in ["a/own/file", "a/link/file"] {
            fs::write(root.join(path), "x").unwrap();
        }
        let mut paths = Vec::new();
        list(root, &mut |file| paths.push(file.path.to_owned())).unwrap();
        assert_eq!(paths, ["a/own/file"]);

        delete(root, &paths).unwrap();
        assert!(!root.join("a/own").exists());
        assert!(delete(root, &["a/link/file".to_owned()]).is_err());
        assert!(check_no_link(root, "a/link/file").is_err());
        assert!(elsewhere.path().join("file").exists());
    }
}
