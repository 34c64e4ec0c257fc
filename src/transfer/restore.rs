//! Passes the keys of a backup from its [`BackupReader`] to a [`Sink`], which counts them, looks for them in
//! a cluster, or writes them.

use super::archive::ArchiveIndex;
use super::destination::Contents;
use super::groups::Attempt;
use super::libraries;
use super::liveness::Liveness;
use super::loader::{Incoming, Loader, Rejection};
use super::overlap::{Overlap, OverlapFinder};
use crate::access::Numbering;
use crate::api::SlotSet;
use crate::api::slots::{slot, split_database, stored_key};
use crate::clock::wall_clock_ms;
use crate::encoding::text;
use crate::error::{Error, Result};
use crate::kv::dump::KeyInfo;
use crate::kv::libraries::LibraryOwner;
use crate::kv::types::cursor::Fragment;
use crate::kv::types::function::{Edit, RestorePolicy};
use indicatif::ProgressBar;
use std::collections::BTreeMap;

/// An archive, or a moment of a repository. The methods fail if it is damaged or cannot be read.
pub trait BackupReader {
    /// Says what this is a backup of, for the audit log.
    fn describe(&self) -> String;
    /// Returns what is known without reading all keys.
    fn outline(&mut self) -> Result<Outline>;
    /// Passes everything to `sink`, and lets it be read again.
    fn preview(&mut self, sink: &mut Sink<'_>) -> Result<()>;
    /// Finds damage before the first write, if the source can do so cheaply. A preview makes this unnecessary.
    fn check(&mut self) -> Result<()>;
    /// Passes everything to `sink` for the last time.
    fn read(&mut self, sink: &mut Sink<'_>) -> Result<()>;
}

/// See [`BackupReader::outline`].
#[derive(Debug, Clone, Copy)]
pub struct Outline {
    /// The highest version in the backup.
    pub version: u64,
    /// An estimate of the logical size.
    pub bytes: u64,
}

/// Which keys of a backup are restored, and how.
#[derive(Debug)]
pub struct RestoreOptions<'a> {
    /// Selects the keys whose names in the backup start with this.
    pub prefix: &'a [u8],
    /// Whether `prefix` must be the whole name.
    pub is_exact: bool,
    /// Selects the keys of one group of the backup, which had these slots.
    pub group: Option<(u32, SlotSet)>,
    /// Selects one database, or all of them.
    pub database: Option<u8>,
    /// The numbering of `database` and of the sub-databases that are selected with it.
    pub numbering: Numbering,
    /// The databases that those are restored as.
    pub into_databases: Option<Numbering>,
    /// Prepended to every selected key, within its database.
    pub into: &'a [u8],
    /// Whether a key that exists under its new name is kept.
    pub if_absent: bool,
}

impl RestoreOptions<'_> {
    pub fn is_selective(&self) -> bool {
        !self.prefix.is_empty() || self.database.is_some() || self.group.is_some()
    }

    /// Returns whether every key is restored, under its own name.
    pub fn is_complete(&self) -> bool {
        !self.is_selective() && self.into.is_empty()
    }

    /// Returns the slots of the backup that may have selected keys.
    pub fn slots(&self) -> SlotSet {
        let slots = self.numbering.databases().slots();
        match &self.group {
            Some((_, owned)) => slots.intersection(owned),
            None => slots,
        }
    }

    pub(super) fn selects(&self, key: &[u8]) -> bool {
        let (database, name) = split_database(key);
        let has_name = if self.is_exact { name == self.prefix } else { name.starts_with(self.prefix) };
        has_name
            && self.numbering.number(database).is_some()
            && self.group.as_ref().is_none_or(|(_, slots)| slots.contains(slot(key)))
    }

    /// The libraries of the cluster serve every database, so the restore of one database leaves them alone.
    fn selects_libraries(&self, owner: LibraryOwner) -> bool {
        let has_database = self.database.is_none() || self.database == owner.database();
        has_database
            && self.slots().contains(owner.home_slot())
            && self.prefix.is_empty()
            && self.into.is_empty()
    }

    /// Returns the database that a selected `database` is restored as. A sub-database that has yet to be
    /// created counts as its parent.
    pub fn target(&self, database: u8) -> u8 {
        let Some(into) = self.into_databases else { return database };
        into.database(self.numbering.shown(database)).or(into.database(0)).unwrap_or(database)
    }

    /// Returns the database that `database` is restored as, if that is another.
    pub fn target_database(&self) -> Option<u8> {
        self.into_databases?.database(0)
    }

    /// Gives a key the name under which it is restored.
    fn rename(&self, info: KeyInfo) -> KeyInfo {
        if self.into_databases.is_none() && self.into.is_empty() {
            return info;
        }
        let (database, name) = split_database(&info.key);
        KeyInfo { key: stored_key(self.target(database), &[self.into, name].concat()), ..info }
    }

    /// Describes the restore for the audit log. The prefixes come last, because a long text is cut off.
    pub fn purpose(&self, source: &str) -> String {
        let mut purpose = format!("restore from a {source}");
        purpose.extend(self.if_absent.then_some(" --if-absent"));
        purpose.extend(self.database.map(|database| format!(" --db {database}")));
        purpose.extend(self.target_database().map(|database| format!(" --into-db {database}")));
        purpose.extend(self.group.as_ref().map(|(group, _)| format!(" --group {group}")));
        let selector = if self.is_exact { "key" } else { "prefix" };
        for (option, prefix) in [(selector, self.prefix), ("into", self.into)] {
            if !prefix.is_empty() {
                purpose += &format!(" --{option} {}", text::escape(prefix));
            }
        }
        purpose
    }
}

/// The result of a restore that read the whole backup.
#[derive(Debug, Clone, Default)]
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
    /// The logical bytes of the selected keys that have not expired, by the database that they go into.
    pub sizes: BTreeMap<u8, u64>,
}

/// The numbers of owners whose libraries of functions were selected, and were rejected by the cluster.
#[derive(Debug, Clone, Copy, Default)]
pub struct RestoredLibraries {
    pub selected: u64,
    pub rejected: u64,
    /// Whether the backup has libraries of the cluster that were not selected.
    pub omits_shared: bool,
}

/// What a [`Sink`] does with the selected keys and libraries, apart from counting them.
pub enum Action<'a> {
    Count,
    Find(OverlapFinder<'a>),
    Write(Writer<'a>),
}

/// How a [`Sink`] writes.
pub struct Writer<'a> {
    pub loader: Loader<'a>,
    /// Set if the cluster awaits a restore.
    pub attempt: Option<Attempt>,
    pub library_policy: RestorePolicy,
    /// Is called with the contents of an archive, or of each group in a repository, before they are written.
    pub arrange: &'a dyn Fn(&Contents) -> Result<()>,
    /// Is called with a description of each key or library that the cluster rejects, and the reason.
    pub reject: fn(&str, &str),
}

/// The value whose fragments a [`Sink`] is receiving.
struct Value {
    /// The key that it gets.
    key: Vec<u8>,
    expires_at_ms: Option<u64>,
    liveness: Liveness,
    bytes: u64,
    incoming: Incoming,
}

/// Receives the keys and the libraries of a backup.
pub struct Sink<'a> {
    pub(super) options: &'a RestoreOptions<'a>,
    pub(super) restored: Restored,
    action: Action<'a>,
    value: Option<Value>,
    /// The number of keys that were passed to the loader, and the last of them.
    sent: u64,
    last: Vec<u8>,
    /// The progress bar of the source, which is hidden while a line is printed.
    pub(super) bar: ProgressBar,
}

impl<'a> Sink<'a> {
    pub fn new(options: &'a RestoreOptions<'a>, action: Action<'a>) -> Sink<'a> {
        let bar = ProgressBar::hidden();
        Sink { options, restored: Restored::default(), action, value: None, sent: 0, last: Vec::new(), bar }
    }

    /// Returns the label of a progress bar.
    pub(super) fn verb(&self) -> &'static str {
        match self.action {
            Action::Count => "reading",
            Action::Find(_) => "checking",
            Action::Write(_) => "restoring",
        }
    }

    /// Announces the contents of an archive, or of one group.
    pub(super) fn begin_part(&self, contents: &Contents) -> Result<()> {
        match &self.action {
            Action::Count | Action::Find(_) => Ok(()),
            Action::Write(writer) => (writer.arrange)(contents),
        }
    }

    /// Takes a `FUNCTION DUMP` of the libraries of `owner`.
    pub(super) fn add_libraries(&mut self, owner: LibraryOwner, dump: Vec<u8>) -> Result<()> {
        let counts = &mut self.restored.libraries;
        if !self.options.selects_libraries(owner) {
            counts.omits_shared |= owner == LibraryOwner::Cluster;
            return Ok(());
        }
        counts.selected += 1;
        let owner = self.options.target_database().map_or(owner, LibraryOwner::Database);
        let edit = |policy| Edit::Restore { payload: dump.into(), policy };
        match &mut self.action {
            Action::Count => {}
            Action::Find(finder) => finder.add_edit(owner, &edit(RestorePolicy::Replace), None)?,
            Action::Write(Writer { loader, attempt, library_policy, reject, .. }) => {
                if let Some(attempt) = attempt {
                    attempt.check(loader.client)?;
                }
                if let Some(reason) = libraries::apply(loader.client, owner, edit(*library_policy), None)? {
                    counts.rejected += 1;
                    self.bar.suspend(|| reject(&format!("the libraries of {owner}"), &reason));
                }
            }
        }
        Ok(())
    }

    /// Takes the next fragment of a selected key. Its expiry time is in Unix milliseconds.
    pub(super) fn add_fragment(
        &mut self,
        info: KeyInfo,
        expires_at_ms: Option<u64>,
        fragment: Fragment,
    ) -> Result<()> {
        let value = self.value.get_or_insert_with(|| {
            let info = self.options.rename(info);
            Value {
                key: info.key.clone(),
                expires_at_ms,
                liveness: Liveness::new(expires_at_ms, wall_clock_ms()),
                bytes: info.key.len() as u64,
                incoming: Incoming::new(info),
            }
        });
        let Some(fragment) = value.liveness.filter(fragment) else { return Ok(()) };
        value.bytes += fragment.content_bytes() as u64;
        match &mut self.action {
            Action::Count | Action::Find(_) => Ok(()),
            Action::Write(writer) => writer.loader.write(&mut value.incoming, fragment),
        }
    }

    /// Completes the key, whose fragments have been verified.
    pub(super) fn end_key(&mut self) -> Result<()> {
        let Some(value) = self.value.take() else { return Ok(()) };
        self.restored.selected += 1;
        if value.liveness.is_expired() {
            self.restored.expired += 1;
            return Ok(());
        }
        *self.restored.sizes.entry(split_database(&value.key).0).or_default() += value.bytes;
        match &mut self.action {
            Action::Count => {}
            Action::Find(finder) => finder.add_key(value.key)?,
            Action::Write(writer) => {
                writer.loader.finish(value.incoming, value.expires_at_ms)?;
                self.restored.rejected += writer.report_rejections(&self.bar);
                self.sent += 1;
                self.last = value.key;
            }
        }
        Ok(())
    }

    /// Takes the result of the source, and returns the counts and what [`Action::Find`] has found.
    ///
    /// # Errors
    ///
    /// That of the source or of the cluster. If the sink writes, the hint says how far it got.
    pub fn finish(self, read: Result<()>) -> Result<(Restored, Overlap)> {
        let Sink { mut restored, action, value, sent, last, bar, .. } = self;
        bar.finish_and_clear();
        let mut writer = match action {
            Action::Count => return read.map(|()| (restored, Overlap::default())),
            Action::Find(finder) => return Ok((restored, read.and_then(|()| finder.finish())?)),
            Action::Write(writer) => writer,
        };
        let mut result = read;
        // After an outage, each further write would only wait for its own timeout.
        if !result.as_ref().is_err_and(Error::is_transient) {
            if let Some(value) = value {
                writer.loader.abandon(value.incoming);
            }
            let flushed = writer.loader.flush();
            result = result.and(flushed);
        }
        restored.rejected += writer.report_rejections(&bar);
        restored.written = writer.loader.written;
        restored.existing = writer.loader.existing;
        let Err(error) = result else { return Ok((restored, Overlap::default())) };
        let detail = match restored.written {
            done if done < sent => format!("at least {done} of the first {sent} keys were restored"),
            0 => "no keys were restored".to_owned(),
            1 => format!("1 key was restored: {}", describe_key(&last)),
            _ => format!("{sent} keys were restored, up to {}", describe_key(&last)),
        };
        let hint = error.hint_text().map(|hint| format!("{detail}; {hint}")).unwrap_or(detail);
        Err(error.hint(hint))
    }
}

/// Returns how messages refer to a key in its stored form.
fn describe_key(key: &[u8]) -> String {
    let (database, name) = split_database(key);
    format!("\"{}\" in database {database}", text::excerpt(name))
}

impl Writer<'_> {
    /// Reports the keys that have been rejected since the last call, and returns their number.
    fn report_rejections(&mut self, bar: &ProgressBar) -> u64 {
        let rejections = std::mem::take(&mut self.loader.rejections);
        for Rejection { key, reason } in &rejections {
            bar.suspend(|| (self.reject)(&describe_key(key), reason));
        }
        rejections.len() as u64
    }
}
