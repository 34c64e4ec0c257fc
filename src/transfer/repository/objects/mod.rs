//! The objects of a repository, in a directory or in S3. All methods block.

#[cfg(feature = "s3")]
mod s3;

use crate::error::{Error, ErrorCode, Result};
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, future, stream};
use object_store::local::LocalFileSystem;
use object_store::path::Path as ObjectPath;
use object_store::{ObjectStore, ObjectStoreExt as _};
use std::path::{Path, PathBuf};
use std::sync::mpsc::sync_channel;
use tokio::runtime::Runtime;

/// The size of the largest object, also after decompression.
pub(super) const MAX_OBJECT_BYTES: u64 = 64 << 20;
/// Objects are fetched ahead in groups of up to this many, and about this size.
const READ_AHEAD_OBJECTS: usize = 32;
const READ_AHEAD_BYTES: u64 = 16 << 20;

pub struct Objects {
    /// The location, for messages.
    pub name: String,
    store: Box<dyn ObjectStore>,
    runtime: Runtime,
    directory: Option<PathBuf>,
}

impl Objects {
    /// Returns whether `location` names a repository that may exist, as opposed to a file.
    pub fn is_repository(location: &Path) -> bool {
        location.is_dir() || location.to_string_lossy().contains("://")
    }

    /// Opens a directory, which is created if necessary, or `s3://BUCKET/PREFIX`.
    pub fn open(location: &Path) -> Result<Objects> {
        let name = crate::encoding::text::sanitize(&location.to_string_lossy());
        let unusable = |reason: &dyn std::fmt::Display| {
            Error::new(ErrorCode::Usage, format!("cannot use {name}: {reason}"))
        };
        let store: Box<dyn ObjectStore> = match name.split_once("://") {
            #[cfg(feature = "s3")]
            Some(("s3", path)) => s3::open(path).map_err(|error| unusable(&error))?,
            #[cfg(not(feature = "s3"))]
            Some(("s3", _)) => return Err(unusable(&"this build lacks S3; use the one from `make install`")),
            Some(_) => return Err(unusable(&"a repository is a directory or s3://BUCKET/PREFIX")),
            None => {
                std::fs::create_dir_all(location).map_err(|error| unusable(&error))?;
                let files = LocalFileSystem::new_with_prefix(location).map_err(|error| unusable(&error))?;
                Box::new(files.with_fsync(true).with_automatic_cleanup(true))
            }
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| unusable(&error))?;
        let directory = (!name.contains("://")).then(|| location.to_owned());
        Ok(Objects { name, store, runtime, directory })
    }

    /// Returns the location, unless it is a bucket.
    pub(super) fn directory(&self) -> Option<&Path> {
        self.directory.as_deref()
    }

    pub(super) fn put(&self, path: &str, bytes: Bytes) -> Result<()> {
        let written = self.runtime.block_on(self.store.put(&path.into(), bytes.into()));
        written.map(drop).map_err(|error| self.error("write to", error))
    }

    /// # Errors
    ///
    /// [`ErrorCode::Corrupt`] if the object is missing or too large, and otherwise [`ErrorCode::Io`].
    pub(super) fn get(&self, path: &str) -> Result<Bytes> {
        self.runtime.block_on(self.fetch(path))
    }

    async fn fetch(&self, path: &str) -> Result<Bytes> {
        match self.store.get(&path.into()).await {
            Ok(object) if object.meta.size > MAX_OBJECT_BYTES => Err(damaged(path, "is too large")),
            Ok(object) => object.bytes().await.map_err(|error| self.error("read", error)),
            Err(object_store::Error::NotFound { .. }) => Err(damaged(path, "is missing")),
            Err(error) => Err(self.error("read", error)),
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
            let (sender, fetched) = sync_channel(0);
            let mut located = objects.iter().map(&locate).peekable();
            scope.spawn(move || {
                while located.peek().is_some() {
                    let mut bytes = 0;
                    let next =
                        || located.next_if(|_| bytes < READ_AHEAD_BYTES).inspect(|(_, size)| bytes += size);
                    let paths: Vec<_> = std::iter::from_fn(next).take(READ_AHEAD_OBJECTS).collect();
                    let reads = future::join_all(paths.iter().map(|(path, _)| self.fetch(path)));
                    if sender.send(self.runtime.block_on(reads)).is_err() {
                        return;
                    }
                }
            });
            objects
                .iter()
                .zip(fetched.into_iter().flatten())
                .try_for_each(|(object, bytes)| visit(object, bytes?))
        })
    }

    /// Calls `visit` with the path and the size of every object, in no particular order.
    pub(super) fn list(&self, mut visit: impl FnMut(&str, u64)) -> Result<()> {
        let listing = self.store.list(None).try_for_each(|object| {
            visit(object.location.as_ref(), object.size);
            future::ready(Ok(()))
        });
        self.runtime.block_on(listing).map_err(|error| self.error("list", error))
    }

    /// Returns the size in bytes of the objects that were written at or after `time`, in Unix milliseconds.
    pub(super) fn size_since(&self, time: u64) -> Result<u64> {
        let sum = self.store.list(None).try_fold(0, |bytes, object| {
            let is_recent = object.last_modified.timestamp_millis() >= time as i64;
            future::ready(Ok(if is_recent { bytes + object.size } else { bytes }))
        });
        self.runtime.block_on(sum).map_err(|error| self.error("list", error))
    }

    pub(super) fn delete(&self, paths: Vec<String>) -> Result<()> {
        let paths = stream::iter(paths).map(|path| Ok(ObjectPath::from(path))).boxed();
        let deletions = self.store.delete_stream(paths).map(|result| match result {
            Ok(_) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.error("delete from", error)),
        });
        self.runtime.block_on(deletions.try_collect())
    }

    fn error(&self, action: &str, cause: object_store::Error) -> Error {
        let hint = match self.directory {
            None => "check the bucket and the AWS_* variables",
            Some(_) => "check the directory and its free space",
        };
        Error::new(
            ErrorCode::Io,
            format!("cannot {action} {}: {}", self.name, crate::encoding::text::sanitize(&explain(&cause))),
        )
        .hint(hint)
    }
}

/// Returns the message of the S3 server, or else the root cause.
fn explain(error: &object_store::Error) -> String {
    const INSTANCE_METADATA_HOST: &str = "169.254.169.254";
    let text = error.to_string();
    let element = |name| Some(text.split_once(&format!("<{name}>"))?.1.split_once('<')?.0);
    if text.contains(INSTANCE_METADATA_HOST) {
        return "found no credentials".to_owned();
    }
    if let Some((code, message)) = element("Code").zip(element("Message")) {
        return format!("{code}: {}", message.trim_end_matches('.'));
    }
    let causes = std::iter::successors(Some(error as &dyn std::error::Error), |error| error.source());
    causes.last().map_or(text.clone(), ToString::to_string)
}

pub(super) fn damaged(path: &str, problem: &str) -> Error {
    Error::new(ErrorCode::Corrupt, format!("the object {path} {problem}"))
}
