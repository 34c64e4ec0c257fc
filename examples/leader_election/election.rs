use catstore_client::api::Condition;
use catstore_client::error::{ErrorCode, Result};
use catstore_client::{Client, PutOptions, WatchEventKind, WatchOptions};
use std::time::Duration;

/// Ownership of a key that expires unless it is renewed.
pub struct Leadership<'a> {
    /// Greater than the token of any earlier leader. A leader that was paused can keep acting after its key has
    /// expired, so downstream systems must reject any token lower than the highest they have seen.
    pub fencing_token: u64,
    client: &'a Client,
    key: &'a str,
    name: &'a str,
    ttl: Duration,
    /// The version of the key after the latest renewal.
    version: u64,
}

impl<'a> Leadership<'a> {
    /// Blocks until this process is the leader.
    pub fn campaign(client: &'a Client, key: &'a str, name: &'a str, ttl: Duration) -> Result<Self> {
        let mut candidate = Leadership { fencing_token: 0, client, key, name, ttl, version: 0 };
        // The watch reports `Synced` first, and again after a reset. Any later removal of the key triggers another
        // attempt.
        for event in client.watch_key(key, WatchOptions { initial: true, ..Default::default() })? {
            let may_be_vacant = matches!(
                event?.kind,
                WatchEventKind::Synced
                    | WatchEventKind::Delete(_)
                    | WatchEventKind::Expire(_)
                    | WatchEventKind::Evict(_)
            );
            if may_be_vacant && candidate.write(Condition::Absent)? {
                return Ok(Leadership { fencing_token: candidate.version, ..candidate });
            }
        }
        unreachable!("a watch ends only after an error")
    }

    /// Extends the TTL. Returns `false` if this process is no longer the leader.
    pub fn renew(&mut self) -> Result<bool> {
        self.write(Condition::Version(self.version))
    }

    fn write(&mut self, condition: Condition) -> Result<bool> {
        let options = PutOptions { ttl: Some(self.ttl), condition, ..Default::default() };
        match self.client.put_with(self.key, self.name, options) {
            Ok(response) => self.version = response.version,
            Err(error) if error.code() == ErrorCode::ConditionFailed => return Ok(false),
            Err(error) => return Err(error),
        }
        Ok(true)
    }
}
