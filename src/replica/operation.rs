//! Operations on strings, as the Redis protocol means them: what is asked, and what comes of it. They are decided where
//! they are applied, in the order of the log, so that a thousand increments of one key need one sync.
//!
//! Left out: the words of the protocol (`server/redis`), and the rows that change (`keyspace/operate.rs`).

use super::blob::Blob;
use super::keyspace::PartsPin;
use crate::store::record::{ChunkLayout, Meta, Record, checksum};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

/// Maximum length of a value that `APPEND` or `SETRANGE` produces, in bytes. A lone `SET` stores longer values in chunks.
pub const LONGEST: usize = 1 << 20;
/// Maximum total size of the values in the reply to one [`Operations`], in bytes.
pub const MAX_REPLY_BYTES: usize = 64 << 20;
/// Maximum encoded size of a transaction, including its watched keys, in bytes.
pub const MAX_TRANSACTION_BYTES: usize = 8 << 20;
/// Maximum number of keys in a transaction, including its watched keys.
pub const MAX_TRANSACTION_KEYS: usize = 32 << 10;
/// Maximum bytes of stored values that a transaction may read and rewrite while its log entry is applied.
pub const MAX_TRANSACTION_WORK: u64 = 32 << 20;

/// A sequence of transactions on the keys of one group, executed in order.
///
/// The group may execute only the first few transactions to bound the work it does at once. The reply then has fewer outcomes than
/// there are operations, and the sender submits the rest again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operations {
    /// Keys with the versions they must have (`None`: absent). If one differs, nothing is executed.
    pub watched: Vec<(ByteBuf, Option<u64>)>,
    /// The operations of all transactions.
    pub list: Vec<Operation>,
    /// The number of operations in each transaction. Adds up to the length of `list`.
    pub lengths: Vec<usize>,
    /// Maximum total size of the values in the reply, in bytes.
    pub max_reply: usize,
    /// The leader's `--max-value`. It is part of the command so that all replicas enforce the same limit.
    pub max_value: u64,
}

impl Operations {
    /// Creates a single transaction.
    pub fn new(watched: Vec<(ByteBuf, Option<u64>)>, list: Vec<Operation>) -> Operations {
        Operations { watched, lengths: vec![list.len()], list, ..Operations::default() }
    }

    /// Returns the operations of each transaction.
    pub fn transactions(&self) -> impl Iterator<Item = &[Operation]> {
        self.lengths.iter().scan(&self.list[..], |rest, length| rest.split_off(..*length))
    }
}

impl Default for Operations {
    fn default() -> Operations {
        Operations {
            watched: Vec::new(),
            list: Vec::new(),
            lengths: Vec::new(),
            max_reply: MAX_REPLY_BYTES,
            max_value: u64::MAX,
        }
    }
}

/// An operation on one key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    /// The key.
    #[serde(with = "serde_bytes")]
    pub key: Vec<u8>,
    /// It is done only if the key has this value.
    pub if_value: Option<Blob>,
    /// What is done.
    pub action: Action,
}

/// What an operation does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// Reads the value.
    Get,
    /// Reads a part of the value, both ends included; negative positions count from the end.
    GetRange(i64, i64),
    /// Says whether the key exists, and what is known of it besides its value.
    Stat,
    /// Stores a value.
    Set {
        /// The value.
        value: Blob,
        /// CRC-32 of the value, made where the client's bytes arrived.
        checksum: u32,
        /// The time to live.
        ttl: Ttl,
        /// True: only if the key exists; false: only if it does not.
        if_exists: Option<bool>,
        /// Answers with the old value, whether the new one was stored or not.
        get: bool,
    },
    /// Stores these values, if neither this key nor one of theirs exists.
    SetAllAbsent(Vec<(ByteBuf, Blob)>),
    /// Removes the key.
    Delete,
    /// Removes the key and answers with its value.
    GetDelete,
    /// Adds to a decimal integer of 64 bits.
    Increment(i64),
    /// Adds to a decimal fraction.
    IncrementFloat(String),
    /// Appends to the value.
    Append(#[serde(with = "serde_bytes")] Vec<u8>),
    /// Writes into the value from this position on; zeros fill what is missing.
    SetRange(u64, #[serde(with = "serde_bytes")] Vec<u8>),
    /// Lets the key expire, at once if the time is over; only if this holds.
    Expire(Expiry, ExpireWhen),
    /// Lets the key live for ever.
    Persist,
    /// Stores the value and its expiry under another key too, or instead.
    Copy {
        /// The other key.
        #[serde(with = "serde_bytes")]
        to: Vec<u8>,
        /// False: only if that does not exist.
        replace: bool,
        /// Removes this key.
        rename: bool,
    },
}

/// What becomes of a key's time to live when it is set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ttl {
    /// It lives for ever.
    Never,
    /// As before.
    Keep,
    /// It ends then.
    Until(Expiry),
}

/// When a key expires, in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expiry {
    /// So long from now.
    In(i64),
    /// At this time: for clients the time of day since 1970, in the log that of the group's clock.
    At(i64),
    /// So much later than it would have; not if it never would.
    Later(i64),
}

impl Expiry {
    /// The time by the group's clock, which shows `now`, for a key that expires at `ends`.
    pub fn time(self, now: u64, ends: Option<u64>) -> Option<u64> {
        Some(match self {
            Expiry::In(after) => now.saturating_add_signed(after),
            Expiry::At(at) => at.max(0) as u64,
            Expiry::Later(more) => ends?.saturating_add_signed(more),
        })
    }
}

/// Which keys `Expire` changes. A key that never expires counts as one that does so infinitely late.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Default)]
pub struct ExpireWhen {
    /// True: only those that expire already; false: only those that do not.
    pub expires: Option<bool>,
    /// True: only to a later time; false: only to an earlier one.
    pub later: Option<bool>,
}

/// What came of an operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// It was done.
    Done,
    /// A condition did not hold; nothing was changed.
    Unmet,
    /// There is no such key.
    Absent,
    /// A value.
    Value(#[serde(with = "serde_bytes")] Vec<u8>),
    /// A number.
    Number(i64),
    /// A key that exists.
    Stat {
        /// Its version.
        version: u64,
        /// The length of its value in bytes.
        size: u64,
        /// When it expires: for clients by the time of day, in the log by the group's clock.
        expires: Option<u64>,
        /// Milliseconds until then.
        ttl: Option<u64>,
    },
    /// It cannot be done; nothing was changed.
    Refused(Refusal),
    /// A value that has yet to be read from its chunks. The leader replaces it with [`Outcome::Value`] before it replies.
    #[serde(skip)]
    Chunked(ChunkedValue),
}

/// A reference to a chunked value that keeps the chunks from being collected, even if the key is deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChunkedValue {
    /// The slot of its key.
    pub slot: u16,
    /// Identifies the chunks.
    pub parts: ChunkLayout,
    /// The length of the value in bytes.
    pub size: u64,
    /// Protects the chunks on this replica.
    pub pin: PartsPin,
}

/// Why an operation cannot be done.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// The value is no integer of 64 bits.
    NotAnInteger,
    /// The result would not be one.
    Overflow,
    /// The value is no number.
    NotANumber,
    /// The result would not be finite.
    NotFinite,
    /// The result would be longer than [`LONGEST`].
    TooLong,
    /// The value is in parts: it can be read, replaced and removed whole.
    InParts,
    /// The reply would exceed [`Operations::max_reply`].
    ReplyTooLarge,
    /// The transaction would exceed [`MAX_TRANSACTION_WORK`].
    TooMuchWork,
    /// A value would exceed [`Operations::max_value`].
    ValueTooLarge {
        /// The length of the value in bytes.
        length: u64,
        /// The limit in bytes.
        limit: u64,
    },
    /// The operation was executed, but the chunked value that it returns could not be read.
    Unreadable,
}

impl Refusal {
    /// Returns whether this rejects the whole transaction rather than one operation.
    pub fn aborts(self) -> bool {
        matches!(self, Refusal::ReplyTooLarge | Refusal::TooMuchWork | Refusal::ValueTooLarge { .. })
    }
}

impl Operation {
    /// An operation without a condition on the value.
    pub fn new(key: Vec<u8>, action: Action) -> Operation {
        Operation { key, if_value: None, action }
    }

    /// True if it changes nothing.
    pub fn is_read(&self) -> bool {
        matches!(self.action, Action::Get | Action::GetRange(..) | Action::Stat)
    }

    /// The keys that it names.
    pub fn keys(&self) -> impl Iterator<Item = &[u8]> {
        let (one, more): (_, &[(ByteBuf, Blob)]) = match &self.action {
            Action::Copy { to, .. } => (Some(&to[..]), &[]),
            Action::SetAllAbsent(pairs) => (None, pairs),
            _ => (None, &[]),
        };
        std::iter::once(&self.key[..]).chain(one).chain(more.iter().map(|(key, _)| &key[..]))
    }

    /// Returns the length of the longest value that it carries, in bytes.
    pub fn longest_value(&self) -> u64 {
        let length = match &self.action {
            Action::Set { value, .. } => value.len(),
            Action::SetAllAbsent(pairs) => pairs.iter().map(|(_, value)| value.len()).max().unwrap_or(0),
            _ => 0,
        };
        length as u64
    }

    /// Bytes that it takes in a log.
    pub fn size(&self) -> usize {
        postcard::experimental::serialized_size(self).unwrap_or_default()
    }

    /// True if it may store more than it removes.
    pub fn needs_space(&self) -> bool {
        !(self.is_read()
            || matches!(
                self.action,
                Action::Delete | Action::GetDelete | Action::Expire(..) | Action::Persist
            ))
    }
}

impl Action {
    /// Stores a value.
    pub fn set(value: Blob, ttl: Ttl, if_exists: Option<bool>, get: bool) -> Action {
        Action::Set { checksum: checksum(&value), value, ttl, if_exists, get }
    }

    /// True if it needs the value that the key has.
    pub fn reads_value(&self) -> bool {
        match self {
            Action::Set { get, .. } => *get,
            Action::Get | Action::GetRange(..) | Action::GetDelete | Action::Increment(_) => true,
            Action::IncrementFloat(_) | Action::Append(_) | Action::SetRange(..) => true,
            Action::Stat | Action::SetAllAbsent(_) | Action::Delete => false,
            Action::Expire(..) | Action::Persist | Action::Copy { .. } => false,
        }
    }

    /// Returns whether its outcome is the whole value that the key had before.
    pub fn returns_value(&self) -> bool {
        matches!(self, Action::Get | Action::GetDelete | Action::Set { get: true, .. })
    }

    /// Returns how many bytes of the reply limit it takes on a key with this metadata. A tiny chunk counts as a disk block, because
    /// each chunk takes a read.
    pub fn bytes_returned(&self, meta: &Meta) -> usize {
        const BLOCK: u64 = 4096;
        let chunks = meta.chunks.map_or(0, |parts| meta.size.div_ceil(parts.chunk_size.into()));
        match self {
            Action::GetRange(first, last) if chunks == 0 => range(*first, *last, meta.size as usize).len(),
            _ if self.returns_value() => {
                usize::try_from(meta.size.max(chunks.saturating_mul(BLOCK))).unwrap_or(usize::MAX)
            }
            _ => 0,
        }
    }

    /// Moves the time that it names by so many milliseconds.
    pub fn shift(&mut self, by: i64) {
        if let Action::Set { ttl: Ttl::Until(Expiry::At(at)), .. } | Action::Expire(Expiry::At(at), _) = self
        {
            *at = at.saturating_add(by);
        }
    }

    /// What a read finds in `record`, at `now` of the group's clock.
    pub fn read(&self, record: Option<&Record>, now: u64) -> Outcome {
        let Some(record) = record else {
            return match self {
                Action::GetRange(..) => Outcome::Value(Vec::new()),
                _ => Outcome::Absent,
            };
        };
        let meta = &record.meta;
        match self {
            Action::Stat => {
                let ttl = meta.expires.map(|at| at.saturating_sub(now));
                Outcome::Stat { version: meta.version, size: meta.size, expires: meta.expires, ttl }
            }
            _ if meta.chunks.is_some() => Outcome::Refused(Refusal::InParts),
            Action::GetRange(first, last) => {
                Outcome::Value(record.value()[range(*first, *last, record.value().len())].to_vec())
            }
            _ => Outcome::Value(record.value().to_vec()),
        }
    }
}

impl Outcome {
    /// Bytes of values in it.
    pub fn size(&self) -> usize {
        if let Outcome::Value(value) = self { value.len() } else { 0 }
    }
}

/// The bytes from `first` to `last`, both included, of a value of `length`.
fn range(first: i64, last: i64, length: usize) -> std::ops::Range<usize> {
    let length = length as i64;
    let place = |position: i64| if position < 0 { (length + position).max(0) } else { position };
    if first < 0 && last < 0 && first > last {
        return 0..0;
    }
    let (first, last) = (place(first), place(last).min(length - 1));
    if first > last { 0..0 } else { first as usize..last as usize + 1 }
}

/// An integer as Redis reads it: no spaces, no `+`, no zeros in front.
pub fn integer(text: &[u8]) -> Option<i64> {
    let number: i64 = std::str::from_utf8(text).ok()?.parse().ok()?;
    (number.to_string().as_bytes() == text).then_some(number)
}

/// The digits behind the point that [`add`] keeps.
const FRACTION: u32 = 17;

/// The sum of two decimal fractions, with 17 digits behind the point, as text without needless ones. It is exact, so that
/// 0.1 and 0.2 are 0.3, as with Redis; only numbers beyond 10^20 are as exact as an `f64`.
pub fn add(one: &[u8], other: &[u8]) -> Result<String, Refusal> {
    let (one, other) =
        (fraction(one).ok_or(Refusal::NotANumber)?, fraction(other).ok_or(Refusal::NotANumber)?);
    if let (Some(one), Some(other)) = (one.1, other.1) {
        let sum = one + other;
        let (sign, sum) = (if sum < 0 { "-" } else { "" }, sum.unsigned_abs());
        let unit = 10u128.pow(FRACTION);
        let text = format!("{sign}{}.{:017}", sum / unit, sum % unit);
        return Ok(text.trim_end_matches('0').trim_end_matches('.').to_owned());
    }
    let sum = one.0 + other.0;
    if sum.is_finite() { Ok(sum.to_string()) } else { Err(Refusal::NotFinite) }
}

/// A number, and in units of its last digit that counts if it is not too large for that.
fn fraction(text: &[u8]) -> Option<(f64, Option<i128>)> {
    let text = std::str::from_utf8(text).ok()?;
    let number: f64 = text.parse().ok().filter(|number: &f64| !number.is_nan())?;
    if number.abs() > 1e20 {
        return Some((number, None));
    }
    let digits = text.trim_start_matches(['+', '-']);
    let plain = digits.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    let text = if plain { digits.to_owned() } else { format!("{:.17}", number.abs()) };
    let (whole, rest) = text.split_once('.').unwrap_or((&text, ""));
    let rest: String = rest.chars().chain(std::iter::repeat('0')).take(FRACTION as usize).collect();
    let units: i128 = format!("{whole}{rest}").parse().ok()?;
    Some((number, Some(if number.is_sign_negative() { -units } else { units })))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_those_of_redis() {
        let table = [
            ((0, 3), "This"),
            ((0, -1), "This is a string"),
            ((-3, -1), "ing"),
            ((10, 100), "string"),
            ((5, 3), ""),
            ((-1, -100), ""),
            ((-100, 3), "This"),
            ((-5000, 10000), "This is a string"),
            ((16, 20), ""),
            ((i64::MIN, i64::MAX), "This is a string"),
        ];
        for ((first, last), expected) in table {
            let value = "This is a string";
            assert_eq!(&value[range(first, last, value.len())], expected, "{first} {last}");
        }
        assert_eq!((range(0, -1, 0), range(-1, 0, 0)), (0..0, 0..0));
    }

    #[test]
    fn fractions_add_up_without_noise() {
        let table: [(&str, &str, Result<&str, Refusal>); 12] = [
            ("0.1", "0.2", Ok("0.3")),
            ("10.50", "0.1", Ok("10.6")),
            ("5.0e3", "2.0e2", Ok("5200")),
            ("3", "-3", Ok("0")),
            ("1", "-1.1", Ok("-0.1")),
            ("-0", "0", Ok("0")),
            ("1.5", "1", Ok("2.5")),
            ("17179869184", "1.5", Ok("17179869185.5")),
            ("1e308", "1e308", Err(Refusal::NotFinite)),
            ("inf", "1", Err(Refusal::NotFinite)),
            ("cat", "1", Err(Refusal::NotANumber)),
            (" 1", "1", Err(Refusal::NotANumber)),
        ];
        for (one, other, expected) in table {
            let sum = add(one.as_bytes(), other.as_bytes());
            assert_eq!(sum, expected.map(str::to_owned), "{one} + {other}");
        }
        assert!(add(b"1e300", b"1e300").unwrap().starts_with("2000"));
    }

    #[test]
    fn integers_are_written_in_one_way() {
        assert_eq!((integer(b"-12"), integer(b"0")), (Some(-12), Some(0)));
        for text in ["", " 1", "1 ", "+1", "01", "-0", "1.0", "9223372036854775808"] {
            assert_eq!(integer(text.as_bytes()), None, "{text}");
        }
    }
}
