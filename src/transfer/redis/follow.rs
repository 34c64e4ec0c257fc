//! Keeps locked databases in step with a running server, until the [cut-over](super::cut_over).

use super::Import;
use super::applier::{Applier, Progress, unreadable_command};
use super::connection::read_command;
use super::cut_over::Watchdog;
use super::files::Input;
use super::replication::{Link, Request, other_history};
use super::source::{RedisServer, count_replicas};
use super::spool::{End, Lag, Spool};
use crate::access::Databases;
use crate::backoff::Backoff;
use crate::client::Client;
use crate::cluster::provisioning::REDIS_DATABASES;
use crate::encoding::text::{format_bytes, pluralize};
use crate::error::{Error, ErrorCode, Result};
use crate::transfer::destination::Contents;
use crate::transfer::overlap::OverlapFinder;
use crate::transfer::rdb::Selection;
use crate::transfer::requests::describe_locks;
use std::fs::File;
use std::io::{self, BufReader};
use std::time::{Duration, Instant};

/// How often an idle import looks whether it has been cut over, and updates what it shows.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How often a lag or an outage is reported in a line of its own.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// How long the lock of another import may keep changing.
const TAKEOVER_PATIENCE: Duration = Duration::from_secs(2);
/// How long the transfer of a snapshot is attempted again.
const DOWNLOAD_PATIENCE: Duration = Duration::from_secs(60);

/// Downloads the snapshot of `link`, and shows the progress.
pub fn download(import: &Import<'_>, link: &mut Link) -> Result<File> {
    (import.show)(Some(&format!("waiting for a snapshot of {}", import.source)));
    let file = link
        .download(|bytes| (import.show)(Some(&format!("receiving the snapshot: {}", format_bytes(bytes)))));
    (import.show)(None);
    file
}

/// Returns when the import has been cut over. It continues an earlier import unless it is to `start_over`.
pub fn follow(client: &Client, source: &RedisServer, import: Import<'_>, start_over: bool) -> Result<()> {
    // The earlier lock grows only when the import starts over. It keeps its copy until the new one has arrived.
    let earlier = databases_to_lock(client, source, &import.selection)?;
    let databases =
        if start_over { earlier.union(wanted_databases(source, &import.selection)?) } else { earlier };
    let import = Import {
        selection: Selection {
            with_expired: true,
            import: Some(import.id()),
            locked: Some(databases),
            ..import.selection
        },
        ..import
    };
    // An import that continues another has been admitted already.
    let is_held = describe_locks(client, earlier)?.held.iter().any(|lock| lock.overlaps(earlier));
    if !is_held || databases != earlier {
        let contents =
            Contents { sizes: databases.iter().map(|number| (number, 0)).collect(), is_whole: false };
        import
            .admit_locked(OverlapFinder::new(client), &contents)
            .map_err(|error| error.context("nothing was imported"))?;
    }
    // The last batch of an import that was killed may still be under way.
    let backoff = Backoff::up_to(POLL_INTERVAL).within(TAKEOVER_PATIENCE);
    let is_locked = |error: &Error| error.code() == ErrorCode::Locked;
    let (applier, link) =
        backoff.retry(is_locked, || take_over(client, source, import, earlier, start_over))?;
    let mut follower = Follower {
        source,
        import,
        applier,
        watchdog: Watchdog::new(),
        shown_at: Instant::now(),
        reported: None,
    };
    let result = follower.run(link);
    (import.show)(None);
    match result {
        Err(error) if error.code() == ErrorCode::Locked && follower.applier.lock.is_completed()? => Ok(()),
        Err(error) => Err(follower.applier.abandon(error)),
        Ok(never) => match never {},
    }
}

/// Returns the databases that an earlier import of `selection` has locked, or else the [wanted](wanted_databases) ones.
fn databases_to_lock(client: &Client, source: &RedisServer, selection: &Selection<'_>) -> Result<Databases> {
    if selection.database.is_none() {
        let needed: Vec<u8> =
            selection.into.map_or_else(|| (0..REDIS_DATABASES).collect(), |parent| vec![parent]);
        for lock in describe_locks(client, Databases::only(needed[0]))?.held {
            if needed.iter().all(|database| lock.databases.contains(*database)) {
                return Ok(lock.databases);
            }
        }
    }
    wanted_databases(source, selection)
}

/// Returns the selected databases, or else those that every Redis has and those in which the source has keys.
/// The others belong to other applications.
fn wanted_databases(source: &RedisServer, selection: &Selection<'_>) -> Result<Databases> {
    if selection.database.is_some() || selection.into.is_some() {
        return Ok(selection.targets());
    }
    let keyspace = source.connect()?.info("keyspace").unwrap_or_default();
    let used =
        keyspace.keys().filter_map(|name| selection.target(name.strip_prefix("db")?.parse().ok()?)?.ok());
    Ok(Databases::of((0..REDIS_DATABASES).chain(used)).expect("the range is not empty"))
}

/// Locks the databases of `import`, in place of a lock on the `earlier_databases`. Returns the link on which
/// the earlier import continues, if there is one.
fn take_over<'a>(
    client: &'a Client,
    source: &RedisServer,
    import: Import<'a>,
    earlier_databases: Databases,
    start_over: bool,
) -> Result<(Applier<'a>, Option<Link>)> {
    let mapping = (import.selection.database, import.selection.into);
    let earlier = Applier::find_lock(client, earlier_databases)?;
    // A mistaken command must not displace an import that is running.
    let link = match earlier.as_ref().and_then(|lock| Some((lock, Progress::position_of(lock)?))) {
        Some((lock, position)) if !start_over => {
            if position.mapping != mapping {
                return Err(lock.error());
            }
            let link = Link::open(source, Request::After(&position.replication_id, position.offset))?;
            if link.is_full && link.replication_id != position.replication_id {
                return Err(other_history(&source.address));
            }
            Some(link)
        }
        _ => match earlier.as_ref().filter(|lock| !start_over && lock.purpose != import.lock_purpose()) {
            Some(other) => return Err(other.error()),
            None => None,
        },
    };
    let replicas = source.connect()?.info("replication").map_or(0, |info| count_replicas(&info));
    let databases = import.selection.locked.unwrap_or(earlier_databases);
    let mut applier = Applier::new(client, import, databases, earlier.as_ref())?;
    applier.position.replicas = replicas;
    if link.is_some() {
        applier.save_position()?;
    }
    Ok((applier, link))
}

struct Follower<'a> {
    source: &'a RedisServer,
    import: Import<'a>,
    applier: Applier<'a>,
    watchdog: Watchdog,
    shown_at: Instant,
    /// When the last line was printed, and whether it said that the copy is in step.
    reported: Option<(Instant, bool)>,
}

impl Follower<'_> {
    fn run(&mut self, link: Option<Link>) -> Result<std::convert::Infallible> {
        let mut link = link.map_or_else(|| Link::open(self.source, Request::Everything), Ok)?;
        loop {
            let mut spool = if link.is_full { self.copy(link)? } else { Spool::start(self.source, link)? };
            link = self.apply(&mut spool)?;
            (self.import.report)("the source no longer has the writes that were missed; copying it again");
        }
    }

    /// Replaces the keys with the snapshot of `link`, and returns the commands after it.
    fn copy(&mut self, link: Link) -> Result<Spool> {
        let started = Instant::now();
        let replication_id = link.replication_id.clone();
        let mut first = Some(link);
        let backoff = Backoff::up_to(Duration::from_secs(2));
        let (file, link) = backoff.retry_outages(DOWNLOAD_PATIENCE, Error::is_transient, || {
            let mut link = first.take().map_or_else(|| Link::open(self.source, Request::Everything), Ok)?;
            if link.replication_id != replication_id
                && Progress::position_of(&self.applier.lock.lock).is_some()
            {
                return Err(other_history(&self.source.address));
            }
            download(&self.import, &mut link).map(|file| (file, link))
        })?;
        let replication_id = link.replication_id.clone();
        let offset = link.offset;
        let spool = Spool::start(self.source, link)?;
        let snapshot = Input::new(file)?;
        (self.import.report)(&format!("copying a snapshot of {}", format_bytes(snapshot.length)));
        // The earlier copy is kept until its replacement is known to be complete.
        let mut checked = snapshot.read_snapshot(&self.import, None, None, &|| Ok(()))?.0;
        checked.check_complete()?;
        let held = &self.applier.lock;
        if Progress::position_of(&held.lock).is_none() {
            // The source may yet write to any of them.
            for database in held.lock.databases.iter() {
                checked.sizes.entry(database).or_default();
            }
            self.import.prepare.arrange(held.client, &self.import.contents(&checked))?;
        }
        let proceed = || {
            if spool.is_superseded() {
                Err(Error::new(ErrorCode::Conflict, "the snapshot has been superseded"))
            } else {
                Ok(())
            }
        };
        let import = self.import;
        match self.applier.load(&replication_id, offset, |loader| {
            Ok(snapshot.read_snapshot(&import, Some(loader), None, &proceed)?.0)
        }) {
            Err(error) if error.code() == ErrorCode::Conflict && spool.is_superseded() => {}
            imported => {
                let keys = pluralize(imported?.keys, "key");
                let seconds = started.elapsed().as_secs_f64();
                (import.report)(&format!("copied {keys} in {seconds:.1}s"));
            }
        }
        self.reported = None;
        Ok(spool)
    }

    /// Applies the commands of `spool`. Returns the link on which the source starts over.
    fn apply(&mut self, spool: &mut Spool) -> Result<Link> {
        let mut input = BufReader::with_capacity(256 << 10, spool);
        while !input.get_ref().is_superseded() {
            if input.buffer().is_empty() {
                self.wait_for_commands(input.get_ref())?;
            }
            match read_command(&mut input, self.applier.max_bytes) {
                Ok(command) => {
                    self.applier.push(command, input.get_ref().offset - input.buffer().len() as u64)?
                }
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => break,
                Err(error) => return self.stop(unreadable_command(error)),
            }
            if self.shown_at.elapsed() >= POLL_INTERVAL {
                self.tick(input.get_ref());
            }
        }
        match input.get_ref().take_end() {
            Some(End::Superseded(link)) => Ok(link),
            Some(End::Failed(error)) => self.stop(error),
            None => unreachable!("the spool has ended without a reason"),
        }
    }

    /// Fails with `error`. The source may have lost its data, so the copy first gets every write that has arrived.
    fn stop(&mut self, error: Error) -> Result<Link> {
        if !self.applier.is_in_multi {
            self.applier.commit()?;
        }
        Err(error)
    }

    /// Commits what has been read unless more has arrived, and then waits for more.
    fn wait_for_commands(&mut self, spool: &Spool) -> Result<()> {
        if spool.wait(Duration::ZERO) {
            return Ok(());
        }
        self.applier.position.replication_id = spool.replication_id();
        if !self.applier.is_in_multi {
            self.applier.commit()?;
        }
        self.tick(spool);
        while !spool.wait(POLL_INTERVAL) {
            self.applier.lock.check()?;
            self.tick(spool);
        }
        Ok(())
    }

    /// Does the periodic work, between commands and while there are none.
    fn tick(&mut self, spool: &Spool) {
        let held = &self.applier.lock;
        if let Some(line) = self.watchdog.check(held.client, self.source, held.lock.databases) {
            (self.import.report)(&line);
        }
        self.show(spool);
    }

    fn show(&mut self, spool: &Spool) {
        let Lag { bytes, time, outage } = spool.set_applied(self.applier.committed);
        self.applier.position.replication_id = spool.replication_id();
        let is_in_step =
            outage.is_none() && time < Duration::from_secs(1) && (self.reported.is_some() || bytes < 1 << 20);
        let is_due = self.reported.is_none_or(|(at, was_in_step)| {
            is_in_step != was_in_step || !is_in_step && at.elapsed() >= REPORT_INTERVAL
        });
        if !is_due && self.shown_at.elapsed() < POLL_INTERVAL {
            return;
        }
        let lag = format!("{} and {:.1}s behind", format_bytes(bytes), time.as_secs_f64());
        let state = match outage {
            Some(outage) => {
                format!("{outage}; reconnecting. After a failover, run this again with the new master")
            }
            None if is_in_step => format!("in step with {}: {lag}", self.import.source),
            None => format!("catching up: {lag}"),
        };
        if is_due {
            let advice = if is_in_step {
                format!("; finish with {}", self.source.describe_cut_over())
            } else {
                String::new()
            };
            (self.import.report)(&format!("{state}{advice}"));
            self.reported = Some((Instant::now(), is_in_step));
        }
        (self.import.show)(Some(&format!("{state}, {} applied", pluralize(self.applier.writes, "write"))));
        self.shown_at = Instant::now();
    }
}
