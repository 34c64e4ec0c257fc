//! Chunked values whose TTL changes while their slot is being copied.
//!
//! The clients overwrite their keys too often for this to happen by chance. This module therefore uses separate
//! keys that are written only once. Their chunks are checked when a group starts to serve their slot, and again at
//! the end of the run.

use crate::clients::keys;
use crate::clients::upload::Upload;
use crate::system::MS;
use crate::world::World;
use catstore::internals::kv::{ExpireFlags, Expiry, Key, KeyCommand, Set, Transaction, Ttl};
use catstore::internals::replica::StateMachine;
use catstore::internals::store::keys::{RECORDS, chunk, record_key};
use catstore::internals::store::record::decode_meta;
use catstore_client::api::SlotSet;
use catstore_client::api::slots::slot;
use std::ops::ControlFlow;

const VALUE: &str = "renewed";

impl World {
    /// Stores a chunked value with a short TTL in one of `slots`, which `leader` is about to migrate. The TTL is
    /// then removed, extended, or allowed to expire.
    pub fn renew_during_migration(&mut self, leader: u64, slots: &SlotSet) {
        let Some(base) = (0..keys::KEY_COUNT).map(keys::key).find(|key| slots.contains(slot(key))) else {
            return;
        };
        let name = [&base[..], format!("-renewed-{}", self.sys.now).as_bytes()].concat();
        let key = Key::from_stored(name.into()).expect("the key has a valid length");
        let ttl = self.sys.between(200, 1500);
        let upload = Upload::new(
            &mut self.sys,
            Set { ttl: Ttl::from_millis(Some(ttl)), ..Set::new(key.clone(), VALUE.into()) },
        );
        upload.chunks.into_iter().chain([upload.finish]).for_each(|step| self.write(leader, step));
        let renewal = match self.sys.between(0, 2) {
            0 => KeyCommand::Persist(key),
            1 => KeyCommand::Expire { key, expiry: Expiry::In(600_000), flags: ExpireFlags::default() },
            _ => return,
        };
        self.sys.count("TTL renewed during a migration");
        self.sys.after(ttl / 2 * MS, move |world| world.write(leader, Transaction::single(renewal)));
    }

    /// Checks that no chunked value served by worker `id` is missing a chunk.
    pub fn check_chunks(&mut self, id: u64) {
        let Some((_, process)) = self.workers.process(id) else { return };
        let state = process.member.state();
        let published = process.member.machine().publish();
        let mut rows = Vec::new();
        // Reads fail only after an injected disk fault, which ends the process.
        let _ = state.scan(RECORDS.0, RECORDS.1, &mut |row, value| {
            if let (Some(key), Ok((meta, _))) = (record_key(row), decode_meta(value))
                && let Some(chunks) = meta.chunks
                && published.check_serves(slot(key)).is_ok()
            {
                let count = meta.size.div_ceil(chunks.chunk_size.into()) as u32;
                rows.extend((0..count).map(|number| (key.to_vec(), chunk(slot(key), chunks.upload, number))));
            }
            ControlFlow::Continue(())
        });
        if let Some((key, _)) = rows.iter().find(|(_, chunk)| matches!(state.get(chunk), Ok(None))) {
            self.sys
                .fail(format!("worker {id} serves {}, which lacks a chunk", String::from_utf8_lossy(key)));
        }
    }
}
