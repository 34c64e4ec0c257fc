//! Ends a live import without losing a write: makes the source reject writes, waits until the last of them is in the
//! cluster, compares a sample of keys, and releases the lock.
//!
//! The source is told to require more replicas than it has. `CLIENT PAUSE` would only hold writes back, and acknowledge
//! them later.
//!
//! A cut-over first becomes the *closer* of the locks, and records the source's settings there. Only the
//! closer may complete a lock or restore the settings, so one cut-over cannot undo another, and can take over
//! from one that was killed. If none does, the [`Watchdog`] of the import restores them.

use super::applier::{Position, Progress};
use super::compare::compare;
use super::source::{RedisClient, RedisServer, count_replicas};
use super::survey::{compare_clocks, has_unstoppable_scripts, replication_flaw};
use crate::access::Databases;
use crate::access::Numbering;
use crate::api::sub_databases;
use crate::backoff::Backoff;
use crate::client::Client;
use crate::encoding::text::format_bytes;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::Lock;
use crate::transfer::lock;
use crate::transfer::requests::describe_locks;
use signal_hook::consts::{SIGALRM, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGTSTP, SIGUSR1, SIGUSR2};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const MIN_REPLICAS: &str = "min-replicas-to-write";
/// What a cut-over adds to that setting. The source alone therefore shows that it was stopped, and how to undo that.
const TOO_MANY_REPLICAS: u64 = 1_000_000;
/// If this setting is 0, the other one has no effect.
const MAX_LAG: &str = "min-replicas-max-lag";
/// How long the import may take to catch up before the source is touched, and how far behind it may then be.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_LAG_TO_BEGIN: Duration = Duration::from_millis(500);
/// How long the import may take to catch up once the source rejects writes.
const FINAL_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for requests to the cluster. If it stops responding, the source rejects writes for twice as long.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// How long writers that are said to have stopped must be silent.
const QUIET_TIME: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How often the [`Watchdog`] looks, and after how long it takes a cut-over for dead.
const WATCHDOG_INTERVAL: Duration = Duration::from_secs(1);
const WATCHDOG_TIMEOUT: Duration = Duration::from_secs(20);
// Otherwise the watchdog could take over from a cut-over that is still catching up. It may from one whose requests
// hang: that one then fails to release the lock, and the source accepts writes again sooner.
const _: () = assert!(WATCHDOG_TIMEOUT.as_millis() > QUIET_TIME.as_millis() + FINAL_TIMEOUT.as_millis());

#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// Whether the source is left as it is.
    pub are_writers_stopped: bool,
    /// Whether the source may have keys in databases that are not imported.
    pub ignores_other_databases: bool,
    /// Whether a sample of keys is compared.
    pub compares: bool,
    /// Prints a line.
    pub report: fn(&str),
}

/// The values that the source's settings had before a cut-over.
type Settings = Vec<(String, u64)>;

/// A cut-over that has succeeded.
#[derive(Debug)]
pub struct Completed {
    /// For how long neither side accepted writes.
    pub pause: Duration,
    /// A sentence that says what was compared.
    pub compared: String,
    /// How to [`undo`] it.
    pub way_back: Option<String>,
}

/// Cuts over the imports from `source`.
///
/// # Errors
///
/// Before the first lock is released, a failure or a signal restores the source if it can.
/// [`add_state_of_source`] tells.
pub fn cut_over(client: &Client, source: &RedisServer, options: Options) -> Result<Completed> {
    let unchanged = |error: Error| error.context("nothing was changed");
    let mut cut_over = CutOver::prepare(client, source, options).map_err(unchanged)?;
    cut_over.wait_for_small_lag().map_err(unchanged)?;
    let started = Instant::now();

    // Record how to restore the source, before touching it.
    let settings = if options.are_writers_stopped { Vec::new() } else { cut_over.read_settings()? };
    let settings = cut_over.inherited.take().unwrap_or(settings);
    let closer = become_closer(client, &mut cut_over.locks, &settings).map_err(unchanged)?;
    let way_back = undo(&cut_over.locks[0]);
    if let Some(way_back) = &way_back {
        (options.report)(&format!("stopping the writes; if this is killed, run it again, or {way_back}"));
    }
    let drained = cut_over.drain(source, options);
    let give_up = |error: Error| match abandon(client, source, &cut_over.locks) {
        // The client takes every request on a lock for a write, but this one has only read it.
        Ok(()) if error.code() == ErrorCode::UnknownOutcome => Error::new(
            ErrorCode::Unreachable,
            "the cut-over was abandoned, and the source is as it was: catstore did not respond",
        )
        .hint("check `catstore status`, and run the cut-over again"),
        Ok(()) => error.context("the cut-over was abandoned, and the source is as it was"),
        Err(other) if other.code() == ErrorCode::Locked => other.context("this cut-over has stopped"),
        Err(_) => {
            let alternative = way_back.as_ref().map(|text| format!(", or {text}")).unwrap_or_default();
            error
                .context("the cut-over has failed, and the source may reject writes")
                .hint(format!("run the cut-over again{alternative}"))
        }
    };
    let compared = drained.map_err(give_up)?;

    // Once a release may have taken effect, restoring the source could let both sides accept writes.
    for (index, lock) in cut_over.locks.iter().enumerate() {
        let released = lock::persist(|| {
            lock::release(client, lock, Some(closer))
                .or_else(|error| cut_over.check_signals().and(Err(error)))
        });
        match released {
            Ok(()) => {}
            Err(error) if error.code() == ErrorCode::Locked && index == 0 => return Err(give_up(error)),
            Err(error) => {
                return Err(error.context("catstore may still be locked").hint("run the cut-over again"));
            }
        }
    }
    Ok(Completed { pause: started.elapsed(), compared, way_back })
}

/// Adds to the hint of `error` that a cut-over has stopped the writes of `source`, if the source says so.
pub fn add_state_of_source(error: Error, source: &RedisServer) -> Error {
    let Some(value) = source.connect().ok().as_mut().and_then(setting_before_stop) else { return error };
    let hint = error.hint_text().map(|hint| format!("{hint}; ")).unwrap_or_default();
    error.hint(format!(
        "{hint}the source rejects writes since a cut-over: if catstore has taken none, you can go back with \
         `CONFIG SET \
         {MIN_REPLICAS} {value}`"
    ))
}

/// Returns the earlier value of [`MIN_REPLICAS`], if a cut-over has stopped the writes.
fn setting_before_stop(session: &mut RedisClient) -> Option<u64> {
    let value: u64 = session.require(&["CONFIG", "GET", MIN_REPLICAS]).ok()?.parse().ok()?;
    value.checked_sub(TOO_MANY_REPLICAS)
}

/// Says how to let the source accept writes again, if a cut-over of `lock` may have stopped them.
pub fn undo(lock: &Lock) -> Option<String> {
    let command = |(name, value): (String, u64)| format!("`CONFIG SET {name} {}`", value % TOO_MANY_REPLICAS);
    let commands: Vec<String> = settings_of(lock)?.into_iter().map(command).collect();
    Some(format!("send {} to the source", commands.join(" and ")))
}

/// Makes this process the closer of `locks`, and returns its ID.
fn become_closer(client: &Client, locks: &mut [Lock], settings: &Settings) -> Result<u64> {
    let closer = lock::new_claim(serde_json::to_vec(settings).expect("JSON can represent strings").into())?;
    for lock in locks {
        lock::set_closer(client, lock, Some(closer.clone()))?;
    }
    Ok(closer.id)
}

/// Restores the settings that this process has recorded as the closer of `locks`. Uses new connections, because the
/// failure may be that of the old one.
///
/// # Errors
///
/// [`ErrorCode::Locked`] if another process has taken over.
fn abandon(client: &Client, source: &RedisServer, locks: &[Lock]) -> Result<()> {
    let first = &locks[0];
    // If the cluster cannot tell, nobody can complete the lock either.
    if let Ok(all) = describe_locks(client, first.databases) {
        let current = all.held.iter().chain(&all.completed).find(|lock| lock.databases == first.databases);
        if current.is_some_and(|lock| lock.closer != first.closer) {
            return Err(Error::new(ErrorCode::Locked, "another process has taken it over"));
        }
    }
    for (name, value) in settings_of(first).unwrap_or_default() {
        let value = value.to_string();
        let mut session = source.connect()?;
        if session.require(&["CONFIG", "GET", &name])? != value {
            session.require(&["CONFIG", "SET", &name, &value])?;
        }
    }
    for lock in locks {
        // The watchdog removes a closer that remains.
        let _ = lock::set_closer(client, &mut lock.clone(), None);
    }
    Ok(())
}

/// Lets a running import restore its source after a cut-over has died.
pub(super) struct Watchdog {
    checked_at: Instant,
    /// The ID of the closer, and when it was first seen.
    closer: Option<(u64, Instant)>,
}

impl Watchdog {
    pub fn new() -> Watchdog {
        Watchdog { checked_at: Instant::now(), closer: None }
    }

    /// Looks at the lock of `databases`, if that is due. Returns a line for the operator if it has found a
    /// dead cut-over.
    pub fn check(&mut self, client: &Client, source: &RedisServer, databases: Databases) -> Option<String> {
        if self.checked_at.elapsed() < WATCHDOG_INTERVAL {
            return None;
        }
        self.checked_at = Instant::now();
        let held = describe_locks(client, databases).ok()?.held;
        let lock = held.iter().find(|lock| lock.databases == databases)?;
        let way_back = undo(lock)?;
        let id = lock.closer.as_ref()?.id;
        self.closer.take_if(|(known, _)| *known != id);
        let (_, since) = *self.closer.get_or_insert((id, Instant::now()));
        if since.elapsed() < WATCHDOG_TIMEOUT {
            return None;
        }
        self.closer = None;
        Some(match Watchdog::restore(client, source, lock) {
            Ok(()) => "warning: a cut-over did not finish, so the source is as it was again".to_owned(),
            Err(error) => format!(
                "warning: a cut-over did not finish, and the source may reject writes ({}); run it again, \
                 or {way_back}",
                error.summary()
            ),
        })
    }

    fn restore(client: &Client, source: &RedisServer, lock: &Lock) -> Result<()> {
        // The import may follow a replica of the server that was stopped.
        Master::ask(&mut source.connect()?)?;
        let mut all = lock::list(client)?;
        all.held.retain(|other| other.closer == lock.closer);
        match settings_to_inherit(lock, &all.completed) {
            Some(settings) if !all.held.is_empty() => {
                become_closer(client, &mut all.held, &settings)?;
                abandon(client, source, &all.held)
            }
            _ => Err(conflict("catstore may accept some writes already")),
        }
    }
}

/// Returns the settings that the closer of `lock` has recorded, unless it has completed another lock. The
/// source must then stay stopped.
fn settings_to_inherit(lock: &Lock, completed: &[Lock]) -> Option<Settings> {
    if completed.iter().any(|other| other.closer == lock.closer) { None } else { settings_of(lock) }
}

/// Returns a flag that is set by the signals that would otherwise end or suspend the process.
fn catch_signals() -> Result<Arc<AtomicBool>> {
    let flag = Arc::default();
    for signal in [SIGINT, SIGTERM, SIGHUP, SIGQUIT, SIGTSTP, SIGALRM, SIGUSR1, SIGUSR2] {
        signal_hook::flag::register(signal, Arc::clone(&flag))
            .map_err(|error| Error::new(ErrorCode::Io, "cannot install the signal handlers").cause(error))?;
    }
    Ok(flag)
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
    fn ask(session: &mut RedisClient) -> Result<Master> {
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
    session: RedisClient,
    /// There is at least one.
    locks: Vec<Lock>,
    /// The settings from before an unfinished cut-over.
    inherited: Option<Settings>,
    is_interrupted: Arc<AtomicBool>,
}

impl<'a> CutOver<'a> {
    /// Finds the imports from `source`, and checks that they have all of it.
    fn prepare(client: &'a Client, source: &RedisServer, options: Options) -> Result<CutOver<'a>> {
        let mut session = source.connect()?;
        let master = Master::ask(&mut session)?;
        let all = lock::list(client)?;
        if let Some(lock) = all.held.iter().find(|lock| Progress::position_of(lock).is_none()) {
            return Err(conflict(format!("{}, which has no complete copy yet", lock.describe()))
                .hint("wait until it is in step, or end it with `catstore import unlock`"));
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
        let inherited = locks.iter().find_map(|lock| settings_to_inherit(lock, &all.completed));
        Ok(CutOver { client, session, locks, inherited, is_interrupted: catch_signals()? })
    }

    fn check_signals(&self) -> Result<()> {
        if self.is_interrupted.load(Ordering::Relaxed) { Err(conflict("it was interrupted")) } else { Ok(()) }
    }

    /// Waits until the writes would be stopped only briefly, unless they are stopped already.
    fn wait_for_small_lag(&mut self) -> Result<()> {
        if setting_before_stop(&mut self.session).is_some() {
            return Ok(());
        }
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        loop {
            let started = Instant::now();
            self.catch_up(deadline)?;
            // After the deadline, a round succeeds only if nothing is missing. It may still be slow, as on a
            // distant link.
            if started.elapsed() <= MAX_LAG_TO_BEGIN || started >= deadline {
                return Ok(());
            }
        }
    }

    /// Waits until the cluster has what the source has now. Returns the offset of the last write to the
    /// imported databases.
    fn catch_up(&mut self, deadline: Instant) -> Result<u64> {
        let master = Master::ask(&mut self.session)?;
        let mut backoff = Backoff::up_to(POLL_INTERVAL).until(deadline);
        let mut last_write = 0;
        for lock in &self.locks {
            loop {
                let held = describe_locks(self.client, lock.databases)?.held;
                self.check_signals()?;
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
        let mut settings = Vec::new();
        for name in [MIN_REPLICAS, MAX_LAG] {
            let value = self.read_setting(name).map_err(stop_yourself)?;
            if name == MIN_REPLICAS || value == 0 {
                settings.push((name.to_owned(), value));
            }
        }
        Ok(settings)
    }

    fn read_setting(&mut self, name: &str) -> Result<u64> {
        let value = self.session.require(&["CONFIG", "GET", name])?;
        value.parse().map_err(|_| conflict(format!("the source has no {name}")))
    }

    /// Returns once the source takes no more writes, and the cluster has them all. Says what was compared.
    fn drain(&mut self, source: &RedisServer, options: Options) -> Result<String> {
        if !options.are_writers_stopped {
            self.stop_writes()?;
        }
        let last_write = self.catch_up(Instant::now() + FINAL_TIMEOUT)?;
        if options.are_writers_stopped {
            std::thread::sleep(QUIET_TIME);
        }
        let mut compared = "compared no keys".to_owned();
        if options.compares {
            match self.compare(source, last_write) {
                Ok(sentence) => compared = sentence,
                Err(error) if error.code() == ErrorCode::Forbidden => {
                    (options.report)(&format!("warning: cannot compare the keys: {error}"))
                }
                Err(error) => return Err(error),
            }
        }
        if let Some(flaw) = replication_flaw(&self.session.info("default")?) {
            (options.report)(&format!("warning: {flaw} unless they were compared"));
        }
        self.check_quiet(last_write)?;
        // Someone may have restored the settings in the meantime.
        if !options.are_writers_stopped {
            self.check_stopped()?;
        }
        Ok(compared)
    }

    fn compare(&mut self, source: &RedisServer, last_write: u64) -> Result<String> {
        let mut databases = Vec::new();
        for lock in &self.locks {
            let (only, into) = Progress::position_of(lock).unwrap_or_default().mapping;
            let view = self.client.cached_view();
            let numbering = into.map(|parent| Numbering::of(parent, sub_databases(&view.databases, parent)));
            let numbering = numbering.unwrap_or_default();
            databases.extend(
                lock.databases.iter().map(|database| (only.unwrap_or(numbering.shown(database)), database)),
            );
        }
        let client = self.client;
        compare(client, source, &databases, &mut |must_catch_up| {
            if must_catch_up { self.check_quiet(last_write) } else { self.check_signals() }
        })
    }

    /// Catches up, and fails if there is a write after `last_write`, or if the source has restarted.
    fn check_quiet(&mut self, last_write: u64) -> Result<()> {
        if self.catch_up(Instant::now() + FINAL_TIMEOUT)? == last_write {
            Ok(())
        } else {
            Err(conflict("something still writes to the source")
                .hint("find it by sending MONITOR to the source"))
        }
    }

    fn stop_writes(&mut self) -> Result<()> {
        if self.read_setting(MAX_LAG)? == 0 {
            self.session.require(&["CONFIG", "SET", MAX_LAG, "10"])?;
        }
        let replicas = self.read_setting(MIN_REPLICAS)? % TOO_MANY_REPLICAS + TOO_MANY_REPLICAS;
        self.session.require(&["CONFIG", "SET", MIN_REPLICAS, &replicas.to_string()])?;
        self.check_stopped()
    }

    fn check_stopped(&mut self) -> Result<()> {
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
}
