//! A node's data folder: its lock, its identity, and the stores inside.
//!
//! The folder is locked while it is in use (`files.rs`). `log/` and `state/` count only once
//! `identity.json` says that the stores are whole.

use super::clock::{now_ms, wall_clock_ms};
use super::disk::SystemDisk;
pub use super::fs_util::FreeSpace;
use super::fs_util::{self, corruption_error, io_error};
use super::generation::LevelDbGenerations;
use super::identity::{self, Identity, Role};
use super::keys;
use super::leveldb::LevelDbContext;
use super::log::{LogWrite, RaftLog, SEGMENT_SIZE, SegmentLog, check_matches_state};
use super::state::{Batch, Generations};
use super::value_log::{MAX_INLINE_SIZE, ValueLog};
use crate::error::{Error, ErrorCode, Result};
use raft::eraftpb::ConfState;
use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The environment variable that overrides the machine's boot id, for tests that pretend a power loss: the time that a stop took
/// is then told by the time of day alone.
const BOOT_ID_VARIABLE: &str = "CATSTORE_BOOT_ID";

pub(super) const LOG_DIR: &str = "log";
pub(super) const STATE_DIR: &str = "state";
/// How long a close waits for readers. A read is short; a scan that takes longer is stuck.
const CLOSE_PATIENCE: Duration = Duration::from_secs(30);

/// A data folder whose lock this process holds until the value is dropped, and nobody holds its state any more.
pub struct DataDir {
    path: PathBuf,
    identity: Identity,
    lock: File,
    /// The start that is under way is counted already.
    counted: bool,
}

/// The log and the state of a folder, opened.
pub struct Stores {
    /// The Raft log.
    pub log: SegmentLog,
    /// The state.
    pub state: LevelDbGenerations,
}

impl DataDir {
    /// Creates the folder with its parents if needed (mode 0700), locks it, reads its identity, or makes one with a
    /// fresh uuid for `role`. A master's identity gets its cluster later, by [`Folder::save`].
    ///
    /// Errors: `Foreign` if another process holds it (says so), it belongs to the other role, it was written by a
    /// newer format, or it is not empty and not a data folder; `Damaged`; `System` if it cannot be created or written.
    pub fn open(path: &Path, role: Role) -> Result<DataDir> {
        let path = create(path)?;
        // Whatever is written now needs a new file.
        fs_util::free_space_with_reserve(&path, fs_util::MIN_FREE_INODES)?;
        // A stranger's folder is left exactly as it was, without a lock file.
        let identity_path = path.join(identity::FILE_NAME);
        if !identity_path.exists() && holds_others(&path)? {
            return Err(match [LOG_DIR, STATE_DIR].iter().any(|name| path.join(name).exists()) {
                true => corruption_error(&identity_path, "it is missing"),
                false => Error::new(
                    ErrorCode::IncompatibleDataDir,
                    format!("{} is not a catstore data folder", path.display()),
                )
                .hint("choose another --data"),
            });
        }
        let lock = fs_util::lock_dir(&path)?;
        let identity = match identity::read(&path)? {
            Some(identity) if identity.role != role => {
                let (path, its, ours) = (path.display(), identity.role.as_str(), role.as_str());
                let detail = format!("{path} belongs to a {its}, not to a {ours}");
                return Err(Error::new(ErrorCode::IncompatibleDataDir, detail).hint("choose another --data"));
            }
            Some(identity) => identity,
            None => {
                let identity = Identity::generate(role)?;
                identity::write(&path, &identity)?;
                identity
            }
        };
        Ok(DataDir { path, identity, lock, counted: false })
    }

    /// Returns true if `path` is the data directory of any node, or a copy of one.
    pub fn is_data_dir(path: &Path) -> bool {
        path.join(identity::FILE_NAME).exists()
            && [LOG_DIR, STATE_DIR].iter().any(|name| path.join(name).is_dir())
    }

    /// Its absolute path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Its identity as last read or saved.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Writes the identity durably.
    pub fn save_identity(&mut self, identity: Identity) -> Result<()> {
        identity::write(&self.path, &identity)?;
        self.identity = identity;
        Ok(())
    }

    /// Counts a start of the process durably before anybody hears of it, and returns the number of this run: `fresh`,
    /// or that of an earlier start that no master confirmed. A folder without an index counts each start: of two copies
    /// of it only one can be the one that registered.
    pub fn begin_start(&mut self, fresh: u64) -> Result<u64> {
        self.counted = true;
        if let Some(run) = self.identity.pending_run.filter(|_| self.identity.index.is_some()) {
            return Ok(run);
        }
        let starts = self.identity.start_count + 1;
        self.save_identity(Identity {
            start_count: starts,
            pending_run: Some(fresh),
            ..self.identity.clone()
        })?;
        Ok(fresh)
    }

    /// Counts a start once more that a master has confirmed late, durably, and returns the new number; none if there is none
    /// such. Until then a copy of the folder could take this start for its own.
    pub fn bump_start_count(&mut self) -> Result<Option<u64>> {
        if self.identity.pending_run.is_none() {
            return Ok(None);
        }
        let starts = self.identity.start_count + 1;
        self.save_identity(Identity { start_count: starts, ..self.identity.clone() })?;
        Ok(Some(starts))
    }

    /// A master has confirmed the start.
    pub fn confirm_start(&mut self) -> Result<()> {
        if self.identity.pending_run.is_none() {
            return Ok(());
        }
        self.save_identity(Identity { pending_run: None, ..self.identity.clone() })
    }

    /// Notes durably that the group has `incarnation` now; one that is noted already costs nothing.
    ///
    /// Errors: [`Kind::Conflict`] if it is lower than the noted one, which it never becomes again.
    pub fn set_incarnation(&mut self, incarnation: u64) -> Result<()> {
        let noted = self.identity.incarnation;
        if incarnation < noted {
            let detail = format!("{} is of incarnation {noted}, not {incarnation}", self.path.display());
            return Err(Error::new(ErrorCode::Conflict, detail));
        }
        if incarnation == noted {
            return Ok(());
        }
        self.save_identity(Identity { incarnation, ..self.identity.clone() })
    }

    /// Makes the member `id` the only voter, and with it its copy the beginning of `incarnation` of its group. Nothing
    /// else of the copy is changed. A crash in the middle leaves a note ([`Identity::promoting`]) with which the folder
    /// must not serve before it was done again: half of a promotion would be a lone voter that nobody fences.
    ///
    /// Errors: as [`Folder::set_incarnation`] and [`Folder::force_lone_voter`].
    pub fn promote(&mut self, id: u64, incarnation: u64) -> Result<()> {
        let (promoting, adopts) = (Some(incarnation), Some(incarnation));
        self.save_identity(Identity {
            pending_promotion: promoting,
            promoted_incarnation: adopts,
            ..self.identity.clone()
        })?;
        self.force_single_voter(id)?;
        self.set_incarnation(incarnation)?;
        self.save_identity(Identity { pending_promotion: None, ..self.identity.clone() })
    }

    /// True once [`Folder::bootstrap`] finished.
    pub fn is_bootstrapped(&self) -> bool {
        self.identity.bootstrapped
    }

    /// Makes the stores of a new member: a log with the given membership (of nobody, for a member that joins) and an
    /// empty term, and a first generation that holds `rows`. A crash in the middle leaves a folder on which it can be
    /// called again.
    pub fn bootstrap(&mut self, membership: ConfState, rows: &Batch, cache: usize) -> Result<()> {
        if self.is_bootstrapped() {
            let detail = format!("{} holds the stores of a member already", self.path.display());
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
        let folder = self.path.join(LOG_DIR);
        fs::create_dir(&folder).map_err(|cause| io_error("create", &folder, cause))?;
        let disk = Arc::new(SystemDisk::new(&folder));
        SegmentLog::create(disk.clone(), self.identity.log_secret, SEGMENT_SIZE, membership)?.close()?;
        let shared = self.shared(disk, cache)?;
        LevelDbGenerations::create(&self.path.join(STATE_DIR), rows, shared)?.close(CLOSE_PATIENCE)?;
        fs_util::sync_dir(&self.path)?;
        self.save_identity(Identity { bootstrapped: true, ..self.identity.clone() })
    }

    fn shared(&self, disk: Arc<SystemDisk>, cache: usize) -> Result<LevelDbContext> {
        let lock = self.lock.try_clone().map_err(|cause| io_error("lock", &self.path, cause))?;
        let values = Arc::new(ValueLog::new(disk, SEGMENT_SIZE, MAX_INLINE_SIZE)?);
        Ok(LevelDbContext { cache_size: cache, value_log: values, lock: Arc::new(lock) })
    }

    /// Opens the stores, with so many bytes of memory for rows that were read lately. Raises the start counter durably, unless
    /// [`Folder::begin_start`] did. The state may lag behind the log, which its machine then replays.
    ///
    /// Errors: [`Kind::Damaged`], also if the log is shorter than the state or its own commit index.
    pub fn open_stores(&mut self, cache: usize) -> Result<Stores> {
        if !self.is_bootstrapped() {
            let detail = format!("{} holds no stores yet", self.path.display());
            return Err(Error::new(ErrorCode::Conflict, detail));
        }
        let (log_folder, state_folder) = (self.path.join(LOG_DIR), self.path.join(STATE_DIR));
        for folder in [&log_folder, &state_folder] {
            if !folder.is_dir() {
                return Err(corruption_error(folder, "it is missing"));
            }
        }
        let disk = Arc::new(SystemDisk::new(&log_folder));
        let log = SegmentLog::open(disk.clone(), self.identity.log_secret, SEGMENT_SIZE)?;
        let state = LevelDbGenerations::open(&state_folder, log.generation(), self.shared(disk, cache)?)?;
        let counters = state.live().get(&keys::COUNTERS_ROW)?.unwrap_or_default();
        let (applied, term) = keys::decode_applied(&counters)
            .map_err(|error| corruption_error(&state_folder, error.detail()))?;
        check_matches_state(&log, applied, term)
            .map_err(|error| corruption_error(&log_folder, error.detail()))?;
        let starts = self.identity.start_count + u64::from(!std::mem::take(&mut self.counted));
        let boot = boot_id();
        let same_boot = !boot.is_empty() && boot == self.identity.boot_id;
        let booted =
            if same_boot { self.identity.boot_time_ms } else { wall_clock_ms().saturating_sub(now_ms()) };
        self.save_identity(Identity {
            start_count: starts,
            boot_id: boot,
            boot_time_ms: booted,
            ..self.identity.clone()
        })?;
        fs_util::reserve_inodes(&self.path);
        Ok(Stores { log, state })
    }

    /// The time of day in milliseconds, or earlier: since the first start after the machine was booted not more can have
    /// passed than the clock says that nobody sets.
    pub fn bounded_wall_clock_ms(&self) -> u64 {
        wall_clock_ms().min(self.identity.boot_time_ms + now_ms())
    }

    /// Closes the stores: flushes the state into tables, so that the next start has nothing to replay.
    ///
    /// Errors: [`Kind::Failed`] if a store failed, or a reader does not let go of the state; [`Kind::Damaged`] if rows of the
    /// state are. Then the next start treats the folder as after a crash.
    pub fn close_stores(&self, Stores { log, state }: Stores) -> Result<()> {
        let flushed = state.live().flush();
        // A damaged state refuses to be flushed: what counts is why.
        let damage = state.live().failure().filter(|failure| failure.code() == ErrorCode::Corrupt);
        // Both are closed, whatever else fails.
        let closed = [log.close(), state.close(CLOSE_PATIENCE)];
        closed.into_iter().collect::<Result<()>>()?;
        flushed.map_err(|error| damage.unwrap_or(error))
    }

    /// Makes member `id` the only voter of its group, with no other member, on closed stores: for a group that has lost
    /// its majority for good. Durable when it returns. Counts a start, unless one is under way.
    ///
    /// Entries are not touched, nor is the index of the membership's entry: changes of membership that wait behind it
    /// are meant for the old membership, and the caller sees to it that they are void.
    ///
    /// Errors: as [`Folder::open_stores`] and [`Folder::close_stores`].
    pub fn force_single_voter(&mut self, id: u64) -> Result<()> {
        let counted = self.counted;
        let mut stores = self.open_stores(0)?;
        self.counted = counted;
        let alone = ConfState { voters: vec![id], ..ConfState::default() };
        let membership = Some((alone, stores.log.membership().1));
        stores.log.write(LogWrite { membership, ..LogWrite::default() })?;
        self.close_stores(stores)
    }
}

/// What the file system of the data folder `path` has left.
pub fn available_space(path: &Path) -> Result<FreeSpace> {
    fs_util::free_space_with_reserve(path, 1)
}

/// Makes the folder, and returns its absolute path.
fn create(path: &Path) -> Result<PathBuf> {
    if !path.is_dir() {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(path)
            .map_err(|cause| io_error("create the data folder", path, cause))?;
    }
    let path = path.canonicalize().map_err(|cause| io_error("use the data folder", path, cause))?;
    if path.to_str().is_none() {
        let detail = format!("the path of the data folder {} is not UTF-8", path.display());
        return Err(Error::new(ErrorCode::Io, detail).hint("choose another --data"));
    }
    if let Some(parent) = path.parent() {
        // The name of a folder that we did not make may lie where we may not read.
        let _ = fs_util::sync_dir(parent);
    }
    Ok(path)
}

/// Whether anything lies in the folder that a first start could not have left.
fn holds_others(folder: &Path) -> Result<bool> {
    let unreadable = |cause| io_error("read the data folder", folder, cause);
    for entry in fs::read_dir(folder).map_err(unreadable)? {
        let name = entry.map_err(unreadable)?.file_name();
        if name != fs_util::LOCK_FILE && name != fs_util::temporary_name(identity::FILE_NAME).as_str() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The machine's boot id, or what [`BOOT_ID_VARIABLE`] says; empty if there is none, which counts as another boot.
fn boot_id() -> String {
    match std::env::var(BOOT_ID_VARIABLE) {
        Ok(boot) => boot,
        Err(_) => fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned(),
    }
}
