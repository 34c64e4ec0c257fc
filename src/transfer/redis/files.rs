//! Imports an RDB file, an append-only file, or the `appendonlydir` of Redis 7 and later.
//!
//! The files are read twice, so that a damaged one changes nothing.

use super::applier::{Action, Applier, unreadable_command};
use super::connection::read_command;
use super::{Import, conditions};
use crate::access::Databases;
use crate::client::Client;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::{TransactionLimits, parse_replicated};
use crate::transfer::gzip;
use crate::transfer::loader::Loader;
use crate::transfer::lock;
use crate::transfer::overlap::OverlapFinder;
use crate::transfer::rdb::{self, Imported, Selection};
use crate::transfer::temp_file::{TempFile, cannot_keep};
use bytes::Bytes;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek as _, SeekFrom};
use std::os::fd::AsFd as _;
use std::path::Path;

const MAX_MANIFEST_BYTES: u64 = 1 << 20;

/// One file, as far as it had been written when it was opened.
pub struct Input {
    file: File,
    pub(super) length: u64,
}

impl Input {
    pub fn new(file: File) -> Result<Input> {
        Ok(Input { length: file.metadata().map_err(unreadable)?.len(), file })
    }

    /// Reads the file from `start` on, with a progress bar.
    fn read(&self, import: &Import<'_>, label: &str, start: u64) -> Result<io::Take<impl BufRead + '_>> {
        (&self.file).seek(SeekFrom::Start(start)).map_err(unreadable)?;
        let input = (import.progress)(label, self.length - start).wrap_read(&self.file);
        Ok(BufReader::with_capacity(1 << 20, input).take(self.length - start))
    }

    /// Reads the snapshot that the file starts with, as [`rdb::import`] does. Returns its length too.
    pub(super) fn read_snapshot(
        &self,
        import: &Import<'_>,
        loader: Option<&mut Loader<'_>>,
        finder: Option<&mut OverlapFinder<'_>>,
        proceed: &dyn Fn() -> Result<()>,
    ) -> Result<(Imported, u64)> {
        let mut input = self.read(import, if loader.is_some() { "importing" } else { "checking" }, 0)?;
        let imported = rdb::import(&mut input, import.selection, loader, finder, import.report, proceed)?;
        Ok((imported, self.length - input.limit()))
    }

    fn has_commands_at(&self, offset: u64) -> bool {
        let mut first = [0];
        std::os::unix::fs::FileExt::read_exact_at(&self.file, &mut first, offset).is_ok()
            && matches!(first, [b'*' | b'#'])
    }
}

/// The files of a server, in the order in which they were written.
pub struct Files {
    inputs: Vec<Input>,
    is_directory: bool,
}

/// What an import of files has done.
pub struct Outcome {
    pub snapshot: Imported,
    /// The number of later writes.
    pub writes: u64,
}

impl Files {
    pub fn of_snapshot(file: File) -> Result<Files> {
        Ok(Files { inputs: vec![Input::new(file)?], is_directory: false })
    }

    /// Opens a file or a directory, or standard input for `-`. A pipe is copied to a temporary file, and
    /// gzip is decompressed into one.
    pub fn open(path: &str) -> Result<Files> {
        let opened = if path == "-" {
            io::stdin().as_fd().try_clone_to_owned().map(File::from)
        } else {
            File::open(path)
        };
        let file = opened.map_err(unreadable)?;
        let metadata = file.metadata().map_err(unreadable)?;
        if metadata.is_dir() {
            return Ok(Files { inputs: open_directory(Path::new(path))?, is_directory: true });
        }
        let name = path.trim_end_matches(".gz");
        if [".base.aof", ".incr.aof", ".manifest"].iter().any(|suffix| name.ends_with(suffix)) {
            return Err(part_of_directory());
        }
        let mut start = Vec::new();
        (&file).take(gzip::MAGIC.len() as u64).read_to_end(&mut start).map_err(unreadable)?;
        let input = start.as_slice().chain(&file);
        let copy = match (start == gzip::MAGIC, metadata.is_file()) {
            (true, _) => TempFile::copy_of(gzip::Decoder::new(input)),
            (false, false) => TempFile::copy_of(input),
            (false, true) => return Files::of_snapshot(file),
        };
        Files::of_snapshot(copy.map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => {
                Error::new(ErrorCode::Corrupt, format!("nothing was imported: {error}"))
            }
            _ => cannot_keep("the input", error),
        })?)
    }

    /// Imports the files, or only checks them if there is no `client`.
    ///
    /// # Errors
    ///
    /// Fails if a file is damaged, or if commands follow a snapshot and anything cannot be imported. The problems of a
    /// snapshot alone are reported and counted.
    pub fn import(&self, mut import: Import<'_>, client: Option<&Client>) -> Result<Outcome> {
        let unchanged = |error: Error| error.context("nothing was imported");
        let quiet = Import { report: |_| {}, ..import };
        let mut in_snapshot = None;
        if let Some(client) = client
            && import.prepare.must_look(client, import.selection.targets())?
        {
            in_snapshot = Some(OverlapFinder::new(client));
        }
        let checking = if client.is_some() { &quiet } else { &import };
        let (mut snapshot, start) = self.check_snapshot(checking, in_snapshot.as_mut()).map_err(unchanged)?;
        if snapshot.is_aof_base && !self.is_directory {
            return Err(unchanged(part_of_directory()));
        }
        let mut in_commands = client.map(OverlapFinder::new);
        let (writes, databases) = self
            .check_commands(
                &import,
                start,
                Databases::of(snapshot.sizes.keys().copied()),
                in_commands.as_mut(),
            )
            .map_err(unchanged)?;
        match (client.zip(in_commands), databases) {
            (None, _) => {}
            (Some((client, in_commands)), Some(databases)) if writes > 0 => {
                for database in databases.iter() {
                    snapshot.sizes.entry(database).or_default();
                }
                import.admit_locked(in_commands, &import.contents(&snapshot)).map_err(unchanged)?;
                snapshot = self.replay(import, client, start, databases, &snapshot)?;
            }
            (Some((client, _)), _) if start > 0 => {
                let contents = import.contents(&snapshot);
                let overlap = in_snapshot.map(OverlapFinder::finish).transpose().map_err(unchanged)?;
                let consent = import
                    .prepare
                    .admit(client, &contents, &overlap.unwrap_or_default())
                    .map_err(unchanged)?;
                let mut loader = Loader::new(client, &import.purpose())?;
                loader.if_absent = !consent.keys;
                import.selection.keeps_libraries = !consent.libraries;
                import.prepare.arrange(client, &contents).map_err(unchanged)?;
                let read = self.inputs[0].read_snapshot(&import, Some(&mut loader), None, &|| Ok(()));
                snapshot = read.map_err(|error| error.context("the import is incomplete"))?.0;
            }
            (Some(_), _) => {}
        }
        Ok(Outcome { snapshot, writes })
    }

    /// Returns the databases that `import` would write to.
    pub fn used_databases(&self, import: Import<'_>) -> Result<Vec<u8>> {
        let quiet = Import { report: |_| {}, ..import };
        let (snapshot, start) = self.check_snapshot(&quiet, None)?;
        let (_, databases) =
            self.check_commands(&quiet, start, Databases::of(snapshot.sizes.keys().copied()), None)?;
        Ok(databases.into_iter().flat_map(Databases::iter).collect())
    }

    /// Reads the snapshot, if there is one. Also returns the offset at which it ends.
    fn check_snapshot(
        &self,
        import: &Import<'_>,
        finder: Option<&mut OverlapFinder<'_>>,
    ) -> Result<(Imported, u64)> {
        let first = &self.inputs[0];
        if first.has_commands_at(0) || first.length == 0 && self.is_directory {
            return Ok((Imported::default(), 0));
        }
        first.read_snapshot(import, None, finder, &|| Ok(()))
    }

    /// Returns the number of writes after the snapshot, which ends at `start`, and adds their databases to `databases`.
    fn check_commands(
        &self,
        import: &Import<'_>,
        start: u64,
        databases: Option<Databases>,
        mut finder: Option<&mut OverlapFinder<'_>>,
    ) -> Result<(u64, Option<Databases>)> {
        let mut databases: Vec<u8> = databases.iter().flat_map(|databases| databases.iter()).collect();
        let mut writes = 0;
        let mut selected = 0;
        let mut is_in_multi = false;
        let mut has_libraries = false;
        let max_bytes = TransactionLimits::MAX_BYTES as usize;
        self.for_each_command(import, "checking", start, max_bytes, |mut command| {
            conditions::remove_unknown(&mut command);
            match import.interpret(&mut selected, command)? {
                Action::Skip => return Ok(()),
                Action::Begin => is_in_multi = true,
                Action::End => is_in_multi = false,
                Action::Flush(_) => writes += 1,
                Action::Libraries(edit) => {
                    if let Some(finder) = &mut finder {
                        import.preview_edit(finder, &edit)?;
                    }
                    writes += 1;
                    has_libraries = true;
                }
                Action::Write(database, command) => {
                    writes += 1;
                    // `MOVE` and `COPY` write to a database that they name.
                    let keys = parse_replicated(database, &command).ok().flatten();
                    databases
                        .extend(keys.iter().flat_map(|command| command.keys()).map(|key| key.database()));
                    databases.sort_unstable();
                    databases.dedup();
                }
            }
            Ok(())
        })?;
        if is_in_multi {
            return Err(unreadable_command(io::ErrorKind::UnexpectedEof.into()));
        }
        if writes > 0 && import.selection.pattern.is_some() {
            return Err(Error::new(
                ErrorCode::Usage,
                "--match cannot select among the commands of an append-only file",
            ));
        }
        // Commands are replayed under a lock, even if there are no keys.
        if has_libraries && databases.is_empty() {
            databases.push(import.selection.into.or(import.selection.database).unwrap_or(0));
        }
        Ok((writes, Databases::of(databases)))
    }

    fn replay(
        &self,
        import: Import<'_>,
        client: &Client,
        start: u64,
        databases: Databases,
        checked: &Imported,
    ) -> Result<Imported> {
        let import = Import {
            selection: Selection { with_expired: true, import: Some(import.id()), ..import.selection },
            ..import
        };
        let earlier = Applier::find_lock(client, databases)?;
        if let Some(other) = earlier.as_ref().filter(|lock| lock.purpose != import.lock_purpose()) {
            return Err(other.error());
        }
        let mut applier = Applier::new(client, import, databases, earlier.as_ref())?;
        let mut replay = || {
            import.prepare.arrange(client, &import.contents(checked))?;
            let snapshot = applier.load("", 0, |loader| match start {
                0 => Ok(Imported::default()),
                _ => Ok(self.inputs[0].read_snapshot(&import, Some(loader), None, &|| Ok(()))?.0),
            })?;
            self.for_each_command(&import, "replaying", start, applier.max_bytes, |command| {
                applier.push(command, applier.position.offset + 1)
            })?;
            applier.commit().map(|()| snapshot)
        };
        match replay() {
            Ok(snapshot) => {
                lock::release(client, &applier.lock.lock, None).map(|()| snapshot).map_err(|error| {
                    error
                        .context("everything was imported, but may still be locked")
                        .hint("run `catstore import unlock`")
                })
            }
            Err(error) => Err(applier.abandon(error)),
        }
    }

    fn for_each_command(
        &self,
        import: &Import<'_>,
        label: &str,
        start: u64,
        max_bytes: usize,
        mut visit: impl FnMut(Vec<Bytes>) -> Result<()>,
    ) -> Result<()> {
        if !self.is_directory && !self.inputs[0].has_commands_at(start) {
            return check_rest(self.inputs[0].read(import, label, start)?);
        }
        for (input, start) in self.inputs.iter().zip([start].into_iter().chain(std::iter::repeat(0))) {
            let mut commands = input.read(import, label, start)?;
            while commands.limit() > 0 {
                visit(read_command(&mut commands, max_bytes).map_err(unreadable_command)?)?;
            }
        }
        Ok(())
    }
}

/// Checks that `rest`, which follows a snapshot, is no more than padding and the mark that ended its transfer.
fn check_rest(rest: impl BufRead) -> Result<()> {
    const MARK_LEN: usize = 40;
    let is_padding = |byte: &io::Result<u8>| matches!(byte, Ok(0 | b'\r' | b'\n' | b' '));
    let mark = rest.bytes().filter(|byte| !is_padding(byte)).take(MARK_LEN + 1);
    let mark = mark.collect::<io::Result<Vec<u8>>>().map_err(unreadable)?;
    if [0, MARK_LEN].contains(&mark.len()) && mark.iter().all(u8::is_ascii_hexdigit) {
        return Ok(());
    }
    Err(Error::new(ErrorCode::Usage, "more data follows the first snapshot")
        .hint("import one RDB file at a time"))
}

/// Opens the files that the manifest in `dir` lists. Each line reads `file NAME seq NUMBER type b|h|i`.
fn open_directory(dir: &Path) -> Result<Vec<Input>> {
    let paths = dir.read_dir().map_err(unreadable)?.filter_map(|entry| Some(entry.ok()?.path()));
    let manifests: Vec<_> =
        paths.filter(|path| path.extension().is_some_and(|extension| extension == "manifest")).collect();
    let [manifest] = &manifests[..] else {
        let detail = format!("an appendonlydir has one manifest, but this directory has {}", manifests.len());
        return Err(
            Error::new(ErrorCode::Usage, detail).hint("give an appendonlydir, an RDB file or a redis:// URL")
        );
    };
    let mut bytes = Vec::new();
    File::open(manifest)
        .and_then(|file| file.take(MAX_MANIFEST_BYTES).read_to_end(&mut bytes))
        .map_err(unreadable)?;
    let text = crate::reload::decode_text(&bytes).map_err(unreadable)?;
    let corrupt =
        || Error::new(ErrorCode::Corrupt, "the manifest is malformed or truncated; nothing was imported");
    let mut base = Vec::new();
    let mut increments = Vec::new();
    // As for Redis, a last line without its end shows that the file was cut short.
    let lines = text.trim_end_matches([' ', '\t']).strip_suffix('\n').ok_or_else(corrupt)?.lines();
    for line in lines.map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (name, rest) =
            line.strip_prefix("file ").and_then(|line| line.rsplit_once(" seq ")).ok_or_else(corrupt)?;
        let name = Some(name.trim_matches('"')).filter(|name| !name.contains('/')).ok_or_else(corrupt)?;
        let list = match rest.split(' ').nth(2) {
            Some("b") if base.is_empty() => &mut base,
            Some("i") => &mut increments,
            Some("h") => continue,
            _ => return Err(corrupt()),
        };
        let missing = |error| {
            let detail = format!(
                "cannot open {}, which the manifest lists; nothing was imported",
                crate::encoding::text::sanitize(name)
            );
            Error::new(ErrorCode::Corrupt, detail).cause(error)
        };
        let input = Input::new(File::open(dir.join(name)).map_err(missing)?)?;
        if input.length == 0 && name.ends_with(".rdb") {
            return Err(missing(io::Error::other("it is empty")));
        }
        list.push(input);
    }
    // Redis always has a file to append to.
    if increments.is_empty() { Err(corrupt()) } else { Ok(base.into_iter().chain(increments).collect()) }
}

fn part_of_directory() -> Error {
    Error::new(
        ErrorCode::Usage,
        "this file is one part of an appendonlydir, and lacks what the other files hold",
    )
    .hint("import the directory, with its manifest and its .incr.aof files")
}

/// The name is omitted, because it may be a mistyped URL with a password.
fn unreadable(error: io::Error) -> Error {
    Error::new(ErrorCode::Usage, "cannot read the file")
        .cause(error)
        .hint("give an RDB file, an appendonlydir or a redis:// URL")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_padding_and_a_whole_mark_may_follow_a_snapshot() {
        let mark = "0f".repeat(20);
        for (rest, is_accepted) in
            [("", true), ("\r\n\0", true), (&mark, true), (&mark[1..], false), ("SET a 1\r\n", false)]
        {
            assert_eq!(check_rest(rest.as_bytes()).is_ok(), is_accepted, "{rest:?}");
        }
    }
}
