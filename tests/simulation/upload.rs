//! A value that goes in as parts: one after another, with pauses, and then the command that makes them a value.

use crate::system::System;
use catstore::replica::command::{Command, FinishUpload, Put, PutPart, Request};
use catstore::replica::keyspace::upload_name;
use catstore::store::record::checksum;

/// An upload.
pub struct Upload {
    /// What is left to store, the next one last.
    parts: Vec<PutPart>,
    finish: FinishUpload,
    /// It breaks off when so many parts are left.
    breaks_off: Option<usize>,
}

impl Upload {
    /// The parts of what `put` writes.
    pub fn new(sys: &mut System, put: &Put) -> Upload {
        let count = sys.between(1, 4) as usize;
        let (key, upload) = (put.key.clone(), upload_name(&put.key, &sys.random.next_u64().to_string()));
        let part = |(number, value): (u32, &[u8])| {
            let (key, value, checksum) = (key.clone(), value.to_vec().into(), checksum(value));
            PutPart { key, upload, number, value, checksum }
        };
        let length = put.value.len().div_ceil(count);
        let mut parts: Vec<PutPart> = (0..).zip(put.value.chunks(length)).map(part).collect();
        if sys.one_in(2) {
            parts.reverse();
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
        Upload { parts, finish, breaks_off: sys.one_in(8).then(|| sys.random.up_to(count - 1)) }
    }

    /// What is to be asked next, for the write `request`.
    pub fn next(&self, request: &Request) -> Request {
        match self.parts.last() {
            Some(part) => Request { id: None, command: Command::PutPart(part.clone()) },
            None => Request { id: request.id.clone(), command: Command::FinishUpload(self.finish.clone()) },
        }
    }

    /// The command by which nothing comes of the upload.
    pub fn end(&self) -> Command {
        Command::EndUpload { key: self.finish.key.clone(), upload: self.finish.upload }
    }

    /// True once all parts are stored, and only the last command is missing.
    pub fn is_complete(&self) -> bool {
        self.parts.is_empty()
    }

    /// A part is stored. True if the upload goes on.
    pub fn part_stored(&mut self) -> bool {
        self.parts.pop();
        self.breaks_off != Some(self.parts.len())
    }
}
