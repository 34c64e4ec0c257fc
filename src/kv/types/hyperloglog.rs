//! HyperLogLog: strings that estimate the number of distinct elements that were added to them.
//!
//! The strings have the format of Redis, which `hyperloglog.c` describes: a 16-byte header, followed by 16,384
//! registers that are either run-length encoded (*sparse*) or packed into 6 bits each (*dense*). The estimator is from
//! Otmar Ertl, "New cardinality estimation algorithms for HyperLogLog sketches", 2017.

use super::spec::{ALL_KEYS, CommandSpec, ONE_KEY, spec};
use crate::encoding::codec::Blob;
use crate::kv::model::{CommandError, Failure, Key, Keys, NotifyFlags, Reply};
use crate::kv::txn::strings::blocks::Editor;
use crate::kv::txn::{KeyEntry, Txn, store_plain};
use serde::{Deserialize, Serialize};

const INDEX_BITS: u32 = 14;
const REGISTERS: usize = 1 << INDEX_BITS;
const HEADER_LEN: usize = 16;
const DENSE_LEN: usize = HEADER_LEN + REGISTERS * 6 / 8;
/// A longer sparse string is converted, as with the default `hll-sparse-max-bytes` of Redis.
const MAX_SPARSE_LEN: usize = 3000;
const MAX_SPARSE_VALUE: u8 = 32;
/// Redis caches the estimate in the header, unless this bit of its last byte is set. `PFCOUNT` never writes here.
const STALE: u8 = 0x80;
/// Up to this many elements are added to a dense string without reading all of it.
const MAX_POINT_UPDATES: usize = 8;

const WRONG_TYPE: CommandError = CommandError::new("WRONGTYPE Key is not a valid HyperLogLog string value.");
const CORRUPT: CommandError = CommandError::new("INVALIDOBJ Corrupted HLL object detected");

pub(super) const COMMANDS: &[CommandSpec] = &[
    spec("pfadd", -2, "write denyoom fast", ONE_KEY.with("RW insert"), |args| {
        Ok(HyperLogLogCommand::Add { key: args.key(1)?, elements: args.blobs(2) }.into())
    }),
    spec("pfcount", -2, "readonly", ALL_KEYS.with("RW access"), |args| {
        Ok(HyperLogLogCommand::Count(args.keys(1..args.len())?).into())
    }),
    spec("pfmerge", -2, "write denyoom", ALL_KEYS.with_first("RW access insert", "RO access"), |args| {
        Ok(HyperLogLogCommand::Merge { destination: args.key(1)?, sources: args.keys(2..args.len())? }.into())
    }),
];

/// A command on HyperLogLogs.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum HyperLogLogCommand {
    /// `PFADD`. Replies 1 if the key has changed, and 0 otherwise.
    Add { key: Key, elements: Vec<Blob> },
    /// `PFCOUNT`. Replies with the estimate for the union of the keys.
    Count(Vec<Key>),
    /// `PFMERGE`. Adds the sources to the destination, and replies `OK`.
    Merge { destination: Key, sources: Vec<Key> },
}

impl HyperLogLogCommand {
    pub(crate) fn keys(&self) -> Keys<'_> {
        match self {
            Self::Add { key, .. } => [key].into(),
            Self::Count(keys) => keys.iter().collect(),
            Self::Merge { destination, sources } => [destination].into_iter().chain(sources).collect(),
        }
    }

    pub(crate) fn is_read(&self) -> bool {
        match self {
            Self::Count(_) => true,
            Self::Add { .. } | Self::Merge { .. } => false,
        }
    }

    pub(crate) fn execute(&self, txn: &mut Txn<'_>) -> Result<Reply, Failure> {
        let (key, reply) = match self {
            Self::Count(keys) => return count(txn, keys).map(Reply::Integer),
            Self::Add { key, elements } => {
                if add(txn, key, elements)? {
                    (key, Reply::Integer(1))
                } else {
                    return Ok(Reply::Integer(0));
                }
            }
            Self::Merge { destination, .. } => {
                let sketch = union(txn, Sketch::empty(), self.keys())?;
                let entry = txn.lookup(destination)?;
                store_plain(txn, &entry, sketch.encode().into(), entry.expires())?;
                (destination, Reply::Ok)
            }
        };
        txn.notify(NotifyFlags::STRING, "pfadd", key).map(|()| reply)
    }
}

/// Returns the registers of `string`, if it is a HyperLogLog. Different strings can have the same ones.
pub(crate) fn registers_of(string: &[u8]) -> Option<Vec<u8>> {
    let mut sketch = Sketch::empty();
    sketch.merge_string(string, string.len() as u64).ok()?;
    Some(sketch.into_registers())
}

/// A decoded HyperLogLog. A dense one never becomes sparse again.
enum Sketch {
    /// The index and the value of each register that is not zero, in order.
    Sparse(Vec<(u16, u8)>),
    Dense(Vec<u8>),
}

impl Sketch {
    fn empty() -> Sketch {
        Sketch::Sparse(Vec::new())
    }

    fn into_registers(self) -> Vec<u8> {
        match self {
            Sketch::Dense(registers) => registers,
            Sketch::Sparse(set) => {
                let mut registers = vec![0; REGISTERS];
                set.into_iter().for_each(|(index, value)| registers[usize::from(index)] = value);
                registers
            }
        }
    }

    /// Raises the registers in `set`, which is in any order. Returns whether one has changed.
    fn raise(&mut self, set: impl Iterator<Item = (u16, u8)>) -> bool {
        match self {
            Sketch::Dense(registers) => set.fold(false, |is_changed, (index, value)| {
                let register = &mut registers[usize::from(index)];
                is_changed | (std::mem::replace(register, value.max(*register)) < value)
            }),
            Sketch::Sparse(own) => {
                let sum = |set: &[(u16, u8)]| set.iter().map(|(_, value)| u32::from(*value)).sum::<u32>();
                let before = sum(own);
                own.extend(set);
                // The stable sort merges runs that are sorted already.
                own.sort_by_key(|(index, value)| (*index, std::cmp::Reverse(*value)));
                own.dedup_by_key(|(index, _)| *index);
                sum(own) > before
            }
        }
    }

    /// Raises each register to its value in the key, if that exists.
    fn merge(&mut self, txn: &Txn<'_>, entry: &KeyEntry<'_>) -> Result<(), Failure> {
        if !entry.exists() {
            return Ok(());
        }
        txn.budget.charge_work(entry.size().min(REGISTERS as u64))?;
        // No opcode takes more than two bytes for a register.
        let string = txn.read_range(entry, 0..entry.size().min((HEADER_LEN + 2 * REGISTERS + 1) as u64))?;
        Ok(self.merge_string(&string, entry.size())?)
    }

    fn merge_string(&mut self, string: &[u8], length: u64) -> Result<(), CommandError> {
        let body = if is_dense(string, length)? {
            &string[HEADER_LEN..]
        } else {
            self.raise(decode_sparse(&string[HEADER_LEN..]).ok_or(CORRUPT)?.into_iter());
            return Ok(());
        };
        let mut registers = std::mem::replace(self, Sketch::empty()).into_registers();
        let mut unpacked = vec![0; REGISTERS];
        for (four, [a, b, c]) in unpacked.as_chunks_mut().0.iter_mut().zip(body.as_chunks().0) {
            let bits = u32::from_le_bytes([*a, *b, *c, 0]);
            let spread = bits & 0x3f | bits << 2 & 0x3f00 | bits << 4 & 0x3f_0000 | bits << 6 & 0x3f00_0000;
            *four = spread.to_le_bytes();
        }
        registers.iter_mut().zip(unpacked).for_each(|(register, value)| *register = value.max(*register));
        *self = Sketch::Dense(registers);
        Ok(())
    }

    fn encode(self) -> Vec<u8> {
        if let Sketch::Sparse(set) = &self
            && let Some(string) = encode_sparse(set)
        {
            return string;
        }
        let mut string = header(true);
        string.resize(DENSE_LEN, 0);
        let registers = self.into_registers();
        for (three, four) in string[HEADER_LEN..].as_chunks_mut().0.iter_mut().zip(registers.as_chunks().0) {
            let spread = u32::from_le_bytes(*four);
            let bits = spread & 0x3f | spread >> 2 & 0xfc0 | spread >> 4 & 0x3_f000 | spread >> 6 & 0xfc_0000;
            let [a, b, c, _] = bits.to_le_bytes();
            *three = [a, b, c];
        }
        string
    }

    fn estimate(&self) -> i64 {
        const MAX_VALUE: usize = 64 - INDEX_BITS as usize + 1;
        let mut histogram = [0u32; 64];
        let count = REGISTERS as f64;
        let mut add = |value: u8| histogram[usize::from(value & 63)] += 1;
        match self {
            Sketch::Dense(registers) => registers.iter().copied().for_each(add),
            Sketch::Sparse(set) => {
                set.iter().for_each(|(_, value)| add(*value));
                histogram[0] += (REGISTERS - set.len()) as u32;
            }
        }
        let histogram = histogram.map(f64::from);
        let high = count * tau((count - histogram[MAX_VALUE]) / count);
        let middle =
            histogram[1..MAX_VALUE].iter().rev().fold(high, |sum, registers| (sum + registers) / 2.0);
        let alpha = 0.5 / std::f64::consts::LN_2;
        (alpha * count * count / (middle + count * sigma(histogram[0] / count))).round() as i64
    }
}

/// Returns the registers that are not zero.
fn decode_sparse(opcodes: &[u8]) -> Option<Vec<(u16, u8)>> {
    let mut set = Vec::with_capacity(opcodes.len() / 2);
    let mut opcodes = opcodes.iter().copied();
    let mut next = 0;
    while let Some(opcode) = opcodes.next() {
        let start = next;
        next += 1 + match opcode {
            0x00..0x40 => usize::from(opcode),
            0x40..0x80 => usize::from(opcode & 63) << 8 | usize::from(opcodes.next()?),
            0x80.. => usize::from(opcode & 3),
        };
        if next > REGISTERS {
            return None;
        }
        if opcode >= 0x80 {
            set.extend((start..next).map(|index| (index as u16, (opcode >> 2 & 31) + 1)));
        }
    }
    (next == REGISTERS).then_some(set)
}

/// Returns `None` if the registers need the dense form.
fn encode_sparse(set: &[(u16, u8)]) -> Option<Vec<u8>> {
    fn push_zeros(string: &mut Vec<u8>, count: u16) {
        match count {
            0 => {}
            1..=64 => string.push(count as u8 - 1),
            _ => string.extend((0x4000 | (count - 1)).to_be_bytes()),
        }
    }
    let mut string = header(false);
    let mut next = 0;
    for run in set.chunk_by(|left, right| (left.0 + 1, left.1) == *right).flat_map(|run| run.chunks(4)) {
        let (index, value @ ..=MAX_SPARSE_VALUE) = run[0] else { return None };
        push_zeros(&mut string, index - next);
        string.push(0x80 | (value - 1) << 2 | (run.len() - 1) as u8);
        next = index + run.len() as u16;
    }
    push_zeros(&mut string, REGISTERS as u16 - next);
    (string.len() <= MAX_SPARSE_LEN).then_some(string)
}

fn header(is_dense: bool) -> Vec<u8> {
    [&b"HYLL"[..], &[u8::from(!is_dense)], &[0; 10], &[STALE]].concat()
}

/// Checks the header at the start of a string of `length` bytes.
fn is_dense(start: &[u8], length: u64) -> Result<bool, CommandError> {
    match start.get(..HEADER_LEN).and_then(|header| header.strip_prefix(b"HYLL")) {
        Some([0, ..]) if length == DENSE_LEN as u64 => Ok(true),
        Some([1, ..]) => Ok(false),
        _ => Err(WRONG_TYPE),
    }
}

fn sigma(mut x: f64) -> f64 {
    if x == 1.0 {
        return f64::INFINITY;
    }
    let mut weight = 1.0;
    let mut sum = x;
    let mut previous = f64::NAN;
    while sum != previous {
        x *= x;
        previous = sum;
        sum += x * weight;
        weight *= 2.0;
    }
    sum
}

fn tau(mut x: f64) -> f64 {
    if x == 0.0 || x == 1.0 {
        return 0.0;
    }
    let mut weight = 0.5;
    let mut sum = 1.0 - x;
    let mut previous = f64::NAN;
    while sum != previous {
        x = x.sqrt();
        previous = sum;
        sum -= (1.0 - x).powi(2) * weight;
        weight /= 2.0;
    }
    sum / 3.0
}

/// Returns the register that `element` belongs to, and the value that it raises the register to.
fn locate(element: &[u8]) -> (usize, u8) {
    let hash = murmur2::murmur64a(element, 0xadc8_3b19);
    (hash as usize % REGISTERS, (hash >> INDEX_BITS | 1 << (64 - INDEX_BITS)).trailing_zeros() as u8 + 1)
}

fn union(txn: &mut Txn<'_>, mut sketch: Sketch, keys: Keys<'_>) -> Result<Sketch, Failure> {
    for key in keys {
        let entry = txn.lookup_string(key)?;
        sketch.merge(txn, &entry)?;
    }
    Ok(sketch)
}

fn count(txn: &mut Txn<'_>, keys: &[Key]) -> Result<i64, Failure> {
    let [key] = keys else {
        // A sparse union would be sorted again for each key.
        return Ok(union(txn, Sketch::Dense(vec![0; REGISTERS]), keys.iter().collect())?.estimate());
    };
    let entry = txn.lookup_string(key)?;
    let Some(meta) = entry.meta() else { return Ok(0) };
    txn.environment.applied.estimates.0.get_or_insert_with(&(meta.version, meta.checksum), || {
        let mut sketch = Sketch::empty();
        sketch.merge(txn, &entry).map(|()| sketch.estimate())
    })
}

fn add(txn: &mut Txn<'_>, key: &Key, elements: &[Blob]) -> Result<bool, Failure> {
    let entry = txn.lookup_string(key)?;
    txn.budget.charge_work(elements.iter().map(|element| 8 + element.len() as u64).sum())?;
    if entry.size() == DENSE_LEN as u64 && elements.len() <= MAX_POINT_UPDATES {
        let header = txn.read_range(&entry, 0..HEADER_LEN as u64)?;
        if is_dense(&header, entry.size())? {
            return add_in_place(txn, entry, &header, elements);
        }
    }
    let mut sketch = Sketch::empty();
    sketch.merge(txn, &entry)?;
    let located = elements.iter().map(|element| locate(element)).map(|(index, value)| (index as u16, value));
    let is_changed = sketch.raise(located) || !entry.exists();
    if is_changed {
        store_plain(txn, &entry, sketch.encode().into(), entry.expires())?;
    }
    Ok(is_changed)
}

/// Adds to a dense string, and logs only the blocks that change.
fn add_in_place(
    txn: &mut Txn<'_>,
    entry: KeyEntry<'_>,
    header: &[u8],
    elements: &[Blob],
) -> Result<bool, Failure> {
    // Four registers share three bytes.
    let offset_of = |index: usize| (HEADER_LEN + index / 4 * 3) as u64;
    let raise = |bytes: &[u8], index: usize, value: u8| {
        let bits = u32::from_le_bytes([bytes[0], bytes[1], bytes[2], 0]);
        let shift = 6 * (index % 4);
        (u32::from(value) > bits >> shift & 63).then(|| bits & !(63 << shift) | u32::from(value) << shift)
    };
    let mut updates = Vec::new();
    for (index, value) in elements.iter().map(|element| locate(element)) {
        let bytes = txn.read_range(&entry, offset_of(index)..offset_of(index) + 3)?;
        updates.extend(raise(&bytes, index, value).map(|_| (index, value)));
    }
    if updates.is_empty() {
        return Ok(false);
    }
    let mut editor = Editor::open(txn, entry, 0)?;
    for (index, value) in updates {
        let mut bytes = [0; 3];
        editor.read(txn, offset_of(index), &mut bytes)?;
        if let Some(bits) = raise(&bytes, index, value) {
            editor.write(txn, offset_of(index), &bits.to_le_bytes()[..3])?;
        }
    }
    if header[HEADER_LEN - 1] & STALE == 0 {
        editor.write(txn, HEADER_LEN as u64 - 1, &[header[HEADER_LEN - 1] | STALE])?;
    }
    editor.save(txn).map(|()| true)
}
