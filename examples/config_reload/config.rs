use catstore_client::api::KeyType;
use catstore_client::error::Result;
use catstore_client::{Client, WatchEventKind, WatchOptions};
use std::collections::BTreeMap;
use std::ops::ControlFlow;

/// Maps each key to the value of its setting.
pub type Config = BTreeMap<String, String>;

/// Calls `apply` with all settings under `prefix`, and again after each change, until it returns `Break`.
pub fn follow(
    client: &Client,
    prefix: &str,
    mut apply: impl FnMut(&Config) -> ControlFlow<()>,
) -> Result<()> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let mut config = Config::new();
    let mut is_complete = false;
    for event in
        client.watch_with(prefix, WatchOptions { initial: true, values: true, ..Default::default() })?
    {
        match event?.kind {
            WatchEventKind::Put(change) if change.key_type == KeyType::String => {
                // The event omits the value if it is too large or no longer stored.
                let value = match change.value {
                    Some(value) => Some(value.0),
                    None => client.get(&change.key.0)?.map(|value| value.bytes),
                };
                config.extend(value.map(|value| (text(&change.key.0), text(&value))));
            }
            // A key that has become a collection is no longer a setting either.
            WatchEventKind::Put(change)
            | WatchEventKind::Delete(change)
            | WatchEventKind::Expire(change)
            | WatchEventKind::Evict(change) => {
                config.remove(&text(&change.key.0));
            }
            WatchEventKind::Synced => is_complete = true,
            // The keys will be listed again. Until then, the application keeps its previous settings.
            WatchEventKind::Reset(_) => {
                config = Config::new();
                is_complete = false;
            }
            WatchEventKind::Progress => continue,
        }
        if is_complete && apply(&config).is_break() {
            break;
        }
    }
    Ok(())
}
