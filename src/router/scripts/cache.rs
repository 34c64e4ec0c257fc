//! The scripts that clients can invoke by digest.
//!
//! A node caches the scripts that its clients have sent. It asks the other nodes for one that it lacks, so a pool of
//! connections behind a load balancer sees a single cache.

use crate::access::Tenant;
use crate::kv::{Script, ScriptDigest};
use crate::system::scale_to_memory;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::LazyLock;

/// The length of a digest in hexadecimal.
pub const DIGEST_LEN: usize = 40;
/// Per-tenant cache limits. When either is exceeded, the least recently used scripts are evicted.
const MAX_CACHED_SCRIPTS: usize = 1024;
const MAX_CACHED_BYTES: usize = 8 << 20;
/// The limit for all tenants together, beyond which the largest cache loses scripts.
const MAX_TOTAL_BYTES: usize = 128 << 20;

/// The cache of each token. Caches are isolated from each other, except that all admins share one.
static CACHES: LazyLock<Mutex<HashMap<Tenant, ScriptCache>>> = LazyLock::new(Mutex::default);

/// The scripts that a token's clients can invoke by digest.
#[derive(Default)]
struct ScriptCache {
    /// Each script, with the value of `uses` when it was last used.
    scripts: HashMap<ScriptDigest, (Script, u64)>,
    bytes: usize,
    uses: u64,
}

impl ScriptCache {
    fn get(&mut self, digest: &str) -> Option<Script> {
        let (script, last_used) = self.scripts.get_mut(digest)?;
        self.uses += 1;
        *last_used = self.uses;
        Some(script.clone())
    }

    /// Removes the least recently used script, and returns its size.
    fn evict(&mut self) -> Option<usize> {
        let (oldest, _) = self.scripts.values().min_by_key(|(_, last_used)| *last_used).cloned()?;
        self.scripts.remove(oldest.digest());
        self.bytes -= oldest.size();
        Some(oldest.size())
    }

    /// Adds a script that is not in the cache.
    fn insert(&mut self, script: &Script) {
        self.bytes += script.size();
        while self.scripts.len() >= MAX_CACHED_SCRIPTS || self.bytes > MAX_CACHED_BYTES {
            if self.evict().is_none() {
                break;
            }
        }
        self.uses += 1;
        self.scripts.insert(script.digest().clone(), (script.clone(), self.uses));
    }
}

fn with_cache<T>(tenant: Tenant, action: impl FnOnce(&mut ScriptCache) -> T) -> T {
    action(CACHES.lock().entry(tenant).or_default())
}

/// Returns the script with the hexadecimal `digest`, if this node has it.
pub fn get(tenant: Tenant, digest: &[u8]) -> Option<Script> {
    let digest =
        str::from_utf8(digest).ok().filter(|digest| digest.len() == DIGEST_LEN)?.to_ascii_lowercase();
    with_cache(tenant, |cache| cache.get(&digest))
}

/// Adds a script on this node.
pub fn insert(tenant: Tenant, script: &Script) {
    let mut caches = CACHES.lock();
    if caches.entry(tenant).or_default().get(script.digest()).is_some() {
        return;
    }
    let mut total = script.size() + caches.values().map(|cache| cache.bytes).sum::<usize>();
    while total > scale_to_memory(MAX_TOTAL_BYTES)
        && let Some(freed) = caches.values_mut().max_by_key(|cache| cache.bytes).and_then(ScriptCache::evict)
    {
        total -= freed;
    }
    caches.entry(tenant).or_default().insert(script);
}

/// Returns the number of the tenant's scripts on this node.
pub fn count(tenant: Tenant) -> usize {
    with_cache(tenant, |cache| cache.scripts.len())
}

pub fn flush(tenant: Tenant) {
    with_cache(tenant, std::mem::take);
}
