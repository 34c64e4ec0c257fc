//! Commands on lists.
//!
//! A list is a [tree](crate::kv::tree) of elements without keys, so an index is a rank.

use super::args::{Args, MultiPop, SYNTAX, pop_count, wrong_arity};
use super::spec::{CommandSpec, KEYS_AND_TIMEOUT, MOVABLE_KEYS, ONE_KEY, ParseResult, TWO_KEYS, spec};
use crate::encoding::codec::Blob;
use crate::kv::model::{CommandError, Failure, Key, Keys, NotifyFlags, Order, Reply, Selection, malformed};
use crate::kv::txn::collection::{Collection, HeaderState};
use crate::kv::txn::{KeyEntry, Txn};
use crate::store::record::{ValueType, checksum};
use serde::{Deserialize, Serialize};
use std::ops::{ControlFlow, Range};

const PUSH: &str = "write denyoom fast";
const BLOCKING_POP: &str = "write blocking";
const BLOCKING_MOVE: &str = "write denyoom blocking";

pub(super) const COMMANDS: &[CommandSpec] = &[
    spec("blmove", 6, BLOCKING_MOVE, TWO_KEYS.with_first("RW access delete", "RW insert"), |args| {
        parse_move_element(args, parse_end(args, 3)?, parse_end(args, 4)?, Some(5))
    }),
    spec("blmpop", -5, "write blocking movablekeys", MOVABLE_KEYS.with("RW access delete"), |args| {
        parse_pop_many(args, true)
    }),
    spec("blpop", -3, BLOCKING_POP, KEYS_AND_TIMEOUT.with("RW access delete"), |args| {
        parse_blocking_pop(args, End::Left)
    }),
    spec("brpop", -3, BLOCKING_POP, KEYS_AND_TIMEOUT.with("RW access delete"), |args| {
        parse_blocking_pop(args, End::Right)
    }),
    spec("brpoplpush", 4, BLOCKING_MOVE, TWO_KEYS.with_first("RW access delete", "RW insert"), |args| {
        parse_move_element(args, End::Right, End::Left, Some(3))
    }),
    spec("lindex", 3, "readonly", ONE_KEY, |args| {
        Ok(ListCommand::Get { key: args.key(1)?, index: args.integer(2).ok() }.into())
    }),
    spec("linsert", 5, "write denyoom", ONE_KEY.with("RW insert"), parse_insert),
    spec("llen", 2, "readonly fast", ONE_KEY.with("RO"), |args| Ok(ListCommand::Length(args.key(1)?).into())),
    spec("lmove", 5, "write denyoom", TWO_KEYS.with_first("RW access delete", "RW insert"), |args| {
        parse_move_element(args, parse_end(args, 3)?, parse_end(args, 4)?, None)
    }),
    spec("lmpop", -4, "write movablekeys", MOVABLE_KEYS.with("RW access delete"), |args| {
        parse_pop_many(args, false)
    }),
    spec("lpop", -2, "write fast", ONE_KEY.with("RW access delete"), |args| parse_pop(args, End::Left)),
    spec("lpos", -3, "readonly", ONE_KEY, parse_position),
    spec("lpush", -3, PUSH, ONE_KEY.with("RW insert"), |args| parse_push(args, End::Left, false)),
    spec("lpushx", -3, PUSH, ONE_KEY.with("RW insert"), |args| parse_push(args, End::Left, true)),
    spec("lrange", 4, "readonly", ONE_KEY, |args| {
        Ok(ListCommand::Range { start: args.integer(2)?, stop: args.integer(3)?, key: args.key(1)? }.into())
    }),
    spec("lrem", 4, "write", ONE_KEY.with("RW delete"), parse_remove),
    spec("lset", 4, "write denyoom", ONE_KEY.with("RW update"), |args| {
        Ok(ListCommand::Set { key: args.key(1)?, index: args.integer(2).ok(), element: args.blob(3) }.into())
    }),
    spec("ltrim", 4, "write", ONE_KEY.with("RW delete"), |args| {
        Ok(ListCommand::Trim { start: args.integer(2)?, stop: args.integer(3)?, key: args.key(1)? }.into())
    }),
    spec("rpop", -2, "write fast", ONE_KEY.with("RW access delete"), |args| parse_pop(args, End::Right)),
    spec("rpoplpush", 3, "write denyoom", TWO_KEYS.with_first("RW access delete", "RW insert"), |args| {
        parse_move_element(args, End::Right, End::Left, None)
    }),
    spec("rpush", -3, PUSH, ONE_KEY.with("RW insert"), |args| parse_push(args, End::Right, false)),
    spec("rpushx", -3, PUSH, ONE_KEY.with("RW insert"), |args| parse_push(args, End::Right, true)),
];

/// One of the two ends of a list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum End {
    /// The head, at index 0.
    Left,
    /// The tail, at index -1.
    Right,
}

impl End {
    fn push_event(self) -> &'static str {
        if self == End::Left { "lpush" } else { "rpush" }
    }

    fn pop_event(self) -> &'static str {
        if self == End::Left { "lpop" } else { "rpop" }
    }
}

/// A command on lists. Negative indexes count from the tail.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ListCommand {
    /// `LPUSH`, `RPUSH`, `LPUSHX` and `RPUSHX`. Replies with the new length.
    Push {
        key: Key,
        /// Where to add the elements.
        end: End,
        /// The elements, which are added one after the other.
        elements: Vec<Blob>,
        /// Whether to push only if the key already exists.
        only_if_exists: bool,
    },
    /// `LPOP` and `RPOP`. Replies with an element, or with an array if there is a count.
    Pop {
        key: Key,
        /// Where to remove elements.
        end: End,
        /// The maximum number of elements.
        count: Option<u64>,
    },
    /// `BLPOP`, `BRPOP`, `LMPOP` and `BLMPOP`. Pops from the first key that exists, and replies with that key's
    /// name followed by what `Pop` would return. Replies with a nil array if none of the keys exist.
    PopFirst {
        keys: Vec<Key>,
        /// Where to remove elements.
        end: End,
        /// The maximum number of elements.
        count: Option<u64>,
        /// See [`ListCommand::block_timeout_ms`].
        timeout_ms: Option<u64>,
    },
    /// `LMOVE`, `RPOPLPUSH` and their blocking forms. Replies with the element or nil.
    Move {
        /// The list to pop from.
        source: Key,
        /// The list to push to.
        destination: Key,
        /// The end of the source list to pop from.
        from: End,
        /// The end of the destination list to push to.
        to: End,
        /// See [`ListCommand::block_timeout_ms`].
        timeout_ms: Option<u64>,
    },
    /// `LLEN`. Replies with an integer.
    Length(Key),
    /// `LINDEX`. Replies with an element or nil.
    Get {
        key: Key,
        /// The index, or `None` if the argument is not an integer. An invalid index is an error only if the list
        /// exists.
        index: Option<i64>,
    },
    /// `LSET`. Replies `OK`.
    Set {
        key: Key,
        /// The index, as in `Get`.
        index: Option<i64>,
        element: Blob,
    },
    /// `LRANGE`. Replies with an array.
    Range {
        key: Key,
        /// The first index.
        start: i64,
        /// The last index.
        stop: i64,
    },
    /// `LTRIM`. Replies `OK`.
    Trim {
        key: Key,
        /// The first index to keep.
        start: i64,
        /// The last index to keep.
        stop: i64,
    },
    /// `LINSERT`. Replies with the new length, 0 if the key does not exist, or -1 if the pivot is not found.
    Insert {
        key: Key,
        /// The side of the pivot on which to insert the element.
        side: End,
        /// The element to search for, from the head.
        pivot: Blob,
        element: Blob,
    },
    /// `LREM`. Replies with the number of removed elements.
    Remove {
        key: Key,
        /// The elements to remove.
        search: Search,
    },
    /// `LPOS`. Replies with an array of indexes, or with one index or nil.
    Position {
        key: Key,
        /// The elements to report.
        search: Search,
        /// Whether to reply with an array.
        as_array: bool,
    },
}

/// A search for the occurrences of an element.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Search {
    pub element: Blob,
    /// Where to start.
    pub from: End,
    /// The number of matches to ignore.
    pub skip: u64,
    /// The maximum number of matches to return. At least 1.
    pub max_matches: u64,
    /// The maximum number of elements to compare.
    pub max_compared: u64,
}

impl Search {
    /// Creates a search for the occurrence that is closest to the head.
    pub fn first(element: Blob) -> Search {
        Search { element, from: End::Left, skip: 0, max_matches: 1, max_compared: u64::MAX }
    }
}

impl ListCommand {
    /// Returns how long a blocking command waits for an element, or `None` for other commands. 0 means no limit.
    pub fn block_timeout_ms(&self) -> Option<u64> {
        match self {
            Self::PopFirst { timeout_ms, .. } | Self::Move { timeout_ms, .. } => *timeout_ms,
            _ => None,
        }
    }

    /// Returns the keys that a blocking command waits on.
    pub fn blocking_keys(&self) -> Keys<'_> {
        match self {
            Self::PopFirst { keys, .. } => keys.iter().collect(),
            Self::Move { source, .. } => [source].into(),
            _ => Keys::new(),
        }
    }

    pub(crate) fn keys(&self) -> Keys<'_> {
        match self {
            Self::Push { key, .. }
            | Self::Pop { key, .. }
            | Self::Length(key)
            | Self::Get { key, .. }
            | Self::Set { key, .. }
            | Self::Range { key, .. }
            | Self::Trim { key, .. }
            | Self::Insert { key, .. }
            | Self::Remove { key, .. }
            | Self::Position { key, .. } => [key].into(),
            Self::PopFirst { keys, .. } => keys.iter().collect(),
            Self::Move { source, destination, .. } => [source, destination].into(),
        }
    }

    pub(crate) fn is_read(&self) -> bool {
        match self {
            Self::Length(_) | Self::Get { .. } | Self::Range { .. } | Self::Position { .. } => true,
            Self::Push { .. }
            | Self::Pop { .. }
            | Self::PopFirst { .. }
            | Self::Move { .. }
            | Self::Set { .. }
            | Self::Trim { .. }
            | Self::Insert { .. }
            | Self::Remove { .. } => false,
        }
    }

    pub(crate) fn execute(&self, txn: &mut Txn<'_>) -> Result<Reply, Failure> {
        match self {
            Self::Push { key, end, elements, only_if_exists } => {
                push(txn, key, *end, elements, *only_if_exists)
            }
            Self::Pop { key, end, count } => {
                let absent = if count.is_some() { Reply::NilArray } else { Reply::Nil };
                Ok(pop(txn, key, *end, *count)?.unwrap_or(absent))
            }
            Self::PopFirst { keys, end, count, .. } => pop_first(txn, keys, *end, *count),
            Self::Move { source, destination, from, to, .. } => {
                move_element(txn, source, destination, *from, *to)
            }
            Self::Length(key) => Ok(Reply::Integer(List::open_or_new(txn, key)?.len() as i64)),
            Self::Get { key, index } => get(txn, key, *index),
            Self::Set { key, index, element } => set(txn, key, *index, element),
            Self::Range { key, start, stop } => {
                let list = List::open_or_new(txn, key)?;
                let selection = Selection::List(index_range(*start, *stop, list.len()));
                txn.reply_with(key, selection, |selection, is_full| list.read_piece(txn, selection, is_full))
            }
            Self::Trim { key, start, stop } => trim(txn, key, *start, *stop).map(|()| Reply::Ok),
            Self::Insert { key, side, pivot, element } => insert(txn, key, *side, pivot, element),
            Self::Remove { key, search } => remove(txn, key, search),
            Self::Position { key, search, as_array } => {
                let found = List::open_or_new(txn, key)?.search(txn, search)?;
                let mut found = found.into_iter().map(|index| Reply::Integer(index as i64));
                Ok(if *as_array { Reply::Array(found.collect()) } else { found.next().unwrap_or(Reply::Nil) })
            }
        }
    }
}

fn parse_end(args: &Args<'_>, index: usize) -> Result<End, CommandError> {
    match &args.option(index)[..] {
        "LEFT" => Ok(End::Left),
        "RIGHT" => Ok(End::Right),
        _ => Err(SYNTAX),
    }
}

/// Returns the end of the list to start from, given the sign of a count or rank.
fn end_from_sign(number: i64) -> End {
    if number < 0 { End::Right } else { End::Left }
}

fn unlimited_if_zero(limit: u64) -> u64 {
    if limit == 0 { u64::MAX } else { limit }
}

fn parse_push(args: &Args<'_>, end: End, only_if_exists: bool) -> ParseResult {
    let elements = (2..args.len()).map(|index| args.blob(index)).collect();
    Ok(ListCommand::Push { key: args.key(1)?, end, elements, only_if_exists }.into())
}

fn parse_pop(args: &Args<'_>, end: End) -> ParseResult {
    if args.len() > 3 {
        return Err(wrong_arity(&args.name()));
    }
    Ok(ListCommand::Pop { count: pop_count(args)?, key: args.key(1)?, end }.into())
}

fn parse_blocking_pop(args: &Args<'_>, end: End) -> ParseResult {
    let last = args.len() - 1;
    let timeout_ms = Some(args.timeout_ms(last)?);
    Ok(ListCommand::PopFirst { keys: args.keys(1..last)?, end, count: None, timeout_ms }.into())
}

fn parse_pop_many(args: &Args<'_>, blocks: bool) -> ParseResult {
    let MultiPop { keys, end, count, timeout_ms } = MultiPop::parse(args, blocks, parse_end)?;
    Ok(ListCommand::PopFirst { keys, end, count: Some(count), timeout_ms }.into())
}

fn parse_move_element(args: &Args<'_>, from: End, to: End, timeout_index: Option<usize>) -> ParseResult {
    let timeout_ms = timeout_index.map(|index| args.timeout_ms(index)).transpose()?;
    Ok(ListCommand::Move { source: args.key(1)?, destination: args.key(2)?, from, to, timeout_ms }.into())
}

/// `LINSERT key BEFORE|AFTER pivot element`
fn parse_insert(args: &Args<'_>) -> ParseResult {
    let side = match &args.option(2)[..] {
        "BEFORE" => End::Left,
        "AFTER" => End::Right,
        _ => return Err(SYNTAX),
    };
    Ok(ListCommand::Insert { key: args.key(1)?, side, pivot: args.blob(3), element: args.blob(4) }.into())
}

/// `LREM key count element`
fn parse_remove(args: &Args<'_>) -> ParseResult {
    let count = args.integer(2)?;
    let from = end_from_sign(count);
    let max_matches = unlimited_if_zero(count.unsigned_abs());
    let search = Search { from, max_matches, ..Search::first(args.blob(3)) };
    Ok(ListCommand::Remove { key: args.key(1)?, search }.into())
}

/// `LPOS key element [RANK rank] [COUNT count] [MAXLEN length]`
fn parse_position(args: &Args<'_>) -> ParseResult {
    const ZERO_RANK: CommandError = CommandError::new(
        "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative to \
         start from the end of the list",
    );
    let mut search = Search::first(args.blob(2));
    let mut as_array = false;
    for index in (3..args.len()).step_by(2) {
        if index + 1 == args.len() {
            return Err(SYNTAX);
        }
        let limit = |error| args.at_least(index + 1, 0, error).map(unlimited_if_zero);
        match &args.option(index)[..] {
            "RANK" => {
                let rank = args.integer(index + 1)?;
                if rank == i64::MIN {
                    return Err(format!(
                        "ERR value is out of range, value must between {} and {}",
                        -i64::MAX,
                        i64::MAX
                    )
                    .into());
                }
                search.skip = rank.unsigned_abs().checked_sub(1).ok_or(ZERO_RANK)?;
                search.from = end_from_sign(rank);
            }
            "COUNT" => {
                search.max_matches = limit("ERR COUNT can't be negative")?;
                as_array = true;
            }
            "MAXLEN" => search.max_compared = limit("ERR MAXLEN can't be negative")?,
            _ => return Err(SYNTAX),
        }
    }
    Ok(ListCommand::Position { key: args.key(1)?, search, as_array }.into())
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Header;

impl HeaderState for Header {
    const TYPE: ValueType = ValueType::List;

    fn len(list: &List<'_>) -> u64 {
        list.tree.len()
    }
}

pub(super) type List<'k> = Collection<'k, Header>;

impl List<'_> {
    /// Returns the indexes of up to `count` elements at `end`, and the order that starts with the outermost.
    fn outermost(&self, end: End, count: u64) -> (Range<u64>, Order) {
        match end {
            End::Left => (0..count.min(self.len()), Order::Ascending),
            End::Right => (self.len().saturating_sub(count)..self.len(), Order::Descending),
        }
    }

    /// Converts an index that a client supplied. Returns `None` if it is out of range.
    fn resolve(&self, index: Option<i64>) -> Result<Option<u64>, Failure> {
        let index = index.ok_or(CommandError::NOT_AN_INTEGER)?;
        let index = if index < 0 { self.len().checked_add_signed(index) } else { Some(index as u64) };
        Ok(index.filter(|index| *index < self.len()))
    }

    /// Returns the elements at `indexes` as replies, or as many as it takes for `is_full` to return `true`.
    fn read(
        &self,
        txn: &Txn<'_>,
        indexes: Range<u64>,
        order: Order,
        is_full: &dyn Fn() -> bool,
    ) -> Result<Vec<Reply>, Failure> {
        let mut elements = Vec::with_capacity((indexes.end - indexes.start).min(1024) as usize);
        self.tree.scan(txn, indexes, order, |element| {
            elements.push(txn.bulk(element.value()?)?);
            Ok(if is_full() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })?;
        Ok(elements)
    }

    fn read_piece(
        &self,
        txn: &Txn<'_>,
        selection: &mut Selection,
        is_full: &dyn Fn() -> bool,
    ) -> Result<Reply, Failure> {
        let Selection::List(indexes) = selection else { return Err(malformed()) };
        let elements = self.read(txn, indexes.clone(), Order::Ascending, is_full)?;
        indexes.start += elements.len() as u64;
        Ok(Reply::Array(elements))
    }

    /// Returns the indexes of the matches, in the order in which they were found.
    fn search(&self, txn: &Txn<'_>, search: &Search) -> Result<Vec<u64>, Failure> {
        txn.budget.charge_work(search.element.len() as u64)?;
        let mut found = Vec::new();
        let mut skip = search.skip;
        let checksum = checksum(&search.element);
        let (mut indexes, order) = self.outermost(search.from, search.max_compared);
        self.tree.scan(txn, indexes.clone(), order, |element| {
            let index = order.next(&mut indexes).ok_or_else(malformed)?;
            if element.has_value(&search.element, checksum)? {
                match skip {
                    0 => txn.charge_reply(size_of::<Reply>() as u64).map(|()| found.push(index))?,
                    _ => skip -= 1,
                }
            }
            let is_done = found.len() as u64 >= search.max_matches;
            Ok(if is_done { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })?;
        Ok(found)
    }

    fn insert(&mut self, txn: &Txn<'_>, index: u64, element: &Blob) -> Result<(), Failure> {
        txn.check_element(&[], element)?;
        self.tree.insert(txn, index, element.clone())
    }

    fn push(&mut self, txn: &Txn<'_>, end: End, element: &Blob) -> Result<(), Failure> {
        self.insert(txn, if end == End::Left { 0 } else { self.len() }, element)
    }
}

/// Implements [`super::pieces::read_piece`].
pub(super) fn read_piece(
    txn: &Txn<'_>,
    entry: KeyEntry<'_>,
    selection: &mut Selection,
    is_full: &dyn Fn() -> bool,
) -> Result<Reply, Failure> {
    List::from_entry(txn, entry)?.read_piece(txn, selection, is_full)
}

/// Converts inclusive indexes, which count from the end if they are negative, to a range within `0..length`.
pub(super) fn index_range(start: i64, stop: i64, length: u64) -> Range<u64> {
    let absolute = |index: i64| if index < 0 { index + length as i64 } else { index };
    let start = absolute(start).max(0);
    let stop = absolute(stop).min(length as i64 - 1);
    if start > stop { 0..0 } else { start as u64..stop as u64 + 1 }
}

fn push(
    txn: &mut Txn<'_>,
    key: &Key,
    end: End,
    elements: &[Blob],
    only_if_exists: bool,
) -> Result<Reply, Failure> {
    let mut list = List::open_or_new(txn, key)?;
    if only_if_exists && !list.exists() {
        return Ok(Reply::Integer(0));
    }
    if end == End::Right && elements.len() > 1 {
        elements.iter().try_for_each(|element| txn.check_element(&[], element))?;
        list.tree.append_all(txn, &Vec::from_iter(elements.iter().map(|element| ([], element.clone()))))?;
    } else {
        elements.iter().try_for_each(|element| list.push(txn, end, element))?;
    }
    save_with_length(txn, list, end.push_event())
}

/// Replaces `key` with a list of `elements`, and replies with their number.
pub(super) fn store(
    txn: &mut Txn<'_>,
    key: &Key,
    elements: impl IntoIterator<Item = Blob>,
    event: &'static str,
) -> Result<Reply, Failure> {
    let mut list = List::replace(txn, key)?;
    elements.into_iter().try_for_each(|element| list.push(txn, End::Right, &element))?;
    save_with_length(txn, list, event)
}

fn save_with_length(txn: &mut Txn<'_>, list: List<'_>, event: &'static str) -> Result<Reply, Failure> {
    let length = Reply::Integer(list.len() as i64);
    list.save_as(txn, event).map(|()| length)
}

/// Returns `None` if the key is absent.
fn pop(txn: &mut Txn<'_>, key: &Key, end: End, count: Option<u64>) -> Result<Option<Reply>, Failure> {
    let Some(mut list) = List::open(txn, key)? else { return Ok(None) };
    let (indexes, order) = list.outermost(end, count.unwrap_or(1));
    let mut elements = list.read(txn, indexes.clone(), order, &|| false)?;
    if !indexes.is_empty() {
        list.tree.remove_range(txn, indexes)?;
        list.save_as(txn, end.pop_event())?;
    }
    Ok(if count.is_some() { Some(Reply::Array(elements)) } else { elements.pop() })
}

fn pop_first(txn: &mut Txn<'_>, keys: &[Key], end: End, count: Option<u64>) -> Result<Reply, Failure> {
    for key in keys {
        if let Some(popped) = pop(txn, key, end, count)? {
            return Ok(Reply::Array(vec![txn.bulk(key.name().to_vec().into())?, popped]));
        }
    }
    Ok(Reply::NilArray)
}

fn move_element(
    txn: &mut Txn<'_>,
    source: &Key,
    destination: &Key,
    from: End,
    to: End,
) -> Result<Reply, Failure> {
    let Some(mut list) = List::open(txn, source)? else { return Ok(Reply::Nil) };
    let (indexes, _) = list.outermost(from, 1);
    let element = list.tree.at(txn, indexes.start, |element| element.value())?;
    list.tree.remove_range(txn, indexes)?;
    // As in Redis, the push is reported first.
    if source == destination {
        list.push(txn, to, &element)?;
        txn.notify(NotifyFlags::LIST, to.push_event(), destination)?;
    } else {
        let mut target = List::open_or_new(txn, destination)?;
        target.push(txn, to, &element)?;
        target.save_as(txn, to.push_event())?;
    }
    list.save_as(txn, from.pop_event())?;
    txn.bulk(element)
}

fn get(txn: &mut Txn<'_>, key: &Key, index: Option<i64>) -> Result<Reply, Failure> {
    let Some(list) = List::open(txn, key)? else { return Ok(Reply::Nil) };
    let Some(index) = list.resolve(index)? else { return Ok(Reply::Nil) };
    txn.bulk(list.tree.at(txn, index, |element| element.value())?)
}

fn set(txn: &mut Txn<'_>, key: &Key, index: Option<i64>, element: &Blob) -> Result<Reply, Failure> {
    let mut list = List::open(txn, key)?.ok_or(CommandError::new("ERR no such key"))?;
    let index = list.resolve(index)?.ok_or(CommandError::new("ERR index out of range"))?;
    txn.check_element(&[], element)?;
    list.tree.replace(txn, index, element.clone())?;
    list.save_as(txn, "lset").map(|()| Reply::Ok)
}

fn trim(txn: &mut Txn<'_>, key: &Key, start: i64, stop: i64) -> Result<(), Failure> {
    let Some(mut list) = List::open(txn, key)? else { return Ok(()) };
    let kept = index_range(start, stop, list.len());
    list.tree.remove_range(txn, kept.end..list.len())?;
    list.tree.remove_range(txn, 0..kept.start)?;
    // As in Redis, the key counts as modified even if nothing was removed.
    list.save_as(txn, "ltrim")
}

fn insert(txn: &mut Txn<'_>, key: &Key, side: End, pivot: &Blob, element: &Blob) -> Result<Reply, Failure> {
    let Some(mut list) = List::open(txn, key)? else { return Ok(Reply::Integer(0)) };
    let Some(index) = list.search(txn, &Search::first(pivot.clone()))?.pop() else {
        return Ok(Reply::Integer(-1));
    };
    list.insert(txn, index + u64::from(side == End::Right), element)?;
    save_with_length(txn, list, "linsert")
}

fn remove(txn: &mut Txn<'_>, key: &Key, search: &Search) -> Result<Reply, Failure> {
    let mut list = List::open_or_new(txn, key)?;
    if !list.exists() {
        txn.withdraw(key, None);
    }
    let mut found = txn.with_scratch_memory(|txn| list.search(txn, search))?;
    if found.is_empty() {
        return Ok(Reply::Integer(0));
    }
    found.sort_unstable();
    for run in found.chunk_by(|index, next| index + 1 == *next).rev() {
        list.tree.remove_range(txn, run[0]..run[0] + run.len() as u64)?;
    }
    list.save_as(txn, "lrem").map(|()| Reply::Integer(found.len() as i64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_ranges_are_clamped() {
        for ((start, stop), expected) in [
            ((0, -1), 0..5),
            ((-2, 100), 3..5),
            ((3, 2), 0..0),
            ((5, 9), 0..0),
            ((0, -6), 0..0),
            ((i64::MIN, i64::MAX), 0..5),
        ] {
            assert_eq!(index_range(start, stop, 5), expected, "{start} {stop}");
        }
        assert_eq!(index_range(0, -1, 0), 0..0);
    }
}
