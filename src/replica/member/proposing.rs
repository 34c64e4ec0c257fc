//! How commands become entries, and whether a log and a state belong together.

use super::{Member, NOBODY, Ticket};
use crate::error::{Error, ErrorCode, Result};
use crate::replica::machine::{Machine, Position};
use crate::store::log::{MAX_ENTRY_SIZE, RaftLog, check_matches_state};
use crate::store::state::Generations;
use std::collections::VecDeque;

/// An entry holds at most so many bytes of commands, or one larger command.
const ENTRY_BYTES: usize = 4 << 20;
/// An entry holds at most so many commands.
const ENTRY_COMMANDS: usize = 4096;
/// Maximum number of keys that the commands of an entry access, unless it holds a single command.
const ENTRY_KEYS: usize = 16 << 10;

impl<M: Machine, L: RaftLog, G: Generations> Member<M, L, G> {
    /// The group's clock, where this machine's shows `now` and the time of day is `day`, all in milliseconds.
    pub fn clock(&mut self, now: u64, day: u64) -> u64 {
        let applied = self.machine.clock();
        // Until then nobody can tell what it showed last, and nothing is proposed by it.
        if !self.core.has_caught_up() {
            return self.clock.guess(now, applied);
        }
        // An entry that is not applied yet may hold the first time to live.
        let free = applied == 0 || self.waiting.is_empty() && !self.machine.uses_clock();
        self.clock.read(now, day, applied, free)
    }

    /// Takes as many commands from the front of `queue` as one entry holds and proposes them. `clock` is the group's.
    /// Returns the callers that were refused: certainly not written.
    pub fn propose(
        &mut self,
        clock: u64,
        queue: &mut VecDeque<(Ticket, M::Command)>,
    ) -> Vec<(Ticket, Error)> {
        let (tickets, commands) = take_entry::<M>(queue);
        if tickets.is_empty() {
            return Vec::new();
        }
        match M::encode(clock, &commands).and_then(check_size).and_then(|payload| self.core.propose(payload))
        {
            Ok((index, term)) => {
                self.waiting.insert((index, term), tickets);
                Vec::new()
            }
            Err(error) => tickets.into_iter().map(|ticket| (ticket, error.clone())).collect(),
        }
    }

    /// Proposes what the machine does by itself, if it is due and this member leads.
    pub fn propose_due(&mut self, clock: u64) {
        if self.core.may_change()
            && let Some(command) = self.machine.due(clock)
        {
            // Refused only while too much waits; it is due again at the next tick.
            let _ = self.propose(clock, &mut VecDeque::from([(NOBODY, command)]));
        }
    }
}

/// Rejects a payload that the log cannot store. Once proposed, it would stop every replica.
fn check_size(payload: Vec<u8>) -> Result<Vec<u8>> {
    if payload.len() > MAX_ENTRY_SIZE {
        let detail =
            format!("the request takes {} bytes in the log; the limit is {MAX_ENTRY_SIZE}", payload.len());
        return Err(Error::new(ErrorCode::RequestTooLarge, detail).hint("split it into smaller requests"));
    }
    Ok(payload)
}

/// Takes as many commands from the front of `queue` as one entry holds, and their callers.
fn take_entry<M: Machine>(queue: &mut VecDeque<(Ticket, M::Command)>) -> (Vec<Ticket>, Vec<M::Command>) {
    let (mut tickets, mut commands) = (Vec::new(), Vec::new());
    let (mut bytes, mut keys) = (0, 0);
    while let Some((ticket, command)) = queue.pop_front() {
        bytes += M::size(&command);
        keys += M::keys(&command);
        let is_full = bytes > ENTRY_BYTES || keys > ENTRY_KEYS || tickets.len() >= ENTRY_COMMANDS;
        let alone = M::alone(&command);
        if !tickets.is_empty() && (alone || is_full) {
            queue.push_front((ticket, command));
            break;
        }
        tickets.push(ticket);
        commands.push(command);
        if alone {
            break;
        }
    }
    (tickets, commands)
}

/// Checks that `log` continues a state that has applied up to `applied`.
pub(super) fn reconcile<L: RaftLog>(log: &L, applied: Position) -> Result<()> {
    check_matches_state(log, applied.index, applied.term)?;
    // Raft reads these, and would end the process where one is damaged.
    let (mut next, end) = (applied.index + 1, log.hard_state().commit + 1);
    while next < end {
        next += log.entries(next, end, ENTRY_BYTES as u64)?.len() as u64;
    }
    Ok(())
}
