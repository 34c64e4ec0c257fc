//! `SORT` and `SORT_RO`.

use super::dictionary::Dictionary;
use super::list::{self, List};
use super::set::SetReader;
use super::sorted_set::SortedSet;
use crate::codec::Blob;
use crate::error::{Error, ErrorCode};
use crate::kv::model::number::parse_double_leniently;
use crate::kv::model::{CommandError, Failure, Key, Keys, Order, Reply};
use crate::kv::txn::Txn;
use crate::store::record::ValueType;
use serde::{Deserialize, Serialize};
use std::cmp::Ordering;
use std::ops::{ControlFlow, Range};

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
        let is_unsorted = self.by.as_ref().is_some_and(|pattern| !pattern.contains(&b'*'));
        let keeps_order = is_unsorted && value_type != ValueType::Set;
        let (ranks, order) = match (keeps_order, self.order) {
            (false, _) => (0..length, Order::Ascending),
            (true, Order::Ascending) => (start..end, self.order),
            (true, Order::Descending) => (length - end..length - start, self.order),
        };
        let mut elements = Vec::new();
        let mut add = |element: Blob| {
            txn.charge_reply(size_of::<Weighted>() as u64)?;
            elements.push(keep(txn, &element)?);
            Ok(ControlFlow::Continue(()))
        };
        match value_type {
            ValueType::List => {
                List::from_entry(txn, entry)?.tree.scan(txn, ranks, order, |at| add(at.value()?))
            }
            ValueType::Set => SetReader::from_entry(txn, entry)?.for_each(txn, add),
            ValueType::SortedSet => {
                SortedSet::from_entry(txn, entry)?.walk(txn, ranks, order, |member| add(member.name))
            }
            ValueType::String | ValueType::BlockString | ValueType::Hash | ValueType::Stream => {
                Err(CommandError::WRONG_TYPE.into())
            }
        }?;
        if keeps_order {
            return Ok(elements);
        }
        // A set has no order to keep. Redis sorts it too if the result is stored, or returned to a script.
        let weigh = |element| match is_unsorted {
            true => Ok(Weighted { number: 0.0, bytes: None, element }),
            false => self.weigh(txn, element),
        };
        let mut weighted = elements.into_iter().map(weigh).collect::<Result<Vec<_>, _>>()?;
        // Comparisons cannot be interrupted, so they are charged in advance.
        txn.charge_rows(length * u64::from(end.max(1).ilog2()) / 8)?;
        let compare = |left: &Weighted, right: &Weighted| {
            let by_number = left.number.partial_cmp(&right.number).unwrap_or(Ordering::Equal);
            let ordering =
                by_number.then_with(|| (&left.bytes, &left.element).cmp(&(&right.bytes, &right.element)));
            if self.order == Order::Ascending { ordering } else { ordering.reverse() }
        };
        if (end as usize) < weighted.len() {
            weighted.select_nth_unstable_by(end as usize, compare);
            weighted.truncate(end as usize);
        }
        weighted.sort_unstable_by(compare);
        Ok(weighted.into_iter().skip(start as usize).map(|weighted| weighted.element).collect())
    }

    fn weigh(&self, txn: &mut Txn<'_>, element: Blob) -> Result<Weighted, Failure> {
        const NOT_A_NUMBER: CommandError =
            CommandError::new("ERR One or more scores can't be converted into double");
        let value = match &self.by {
            Some(pattern) => self.look_up(txn, pattern, &element)?,
            None if self.alphabetic => None,
            None => Some(element.clone()),
        };
        Ok(match value {
            Some(value) if self.alphabetic => {
                Weighted { number: 0.0, bytes: Some(keep(txn, &value)?), element }
            }
            Some(value) => {
                Weighted { number: parse_double_leniently(&value).ok_or(NOT_A_NUMBER)?, bytes: None, element }
            }
            None => Weighted { number: 0.0, bytes: None, element },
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
        let Ok(key) = Key::new(self.key.database(), name.into()) else { return Ok(None) };
        let entry = txn.lookup(&key).map_err(|failure| match failure {
            // Redirecting the command would not help, because the sorted key is here.
            Failure::NotOwner(_) => {
                let error =
                    Error::new(ErrorCode::CrossSlot, "a pattern of SORT names a key in another group");
                Failure::Abort(
                    error.hint("give the keys a common {hash tag}, or select a database from 1 to 15"),
                )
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
