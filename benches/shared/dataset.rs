//! Generates and loads the benchmark's keys and values.

use super::CONNECTIONS;
use super::common::{Node, Rng, Session};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Number of keys that share a hash tag.
pub const BATCH: usize = 1000;
/// Approximate limit on the value bytes in a batch, to stay below the request size limit.
const BATCH_BYTES: usize = 1 << 20;

/// A set of keys and values. Consecutive keys share a hash tag so that they can be loaded in batches.
#[derive(Debug, Clone, Copy)]
pub struct Dataset {
    pub keys: usize,
    /// Size of each value in bytes.
    pub size: usize,
}

impl Dataset {
    /// Returns key `number`. The wrk scripts must generate the same format.
    pub fn key(&self, number: usize) -> String {
        format!("{{{}}}-{number:07}", number / BATCH)
    }

    /// Stores all keys in concurrent batches. The values are incompressible binary data.
    pub fn load(&self, node: &Node) {
        let next = AtomicUsize::new(0);
        let value = json!({ "base64": BASE64.encode(Rng::new(7).bytes(self.size)) });
        let batch_len = (BATCH_BYTES / self.size.max(1)).clamp(1, BATCH);
        let work = || {
            let mut session = Session::new(node.port);
            loop {
                let first = next.fetch_add(BATCH, Ordering::Relaxed);
                if first >= self.keys {
                    return;
                }
                let put = |number: usize| json!({"op": "put", "key": self.key(number), "value": value});
                let ops: Vec<_> = (first..self.keys.min(first + BATCH)).map(put).collect();
                ops.chunks(batch_len).for_each(|batch| drop(session.batch(batch).assert_status(200)));
            }
        };
        std::thread::scope(|scope| (0..CONNECTIONS).for_each(|_| drop(scope.spawn(work))));
    }
}

/// An HTTP response without the headers that the server library generates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedResponse {
    pub headers: Vec<(String, String)>,
    pub body: Vec<u8>,
}

/// Fetches `key` from the server on `port`.
pub fn get(port: u16, key: &str) -> RecordedResponse {
    let reply = Session::new(port).request("GET", &format!("/kv/{key}"), &[], None).assert_status(200);
    let mut headers = reply.headers;
    headers.retain(|(name, _)| {
        !["content-length", "date", "connection"].contains(&name.to_lowercase().as_str())
    });
    headers.sort();
    RecordedResponse { headers, body: reply.body }
}
