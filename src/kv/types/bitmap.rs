//! Commands on the bits of a string. Bit 0 is the most significant bit of the first byte.

use super::args::{Args, SYNTAX};
use super::spec::{CommandSpec, KeySpec, ONE_KEY, ParseResult, spec};
use crate::kv::model::entry::Change;
use crate::kv::model::number::parse_integer;
use crate::kv::model::{CommandError, Failure, Key, Keys, NotifyFlags, Reply};
use crate::kv::txn::Txn;
use crate::kv::txn::strings::blocks::{BLOCK_SIZE, Editor, Reader, count_ones};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};

pub(super) const COMMANDS: &[CommandSpec] = &[
    spec("bitcount", -2, "readonly", ONE_KEY, parse_count),
    spec("bitfield", -2, "write denyoom", ONE_KEY, |args| parse_fields(args, true)),
    spec("bitfield_ro", -2, "readonly fast", ONE_KEY, |args| parse_fields(args, false)),
    spec(
        "bitop",
        -4,
        "write denyoom",
        KeySpec::new(2, -1, 1).with_first("OW update", "RO access"),
        parse_combine,
    ),
    spec("bitpos", -3, "readonly", ONE_KEY, parse_position),
    spec("getbit", 3, "readonly fast", ONE_KEY, parse_bit),
    spec("setbit", 4, "write denyoom", ONE_KEY, parse_bit),
];

/// A command on the bits of a string.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum BitmapCommand {
    /// `GETBIT` and `SETBIT`. Replies with an integer.
    Bit(Key, FieldOperation),
    /// `BITFIELD` and `BITFIELD_RO`. Replies with an array of integers, with nil for each failed operation.
    Fields(Key, Vec<FieldOperation>),
    /// `BITCOUNT`. Replies with an integer.
    Count(Key, BitRange),
    /// `BITPOS`, with the bit to find. Replies with its position or -1.
    Position(Key, bool, BitRange),
    /// `BITOP`. Replies with the length of the result.
    Combine {
        operator: BitOperator,
        /// The key to store the result in.
        destination: Key,
        /// The operands.
        sources: Vec<Key>,
    },
}

/// A range of a string. Negative positions count from the end.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BitRange {
    /// The first position.
    pub start: i64,
    /// The last position.
    pub end: Option<i64>,
    /// Whether the positions are bits rather than bytes.
    pub in_bits: bool,
}

/// An operator of `BITOP`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BitOperator {
    /// `AND`
    And,
    /// `OR`
    Or,
    /// `XOR`
    Xor,
    /// `NOT`, which has one operand.
    Not,
    /// `DIFF`: the bits that only the first operand has.
    OnlyFirst,
    /// `DIFF1`: the bits that only the other operands have.
    OnlyOthers,
    /// `ANDOR`: the bits that the first operand shares with any other.
    FirstAndOthers,
    /// `ONE`: the bits that exactly one operand has.
    ExactlyOne,
}

/// An access to an integer within a string.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FieldOperation {
    /// The position of the most significant bit.
    pub offset: u32,
    /// The number of bits: 1 to 64 if signed, and 1 to 63 otherwise.
    pub width: u8,
    /// Whether the integer is in two's complement.
    pub signed: bool,
    /// The operation to perform.
    pub action: FieldAction,
}

/// An operation on an integer within a string.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FieldAction {
    /// Replies with the value.
    Get,
    /// Stores a value and replies with the previous one.
    Set(i64, Overflow),
    /// Adds to the value and replies with the sum.
    Increment(i64, Overflow),
}

/// How to store a value that does not fit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Overflow {
    /// Keeps the low bits.
    Wrap,
    /// Stores the nearest value that fits.
    Saturate,
    /// Stores nothing and replies nil.
    Fail,
}

impl BitmapCommand {
    pub(crate) fn keys(&self) -> Keys<'_> {
        match self {
            Self::Bit(key, _) | Self::Fields(key, _) | Self::Count(key, _) | Self::Position(key, ..) => {
                [key].into()
            }
            Self::Combine { destination, sources, .. } => [destination].into_iter().chain(sources).collect(),
        }
    }

    pub(crate) fn is_read(&self) -> bool {
        match self {
            Self::Bit(_, operation) => operation.is_read(),
            Self::Fields(_, operations) => operations.iter().all(FieldOperation::is_read),
            Self::Count(..) | Self::Position(..) => true,
            Self::Combine { .. } => false,
        }
    }

    pub(crate) fn execute(&self, txn: &mut Txn<'_>) -> Result<Reply, Failure> {
        match self {
            Self::Bit(key, operation) => {
                Ok(access_fields(txn, key, &[*operation])?.pop().unwrap_or(Reply::Nil))
            }
            Self::Fields(key, operations) => access_fields(txn, key, operations).map(Reply::Array),
            Self::Count(key, range) => count(txn, key, range).map(|count| Reply::Integer(count as i64)),
            Self::Position(key, bit, range) => position(txn, key, *bit, range)
                .map(|found| Reply::Integer(found.map_or(-1, |bit| bit as i64))),
            Self::Combine { operator, destination, sources } => combine(txn, *operator, destination, sources),
        }
    }
}

/// Parses an offset given in units of `unit` bits, and returns it in bits. A string has at most 2^32 bits.
fn parse_offset(text: &[u8], unit: u8) -> Result<u32, CommandError> {
    let offset = parse_integer(text).and_then(|index| u32::try_from(index).ok()?.checked_mul(unit.into()));
    offset.ok_or(CommandError::new("ERR bit offset is not an integer or out of range"))
}

/// `GETBIT key offset` and `SETBIT key offset value`
fn parse_bit(args: &Args<'_>) -> ParseResult {
    let offset = parse_offset(args.get(2), 1)?;
    let action = if args.len() == 3 {
        FieldAction::Get
    } else if let Ok(value @ 0..=1) = args.integer(3) {
        FieldAction::Set(value, Overflow::Wrap)
    } else {
        return Err(CommandError::new("ERR bit is not an integer or out of range"));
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
fn parse_count(args: &Args<'_>) -> ParseResult {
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
fn parse_position(args: &Args<'_>) -> ParseResult {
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
fn parse_combine(args: &Args<'_>) -> ParseResult {
    let operator = match &args.option(1)[..] {
        "AND" => BitOperator::And,
        "OR" => BitOperator::Or,
        "XOR" => BitOperator::Xor,
        name @ ("DIFF" | "DIFF1" | "ANDOR") if args.len() == 4 => {
            return Err(format!("ERR BITOP {name} must be called with at least two source keys.").into());
        }
        "DIFF" => BitOperator::OnlyFirst,
        "DIFF1" => BitOperator::OnlyOthers,
        "ANDOR" => BitOperator::FirstAndOthers,
        "ONE" => BitOperator::ExactlyOne,
        "NOT" if args.len() == 4 => BitOperator::Not,
        "NOT" => return Err(CommandError::new("ERR BITOP NOT must be called with a single source key.")),
        _ => return Err(SYNTAX),
    };
    Ok(BitmapCommand::Combine { operator, destination: args.key(2)?, sources: args.keys(3..args.len())? }
        .into())
}

/// `BITFIELD key [GET type offset | SET type offset value | INCRBY type offset amount | OVERFLOW mode] ...`
fn parse_fields(args: &Args<'_>, may_write: bool) -> ParseResult {
    let mut operations = Vec::new();
    let mut overflow = Overflow::Wrap;
    let mut index = 2;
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
            overflow = parse_overflow_mode(&args.option(index + 1))?;
        } else {
            let field = parse_field(args.get(index + 1), args.get(index + 2))?;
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

fn parse_overflow_mode(option: &str) -> Result<Overflow, CommandError> {
    match option {
        "WRAP" => Ok(Overflow::Wrap),
        "SAT" => Ok(Overflow::Saturate),
        "FAIL" => Ok(Overflow::Fail),
        _ => Err(CommandError::new("ERR Invalid OVERFLOW type specified")),
    }
}

/// Parses a type such as `u8` and a position such as `16` or `#2`.
fn parse_field(encoding: &[u8], position: &[u8]) -> Result<FieldOperation, CommandError> {
    const INVALID_TYPE: CommandError = CommandError::new(
        "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.",
    );
    let (signed, width) = match encoding.split_first().map(|(sign, width)| (sign, parse_integer(width))) {
        Some((b'i', Some(width @ 1..=64))) => (true, width as u8),
        Some((b'u', Some(width @ 1..=63))) => (false, width as u8),
        _ => return Err(INVALID_TYPE),
    };
    let offset = position
        .strip_prefix(b"#")
        .map_or_else(|| parse_offset(position, 1), |index| parse_offset(index, width))?;
    Ok(FieldOperation { offset, width, signed, action: FieldAction::Get })
}

/// The bytes that hold a field, followed by zeros.
type Window = [u8; 16];

impl FieldOperation {
    /// Whether the operation never writes.
    pub fn is_read(&self) -> bool {
        self.action == FieldAction::Get
    }

    fn first_byte(&self) -> u64 {
        u64::from(self.offset / 8)
    }

    fn byte_count(&self) -> usize {
        (self.offset as usize % 8 + usize::from(self.width)).div_ceil(8)
    }

    /// Applies the operation to `window`, which starts at [`FieldOperation::first_byte`], and returns the reply.
    fn apply(&self, window: &mut Window) -> Reply {
        let shift = 128 - self.offset % 8 - u32::from(self.width);
        let modulus = 1_i128 << self.width;
        let min = if self.signed { -modulus / 2 } else { 0 };
        let wrap = |value: i128| ((value - min) & (modulus - 1)) + min;
        let bits = u128::from_be_bytes(*window);
        let old = wrap((bits >> shift) as u64 as i128);
        let (wanted, overflow) = match self.action {
            FieldAction::Get => return Reply::Integer(old as i64),
            FieldAction::Set(value, overflow) if self.signed => (value.into(), overflow),
            // Redis reinterprets a negative value as a large unsigned one.
            FieldAction::Set(value, overflow) => ((value as u64).into(), overflow),
            FieldAction::Increment(by, overflow) => (old + i128::from(by), overflow),
        };
        let new = match overflow {
            Overflow::Saturate => wanted.clamp(min, min + modulus - 1),
            Overflow::Fail if wrap(wanted) != wanted => return Reply::Nil,
            Overflow::Wrap | Overflow::Fail => wrap(wanted),
        };
        *window = (bits ^ ((((old ^ new) & (modulus - 1)) as u128) << shift)).to_be_bytes();
        Reply::Integer(if let FieldAction::Set(..) = self.action { old } else { new } as i64)
    }
}

fn access_fields(txn: &mut Txn<'_>, key: &Key, operations: &[FieldOperation]) -> Result<Vec<Reply>, Failure> {
    let entry = txn.lookup_string(key)?;
    txn.charge_rows(operations.len() as u64)?;
    txn.charge_reply((operations.len() * size_of::<Reply>()) as u64)?;
    let writes = operations.iter().filter(|operation| !operation.is_read());
    let Some(min_len) = writes.map(|write| write.first_byte() + write.byte_count() as u64).max() else {
        let reader = Reader::open(txn, &entry)?;
        let get = |operation: &FieldOperation| {
            let mut window = Window::default();
            reader.read(txn, operation.first_byte(), &mut window[..operation.byte_count()])?;
            Ok(operation.apply(&mut window))
        };
        return operations.iter().map(get).collect();
    };
    let mut editor = Editor::open(txn, entry, min_len)?;
    let mut replies = Vec::new();
    for operation in operations {
        let mut window = Window::default();
        editor.read(txn, operation.first_byte(), &mut window[..operation.byte_count()])?;
        let before = window;
        replies.push(operation.apply(&mut window));
        if window != before {
            editor.write(txn, operation.first_byte(), &window[..operation.byte_count()])?;
        }
    }
    if editor.is_changed() {
        editor.save(txn)?;
        txn.notify(NotifyFlags::STRING, "setbit", key)?;
    }
    Ok(replies)
}

impl BitRange {
    /// Returns the positions of the selected bits in a string of `length` bytes.
    fn resolve(&self, length: u64) -> Range<u64> {
        let (count, scale) = if self.in_bits { (length * 8, 1) } else { (length, 8) };
        let absolute = |at: i64| u64::try_from(at).unwrap_or_else(|_| count.saturating_add_signed(at));
        let start = absolute(self.start);
        let end = count.min(absolute(self.end.unwrap_or(-1)) + 1);
        if start < end { start * scale..end * scale } else { 0..0 }
    }
}

/// Like [`Reader::scan`], but trims each block to the bytes that contain `bits`.
fn scan_bits(
    txn: &Txn<'_>,
    reader: &Reader<'_>,
    bits: &Range<u64>,
    mut visit: impl FnMut(u64, &[u8]) -> ControlFlow<()>,
) -> Result<(), Failure> {
    let bytes = bits.start / 8..bits.end.div_ceil(8);
    reader.scan(txn, bytes.clone(), |offset, block| {
        let within = |at: u64| at.saturating_sub(offset).min(block.len() as u64) as usize;
        visit(offset.max(bytes.start), &block[within(bytes.start)..within(bytes.end)])
    })
}

/// Returns a mask that selects the bits of the byte at `offset` that lie within `bits`.
fn mask(offset: u64, bits: &Range<u64>) -> u8 {
    let from = |bit: u64| (0xff_u16 >> bit.saturating_sub(offset * 8).min(8)) as u8;
    from(bits.start) & !from(bits.end)
}

fn count(txn: &mut Txn<'_>, key: &Key, range: &BitRange) -> Result<u64, Failure> {
    let entry = txn.lookup_string(key)?;
    if !entry.exists() || range.start < 0 && range.end.is_some_and(|end| end < range.start) {
        return Ok(0);
    }
    let reader = Reader::open(txn, &entry)?;
    let bits = range.resolve(entry.size());
    if let Some(ones) = reader.ones()
        && bits == (0..entry.size() * 8)
    {
        return Ok(ones);
    }
    let mut ones = 0;
    scan_bits(txn, &reader, &bits, |offset, slice| {
        let masked = |index: usize| slice[index] & mask(offset + index as u64, &bits);
        ones += match slice.len() {
            0 => 0,
            1 => count_ones(&[masked(0)]),
            length => count_ones(&[masked(0), masked(length - 1)]) + count_ones(&slice[1..length - 1]),
        };
        ControlFlow::Continue(())
    })?;
    Ok(ones)
}

fn position(txn: &mut Txn<'_>, key: &Key, bit: bool, range: &BitRange) -> Result<Option<u64>, Failure> {
    let entry = txn.lookup_string(key)?;
    if !entry.exists() {
        return Ok((!bit).then_some(0));
    }
    let reader = Reader::open(txn, &entry)?;
    let bits = range.resolve(entry.size());
    let other = if bit { 0 } else { 0xff };
    // `next` is the first bit that has not been examined. Bits that the scan skips are zeros.
    let mut found = None;
    let mut next = bits.start;
    scan_bits(txn, &reader, &bits, |offset, slice| {
        if !bit && offset * 8 > next {
            return ControlFlow::Break(());
        }
        found = (offset..).zip(slice).filter(|(_, byte)| **byte != other).find_map(|(offset, byte)| {
            let matches = (byte ^ other) & mask(offset, &bits);
            (matches != 0).then(|| offset * 8 + u64::from(matches.leading_zeros()))
        });
        next = next.max((offset + slice.len() as u64) * 8);
        if found.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })?;
    // If the range has no end, the string is treated as if it were padded with zeros.
    let has_zero = next < bits.end || (range.end.is_none() && !bits.is_empty());
    Ok(found.or((!bit && has_zero).then_some(next)))
}

/// Executes `BITOP`. Only the stored blocks of the operands are read, so sparse bitmaps are cheap regardless of
/// their length.
fn combine(
    txn: &mut Txn<'_>,
    operator: BitOperator,
    destination: &Key,
    sources: &[Key],
) -> Result<Reply, Failure> {
    let mut result = BTreeMap::<u64, Vec<u8>>::new();
    // Some operators also keep the bits of the first operand, or those that any operand has had.
    let mut remembered = BTreeMap::<u64, Vec<u8>>::new();
    let mut length = 0;
    for (index, key) in sources.iter().enumerate() {
        let entry = txn.lookup_string(key)?;
        let reader = Reader::open(txn, &entry)?;
        length = length.max(reader.len());
        if operator == BitOperator::Not {
            txn.check_work(length)?;
            let ones = |offset: u64| (offset, vec![0xff; BLOCK_SIZE.min(length - offset) as usize]);
            result = (0..length).step_by(BLOCK_SIZE as usize).map(ones).collect();
        }
        let mut previous = (operator == BitOperator::And && index > 0).then(|| std::mem::take(&mut result));
        reader.scan(txn, 0..reader.len(), |offset, block| {
            if let Some(previous) = &mut previous {
                let intersect =
                    |old: Vec<u8>| (offset, old.iter().zip(block).map(|(old, new)| old & new).collect());
                result.extend(previous.remove(&offset).map(intersect));
                return ControlFlow::Continue(());
            }
            let target = result.entry(offset).or_default();
            target.resize(target.len().max(block.len()), 0);
            let pairs = target.iter_mut().zip(block);
            match operator {
                BitOperator::And | BitOperator::Or => pairs.for_each(|(target, byte)| *target |= byte),
                BitOperator::Xor | BitOperator::Not => pairs.for_each(|(target, byte)| *target ^= byte),
                BitOperator::OnlyFirst if index == 0 => pairs.for_each(|(target, byte)| *target = *byte),
                BitOperator::OnlyFirst => pairs.for_each(|(target, byte)| *target &= !byte),
                BitOperator::OnlyOthers | BitOperator::FirstAndOthers | BitOperator::ExactlyOne => {
                    let masks = remembered.entry(offset).or_default();
                    masks.resize(masks.len().max(block.len()), 0);
                    for ((target, byte), mask) in pairs.zip(masks) {
                        if operator == BitOperator::ExactlyOne {
                            *target = (*target & !byte) | (byte & !*mask);
                            *mask |= byte;
                        } else if index == 0 {
                            *mask = *byte;
                        } else if operator == BitOperator::OnlyOthers {
                            *target |= byte & !*mask;
                        } else {
                            *target |= byte & *mask;
                        }
                    }
                }
            }
            ControlFlow::Continue(())
        })?;
        txn.check_work(result.values().chain(remembered.values()).map(|block| block.len() as u64).sum())?;
    }
    let entry = txn.lookup(destination)?;
    if length == 0 {
        return txn.delete(&entry, Change::Delete).map(|_| Reply::Integer(0));
    }
    result.retain(|_, block| block.iter().any(|byte| *byte != 0));
    let mut editor = Editor::replacing(txn, entry, length)?;
    result.iter().try_for_each(|(offset, block)| editor.write(txn, *offset, block))?;
    editor.save(txn)?;
    txn.notify(NotifyFlags::STRING, "set", destination).map(|()| Reply::Integer(length as i64))
}
