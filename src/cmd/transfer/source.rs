//! The repository that `restore`, `history` and `undo` read, and their temporary directory.

use crate::client::Client;
use crate::cmd::options::{ClientArgs, arg_bytes, read_error};
use crate::cmd::terminal::{output, progress, signals};
use crate::encoding::text::{pluralize, sanitize, shell_quote};
use crate::error::{Error, ErrorCode, Result};
use crate::system::{Deployment, settings};
use crate::transfer::repository::archiver;
use crate::transfer::repository::changes::Omissions;
use crate::transfer::repository::objects::Objects;
use crate::transfer::repository::window::Reader;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use tempfile::TempDir;

const SCRATCH_PREFIX: &str = "catstore-replay-";
/// A file that is created in a temporary directory once that is locked.
const LOCKED_MARKER: &str = "catstore-locked";

pub(super) struct OpenRepository {
    pub objects: Objects,
    scratch: TempDir,
    _lock: File,
}

impl OpenRepository {
    /// Opens the repository at `location`, or else the one that the cluster is archived to.
    pub fn open(
        location: Option<&Path>,
        client: Option<&Client>,
        args: &ClientArgs,
    ) -> Result<OpenRepository> {
        let location = match location {
            Some(location) => location.to_owned(),
            None => default_repository(client, args)?.into(),
        };
        if !Objects::is_repository(&location) {
            return Err(Error::new(
                ErrorCode::Usage,
                format!("there is no repository at {} on this machine", location.display()),
            )
            .hint("run the command where the archiver runs, or give the location of its repository"));
        }
        let objects = Objects::open(&location)?;
        let (scratch, lock) = create_scratch().map_err(|error| {
            Error::new(ErrorCode::Io, "cannot create a temporary directory")
                .cause(error)
                .hint("set TMPDIR to a writable directory with free space")
        })?;
        signals::remove_on_signal(scratch.path())?;
        Ok(OpenRepository { objects, scratch, _lock: lock })
    }

    pub fn reader<'a>(&'a self, client: Option<&'a Client>) -> Reader<'a> {
        Reader {
            objects: &self.objects,
            client,
            scratch: self.scratch.path(),
            progress: progress::bytes_bar,
            report: |line| output::eprint_line(line),
        }
    }
}

fn default_repository(client: Option<&Client>, args: &ClientArgs) -> Result<String> {
    if let Some(location) = client.map(archiver::repository_of).transpose()?.flatten() {
        return Ok(location);
    }
    // A cluster that replaces a lost one does not know the repository yet.
    if args.master.is_empty()
        && let Some(path) = settings::find(settings::BACKUP_FILE)
    {
        let mut variables = settings::read(&path).map_err(|error| read_error(&path, error))?;
        if let Some(location) = variables.remove(settings::REPOSITORY) {
            return Ok(location);
        }
    }
    Err(Error::new(ErrorCode::Usage, "the cluster has no continuous backup")
        .hint(format!("name a repository, or {}", Deployment::current().backup_advice())))
}

/// Creates and locks a temporary directory, after removing those of commands that were killed.
fn create_scratch() -> io::Result<(TempDir, File)> {
    for entry in fs::read_dir(std::env::temp_dir()).into_iter().flatten().flatten() {
        let path = entry.path();
        if entry.file_name().to_string_lossy().starts_with(SCRATCH_PREFIX)
            && path.join(LOCKED_MARKER).exists()
            && File::open(&path).is_ok_and(|directory| directory.try_lock().is_ok())
        {
            // It may belong to another user.
            let _ = fs::remove_dir_all(&path);
        }
    }
    let scratch = tempfile::Builder::new()
        .prefix(SCRATCH_PREFIX)
        .permissions(Permissions::from_mode(0o700))
        .tempdir()?;
    let lock = File::open(scratch.path())?;
    if lock.try_lock().is_ok() {
        File::create(scratch.path().join(LOCKED_MARKER))?;
    }
    Ok((scratch, lock))
}

/// Like [`shell_quote`], for an argument that need not be printable.
pub(super) fn quote(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) if sanitize(text) == text => shell_quote(text),
        _ => format!("$'{}'", bytes.escape_ascii()),
    }
}

/// Returns the start of a command line for the same repository and cluster.
pub(super) fn command_line(subcommand: &str, repository: Option<&Path>, client: &ClientArgs) -> String {
    let repository =
        repository.map(|path| format!(" {}", quote(arg_bytes(path.as_os_str())))).unwrap_or_default();
    format!("catstore {subcommand}{repository}{}", client.as_options())
}

/// Names what an undo leaves out, and what to use instead. `restore` is the start of that command, with the moment.
pub(super) fn describe_omissions(omissions: Omissions, restore: &str) -> String {
    let mut text = String::new();
    if omissions.evictions > 0 {
        let evictions = pluralize(omissions.evictions, "eviction");
        text +=
            &format!("undo does not revert {evictions}; raise the limit, and run: {restore} --if-absent\n");
    }
    if omissions.has_library_changes {
        text += "undo does not revert the changes of libraries; load them again with FUNCTION LOAD, or use \
            `catstore restore`\n";
    }
    text
}

/// Formats the ID of an undo or a flush.
pub(super) fn format_id(id: u64) -> String {
    format!("{id:016x}")
}
