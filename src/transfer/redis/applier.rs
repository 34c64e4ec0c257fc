//! Applies a snapshot and the commands after it to locked databases.
//!
//! Each batch of commands is one transaction, which also compares and sets the [`Progress`] in the lock. A
//! restart of either side therefore applies nothing twice. A batch ends within a `MULTI` only at a flush or a
//! change of libraries, or if it would be too large.

use super::{Import, conditions};
use crate::access::Databases;
use crate::client::Client;
use crate::encoding::codec::Blob;
use crate::encoding::text;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::dump::load::LoadStep;
use crate::kv::types::function::Edit;
use crate::kv::{Lock, parse_replicated};
use crate::transfer::loader::Loader;
use crate::transfer::lock::{self, HeldLock, persist};
use crate::transfer::rdb::Imported;
use crate::transfer::requests::describe_locks;
use crate::transfer::requests::encode;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;

/// A batch is sent at these sizes.
const BATCH_COMMANDS: usize = 2000;
const BATCH_BYTES: usize = 1 << 20;
/// A `MULTI` is divided at these sizes.
const MAX_BATCH_COMMANDS: usize = 30_000;
const MAX_BATCH_BYTES: usize = 64 << 20;

/// What the locked databases hold.
#[derive(Debug, Serialize, Deserialize)]
pub enum Progress {
    Emptying,
    Loading,
    /// The state of the source at this position.
    At(Position),
}

/// A place between two commands.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// Empty for files.
    pub replication_id: String,
    pub offset: u64,
    /// The database of the source that the next command applies to.
    pub selected: u64,
    /// The values of `--db` and `--into-db`.
    pub mapping: (Option<u8>, Option<u8>),
    /// The offset of the last write other than a deletion, which might be an expiry.
    pub last_write: u64,
    /// The number of other replicas that the source had when the import was started.
    pub replicas: usize,
}

impl Progress {
    pub fn encode(&self) -> Blob {
        serde_json::to_vec(self).expect("JSON can represent the progress").into()
    }

    /// Returns the position of the running server that `lock` has a copy of, if it has one.
    pub fn position_of(lock: &Lock) -> Option<Position> {
        match serde_json::from_slice(&lock.claim.progress).ok()? {
            Progress::At(position) => Some(position).filter(|position| !position.replication_id.is_empty()),
            Progress::Emptying | Progress::Loading => None,
        }
    }
}

/// What a command of the source means for the cluster.
#[derive(Debug)]
pub enum Action {
    Skip,
    Begin,
    End,
    Flush(Option<u8>),
    Libraries(Edit),
    Write(u8, Vec<Bytes>),
}

impl Import<'_> {
    /// Interprets `command`, which may change the `selected` database.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Conflict`] if catstore cannot execute it.
    pub(super) fn interpret(&self, selected: &mut u64, mut command: Vec<Bytes>) -> Result<Action> {
        let number = |index: usize| std::str::from_utf8(command.get(index)?).ok()?.parse::<u64>().ok();
        let word =
            |index: usize| command.get(index).map(|word| word[..word.len().min(32)].to_ascii_lowercase());
        let refuse = |reason: &str| {
            let words: Vec<_> = command.iter().take(2).map(|word| text::excerpt(word)).collect();
            let detail = format!(
                "cannot apply `{}`: {}",
                words.join(" "),
                text::sanitize(reason.trim_start_matches("ERR "))
            );
            Error::new(ErrorCode::Conflict, detail)
        };
        let name = word(0).unwrap_or_default();
        let includes = |database: u64| self.selection.target(database).is_some();
        // The index of the database that the command writes to, if it names one.
        let destination = match &name[..] {
            b"" | b"pfdebug" | b"ping" | b"replconf" | b"script" => return Ok(Action::Skip),
            b"function" => {
                return Edit::parse_replicated(&command)
                    .map(Action::Libraries)
                    .map_err(|error| refuse(&error.text()));
            }
            b"multi" => return Ok(Action::Begin),
            b"exec" => return Ok(Action::End),
            b"flushall" => return Ok(Action::Flush(None)),
            b"select" => {
                *selected = number(1).ok_or_else(|| refuse("invalid database"))?;
                return Ok(Action::Skip);
            }
            b"swapdb" if [1, 2].into_iter().filter_map(number).any(includes) => {
                return Err(refuse("catstore cannot swap databases"));
            }
            b"swapdb" => return Ok(Action::Skip),
            b"move" => Some(2),
            b"copy" => (3..command.len())
                .rfind(|index| word(*index).as_deref() == Some(b"db"))
                .map(|index| index + 1),
            _ => None,
        };
        let destination = destination.and_then(|index| Some((index, self.selection.target(number(index)?))));
        let database = match self.selection.target(*selected) {
            None if matches!(destination, Some((_, Some(_)))) => {
                return Err(refuse("it takes a key from a database that is not imported"));
            }
            None => return Ok(Action::Skip),
            Some(Ok(database)) => database,
            Some(_) if name == b"flushdb" => return Ok(Action::Skip),
            Some(Err(reason)) => return Err(refuse(&reason)),
        };
        if name == b"flushdb" {
            return Ok(Action::Flush(Some(database)));
        }
        let mut changes = Vec::new();
        match destination {
            Some((_, None)) if name == b"copy" => return Ok(Action::Skip),
            Some((_, None)) => changes = vec![Bytes::from("DEL"), command[1].clone()],
            Some((index, Some(target))) => {
                let target = target.map_err(|reason| refuse(&reason))?;
                changes.clone_from(&command);
                changes[index] = target.to_string().into();
            }
            None => {}
        }
        let is_write = parse_replicated(database, if changes.is_empty() { &command } else { &changes });
        let is_write = is_write.map_err(|error| refuse(&error.text()))?.is_some();
        if !changes.is_empty() {
            command = changes;
        }
        Ok(if is_write { Action::Write(database, command) } else { Action::Skip })
    }
}

/// Converts the failure of [`read_command`](super::connection::read_command).
pub fn unreadable_command(error: io::Error) -> Error {
    match error.kind() {
        io::ErrorKind::FileTooLarge => Error::new(ErrorCode::RequestTooLarge, "a command is too large")
            .hint("raise --max-transaction-size on every node"),
        io::ErrorKind::UnexpectedEof => Error::new(ErrorCode::Corrupt, "the last command is incomplete")
            .hint("stop the server before you import its files, or repair them with `redis-check-aof --fix`"),
        io::ErrorKind::InvalidData => Error::new(ErrorCode::Corrupt, "a command is malformed"),
        _ => Error::new(ErrorCode::Io, "cannot read a command").cause(error),
    }
}

/// A command that has not been sent yet.
struct Pending {
    /// The end of its step in [`Applier::steps`].
    end: usize,
    /// The offset and the selected database after it.
    position: (u64, u64),
}

/// Writes to the locked databases.
pub struct Applier<'a> {
    import: Import<'a>,
    pub lock: HeldLock<'a>,
    /// The size of the largest command.
    pub max_bytes: usize,
    /// The position after the last command that was added, and the offset of the last one that was committed.
    pub position: Position,
    pub committed: u64,
    /// The number of writes that were committed.
    pub writes: u64,
    steps: Vec<u8>,
    pending: Vec<Pending>,
    /// The indexes in `pending` at which a batch may begin without dividing a `MULTI`.
    boundaries: Vec<usize>,
    pub is_in_multi: bool,
    /// The conditions that the operator has been warned of.
    unknown_conditions: BTreeSet<&'static str>,
}

impl<'a> Applier<'a> {
    /// Returns the lock that an earlier import has left on `databases`.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Locked`] if it covers other databases.
    pub fn find_lock(client: &Client, databases: Databases) -> Result<Option<Lock>> {
        match describe_locks(client, databases)?.held.into_iter().find(|lock| lock.overlaps(databases)) {
            Some(lock) if lock.databases != databases => Err(lock.error()),
            lock => Ok(lock),
        }
    }

    /// Locks `databases`, or takes over the `earlier` lock with its progress.
    pub fn new(
        client: &'a Client,
        import: Import<'a>,
        databases: Databases,
        earlier: Option<&Lock>,
    ) -> Result<Applier<'a>> {
        let max_bytes = Loader::new(client, &import.purpose())?.max_item_bytes;
        let claim = earlier.map(|lock| &lock.claim);
        let progress = claim.map_or_else(|| Progress::Emptying.encode(), |claim| claim.progress.clone());
        let mut lock = None;
        import.prepare.gather(client, databases, &mut || {
            lock =
                Some(HeldLock::acquire(client, databases, &import.lock_purpose(), claim, progress.clone())?);
            Ok(())
        })?;
        let lock = lock.expect("a successful gather has called its argument");
        let mapping = (import.selection.database, import.selection.into);
        let position = Position { mapping, ..Progress::position_of(&lock.lock).unwrap_or_default() };
        Ok(Applier {
            import,
            lock,
            max_bytes,
            committed: position.offset,
            position,
            writes: 0,
            steps: Vec::new(),
            pending: Vec::new(),
            boundaries: Vec::new(),
            is_in_multi: false,
            unknown_conditions: BTreeSet::new(),
        })
    }

    /// Replaces the contents of the databases with what `load` writes, which is the state at this offset of
    /// this history. It is called again if the cluster was unavailable for too long.
    pub fn load(
        &mut self,
        replication_id: &str,
        offset: u64,
        load: impl Fn(&mut Loader<'_>) -> Result<Imported>,
    ) -> Result<Imported> {
        let imported = persist(|| {
            self.lock.renew(Progress::Emptying.encode())?;
            self.lock.empty(self.lock.lock.databases)?;
            self.edit_libraries(&Edit::Flush)?;
            self.lock.advance(&[], Progress::Loading.encode(), false)?;
            load(&mut Loader::under_lock(self.lock.client, self.max_bytes, self.lock.claim()))
        })?;
        imported.check_complete()?;
        let selected = imported.stream_database;
        self.position =
            Position { replication_id: replication_id.to_owned(), offset, selected, ..self.position };
        self.save_position()?;
        self.committed = offset;
        self.is_in_multi = false;
        self.discard_pending();
        Ok(imported)
    }

    /// Records the position in the lock. No command may be pending.
    pub fn save_position(&mut self) -> Result<()> {
        self.lock.advance(&[], Progress::At(self.position.clone()).encode(), false)
    }

    /// Adds the `command` that ends at `offset`, and sends the batch if it is full.
    pub fn push(&mut self, mut command: Vec<Bytes>, offset: u64) -> Result<()> {
        if let Some(name) = conditions::remove_unknown(&mut command)
            && self.unknown_conditions.insert(name)
        {
            (self.import.report)(&format!(
                "warning: an application uses `{name}`; its writes are copied, but catstore lacks that option"
            ));
        }
        let action = self.import.interpret(&mut self.position.selected, command);
        if action.is_err() && !self.is_in_multi {
            self.commit()?;
        }
        if !self.is_in_multi && self.boundaries.last() != Some(&self.pending.len()) {
            self.boundaries.push(self.pending.len());
        }
        match action? {
            Action::Skip => {}
            Action::Begin => self.is_in_multi = true,
            Action::End => self.is_in_multi = false,
            Action::Flush(database) => {
                self.commit()?;
                self.lock.empty(database.map_or(self.lock.lock.databases, Databases::only))?;
                self.position.offset = offset;
                return self.commit();
            }
            Action::Libraries(edit) => {
                // The libraries may be in another group than the lock. After a restart, only this edit is repeated.
                self.commit()?;
                self.lock.check()?;
                persist(|| self.edit_libraries(&edit))?;
                self.position.offset = offset;
                self.position.last_write = offset;
                self.writes += 1;
                return self.commit();
            }
            Action::Write(database, command) => {
                if !["DEL", "UNLINK", "HDEL"]
                    .iter()
                    .any(|name| command[0].eq_ignore_ascii_case(name.as_bytes()))
                {
                    self.position.last_write = offset;
                }
                let arguments = command.into_iter().map(Blob).collect();
                encode(&LoadStep::Command { database, arguments }, &mut self.steps);
                self.pending
                    .push(Pending { end: self.steps.len(), position: (offset, self.position.selected) });
            }
        }
        self.position.offset = offset;
        let (commands, bytes) = if self.is_in_multi {
            (MAX_BATCH_COMMANDS, MAX_BATCH_BYTES)
        } else {
            (BATCH_COMMANDS, BATCH_BYTES)
        };
        if self.pending.len() >= commands || self.steps.len() >= bytes { self.commit() } else { Ok(()) }
    }

    /// Sends the commands that have been added.
    pub fn commit(&mut self) -> Result<()> {
        if self.position.offset > self.committed {
            self.send(0..self.pending.len())?;
            self.discard_pending();
        }
        Ok(())
    }

    fn edit_libraries(&self, edit: &Edit) -> Result<()> {
        assert!(self.import.selection.import.is_some(), "a flush would remove the libraries of others");
        match self.import.selection.edit_libraries(self.lock.client, edit.clone())? {
            Some(reason) => {
                Err(Error::new(ErrorCode::Conflict, format!("cannot apply `FUNCTION`: {reason}")))
            }
            None => Ok(()),
        }
    }

    fn discard_pending(&mut self) {
        self.steps = Vec::new();
        self.pending.clear();
        self.boundaries.clear();
    }

    /// Sends the pending commands in `range`, in two parts if they exceed a transaction.
    fn send(&mut self, range: std::ops::Range<usize>) -> Result<()> {
        let end_of = |count: usize| count.checked_sub(1).map_or(0, |index| self.pending[index].end);
        let steps = &self.steps[end_of(range.start)..end_of(range.end)];
        let (offset, selected) = if range.end == self.pending.len() {
            (self.position.offset, self.position.selected)
        } else {
            self.pending[range.end - 1].position
        };
        let progress = Progress::At(Position { offset, selected, ..self.position.clone() });
        let is_divisible = range.len() > 1;
        let middle = range.start.midpoint(range.end);
        let boundaries =
            self.boundaries.iter().copied().filter(|index| (range.start + 1..range.end).contains(index));
        let boundary = boundaries.min_by_key(|index| index.abs_diff(middle));
        if !is_divisible || steps.len() <= self.max_bytes {
            match self.lock.advance(steps, progress.encode(), boundary.is_some()) {
                Err(error) if error.code() == ErrorCode::RequestTooLarge && is_divisible => {}
                Err(error) if error.code() == ErrorCode::BadRequest => {
                    return Err(Error::new(
                        ErrorCode::Conflict,
                        format!("cannot apply a command: {}", error.summary()),
                    ));
                }
                result => {
                    result?;
                    self.committed = offset;
                    self.writes += range.len() as u64;
                    return Ok(());
                }
            }
        }
        let cut = boundary.unwrap_or(middle);
        self.send(range.start..cut)?;
        self.send(cut..range.end)
    }

    /// Ends an import that has failed with `error`. Unless it can be continued, its keys and its lock are removed.
    pub fn abandon(mut self, error: Error) -> Error {
        let databases = self.lock.lock.databases;
        if error.code() == ErrorCode::Locked {
            return error;
        }
        if Progress::position_of(&self.lock.lock).is_none() {
            let removed =
                self.lock.renew(Progress::Emptying.encode()).and_then(|()| self.lock.empty(databases));
            let removed = removed.and_then(|()| self.edit_libraries(&Edit::Flush));
            if removed.and_then(|()| lock::release(self.lock.client, &self.lock.lock, None)).is_ok() {
                return error.context("nothing was imported");
            }
        }
        let error =
            error.context(&format!("the import has stopped, and {} still locked", databases.subject()));
        match error.hint_text() {
            Some(_) => error,
            None => error.hint(
                "remove the cause, then run the import again with --start-over; or end it with `catstore \
                 import unlock`",
            ),
        }
    }
}
