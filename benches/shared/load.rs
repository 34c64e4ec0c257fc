//! Keys and values of the benchmark, how they get into the store, and one answer of it.

use super::CONNECTIONS;
use super::common::{Node, Rng, Session};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::sync::atomic::{AtomicUsize, Ordering};

/// So many keys share a tag.
pub const BATCH: usize = 1000;
/// Bytes of values that one batch has at most, about: a body has a limit.
const BATCH_BYTES: usize = 1 << 20;

/// Keys and values. Neighbours share a tag, and with it a slot, so that many can be loaded in one batch.
#[derive(Debug, Clone, Copy)]
pub struct Data {
    pub keys: usize,
    /// Bytes of each value.
    pub size: usize,
}

impl Data {
    /// The key with this number, as the wrk scripts make it too.
    pub fn key(&self, number: usize) -> String {
        format!("{{{}}}-{number:07}", number / BATCH)
    }

    /// Puts all of it, in batches over 50 connections. The values are not text, and do not compress.
    pub fn load(&self, node: &Node) {
        let next = AtomicUsize::new(0);
        let value = json!({ "base64": BASE64.encode(Rng::new(7).bytes(self.size)) });
        let most = (BATCH_BYTES / self.size.max(1)).clamp(1, BATCH);
        let work = || {
            let mut session = Session::new(node.port);
            loop {
                let first = next.fetch_add(BATCH, Ordering::Relaxed);
                if first >= self.keys {
                    return;
                }
                let put = |number: usize| json!({"op": "put", "key": self.key(number), "value": value});
                let ops: Vec<_> = (first..self.keys.min(first + BATCH)).map(put).collect();
                ops.chunks(most).for_each(|some| drop(session.batch(some).assert_status(200)));
            }
        };
        std::thread::scope(|scope| (0..CONNECTIONS).for_each(|_| drop(scope.spawn(work))));
    }
}

/// One answer: its headers without those that every server makes itself, and its body.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    pub headers: Vec<(String, String)>,
    pub body: Vec<u8>,
}

/// What the server on `port` answers to a GET of `key`.
pub fn get(port: u16, key: &str) -> Answer {
    let reply = Session::new(port).request("GET", &format!("/kv/{key}"), &[], None).assert_status(200);
    let mut headers = reply.headers;
    headers.retain(|(name, _)| {
        !["content-length", "date", "connection"].contains(&name.to_lowercase().as_str())
    });
    headers.sort();
    Answer { headers, body: reply.body }
}
