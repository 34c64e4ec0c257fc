//! Produces the RDB file of `redis-cli --rdb` on a thread of its own, with the code of `catstore export`.

use crate::access::Caller;
use crate::api::BackupView;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::libraries::LibraryOwner;
use crate::kv::rdb::Dialect;
use crate::kv::{KeyspaceCommand, Transaction};
use crate::limits::{Reservation, UNCHARGED_BYTES, pools};
use crate::node::{AdminRequest, AdminResponse, Node, spawn_thread};
use crate::router::{DEFAULT_TIMEOUT, Options};
use crate::transfer::backup::{self, Snapshots};
use crate::transfer::rdb::{LibraryChoice, RdbFile, SPOOL_MEMORY_BYTES};
use bytes::Bytes;
use parking_lot::Mutex;
use std::io::{self, BufWriter, Read, Seek, SeekFrom, Write};
use std::path::Path;
use std::sync::Arc;
use tempfile::SpooledTempFile;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc;

const PIECE_BYTES: usize = UNCHARGED_BYTES;
const QUEUED_PIECES: usize = 4;
/// A batch is in memory as it arrived, decoded, and for a stream also in its new encoding.
const COPIES_OF_BATCH: usize = 3;

/// The next bytes of the file, `None` once it is complete, or why it cannot be.
type Piece = Result<Option<Vec<u8>>>;

/// An RDB file that is being produced. Dropping it stops the thread, which then releases everything.
pub(super) struct Export(mpsc::Receiver<Piece>);

impl Export {
    /// Starts a file with the databases of `caller`.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Overloaded`] if too many are in progress.
    pub(super) fn start(node: &Arc<Node>, caller: &Caller, only_functions: bool) -> Result<Export> {
        node.check_routes()?;
        node.check_opened()?;
        let permit = pools::RDB_DOWNLOADS.reserve(caller.tenant(), 1)?;
        let (sender, receiver) = mpsc::channel(QUEUED_PIECES);
        let node = Arc::clone(node);
        let caller = caller.clone();
        spawn_thread("rdb-download", move || {
            let written = write_file(&node, &caller, only_functions, &sender);
            // A client that has its file may ask for the next at once.
            drop(permit);
            // This fails only if the client is gone.
            let _ = sender.blocking_send(written.map(|()| None));
        })?;
        Ok(Export(receiver))
    }

    pub(super) async fn next(&mut self) -> Piece {
        self.0.recv().await.ok_or_else(|| Error::new(ErrorCode::Internal, "the export has failed"))?
    }
}

fn write_file(
    node: &Arc<Node>,
    caller: &Caller,
    only_functions: bool,
    sender: &mpsc::Sender<Piece>,
) -> Result<()> {
    let runtime = Builder::new_current_thread().enable_all().build();
    let runtime =
        runtime.map_err(|error| Error::new(ErrorCode::Io, "cannot start the export").cause(error))?;
    let leaders = Leaders { node, runtime, sender, caller, memory: Mutex::new(None) };
    let slots = caller.databases().slots();
    let libraries = match LibraryOwner::of(caller) {
        LibraryOwner::Cluster if !only_functions => LibraryChoice::All,
        owner => LibraryChoice::Only(owner),
    };
    let format = RdbFile::new((Dialect::Redis, None), caller.numbering(), libraries, DataSpool::new(node));
    let mut out = BufWriter::with_capacity(PIECE_BYTES, PieceWriter(sender));
    let written = backup::stream(&leaders, &slots, !only_functions, format, &mut out);
    // Dropping it would flush it, and an error can be reported only before the first piece.
    drop(out.into_parts());
    written
}

/// The snapshots of the groups, as this node reaches them with its own authority.
struct Leaders<'a> {
    node: &'a Arc<Node>,
    runtime: Runtime,
    sender: &'a mpsc::Sender<Piece>,
    caller: &'a Caller,
    /// Covers the batch that was read last.
    memory: Mutex<Option<Reservation>>,
}

impl Leaders<'_> {
    fn send(&self, target: Option<&str>, request: AdminRequest) -> Result<AdminResponse> {
        let who = self.node.address().to_owned();
        self.runtime.block_on(self.node.admin(&Caller::admin(), who, target, request, DEFAULT_TIMEOUT))
    }

    fn check_wanted(&self) -> Result<()> {
        if self.sender.is_closed() { Err(Error::new(ErrorCode::Io, "the client is gone")) } else { Ok(()) }
    }
}

impl Snapshots for Leaders<'_> {
    fn owner(&self, slot: u16) -> Option<u32> {
        self.node.view().slots.owner(slot)
    }

    fn hold(&self, group: u32) -> Result<BackupView> {
        self.check_wanted()?;
        let request = AdminRequest::BeginBackup { group, is_for_client: true };
        let AdminResponse::Json(view) = self.send(None, request)? else { return Err(unexpected_reply()) };
        let view = serde_json::from_str(&view).map_err(|error| unexpected_reply().cause(error))?;

        // The group refuses a request with the client's own authority if its number has a new owner by now.
        let probe = Transaction::single(KeyspaceCommand::Head);
        let check = self.node.router.execute_on(self.caller, group, probe, Options::new(DEFAULT_TIMEOUT));
        self.runtime.block_on(check).inspect_err(|_| self.release(&view))?;
        Ok(view)
    }

    fn read(&self, snapshot: &BackupView, position: Vec<u8>) -> Result<Bytes> {
        self.check_wanted()?;
        *self.memory.lock() = None;
        let request = AdminRequest::ReadBackup { id: snapshot.id, position };
        let AdminResponse::Bytes(batch) = self.send(Some(&snapshot.node), request)? else {
            return Err(unexpected_reply());
        };
        let mut memory = pools::REPLIES.empty(self.caller.tenant());
        memory.grow_or_overdraw(COPIES_OF_BATCH * batch.len())?;
        *self.memory.lock() = Some(memory);
        Ok(batch.0)
    }

    /// Leaves the last batch charged, because that is still being written.
    fn touch(&self, snapshot: &BackupView, request: Vec<u8>) -> Result<()> {
        self.send(Some(&snapshot.node), AdminRequest::ReadBackup { id: snapshot.id, position: request })
            .map(drop)
    }

    fn release(&self, snapshot: &BackupView) {
        if let Err(error) = self.send(Some(&snapshot.node), AdminRequest::EndBackup { id: snapshot.id }) {
            log::debug!("cannot release a snapshot: {error}");
        }
    }
}

fn unexpected_reply() -> Error {
    Error::new(ErrorCode::Internal, "a leader sent an unexpected reply during the export")
}

/// Passes bytes to the connection, and waits while that is behind.
struct PieceWriter<'a>(&'a mpsc::Sender<Piece>);

impl Write for PieceWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let piece = &bytes[..bytes.len().min(PIECE_BYTES)];
        self.0.blocking_send(Ok(Some(piece.to_vec()))).map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(piece.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Holds a large stream in a nameless file in the data directory, because `$TMPDIR` may be read-only or in memory. It
/// leaves the node its disk reserve.
struct DataSpool<'a> {
    file: SpooledTempFile,
    dir: &'a Path,
    reserve: u64,
    /// The bytes that may be written before the free space is checked again.
    allowance: usize,
}

impl DataSpool<'_> {
    fn new(node: &Node) -> DataSpool<'_> {
        let dir = &node.options().data;
        let file = tempfile::spooled_tempfile_in(SPOOL_MEMORY_BYTES, dir);
        DataSpool { file, dir, reserve: node.disk_reserve(), allowance: 0 }
    }

    /// Fails unless `bytes` more fit into memory or onto the disk.
    fn check_room(&mut self, bytes: u64) -> io::Result<()> {
        /// Covers the move from memory to the disk, and other downloads.
        const MARGIN: u64 = 4 * SPOOL_MEMORY_BYTES as u64;
        if self.file.stream_position()? + bytes <= SPOOL_MEMORY_BYTES as u64 {
            return Ok(());
        }
        let volume = rustix::fs::statvfs(self.dir)?;
        if volume.f_bavail.saturating_mul(volume.f_frsize) < self.reserve.saturating_add(MARGIN + bytes) {
            return Err(io::Error::other(
                "the disk has no room for a copy of a stream; run `catstore export`",
            ));
        }
        Ok(())
    }
}

impl Write for DataSpool<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        const CHECK_INTERVAL_BYTES: usize = 1 << 20;
        if self.allowance < bytes.len() {
            self.allowance = bytes.len().max(CHECK_INTERVAL_BYTES);
            self.check_room(self.allowance as u64)?;
        }
        self.allowance -= bytes.len();
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Read for DataSpool<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.file.read(buffer)
    }
}

impl Seek for DataSpool<'_> {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        self.file.seek(position)
    }
}
