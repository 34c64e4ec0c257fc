//! Commands on streams.

use super::args::EARLIEST_NOW_MS;
use super::{Args, NO_KEYS, ONE_KEY, ParseResult, Spec, data, excerpt};
use crate::kv::types::stream::{
    AutoClaim, Claim, DeliveryTime, GroupAction, NewId, PendingQuery, ReadPosition, StreamId, StreamInfo,
    StreamRead, Threshold, Trim,
};
use crate::kv::{CommandError, StreamCommand, parse_integer};
use crate::server::resp::errors::{SYNTAX, wrong_arity};

const INVALID_ID: CommandError =
    CommandError::new("ERR Invalid stream ID specified as stream command argument");

pub(super) const COMMANDS: &[Spec] = &[
    data("xack", -4, "write fast", ONE_KEY, |args| {
        Ok(StreamCommand::Acknowledge(args.key(1)?, args.blob(2), ids(args, 3)).into())
    }),
    data("xadd", -5, "write denyoom fast", ONE_KEY, add),
    data("xautoclaim", -6, "write fast", ONE_KEY, auto_claim),
    data("xclaim", -6, "write fast", ONE_KEY, |args| {
        Ok(StreamCommand::Claim(args.key(1)?, args.blob(2), claim(args)).into())
    }),
    data("xdel", -3, "write fast", ONE_KEY, |args| {
        Ok(StreamCommand::Delete(args.key(1)?, ids(args, 2)).into())
    }),
    data("xgroup", -2, "write", (2, 2, 1), group),
    data("xinfo", -2, "readonly", (2, 2, 1), info),
    data("xlen", 2, "readonly fast", ONE_KEY, |args| Ok(StreamCommand::Length(args.key(1)?).into())),
    data("xpending", -3, "readonly", ONE_KEY, pending),
    data("xrange", -4, "readonly", ONE_KEY, |args| range(args, false)),
    data("xread", -4, "readonly blocking movablekeys", NO_KEYS, |args| read(args, false)),
    data("xreadgroup", -7, "write blocking movablekeys", NO_KEYS, |args| read(args, true)),
    data("xrevrange", -4, "readonly", ONE_KEY, |args| range(args, true)),
    data("xsetid", -3, "write denyoom fast", ONE_KEY, set_id),
    data("xtrim", -4, "write", ONE_KEY, trim),
];

fn fail<T>(text: &'static str) -> Result<T, CommandError> {
    Err(CommandError::new(text))
}

fn id_part(text: &[u8]) -> Result<u64, CommandError> {
    str::from_utf8(text.trim_ascii_start()).ok().and_then(|text| text.parse().ok()).ok_or(INVALID_ID)
}

/// Parses `<ms>[-<sequence>]`.
fn id_with_default(text: &[u8], default_sequence: u64) -> Result<StreamId, CommandError> {
    const MAX_LEN: usize = 127;
    if text.len() > MAX_LEN {
        return Err(INVALID_ID);
    }
    let mut parts = text.splitn(2, |byte| *byte == b'-').map(id_part);
    Ok(StreamId {
        ms: parts.next().ok_or(INVALID_ID)??,
        sequence: parts.next().unwrap_or(Ok(default_sequence))?,
    })
}

fn id(text: &[u8]) -> Result<StreamId, CommandError> {
    id_with_default(text, 0)
}

fn ids(args: &Args<'_>, first: usize) -> Result<Vec<StreamId>, CommandError> {
    args.rest(first).iter().map(|text| id(text)).collect()
}

/// Parses an ID, `-` or `+`.
fn bound(text: &[u8], default_sequence: u64) -> Result<StreamId, CommandError> {
    match text {
        b"-" => Ok(StreamId::MIN),
        b"+" => Ok(StreamId::MAX),
        _ => id_with_default(text, default_sequence),
    }
}

fn interval_start(text: &[u8]) -> Result<StreamId, CommandError> {
    let Some(text) = text.strip_prefix(b"(") else { return bound(text, 0) };
    id(text)?.next().ok_or(CommandError::new("ERR invalid start ID for the interval"))
}

fn interval_end(text: &[u8]) -> Result<StreamId, CommandError> {
    let Some(text) = text.strip_prefix(b"(") else { return bound(text, u64::MAX) };
    id_with_default(text, u64::MAX)?
        .previous()
        .ok_or(CommandError::new("ERR invalid end ID for the interval"))
}

/// Parses an integer, clamping negative values to 0.
fn clamped(args: &Args<'_>, index: usize) -> Result<u64, CommandError> {
    Ok(args.integer(index)?.max(0) as u64)
}

fn non_negative(args: &Args<'_>, index: usize, error: &'static str) -> Result<u64, CommandError> {
    u64::try_from(args.integer(index)?).or(fail(error))
}

/// The number of entries that approximate trimming removes at most, unless there is a `LIMIT`.
const DEFAULT_TRIM_LIMIT: u64 = 10_000;

fn zero_is_unlimited(count: u64) -> u64 {
    if count == 0 { u64::MAX } else { count }
}

/// The options of `XADD` and `XTRIM`.
#[derive(Default)]
struct TrimOptions {
    threshold: Option<Threshold>,
    approximate: bool,
    limit: Option<u64>,
    no_create: bool,
}

impl TrimOptions {
    /// Parses the options, and returns them with the index of the first non-option argument.
    fn parse(args: &Args<'_>, is_add: bool) -> Result<(TrimOptions, usize), CommandError> {
        let (mut options, mut index) = (TrimOptions::default(), 2);
        while index < args.len() {
            let remaining = args.len() - index - 1;
            match &args.option(index)[..] {
                strategy @ ("MAXLEN" | "MINID") if remaining > 0 => {
                    if options.threshold.is_some() {
                        return fail(
                            "ERR syntax error, MAXLEN and MINID options at the same time are not compatible",
                        );
                    }
                    index += 1;
                    if remaining > 1 && matches!(args.get(index), b"~" | b"=") {
                        options.approximate = args.get(index) == b"~";
                        index += 1;
                    }
                    options.threshold = Some(match strategy {
                        "MINID" => Threshold::MinId(id(args.get(index))?),
                        _ => Threshold::MaxLength(non_negative(
                            args,
                            index,
                            "ERR The MAXLEN argument must be >= 0.",
                        )?),
                    });
                }
                "LIMIT" if remaining > 0 => {
                    index += 1;
                    options.limit = Some(non_negative(args, index, "ERR The LIMIT argument must be >= 0.")?);
                }
                "NOMKSTREAM" if is_add => options.no_create = true,
                _ if is_add => break,
                _ => return Err(SYNTAX),
            }
            index += 1;
        }
        // Redis replaces `~` with the exact result, but leaves the limit in place.
        if args.is_replicated {
            options.limit = None;
        }
        Ok((options, index))
    }

    fn trim(&self) -> Result<Option<Trim>, CommandError> {
        match (self.threshold, self.limit) {
            (None, Some(1..)) => {
                fail("ERR syntax error, LIMIT cannot be used without specifying a trimming strategy")
            }
            (_, Some(_)) if !self.approximate => {
                fail("ERR syntax error, LIMIT cannot be used without the special ~ option")
            }
            (threshold, limit) => {
                let limit = self.approximate.then(|| zero_is_unlimited(limit.unwrap_or(DEFAULT_TRIM_LIMIT)));
                Ok(threshold.map(|threshold| Trim { threshold, limit }))
            }
        }
    }
}

/// `XADD key [NOMKSTREAM] [MAXLEN | MINID [= | ~] threshold [LIMIT count]] * | id field value [field value ...]`
fn add(args: &Args<'_>) -> ParseResult {
    let (options, index) = TrimOptions::parse(args, true)?;
    let id = match args.get(index) {
        text if text == b"*" || index == args.len() => NewId::Automatic,
        [ms @ .., b'-', b'*'] => NewId::NextIn(id_part(ms)?),
        text => NewId::Exact(id(text)?),
    };
    let trim = options.trim()?;
    let fields: Vec<_> = (index + 1..args.len()).map(|index| args.blob(index)).collect();
    if fields.is_empty() || !fields.len().is_multiple_of(2) {
        return Err(wrong_arity("xadd"));
    }
    if id == NewId::Exact(StreamId::MIN) {
        return fail("ERR The ID specified in XADD must be greater than 0-0");
    }
    Ok(StreamCommand::Add { key: args.key(1)?, id, fields, create: !options.no_create, trim }.into())
}

/// `XTRIM key MAXLEN | MINID [= | ~] threshold [LIMIT count]`
fn trim(args: &Args<'_>) -> ParseResult {
    const NO_STRATEGY: CommandError =
        CommandError::new("ERR syntax error, XTRIM must be called with a trimming strategy");
    let (options, _) = TrimOptions::parse(args, false)?;
    if options.threshold.is_none() && options.limit == Some(0) {
        return Err(NO_STRATEGY);
    }
    Ok(StreamCommand::Trim(args.key(1)?, options.trim()?.ok_or(NO_STRATEGY)?).into())
}

/// `XRANGE key start end [COUNT count]` and `XREVRANGE key end start [COUNT count]`
fn range(args: &Args<'_>, reverse: bool) -> ParseResult {
    let (start, end) = if reverse { (3, 2) } else { (2, 3) };
    let (ids, mut count) = (interval_start(args.get(start))?..=interval_end(args.get(end))?, u64::MAX);
    for index in (4..args.len()).step_by(2) {
        if args.option(index) != "COUNT" || index + 1 == args.len() {
            return Err(SYNTAX);
        }
        count = clamped(args, index + 1)?;
    }
    Ok(StreamCommand::Range { key: args.key(1)?, ids, reverse, count }.into())
}

/// `XSETID key last-id [ENTRIESADDED count] [MAXDELETEDID id]`
fn set_id(args: &Args<'_>) -> ParseResult {
    let (last_id, mut entries_added, mut max_deleted) = (id(args.get(2))?, None, StreamId::MIN);
    for index in (4..=args.len()).step_by(2) {
        match &args.option(index - 1)[..] {
            _ if index == args.len() => return Err(SYNTAX),
            "ENTRIESADDED" => {
                entries_added = Some(non_negative(args, index, "ERR entries_added must be positive")?)
            }
            "MAXDELETEDID" => max_deleted = id(args.get(index))?,
            _ => return Err(SYNTAX),
        }
        if last_id < max_deleted {
            return fail("ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id");
        }
    }
    Ok(StreamCommand::SetId { key: args.key(1)?, last_id, entries_added, max_deleted }.into())
}

/// `XREAD [COUNT count] [BLOCK milliseconds] STREAMS key [key ...] id [id ...]`. `XREADGROUP` also takes
/// `GROUP group consumer` and `NOACK`.
fn read(args: &Args<'_>, in_group: bool) -> ParseResult {
    let (mut count, mut consumer, mut auto_acknowledge, mut block_ms) = (u64::MAX, None, false, None);
    let mut index = 1;
    let stream_count = loop {
        let remaining = args.len().saturating_sub(index + 1);
        index += match (&args.option(index)[..], remaining) {
            ("BLOCK", 1..) => {
                block_ms = Some(block_timeout(args.get(index + 1))?);
                2
            }
            ("COUNT", 1..) => {
                count = zero_is_unlimited(clamped(args, index + 1)?);
                2
            }
            ("STREAMS", 1..) if remaining.is_multiple_of(2) => break remaining / 2,
            ("STREAMS", 1..) => {
                let expected = if in_group { "ID or '>'" } else { "ID, '+', or '$'" };
                let name = args.name();
                return Err(format!(
                    "ERR Unbalanced '{name}' list of streams: for each stream key an {expected} must be specified."
                )
                .into());
            }
            (option @ "GROUP", 2..) | (option @ "NOACK", _) if !in_group => {
                let text = format!(
                    "ERR The {option} option is only supported by XREADGROUP. You called XREAD instead."
                );
                return Err(text.into());
            }
            ("GROUP", 2..) => {
                consumer = Some((args.blob(index + 1), args.blob(index + 2)));
                3
            }
            ("NOACK", _) => {
                auto_acknowledge = true;
                1
            }
            _ => return Err(SYNTAX),
        };
    };
    if in_group && consumer.is_none() {
        return fail("ERR Missing GROUP option for XREADGROUP");
    }
    let streams = (index + 1..=index + stream_count)
        .map(|index| Ok((args.key(index)?, read_position(args.get(index + stream_count), in_group))))
        .collect::<Result<_, CommandError>>()?;
    let read = StreamRead { streams, count, consumer, auto_acknowledge, block_ms, waiting: false };
    Ok(StreamCommand::Read(Box::new(read)).into())
}

fn block_timeout(text: &[u8]) -> Result<u64, CommandError> {
    match parse_integer(text) {
        None => fail("ERR timeout is not an integer or out of range"),
        Some(..0) => fail("ERR timeout is negative"),
        Some(timeout) if timeout.checked_add(EARLIEST_NOW_MS).is_none() => {
            fail("ERR timeout is out of range")
        }
        Some(timeout) => Ok(timeout as u64),
    }
}

fn read_position(text: &[u8], in_group: bool) -> Result<ReadPosition, CommandError> {
    match (text, in_group) {
        (b"$", false) | (b">", true) => Ok(ReadPosition::New),
        (b"+", false) => Ok(ReadPosition::Last),
        (b"$" | b"+", true) => Err(format!(
            "ERR The {0} ID is meaningless in the context of XREADGROUP: you want to read the history of this \
             consumer by specifying a proper ID, or use the > ID to get new messages. The {0} ID would just \
             return an empty result set.",
            excerpt(text)
        )
        .into()),
        (b">", false) => fail(
            "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.",
        ),
        _ => id(text).map(ReadPosition::After),
    }
}

fn subcommand_arity(args: &Args<'_>) -> CommandError {
    wrong_arity(&format!("{}|{}", args.name(), args.option(1).to_ascii_lowercase()))
}

fn subcommand_syntax(args: &Args<'_>) -> CommandError {
    let (command, subcommand) = (args.option(0), excerpt(args.get(1)));
    format!("ERR unknown subcommand or wrong number of arguments for '{subcommand}'. Try {command} HELP.")
        .into()
}

/// `XGROUP subcommand key group ...`
fn group(args: &Args<'_>) -> ParseResult {
    let action = match (&args.option(1)[..], args.len()) {
        ("CREATE", 5..) => group_position(args, true)?,
        ("SETID", 5..) => group_position(args, false)?,
        ("DESTROY", 4) => GroupAction::Destroy,
        ("CREATECONSUMER", 5) => GroupAction::CreateConsumer(args.blob(4)),
        ("DELCONSUMER", 5) => GroupAction::DeleteConsumer(args.blob(4)),
        ("CREATE" | "SETID" | "DESTROY" | "CREATECONSUMER" | "DELCONSUMER" | "HELP", _) => {
            return Err(subcommand_arity(args));
        }
        _ => return Err(args.unknown_subcommand()),
    };
    Ok(StreamCommand::Group(args.key(2)?, args.blob(3), action).into())
}

/// `XGROUP CREATE | SETID key group id | $ [MKSTREAM] [ENTRIESREAD count]`
fn group_position(args: &Args<'_>, create: bool) -> Result<GroupAction, CommandError> {
    let (mut create_stream, mut entries_read, mut index) = (false, None, 5);
    while index < args.len() {
        match &args.option(index)[..] {
            "MKSTREAM" if create => create_stream = true,
            "ENTRIESREAD" if index + 1 < args.len() => {
                index += 1;
                entries_read = match args.integer(index)? {
                    ..-1 => return fail("ERR value for ENTRIESREAD must be positive or -1"),
                    count => u64::try_from(count).ok(),
                };
            }
            _ => return Err(subcommand_syntax(args)),
        }
        index += 1;
    }
    let position = match args.get(4) {
        _ if args.len() > 8 => Err(subcommand_syntax(args)),
        b"$" => Ok(None),
        text if create => id(text).map(Some),
        text => bound(text, 0).map(Some),
    };
    Ok(if create {
        GroupAction::Create { position, entries_read, create_stream }
    } else {
        GroupAction::SetId { position, entries_read }
    })
}

/// `XPENDING key group [[IDLE min-idle-time] start end count [consumer]]`
fn pending(args: &Args<'_>) -> ParseResult {
    let query = match args.len() {
        3 => None,
        6..=9 => {
            let (min_idle_ms, index) = if args.option(3) == "IDLE" { (clamped(args, 4)?, 5) } else { (0, 3) };
            if args.len() < index + 3 {
                return Err(SYNTAX);
            }
            Some(Box::new(PendingQuery {
                count: clamped(args, index + 2)?,
                ids: interval_start(args.get(index))?..=interval_end(args.get(index + 1))?,
                min_idle_ms,
                consumer: (index + 3 < args.len()).then(|| args.blob(index + 3)),
            }))
        }
        _ => return Err(SYNTAX),
    };
    Ok(StreamCommand::Pending(args.key(1)?, args.blob(2), query).into())
}

/// `XCLAIM key group consumer min-idle-time id [id ...] [IDLE ms] [TIME time] [RETRYCOUNT count] [FORCE] [JUSTID]
/// [LASTID id]`
fn claim(args: &Args<'_>) -> Result<Box<Claim>, CommandError> {
    let mut claim = Box::new(Claim {
        consumer: args.blob(3),
        min_idle_ms: clamped(args, 4).or(fail("ERR Invalid min-idle-time argument for XCLAIM"))?,
        ids: args.rest(5).iter().map_while(|text| id(text).ok()).collect(),
        ..Claim::default()
    });
    let mut indexes = 5 + claim.ids.len()..args.len();
    while let Some(index) = indexes.next() {
        let option = args.option(index);
        let operand = if matches!(&option[..], "FORCE" | "JUSTID") { None } else { indexes.next() };
        let integer = |index| {
            let invalid = || CommandError::from(format!("ERR Invalid {option} option argument for XCLAIM"));
            parse_integer(args.get(index)).ok_or_else(invalid)
        };
        match (&option[..], operand) {
            ("FORCE", _) => claim.force = true,
            ("JUSTID", _) => claim.ids_only = true,
            ("IDLE", Some(operand)) => claim.time = Some(DeliveryTime::Ago(integer(operand)?)),
            ("TIME", Some(operand)) => claim.time = Some(DeliveryTime::At(integer(operand)?)),
            ("RETRYCOUNT", Some(operand)) => claim.delivery_count = u64::try_from(integer(operand)?).ok(),
            ("LASTID", Some(operand)) => claim.last_delivered = id(args.get(operand))?,
            _ => return Err(format!("ERR Unrecognized XCLAIM option '{}'", excerpt(args.get(index))).into()),
        }
    }
    Ok(claim)
}

/// `XAUTOCLAIM key group consumer min-idle-time start [COUNT count] [JUSTID]`
fn auto_claim(args: &Args<'_>) -> ParseResult {
    const MAX_COUNT: i64 = i64::MAX / 16;
    let mut claim = Box::new(AutoClaim {
        consumer: args.blob(3),
        min_idle_ms: clamped(args, 4).or(fail("ERR Invalid min-idle-time argument for XAUTOCLAIM"))?,
        start: interval_start(args.get(5))?,
        count: 100,
        ids_only: false,
    });
    let mut index = 6;
    while index < args.len() {
        match &args.option(index)[..] {
            "COUNT" if index + 1 < args.len() => {
                index += 1;
                let Ok(count @ 1..=MAX_COUNT) = args.integer(index) else {
                    return fail("ERR COUNT must be > 0");
                };
                claim.count = count as u64;
            }
            "JUSTID" => claim.ids_only = true,
            _ => return Err(SYNTAX),
        }
        index += 1;
    }
    Ok(StreamCommand::AutoClaim(args.key(1)?, args.blob(2), claim).into())
}

/// `XINFO STREAM key [FULL [COUNT count]]`, `XINFO GROUPS key` and `XINFO CONSUMERS key group`
fn info(args: &Args<'_>) -> ParseResult {
    const DEFAULT_COUNT: u64 = 10;
    let is_full = args.option(3) == "FULL";
    let info = match (&args.option(1)[..], args.len()) {
        ("STREAM", 3) => Ok(StreamInfo::Summary),
        ("STREAM", 4) if is_full => Ok(StreamInfo::Full(DEFAULT_COUNT)),
        ("STREAM", 6) if is_full && args.option(4) == "COUNT" => args
            .integer(5)
            .map(|count| StreamInfo::Full(u64::try_from(count).map_or(DEFAULT_COUNT, zero_is_unlimited))),
        ("STREAM", 4..) => Err(subcommand_syntax(args)),
        ("GROUPS", 3) => Ok(StreamInfo::Groups),
        ("CONSUMERS", 4) => Ok(StreamInfo::Consumers(args.blob(3))),
        ("STREAM" | "GROUPS" | "CONSUMERS" | "HELP", _) => return Err(subcommand_arity(args)),
        _ => return Err(args.unknown_subcommand()),
    };
    Ok(StreamCommand::Info(args.key(2)?, info).into())
}
