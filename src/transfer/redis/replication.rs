//! The replica's side of the replication protocol of Redis. See `replication.c` there.
//!
//! The importer announces no port, so Sentinel cannot reach it, and therefore never promotes it.

use super::connection::{malformed, parse_length};
use super::source::{RedisClient, RedisServer, unreachable};
use crate::error::{Error, ErrorCode, Result};
use crate::transfer::temp_file::{TempFile, cannot_keep};
use std::fs::File;
use std::io::{self, BufRead as _};

/// The length of a replication ID, and of the mark that ends a snapshot of unknown length.
const ID_LEN: usize = 40;

/// A connection on which the source has started to replicate.
pub struct Link {
    pub session: RedisClient,
    /// Names the history of the source. It changes when the source restarts or is promoted.
    pub replication_id: String,
    /// The number of bytes of that history that precede the first command on this link.
    pub offset: u64,
    /// Whether a snapshot precedes the commands.
    pub is_full: bool,
}

/// What to ask the source for.
#[derive(Debug, Clone, Copy)]
pub enum Request<'a> {
    Snapshot,
    Everything,
    /// The commands after this offset of this history, or everything if they are no longer available.
    After(&'a str, u64),
}

impl Link {
    /// Connects, and starts the replication.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Unreachable`], [`ErrorCode::Unauthorized`], or [`ErrorCode::Forbidden`] if the source refuses.
    pub fn open(source: &RedisServer, request: Request<'_>) -> Result<Link> {
        let mut session = source.connect()?;
        // A server that does not know an option replies with an error. Valkey sends field TTLs only to version 9.
        let _ = session.call(&["REPLCONF", "capa", "eof", "capa", "psync2"])?;
        let _ = session.call(&["REPLCONF", "version", "9.0.0"])?;
        let (id, next) = match request {
            Request::Snapshot => {
                session.call(&["REPLCONF", "rdb-only", "1"]).map(|_| ("?", "-1".to_owned()))?
            }
            Request::Everything => ("?", "-1".to_owned()),
            Request::After(id, offset) => (id, (offset + 1).to_string()),
        };
        let reply = session.require(&["PSYNC", id, &next]).map_err(|error| match error.code() {
            ErrorCode::Forbidden if error.detail().contains("unknown command") => error.hint(
                "give the URL of Redis itself, not of Sentinel or a proxy; if your provider forbids PSYNC, \
                 import an RDB file",
            ),
            ErrorCode::Forbidden => error.hint(
                "use a user who may run PSYNC and REPLCONF, or import an RDB file if your provider forbids them",
            ),
            _ => error,
        })?;
        let parsed = match (&reply.split(' ').collect::<Vec<_>>()[..], request) {
            (["FULLRESYNC", id, offset], _) => {
                offset.parse::<i64>().ok().map(|offset| (*id, offset.max(0) as u64, true))
            }
            (["CONTINUE"], Request::After(id, offset)) => Some((id, offset, false)),
            (["CONTINUE", id], Request::After(_, offset)) => Some((*id, offset, false)),
            _ => None,
        };
        let is_valid = |id: &str| id.len() == ID_LEN && id.bytes().all(|byte| byte.is_ascii_alphanumeric());
        let (id, offset, is_full) = parsed
            .filter(|(id, ..)| is_valid(id))
            .ok_or_else(|| unreachable(&source.address, malformed()))?;
        Ok(Link { replication_id: id.to_owned(), offset, is_full, session })
    }

    /// Receives the snapshot into a temporary file. Calls `on_progress` with the number of bytes so far.
    pub fn download(&mut self, on_progress: impl Fn(u64)) -> Result<File> {
        let RedisClient { connection, address } = &mut self.session;
        let failed = |error| unreachable(address, error);
        let header = connection.next_line().map_err(failed)?;
        let (mark, mut remaining) = match (header.strip_prefix(b"$EOF:"), header.strip_prefix(b"-")) {
            (Some(mark), _) if mark.len() == ID_LEN => (Some(mark), usize::MAX),
            (_, Some(reason)) => {
                return Err(failed(io::Error::other(crate::encoding::text::excerpt(reason))));
            }
            _ => (None, parse_length(&header, b'$').map_err(failed)?),
        };
        let file = TempFile::new().map_err(spool_error)?;
        let mut tail = Vec::new();
        // Nothing follows the mark until the snapshot has been acknowledged.
        while remaining > 0 && mark != Some(&tail) {
            let bytes = connection.input().fill_buf().map_err(failed)?;
            let bytes = &bytes[..bytes.len().min(remaining)];
            let count = bytes.len();
            if count == 0 {
                return Err(failed(io::ErrorKind::UnexpectedEof.into()));
            }
            file.append(bytes).map_err(spool_error)?;
            tail.extend_from_slice(&bytes[count.saturating_sub(ID_LEN)..]);
            tail.drain(..tail.len().saturating_sub(ID_LEN));
            connection.input().consume(count);
            remaining -= count;
            on_progress(file.length());
        }
        let length = file.length() - mark.map_or(0, <[u8]>::len) as u64;
        let file = file.into_file().map_err(spool_error)?;
        file.set_len(length).map_err(spool_error)?;
        Ok(file)
    }

    /// Tells the source that everything up to `offset` is durable. It drops a replica that stays silent.
    pub fn acknowledge(&mut self, offset: u64) -> io::Result<()> {
        self.session.connection.send(&["REPLCONF", "ACK", &offset.to_string()])
    }
}

pub(super) fn spool_error(error: io::Error) -> Error {
    cannot_keep("what the source sends", error)
}

/// The error for a source that can only start over with another history.
pub fn other_history(address: &str) -> Error {
    let detail = format!(
        "{address} cannot continue the copy in catstore: it has restarted or been replaced, and may have lost data"
    );
    Error::new(ErrorCode::Conflict, detail).hint(
        "check the source, then replace the copy with --start-over; or keep it with `catstore import unlock`",
    )
}
