//! Typed access to the arguments of a request.

use super::ttl::Expiry;
use crate::access::{Numbering, Tenant};
use crate::api::MAX_SUB_DATABASE;
use crate::api::slots::DATABASE_COUNT;
use crate::encoding::codec::Blob;
use crate::kv::model::number::{parse_double, parse_integer};
use crate::kv::model::{CommandError, CommandErrorKind, Key, MAX_KEY_LEN};
use crate::kv::txn::collection::hashed::ScanOptions;
use bytes::Bytes;
use std::borrow::Cow;
use std::ops::Range;

pub(crate) const SYNTAX: CommandError = CommandError::new("ERR syntax error");

/// The start of 2026 in Unix milliseconds. Scripts and import have no clock, so they use this time, and
/// accept every delay that Redis does.
const EARLIEST_NOW_MS: u64 = 1_767_225_600_000;

/// The arguments of a request. Index 0 is the command name.
pub(crate) struct Args<'a> {
    arguments: &'a [Bytes],
    /// The database that keys refer to.
    pub(crate) database: u8,
    /// What the numbers of databases among the arguments mean.
    pub(crate) numbering: Numbering,
    /// The client's token, which owns the scripts that it loads.
    pub(crate) tenant: Tenant,
    /// Whether the request is allowed to load or run a script.
    pub(crate) allows_scripts: bool,
    /// Whether the command comes from the replication stream or the append-only file of Redis.
    pub(crate) is_replicated: bool,
    /// The time of the caller in Unix milliseconds. Only the commands with a delay ask for it.
    now_ms: fn() -> u64,
}

/// How a time argument is expressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TimeUnit {
    Seconds,
    Milliseconds,
    UnixSeconds,
    UnixMilliseconds,
}

impl TimeUnit {
    /// Returns the unit of `EX`, `PX`, `EXAT` or `PXAT`.
    pub(crate) fn of_option(option: &str) -> Option<TimeUnit> {
        match option {
            "EX" => Some(TimeUnit::Seconds),
            "PX" => Some(TimeUnit::Milliseconds),
            "EXAT" => Some(TimeUnit::UnixSeconds),
            "PXAT" => Some(TimeUnit::UnixMilliseconds),
            _ => None,
        }
    }

    pub(crate) fn is_absolute(self) -> bool {
        matches!(self, TimeUnit::UnixSeconds | TimeUnit::UnixMilliseconds)
    }

    pub(crate) fn is_milliseconds(self) -> bool {
        matches!(self, TimeUnit::Milliseconds | TimeUnit::UnixMilliseconds)
    }
}

/// Returns the first 128 bytes of an argument as text, for matching options and for error messages.
pub(crate) fn excerpt(argument: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(&argument[..argument.len().min(128)])
}

fn check_length(key: &Key) -> Result<(), CommandError> {
    key.check_length()
        .map_err(|_| CommandError::limit(format_args!("key length must be at most {MAX_KEY_LEN} bytes")))
}

/// The error for a command with too few or too many arguments.
pub(crate) fn wrong_arity(command: &str) -> CommandError {
    format!("ERR wrong number of arguments for '{command}' command").into()
}

/// The error for a `number` that the tokens of the database `name` do not have.
pub(crate) fn missing_database(name: &str, number: u8) -> CommandError {
    let advice = if number <= MAX_SUB_DATABASE {
        format!("an admin can add it with `catstore database create {name}/{number}`")
    } else {
        format!("its own is number 0, and further ones go up to {MAX_SUB_DATABASE}")
    };
    CommandError::from(format!("NOPERM this token has no database {number}; {advice}"))
        .with_kind(CommandErrorKind::Forbidden)
}

impl<'a> Args<'a> {
    pub(crate) fn new(
        arguments: &'a [Bytes],
        database: u8,
        tenant: Tenant,
        allows_scripts: bool,
    ) -> Args<'a> {
        Args { tenant, allows_scripts, ..Args::in_script(arguments, database) }
    }

    pub(crate) fn with_clock(self, now_ms: fn() -> u64) -> Args<'a> {
        Args { now_ms, ..self }
    }

    /// Returns the time to which a delay is added, because Redis rejects one that then overflows.
    pub(super) fn now_ms(&self) -> i64 {
        (self.now_ms)() as i64
    }

    pub(crate) fn with_numbering(self, numbering: Numbering) -> Args<'a> {
        Args { numbering, ..self }
    }

    pub(crate) fn in_database(self, database: u8) -> Args<'a> {
        Args { database, ..self }
    }

    /// Wraps the arguments of a command that is called from a script.
    pub(crate) fn in_script(arguments: &'a [Bytes], database: u8) -> Args<'a> {
        Args {
            arguments,
            database,
            numbering: Numbering::default(),
            tenant: Tenant::ADMIN,
            allows_scripts: false,
            is_replicated: false,
            now_ms: || EARLIEST_NOW_MS,
        }
    }

    pub(crate) fn replicated(arguments: &'a [Bytes], database: u8) -> Args<'a> {
        Args { is_replicated: true, ..Args::in_script(arguments, database) }
    }

    /// The number of arguments, including the command name.
    pub(crate) fn len(&self) -> usize {
        self.arguments.len()
    }

    /// The argument at `index`, or an empty slice if there is none.
    pub(crate) fn get(&self, index: usize) -> &'a [u8] {
        self.arguments.get(index).map_or(&[], |argument| argument)
    }

    /// The arguments from `index` on.
    pub(crate) fn rest(&self, index: usize) -> &'a [Bytes] {
        self.arguments.get(index..).unwrap_or_default()
    }

    /// The argument at `index`, without copying it.
    pub(crate) fn blob(&self, index: usize) -> Blob {
        Blob(self.arguments.get(index).cloned().unwrap_or_default())
    }

    /// The argument at `index` in upper case, for matching options and subcommands.
    pub(crate) fn option(&self, index: usize) -> String {
        excerpt(self.get(index)).to_ascii_uppercase()
    }

    /// The command name in lower case.
    pub(crate) fn name(&self) -> String {
        excerpt(self.get(0)).to_ascii_lowercase()
    }

    pub(crate) fn key(&self, index: usize) -> Result<Key, CommandError> {
        self.key_in(self.database, index)
    }

    pub(crate) fn key_in(&self, database: u8, index: usize) -> Result<Key, CommandError> {
        let key = Key::new(database, self.blob(index));
        // An import reports the keys that it leaves out.
        if self.is_replicated {
            check_length(&key)?;
            if key.database() != database {
                return Err(CommandError::new(
                    "ERR its key starts with a prefix that is reserved for other databases",
                ));
            }
        }
        Ok(key)
    }

    /// Like [`Args::key`], for a command that several groups may execute. None of them may write if a key is too long.
    pub(crate) fn creatable_key(&self, index: usize) -> Result<Key, CommandError> {
        let key = self.key(index)?;
        check_length(&key).map(|()| key)
    }

    pub(crate) fn keys(&self, indexes: Range<usize>) -> Result<Vec<Key>, CommandError> {
        indexes.map(|index| self.key(index)).collect()
    }

    pub(crate) fn integer(&self, index: usize) -> Result<i64, CommandError> {
        parse_integer(self.get(index)).ok_or(CommandError::NOT_AN_INTEGER)
    }

    /// Parses the argument at `index` as an integer of at least `min`. Any other text fails with `error`.
    pub(crate) fn at_least(&self, index: usize, min: u64, error: &'static str) -> Result<u64, CommandError> {
        let integer = parse_integer(self.get(index)).and_then(|integer| u64::try_from(integer).ok());
        integer.filter(|integer| *integer >= min).ok_or(CommandError::new(error))
    }

    /// Parses the timeout of a blocking command and converts it from seconds to milliseconds. 0 means no limit.
    pub(crate) fn timeout_ms(&self, index: usize) -> Result<u64, CommandError> {
        let seconds = parse_double(self.get(index))
            .ok_or(CommandError::new("ERR timeout is not a float or out of range"))?;
        let timeout = (seconds * 1000.0).ceil();
        match timeout {
            ..0.0 => Err(CommandError::new("ERR timeout is negative")),
            // The deadline must fit in 63 bits.
            9.223_37e18.. => Err(CommandError::new("ERR timeout is out of range")),
            _ => Ok(timeout as u64),
        }
    }

    /// Parses the argument at `index` as the number of a database, as the client sees it.
    pub(crate) fn database_number_at(&self, index: usize) -> Result<u8, CommandError> {
        let number = u8::try_from(self.integer(index)?).ok().filter(|number| *number < DATABASE_COUNT);
        number.ok_or(CommandError::new("ERR DB index is out of range"))
    }

    /// Returns the database that the argument at `index` refers to.
    pub(crate) fn database_at(&self, index: usize) -> Result<u8, CommandError> {
        let number = self.database_number_at(index)?;
        self.numbering.database(number).ok_or_else(|| missing_database("NAME", number))
    }

    /// Parses the argument at `index` as an expiry time, which may be in the past.
    pub(crate) fn expiry(&self, index: usize, unit: TimeUnit) -> Result<Expiry, CommandError> {
        let factor = if unit.is_milliseconds() { 1 } else { 1000 };
        let time = self.integer(index)?.checked_mul(factor);
        let expiry = match unit {
            TimeUnit::UnixSeconds | TimeUnit::UnixMilliseconds => time.map(Expiry::At),
            _ => time.filter(|time| time.checked_add(self.now_ms()).is_some()).map(Expiry::In),
        };
        expiry.ok_or_else(|| self.invalid_expiry())
    }

    /// The arguments from `index` on, without copying them.
    pub(crate) fn blobs(&self, index: usize) -> Vec<Blob> {
        self.rest(index).iter().cloned().map(Blob).collect()
    }

    /// Parses `cursor [MATCH pattern] [COUNT count]`, which follows the key.
    pub(crate) fn scan_options(&self) -> Result<ScanOptions, CommandError> {
        self.scan_options_with(None).map(|(options, _)| options)
    }

    /// Like [`Args::scan_options`], but also returns whether the option `flag` is present.
    pub(crate) fn scan_options_with(&self, flag: Option<&str>) -> Result<(ScanOptions, bool), CommandError> {
        let cursor = std::str::from_utf8(self.get(2)).ok().and_then(|text| text.parse().ok());
        let cursor = cursor.ok_or(CommandError::new("ERR invalid cursor"))?;
        let mut options = ScanOptions { cursor, pattern: None, count: 10 };
        let mut has_flag = false;
        let mut index = 3;
        while index < self.len() {
            let has_operand = index + 1 < self.len();
            match &self.option(index)[..] {
                option if Some(option) == flag => {
                    has_flag = true;
                    index += 1;
                    continue;
                }
                "NOVALUES" => return Err(CommandError::new("ERR NOVALUES option can only be used in HSCAN")),
                "MATCH" if has_operand => options.pattern = Some(self.blob(index + 1)),
                "COUNT" if has_operand => match self.integer(index + 1)? {
                    count @ 1.. => options.count = count.unsigned_abs(),
                    _ => return Err(SYNTAX),
                },
                _ => return Err(SYNTAX),
            }
            index += 2;
        }
        Ok((options, has_flag))
    }

    /// Parses the `[count [option]]` arguments that follow the key, where `with` is the name of the option, such as
    /// `WITHVALUES`. Returns the count and whether the option is present.
    pub(crate) fn random_count(&self, with: &str) -> Result<Option<(i64, bool)>, CommandError> {
        if self.len() < 3 {
            return Ok(None);
        }
        let count = self.integer(2)?;
        let has_option = self.len() > 3;
        if count == i64::MIN {
            // This is Redis' message, including the missing "be".
            return Err(
                format!("ERR value is out of range, value must between -{0} and {0}", i64::MAX).into()
            );
        }
        if self.len() > 4 || (has_option && self.option(3) != with) {
            return Err(SYNTAX);
        }
        if has_option && count.abs() > i64::MAX / 2 {
            return Err(CommandError::new("ERR value is out of range"));
        }
        Ok(Some((count, has_option)))
    }

    pub(crate) fn invalid_expiry(&self) -> CommandError {
        format!("ERR invalid expire time in '{}' command", self.name()).into()
    }

    pub(crate) fn unknown_subcommand(&self) -> CommandError {
        format!("ERR unknown subcommand '{}'. Try {} HELP.", excerpt(self.get(1)), self.option(0)).into()
    }

    /// Rejects a request with too many arguments. Used by commands whose reply size or running time grows with the
    /// number of arguments.
    pub(crate) fn check_count(&self) -> Result<(), CommandError> {
        const MAX_ARGUMENTS: usize = 1024;
        if self.len() - 1 > MAX_ARGUMENTS {
            return Err(CommandError::limit(format_args!(
                "the command takes at most {MAX_ARGUMENTS} arguments"
            )));
        }
        Ok(())
    }
}

/// The arguments of `LMPOP`, `ZMPOP` and their blocking forms.
pub(super) struct MultiPop<E> {
    pub keys: Vec<Key>,
    pub end: E,
    pub count: u64,
    pub timeout_ms: Option<u64>,
}

impl<E> MultiPop<E> {
    /// Parses `[timeout] numkeys key [key ...] end [COUNT count]`.
    pub(super) fn parse(
        args: &Args<'_>,
        blocks: bool,
        parse_end: fn(&Args<'_>, usize) -> Result<E, CommandError>,
    ) -> Result<MultiPop<E>, CommandError> {
        let first_key = 2 + usize::from(blocks);
        let key_count = args.at_least(first_key - 1, 1, "ERR numkeys should be greater than 0")?;
        let end_index = first_key + key_count.min(args.len() as u64) as usize;
        let end = parse_end(args, end_index)?;
        let mut count = 1;
        let mut next = end_index + 1;
        if args.option(next) == "COUNT" && next + 1 < args.len() {
            count = args.at_least(next + 1, 1, "ERR count should be greater than 0")?;
            next += 2;
        }
        if next < args.len() {
            return Err(SYNTAX);
        }
        let timeout_ms = blocks.then(|| args.timeout_ms(1)).transpose()?;
        Ok(MultiPop { keys: args.keys(first_key..end_index)?, end, count, timeout_ms })
    }
}

/// Parses the optional count of `LPOP`, `ZPOPMIN` and the like.
pub(super) fn pop_count(args: &Args<'_>) -> Result<Option<u64>, CommandError> {
    (args.len() > 2).then(|| args.at_least(2, 0, "ERR value is out of range, must be positive")).transpose()
}
