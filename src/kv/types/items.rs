//! Adds the items of the logical form to a collection of any type. This is the inverse of [`super::export`].

use super::hash;
use super::list::{End, ListCommand};
use super::set::SetCommand;
use super::sorted_set::{AddOptions, SortedSetCommand};
use super::stream;
use crate::api::{Item, JsonBytes, KeyType};
use crate::encoding::codec::Blob;
use crate::kv::model::number::parse_double_leniently;
use crate::kv::model::{CommandError, Failure, Key, Reply};
use crate::kv::txn::Txn;
use serde::{Deserialize, Serialize};

/// An [`Item`] in the binary encoding, which cannot tell the variants apart by their fields as JSON does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Element(#[serde(with = "TaggedItem")] pub Item);

#[derive(Serialize, Deserialize)]
#[serde(remote = "Item")]
enum TaggedItem {
    Value(JsonBytes),
    Field { field: JsonBytes, value: JsonBytes, expires_at_ms: Option<u64> },
    Scored { member: JsonBytes, score: String },
    Entry { id: String, fields: Vec<(JsonBytes, JsonBytes)> },
    Group { group: JsonBytes, last_delivered_id: String, entries_read: Option<u64> },
    Consumer { group: JsonBytes, consumer: JsonBytes },
    Pending { group: JsonBytes, consumer: JsonBytes, id: String, delivered_at: u64, deliveries: u64 },
    StreamState { last_id: String, entries_added: u64, max_deleted_id: String },
}

/// Adds `items` to `key`, and returns whether all of them were new. A stream is created even if there are none.
pub(super) fn add(
    txn: &mut Txn<'_>,
    key: &Key,
    key_type: KeyType,
    items: Vec<Item>,
) -> Result<bool, Failure> {
    fn convert<T>(items: Vec<Item>, convert: impl Fn(Item) -> Option<T>) -> Result<Vec<T>, CommandError> {
        let converted = items.into_iter().map(convert).collect::<Option<_>>();
        converted.ok_or(CommandError::new("ERR an item does not fit the type of its key"))
    }
    let value = |item| if let Item::Value(value) = item { Some(Blob::from(value.0)) } else { None };
    let key = key.clone();
    let count = items.len() as i64;
    let reply = match key_type {
        KeyType::Stream => return stream::load(txn, &key, items).map(|()| true),
        KeyType::String => return Err(CommandError::WRONG_TYPE.into()),
        KeyType::List => {
            let elements = convert(items, value)?;
            ListCommand::Push { key, end: End::Right, elements, only_if_exists: false }.execute(txn)
        }
        KeyType::Set => SetCommand::Add { key, members: convert(items, value)? }.execute(txn),
        KeyType::Hash => {
            let fields = convert(items, |item| match item {
                Item::Field { field, value, expires_at_ms } => {
                    Some((field.0.into(), value.0.into(), expires_at_ms))
                }
                _ => None,
            })?;
            hash::load(txn, &key, fields).map(Reply::Integer)
        }
        KeyType::SortedSet => {
            let members = convert(items, |item| match item {
                Item::Scored { member, score } => {
                    let number =
                        if score.is_empty() { None } else { parse_double_leniently(score.as_bytes()) };
                    Some(number.map(|number| (number, member.0.into())))
                }
                _ => None,
            })?;
            let members = members
                .into_iter()
                .collect::<Option<_>>()
                .ok_or(CommandError::new("ERR a score is not a valid float"))?;
            SortedSetCommand::Add { key, options: AddOptions::default(), members }.execute(txn)
        }
    };
    Ok(reply? == Reply::Integer(count) || key_type == KeyType::List)
}
