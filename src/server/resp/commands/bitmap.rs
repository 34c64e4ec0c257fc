//! Commands on the bits of a string.

use super::{Args, ONE_KEY, ParseResult, Spec, data};
use crate::kv::types::bitmap::{BitOperator, BitRange, FieldAction, FieldOperation, Overflow};
use crate::kv::{BitmapCommand, CommandError, parse_integer};
use crate::server::resp::errors::SYNTAX;

pub(super) const COMMANDS: &[Spec] = &[
    data("bitcount", -2, "readonly", ONE_KEY, count),
    data("bitfield", -2, "write denyoom", ONE_KEY, |args| fields(args, true)),
    data("bitfield_ro", -2, "readonly fast", ONE_KEY, |args| fields(args, false)),
    data("bitop", -4, "write denyoom", (2, -1, 1), combine),
    data("bitpos", -3, "readonly", ONE_KEY, position),
    data("getbit", 3, "readonly fast", ONE_KEY, bit),
    data("setbit", 4, "write denyoom", ONE_KEY, bit),
];

/// Parses an offset given in units of `unit` bits, and returns it in bits. A string has at most 2^32 bits.
fn offset(text: &[u8], unit: u8) -> Result<u32, CommandError> {
    let offset = parse_integer(text).and_then(|index| u32::try_from(index).ok()?.checked_mul(unit.into()));
    offset.ok_or(CommandError::new("ERR bit offset is not an integer or out of range"))
}

/// `GETBIT key offset` and `SETBIT key offset value`
fn bit(args: &Args<'_>) -> ParseResult {
    let offset = offset(args.get(2), 1)?;
    let action = match args.integer(3) {
        _ if args.len() == 3 => FieldAction::Get,
        Ok(value @ 0..=1) => FieldAction::Set(value, Overflow::Wrap),
        _ => return Err(CommandError::new("ERR bit is not an integer or out of range")),
    };
    Ok(BitmapCommand::Bit(args.key(1)?, FieldOperation { offset, width: 1, signed: false, action }).into())
}

/// Parses the optional `BYTE` or `BIT` at `index`.
fn is_in_bits(args: &Args<'_>, index: usize) -> Result<bool, CommandError> {
    match &args.option(index)[..] {
        "BIT" => Ok(true),
        unit if unit == "BYTE" || index >= args.len() => Ok(false),
        _ => Err(SYNTAX),
    }
}

/// `BITCOUNT key [start end [BYTE | BIT]]`
fn count(args: &Args<'_>) -> ParseResult {
    let range = match args.len() {
        2 => BitRange::default(),
        4 | 5 => {
            BitRange { start: args.integer(2)?, end: Some(args.integer(3)?), in_bits: is_in_bits(args, 4)? }
        }
        _ => return Err(SYNTAX),
    };
    Ok(BitmapCommand::Count(args.key(1)?, range).into())
}

/// `BITPOS key bit [start [end [BYTE | BIT]]]`
fn position(args: &Args<'_>) -> ParseResult {
    let bit @ 0..=1 = args.integer(2)? else {
        return Err(CommandError::new("ERR The bit argument must be 1 or 0."));
    };
    let range = match args.len() {
        3 => BitRange::default(),
        4 => BitRange { start: args.integer(3)?, ..BitRange::default() },
        5 | 6 => {
            BitRange { start: args.integer(3)?, in_bits: is_in_bits(args, 5)?, end: Some(args.integer(4)?) }
        }
        _ => return Err(SYNTAX),
    };
    Ok(BitmapCommand::Position(args.key(1)?, bit == 1, range).into())
}

/// `BITOP AND | OR | XOR | NOT destination key [key ...]`
fn combine(args: &Args<'_>) -> ParseResult {
    let operator = match &args.option(1)[..] {
        "AND" => BitOperator::And,
        "OR" => BitOperator::Or,
        "XOR" => BitOperator::Xor,
        "NOT" if args.len() == 4 => BitOperator::Not,
        "NOT" => return Err(CommandError::new("ERR BITOP NOT must be called with a single source key.")),
        _ => return Err(SYNTAX),
    };
    Ok(BitmapCommand::Combine { operator, destination: args.key(2)?, sources: args.keys(3..args.len())? }
        .into())
}

/// `BITFIELD key [GET type offset | SET type offset value | INCRBY type offset amount | OVERFLOW mode] ...`
fn fields(args: &Args<'_>, may_write: bool) -> ParseResult {
    let (mut operations, mut overflow, mut index) = (Vec::new(), Overflow::Wrap, 2);
    while index < args.len() {
        let subcommand = args.option(index);
        let length = match &subcommand[..] {
            "OVERFLOW" => 2,
            "GET" => 3,
            "SET" | "INCRBY" => 4,
            _ => return Err(SYNTAX),
        };
        if index + length > args.len() {
            return Err(SYNTAX);
        }
        if subcommand == "OVERFLOW" {
            overflow = overflow_mode(&args.option(index + 1))?;
        } else {
            let field = field(args.get(index + 1), args.get(index + 2))?;
            let action = match &subcommand[..] {
                "SET" => FieldAction::Set(args.integer(index + 3)?, overflow),
                "INCRBY" => FieldAction::Increment(args.integer(index + 3)?, overflow),
                _ => FieldAction::Get,
            };
            operations.push(FieldOperation { action, ..field });
        }
        index += length;
    }
    if !may_write && !operations.iter().all(FieldOperation::is_read) {
        return Err(CommandError::new("ERR BITFIELD_RO only supports the GET subcommand"));
    }
    Ok(BitmapCommand::Fields(args.key(1)?, operations).into())
}

fn overflow_mode(option: &str) -> Result<Overflow, CommandError> {
    match option {
        "WRAP" => Ok(Overflow::Wrap),
        "SAT" => Ok(Overflow::Saturate),
        "FAIL" => Ok(Overflow::Fail),
        _ => Err(CommandError::new("ERR Invalid OVERFLOW type specified")),
    }
}

/// Parses a type such as `u8` and a position such as `16` or `#2`.
fn field(encoding: &[u8], position: &[u8]) -> Result<FieldOperation, CommandError> {
    const INVALID_TYPE: CommandError = CommandError::new(
        "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.",
    );
    let (signed, width) = match encoding.split_first().map(|(sign, width)| (sign, parse_integer(width))) {
        Some((b'i', Some(width @ 1..=64))) => (true, width as u8),
        Some((b'u', Some(width @ 1..=63))) => (false, width as u8),
        _ => return Err(INVALID_TYPE),
    };
    let offset =
        position.strip_prefix(b"#").map_or_else(|| offset(position, 1), |index| offset(index, width))?;
    Ok(FieldOperation { offset, width, signed, action: FieldAction::Get })
}
