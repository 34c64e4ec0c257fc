//! The client side of a chunked upload: a pipeline of chunks, then a command that commits the value.

use crate::system::System;
use catstore::internals::access::Tenant;
use catstore::internals::kv::{FinishUpload, Set, Transaction, UploadCommand, UploadId};

/// The steps of an upload that has the same effect as a `SET`.
pub struct Upload {
    pub chunks: Vec<Transaction>,
    pub finish: Transaction,
    pub abort: Transaction,
    pub equivalent: Transaction,
}

impl Upload {
    /// Splits the value of `set` into up to four chunks.
    pub fn new(sys: &mut System, set: Set) -> Upload {
        let key = set.key.clone();
        let upload = UploadId::new(Tenant::STREAMED, &key, &sys.random.next_u64().to_string());
        let to_chunk = |(number, value): (u32, &[u8])| {
            Transaction::single(UploadCommand::put_chunk(key.clone(), upload, number, value.to_vec().into()))
        };
        let length = set.value.len().div_ceil(sys.between(1, 4) as usize);
        let mut chunks: Vec<Transaction> = (0..).zip(set.value.chunks(length)).map(to_chunk).collect();
        if sys.one_in(2) {
            chunks.reverse();
        }
        let finish = FinishUpload {
            key: key.clone(),
            upload,
            size: set.value.len() as u64,
            checksum: Some(set.checksum),
            content_type: String::new(),
            ttl: set.ttl,
            condition: set.condition,
        };
        Upload {
            chunks,
            finish: Transaction::single(UploadCommand::Finish(finish)),
            abort: Transaction::single(UploadCommand::Abort { key, upload }),
            equivalent: Transaction::single(set),
        }
    }
}
