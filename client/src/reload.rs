//! Files that can be replaced while the process runs, such as tokens, certificates and CA bundles.

use crate::error::{Error, ErrorCode, Result};
use parking_lot::{Mutex, RwLock};
use std::fmt;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A value parsed from one or more files. If a reload fails, the last valid value stays in use.
pub struct Reloadable<T> {
    paths: Vec<PathBuf>,
    parse: fn(&str) -> Result<T>,
    last_read: Mutex<LastRead<T>>,
    current: RwLock<Arc<T>>,
}

struct LastRead<T> {
    /// The text of the files, valid or not; `None` if they could not be read.
    text: Option<String>,
    /// The value parsed from `text`, if it failed the check passed to [`Reloadable::reload_checked`].
    rejected: Option<T>,
}

impl<T> Reloadable<T> {
    /// Reads the files and passes their concatenated contents to `parse`.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorCode::Usage`] if a file cannot be read, or the error from `parse`. Both include the
    /// file name.
    pub fn open(paths: Vec<PathBuf>, parse: fn(&str) -> Result<T>) -> Result<Reloadable<T>> {
        let text = read(&paths)?;
        let current = parse(&text).map_err(|error| error.context(&display_paths(&paths)))?;
        let last_read = Mutex::new(LastRead { text: Some(text), rejected: None });
        Ok(Reloadable { paths, parse, last_read, current: RwLock::new(Arc::new(current)) })
    }

    /// Returns the paths of the files.
    pub fn paths(&self) -> &[PathBuf] {
        &self.paths
    }

    /// Returns the current value without reading the files.
    pub fn get(&self) -> Arc<T> {
        self.current.read().clone()
    }

    /// Returns whether the files hold a value that failed the check passed to [`Reloadable::reload_checked`] and
    /// satisfies `predicate`.
    pub fn has_rejected(&self, predicate: impl FnOnce(&T) -> bool) -> bool {
        self.last_read.lock().rejected.as_ref().is_some_and(predicate)
    }

    /// Reloads the files. If they are missing or invalid, the current value is kept and a warning is logged
    /// once per change.
    pub fn reload(&self) {
        self.reload_checked(|_| Ok(()));
    }

    /// Like [`Reloadable::reload`], but uses a new value only once it passes `check`. A rejected value is
    /// checked again on every call, because the result may depend on the time or on other files.
    pub fn reload_checked(&self, check: impl Fn(&T) -> Result<()>) {
        let warn = |error| log::warn!("cannot reload {self:?}, keeping the previous contents: {error}");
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

/// Prints only the paths, because the contents may be secret.
impl<T> fmt::Debug for Reloadable<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&display_paths(&self.paths))
    }
}

/// Decodes a file as an editor has saved it: as UTF-8, or with a byte order mark also as UTF-16. A file that was joined
/// from several can have a mark in any line. An invalid sequence, which may be in a comment, becomes U+FFFD.
/// Every line break becomes `\n`.
///
/// # Errors
///
/// Fails if the text has a NUL, as it does in UTF-16 without a mark.
pub fn decode_text(bytes: &[u8]) -> io::Result<String> {
    let text = encoding_rs::UTF_8.decode(bytes).0;
    if text.contains('\0') {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "it looks like UTF-16; save it as UTF-8"));
    }
    Ok(text.replace('\u{feff}', "").replace("\r\n", "\n").replace('\r', "\n"))
}

/// Reads a file with tokens or in PEM format, as [`decode_text`] does. Each line ends with `\n`, and has no whitespace
/// around it.
///
/// # Errors
///
/// Those of [`std::fs::read`] and [`decode_text`].
pub fn read_text(path: &Path) -> io::Result<String> {
    Ok(decode_text(&std::fs::read(path)?)?.lines().flat_map(|line| [line.trim(), "\n"]).collect())
}

fn read(paths: &[PathBuf]) -> Result<String> {
    let read = |path: &PathBuf| read_text(path).map_err(|error| read_error(path, error));
    paths.iter().map(read).collect()
}

fn read_error(path: &Path, error: io::Error) -> Error {
    let name = path.display();
    let hint = match error.kind() {
        ErrorKind::NotFound => {
            "check the path, or copy the file from the machine on which it was created".to_owned()
        }
        ErrorKind::PermissionDenied if path.exists() => format!(
            "let the user of this process read it; for the catstore service, run `sudo chgrp catstore \
             {name} && sudo chmod g+r {name}`"
        ),
        ErrorKind::PermissionDenied => {
            "this process may not enter its directory; keep the files of the catstore service in \
             /etc/catstore, with mode 755 on that directory"
                .to_owned()
        }
        _ => "it must be a text file, with tokens or in PEM format".to_owned(),
    };
    Error::new(ErrorCode::Usage, format!("cannot read {name}")).cause(error).hint(hint)
}

fn display_paths(paths: &[PathBuf]) -> String {
    paths.iter().map(|path| path.to_string_lossy()).collect::<Vec<_>>().join(" and ")
}
