//! A part of a JSON message that many messages have in common.

use serde::ser::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::value::{RawValue, to_raw_value};
use std::ops::Deref;
use std::sync::{Arc, OnceLock};

/// A value that is encoded once, however often it or its clones are serialized. Its JSON is that of `T`. It must not be
/// used with another format.
#[derive(Debug, Clone, Default)]
pub struct SharedJson<T>(Arc<Shared<T>>);

#[derive(Debug, Default)]
struct Shared<T> {
    value: T,
    text: OnceLock<serde_json::Result<Box<RawValue>>>,
}

impl<T> SharedJson<T> {
    pub fn new(value: T) -> SharedJson<T> {
        SharedJson(Arc::new(Shared { value, text: OnceLock::new() }))
    }
}

impl<T> Deref for SharedJson<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0.value
    }
}

impl<T: Serialize> Serialize for SharedJson<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0.text.get_or_init(|| to_raw_value(&self.0.value)) {
            Ok(text) => text.serialize(serializer),
            Err(error) => Err(S::Error::custom(error)),
        }
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for SharedJson<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<SharedJson<T>, D::Error> {
        T::deserialize(deserializer).map(SharedJson::new)
    }
}
