//! Writes the keys of a cluster to an archive, or in another [`Format`], while the cluster keeps serving.
//!
//! Each group is read from a point-in-time snapshot, but different groups are read at different times. A snapshot is
//! lost if its server stops. What was read from it is then discarded, so that the output never mixes two snapshots.

mod output;
mod snapshots;
mod tar;
mod throttled;

use self::output::Output;
pub use self::snapshots::Snapshots;
use self::snapshots::{
    RETRY_DELAY, UNAVAILABLE_TIMEOUT, is_transient, read_catalogs, read_group, take_snapshot,
};
pub(super) use self::snapshots::{ValueCheck, while_held};
pub use self::tar::Archive;
use self::throttled::ThrottledFile;
use super::archive::{ArchivedDatabases, Origin};
use super::destination::Contents;
use super::groups::highest_version;
use super::volume::reserve_of_workers;
use crate::access::Databases;
use crate::api::slots::DATABASE_COUNT;
use crate::api::{BackupView, SlotSet};
use crate::backoff::Backoff;
use crate::client::Client;
use crate::clock::wall_clock_ms;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::dump::export::ExportedFragment;
use crate::kv::libraries::{Catalog, LibraryOwner};
use indicatif::ProgressBar;
use std::fs::File;
use std::io::{self, BufWriter, Write};

/// Maximum number of snapshots that are taken of one group. Each restart of its server requires another.
const MAX_SNAPSHOTS: usize = 10;
/// A way to write keys to a file.
pub trait Format {
    /// The state of the writer between two keys.
    type Checkpoint;

    /// Records the origin and the databases before the first key, if the format has a place for them.
    fn begin(
        &mut self,
        _out: &mut dyn Write,
        _origin: &Origin,
        _databases: &ArchivedDatabases,
    ) -> io::Result<()> {
        Ok(())
    }
    fn checkpoint(&self) -> Self::Checkpoint;
    /// Continues from `checkpoint`. The output has been cut back to the same point.
    fn roll_back(&mut self, checkpoint: Self::Checkpoint);
    /// Writes the next fragment of a value. `expires_at_ms` is on the cluster's wall clock.
    fn write(
        &mut self,
        out: &mut dyn Write,
        fragment: ExportedFragment,
        expires_at_ms: Option<u64>,
    ) -> io::Result<()>;
    /// Writes the libraries of `owner` between two keys, if the format has a place for them.
    fn write_libraries(
        &mut self,
        out: &mut dyn Write,
        owner: LibraryOwner,
        catalog: &Catalog,
    ) -> io::Result<()>;
    /// Returns what a reader of everything so far must support.
    fn needs(&self) -> Needs {
        Needs::default()
    }
    /// Completes the file.
    fn finish(self, out: &mut dyn Write) -> io::Result<()>;
}

/// What a backup holds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Totals {
    pub keys: u64,
    /// The approximate size of the values.
    pub bytes: u64,
    pub needs: Needs,
}

/// What not every Redis or Valkey supports with its default settings.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Needs {
    pub field_ttls: bool,
    /// A database with a number above 15.
    pub more_databases: bool,
    /// A library that calls `server`, as only Valkey allows.
    pub name_server: bool,
}

/// A file that is being written.
struct Destination<F> {
    format: F,
    out: BufWriter<Output>,
    totals: Totals,
}

/// A backup that is about to be written.
pub struct Backup<'a> {
    pub client: &'a Client,
    /// Only the keys with this prefix are written.
    pub prefix: &'a [u8],
    /// The databases to write.
    pub databases: Databases,
    /// Whether the output is compressed with gzip.
    pub compresses: bool,
    /// The name of the destination, for error messages.
    pub name: &'a str,
    /// Creates a progress bar from a label and a number of bytes.
    pub progress: fn(&str, u64) -> ProgressBar,
}

impl Backup<'_> {
    /// Writes all groups to `file`, which is a stream unless `can_truncate` is set.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Io`] if the file cannot be written, [`ErrorCode::Corrupt`] if a value is damaged, and the error of
    /// a group that stays unavailable.
    pub fn write<F: Format>(&self, format: F, file: File, can_truncate: bool) -> Result<(File, Totals)> {
        let write_error = |error| self.write_error(error);
        let metadata = file.metadata().map_err(write_error)?;
        let mut target = ThrottledFile::new(file);
        if metadata.is_file() {
            target.reserve = reserve_of_workers(self.client, &metadata).unwrap_or(0);
        }
        let output = Output::new(target, can_truncate, self.compresses);
        let mut to =
            Destination { format, out: BufWriter::with_capacity(1 << 20, output), totals: Totals::default() };
        let mut missing = self.databases.slots();
        let (group, snapshot) = take_snapshot(self.client, &missing)?;
        self.begin(&snapshot, &mut to).inspect_err(|_| self.client.end_backup(&snapshot))?;
        let mut first = Some((group, snapshot));
        let mut snapshots = 0;
        while !missing.is_empty() {
            let checkpoint = to.format.checkpoint();
            let before = to.totals;
            to.out.get_mut().begin_group().map_err(write_error)?;
            let (group, snapshot) = first.take().map_or_else(|| take_snapshot(self.client, &missing), Ok)?;
            snapshots += 1;
            let written =
                while_held(self.client, &snapshot, || self.write_group(group, &snapshot, &missing, &mut to));
            self.client.end_backup(&snapshot);
            let flushed = to.out.flush().map_err(write_error);
            let output = to.out.get_mut();
            match written {
                Ok(slots) => {
                    flushed.and_then(|()| output.drain_spool().map_err(write_error))?;
                    missing = missing.difference(&slots);
                    snapshots = 0;
                }
                Err(error) if !is_transient(&error) || snapshots == MAX_SNAPSHOTS => return Err(error),
                Err(error) => {
                    flushed?;
                    if !output.discard_group().map_err(write_error)? && to.totals != before {
                        return Err(error.hint(
                            "the group cannot be read again, because it did not fit into $TMPDIR; \
                             write to a file, or set TMPDIR to a directory with more free space",
                        ));
                    }
                    log::info!("retrying the backup of a group: {error}");
                    to.format.roll_back(checkpoint);
                    to.totals = before;
                    // This gives the group time to elect a leader.
                    std::thread::sleep(RETRY_DELAY);
                    self.client.cluster()?;
                }
            }
        }
        let Destination { format, mut out, mut totals } = to;
        totals.needs = format.needs();
        let file = format.finish(&mut out).and_then(|()| Ok(out.into_inner()?.target.file));
        Ok((file.map_err(write_error)?, totals))
    }

    /// Writes what precedes the keys. If database 0 is whole, it is in the `first` snapshot.
    fn begin(&self, first: &BackupView, to: &mut Destination<impl Format>) -> Result<()> {
        let origin = Origin { cluster: self.client.cached_view().cluster.clone(), time: wall_clock_ms() };
        let mut contents = Contents { is_whole: first.is_used_whole, ..Contents::default() };
        let listed = self.client.databases()?;
        // A group that has not answered may have keys in any database.
        if listed.iter().any(|database| database.keys.is_none()) {
            contents.sizes.extend((0..DATABASE_COUNT).map(|number| (number, 0)));
        }
        for database in listed.iter().filter(|database| database.keys != Some(0)) {
            contents.sizes.insert(database.number, database.bytes.unwrap_or(0));
        }
        let backoff = Backoff::up_to(RETRY_DELAY).within(UNAVAILABLE_TIMEOUT * 9 / 10);
        let version =
            backoff.retry(is_transient, || highest_version(self.client, &self.databases.slots()))?;
        let slots = self.client.cached_view().slots.clone();
        let databases = ArchivedDatabases { saved: self.client.save_databases()?, contents, version, slots };
        // Without the flush, this would be discarded together with the first group.
        let written = to.format.begin(&mut to.out, &origin, &databases).and_then(|()| to.out.flush());
        written.map_err(|error| self.write_error(error))
    }

    /// Writes the keys of `snapshot` that are in the `missing` slots. Returns the slots that were backed up.
    fn write_group(
        &self,
        group: u32,
        snapshot: &BackupView,
        missing: &SlotSet,
        to: &mut Destination<impl Format>,
    ) -> Result<SlotSet> {
        let bar = (self.progress)(&format!("group {group}"), snapshot.bytes);
        if self.prefix.is_empty() {
            read_catalogs(self.client, snapshot, &self.databases.slots(), missing, |owner, catalog| {
                to.totals.bytes += catalog.sources().map(|source| source.len() as u64).sum::<u64>();
                to.format
                    .write_libraries(&mut to.out, owner, catalog)
                    .map_err(|error| self.write_error(error))
            })?;
        }
        read_group(self.client, snapshot, missing, self.prefix, |fragment, expires_at_ms| {
            let size = fragment.fragment.content_bytes() as u64;
            bar.inc(size);
            to.totals.keys += u64::from(fragment.is_last);
            to.totals.bytes += size;
            to.format.write(&mut to.out, fragment, expires_at_ms).map_err(|error| self.write_error(error))
        })
    }

    fn write_error(&self, error: io::Error) -> Error {
        Error::new(ErrorCode::Io, format!("cannot write {}", self.name)).cause(error)
    }
}

/// Writes the libraries and, `with_keys`, the keys of the `selected` slots to `out`, without holding a group
/// back in a spool.
///
/// # Errors
///
/// Those of [`Backup::write`]. It also fails if a snapshot is lost after one of its keys has been written.
pub fn stream(
    source: &dyn Snapshots,
    selected: &SlotSet,
    with_keys: bool,
    mut format: impl Format,
    out: &mut dyn Write,
) -> Result<()> {
    let write_error = |error| Error::new(ErrorCode::Io, "cannot write the export").cause(error);
    let mut missing = selected.clone();
    let mut snapshots = 0;
    while !missing.is_empty() {
        let (_, snapshot) = take_snapshot(source, &missing)?;
        snapshots += 1;
        let mut has_written = false;
        let read = while_held(source, &snapshot, || {
            let slots = read_catalogs(source, &snapshot, selected, &missing, |owner, catalog| {
                has_written = true;
                format.write_libraries(out, owner, catalog).map_err(write_error)
            })?;
            if !with_keys {
                return Ok(slots);
            }
            read_group(source, &snapshot, &missing, &[], |fragment, expires_at_ms| {
                has_written = true;
                format.write(out, fragment, expires_at_ms).map_err(write_error)
            })
        });
        source.release(&snapshot);
        match read {
            Ok(slots) => {
                missing = missing.difference(&slots);
                snapshots = 0;
            }
            Err(error) if has_written || !is_transient(&error) || snapshots == MAX_SNAPSHOTS => {
                return Err(error);
            }
            Err(_) => std::thread::sleep(RETRY_DELAY),
        }
    }
    format.finish(out).and_then(|()| out.flush()).map_err(write_error)
}
