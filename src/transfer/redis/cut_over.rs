//! Ends a live import without losing a write: makes the source reject writes, waits until the last of them is in the
//! cluster, and releases the lock.
//!
//! The source is told to require more replicas than it has. `CLIENT PAUSE` would only hold writes back, and acknowledge
//! them later.
//!
//! A cut-over first becomes the *closer* of the locks, and records the source's settings there. Only the closer may complete
//! a lock or restore the settings, so one cut-over cannot undo another, and can take over from one that was killed.

use super::applier::{Position, Progress};
use super::source::{Session, Source, count_replicas};
use super::survey::{compare_clocks, has_unstoppable_scripts};
use crate::backoff::Backoff;
use crate::client::Client;
use crate::encoding::text::format_bytes;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::Lock;
use crate::transfer::lock;
use std::time::{Duration, Instant};

const MIN_REPLICAS: &str = "min-replicas-to-write";
/// If this setting is 0, the other one has no effect.
const MAX_LAG: &str = "min-replicas-max-lag";
/// How long the import may take to catch up before the source is touched, and how far behind it may then be.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_LAG_TO_BEGIN: Duration = Duration::from_millis(500);
/// How long the source rejects writes before the cut-over is given up.
const FINAL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long writers that are said to have stopped must be silent.
const QUIET_TIME: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// Whether the source is left as it is.
    pub are_writers_stopped: bool,
    /// Whether the source may have keys in databases that are not imported.
    pub ignores_other_databases: bool,
}

/// The values that the source's settings had before a cut-over.
type Settings = Vec<(String, String)>;

/// Cuts over the imports from `source`. Returns for how long neither side accepted writes, and how to [`undo`] it.
///
/// # Errors
///
/// The error says whether the source still rejects writes.
pub fn cut_over(client: &Client, source: &Source, options: Options) -> Result<(Duration, Option<String>)> {
    let unchanged = |error: Error| error.context("nothing was changed");
    let mut cut_over = CutOver::prepare(client, source, options).map_err(unchanged)?;
    let deadline = Instant::now() + CATCH_UP_TIMEOUT;
    let mut started = Instant::now();
    loop {
        cut_over.catch_up(deadline).map_err(unchanged)?;
        if std::mem::replace(&mut started, Instant::now()).elapsed() <= MAX_LAG_TO_BEGIN {
            break;
        }
    }
    let settings = if options.are_writers_stopped { Vec::new() } else { cut_over.read_settings()? };
    let settings = settings_of(&cut_over.locks[0]).unwrap_or(settings);
    let closer = lock::new_claim(serde_json::to_vec(&settings).expect("JSON can represent strings").into())?;
    for lock in &mut cut_over.locks {
        lock::set_closer(client, lock, Some(closer.clone())).map_err(unchanged)?;
    }
    let way_back = undo(&cut_over.locks[0]);
    if let Err(error) = cut_over.drain(options, started + FINAL_TIMEOUT) {
        return Err(match cut_over.abandon(source, &settings) {
            Ok(()) => error.context("the cut-over was abandoned, and the source is as it was"),
            Err(other) if other.code() == ErrorCode::Locked => other.context("this cut-over has stopped"),
            Err(_) => error.context("the cut-over has failed, and the source may reject writes").hint(
                ["run the cut-over again".to_owned()]
                    .into_iter()
                    .chain(way_back)
                    .collect::<Vec<_>>()
                    .join(", or "),
            ),
        });
    }
    for lock in &cut_over.locks {
        lock::persist(|| lock::release(client, lock, Some(closer.id))).map_err(|error| {
            error
                .context("the source may reject writes, and catstore may still be locked")
                .hint("run the cut-over again")
        })?;
    }
    Ok((started.elapsed(), way_back))
}

/// Says how to let the source accept writes again, if a cut-over of `lock` may have stopped them.
pub fn undo(lock: &Lock) -> Option<String> {
    let commands: Vec<String> =
        settings_of(lock)?.iter().map(|(name, value)| format!("`CONFIG SET {name} {value}`")).collect();
    Some(format!("send {} to the source", commands.join(" and ")))
}

fn settings_of(lock: &Lock) -> Option<Settings> {
    let settings: Settings = serde_json::from_slice(&lock.closer.as_ref()?.progress).ok()?;
    Some(settings).filter(|settings| !settings.is_empty())
}

fn conflict(detail: impl Into<String>) -> Error {
    Error::new(ErrorCode::Conflict, detail.into())
}

/// What `INFO replication` says about a master.
struct Master {
    replication_id: String,
    /// The offset after its last write.
    offset: u64,
    replicas: usize,
}

impl Master {
    fn ask(session: &mut Session) -> Result<Master> {
        let info = session.info("replication")?;
        if info.get("role").is_none_or(|role| role != "master") {
            return Err(conflict(format!("{} is not a master", session.address))
                .hint("give the URL of the master that takes the writes"));
        }
        let offset = info.get("master_repl_offset").and_then(|offset| offset.parse().ok());
        match info.get("master_replid").cloned().zip(offset) {
            Some((replication_id, offset)) => {
                Ok(Master { replication_id, offset, replicas: count_replicas(&info) })
            }
            None => Err(conflict(format!("{} does not report its replication offset", session.address))),
        }
    }

    fn position_of(&self, lock: &Lock) -> Option<Position> {
        Progress::position_of(lock).filter(|at| at.replication_id == self.replication_id)
    }
}

struct CutOver<'a> {
    client: &'a Client,
    session: Session,
    /// There is at least one.
    locks: Vec<Lock>,
}

impl<'a> CutOver<'a> {
    /// Finds the imports from `source`, and checks that they have all of it.
    fn prepare(client: &'a Client, source: &Source, options: Options) -> Result<CutOver<'a>> {
        let mut session = source.connect()?;
        let master = Master::ask(&mut session)?;
        let all = lock::list(client)?;
        if let Some(lock) = all.held.iter().find(|lock| Progress::position_of(lock).is_none()) {
            return Err(conflict(format!("{}, which has no complete copy yet", lock.describe()))
                .hint("wait until it is in step, or end it with `catstore import --unlock`"));
        }
        let imports = |lock: &Lock, database: u8| {
            master.position_of(lock).is_some_and(|at| at.mapping.0.is_none_or(|only| only == database))
        };
        // Rejecting writes affects every database.
        let only = if options.are_writers_stopped { source.database } else { None };
        let mut locks = all.held;
        locks.retain(|lock| {
            only.map_or(master.position_of(lock).is_some(), |database| imports(lock, database))
        });
        if locks.is_empty() {
            return Err(if all.completed.iter().any(|lock| master.position_of(lock).is_some()) {
                conflict(format!("the import from {} has been cut over already", source.address))
            } else {
                conflict(format!("no import has a copy of {}", source.address))
                    .hint("run `catstore import URL --follow` until it is in step, also after a failover or a restart")
            });
        }
        if !options.are_writers_stopped && !options.ignores_other_databases {
            let info = session.info("keyspace")?;
            let is_left = |number: &&str| {
                !number.parse().is_ok_and(|database| {
                    locks.iter().chain(&all.completed).any(|lock| imports(lock, database))
                })
            };
            let left: Vec<&str> =
                info.keys().filter_map(|name| name.strip_prefix("db")).filter(is_left).collect();
            if !left.is_empty() {
                let detail = format!(
                    "the source would also reject writes to databases that are not imported: {}",
                    left.join(", ")
                );
                return Err(conflict(detail).hint(
                    "import them too, or add --ignore-other-databases; to keep them in use, stop the applications that \
                     move and add --writers-stopped",
                ));
            }
        }
        compare_clocks(client, &mut session)?;
        Ok(CutOver { client, session, locks })
    }

    /// Waits until the cluster has what the source has now. Returns the offset of the last write to the imported databases.
    fn catch_up(&mut self, deadline: Instant) -> Result<u64> {
        let master = Master::ask(&mut self.session)?;
        let mut backoff = Backoff::up_to(POLL_INTERVAL).until(deadline);
        let mut last_write = 0;
        for lock in &self.locks {
            loop {
                let held = lock::describe(self.client, lock.databases)?.held;
                let current = held.iter().find(|current| current.claim.id == lock.claim.id);
                let position = current.and_then(|current| master.position_of(current));
                let position = position.ok_or_else(|| {
                    conflict("the import has ended or restarted").hint("run the cut-over again")
                })?;
                // After a failover, the old master keeps its role for some seconds.
                if master.replicas < position.replicas {
                    return Err(conflict("the source has lost a replica, which may be the master now").hint(
                        "run `catstore import URL --follow` again with the master that takes the writes",
                    ));
                }
                let missing = master.offset.saturating_sub(position.offset);
                if missing == 0 {
                    last_write = last_write.max(position.last_write);
                    break;
                }
                if !backoff.sleep() {
                    return Err(conflict(format!("the import is {} behind", format_bytes(missing)))
                        .hint("check that `catstore import URL --follow` is running and in step"));
                }
            }
        }
        Ok(last_write)
    }

    /// Returns the settings that stopping the writes changes, after checking that it will work.
    fn read_settings(&mut self) -> Result<Settings> {
        let stop_yourself = |error: Error| error.hint("stop the applications, then add --writers-stopped");
        if has_unstoppable_scripts(&self.session.info("everything")?) {
            return Err(stop_yourself(conflict("Redis 6 cannot keep scripts from writing")));
        }
        let read = |name: &str| Ok((name.to_owned(), self.session.require(&["CONFIG", "GET", name])?));
        let mut settings: Settings =
            [MIN_REPLICAS, MAX_LAG].into_iter().map(read).collect::<Result<_>>().map_err(stop_yourself)?;
        if settings.iter().any(|(_, value)| value.parse::<u64>().is_err()) {
            return Err(stop_yourself(conflict(format!("the source has no {MIN_REPLICAS}"))));
        }
        settings.retain(|(name, value)| name == MIN_REPLICAS || value == "0");
        Ok(settings)
    }

    /// Returns once the source takes no more writes, and the cluster has them all.
    fn drain(&mut self, options: Options, deadline: Instant) -> Result<()> {
        if !options.are_writers_stopped {
            self.stop_writes()?;
        }
        let last_write = self.catch_up(deadline)?;
        if options.are_writers_stopped {
            std::thread::sleep(QUIET_TIME);
        }
        // This also notices a restart, which would have undone the settings.
        if self.catch_up(deadline)? == last_write {
            Ok(())
        } else {
            Err(conflict("something still writes to the source").hint("find it with `redis-cli monitor`"))
        }
    }

    fn stop_writes(&mut self) -> Result<()> {
        if self.session.require(&["CONFIG", "GET", MAX_LAG])? == "0" {
            self.session.require(&["CONFIG", "SET", MAX_LAG, "10"])?;
        }
        self.session.require(&["CONFIG", "SET", MIN_REPLICAS, "1000000"])?;
        match self.session.call(&["DEL", &format!("catstore-cut-over-{:x}", self.locks[0].claim.id)])? {
            Err(reason) if reason.starts_with("NOREPLICAS") => Ok(()),
            reply => {
                let reply = reply.map_or_else(|reason| reason, |_| "it was accepted".to_owned());
                Err(conflict(format!("cannot confirm with a DEL that the source rejects writes: {reply}")).hint(
                    "use a user with `+del ~catstore-cut-over-*`, or stop the applications and add --writers-stopped",
                ))
            }
        }
    }

    /// Restores the `settings`, unless another cut-over has taken over. Uses a new connection, because the failure may be
    /// that of the old one.
    fn abandon(&mut self, source: &Source, settings: &Settings) -> Result<()> {
        let first = &self.locks[0];
        // If the cluster cannot tell, nobody can complete the lock either.
        if let Ok(locks) = lock::describe(self.client, first.databases) {
            let current =
                locks.held.iter().chain(&locks.completed).find(|lock| lock.databases == first.databases);
            if current.is_some_and(|lock| lock.closer != first.closer) {
                return Err(Error::new(ErrorCode::Locked, "another cut-over has taken over"));
            }
        }
        for (name, value) in settings {
            let mut session = source.connect()?;
            if session.require(&["CONFIG", "GET", name])? != *value {
                session.require(&["CONFIG", "SET", name, value])?;
            }
        }
        for lock in &mut self.locks {
            // A closer that remains only causes needless advice.
            let _ = lock::set_closer(self.client, lock, None);
        }
        Ok(())
    }
}
