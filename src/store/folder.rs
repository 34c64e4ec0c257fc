//! A node's data folder: its lock, its identity, and the stores inside.
//!
//! The folder is locked while it is in use (`files.rs`). `log/` and `state/` count only once
//! `identity.json` says that the stores are whole.

use super::clock::{now_ms, wall_clock};
use super::disk::SystemDisk;
pub use super::files::Free;
use super::files::{self, damaged, system};
use super::generation::LevelGenerations;
use super::identity::{self, Identity, Role};
use super::keys;
use super::leveldb::LevelContext;
use super::log::{LogWrite, RaftLog, SEGMENT, SegmentLog, check_follows};
use super::state::{Batch, Generations};
use super::values::{INLINE, Values};
use crate::error::{Error, Kind, Result};
use raft::eraftpb::ConfState;
use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The environment variable that overrides the machine's boot id, for tests that pretend a power loss: the time that a stop took
/// is then told by the time of day alone.
const BOOT_ID_VARIABLE: &str = "CATSTORE_BOOT_ID";

pub(super) const LOG: &str = "log";
pub(super) const STATE: &str = "state";
/// How long a close waits for readers. A read is short; a scan that takes longer is stuck.
const CLOSE_PATIENCE: Duration = Duration::from_secs(30);

/// A data folder whose lock this process holds until the value is dropped, and nobody holds its state any more.
pub struct Folder {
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
    pub state: LevelGenerations,
}

impl Folder {
    /// Creates the folder with its parents if needed (mode 0700), locks it, reads its identity, or makes one with a
    /// fresh uuid for `role`. A master's identity gets its cluster later, by [`Folder::save`].
    ///
    /// Errors: `Foreign` if another process holds it (says so), it belongs to the other role, it was written by a
    /// newer format, or it is not empty and not a data folder; `Damaged`; `System` if it cannot be created or written.
    pub fn open(path: &Path, role: Role) -> Result<Folder> {
        let path = create(path)?;
        // Whatever is written now needs a new file.
        files::free_with_spare(&path, files::FEW)?;
        // A stranger's folder is left exactly as it was, without a lock file.
        let identity_path = path.join(identity::NAME);
        if !identity_path.exists() && holds_others(&path)? {
            return Err(match [LOG, STATE].iter().any(|name| path.join(name).exists()) {
                true => damaged(&identity_path, "it is missing"),
                false => {
                    Error::new(Kind::Foreign, format!("{} is not a catstore data folder", path.display()))
                        .hint("choose another --data")
                }
            });
        }
        let lock = files::lock(&path)?;
        let identity = match identity::read(&path)? {
            Some(identity) if identity.role != role => {
                let (path, its, ours) = (path.display(), identity.role.word(), role.word());
                let detail = format!("{path} belongs to a {its}, not to a {ours}");
                return Err(Error::new(Kind::Foreign, detail).hint("choose another --data"));
            }
            Some(identity) => identity,
            None => {
                let identity = Identity::fresh(role)?;
                identity::write(&path, &identity)?;
                identity
            }
        };
        Ok(Folder { path, identity, lock, counted: false })
    }

    /// Returns true if `path` is the data directory of any node, or a copy of one.
    pub fn is_data_directory(path: &Path) -> bool {
        path.join(identity::NAME).exists() && [LOG, STATE].iter().any(|name| path.join(name).is_dir())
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
    pub fn save(&mut self, identity: Identity) -> Result<()> {
        identity::write(&self.path, &identity)?;
        self.identity = identity;
        Ok(())
    }

    /// Counts a start of the process durably before anybody hears of it, and returns the number of this run: `fresh`,
    /// or that of an earlier start that no master confirmed. A folder without an index counts each start: of two copies
    /// of it only one can be the one that registered.
    pub fn begin_start(&mut self, fresh: u64) -> Result<u64> {
        self.counted = true;
        if let Some(run) = self.identity.pending.filter(|_| self.identity.index.is_some()) {
            return Ok(run);
        }
        let starts = self.identity.starts + 1;
        self.save(Identity { starts, pending: Some(fresh), ..self.identity.clone() })?;
        Ok(fresh)
    }

    /// Counts a start once more that a master has confirmed late, durably, and returns the new number; none if there is none
    /// such. Until then a copy of the folder could take this start for its own.
    pub fn count_again(&mut self) -> Result<Option<u64>> {
        if self.identity.pending.is_none() {
            return Ok(None);
        }
        let starts = self.identity.starts + 1;
        self.save(Identity { starts, ..self.identity.clone() })?;
        Ok(Some(starts))
    }

    /// A master has confirmed the start.
    pub fn confirm_start(&mut self) -> Result<()> {
        if self.identity.pending.is_none() {
            return Ok(());
        }
        self.save(Identity { pending: None, ..self.identity.clone() })
    }

    /// Notes durably that the group has `incarnation` now; one that is noted already costs nothing.
    ///
    /// Errors: [`Kind::Conflict`] if it is lower than the noted one, which it never becomes again.
    pub fn set_incarnation(&mut self, incarnation: u64) -> Result<()> {
        let noted = self.identity.incarnation;
        if incarnation < noted {
            let detail = format!("{} is of incarnation {noted}, not {incarnation}", self.path.display());
            return Err(Error::new(Kind::Conflict, detail));
        }
        if incarnation == noted {
            return Ok(());
        }
        self.save(Identity { incarnation, ..self.identity.clone() })
    }

    /// Makes the member `id` the only voter, and with it its copy the beginning of `incarnation` of its group. Nothing
    /// else of the copy is changed. A crash in the middle leaves a note ([`Identity::promoting`]) with which the folder
    /// must not serve before it was done again: half of a promotion would be a lone voter that nobody fences.
    ///
    /// Errors: as [`Folder::set_incarnation`] and [`Folder::force_lone_voter`].
    pub fn promote(&mut self, id: u64, incarnation: u64) -> Result<()> {
        let (promoting, adopts) = (Some(incarnation), Some(incarnation));
        self.save(Identity { promoting, adopts, ..self.identity.clone() })?;
        self.force_lone_voter(id)?;
        self.set_incarnation(incarnation)?;
        self.save(Identity { promoting: None, ..self.identity.clone() })
    }

    /// True once [`Folder::bootstrap`] finished.
    pub fn has_stores(&self) -> bool {
        self.identity.stores
    }

    /// Makes the stores of a new member: a log with the given membership (of nobody, for a member that joins) and an
    /// empty term, and a first generation that holds `rows`. A crash in the middle leaves a folder on which it can be
    /// called again.
    pub fn bootstrap(&mut self, membership: ConfState, rows: &Batch, cache: usize) -> Result<()> {
        if self.has_stores() {
            let detail = format!("{} holds the stores of a member already", self.path.display());
            return Err(Error::new(Kind::Conflict, detail));
        }
        for name in [LOG, STATE] {
            let path = self.path.join(name);
            match fs::remove_dir_all(&path) {
                Err(cause) if cause.kind() != std::io::ErrorKind::NotFound => {
                    return Err(system("remove", &path, cause));
                }
                _ => {}
            }
        }
        let folder = self.path.join(LOG);
        fs::create_dir(&folder).map_err(|cause| system("create", &folder, cause))?;
        let disk = Arc::new(SystemDisk::new(&folder));
        SegmentLog::create(disk.clone(), self.identity.log_secret, SEGMENT, membership)?.close()?;
        let shared = self.shared(disk, cache)?;
        LevelGenerations::create(&self.path.join(STATE), rows, shared)?.close(CLOSE_PATIENCE)?;
        files::sync_folder(&self.path)?;
        self.save(Identity { stores: true, ..self.identity.clone() })
    }

    fn shared(&self, disk: Arc<SystemDisk>, cache: usize) -> Result<LevelContext> {
        let lock = self.lock.try_clone().map_err(|cause| system("lock", &self.path, cause))?;
        let values = Arc::new(Values::new(disk, SEGMENT, INLINE)?);
        Ok(LevelContext { cache, values, lock: Arc::new(lock) })
    }

    /// Opens the stores, with so many bytes of memory for rows that were read lately. Raises the start counter durably, unless
    /// [`Folder::begin_start`] did. The state may lag behind the log, which its machine then replays.
    ///
    /// Errors: [`Kind::Damaged`], also if the log is shorter than the state or its own commit index.
    pub fn open_stores(&mut self, cache: usize) -> Result<Stores> {
        if !self.has_stores() {
            let detail = format!("{} holds no stores yet", self.path.display());
            return Err(Error::new(Kind::Conflict, detail));
        }
        let (log_folder, state_folder) = (self.path.join(LOG), self.path.join(STATE));
        for folder in [&log_folder, &state_folder] {
            if !folder.is_dir() {
                return Err(damaged(folder, "it is missing"));
            }
        }
        let disk = Arc::new(SystemDisk::new(&log_folder));
        let log = SegmentLog::open(disk.clone(), self.identity.log_secret, SEGMENT)?;
        let state = LevelGenerations::open(&state_folder, log.generation(), self.shared(disk, cache)?)?;
        let counters = state.live().get(&keys::COUNTERS_ROW)?.unwrap_or_default();
        let (applied, term) =
            keys::applied_of(&counters).map_err(|error| damaged(&state_folder, error.detail()))?;
        check_follows(&log, applied, term).map_err(|error| damaged(&log_folder, error.detail()))?;
        let starts = self.identity.starts + u64::from(!std::mem::take(&mut self.counted));
        let boot = boot_id();
        let same_boot = !boot.is_empty() && boot == self.identity.boot;
        let booted = if same_boot { self.identity.booted } else { wall_clock().saturating_sub(now_ms()) };
        self.save(Identity { starts, boot, booted, ..self.identity.clone() })?;
        files::keep_spare(&self.path);
        Ok(Stores { log, state })
    }

    /// The time of day in milliseconds, or earlier: since the first start after the machine was booted not more can have
    /// passed than the clock says that nobody sets.
    pub fn believed_day(&self) -> u64 {
        wall_clock().min(self.identity.booted + now_ms())
    }

    /// Closes the stores: flushes the state into tables, so that the next start has nothing to replay.
    ///
    /// Errors: [`Kind::Failed`] if a store failed, or a reader does not let go of the state; [`Kind::Damaged`] if rows of the
    /// state are. Then the next start treats the folder as after a crash.
    pub fn close_stores(&self, Stores { log, state }: Stores) -> Result<()> {
        let flushed = state.live().flush();
        // A damaged state refuses to be flushed: what counts is why.
        let damage = state.live().failure().filter(|failure| failure.kind() == Kind::Damaged);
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
    pub fn force_lone_voter(&mut self, id: u64) -> Result<()> {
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
pub fn free(path: &Path) -> Result<Free> {
    files::free_with_spare(path, 1)
}

/// Makes the folder, and returns its absolute path.
fn create(path: &Path) -> Result<PathBuf> {
    if !path.is_dir() {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(path)
            .map_err(|cause| system("create the data folder", path, cause))?;
    }
    let path = path.canonicalize().map_err(|cause| system("use the data folder", path, cause))?;
    if path.to_str().is_none() {
        let detail = format!("the path of the data folder {} is not UTF-8", path.display());
        return Err(Error::new(Kind::System, detail).hint("choose another --data"));
    }
    if let Some(parent) = path.parent() {
        // The name of a folder that we did not make may lie where we may not read.
        let _ = files::sync_folder(parent);
    }
    Ok(path)
}

/// Whether anything lies in the folder that a first start could not have left.
fn holds_others(folder: &Path) -> Result<bool> {
    let unreadable = |cause| system("read the data folder", folder, cause);
    for entry in fs::read_dir(folder).map_err(unreadable)? {
        let name = entry.map_err(unreadable)?.file_name();
        if name != files::LOCK && name != files::temporary_name(identity::NAME).as_str() {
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
