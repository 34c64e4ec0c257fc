//! Files that may be replaced while a process runs: tokens, certificates, certificate authorities.

use crate::error::{Error, Kind, Result};
use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError, RwLock};

/// What some files said when they last made sense.
pub struct Reloadable<T> {
    paths: Vec<PathBuf>,
    parse: fn(&str) -> Result<T>,
    /// The text as it was last read, whether it made sense or not; none if it could not be read.
    text: Mutex<Option<String>>,
    current: RwLock<Arc<T>>,
}

impl<T> Reloadable<T> {
    /// Reads the files; `parse` gets their texts one behind the other. Errors: `Usage`, and those of `parse`; all name the files.
    pub fn open(paths: Vec<PathBuf>, parse: fn(&str) -> Result<T>) -> Result<Reloadable<T>> {
        let text = read(&paths)?;
        let current = parse(&text).map_err(|error| error.within(&names(&paths)))?;
        Ok(Reloadable { paths, parse, text: Mutex::new(Some(text)), current: RwLock::new(Arc::new(current)) })
    }

    /// The files that the value is read from.
    pub fn paths(&self) -> &[PathBuf] {
        &self.paths
    }

    /// The current value. Touches no file.
    pub fn get(&self) -> Arc<T> {
        self.current.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Reads the files again. Files that are missing or make no sense change nothing, and are logged once.
    pub fn reload(&self) {
        let mut last = self.text.lock().unwrap_or_else(PoisonError::into_inner);
        let text = read(&self.paths);
        if text.as_ref().ok() == last.as_ref() {
            return;
        }
        *last = text.clone().ok();
        match text.and_then(|text| (self.parse)(&text)) {
            Ok(new) => {
                *self.current.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(new);
                log::info!("reloaded {self:?}");
            }
            Err(error) => log::warn!("{self:?} not reloaded, what was read before stays in use: {error}"),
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
        Err(error) => Err(Error::new(Kind::Usage, format!("{} cannot be read", path.display()))
            .cause(error)
            .hint("`catstore token` makes tokens and certificates")),
    };
    paths.iter().map(read).collect()
}

fn names(paths: &[PathBuf]) -> String {
    paths.iter().map(|path| path.to_string_lossy()).collect::<Vec<_>>().join(" and ")
}
