//! Adding, reading and removing entries.

use super::id::{StreamId, parse_id, parse_id_part, parse_interval_end, parse_interval_start, ranks_of_ids};
use super::references::{self, References};
use super::{
    Deferred, Header, NO_SUCH_KEY, Stream, StreamCommand, decode, encode, fail, integer, parse_clamped,
    parse_non_negative, zero_is_unlimited,
};
use crate::encoding::codec::Blob;
use crate::kv::model::{
    CommandError, Failure, Key, NotifyFlags, Order, Reply, Selection, check_value_size, malformed,
};
use crate::kv::tree::Element;
use crate::kv::txn::{KeyEntry, Txn};
use crate::kv::types::args::{Args, SYNTAX, wrong_arity};
use crate::kv::types::spec::ParseResult;
use serde::{Deserialize, Serialize};
use std::ops::{ControlFlow, Range, RangeInclusive};

/// The prefix of the entries' keys. They are the last elements of the tree.
const ENTRIES: &[u8] = &[2];

/// Trimming with `~` removes entries in batches the size of a Redis stream node, as Redis does.
const BATCH_ENTRIES: u64 = 100;
const BATCH_BYTES: u64 = 4096;

/// The ID argument of `XADD`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum NewId {
    /// `*`
    Automatic,
    /// `<ms>-*`
    NextIn(u64),
    /// `<ms>-<sequence>`
    Exact(StreamId),
}

/// Which of the oldest entries to remove.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trim {
    /// The entries to keep.
    pub threshold: Threshold,
    /// For approximate trimming, the maximum number of entries to remove. `None` trims exactly.
    pub limit: Option<u64>,
    pub references: References,
}

/// The entries that trimming keeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Threshold {
    /// This many of the newest entries.
    MaxLength(u64),
    /// The entries with at least this ID.
    MinId(StreamId),
}

/// Returns the encoded fields of an entry, if it exists.
pub(super) fn get(txn: &Txn<'_>, stream: &Stream<'_>, id: StreamId) -> Result<Option<Blob>, Failure> {
    Ok(stream.tree.find(txn, &id.key(ENTRIES))?.map(|(_, fields)| fields))
}

pub(super) fn id_of(element: &Element<'_>) -> Result<StreamId, Failure> {
    StreamId::from_key(&element.key()?, ENTRIES.len())
}

/// Returns the fields and values of an entry, alternating.
pub(super) fn decode_fields(fields: &Blob) -> Result<Vec<Blob>, Failure> {
    decode(fields)
}

pub(super) fn reply(txn: &Txn<'_>, id: StreamId, fields: &Blob) -> Result<Reply, Failure> {
    txn.charge_reply(2 * size_of::<Reply>() as u64)?;
    let fields = decode_fields(fields)?.into_iter().map(|field| txn.bulk(field)).collect::<Result<_, _>>()?;
    Ok(Reply::Array(vec![id.reply(txn)?, Reply::Array(fields)]))
}

/// Returns the rank of an entry, if it exists.
pub(super) fn rank_of(txn: &Txn<'_>, stream: &Stream<'_>, id: StreamId) -> Result<Option<u64>, Failure> {
    Ok(stream.tree.search(txn, &id.key(ENTRIES))?.ok())
}

fn first_rank(stream: &Stream<'_>) -> u64 {
    stream.tree.len().saturating_sub(stream.len())
}

/// Returns the ranks of the entries with `ids`.
pub(super) fn ranks(
    txn: &Txn<'_>,
    stream: &Stream<'_>,
    ids: RangeInclusive<StreamId>,
) -> Result<Range<u64>, Failure> {
    if *ids.end() < stream.state.last_id {
        return ranks_of_ids(txn, stream, ENTRIES, ids);
    }
    let start = match *ids.start() {
        start if start <= stream.state.first_id => first_rank(stream),
        start if start > stream.state.last_id => stream.tree.len(),
        start => stream.tree.lower_bound(txn, &start.key(ENTRIES))?,
    };
    Ok(start..stream.tree.len())
}

fn select(
    txn: &Txn<'_>,
    stream: &Stream<'_>,
    ids: RangeInclusive<StreamId>,
    order: Order,
    count: u64,
) -> Result<Selection, Failure> {
    let Range { start, end } = ranks(txn, stream, ids)?;
    let count = count.min(end - start);
    Ok(Selection::Stream {
        ranks: if order == Order::Ascending { start..start + count } else { end - count..end },
        order,
    })
}

/// Replies with the first `count` entries with `ids`.
pub(super) fn range(
    txn: &Txn<'_>,
    stream: &Stream<'_>,
    ids: RangeInclusive<StreamId>,
    order: Order,
    count: u64,
) -> Result<Reply, Failure> {
    let selection = select(txn, stream, ids, order, count)?;
    txn.reply_with(stream.key(), selection, |selection, is_full| {
        read_entries(txn, stream, selection, is_full)
    })
}

/// Replies with `count` entries from `start` on, or with fewer once `is_full` returns `true`.
pub(super) fn oldest(
    txn: &Txn<'_>,
    stream: &Stream<'_>,
    start: StreamId,
    count: u64,
    is_full: &dyn Fn() -> bool,
) -> Result<Reply, Failure> {
    read_entries(
        txn,
        stream,
        &mut select(txn, stream, start..=StreamId::MAX, Order::Ascending, count)?,
        is_full,
    )
}

/// Implements [`crate::kv::types::pieces::read_piece`].
pub(in crate::kv::types) fn read_piece(
    txn: &Txn<'_>,
    entry: KeyEntry<'_>,
    selection: &mut Selection,
    is_full: &dyn Fn() -> bool,
) -> Result<Reply, Failure> {
    read_entries(txn, &Stream::from_entry(txn, entry)?, selection, is_full)
}

fn read_entries(
    txn: &Txn<'_>,
    stream: &Stream<'_>,
    selection: &mut Selection,
    is_full: &dyn Fn() -> bool,
) -> Result<Reply, Failure> {
    let Selection::Stream { ranks, order } = selection else { return Err(malformed()) };
    let mut entries = Vec::new();
    stream.tree.scan(txn, ranks.clone(), *order, |element| {
        order.next(ranks);
        entries.push(reply(txn, id_of(element)?, &element.value()?)?);
        Ok(if is_full() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    Ok(Reply::Array(entries))
}

pub(super) fn add(
    txn: &mut Txn<'_>,
    key: &Key,
    id: NewId,
    fields: &[Blob],
    create: bool,
    trim: Option<Trim>,
) -> Result<Reply, Failure> {
    let mut stream = Stream::open_or_new(txn, key)?;
    if !create && !stream.exists() {
        return Ok(Reply::Nil);
    }
    let id = append(txn, &mut stream, id, fields)?;
    let removed = trim.map_or(Ok(0), |trim| remove_oldest(txn, &mut stream, trim))?;
    stream.save_as(txn, "xadd")?;
    if removed > 0 {
        txn.notify(NotifyFlags::STREAM, "xtrim", key)?;
    }
    id.reply(txn)
}

pub(super) fn append(
    txn: &Txn<'_>,
    stream: &mut Stream<'_>,
    id: NewId,
    fields: &[Blob],
) -> Result<StreamId, Failure> {
    let id = choose_id(id, stream.state.last_id, txn.wall_clock())?;
    txn.check_item(fields.iter().map(|string| string.len()))?;
    let fields = encode(&fields)?;
    check_value_size(fields.len() as u64, txn.config().max_value)?;
    stream.tree.append(txn, &id.key(ENTRIES), fields)?;
    let header = &mut stream.state;
    if header.len == 0 {
        header.first_id = id;
    }
    header.len += 1;
    header.last_id = id;
    header.entries_added = header.entries_added.saturating_add(1);
    Ok(id)
}

fn choose_id(requested: NewId, last: StreamId, now: u64) -> Result<StreamId, CommandError> {
    const EXHAUSTED: CommandError =
        CommandError::new("ERR The stream has exhausted the last possible ID, unable to add more items");
    const TOO_SMALL: CommandError =
        CommandError::new("ERR The ID specified in XADD is equal or smaller than the target stream top item");
    let next = last.next().ok_or(EXHAUSTED)?;
    let id = match requested {
        NewId::Automatic => next.max(StreamId { ms: now, sequence: 0 }),
        NewId::NextIn(ms) if ms == next.ms => next,
        NewId::NextIn(ms) => StreamId { ms, sequence: 0 },
        NewId::Exact(id) => id,
    };
    if id > last { Ok(id) } else { Err(TOO_SMALL) }
}

/// Removes the entries at `ranks`.
fn remove(txn: &Txn<'_>, stream: &mut Stream<'_>, ranks: Range<u64>) -> Result<(), Failure> {
    let includes_first = ranks.contains(&first_rank(stream));
    stream.state.len = stream.len().checked_sub(ranks.end - ranks.start).ok_or_else(malformed)?;
    stream.tree.remove_range(txn, ranks)?;
    if stream.is_empty() {
        stream.state.first_id = StreamId::MIN;
    } else if includes_first {
        stream.state.first_id = stream.tree.at(txn, first_rank(stream), id_of)?;
    }
    Ok(())
}

pub(super) fn trim(txn: &mut Txn<'_>, key: &Key, trim: Trim) -> Result<Reply, Failure> {
    let Some(mut stream) = Stream::open(txn, key)? else { return Ok(integer(0)) };
    let removed = remove_oldest(txn, &mut stream, trim)?;
    if removed > 0 {
        stream.save_as(txn, "xtrim")?;
    }
    Ok(integer(removed))
}

fn remove_oldest(txn: &Txn<'_>, stream: &mut Stream<'_>, trim: Trim) -> Result<u64, Failure> {
    let first = first_rank(stream);
    let limit = trim.limit.unwrap_or(u64::MAX).max(1);
    let excess = match trim.threshold {
        Threshold::MinId(id) => ranks(txn, stream, id..=StreamId::MAX)?.start - first,
        Threshold::MaxLength(length) => stream.len().saturating_sub(length),
    };
    let mut count = excess.min(limit);
    if count == 0 {
        return Ok(0);
    }
    let length_before = stream.len();
    match trim.references {
        References::Keep => {
            if trim.limit.is_some() && excess < stream.len() {
                let entry_size = (stream.tree.size()? / stream.tree.len().max(1)).max(1);
                let batch = (BATCH_BYTES / entry_size).clamp(1, BATCH_ENTRIES.min(limit));
                let removed_before = stream.state.entries_added.saturating_sub(stream.len());
                count = count.saturating_sub((removed_before % batch + count) % batch);
            }
            remove(txn, stream, first..first + count)?;
        }
        References::Delete => {
            references::release(txn, stream, first..first + count)?;
            let first = first_rank(stream);
            remove(txn, stream, first..first + count)?;
        }
        References::Respect => {
            // To reach a length, newer entries go in place of those that must stay.
            let end = match trim.threshold {
                Threshold::MinId(_) => first + excess,
                Threshold::MaxLength(_) => stream.tree.len(),
            };
            for run in references::unreferenced(txn, stream, first..end, count)?.into_iter().rev() {
                remove(txn, stream, run)?;
            }
        }
    }
    Ok(length_before - stream.len())
}

/// Removes the entry with `id`, and returns whether there was one.
pub(super) fn delete_one(txn: &Txn<'_>, stream: &mut Stream<'_>, id: StreamId) -> Result<bool, Failure> {
    let Some(rank) = rank_of(txn, stream, id)? else { return Ok(false) };
    remove(txn, stream, rank..rank + 1)?;
    stream.state.max_deleted = stream.state.max_deleted.max(id);
    Ok(true)
}

pub(super) fn delete(txn: &mut Txn<'_>, key: &Key, ids: &Deferred<Vec<StreamId>>) -> Result<Reply, Failure> {
    let Some(mut stream) = Stream::open(txn, key)? else {
        txn.withdraw(key, None);
        return Ok(integer(0));
    };
    let before = stream.len();
    for &id in ids.as_ref().map_err(CommandError::clone)? {
        delete_one(txn, &mut stream, id)?;
    }
    let removed = before - stream.len();
    if removed > 0 {
        stream.save_as(txn, "xdel")?;
    }
    Ok(integer(removed))
}

pub(super) fn set_id(
    txn: &mut Txn<'_>,
    key: &Key,
    last_id: StreamId,
    entries_added: Option<u64>,
    max_deleted: StreamId,
) -> Result<Reply, Failure> {
    let mut stream = Stream::open(txn, key)?.ok_or(NO_SUCH_KEY)?;
    // Redis 7.0 allows this, and so an import must.
    if last_id < stream.state.max_deleted && txn.held_lock.is_none() {
        return Err(CommandError::new(
            "ERR The ID specified in XSETID is smaller than current max_deleted_entry_id",
        )
        .into());
    }
    set_counters(txn, &mut stream, last_id, entries_added, max_deleted)?;
    stream.save_as(txn, "xsetid").map(|()| Reply::Ok)
}

pub(super) fn set_counters(
    txn: &Txn<'_>,
    stream: &mut Stream<'_>,
    last_id: StreamId,
    entries_added: Option<u64>,
    max_deleted: StreamId,
) -> Result<(), Failure> {
    const ID_TOO_SMALL: CommandError =
        CommandError::new("ERR The ID specified in XSETID is smaller than the target stream top item");
    const COUNT_TOO_SMALL: CommandError = CommandError::new(
        "ERR The entries_added specified in XSETID is smaller than the target stream length",
    );
    if !stream.is_empty() && last_id < stream.tree.at(txn, stream.tree.len() - 1, id_of)? {
        return Err(ID_TOO_SMALL.into());
    }
    if entries_added.is_some_and(|added| added < stream.len()) {
        return Err(COUNT_TOO_SMALL.into());
    }
    stream.state.last_id = last_id;
    stream.state.entries_added = entries_added.unwrap_or(stream.state.entries_added);
    if max_deleted != StreamId::MIN {
        stream.state.max_deleted = max_deleted;
    }
    Ok(())
}

impl Header {
    /// Returns `true` if `XDEL` may have left a gap at or after `id`.
    pub(super) fn has_gap_from(&self, id: StreamId) -> bool {
        self.len > 0 && self.max_deleted > StreamId::MIN && self.max_deleted >= id
    }

    /// Returns the total number of entries ever added with an ID up to and including `id`, or `None` if this cannot
    /// be derived from the header.
    pub(super) fn added_up_to(&self, id: StreamId) -> Option<u64> {
        let len = self.len;
        let first = self.first_id;
        if self.entries_added == 0 || (len == 0 && id <= self.last_id) {
            return Some(self.entries_added);
        }
        if id > StreamId::MIN && id < self.max_deleted {
            return None;
        }
        if id == self.last_id {
            return Some(self.entries_added);
        }
        let is_known = id < self.last_id && id <= first && self.max_deleted < first;
        is_known.then(|| self.entries_added.saturating_sub(len) + u64::from(id == first))
    }
}

/// The number of entries that approximate trimming removes at most, unless there is a `LIMIT`.
const DEFAULT_TRIM_LIMIT: u64 = 10_000;

/// The options of `XADD` and `XTRIM`.
#[derive(Default)]
struct TrimOptions {
    threshold: Option<Threshold>,
    approximate: bool,
    limit: Option<u64>,
    references: Option<References>,
    no_create: bool,
}

impl TrimOptions {
    /// Parses the options, and returns them with the index of the first non-option argument.
    fn parse(args: &Args<'_>, is_add: bool) -> Result<(TrimOptions, usize), CommandError> {
        let mut options = TrimOptions::default();
        let mut index = 2;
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
                        "MINID" => Threshold::MinId(parse_id(args.get(index))?),
                        _ => Threshold::MaxLength(parse_non_negative(
                            args,
                            index,
                            "ERR The MAXLEN argument must be >= 0.",
                        )?),
                    });
                }
                "LIMIT" if remaining > 0 => {
                    index += 1;
                    options.limit =
                        Some(parse_non_negative(args, index, "ERR The LIMIT argument must be >= 0.")?);
                }
                "NOMKSTREAM" if is_add => options.no_create = true,
                option => match (options.references, References::of_option(option)) {
                    (None, Some(references)) => options.references = Some(references),
                    _ => break,
                },
            }
            index += 1;
        }
        // Only `XADD` has arguments after its options.
        if !is_add && index < args.len() {
            return Err(SYNTAX);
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
                let references = self.references.unwrap_or_default();
                Ok(threshold.map(|threshold| Trim { threshold, limit, references }))
            }
        }
    }
}

/// `XADD key [NOMKSTREAM] [KEEPREF | DELREF | ACKED] [MAXLEN | MINID [= | ~] threshold [LIMIT count]] * | id
/// field value [field value ...]`
pub(super) fn parse_add(args: &Args<'_>) -> ParseResult {
    let (options, index) = TrimOptions::parse(args, true)?;
    let id = match args.get(index) {
        text if text == b"*" || index == args.len() => NewId::Automatic,
        [ms @ .., b'-', b'*'] => NewId::NextIn(parse_id_part(ms)?),
        text => NewId::Exact(parse_id(text)?),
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

/// `XTRIM key MAXLEN | MINID [= | ~] threshold [LIMIT count] [KEEPREF | DELREF | ACKED]`
pub(super) fn parse_trim(args: &Args<'_>) -> ParseResult {
    const NO_STRATEGY: CommandError =
        CommandError::new("ERR syntax error, XTRIM must be called with a trimming strategy");
    let (options, _) = TrimOptions::parse(args, false)?;
    if options.threshold.is_none() && options.limit == Some(0) {
        return Err(NO_STRATEGY);
    }
    Ok(StreamCommand::Trim(args.key(1)?, options.trim()?.ok_or(NO_STRATEGY)?).into())
}

/// `XRANGE key start end [COUNT count]` and `XREVRANGE key end start [COUNT count]`
pub(super) fn parse_range(args: &Args<'_>, reverse: bool) -> ParseResult {
    let (start, end) = if reverse { (3, 2) } else { (2, 3) };
    let ids = parse_interval_start(args.get(start))?..=parse_interval_end(args.get(end))?;
    let mut count = u64::MAX;
    for index in (4..args.len()).step_by(2) {
        if args.option(index) != "COUNT" || index + 1 == args.len() {
            return Err(SYNTAX);
        }
        count = parse_clamped(args, index + 1)?;
    }
    Ok(StreamCommand::Range { key: args.key(1)?, ids, reverse, count }.into())
}

/// `XSETID key last-id [ENTRIESADDED count] [MAXDELETEDID id]`
pub(super) fn parse_set_id(args: &Args<'_>) -> ParseResult {
    let last_id = parse_id(args.get(2))?;
    let mut entries_added = None;
    let mut max_deleted = StreamId::MIN;
    for index in (4..=args.len()).step_by(2) {
        if index == args.len() {
            return Err(SYNTAX);
        }
        match &args.option(index - 1)[..] {
            "ENTRIESADDED" => {
                entries_added = Some(parse_non_negative(args, index, "ERR entries_added must be positive")?)
            }
            "MAXDELETEDID" => max_deleted = parse_id(args.get(index))?,
            _ => return Err(SYNTAX),
        }
        if last_id < max_deleted {
            return fail("ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id");
        }
    }
    Ok(StreamCommand::SetId { key: args.key(1)?, last_id, entries_added, max_deleted }.into())
}
