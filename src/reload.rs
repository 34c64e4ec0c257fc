//! Files that may be replaced while a process runs: tokens, certificates, certificate authorities.

use crate::error::{Error, ErrorCode, Result};
use parking_lot::{Mutex, RwLock};
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

/// What some files said when they last made sense.
pub struct Reloadable<T> {
    paths: Vec<PathBuf>,
    parse: fn(&str) -> Result<T>,
    last_read: Mutex<LastRead<T>>,
    current: RwLock<Arc<T>>,
}

struct LastRead<T> {
    /// The text of the files, valid or not; `None` if they could not be read.
    text: Option<String>,
    /// The value of `text`, if it was parsed but failed the check of [`Reloadable::reload_checked`].
    rejected: Option<T>,
}

impl<T> Reloadable<T> {
    /// Reads the files; `parse` gets their texts one behind the other. Errors: `Usage`, and those of `parse`; all name the files.
    pub fn open(paths: Vec<PathBuf>, parse: fn(&str) -> Result<T>) -> Result<Reloadable<T>> {
        let text = read(&paths)?;
        let current = parse(&text).map_err(|error| error.context(&names(&paths)))?;
        let last_read = Mutex::new(LastRead { text: Some(text), rejected: None });
        Ok(Reloadable { paths, parse, last_read, current: RwLock::new(Arc::new(current)) })
    }

    /// The files that the value is read from.
    pub fn paths(&self) -> &[PathBuf] {
        &self.paths
    }

    /// The current value. Touches no file.
    pub fn get(&self) -> Arc<T> {
        self.current.read().clone()
    }

    /// Whether the files hold a value that failed the check of [`Reloadable::reload_checked`] and satisfies `predicate`.
    pub fn has_rejected(&self, predicate: impl FnOnce(&T) -> bool) -> bool {
        self.last_read.lock().rejected.as_ref().is_some_and(predicate)
    }

    /// Reads the files again. Files that are missing or make no sense change nothing, and are logged once.
    pub fn reload(&self) {
        self.reload_checked(|_| Ok(()));
    }

    /// Like [`Reloadable::reload`], but uses a new value only once it passes `check`. A rejected value is checked again
    /// on every call, because the result may depend on the time or on other files.
    pub fn reload_checked(&self, check: impl Fn(&T) -> Result<()>) {
        let warn = |error| log::warn!("{self:?} not reloaded, what was read before stays in use: {error}");
        let mut last = self.last_read.lock();
        let text = read(&self.paths);
        let changed = text.as_ref().ok() != last.text.as_ref();
        let candidate = if changed {
            *last = LastRead { text: text.clone().ok(), rejected: None };
            text.and_then(|text| (self.parse)(&text)).map_err(warn).ok()
        } else {
            last.rejected.take()
        };
        let Some(candidate) = candidate else { return };
        match check(&candidate) {
            Ok(()) => {
                *self.current.write() = Arc::new(candidate);
                log::info!("reloaded {self:?}");
            }
            Err(error) => {
                last.rejected = Some(candidate);
                if changed {
                    warn(error);
                }
            }
        }
    }
}

/// Only the names: what the files hold is secret.
impl<T> fmt::Debug for Reloadable<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&names(&self.paths))
    }
}

fn read(paths: &[PathBuf]) -> Result<String> {
    let read = |path: &PathBuf| match std::fs::read_to_string(path) {
        Ok(text) => Ok(text + "\n"),
        Err(error) => Err(Error::new(ErrorCode::Usage, format!("{} cannot be read", path.display()))
            .cause(error)
            .hint("`catstore token` makes tokens and certificates")),
    };
    paths.iter().map(read).collect()
}

fn names(paths: &[PathBuf]) -> String {
    paths.iter().map(|path| path.to_string_lossy()).collect::<Vec<_>>().join(" and ")
}
