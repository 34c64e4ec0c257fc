//! The parts in which a decoded value is passed on.

use crate::api::{Item, KeyType};

/// A part of a value. The first is `Begin` or `Unsupported`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Part {
    Begin(KeyType),
    /// The next bytes of a string.
    Bytes(Vec<u8>),
    /// The next item of a collection. The entries of a stream come before its groups.
    Item(Item),
    /// The value cannot be stored, for this reason. No further parts follow.
    Unsupported(String),
    /// One of the items exceeds the limit of the reader. No further parts follow.
    TooLarge,
    /// The value can be stored, but without this part of it.
    Omitted(&'static str),
}

/// Receives the parts of a value.
pub type Sink<'a, E> = dyn FnMut(Part) -> Result<(), E> + 'a;

/// Passes parts on until the value turns out to be unsupported. The rest of it is only skipped.
pub(super) struct Output<'a, 's, E> {
    pub sink: &'a mut Sink<'s, E>,
    pub is_rejected: bool,
    /// The [size](Item::size) of the largest item.
    pub max_bytes: usize,
}

impl<E> Output<'_, '_, E> {
    pub fn send(&mut self, part: Part) -> Result<(), E> {
        let is_rejection = matches!(part, Part::Unsupported(_) | Part::TooLarge);
        if self.is_rejected {
            return Ok(());
        }
        self.is_rejected = is_rejection;
        (self.sink)(part)
    }

    pub fn reject(&mut self, reason: impl Into<String>) -> Result<(), E> {
        self.send(Part::Unsupported(reason.into()))
    }

    /// Sends an item. `None` stands for one that has a string that is too long.
    pub fn item(&mut self, item: Option<Item>) -> Result<(), E> {
        self.send(item.map_or(Part::TooLarge, Part::Item))
    }
}
