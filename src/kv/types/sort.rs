//! `SORT` and `SORT_RO`.

use super::export::PageQuery;
use super::list::{self, List};
use super::sorted_set::SortedSet;
use crate::api::Item;
use crate::encoding::codec::Blob;
use crate::kv::model::number::parse_sort_weight;
use crate::kv::model::{CommandError, Failure, Key, Keys, Order, Reply, cross_slot, malformed};
use crate::kv::txn::Txn;
use crate::kv::txn::collection::dictionary::Dictionary;
use crate::store::record::ValueType;
use serde::{Deserialize, Serialize};
use std::cmp::Ordering;
use std::ops::{ControlFlow, Range};

/// The number of elements that are read at a time.
const PAGE_LEN: usize = 1000;

/// Sorts a list, a set or a sorted set. Replies with an array, or with its length if it is stored.
///
/// In a *pattern*, the first `*` stands for an element. The result names a string, or a field of a hash if it ends
/// with `->field`. The pattern `#` yields the element itself.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Sort {
    pub key: Key,
    /// The pattern of the values to sort by. If it has no `*`, the elements keep their order.
    pub by: Option<Blob>,
    /// The patterns of the values to return instead of each element.
    pub get: Vec<Blob>,
    pub order: Order,
    /// Whether values are compared as bytes instead of as numbers.
    pub alphabetic: bool,
    /// The number of elements to skip.
    pub offset: u64,
    /// The maximum number of elements.
    pub limit: u64,
    /// The key that is replaced with the result, as a list.
    pub destination: Option<Key>,
}

/// An element, and what it is sorted by.
struct Weighted {
    number: f64,
    bytes: Option<Blob>,
    element: Blob,
    /// Its position in the key.
    index: u64,
}

impl Weighted {
    fn memory(&self) -> u64 {
        (size_of::<Weighted>() + self.element.len() + self.bytes.as_ref().map_or(0, |bytes| bytes.len()))
            as u64
    }
}

impl Sort {
    pub(crate) fn keys(&self) -> Keys<'_> {
        [&self.key].into_iter().chain(&self.destination).collect()
    }

    pub(crate) fn execute(&self, txn: &mut Txn<'_>) -> Result<Reply, Failure> {
        let mut values = Vec::new();
        for element in txn.with_scratch_memory(|txn| self.select(txn))? {
            if self.get.is_empty() {
                values.push(Some(keep(txn, &element)?));
            }
            for pattern in &self.get {
                txn.charge_reply(size_of::<Reply>() as u64)?;
                values
                    .push(self.look_up(txn, pattern, &element)?.map(|value| keep(txn, &value)).transpose()?);
            }
        }
        match &self.destination {
            Some(key) => {
                list::store(txn, key, values.into_iter().map(Option::unwrap_or_default), "sortstore")
            }
            None => Ok(Reply::Array(
                values.into_iter().map(|value| value.map_or(Reply::Nil, Reply::Bytes)).collect(),
            )),
        }
    }

    /// Returns the elements of the result, in order.
    fn select(&self, txn: &mut Txn<'_>) -> Result<Vec<Blob>, Failure> {
        let entry = txn.lookup(&self.key)?;
        let Some((value_type, rows)) = entry.meta().map(|meta| (meta.value_type, meta.collection)) else {
            return Ok(Vec::new());
        };
        let length = rows.map_or(0, |rows| rows.length);
        let Range { start, end } =
            self.offset.min(length)..self.offset.saturating_add(self.limit).min(length);
        let ranks = if self.order == Order::Ascending { start..end } else { length - end..length - start };
        let mut elements = Vec::new();
        let mut add = |element: Blob| {
            elements.push(keep(txn, &element)?);
            Ok(ControlFlow::Continue(()))
        };
        match value_type {
            ValueType::List if self.is_unsorted() => {
                List::from_entry(txn, entry)?.tree.scan(txn, ranks, self.order, |at| add(at.value()?))?;
            }
            ValueType::SortedSet if self.is_unsorted() => {
                SortedSet::from_entry(txn, entry)?.walk(txn, ranks, self.order, |member| add(member.name))?;
            }
            // A set has no order to keep. Redis sorts it too if the result is stored, or returned to a script.
            ValueType::List | ValueType::Set | ValueType::SortedSet => {
                let first = self.first_in_order(txn, end as usize)?;
                elements.extend(first.into_iter().skip(start as usize).map(|weighted| weighted.element));
            }
            ValueType::String | ValueType::BlockString | ValueType::Hash | ValueType::Stream => {
                return Err(CommandError::WRONG_TYPE.into());
            }
        }
        Ok(elements)
    }

    fn is_unsorted(&self) -> bool {
        self.by.as_ref().is_some_and(|pattern| !pattern.contains(&b'*'))
    }

    /// Returns the first `count` elements in the requested order. Its memory does not depend on the number of others.
    fn first_in_order(&self, txn: &mut Txn<'_>, count: usize) -> Result<Vec<Weighted>, Failure> {
        let compare = |left: &Weighted, right: &Weighted| {
            // With `BY` and `ALPHA`, Redis leaves equal weights in the order of the key, in both directions.
            if self.alphabetic && self.by.is_some() && !self.is_unsorted() && left.bytes == right.bytes {
                return left.index.cmp(&right.index);
            }
            let by_number = left.number.partial_cmp(&right.number).unwrap_or(Ordering::Equal);
            let ordering =
                by_number.then_with(|| (&left.bytes, &left.element).cmp(&(&right.bytes, &right.element)));
            if self.order == Order::Ascending { ordering } else { ordering.reverse() }
        };
        let mut candidates = Vec::new();
        let mut memory = 0;
        let mut index = 0;
        let mut query = PageQuery { key: self.key.clone(), cursor: None, limit: PAGE_LEN, with_state: false };
        while let Some(page) = txn.with_scratch_memory(|txn| query.read(txn))? {
            for item in page.items {
                let (Item::Value(element) | Item::Scored { member: element, .. }) = item else {
                    return Err(malformed());
                };
                let weighted = self.weigh(txn, element.0.into(), index)?;
                index += 1;
                memory += weighted.memory();
                txn.with_scratch_memory(|txn| txn.charge_reply(memory))?;
                candidates.push(weighted);
                if candidates.len() > 2 * count {
                    candidates.select_nth_unstable_by(count, compare);
                    memory -= candidates.drain(count..).map(|weighted| weighted.memory()).sum::<u64>();
                }
            }
            query.cursor = page.cursor;
            if query.cursor.is_none() {
                break;
            }
        }
        // Comparisons cannot be interrupted, so they are charged in advance.
        txn.charge_rows(candidates.len() as u64 * u64::from(count.max(1).ilog2()) / 8)?;
        candidates.sort_unstable_by(compare);
        candidates.truncate(count);
        Ok(candidates)
    }

    fn weigh(&self, txn: &mut Txn<'_>, element: Blob, index: u64) -> Result<Weighted, Failure> {
        const NOT_A_NUMBER: CommandError =
            CommandError::new("ERR One or more scores can't be converted into double");
        txn.budget.charge_row()?;
        let value = match &self.by {
            Some(_) if self.is_unsorted() => None,
            Some(pattern) => self.look_up(txn, pattern, &element)?,
            None if self.alphabetic => None,
            None => Some(element.clone()),
        };
        Ok(match value {
            Some(value) if self.alphabetic => {
                Weighted { number: 0.0, bytes: Some(value.to_vec().into()), element, index }
            }
            Some(value) => Weighted {
                number: parse_sort_weight(&value).ok_or(NOT_A_NUMBER)?,
                bytes: None,
                element,
                index,
            },
            None => Weighted { number: 0.0, bytes: None, element, index },
        })
    }

    /// Returns the value that `pattern` names for `element`, if it exists and has the right type.
    fn look_up(&self, txn: &mut Txn<'_>, pattern: &Blob, element: &Blob) -> Result<Option<Blob>, Failure> {
        txn.budget.charge_work((1 + pattern.len() + element.len()) as u64)?;
        if **pattern == *b"#" {
            return Ok(Some(element.clone()));
        }
        let Some(star) = memchr::memchr(b'*', pattern) else { return Ok(None) };
        let rest = &pattern[star + 1..];
        let arrow = memchr::memmem::find(rest, b"->").filter(|arrow| arrow + 2 < rest.len());
        let name = [&pattern[..star], element, &rest[..arrow.unwrap_or(rest.len())]].concat();
        let key = Key::new(self.key.database(), name.into());
        let entry = txn.lookup(&key).map_err(|failure| match failure {
            // Redirecting the command would not help, because the sorted key is here.
            Failure::NotOwner(_) => {
                cross_slot("a pattern of SORT names a key in another group", [0, 0]).into()
            }
            failure => failure,
        })?;
        match (entry.meta().map(|meta| meta.value_type), arrow) {
            (Some(ValueType::String | ValueType::BlockString), None) => txn.read_value(&entry).map(Some),
            (Some(ValueType::Hash), Some(arrow)) => {
                let field = Dictionary::<false>::from_entry(txn, entry)?.get(txn, &rest[arrow + 2..])?;
                field.map(|field| field.value(txn)).transpose()
            }
            _ => Ok(None),
        }
    }
}

/// Charges the budget for a value, and copies it, because a slice would keep its whole page in memory.
fn keep(txn: &Txn<'_>, value: &[u8]) -> Result<Blob, Failure> {
    txn.charge_reply((size_of::<Reply>() + value.len()) as u64).map(|()| value.to_vec().into())
}
