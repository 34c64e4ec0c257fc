//! Verifies an archive, or writes its keys to a cluster while reading it.

use super::archive::{self, ArchiveEntry, ArchiveIndex, ArchiveReader, EntryReader, Origin, read_error};
use super::libraries;
use super::loader::{Incoming, Loader, Rejection};
use crate::api::slots::{split_database, stored_key};
use crate::api::{CollectionPage, KeyType};
use crate::client::Client;
use crate::clock::wall_clock_ms;
use crate::encoding::text;
use crate::error::{Error, Result};
use crate::kv::dump::{Fragment, KeyInfo};
use crate::kv::libraries::LibraryOwner;
use crate::kv::types::function::{Edit, RestorePolicy};
use crate::store::record::CHUNK_SIZE;
use std::io::{self, BufReader, Read};

/// Which keys of an archive are restored, and how.
#[derive(Debug)]
pub struct RestoreOptions<'a> {
    /// Selects the keys whose names in the archive start with this.
    pub prefix: &'a [u8],
    /// Selects one database, or all of them.
    pub database: Option<u8>,
    /// The database that `database` is restored as.
    pub into_database: Option<u8>,
    /// Prepended to every selected key, within its database.
    pub into: &'a [u8],
    /// Whether a key that exists under its new name is kept.
    pub if_absent: bool,
}

impl RestoreOptions<'_> {
    pub fn is_selective(&self) -> bool {
        !self.prefix.is_empty() || self.database.is_some()
    }

    pub(super) fn selects(&self, key: &[u8]) -> bool {
        let (database, name) = split_database(key);
        self.database.is_none_or(|only| only == database) && name.starts_with(self.prefix)
    }

    /// Gives a key the name under which it is restored.
    pub(super) fn rename(&self, info: KeyInfo) -> KeyInfo {
        let (database, name) = split_database(&info.key);
        KeyInfo {
            key: stored_key(self.into_database.unwrap_or(database), &[self.into, name].concat()),
            ..info
        }
    }

    /// Restores a `dump` of the libraries of `owner` if they are selected, and counts that in `restored`. Those of the cluster
    /// serve every database, so only a complete restore changes them.
    pub(super) fn restore_libraries(
        &self,
        client: Option<&Client>,
        owner: LibraryOwner,
        dump: Vec<u8>,
        restored: &mut RestoredLibraries,
        report: impl Fn(&Rejection),
    ) -> Result<()> {
        let has_database = self.database.is_none() || self.database == owner.database();
        if !has_database || !self.prefix.is_empty() || !self.into.is_empty() {
            restored.omits_shared |= owner == LibraryOwner::Cluster;
            return Ok(());
        }
        restored.selected += 1;
        let Some(client) = client else { return Ok(()) };
        let owner = self.into_database.map_or(owner, LibraryOwner::Database);
        let policy = if self.if_absent { RestorePolicy::IfAbsent } else { RestorePolicy::Replace };
        if let Some(reason) =
            libraries::apply(client, owner, Edit::Restore { payload: dump.into(), policy }, None)?
        {
            restored.rejected += 1;
            report(&Rejection { key: format!("the libraries of {owner}").into(), reason });
        }
        Ok(())
    }

    /// Describes the restore for the audit log. The prefixes come last, because a long text is cut off.
    pub(super) fn purpose(&self, source: &str) -> String {
        let mut purpose = format!("restore from a {source}");
        purpose.extend(self.if_absent.then_some(" --if-absent"));
        purpose.extend(self.database.map(|database| format!(" --db {database}")));
        purpose.extend(self.into_database.map(|database| format!(" --into-db {database}")));
        for (option, prefix) in [("prefix", self.prefix), ("into", self.into)] {
            if !prefix.is_empty() {
                purpose += &format!(" --{option} {}", text::escape(prefix));
            }
        }
        purpose
    }
}

/// The result of a restore that read the whole archive.
#[derive(Debug, Clone, Copy, Default)]
pub struct Restored {
    pub index: ArchiveIndex,
    /// The number of selected keys. The other counts are parts of it.
    pub selected: u64,
    pub written: u64,
    /// The number of keys that were skipped because they exist.
    pub existing: u64,
    /// The number of keys that were skipped because they had expired.
    pub expired: u64,
    /// The number of keys that the cluster rejected.
    pub rejected: u64,
    pub libraries: RestoredLibraries,
}

/// The numbers of owners whose libraries of functions were selected, and were rejected by the cluster.
#[derive(Debug, Clone, Copy, Default)]
pub struct RestoredLibraries {
    pub selected: u64,
    pub rejected: u64,
    /// Whether the backup has libraries of the cluster that were not selected.
    pub omits_shared: bool,
}

/// Checks every checksum of an archive, and counts the keys that are selected and expired.
///
/// # Errors
///
/// As for [`archive::read_entries`].
pub fn verify(archive: ArchiveReader<'_>, options: &RestoreOptions<'_>) -> Result<Restored> {
    let mut restored = Restored::default();
    let count = |owner, dump| options.restore_libraries(None, owner, dump, &mut restored.libraries, |_| {});
    let index = archive::read_entries(archive, count, |entry, value| {
        if entry.completes_key() && options.selects(&entry.key) {
            restored.selected += 1;
            restored.expired += u64::from(has_expired(entry.expires_at_ms));
        }
        read_fragments(entry, value, |_, _| Ok(()))
    })?;
    Ok(Restored { index, ..restored })
}

/// Writes the selected keys of an archive. Calls `report` for each key that the cluster rejects.
///
/// # Errors
///
/// Fails if the archive is corrupt or the cluster accepts no writes. The hint says how far the restore got.
pub fn restore(
    client: &Client,
    archive: ArchiveReader<'_>,
    options: &RestoreOptions<'_>,
    report: impl Fn(&Rejection),
) -> Result<Restored> {
    let source =
        archive.origin.as_ref().map_or_else(|| "backup of an unknown cluster".to_owned(), Origin::to_string);
    let mut loader = Loader::new(client, &options.purpose(&source))?;
    loader.if_absent = options.if_absent;
    let mut incoming = None;
    let mut restored = Restored::default();
    let mut sent = 0;
    let mut last = Vec::new();
    let mut report_rejections = |loader: &mut Loader<'_>| {
        restored.rejected += loader.rejections.drain(..).inspect(&report).count() as u64;
    };
    let load =
        |owner, dump| options.restore_libraries(Some(client), owner, dump, &mut restored.libraries, &report);
    let read = archive::read_entries(archive, load, |entry, value| {
        if !options.selects(&entry.key) {
            return skip(entry, value);
        }
        restored.selected += u64::from(entry.completes_key());
        if has_expired(entry.expires_at_ms) {
            restored.expired += u64::from(entry.completes_key());
            incoming.take().into_iter().for_each(|value| loader.abandon(value));
            return skip(entry, value);
        }
        read_fragments(entry, value, |key_type, fragment| {
            // If the clock steps back, the later parts of a key that had expired must not replace it.
            if incoming.is_none() && entry.part.is_none_or(|part| part.number == 1) {
                incoming = Some(Incoming::new(options.rename(key_info(entry, key_type))));
            }
            incoming.as_mut().map_or(Ok(()), |value| loader.write(value, fragment))
        })?;
        if entry.completes_key()
            && let Some(value) = incoming.take()
        {
            loader.finish(value, entry.expires_at_ms)?;
            report_rejections(&mut loader);
            sent += 1;
            last = entry.key.clone();
        }
        Ok(())
    });
    // After an outage, each further write would only wait for its own timeout.
    let flushed = if read.as_ref().is_err_and(Error::is_transient) {
        Ok(())
    } else {
        incoming.into_iter().for_each(|value| loader.abandon(value));
        loader.flush()
    };
    report_rejections(&mut loader);
    let index = read.and_then(|index| flushed.map(|()| index)).map_err(|error| {
        let detail = match loader.written {
            done if done < sent => format!("at least {done} of the first {sent} keys were restored"),
            0 => "no keys were restored".to_owned(),
            1 => format!("1 key was restored: {}", text::escape(&last)),
            _ => format!("{sent} keys were restored, up to {}", text::escape(&last)),
        };
        let hint = error.hint_text().map(|hint| format!("{detail}; {hint}")).unwrap_or(detail);
        error.hint(hint)
    })?;
    Ok(Restored { index, written: loader.written, existing: loader.existing, ..restored })
}

pub(super) fn has_expired(expires_at_ms: Option<u64>) -> bool {
    expires_at_ms.is_some_and(|at| at <= wall_clock_ms())
}

/// Verifies an entry without parsing its value.
fn skip(entry: &ArchiveEntry, value: &mut EntryReader<'_>) -> Result<()> {
    io::copy(value, &mut io::sink()).map_err(read_error)?;
    value.verify(entry)
}

fn key_info(entry: &ArchiveEntry, key_type: KeyType) -> KeyInfo {
    KeyInfo {
        key: entry.key.clone(),
        key_type,
        content_type: entry.content_type.clone(),
        is_block_string: entry.is_block_string,
    }
}

/// Passes the value of an entry to `visit` in at least one fragment, and verifies it. The fragments of a string come before
/// its verification.
fn read_fragments(
    entry: &ArchiveEntry,
    value: &mut EntryReader<'_>,
    mut visit: impl FnMut(KeyType, Fragment) -> Result<()>,
) -> Result<()> {
    if entry.part.is_some() {
        let page = match serde_json::from_reader::<_, CollectionPage>(BufReader::new(&mut *value)) {
            Err(error) if error.is_io() => return Err(read_error(error.into())),
            page => page.ok(),
        };
        skip(entry, value)?;
        let page = page.filter(|page| page.key_type != KeyType::String).ok_or_else(|| {
            archive::corrupt_archive(&format!("part of {} is malformed", text::escape(&entry.key)))
        })?;
        return visit(page.key_type, Fragment::items(page.items));
    }
    loop {
        let mut bytes = Vec::with_capacity(entry.size.min(CHUNK_SIZE as u64) as usize);
        let count = value.take(CHUNK_SIZE as u64).read_to_end(&mut bytes).map_err(read_error)?;
        visit(KeyType::String, Fragment::Bytes(bytes.into()))?;
        if count < CHUNK_SIZE {
            return value.verify(entry);
        }
    }
}
