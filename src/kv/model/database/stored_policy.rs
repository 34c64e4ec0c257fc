//! How the policy of a database is encoded in rows, and in messages between nodes.
//!
//! [`DatabasePolicy`] is JSON of the public API, and may gain a field in any release. `postcard` encodes a
//! struct by position, so storing it directly would change the encoding of every policy. Instead, a policy is
//! stored as its revision and a list of the settings that differ from their defaults. A cache with a limit of
//! 1,000 bytes is `[MaxSize(1000), EvictAllKeys]`.
//!
//! A later release adds a variant to [`Setting`]. Old policies then keep their encoding, and so does every
//! new policy that does not use the setting. The masters refuse the setting until the cluster version allows
//! it.

use crate::api::{DatabasePolicy, Eviction, Layout, Parent};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Variants are encoded by position, so add new ones at the end.
#[derive(Serialize, Deserialize)]
enum Setting {
    MaxSize(u64),
    EvictAllKeys,
    EvictVolatile,
    MaxTransactionMs(u64),
    Whole,
    Spread,
    Dropping,
    Generation(u32),
    Parent { database: u8, number: u8 },
    NotifyFlags(u16),
}

pub fn serialize<S: Serializer>(policy: &DatabasePolicy, serializer: S) -> Result<S::Ok, S::Error> {
    (policy.revision, settings_of(*policy)).serialize(serializer)
}

pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<DatabasePolicy, D::Error> {
    let (revision, settings): (_, Vec<Setting>) = Deserialize::deserialize(deserializer)?;
    let mut policy = DatabasePolicy { revision, ..DatabasePolicy::default() };
    for setting in settings {
        match setting {
            Setting::MaxSize(bytes) => policy.max_size = Some(bytes),
            Setting::EvictAllKeys => policy.evict = Eviction::AllKeys,
            Setting::EvictVolatile => policy.evict = Eviction::Volatile,
            Setting::MaxTransactionMs(limit) => policy.max_transaction_ms = Some(limit),
            Setting::Whole => policy.layout = Layout::Whole,
            Setting::Spread => policy.layout = Layout::Spread,
            Setting::Dropping => policy.dropping = true,
            Setting::Generation(generation) => policy.generation = generation,
            Setting::Parent { database, number } => policy.parent = Some(Parent { database, number }),
            Setting::NotifyFlags(flags) => policy.notify_flags = flags,
        }
    }
    Ok(policy)
}

fn settings_of(policy: DatabasePolicy) -> Vec<Setting> {
    // Every field is named, so that a new one does not compile until it is stored.
    let DatabasePolicy {
        revision: _,
        max_size,
        evict,
        max_transaction_ms,
        layout,
        dropping,
        generation,
        parent,
        notify_flags,
    } = policy;
    let mut settings = Vec::new();
    settings.extend(max_size.map(Setting::MaxSize));
    match evict {
        Eviction::Off => {}
        Eviction::AllKeys => settings.push(Setting::EvictAllKeys),
        Eviction::Volatile => settings.push(Setting::EvictVolatile),
    }
    settings.extend(max_transaction_ms.map(Setting::MaxTransactionMs));
    match layout {
        Layout::Auto => {}
        Layout::Whole => settings.push(Setting::Whole),
        Layout::Spread => settings.push(Setting::Spread),
    }
    if dropping {
        settings.push(Setting::Dropping);
    }
    if generation > 0 {
        settings.push(Setting::Generation(generation));
    }
    if let Some(Parent { database, number }) = parent {
        settings.push(Setting::Parent { database, number });
    }
    if notify_flags != 0 {
        settings.push(Setting::NotifyFlags(notify_flags));
    }
    settings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::model::DatabaseState;

    #[test]
    fn every_setting_keeps_its_encoding() {
        let cache = DatabasePolicy {
            revision: (1, 2),
            max_size: Some(3),
            evict: Eviction::AllKeys,
            max_transaction_ms: Some(4),
            layout: Layout::Whole,
            dropping: true,
            generation: 5,
            parent: Some(Parent { database: 6, number: 7 }),
            notify_flags: 8,
        };
        let spread =
            DatabasePolicy { evict: Eviction::Volatile, layout: Layout::Spread, ..Default::default() };
        for (policy, encoded) in [
            (cache, &[1, 2, 8, 0, 3, 1, 3, 4, 4, 6, 7, 5, 8, 6, 7, 9, 8, 0, 0][..]),
            (spread, &[0, 0, 2, 2, 5, 0, 0]),
        ] {
            let state = DatabaseState { policy, ..DatabaseState::default() };
            assert_eq!(crate::encoding::codec::encode(&state).unwrap(), encoded);
            assert_eq!(postcard::from_bytes(encoded), Ok(state));
        }
    }
}
