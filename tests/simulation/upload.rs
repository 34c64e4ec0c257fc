//! The client side of a chunked upload: one request per chunk, then a command that commits the value.

use crate::system::System;
use catstore::replica::command::{Command, FinishUpload, Put, PutPart, Request};
use catstore::replica::keyspace::upload_name;
use catstore::store::record::checksum;

pub struct Upload {
    /// The remaining chunks. The last element is sent next.
    chunks: Vec<PutPart>,
    finish: FinishUpload,
    /// The client abandons the upload when this many chunks remain.
    abandon_at: Option<usize>,
}

impl Upload {
    /// Splits the value of `put` into chunks.
    pub fn new(sys: &mut System, put: &Put) -> Upload {
        let count = sys.between(1, 4) as usize;
        let (key, upload) = (put.key.clone(), upload_name(&put.key, &sys.random.next_u64().to_string()));
        let to_chunk = |(number, value): (u32, &[u8])| {
            let (key, value, checksum) = (key.clone(), value.to_vec().into(), checksum(value));
            PutPart { key, upload, number, value, checksum }
        };
        let length = put.value.len().div_ceil(count);
        let mut chunks: Vec<PutPart> = (0..).zip(put.value.chunks(length)).map(to_chunk).collect();
        if sys.one_in(2) {
            chunks.reverse();
        }
        let finish = FinishUpload {
            key: key.clone(),
            upload,
            size: put.value.len() as u64,
            checksum: Some(put.checksum),
            content_type: String::new(),
            ttl: put.ttl,
            condition: put.condition,
        };
        Upload { chunks, finish, abandon_at: sys.one_in(8).then(|| sys.random.up_to(count - 1)) }
    }

    /// Returns the next request to send on behalf of `request`.
    pub fn next(&self, request: &Request) -> Request {
        match self.chunks.last() {
            Some(chunk) => Request { id: None, command: Command::PutPart(chunk.clone()) },
            None => Request { id: request.id.clone(), command: Command::FinishUpload(self.finish.clone()) },
        }
    }

    /// Returns the command that aborts the upload.
    pub fn abort_command(&self) -> Command {
        Command::EndUpload { key: self.finish.key.clone(), upload: self.finish.upload }
    }

    /// Whether all chunks are stored and only the final command remains.
    pub fn is_complete(&self) -> bool {
        self.chunks.is_empty()
    }

    /// Marks the current chunk as stored. Returns false if the client abandons the upload now.
    pub fn chunk_stored(&mut self) -> bool {
        self.chunks.pop();
        self.abandon_at != Some(self.chunks.len())
    }
}
