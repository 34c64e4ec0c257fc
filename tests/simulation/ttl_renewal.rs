//! Chunked values whose TTL changes while their slot is being copied.
//!
//! The clients overwrite their keys too often for this to happen by chance. These keys are written once and then
//! left alone. Their chunks are checked when a group starts to serve their slot, and again at the end.

use crate::keys;
use crate::system::MS;
use crate::world::{Caller, World};
use catstore::cluster::slot_migration::SlotSet;
use catstore::cluster::slots::slot;
use catstore::replica::command::{Command, Condition, FinishUpload, PutPart, Request};
use catstore::replica::keyspace::upload_name;
use catstore::replica::machine::Machine;
use catstore::replica::operation::{Action, ExpireWhen, Expiry, Operation, Operations};
use catstore::store::keys::{RECORDS, chunk, record_key};
use catstore::store::record::{checksum, decode_meta};
use std::ops::ControlFlow;

const VALUE: &[u8] = b"renewed";

impl World {
    /// Stores a chunked value with a short TTL in one of `slots`, which `leader` is about to migrate. Before
    /// the TTL ends it is removed, extended, or left to expire.
    pub fn renew_during_migration(&mut self, leader: u64, slots: &SlotSet) {
        let Some(base) = (0..keys::KEY_COUNT).map(keys::key).find(|key| slots.contains(slot(key))) else {
            return;
        };
        let key = [base, format!("-renewed-{}", self.sys.now).into_bytes()].concat();
        let (upload, ttl) = (upload_name(&key, "renewal"), self.sys.between(200, 1500));
        let (value, checksum) = (VALUE.to_vec().into(), checksum(VALUE));
        let part = PutPart { key: key.clone(), upload, number: 0, value, checksum };
        let finish = FinishUpload {
            key: key.clone(),
            upload,
            size: VALUE.len() as u64,
            checksum: Some(checksum),
            content_type: String::new(),
            ttl: Some(ttl),
            condition: Condition::Any,
        };
        for command in [Command::PutPart(part), Command::FinishUpload(finish)] {
            self.write(leader, Caller::Detached, Request { id: None, command });
        }
        let action = match self.sys.between(0, 2) {
            0 => Action::Persist,
            1 => Action::Expire(Expiry::Later(600_000), ExpireWhen::default()),
            _ => return,
        };
        self.sys.count("TTL renewed during a migration");
        let list = vec![Operation { key, if_value: None, action }];
        let command = Command::Operate(Operations::new(Vec::new(), list));
        self.sys.after(ttl / 2 * MS, move |world| {
            world.write(leader, Caller::Detached, Request { id: None, command });
        });
    }

    /// Fails unless every chunked value in the slots that worker `id` serves has all of its chunks.
    pub fn check_chunks(&mut self, id: u64) {
        let Some((_, process)) = self.workers.process(id) else { return };
        let (state, published) = (process.member.state(), process.member.machine().publish());
        let mut rows = Vec::new();
        // Reads fail only after an injected disk fault, which ends the process.
        let _ = state.scan(RECORDS.0, RECORDS.1, &mut |row, value| {
            if let (Some(key), Ok((meta, _))) = (record_key(row), decode_meta(value))
                && let Some(chunks) = meta.chunks.filter(|_| published.serves(slot(key)).is_ok())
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
