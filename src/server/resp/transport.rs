//! Buffered input and output for a Redis connection.
//!
//! Commands are executed only while the client accepts their replies. Input is still read while execution is
//! paused, because many clients send a whole pipeline before they read anything. Both buffers are charged to the
//! node's memory budgets. A client that still does not read once the input buffer is full is disconnected by the
//! TCP user timeout.

use super::encoder::{Encoder, Step, write_line, write_number, write_simple};
use super::parser::{MAX_REQUEST_BYTES, Parser};
use crate::access::{Caller, Role, Tenant};
use crate::clock::{Instant, timeout, timeout_at};
use crate::kv::{ChunkedValue, Reply, StreamedReply};
use crate::limits::{Reservation, UNCHARGED_BYTES, pools};
use crate::node::Node;
use crate::router::Download;
use crate::server::socket::Socket;
use crate::system::scale_to_memory;
use bytes::{BufMut as _, BytesMut};
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWrite as _, AsyncWriteExt as _};
use tokio::time::sleep;

/// Execution pauses while this much output is unsent.
const OUTPUT_HIGH_WATER: usize = 64 << 10;
/// A client that has sent this much input without reading is probably blocked in a write. Execution then
/// continues until [`MAX_UNSENT_BYTES`] of output are buffered, because replies are often smaller than requests.
const LONG_PIPELINE_BYTES: usize = 1 << 20;
const MAX_UNSENT_BYTES: usize = 16 << 20;
/// How much input is buffered while a pipeline commits. It is the size of the next one.
const READ_AHEAD_BYTES: usize = 1 << 20;
/// How long an incomplete request may make no progress.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a request waits for memory without [`OVERDRAFT_PROGRESS`], and how often it checks for some. It outlasts a
/// request that has stalled in its turn.
const MEMORY_TIMEOUT: Duration = REQUEST_TIMEOUT.saturating_add(Duration::from_secs(5));
const MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The minimum free capacity for a read between requests.
const IDLE_READ_BYTES: usize = 1024;
/// While the reply budget is exceeded, a client that accepts no output for this long is disconnected.
const OVER_BUDGET_WRITE_TIMEOUT: Duration = Duration::from_millis(200);
/// How long a client has to read its last replies.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Counts the turns that requests have had to overdraw their memory, and each MiB that arrives during one.
static OVERDRAFT_PROGRESS: AtomicU64 = AtomicU64::new(0);

/// A client's socket with its buffers.
pub(super) struct Transport {
    node: Arc<Node>,
    socket: Socket,
    /// Holds the input buffer.
    pub parser: Parser,
    /// Whether the client has shut down its side. It may still read.
    pub end_of_input: bool,
    /// Bytes read and written since this counter was last reset.
    pub traffic: usize,
    /// The size of the requests that were parsed but have not been executed yet, in bytes.
    pub pending_request_bytes: usize,
    /// The most input that [`Transport::read_ahead`] has buffered. Any request that was parsed from that
    /// buffer keeps all of it in memory, so it stays charged until the caller resets it.
    pub read_ahead_bytes: usize,
    /// The size of the replies that are complete but not encoded yet, in bytes.
    pub pending_reply_bytes: usize,
    output: Vec<u8>,
    /// The length of the prefix of `output` that has been written.
    sent: usize,
    /// TLS may hold back written data until it is flushed.
    needs_flush: bool,
    tenant: Tenant,
    may_overdraw: bool,
    input_memory: Option<Reservation>,
    /// Held while the input exceeds `input_memory`.
    overdraft: Option<Reservation>,
    output_memory: Option<Reservation>,
}

impl Transport {
    pub(super) fn new(node: Arc<Node>, socket: Socket) -> Transport {
        Transport {
            node,
            socket,
            parser: Parser::default(),
            end_of_input: false,
            traffic: 0,
            pending_request_bytes: 0,
            read_ahead_bytes: 0,
            pending_reply_bytes: 0,
            output: Vec::new(),
            sent: 0,
            needs_flush: false,
            tenant: Tenant::ADMIN,
            may_overdraw: false,
            input_memory: None,
            overdraft: None,
            output_memory: None,
        }
    }

    /// Sets the caller whose limits apply from now on.
    pub(super) fn set_caller(&mut self, caller: Option<&Caller>) {
        let tenant = caller.map_or(Tenant::ADMIN, Caller::tenant);
        self.may_overdraw = caller.is_some_and(|caller| caller.role >= Role::Write);
        if std::mem::replace(&mut self.tenant, tenant) != tenant {
            self.input_memory = None;
            self.overdraft = None;
            self.output_memory = None;
        }
    }

    /// Returns the number of bytes of output that have not been written yet.
    pub(super) fn unsent(&self) -> usize {
        self.output.len() - self.sent
    }

    /// Returns whether [`Transport::transfer`] has anything to write or flush.
    pub(super) fn has_output(&self) -> bool {
        self.unsent() > 0 || self.needs_flush
    }

    /// Updates the memory reservation for buffered input. Returns `false` if the budget cannot cover it.
    pub(super) fn charge_input(&mut self) -> bool {
        let bytes = self.read_ahead_bytes.max(self.parser.bytes() + self.pending_request_bytes);
        if bytes <= UNCHARGED_BYTES {
            // An idle connection must not keep the allocation of its last large request.
            if self.input_memory.take().is_some() {
                self.parser.buffer = BytesMut::from(&self.parser.buffer[..]);
                self.overdraft = None;
            }
            return true;
        }
        let reserve = || pools::REQUESTS.empty(self.tenant);
        let memory = self.input_memory.get_or_insert_with(reserve);
        if memory.resize(bytes).is_ok() {
            self.overdraft = None;
            return true;
        }
        if self.overdraft.is_some() {
            // The overdraft covers all of the request, so a slow one does not keep the pool from others.
            memory.set_unchecked(0);
        }
        self.overdraft.is_some() && bytes <= scale_to_memory(MAX_REQUEST_BYTES + READ_AHEAD_BYTES)
    }

    /// Like [`Transport::charge_input`], but waits for the memory. Requests that have each received a part could wait
    /// for one another forever, so they take turns to overdraw the budget.
    pub(super) fn wait_for_input_memory(&mut self) -> impl Future<Output = bool> {
        // Boxed because it is rarely needed, and would enlarge every connection's future.
        Box::pin(async {
            let mut deadline = Instant::now() + MEMORY_TIMEOUT;
            let mut progress = OVERDRAFT_PROGRESS.load(Relaxed);
            let mut turn = pin!(pools::OVERDRAFTS.acquire(self.tenant, 1));
            while !self.charge_input() {
                if !self.may_overdraw || self.overdraft.is_some() || Instant::now() > deadline {
                    return false;
                }
                self.overdraft = timeout(MEMORY_POLL_INTERVAL, &mut turn).await.ok();
                let latest = OVERDRAFT_PROGRESS.fetch_add(self.overdraft.is_some().into(), Relaxed);
                if std::mem::replace(&mut progress, latest) != latest {
                    deadline = Instant::now() + MEMORY_TIMEOUT;
                }
            }
            true
        })
    }

    /// Updates the memory reservation for buffered output. The memory is reserved even if that exceeds the
    /// budget, in which case this returns `false`.
    pub(super) fn charge_output(&mut self) -> bool {
        let bytes = self.output.len() + self.pending_reply_bytes;
        if bytes <= UNCHARGED_BYTES {
            self.output_memory = None;
            return true;
        }
        let reserve = || pools::REPLIES.empty(self.tenant);
        let memory = self.output_memory.get_or_insert_with(reserve);
        memory.set_unchecked(bytes);
        memory.grow(0).is_ok()
    }

    /// Buffers an error reply, regardless of backpressure.
    pub(super) fn write_error(&mut self, text: &str) {
        write_line(&mut self.output, b'-', text);
    }

    /// Sends the finished replies if that needs no waiting, and returns the error with which the connection must end.
    #[cold]
    pub(super) fn hang_up(&mut self) -> io::Error {
        let _ = self.write_now();
        io::Error::new(io::ErrorKind::ConnectionAborted, "this node cannot serve the client")
    }

    /// Buffers `reply` if it is short and there is room. Otherwise returns `false`, and the caller must use
    /// [`Transport::write_reply`].
    pub(super) fn try_write_reply(&mut self, reply: &Reply) -> bool {
        self.unsent() < OUTPUT_HIGH_WATER && write_simple(&mut self.output, reply)
    }

    /// Encodes `reply`, waiting for the client whenever too much output is unsent.
    ///
    /// # Errors
    ///
    /// Fails if the client has disconnected or the reply cannot be completed. The connection must then be closed.
    pub(super) async fn write_reply(
        &mut self,
        reply: Reply,
        resp3: bool,
        caller: Option<&Caller>,
    ) -> io::Result<()> {
        self.write_encoded(Encoder::new(reply, resp3), resp3, caller).await
    }

    async fn write_encoded(
        &mut self,
        mut encoder: Encoder,
        resp3: bool,
        caller: Option<&Caller>,
    ) -> io::Result<()> {
        loop {
            // The futures below are boxed because they are rarely needed and would otherwise enlarge every
            // connection's future.
            match encoder.encode(&mut self.output, self.sent + OUTPUT_HIGH_WATER) {
                Step::Done => return Ok(()),
                Step::Full => Box::pin(self.wait_for_client()).await?,
                Step::Bulk(bytes) => {
                    write_number(&mut self.output, b'$', bytes.len() as i64);
                    Box::pin(self.write_bytes(&bytes)).await?;
                    self.output.extend_from_slice(b"\r\n");
                }
                Step::Chunked(value) => {
                    let caller = caller.ok_or(io::ErrorKind::PermissionDenied)?;
                    Box::pin(self.write_chunked(caller, value)).await?;
                }
                Step::Streamed(reply) => Box::pin(self.write_streamed(*reply, resp3)).await?,
            }
        }
    }

    /// Like [`Transport::write_reply`], but for a pub/sub message or confirmation.
    pub(super) async fn write_push(&mut self, elements: Vec<Reply>, resp3: bool) -> io::Result<()> {
        write_number(&mut self.output, if resp3 { b'>' } else { b'*' }, elements.len() as i64);
        for element in elements {
            self.write_reply(element, resp3, None).await?;
        }
        Ok(())
    }

    /// Sends `bytes` without framing, and waits until the socket has taken all output.
    pub(super) async fn send_raw(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.output.extend_from_slice(bytes);
        while self.has_output() {
            self.transfer(0).await?;
        }
        Ok(())
    }

    /// Keeps the kernel from taking a client that pauses a download for one that has gone.
    pub(super) fn expect_slow_reader(&mut self) -> io::Result<()> {
        crate::system::set_user_timeout(self.socket.tcp(), crate::router::DOWNLOAD_TIMEOUT_MS)
    }

    async fn write_bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        for slice in bytes.chunks(OUTPUT_HIGH_WATER) {
            self.output.extend_from_slice(slice);
            self.wait_for_client().await?;
        }
        Ok(())
    }

    /// Streams a chunked value. RESP cannot report a failure after the length has been sent, so the connection
    /// is closed in that case.
    async fn write_chunked(&mut self, caller: &Caller, value: ChunkedValue) -> io::Result<()> {
        let size = value.size;
        let mut chunks = Download::new(&self.node.router.reader, caller, value, 0..size, b"the key");
        let mut slice = match chunks.next().await {
            Ok(slice) => slice,
            Err(error) => {
                // The command may have been a write, such as `GETDEL`, so the error must not be one that clients
                // retry.
                self.write_error(&format!("ERR the command was executed, but {}", error.detail()));
                return Ok(());
            }
        };
        write_number(&mut self.output, b'$', size as i64);
        while let Some(bytes) = slice {
            self.write_bytes(&bytes).await?;
            slice = chunks.next().await.map_err(io::Error::other)?;
        }
        self.output.extend_from_slice(b"\r\n");
        Ok(())
    }

    /// Writes a reply piece by piece. The next piece is read while the current one is being written, unless
    /// it is large. As for a chunked value, a failure closes the connection.
    async fn write_streamed(&mut self, mut reply: StreamedReply, resp3: bool) -> io::Result<()> {
        let node = Arc::clone(&self.node);
        let tenant = self.tenant;
        let pending_bytes = self.pending_reply_bytes;
        let mut piece = std::mem::replace(&mut reply.head, Reply::Nil);
        let mut total = Some(reply.count);
        let is_string = matches!(piece, Reply::Bytes(_));
        let head_bytes = piece.size();
        let other_bytes = pending_bytes.saturating_sub(head_bytes);
        let failed = |error| {
            log::warn!("cannot complete a reply: {error}");
            io::Error::other(error)
        };
        if is_string {
            write_number(&mut self.output, b'$', reply.count as i64);
        }
        loop {
            // Write one piece while reading the next. If it could not be read ahead, read it afterwards.
            self.pending_reply_bytes = other_bytes + 2 * piece.size();
            let read = async {
                match reply.rest.count() {
                    0 => Ok(None),
                    _ => node.router.reader.read_ahead(tenant, &mut reply).await.map_err(failed),
                }
            };
            let write = async {
                match piece {
                    Reply::Bytes(bytes) => self.write_bytes(&bytes).await,
                    piece => {
                        self.write_encoded(Encoder::of_piece(piece, total.take(), resp3), resp3, None).await
                    }
                }
            };
            piece = match futures_util::future::try_join(read, write).await? {
                (Some(next), ()) => next,
                (None, ()) if reply.rest.count() == 0 => break,
                (None, ()) => {
                    self.pending_reply_bytes = other_bytes;
                    self.charge_output();
                    node.router.reader.next_piece(tenant, &mut reply).await.map_err(failed)?
                }
            };
        }
        if is_string {
            self.output.extend_from_slice(b"\r\n");
        }
        Ok(())
    }

    /// Completes once input or its end may have arrived. This is cheaper than trying to read.
    pub(super) fn has_input(&mut self) -> impl Future<Output = ()> {
        poll_fn(
            |context| if self.end_of_input { Poll::Ready(()) } else { self.socket.poll_readable(context) },
        )
    }

    /// Returns whether [`Transport::has_input`] would complete at once.
    pub(super) fn has_input_now(&mut self) -> impl Future<Output = bool> {
        // The task's own waker is registered next anyway. Another one would have to be replaced.
        poll_fn(|context| Poll::Ready(self.end_of_input || self.socket.poll_readable(context).is_ready()))
    }

    /// Buffers input as it arrives, until there is enough for a pipeline or memory is in demand. Cancel safe.
    ///
    /// The kernel holds only about 100 KB for a new connection. Without this, each round of consensus would
    /// carry that much.
    pub(super) async fn read_ahead(&mut self) {
        while !self.end_of_input
            && self.parser.buffer.len() < READ_AHEAD_BYTES
            && pools::REQUESTS.is_idle()
            && self.charge_input()
        {
            self.has_input().await;
            self.read_now();
            self.read_ahead_bytes = self.read_ahead_bytes.max(self.parser.buffer.len());
        }
    }

    /// Completes if the client disconnects. Input that arrives in the meantime is buffered.
    pub(super) async fn disconnected(&mut self) {
        while !self.end_of_input {
            if self.parser.buffer.len() >= UNCHARGED_BYTES {
                return std::future::pending().await;
            }
            if self.transfer(UNCHARGED_BYTES as u64).await.is_err() {
                return;
            }
        }
    }

    /// Sends output until execution may continue, reading ahead in the meantime.
    async fn wait_for_client(&mut self) -> io::Result<()> {
        // Only progress on output resets the deadline. Otherwise, a client could hold on to any amount of memory
        // by trickling input.
        let mut deadline = None;
        while self.unsent() >= OUTPUT_HIGH_WATER {
            if let Some(written) = self.write_now() {
                written?;
                deadline = None;
                continue;
            }
            let within_budget = self.charge_output();
            let buffered = self.parser.buffer.len();
            if within_budget && buffered >= LONG_PIPELINE_BYTES && self.unsent() < MAX_UNSENT_BYTES {
                break;
            }
            let may_read = self.charge_input();
            let transfer = self.transfer(if may_read { u64::MAX } else { 0 });
            let is_input = if within_budget {
                transfer.await?
            } else {
                let deadline = *deadline.get_or_insert_with(|| Instant::now() + OVER_BUDGET_WRITE_TIMEOUT);
                timeout_at(deadline, transfer).await??
            };
            if !is_input || within_budget {
                deadline = None;
            }
        }
        Ok(())
    }

    /// Writes as much output as the socket accepts without waiting. Returns `None` if nothing was written.
    pub(super) fn write_now(&mut self) -> Option<io::Result<()>> {
        if self.unsent() == 0 {
            return None;
        }
        // Whoever waits for the socket next registers a waker.
        match self.poll_write(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(written) => Some(written),
            Poll::Pending => None,
        }
    }

    /// Writes some output, and flushes it once nothing is left to write.
    fn poll_write(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let has_unsent = self.unsent() > 0;
        if has_unsent {
            let written = ready!(Pin::new(&mut self.socket).poll_write(context, &self.output[self.sent..]))?;
            self.advance(written)?;
        }
        if self.unsent() == 0 {
            self.needs_flush = Pin::new(&mut self.socket).poll_flush(context)?.is_pending();
        }
        if has_unsent || !self.needs_flush { Poll::Ready(Ok(())) } else { Poll::Pending }
    }

    /// Waits until some output is written or up to `max_read` bytes are read. Returns `true` if input was read or
    /// the end of input was reached. Cancel safe.
    pub(super) fn transfer(&mut self, max_read: u64) -> impl Future<Output = io::Result<bool>> {
        poll_fn(move |context| {
            let may_write = self.has_output();
            let may_read = max_read > 0 && !self.end_of_input;
            if may_write && self.poll_write(context)?.is_ready() {
                return Poll::Ready(Ok(false));
            }
            if !may_read {
                return if may_write {
                    Poll::Pending
                } else {
                    Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()))
                };
            }
            let buffer = &mut self.parser.buffer;
            buffer.reserve(if buffer.is_empty() { IDLE_READ_BYTES } else { UNCHARGED_BYTES });
            self.poll_read(context, max_read).map_ok(|()| true)
        })
    }

    /// Reads up to `max_read` bytes into the spare capacity of the input buffer.
    fn poll_read(&mut self, context: &mut Context<'_>, max_read: u64) -> Poll<io::Result<()>> {
        let mut limited = (&mut self.parser.buffer).limit(max_read.try_into().unwrap_or(usize::MAX));
        let count = ready!(pin!(self.socket.read_buf(&mut limited)).poll(context))?;
        if self.overdraft.is_some() && self.parser.bytes() % (1 << 20) < count {
            OVERDRAFT_PROGRESS.fetch_add(1, Relaxed);
        }
        self.traffic += count;
        self.node.metrics.redis_input_bytes.fetch_add(count as u64, Relaxed);
        self.end_of_input = count == 0;
        Poll::Ready(Ok(()))
    }

    /// Reads up to [`UNCHARGED_BYTES`] of the input that has already arrived, and returns whether there was any.
    pub(super) fn read_now(&mut self) -> bool {
        let buffer = &mut self.parser.buffer;
        if buffer.len() == buffer.capacity() {
            buffer.reserve(UNCHARGED_BYTES);
        }
        // Whoever waits for the socket next registers a waker.
        match self.poll_read(&mut Context::from_waker(Waker::noop()), UNCHARGED_BYTES as u64) {
            Poll::Ready(Ok(())) => !self.end_of_input,
            Poll::Ready(Err(_)) => {
                // The socket reports an error only once.
                self.end_of_input = true;
                false
            }
            Poll::Pending => false,
        }
    }

    fn advance(&mut self, written: usize) -> io::Result<()> {
        if written == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        self.sent += written;
        self.traffic += written;
        self.node.metrics.redis_output_bytes.fetch_add(written as u64, Relaxed);
        self.needs_flush = true;
        if self.sent > self.output.len() / 2 {
            self.output.drain(..std::mem::take(&mut self.sent));
        }
        Ok(())
    }

    /// If the output buffer is empty, frees its excess capacity.
    pub(super) fn trim(&mut self) {
        if self.output.is_empty() {
            self.output.shrink_to(UNCHARGED_BYTES);
        }
    }

    /// Sends the remaining output and closes the connection. Does not wait if memory is low.
    pub(super) async fn close(mut self) {
        let limit = if self.charge_input() & self.charge_output() { CLOSE_TIMEOUT } else { Duration::ZERO };
        let finish = async {
            self.socket.write_all(&self.output[self.sent..]).await?;
            self.socket.shutdown().await
        };
        tokio::select! {
            biased;
            _ = finish => {}
            () = sleep(limit) => {}
        }
    }
}
