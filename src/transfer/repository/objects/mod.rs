//! The *objects* of a repository: named blobs that are written once, such as a chunk of a base or a piece of a log.
//!
//! [`Objects`] hides whether they are files in a directory or objects in an S3 bucket. The library `object_store` is
//! asynchronous and the rest of `transfer` is not, so every method blocks on a small runtime of its own. A
//! directory reports a failure at once. A bucket fails now and then, so its requests are [repeated](s3) for
//! as long as the failure may pass.

mod cache;
mod directory;
mod s3;

use crate::encoding::text::sanitize;
use crate::error::{Error, ErrorCode, Result};
use bytes::Bytes;
use cache::Cache;
use futures_util::future;
use object_store::local::LocalFileSystem;
use object_store::path::Path as ObjectPath;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt as _};
use parking_lot::Mutex;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::sync_channel;
use std::time::Duration;
use tokio::runtime::Runtime;

/// The size of the largest object, also after decompression.
pub(super) const MAX_OBJECT_BYTES: u64 = 64 << 20;
/// Objects are fetched ahead in groups of up to this many, and about this size.
const READ_AHEAD_OBJECTS: usize = 32;
const READ_AHEAD_BYTES: u64 = 16 << 20;
/// How long an archiver that is told to stop may take for the remaining writes. Service managers allow 30 seconds.
pub(super) const STOP_GRACE: Duration = Duration::from_secs(15);

enum Store {
    Directory(LocalFileSystem, PathBuf),
    Bucket(Box<s3::Bucket>),
}

/// An object in a listing.
struct Listed<'a> {
    pub path: &'a str,
    pub size: u64,
    /// When it was written, in Unix milliseconds.
    pub time: i64,
}

impl<'a> From<&'a ObjectMeta> for Listed<'a> {
    fn from(object: &'a ObjectMeta) -> Listed<'a> {
        Listed {
            path: object.location.as_ref(),
            size: object.size,
            time: object.last_modified.timestamp_millis(),
        }
    }
}

/// The place where a repository keeps its objects.
pub struct Objects {
    /// The location, for messages.
    pub name: String,
    store: Store,
    runtime: Runtime,
    /// See [`Objects::keep_downloads`].
    cache: Mutex<Option<Cache>>,
}

impl Objects {
    /// Returns whether `location` names a repository that may exist, as opposed to a file.
    pub fn is_repository(location: &Path) -> bool {
        location.is_dir() || location.to_string_lossy().contains("://")
    }

    /// Opens a directory, which is created if necessary, or `s3://BUCKET/PREFIX`.
    pub fn open(location: &Path) -> Result<Objects> {
        let name = sanitize(&location.to_string_lossy());
        let unusable = |reason: &dyn std::fmt::Display| {
            Error::new(
                ErrorCode::Usage,
                format!("cannot use {}: {reason}", crate::client::hide_credentials(&name)),
            )
        };
        let store = match name.split_once("://") {
            Some(("s3", path)) => {
                Store::Bucket(Box::new(s3::Bucket::open(path).map_err(|error| unusable(&error))?))
            }
            Some(_) => return Err(unusable(&"a repository is a directory or s3://BUCKET/PREFIX")),
            None => {
                std::fs::create_dir_all(location).map_err(|error| unusable(&error))?;
                let files = LocalFileSystem::new_with_prefix(location).map_err(|error| unusable(&error))?;
                Store::Directory(files.with_fsync(true), location.to_owned())
            }
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| unusable(&error))?;
        Ok(Objects { name, store, runtime, cache: Mutex::new(None) })
    }

    /// Returns the location in a form that does not depend on the working directory.
    pub(super) fn absolute_name(&self) -> String {
        let absolute = self.directory().and_then(|directory| std::path::absolute(directory).ok());
        absolute.map_or_else(|| self.name.clone(), |path| path.to_string_lossy().into_owned())
    }

    /// Returns the location, unless it is a bucket.
    pub(super) fn directory(&self) -> Option<&Path> {
        match &self.store {
            Store::Directory(_, root) => Some(root),
            Store::Bucket(_) => None,
        }
    }

    /// Makes all requests to a bucket fail once `stop` has been set for `STOP_GRACE`.
    pub fn stopped_by(mut self, stop: &Arc<AtomicBool>) -> Objects {
        match &mut self.store {
            Store::Directory(..) => {}
            Store::Bucket(bucket) => bucket.patience.stop = Arc::clone(stop),
        }
        self
    }

    /// Returns whether each request takes a round trip, and costs money.
    pub(super) fn is_remote(&self) -> bool {
        self.directory().is_none()
    }

    /// Says why requests are being repeated, if any are.
    pub(super) fn trouble(&self) -> Option<String> {
        match &self.store {
            Store::Directory(..) => None,
            Store::Bucket(bucket) => bucket.patience.trouble(),
        }
    }

    /// Returns whether this is a bucket that has been seen to keep the versions of deleted objects.
    pub(super) fn keeps_versions(&self) -> bool {
        match &self.store {
            Store::Directory(..) => false,
            Store::Bucket(bucket) => bucket.keeps_versions.load(Ordering::Relaxed),
        }
    }

    /// Stores an object durably. A reader sees all of it or nothing.
    pub(super) fn put(&self, path: &str, bytes: Bytes) -> Result<()> {
        match &self.store {
            Store::Directory(files, root) => {
                directory::check_no_link(root, path)
                    .map_err(|error| self.directory_error("write to", &error))?;
                let written = self.runtime.block_on(files.put(&path.into(), bytes.into()));
                written.map(drop).map_err(|error| self.directory_error("write to", &error))
            }
            Store::Bucket(bucket) => self.runtime.block_on(bucket.put(path, bytes)),
        }
    }

    /// Returns the contents of an object.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Corrupt`] if the object is missing or too large, [`ErrorCode::Unauthorized`] if keys that cannot be
    /// renewed have expired, and otherwise [`ErrorCode::Io`].
    pub(super) fn get(&self, path: &str) -> Result<Bytes> {
        self.runtime.block_on(self.fetch(path))
    }

    /// Avoids downloading an object twice from now on, as far as `scratch` has room to spare.
    pub(super) fn keep_downloads(&self, scratch: &Path) {
        if self.is_remote() {
            *self.cache.lock() = Cache::create(scratch);
        }
    }

    async fn fetch(&self, path: &str) -> Result<Bytes> {
        if let Some(object) = self.cache.lock().as_ref().and_then(|cache| cache.get(path)) {
            return Ok(object);
        }
        let object = self.fetch_from_store(path).await?;
        if let Some(cache) = self.cache.lock().as_mut() {
            cache.insert(path, &object);
        }
        Ok(object)
    }

    async fn fetch_from_store(&self, path: &str) -> Result<Bytes> {
        match &self.store {
            Store::Directory(files, _) => match download(files, &path.into(), path).await {
                Ok(object) => object,
                Err(object_store::Error::NotFound { .. }) => Err(missing(path)),
                Err(error) => Err(self.directory_error("read", &error)),
            },
            Store::Bucket(bucket) => bucket.get(path).await,
        }
    }

    /// Passes each of `objects` to `visit` with its contents, in order. `locate` returns the path and the size of one.
    pub(super) fn get_each<T: Sync>(
        &self,
        objects: &[T],
        locate: impl Fn(&T) -> (String, u64) + Sync,
        mut visit: impl FnMut(&T, Bytes) -> Result<()>,
    ) -> Result<()> {
        std::thread::scope(|scope| {
            // A second thread fetches the next group while this one is visited. It ends when the receiver is dropped.
            let (sender, groups) = sync_channel(0);
            let mut locations = objects.iter().map(&locate);
            scope.spawn(move || {
                loop {
                    let paths = next_group(&mut locations);
                    if paths.is_empty() {
                        return;
                    }
                    let reads = future::join_all(paths.iter().map(|path| self.fetch(path)));
                    if sender.send(self.runtime.block_on(reads)).is_err() {
                        return;
                    }
                }
            });
            for (object, contents) in objects.iter().zip(groups.into_iter().flatten()) {
                visit(object, contents?)?;
            }
            Ok(())
        })
    }

    /// Calls `visit` with the path and the size of every object, in no particular order.
    pub(super) fn list(&self, mut visit: impl FnMut(&str, u64)) -> Result<()> {
        self.walk(&mut |object| visit(object.path, object.size))
    }

    /// Returns the size in bytes of the objects that were written at or after `time`, in Unix milliseconds.
    pub(super) fn size_since(&self, time: u64) -> Result<u64> {
        let mut bytes = 0;
        self.walk(&mut |object| {
            if object.time >= time as i64 {
                bytes += object.size;
            }
        })?;
        Ok(bytes)
    }

    fn walk(&self, visit: &mut dyn FnMut(Listed<'_>)) -> Result<()> {
        match &self.store {
            Store::Directory(_, root) => {
                directory::list(root, visit).map_err(|error| self.directory_error("list", &error))
            }
            Store::Bucket(bucket) => self.runtime.block_on(bucket.list(visit)),
        }
    }

    pub(super) fn delete(&self, paths: Vec<String>) -> Result<()> {
        match &self.store {
            Store::Directory(_, root) => {
                directory::delete(root, &paths).map_err(|error| self.directory_error("delete from", &error))
            }
            Store::Bucket(bucket) => self.runtime.block_on(bucket.delete(&paths)),
        }
    }

    fn directory_error(&self, action: &str, cause: &dyn std::error::Error) -> Error {
        Error::new(ErrorCode::Io, format!("cannot {action} {}: {}", self.name, sanitize(&root_cause(cause))))
            .hint("check the directory and its free space")
    }
}

/// Takes the paths of the objects that are fetched together. Each location is a path and a size in bytes.
fn next_group(locations: &mut impl Iterator<Item = (String, u64)>) -> Vec<String> {
    let mut paths = Vec::new();
    let mut bytes = 0;
    for (path, size) in locations {
        paths.push(path);
        bytes += size;
        if paths.len() == READ_AHEAD_OBJECTS || bytes >= READ_AHEAD_BYTES {
            break;
        }
    }
    paths
}

/// Reads the object `path` from its `location` in `store`. The outer error concerns the request, and the
/// inner one the object.
async fn download(
    store: &dyn ObjectStore,
    location: &ObjectPath,
    path: &str,
) -> object_store::Result<Result<Bytes>> {
    let object = store.get(location).await?;
    if object.meta.size > MAX_OBJECT_BYTES {
        return Ok(Err(damaged(path, "is too large")));
    }
    object.bytes().await.map(Ok)
}

fn root_cause(mut error: &dyn std::error::Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

fn missing(path: &str) -> Error {
    damaged(path, "is missing")
}

pub(super) fn damaged(path: &str, problem: &str) -> Error {
    Error::new(ErrorCode::Corrupt, format!("the object {path} {problem}"))
}
