//! A node's data directory, which holds its identity, its Raft log and its state.
//!
//! The directory is locked for as long as it is in use. The contents of `log/` and `state/` are valid only
//! after `identity.json` records that bootstrapping has completed.

use super::disk::SystemDisk;
pub use super::fs_util::FreeSpace;
use super::fs_util::{self, corruption_error, io_error};
use super::generation::LevelDbGenerations;
use super::identity::{self, Identity};
use super::keys;
use super::leveldb::LevelDbContext;
use super::log::{LogWrite, Membership, Position, RaftLog, SEGMENT_SIZE, SegmentLog, check_matches_state};
use super::state::{Generations, WriteBatch};
use super::value_log::{MAX_INLINE_SIZE, ValueLog};
use crate::api::{NodeKind, Quarantine};
use crate::clock::{now_ms, wall_clock_ms};
use crate::error::{Error, ErrorCode, Result};
use crate::version::NEWEST_VERSION;
use raft::eraftpb::ConfState;
use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Environment variable that overrides the kernel's boot ID. Tests set it to simulate a reboot, after which
/// only the wall clock can tell how long the node was down.
const BOOT_ID_VARIABLE: &str = "CATSTORE_BOOT_ID";

pub(super) const LOG_DIR: &str = "log";
pub(super) const STATE_DIR: &str = "state";
/// A file whose presence means that the rows differ from those of the group. It holds the details.
const DAMAGED_FILE: &str = "DAMAGED";
/// An empty file whose presence means that the directory may be an old copy.
const SUSPECT_FILE: &str = "SUSPECT";
/// How long to wait for readers when closing the state. Reads are short, so a scan that exceeds this is stuck.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);

/// An open data directory.
///
/// No other node can open the directory until this value and every handle to its state have been dropped.
pub struct DataDir {
    path: PathBuf,
    identity: Identity,
    locks: fs_util::DirLocks,
    /// Whether the current start is already included in the persisted start count.
    start_counted: bool,
}

/// The open Raft log and state of a data directory.
pub struct Stores {
    /// The Raft log.
    pub log: SegmentLog,
    /// The generations of the state machine's storage.
    pub state: LevelDbGenerations,
}

impl DataDir {
    /// Opens and locks the data directory at `path`, creating it and its parents (mode 0700) if necessary.
    ///
    /// A new directory gets a new identity for `role`. The cluster ID is recorded later, with
    /// [`DataDir::save_identity`].
    ///
    /// # Errors
    ///
    /// - [`ErrorCode::DataDirInUse`] if another process has locked the directory.
    /// - [`ErrorCode::IncompatibleDataDir`] if the directory belongs to the other role, has a different format
    ///   version, or is neither empty nor a data directory.
    /// - [`ErrorCode::Corrupt`] if the identity is corrupt, or is missing although the stores exist.
    /// - [`ErrorCode::Io`] if the directory cannot be created or written.
    pub fn open(path: &Path, role: NodeKind) -> Result<DataDir> {
        identity::check_format(path)?;
        let path = ensure_dir(path)?;
        // Startup creates files, so release the inode reserve if the file system is short of inodes.
        fs_util::free_space_with_reserve(&path, fs_util::MIN_FREE_INODES)?;
        // Check before locking, so that no lock file is left in an unrelated directory.
        let identity_path = path.join(identity::FILE_NAME);
        if !identity_path.exists() && has_unrelated_files(&path)? {
            return Err(if [LOG_DIR, STATE_DIR].iter().any(|name| path.join(name).exists()) {
                corruption_error(&identity_path, "the file is missing")
            } else {
                Error::new(
                    ErrorCode::IncompatibleDataDir,
                    format!("{} is not a catstore data directory", path.display()),
                )
                .hint("choose another --data directory")
            });
        }
        let locks = fs_util::lock_dir(&path)?;
        let identity = match identity::read(&path)? {
            Some(identity) if identity.role != role => {
                let path = path.display();
                let actual = identity.role.as_str();
                let expected = role.as_str();
                let detail = format!("{path} belongs to a {actual}, not to a {expected}");
                return Err(Error::new(ErrorCode::IncompatibleDataDir, detail)
                    .hint("choose another --data directory"));
            }
            Some(identity) => identity,
            None => {
                let identity = Identity::generate(role)?;
                identity::write(&path, &identity)?;
                identity
            }
        };
        fs_util::make_private(&path);
        Ok(DataDir { path, identity, locks, start_counted: false })
    }

    /// Returns true if `path` is the data directory of any node, or a copy of one.
    pub fn is_data_dir(path: &Path) -> bool {
        path.join(identity::FILE_NAME).exists()
            && [LOG_DIR, STATE_DIR].iter().any(|name| path.join(name).is_dir())
    }

    /// Returns the canonical path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the identity as it was last read or saved.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Replaces the identity atomically and durably.
    pub fn save_identity(&mut self, identity: Identity) -> Result<()> {
        identity::write(&self.path, &identity)?;
        self.identity = identity;
        Ok(())
    }

    /// Durably marks the directory with `format`, as far as this build supports it. Returns the format that
    /// it then has.
    pub fn raise_format(&mut self, format: u32) -> Result<u32> {
        let format = format.min(NEWEST_VERSION);
        if format > self.identity.format {
            self.save_identity(Identity { format, ..self.identity.clone() })?;
            if self.is_bootstrapped() {
                let path = self.path.display();
                log::info!("{path} now has format {format}, which older releases cannot open");
            }
        }
        Ok(self.identity.format)
    }

    /// Durably increments the start count and returns the run ID to register with. Must be called before
    /// contacting a master.
    ///
    /// If no master confirmed the previous start, its run ID and start count are reused instead of
    /// `new_run_id`. A node that has no index yet counts every start, so that only one of two copies of its
    /// directory is accepted as the one that registered.
    pub fn record_start(&mut self, new_run_id: u64) -> Result<u64> {
        self.start_counted = true;
        if let Some(run_id) = self.identity.pending_run
            && self.identity.index.is_some()
        {
            return Ok(run_id);
        }
        let start_count = self.identity.start_count + 1;
        self.save_identity(Identity { start_count, pending_run: Some(new_run_id), ..self.identity.clone() })?;
        Ok(new_run_id)
    }

    /// Durably increments the start count again when a master's confirmation of the current start was delayed.
    /// Otherwise, a copy of the directory made before the confirmation could register with the same start count.
    ///
    /// Returns the new count, or `None` if no start is pending.
    pub fn bump_start_count(&mut self) -> Result<Option<u64>> {
        if self.identity.pending_run.is_none() {
            return Ok(None);
        }
        let start_count = self.identity.start_count + 1;
        self.save_identity(Identity { start_count, ..self.identity.clone() })?;
        Ok(Some(start_count))
    }

    /// Records that a master has confirmed the pending start.
    pub fn confirm_start(&mut self) -> Result<()> {
        if self.identity.pending_run.is_none() {
            return Ok(());
        }
        self.save_identity(Identity { pending_run: None, ..self.identity.clone() })
    }

    /// Durably records the group's incarnation. Does nothing if it is unchanged.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Conflict`] if `incarnation` is lower than the recorded one: incarnations never decrease.
    pub fn set_incarnation(&mut self, incarnation: u64) -> Result<()> {
        let current = self.identity.incarnation;
        if incarnation < current {
            let detail = format!(
                "{} is at incarnation {current} and cannot go back to {incarnation}",
                self.path.display()
            );
            return Err(Error::new(ErrorCode::Conflict, detail));
        }
        if incarnation == current {
            return Ok(());
        }
        self.save_identity(Identity { incarnation, ..self.identity.clone() })
    }

    /// Makes member `id` the only voter and starts `incarnation` of the group from this replica. The data is
    /// not modified, and a quarantine is lifted.
    ///
    /// A crash during this call can leave [`Identity::pending_promotion`] set, in which case the node must repeat
    /// the promotion before it serves requests. A partial promotion would produce a single voter without fencing
    /// the old members.
    ///
    /// # Errors
    ///
    /// See [`DataDir::set_incarnation`] and [`DataDir::force_single_voter`].
    pub fn promote(&mut self, id: u64, incarnation: u64) -> Result<()> {
        self.save_identity(Identity {
            pending_promotion: Some(incarnation),
            promoted_incarnation: Some(incarnation),
            ..self.identity.clone()
        })?;
        while let Some(marker) = self.quarantine().map(|reason| marker(&self.path, reason)) {
            fs::remove_file(&marker).map_err(|cause| io_error("remove", &marker, cause))?;
        }
        self.force_single_voter(id)?;
        self.set_incarnation(incarnation)?;
        self.save_identity(Identity { pending_promotion: None, ..self.identity.clone() })
    }

    /// Durably records damage that no checksum reveals, after which the stores cannot be opened again.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Io`] if the directory cannot be written.
    pub fn mark_damaged(&self, reason: &str) -> Result<()> {
        fs_util::write_checksummed(&self.path, DAMAGED_FILE, &format!("{reason}\n"))
    }

    /// Returns whether the directory was marked with [`mark_suspect`].
    pub fn is_suspect(&self) -> bool {
        self.path.join(SUSPECT_FILE).exists()
    }

    /// Returns the reason that was recorded with [`quarantine`], if any.
    pub fn quarantine(&self) -> Option<Quarantine> {
        Quarantine::ALL.into_iter().find(|reason| marker(&self.path, *reason).exists())
    }

    /// Fails with the code of the directory's [`Quarantine`], if it has one.
    pub fn check_not_quarantined(&self) -> Result<()> {
        let Some(reason) = self.quarantine() else { return Ok(()) };
        let (problem, hint) = match reason {
            Quarantine::Outdated => (
                "is an old copy, or its member was removed",
                "start with the current directory or an empty one; a server does the latter by itself once \
                 its group has \
                 a quorum (see `catstore status`)",
            ),
            Quarantine::Diverged => (
                "has writes that its group lacks",
                "`catstore status` says how to choose between the two histories",
            ),
        };
        Err(Error::new(reason.code(), format!("{} {problem}", self.path.display())).hint(hint))
    }

    /// Returns true once [`DataDir::bootstrap`] has completed.
    pub fn is_bootstrapped(&self) -> bool {
        self.identity.bootstrapped
    }

    /// Creates the stores of a new member: an empty log with the given `membership` (empty for a member that
    /// joins an existing group) and a first generation that contains `rows`. Safe to call again after a
    /// crash.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Conflict`] if the directory is already bootstrapped, or any error from creating the
    /// stores.
    pub fn bootstrap(&mut self, membership: ConfState, rows: &WriteBatch, cache_size: usize) -> Result<()> {
        if self.is_bootstrapped() {
            let detail = format!("{} is already bootstrapped", self.path.display());
            return Err(Error::new(ErrorCode::Conflict, detail));
        }
        for name in [LOG_DIR, STATE_DIR] {
            let path = self.path.join(name);
            match fs::remove_dir_all(&path) {
                Err(cause) if cause.kind() != std::io::ErrorKind::NotFound => {
                    return Err(io_error("remove", &path, cause));
                }
                _ => {}
            }
        }
        let dir = self.path.join(LOG_DIR);
        fs::create_dir(&dir).map_err(|cause| io_error("create", &dir, cause))?;
        let disk = Arc::new(SystemDisk::new(&dir));
        SegmentLog::create(disk.clone(), self.identity.log_secret, SEGMENT_SIZE, membership)?.close()?;
        let context = self.leveldb_context(disk, cache_size)?;
        LevelDbGenerations::create(&self.path.join(STATE_DIR), rows, context)?.close(CLOSE_TIMEOUT)?;
        fs_util::sync_dir(&self.path)?;
        self.save_identity(Identity { bootstrapped: true, ..self.identity.clone() })
    }

    /// Allows `catstore verify --data` to read the directory. The stores must be closed. Other nodes remain
    /// locked out.
    pub fn unlock_stores(&mut self) {
        self.locks.stores = None;
    }

    /// Reverses [`DataDir::unlock_stores`]. Must be called before the stores are opened or modified again.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::DataDirInUse`] while a verification is reading the directory.
    pub fn lock_stores(&mut self) -> Result<()> {
        self.stores_lock().map(drop)
    }

    fn stores_lock(&mut self) -> Result<&File> {
        let lock = self.locks.stores.take().map_or_else(|| fs_util::lock_stores(&self.path), Ok)?;
        Ok(self.locks.stores.insert(lock))
    }

    fn leveldb_context(&mut self, disk: Arc<SystemDisk>, cache_size: usize) -> Result<LevelDbContext> {
        let lock = self.stores_lock()?.try_clone().map_err(|cause| io_error("lock", &self.path, cause))?;
        let value_log = Arc::new(ValueLog::new(disk, SEGMENT_SIZE, MAX_INLINE_SIZE)?);
        Ok(LevelDbContext { cache_size, value_log, lock: Arc::new(lock) })
    }

    /// Opens the stores with a row cache of `cache_size` bytes, and durably increments the start count unless
    /// [`DataDir::record_start`] already has.
    ///
    /// The state may lag behind the log. The caller replays the missing entries.
    ///
    /// # Errors
    ///
    /// - [`ErrorCode::Conflict`] if the directory is not bootstrapped.
    /// - [`ErrorCode::Corrupt`] if a store is missing or corrupt, or if the log ends before the state's
    ///   applied index or before its own commit index.
    pub fn open_stores(&mut self, cache_size: usize) -> Result<Stores> {
        if !self.is_bootstrapped() {
            let detail = format!("{} is not bootstrapped yet", self.path.display());
            return Err(Error::new(ErrorCode::Conflict, detail));
        }
        check_not_damaged(&self.path)?;
        self.check_not_quarantined()?;
        let log_dir = self.path.join(LOG_DIR);
        let state_dir = self.path.join(STATE_DIR);
        for dir in [&log_dir, &state_dir] {
            if !dir.is_dir() {
                return Err(corruption_error(dir, "the directory is missing"));
            }
        }
        let disk = Arc::new(SystemDisk::new(&log_dir));
        let log = SegmentLog::open(disk.clone(), self.identity.log_secret, SEGMENT_SIZE)?;
        let state =
            LevelDbGenerations::open(&state_dir, log.generation(), self.leveldb_context(disk, cache_size)?)?;
        let counters = state.live().get(&keys::COUNTERS_ROW)?.unwrap_or_default();
        let (applied, term) =
            keys::decode_applied(&counters).map_err(|error| corruption_error(&state_dir, error.detail()))?;
        check_matches_state(&log, Position { index: applied, term })
            .map_err(|error| corruption_error(&log_dir, error.detail()))?;
        let start_count = self.identity.start_count + u64::from(!std::mem::take(&mut self.start_counted));
        let boot_id = current_boot_id();
        let same_boot = !boot_id.is_empty() && boot_id == self.identity.boot_id;
        let boot_time_ms =
            if same_boot { self.identity.boot_time_ms } else { wall_clock_ms().saturating_sub(now_ms()) };
        self.save_identity(Identity { start_count, boot_id, boot_time_ms, ..self.identity.clone() })?;
        fs_util::reserve_inodes(&self.path);
        Ok(Stores { log, state })
    }

    /// Returns the wall clock in milliseconds since the Unix epoch, capped at the recorded boot time plus the
    /// monotonic clock. The cap limits the effect of a wall clock that was set forward since the first start
    /// after boot.
    pub fn bounded_wall_clock_ms(&self) -> u64 {
        wall_clock_ms().min(self.identity.boot_time_ms + now_ms())
    }

    /// Flushes the state to tables and closes both stores, so that the next start has nothing to replay.
    ///
    /// # Errors
    ///
    /// - [`ErrorCode::StorageFailure`] if a store has failed or a reader does not release the state in time.
    /// - [`ErrorCode::Corrupt`] if the state contains corrupt rows.
    ///
    /// After an error, the next start recovers as it would from a crash.
    pub fn close_stores(&self, Stores { log, state }: Stores) -> Result<()> {
        let flushed = state.live().flush();
        // Flushing a corrupt state fails. Report the corruption rather than the failed flush.
        let corruption = state.live().failure().filter(|failure| failure.code() == ErrorCode::Corrupt);
        // Close both stores even if the flush or the first close fails.
        let closed = [log.close(), state.close(CLOSE_TIMEOUT)];
        closed.into_iter().collect::<Result<()>>()?;
        flushed.map_err(|error| corruption.unwrap_or(error))
    }

    /// Durably replaces the group's membership with `id` as the only member, to recover a group that has
    /// permanently lost its quorum. The stores must be closed. Increments the start count unless the current
    /// start has already been counted.
    ///
    /// The log entries and the index of the membership entry are unchanged. Any later membership changes in
    /// the log refer to the old membership, and the caller must ensure that they have no effect.
    ///
    /// # Errors
    ///
    /// See [`DataDir::open_stores`] and [`DataDir::close_stores`].
    pub fn force_single_voter(&mut self, id: u64) -> Result<()> {
        let start_counted = self.start_counted;
        let mut stores = self.open_stores(0)?;
        self.start_counted = start_counted;
        let single_voter = ConfState { voters: vec![id], ..ConfState::default() };
        let membership = Some(Membership { config: single_voter, index: stores.log.membership().index });
        stores.log.write(LogWrite { membership, ..LogWrite::default() })?;
        self.close_stores(stores)
    }
}

/// Durably records that the stores in the directory at `path` must not be opened again. The record is an empty file, so
/// it fits on a full disk.
///
/// # Errors
///
/// [`ErrorCode::Io`] if the directory cannot be written.
pub fn quarantine(path: &Path, reason: Quarantine) -> Result<()> {
    let marker = marker(path, reason);
    File::create(&marker).map_err(|cause| io_error("create", &marker, cause))?;
    fs_util::sync_dir(path)
}

/// Durably records that the directory at `path` may be an old copy.
///
/// # Errors
///
/// [`ErrorCode::Io`] if the directory cannot be written.
pub fn mark_suspect(path: &Path) -> Result<()> {
    let marker = path.join(SUSPECT_FILE);
    File::create(&marker).map_err(|cause| io_error("create", &marker, cause))?;
    fs_util::sync_dir(path)
}

/// Removes the record of [`mark_suspect`], if there is one.
///
/// # Errors
///
/// [`ErrorCode::Io`] if the directory cannot be written.
pub fn clear_suspect(path: &Path) -> Result<()> {
    let marker = path.join(SUSPECT_FILE);
    match fs::remove_file(&marker) {
        Ok(()) => fs_util::sync_dir(path),
        Err(cause) if cause.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(cause) => Err(io_error("remove", &marker, cause)),
    }
}

/// Returns where [`set_aside`] moves the directory at `path`.
pub fn aside_path(path: &Path) -> PathBuf {
    path.with_extension("old")
}

/// Renames a directory that is not in use, in place of the one that was set aside before.
///
/// # Errors
///
/// [`ErrorCode::Io`] if either cannot be changed.
pub fn set_aside(path: &Path) -> Result<()> {
    let aside = aside_path(path);
    if aside.exists() {
        fs::remove_dir_all(&aside).map_err(|cause| io_error("remove", &aside, cause))?;
    }
    fs::rename(path, &aside).map_err(|cause| io_error("set aside", path, cause))
}

fn marker(path: &Path, reason: Quarantine) -> PathBuf {
    path.join(reason.as_str().to_ascii_uppercase())
}

/// Fails with [`ErrorCode::Corrupt`] if the directory at `path` was [marked as damaged](DataDir::mark_damaged).
pub(super) fn check_not_damaged(path: &Path) -> Result<()> {
    let reason = fs_util::read_checksummed(&path.join(DAMAGED_FILE))?;
    reason.map_or(Ok(()), |reason| Err(corruption_error(path, reason.trim())))
}

/// Returns the space available to the data directory at `path`. Releases the directory's inode reserve if the
/// file system has no free inodes.
pub fn available_space(path: &Path) -> Result<FreeSpace> {
    fs_util::free_space_with_reserve(path, 1)
}

/// Creates the directory if it does not exist, and returns its canonical path.
fn ensure_dir(path: &Path) -> Result<PathBuf> {
    if !path.is_dir() {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(path)
            .map_err(|cause| io_error("create the data directory", path, cause))?;
    }
    let path = path.canonicalize().map_err(|cause| io_error("resolve the data directory", path, cause))?;
    if path.to_str().is_none() {
        let detail = format!("the data directory path {} is not valid UTF-8", path.display());
        return Err(Error::new(ErrorCode::Io, detail).hint("choose another --data directory"));
    }
    if let Some(parent) = path.parent() {
        // Best effort: the parent of an existing directory may not be readable.
        let _ = fs_util::sync_dir(parent);
    }
    Ok(path)
}

/// Returns true if `dir` contains anything other than the leftovers of an interrupted first start.
fn has_unrelated_files(dir: &Path) -> Result<bool> {
    let read_error = |cause| io_error("read the data directory", dir, cause);
    for entry in fs::read_dir(dir).map_err(read_error)? {
        let name = entry.map_err(read_error)?.file_name();
        if name != fs_util::LOCK_FILE && name != fs_util::temporary_name(identity::FILE_NAME).as_str() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the value of [`BOOT_ID_VARIABLE`] or else the kernel's boot ID. An empty string means that the ID
/// is unknown, which is treated as a reboot.
fn current_boot_id() -> String {
    std::env::var(BOOT_ID_VARIABLE).unwrap_or_else(|_| crate::system::boot_id())
}
