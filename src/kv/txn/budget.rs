//! Accounting against [`Limits`]. Work is charged before it is done.

use super::config::Limits;
use crate::error::{Error, ErrorCode, ErrorOutcome};
use crate::kv::model::glob::{self, Matcher};
use crate::kv::model::{Failure, MAX_KEY_LEN, MIN_CHANNEL_COST, Message, Work};
use std::cell::Cell;

/// The number of rows between time checks. The time is also checked before each scan, and for each value once the
/// work exceeds [`UNTIMED_WORK_BYTES`]. A small transaction that only looks up rows therefore never fails because
/// of a slow disk.
const ROWS_PER_TIME_CHECK: u64 = 64;
const UNTIMED_WORK_BYTES: u64 = 4 << 20;

/// What to do about a transaction that has reached its time limit.
pub const TIME_HINT: &str = "do less work at a time, or raise --max-transaction-time: the lower of the \
    database's and the nodes' applies";

/// The limits for internal steps, which use [`Budget::is_half_spent`] to decide when to stop.
const INTERNAL: Limits = Limits {
    rows: u64::MAX,
    work_bytes: u64::MAX,
    written_bytes: 8 << 20,
    min_row_bytes: 0,
    reply_bytes: u64::MAX,
    script_bytes: 0,
    channel_bytes: 0,
    time_us: u64::MAX,
};

/// Tracks resource usage against a set of limits.
pub struct Budget<'a> {
    limits: Limits,
    /// Whether a larger budget is available, so that exceeding this one is not an error.
    reduced: bool,
    elapsed_us: &'a dyn Fn() -> u64,
    started_us: u64,
    /// The time limit. See [`Budget::shorten`].
    time_us: Cell<u64>,
    /// See [`Budget::limit_remaining_us`].
    max_remaining_us: Cell<u64>,
    rows: Cell<u64>,
    work_bytes: Cell<u64>,
    reply_bytes: Cell<u64>,
    channel_bytes: Cell<u64>,
    message_bytes: Cell<u64>,
    match_steps: Cell<u64>,
    /// See [`Budget::take_work`].
    taken_rows: Cell<u64>,
    hits: Cell<u32>,
    misses: Cell<u32>,
    has_script_flush: Cell<bool>,
}

impl<'a> Budget<'a> {
    pub fn full(limits: Limits, elapsed_us: &'a dyn Fn() -> u64) -> Budget<'a> {
        let (rows, work_bytes, reply_bytes, channel_bytes, message_bytes, match_steps) = Default::default();
        let started_us = elapsed_us();
        let max_remaining_us = Cell::new(limits.time_us);
        Budget {
            limits,
            reduced: false,
            elapsed_us,
            started_us,
            time_us: Cell::new(limits.time_us),
            max_remaining_us,
            rows,
            work_bytes,
            reply_bytes,
            channel_bytes,
            message_bytes,
            match_steps,
            taken_rows: Cell::new(0),
            hits: Cell::new(0),
            misses: Cell::new(0),
            has_script_flush: Cell::new(false),
        }
    }

    pub fn reduced(limits: Limits, elapsed_us: &'a dyn Fn() -> u64) -> Budget<'a> {
        Budget { reduced: true, ..Budget::full(limits, elapsed_us) }
    }

    pub fn internal(elapsed_us: &'a dyn Fn() -> u64) -> Budget<'a> {
        Budget::full(INTERNAL, elapsed_us)
    }

    pub fn is_reduced(&self) -> bool {
        self.reduced
    }

    pub fn limits(&self) -> &Limits {
        &self.limits
    }

    /// Returns the number of microseconds left until the time limit.
    pub fn remaining_us(&self) -> u64 {
        self.time_us.get().saturating_sub(self.spent_us()).min(self.max_remaining_us.get())
    }

    /// Lowers the time limit to `time_us`.
    pub fn shorten(&self, time_us: u64) {
        self.time_us.set(self.time_us.get().min(time_us));
    }

    /// Returns the number of microseconds since the budget was created.
    pub fn spent_us(&self) -> u64 {
        (self.elapsed_us)().saturating_sub(self.started_us)
    }

    /// Records how much time was left when a script finished. This makes all scripts in a transaction share one
    /// time limit, even where the budget's own clock stands still.
    pub fn limit_remaining_us(&self, remaining_us: u64) {
        self.max_remaining_us.set(remaining_us);
    }

    /// Returns the number of rows that were visited so far.
    pub fn rows(&self) -> u64 {
        self.rows.get()
    }

    /// Returns the reading of the clock at which the budget was created.
    pub fn started_us(&self) -> u64 {
        self.started_us
    }

    pub(super) fn count_lookup(&self, is_hit: bool) {
        let counter = if is_hit { &self.hits } else { &self.misses };
        counter.set(counter.get().wrapping_add(1));
    }

    pub fn count_script_flush(&self) {
        self.has_script_flush.set(true);
    }

    /// Returns what was done since the last call.
    pub fn take_work(&self) -> Work {
        let rows = self.rows.get() - self.taken_rows.replace(self.rows.get());
        Work {
            rows,
            hits: self.hits.take(),
            misses: self.misses.take(),
            has_script_flush: self.has_script_flush.take(),
        }
    }

    /// Returns the work so far. A step of pattern matching counts as a byte.
    pub fn work_bytes(&self) -> u64 {
        self.work_bytes.get() + self.match_steps.get()
    }

    pub fn is_half_spent(&self, written_bytes: u64) -> bool {
        written_bytes > self.limits.written_bytes / 2
            || self.rows.get() > self.limits.rows / 2
            || self.work_bytes.get() > self.limits.work_bytes / 2
    }

    pub fn charge_row(&self) -> Result<(), Failure> {
        let rows = self.rows.get() + 1;
        if rows > self.limits.rows {
            let detail = format!("a command or transaction may visit at most {} rows", self.limits.rows);
            let hint = "split it, or narrow it with a range or COUNT";
            return Err(self.exceeded(Error::new(ErrorCode::RequestTooLarge, detail), hint));
        }
        self.rows.set(rows);
        if rows.is_multiple_of(ROWS_PER_TIME_CHECK) { self.check_time() } else { Ok(()) }
    }

    /// Charges a row that a scan has found. Finding a row that is longer than any key can take the store milliseconds.
    pub fn charge_scanned(&self, row: &[u8]) -> Result<(), Failure> {
        self.charge_row()?;
        if row.len() > 2 * MAX_KEY_LEN { self.check_time() } else { Ok(()) }
    }

    pub fn charge_rows(&self, count: u64) -> Result<(), Failure> {
        let Some(others) = count.checked_sub(1) else { return Ok(()) };
        let before = self.rows.replace(self.rows.get().saturating_add(others).min(u64::MAX - 1));
        self.charge_row()?;
        if before / ROWS_PER_TIME_CHECK == self.rows.get() / ROWS_PER_TIME_CHECK {
            Ok(())
        } else {
            self.check_time()
        }
    }

    /// Checks that `bytes` of work would fit, and could be held in memory at once. Charges nothing.
    pub fn check_work(&self, bytes: u64) -> Result<(), Failure> {
        if bytes > self.limits.reply_bytes {
            Err(self.too_much_memory())
        } else {
            self.check_total_work(bytes)
        }
    }

    fn check_total_work(&self, bytes: u64) -> Result<(), Failure> {
        let fits = self.work_bytes.get().saturating_add(bytes) <= self.limits.work_bytes;
        if fits { Ok(()) } else { Err(self.too_much_data()) }
    }

    pub fn charge_work(&self, bytes: u64) -> Result<(), Failure> {
        self.check_total_work(bytes)?;
        self.work_bytes.set(self.work_bytes.get() + bytes);
        if self.work_bytes.get() > UNTIMED_WORK_BYTES { self.check_time() } else { Ok(()) }
    }

    /// Returns a matcher that charges this budget. All matchers together may take as many steps as the budget has
    /// bytes of work.
    pub fn matcher(&self) -> Matcher<impl FnMut(u64) -> Result<(), Failure>> {
        Matcher::new(|steps| {
            let total = self.match_steps.get() + steps;
            if total > self.limits.work_bytes {
                return Err(if self.reduced {
                    Failure::NeedsFullBudget
                } else {
                    glob::too_expensive().into()
                });
            }
            self.match_steps.set(total);
            if total > UNTIMED_WORK_BYTES { self.check_time() } else { Ok(()) }
        })
    }

    pub fn charge_reply(&self, bytes: u64) -> Result<(), Failure> {
        let total = self.reply_bytes.get().saturating_add(bytes);
        if total > self.limits.reply_bytes {
            return Err(self.too_much_memory());
        }
        self.reply_bytes.set(total);
        Ok(())
    }

    /// Returns the memory that has been charged with [`Budget::charge_reply`].
    pub fn reply_bytes(&self) -> u64 {
        self.reply_bytes.get()
    }

    pub(super) fn reset_reply_bytes(&self, bytes: u64) {
        self.reply_bytes.set(bytes);
    }

    /// Returns the failure for a transaction that holds too many bytes in memory.
    #[cold]
    pub fn too_much_memory(&self) -> Failure {
        let limit = self.limits.reply_bytes >> 20;
        let detail = format!("the values read by a command or transaction are limited to {limit} MiB");
        self.exceeded(Error::new(ErrorCode::RequestTooLarge, detail), &size_hint("read less at a time"))
    }

    pub fn charge_message(&self, message: &Message) -> Result<(), Failure> {
        let total = self.channel_bytes.get() + message.channel_cost();
        if total > self.limits.channel_bytes {
            let detail = format!(
                "a transaction may publish at most {} messages, with {} KiB of channel names in total",
                self.limits.channel_bytes / MIN_CHANNEL_COST,
                self.limits.channel_bytes >> 10
            );
            return Err(
                self.exceeded(Error::new(ErrorCode::RequestTooLarge, detail), "split it into smaller ones")
            );
        }
        self.channel_bytes.set(total);
        self.message_bytes.set(self.message_bytes.get() + message.size() as u64);
        if self.message_bytes.get() > self.limits.reply_bytes {
            return Err(self.too_much_data());
        }
        self.charge_row()?;
        self.charge_work(message.size() as u64)
    }

    /// Returns the failure for a transaction that reads or writes too many bytes.
    pub fn too_much_data(&self) -> Failure {
        let Limits { work_bytes, written_bytes, min_row_bytes, .. } = self.limits;
        let work = work_bytes >> 20;
        let written = written_bytes >> 20;
        let detail = match written_bytes.checked_div(min_row_bytes) {
            Some(rows) => format!("a transaction may write at most {written} MiB and {rows} rows"),
            None => format!(
                "a transaction may read and rewrite at most {work} MiB of stored values, and write at most \
                 {written} MiB"
            ),
        };
        self.exceeded(
            Error::new(ErrorCode::RequestTooLarge, detail),
            &size_hint("split it into smaller ones"),
        )
    }

    pub fn check_time(&self) -> Result<(), Failure> {
        if self.spent_us() <= self.time_us.get() {
            return Ok(());
        }
        let limit = self.time_us.get() / 1000;
        let detail = format!("the transaction did not finish within {limit} ms");
        let error = Error::new(ErrorCode::RequestTooLarge, detail).outcome(ErrorOutcome::NothingWritten);
        Err(self.exceeded(error, TIME_HINT))
    }

    fn exceeded(&self, error: Error, hint: &str) -> Failure {
        if self.reduced { Failure::NeedsFullBudget } else { Failure::Abort(error.hint(hint)) }
    }
}

/// Adds the option that raises the size limit of a transaction to `advice`.
pub fn size_hint(advice: &str) -> String {
    format!("{advice}, or raise --max-transaction-size on every node")
}
