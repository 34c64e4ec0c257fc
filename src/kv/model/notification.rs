//! Keyspace notifications: the events that commands report, and the setting that selects them.
//!
//! See <https://redis.io/docs/latest/develop/pubsub/keyspace-notifications/>.

use super::key::Key;
use super::message::Message;
use crate::api::slots::DATABASE_COUNT;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::fmt;

/// The start of the name of every channel that notifications are published to.
pub const NOTIFICATION_CHANNELS: &[u8] = b"__key";

/// Something that has happened to a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notification {
    pub class: NotifyFlags,
    /// The name of the event, such as `lpush`.
    pub event: Cow<'static, str>,
    pub key: Key,
}

impl Notification {
    /// Returns the database that a channel or a pattern such as `__keyevent@3__:*` names.
    pub fn database_of_channel(channel: &[u8]) -> Option<u8> {
        let number =
            channel.strip_prefix(NOTIFICATION_CHANNELS)?.split(|byte| b"@_".contains(byte)).nth(1)?;
        str::from_utf8(number).ok()?.parse().ok().filter(|database| *database < DATABASE_COUNT)
    }

    /// Returns the approximate memory usage in bytes.
    pub fn weight(&self) -> usize {
        const OVERHEAD: usize = 128;
        OVERHEAD + self.key.len()
    }

    /// Returns the messages that `flags` ask for. `number` is that of the key's database, as the subscribers see it.
    pub fn messages(&self, flags: NotifyFlags, number: u8) -> impl Iterator<Item = Message> {
        let flags = if flags.contains(self.class) { flags } else { NotifyFlags::default() };
        let event = self.event.as_bytes();
        let name = self.key.name();
        let kinds = [
            (NotifyFlags::KEYSPACE, "keyspace", name, event),
            (NotifyFlags::KEYEVENT, "keyevent", event, name),
        ];
        kinds.into_iter().filter(move |(flag, ..)| flags.contains(*flag)).map(
            move |(_, kind, suffix, payload)| {
                let channel = [format!("__{kind}@{number}__:").as_bytes(), suffix].concat();
                Message::new(channel.into(), payload.to_vec().into())
            },
        )
    }
}

/// The value of `notify-keyspace-events`: classes of events, and kinds of channels.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotifyFlags(pub u16);

impl NotifyFlags {
    /// The letter of each bit, starting with the lowest.
    const LETTERS: &str = "g$lshzxetdnKEm";
    pub const GENERIC: NotifyFlags = NotifyFlags(1);
    pub const STRING: NotifyFlags = NotifyFlags(1 << 1);
    pub const LIST: NotifyFlags = NotifyFlags(1 << 2);
    pub const SET: NotifyFlags = NotifyFlags(1 << 3);
    pub const HASH: NotifyFlags = NotifyFlags(1 << 4);
    pub const SORTED_SET: NotifyFlags = NotifyFlags(1 << 5);
    pub const EXPIRED: NotifyFlags = NotifyFlags(1 << 6);
    pub const EVICTED: NotifyFlags = NotifyFlags(1 << 7);
    pub const STREAM: NotifyFlags = NotifyFlags(1 << 8);
    pub const NEW: NotifyFlags = NotifyFlags(1 << 10);
    const KEYSPACE: NotifyFlags = NotifyFlags(1 << 11);
    const KEYEVENT: NotifyFlags = NotifyFlags(1 << 12);
    /// The classes that `A` stands for.
    const ALL: NotifyFlags = NotifyFlags((1 << 10) - 1);

    /// Returns `None` if `text` has an unknown letter.
    pub fn parse(text: &[u8]) -> Option<NotifyFlags> {
        text.iter().try_fold(NotifyFlags(0), |flags, letter| {
            let bits =
                if *letter == b'A' { Self::ALL.0 } else { 1 << Self::LETTERS.find(char::from(*letter))? };
            Some(NotifyFlags(flags.0 | bits))
        })
    }

    fn contains(self, other: NotifyFlags) -> bool {
        self.0 & other.0 == other.0
    }

    /// Returns whether there is a channel to publish events to.
    pub fn has_channels(self) -> bool {
        self.contains(Self::KEYSPACE) || self.contains(Self::KEYEVENT)
    }

    /// Returns whether the events of `class` are published.
    #[inline]
    pub fn selects(self, class: NotifyFlags) -> bool {
        self.contains(class) && self.has_channels()
    }
}

impl fmt::Display for NotifyFlags {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (all, rest) = if self.contains(Self::ALL) { ("A", self.0 & !Self::ALL.0) } else { ("", self.0) };
        let letters = Self::LETTERS.char_indices().filter(|(bit, _)| rest >> bit & 1 == 1);
        write!(formatter, "{all}{}", letters.map(|(_, letter)| letter).collect::<String>())
    }
}
