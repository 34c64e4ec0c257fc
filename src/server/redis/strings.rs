//! Commands on keys: each becomes operations for the groups that own its keys, and a wording of what comes of them.

use super::reply::{OK, RespValue, array};
use super::scripts;
use crate::replica::operation::{Action, ExpireWhen, Expiry, Operation, Outcome, Refusal, Ttl, integer};
use crate::replica::{database_prefix, wall_clock_ms};
use crate::server::route::LONGEST_KEY;
use crate::server::tokens::Grant;
use bytes::Bytes;
use std::borrow::Cow;

/// The text of an error, as Redis words it.
pub(super) type RespError = Cow<'static, str>;

pub(super) const SYNTAX: RespError = Cow::Borrowed("ERR syntax error");
pub(super) const NOT_AN_INTEGER: RespError = Cow::Borrowed("ERR value is not an integer or out of range");

/// What a command on keys has its groups do, and how the answer is worded.
pub(super) type KeyPlan = Result<(Vec<Operation>, Wording), RespError>;

/// A command as its client sent it.
pub(super) struct RespRequest<'a> {
    /// The command's name and its arguments.
    pub(super) words: &'a [Bytes],
    /// The database that its keys are of.
    pub(super) database: u8,
    /// What the client's token allows.
    pub(super) grant: Option<Grant>,
}

/// How the outcomes of a command's operations become its answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wording {
    /// The first one: a value, a number, OK or nil.
    First,
    /// An array of all.
    All,
    /// OK, unless one could not be done.
    Ok,
    /// How many were done, or found their key.
    Count,
    /// The length of the value.
    Length,
    /// `string` or `none`.
    Type,
    /// Bytes of memory, about.
    Memory,
    /// The time to live, or when it ends: in milliseconds or in seconds.
    Ttl { absolute: bool, milliseconds: bool },
    /// OK, or an error if there is no such key.
    Renamed,
}

/// The key as the store knows it.
fn stored_key(database: u8, key: &[u8]) -> Result<Vec<u8>, RespError> {
    let prefix = database_prefix(database);
    match key.len() + prefix.len() {
        length if key.is_empty() || length > LONGEST_KEY => {
            Err(format!("ERR key length must be 1 to {LONGEST_KEY} bytes, got {length}").into())
        }
        _ => Ok([&prefix, key].concat()),
    }
}

/// Returns the first 128 bytes of an argument as text, for matching options and for error messages.
pub(super) fn printable(word: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(&word[..word.len().min(128)])
}

/// The error of a command with too few or too many arguments.
pub(super) fn wrong_number(name: &str) -> RespError {
    format!("ERR wrong number of arguments for '{name}' command").into()
}

impl RespRequest<'_> {
    /// The word in this place, the command's name being at 0.
    pub(super) fn word(&self, place: usize) -> &[u8] {
        self.words.get(place).map_or(&[], |word| word)
    }

    /// The same in capital letters, for options.
    pub(super) fn option(&self, place: usize) -> String {
        printable(self.word(place)).to_ascii_uppercase()
    }

    /// The command's name in small letters.
    pub(super) fn name(&self) -> String {
        self.option(0).to_ascii_lowercase()
    }

    pub(super) fn key(&self, place: usize) -> Result<Vec<u8>, RespError> {
        self.key_in(self.database, place)
    }

    /// Every key of every command comes from here. Errors: `NOPERM` if the token is not for it.
    fn key_in(&self, database: u8, place: usize) -> Result<Vec<u8>, RespError> {
        self.grant()?.check_key(self.word(place)).map_err(|error| super::failure_of(&error))?;
        stored_key(database, self.word(place))
    }

    pub(super) fn grant(&self) -> Result<&Grant, RespError> {
        self.grant.as_ref().ok_or(super::NO_AUTH)
    }

    pub(super) fn integer(&self, place: usize) -> Result<i64, RespError> {
        integer(self.word(place)).ok_or(NOT_AN_INTEGER)
    }

    /// An operation on the first argument.
    pub(super) fn on(&self, action: Action, wording: Wording) -> KeyPlan {
        Ok((vec![Operation::new(self.key(1)?, action)], wording))
    }

    /// An operation on each argument.
    pub(super) fn each(&self, action: Action, wording: Wording) -> KeyPlan {
        let operation = |place| Ok::<_, RespError>(Operation::new(self.key(place)?, action.clone()));
        Ok(((1..self.words.len()).map(operation).collect::<Result<_, _>>()?, wording))
    }

    /// Stores the argument in this place.
    pub(super) fn put(&self, place: usize, ttl: Ttl, if_exists: Option<bool>, get: bool) -> Action {
        Action::set(self.words.get(place).cloned().unwrap_or_default().into(), ttl, if_exists, get)
    }

    /// The time in this place, which is in seconds or milliseconds, from now or since 1970.
    fn expiry(&self, place: usize, unit: &str) -> Result<Expiry, RespError> {
        let factor = if unit.starts_with('P') { 1 } else { 1000 };
        let time = self.integer(place)?.checked_mul(factor);
        let from = if unit.ends_with("AT") { 0 } else { wall_clock_ms() as i64 };
        match time.filter(|time| time.checked_add(from).is_some()) {
            Some(time) => Ok(if from == 0 { Expiry::At(time) } else { Expiry::In(time) }),
            None => Err(format!("ERR invalid expire time in '{}' command", self.name()).into()),
        }
    }

    /// As [`RespRequest::expiry`], for a value that is stored with it.
    pub(super) fn ttl(&self, place: usize, unit: &str) -> Result<Ttl, RespError> {
        if self.integer(place)? <= 0 {
            return Err(format!("ERR invalid expire time in '{}' command", self.name()).into());
        }
        self.expiry(place, unit).map(Ttl::Until)
    }
}

pub(super) fn get_range(request: &RespRequest<'_>) -> KeyPlan {
    request.on(Action::GetRange(request.integer(2)?, request.integer(3)?), Wording::First)
}

/// `SET KEY VALUE` with its options.
pub(super) fn set(request: &RespRequest<'_>) -> KeyPlan {
    let (mut ttl, mut if_exists, mut get, mut if_value) = (None, None, false, None);
    let mut place = 3;
    while place < request.words.len() {
        let (option, free) = (request.option(place), if_exists.is_none() && if_value.is_none());
        let more = place + 1 < request.words.len();
        match &option[..] {
            "NX" | "XX" if free => if_exists = Some(option == "XX"),
            "GET" => get = true,
            "KEEPTTL" if ttl.is_none() => ttl = Some(Ttl::Keep),
            "EX" | "PX" | "EXAT" | "PXAT" if ttl.is_none() && more => {
                place += 1;
                ttl = Some(request.ttl(place, &option)?);
            }
            "IFEQ" if free && more => {
                place += 1;
                if_value = Some(request.word(place).to_vec().into());
            }
            _ => return Err(SYNTAX),
        }
        place += 1;
    }
    let action = request.put(2, ttl.unwrap_or(Ttl::Never), if_exists, get);
    Ok((vec![Operation { key: request.key(1)?, if_value, action }], Wording::First))
}

pub(super) fn get_ex(request: &RespRequest<'_>) -> KeyPlan {
    let (mut operations, wording) = request.on(Action::Get, Wording::First)?;
    let option = request.option(2);
    let action = match (&option[..], request.words.len()) {
        (_, 2) => return Ok((operations, wording)),
        ("PERSIST", 3) => Action::Persist,
        ("EX" | "PX" | "EXAT" | "PXAT", 4) => match request.ttl(3, &option)? {
            Ttl::Until(expiry) => Action::Expire(expiry, ExpireWhen::default()),
            _ => return Err(SYNTAX),
        },
        _ => return Err(SYNTAX),
    };
    operations.push(Operation::new(request.key(1)?, action));
    Ok((operations, wording))
}

/// `MSET` and `MSETNX`.
pub(super) fn mset(request: &RespRequest<'_>) -> KeyPlan {
    if request.words.len().is_multiple_of(2) {
        return Err(wrong_number(&request.name()));
    }
    let places = (1..request.words.len()).step_by(2);
    if request.name() == "msetnx" {
        let pair =
            |place| Ok::<_, RespError>((request.key(place)?.into(), request.words[place + 1].clone().into()));
        return request.on(Action::SetAllAbsent(places.map(pair).collect::<Result<_, _>>()?), Wording::Count);
    }
    let put =
        |place| Ok(Operation::new(request.key(place)?, request.put(place + 1, Ttl::Never, None, false)));
    Ok((places.map(put).collect::<Result<_, RespError>>()?, Wording::Ok))
}

pub(super) fn set_range(request: &RespRequest<'_>) -> KeyPlan {
    let offset = u64::try_from(request.integer(2)?).map_err(|_| "ERR offset is out of range")?;
    request.on(Action::SetRange(offset, request.word(3).to_vec()), Wording::First)
}

/// `INCR`, `DECR`, `INCRBY` and `DECRBY`.
pub(super) fn increment(request: &RespRequest<'_>) -> KeyPlan {
    let by = if request.words.len() > 2 { request.integer(2)? } else { 1 };
    let by = if request.name().starts_with("decr") { by.checked_neg() } else { Some(by) };
    request.on(Action::Increment(by.ok_or("ERR decrement would overflow")?), Wording::First)
}

pub(super) fn increment_float(request: &RespRequest<'_>) -> KeyPlan {
    /// The same limit as in Redis, in bytes.
    const MAX_FLOAT_LENGTH: usize = 5 << 10;
    let by = Some(request.word(2)).filter(|text| text.len() < MAX_FLOAT_LENGTH);
    let by = by.and_then(|text| std::str::from_utf8(text).ok()).filter(|text| text.parse::<f64>().is_ok());
    let by = by.ok_or_else(|| failure_of(Refusal::NotANumber))?;
    request.on(Action::IncrementFloat(by.to_owned()), Wording::First)
}

/// `DELEX KEY [IFEQ VALUE]`.
pub(super) fn delete_if(request: &RespRequest<'_>) -> KeyPlan {
    let if_value = match (&request.option(2)[..], request.words.len()) {
        (_, 2) => None,
        ("IFEQ", 4) => Some(request.word(3).to_vec().into()),
        _ => return Err(SYNTAX),
    };
    Ok((vec![Operation { key: request.key(1)?, if_value, action: Action::Delete }], Wording::Count))
}

/// `MEMORY USAGE KEY`.
pub(super) fn memory(request: &RespRequest<'_>) -> KeyPlan {
    match &request.option(1)[..] {
        "USAGE" => Ok((vec![Operation::new(request.key(2)?, Action::Stat)], Wording::Memory)),
        _ => Err("ERR unknown subcommand. Try MEMORY HELP.".into()),
    }
}

/// `EXPIRE`, `PEXPIRE`, `EXPIREAT` and `PEXPIREAT`.
pub(super) fn expire(request: &RespRequest<'_>) -> KeyPlan {
    let options: Vec<String> = (3..request.words.len()).map(|place| request.option(place)).collect();
    let has = |name: &str| options.iter().any(|option| option == name);
    if let Some(option) = options.iter().find(|it| !["NX", "XX", "GT", "LT"].contains(&&it[..])) {
        return Err(format!("ERR Unsupported option {}", option.escape_default()).into());
    }
    if has("NX") && (has("XX") || has("GT") || has("LT")) {
        return Err("ERR NX and XX, GT or LT options at the same time are not compatible".into());
    }
    if has("GT") && has("LT") {
        return Err("ERR GT and LT options at the same time are not compatible".into());
    }
    let one_of = |yes, no| if has(yes) { Some(true) } else { has(no).then_some(false) };
    let when = ExpireWhen { expires: one_of("XX", "NX"), later: one_of("GT", "LT") };
    let expiry = request.expiry(2, &request.option(0).replace("EXPIRE", "EX"))?;
    request.on(Action::Expire(expiry, when), Wording::Count)
}

/// `TTL`, `PTTL`, `EXPIRETIME` and `PEXPIRETIME`.
pub(super) fn ttl(request: &RespRequest<'_>) -> KeyPlan {
    let (absolute, milliseconds) = (request.option(0).ends_with("TIME"), request.option(0).starts_with('P'));
    request.on(Action::Stat, Wording::Ttl { absolute, milliseconds })
}

/// `RENAME` and `RENAMENX`.
pub(super) fn rename(request: &RespRequest<'_>) -> KeyPlan {
    let replace = request.name() == "rename";
    let wording = if replace { Wording::Renamed } else { Wording::Count };
    request.on(Action::Copy { to: request.key(2)?, replace, rename: true }, wording)
}

/// `COPY FROM TO [DB N] [REPLACE]`.
pub(super) fn copy(request: &RespRequest<'_>) -> KeyPlan {
    let (mut database, mut replace, mut place) = (request.database, false, 3);
    while place < request.words.len() {
        match &request.option(place)[..] {
            "REPLACE" => replace = true,
            "DB" => {
                place += 1;
                database = database_of(request.word(place))?;
            }
            _ => return Err(SYNTAX),
        }
        place += 1;
    }
    let to = request.key_in(database, 2)?;
    if request.key(1)? == to {
        return Err("ERR source and destination objects are the same".into());
    }
    request.on(Action::Copy { to, replace, rename: false }, Wording::Count)
}

/// The number of a database.
pub(super) fn database_of(text: &[u8]) -> Result<u8, RespError> {
    let number = integer(text).ok_or(NOT_AN_INTEGER)?;
    u8::try_from(number).ok().filter(|number| *number < 16).ok_or("ERR DB index is out of range".into())
}

/// `EVAL SCRIPT COUNT KEY… ARGUMENT…` and `EVALSHA`, for the scripts that are known.
pub(super) fn eval(request: &RespRequest<'_>) -> KeyPlan {
    let count = usize::try_from(request.integer(2)?).map_err(|_| "ERR Number of keys can't be negative")?;
    let arguments = request.words.get(3usize.saturating_add(count)..);
    let arguments = arguments.ok_or("ERR Number of keys can't be greater than number of args")?;
    let script = if request.name() == "eval" {
        scripts::load(request.grant()?, request.word(1))?.0
    } else {
        scripts::by_digest(request.word(1))?
    };
    let keys = (3..3 + count).map(|place| request.key(place)).collect::<Result<Vec<_>, _>>()?;
    script.plan(keys, arguments)
}

fn failure_of(refusal: Refusal) -> RespError {
    Cow::Borrowed(match refusal {
        Refusal::NotAnInteger => return NOT_AN_INTEGER,
        Refusal::Overflow => "ERR increment or decrement would overflow",
        Refusal::NotANumber => "ERR value is not a valid float",
        Refusal::NotFinite => "ERR increment would produce NaN or Infinity",
        Refusal::TooLong => {
            "ERR string exceeds maximum allowed size (proto-max-bulk-len): the limit is 1 MiB"
        }
        Refusal::InParts => {
            "ERR this value is stored in chunks and supports only GET, SET, DEL and EXPIRE; use HTTP for \
             other operations"
        }
        Refusal::Unreadable => "ERR the command was executed, but the value it returns could not be read",
        // `operate` turns these into errors that name the limit.
        Refusal::ReplyTooLarge | Refusal::TooMuchWork | Refusal::ValueTooLarge { .. } => "ERR limit exceeded",
    })
}

impl Wording {
    /// The answer that these outcomes make.
    pub(super) fn word(self, outcomes: Vec<Outcome>) -> RespValue {
        if self == Wording::All {
            return array(outcomes);
        }
        let refused = outcomes.iter().position(|outcome| matches!(outcome, Outcome::Refused(_)));
        let done =
            outcomes.iter().filter(|one| !matches!(one, Outcome::Unmet | Outcome::Absent)).count() as i64;
        let first = outcomes.into_iter().nth(refused.unwrap_or(0)).unwrap_or(Outcome::Absent);
        let (size, ends) = match first {
            Outcome::Stat { size, expires, ttl, .. } => (Some(size as i64), expires.zip(ttl)),
            _ => (None, None),
        };
        match self {
            _ if refused.is_some() => first.into(),
            Wording::First | Wording::All => first.into(),
            Wording::Renamed if first == Outcome::Absent => RespValue::Error("ERR no such key".into()),
            Wording::Ok | Wording::Renamed => OK,
            Wording::Count => RespValue::Integer(done),
            Wording::Length => RespValue::Integer(size.unwrap_or(0)),
            Wording::Memory => size.map_or(RespValue::Nil, |size| RespValue::Integer(size + 64)),
            Wording::Type => RespValue::Simple(if size.is_some() { "string" } else { "none" }),
            Wording::Ttl { absolute, milliseconds } => {
                let time = ends.map(|(at, left)| if absolute { at } else { left } as i64);
                let time = time.map(|time| if milliseconds { time } else { time.saturating_add(500) / 1000 });
                RespValue::Integer(time.unwrap_or(if size.is_some() { -1 } else { -2 }))
            }
        }
    }
}

impl From<Outcome> for RespValue {
    fn from(outcome: Outcome) -> RespValue {
        match outcome {
            Outcome::Done => OK,
            Outcome::Unmet | Outcome::Absent => RespValue::Nil,
            Outcome::Value(value) => RespValue::Bulk(value),
            Outcome::Number(number) => RespValue::Integer(number),
            Outcome::Stat { .. } => RespValue::Integer(1),
            Outcome::Refused(refusal) => RespValue::Error(failure_of(refusal)),
            Outcome::Chunked(_) => RespValue::Error(failure_of(Refusal::Unreadable)),
        }
    }
}
