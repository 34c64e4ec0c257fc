//! An accepted connection, with or without TLS, and the limit on how far HTTP may read ahead.

use super::admission::OpenConnection;
use crate::router::DOWNLOAD_TIMEOUT_MS;
use futures_util::task::AtomicWaker;
use std::collections::VecDeque;
use std::io::{self, Read as _};
use std::os::fd::AsFd as _;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;

/// Maximum number of bytes to read in one step between requests.
const HEAD_STEP: usize = 2 << 10;
/// Number of bytes to read each time a handler waits for a body of unknown length.
const BODY_STEP: usize = 16 << 10;
const CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";

/// A bidirectional byte stream.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {
    fn tcp(&mut self) -> &mut TcpStream;

    /// Returns whether the stream holds input that it has taken from the TCP connection already.
    fn has_buffered_input(&self) -> bool {
        false
    }
}

impl Duplex for TcpStream {
    fn tcp(&mut self) -> &mut TcpStream {
        self
    }
}

impl Duplex for TlsStream<TcpStream> {
    fn tcp(&mut self) -> &mut TcpStream {
        self.get_mut().0
    }

    fn has_buffered_input(&self) -> bool {
        !self.get_ref().1.wants_read()
    }
}

/// The stream that a protocol adapter reads and writes. TLS buffers output, so writes must be flushed.
pub struct Socket {
    stream: Pin<Box<dyn Duplex>>,
    /// The connection's entry in the admission table.
    pub connection: Arc<OpenConnection>,
    /// Set for HTTP only. The other protocols limit their own buffers.
    pub read_ahead: Option<Arc<ReadAhead>>,
    /// Input that [`ReadAhead`] has kept from actix so far.
    held: VecDeque<u8>,
    blank_lines: BlankLines,
    write_blocked: bool,
    has_download_timeout: bool,
}

impl Socket {
    /// Wraps a stream without limiting reads.
    pub fn new(stream: Pin<Box<dyn Duplex>>, connection: Arc<OpenConnection>) -> Socket {
        Socket {
            stream,
            connection,
            read_ahead: None,
            held: VecDeque::new(),
            blank_lines: BlankLines::default(),
            write_blocked: false,
            has_download_timeout: false,
        }
    }

    /// Limits reading with a [`ReadAhead`], and pauses it while the client is not accepting output. HTTP needs
    /// this because actix buffers an unlimited number of pipelined requests and bodyless responses.
    pub fn with_backpressure(self) -> Socket {
        Socket { read_ahead: Some(Arc::default()), ..self }
    }

    pub fn tcp(&mut self) -> &TcpStream {
        self.stream.tcp()
    }

    /// Is ready if a read may return input, or the end of the input.
    pub fn poll_readable(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.stream.has_buffered_input() {
            return Poll::Ready(());
        }
        self.stream.tcp().poll_read_ready(context).map(drop)
    }

    /// Makes the runtime of the calling task, instead of the previous one, wait for the socket's events.
    pub fn reregister(&mut self) -> io::Result<()> {
        let tcp = self.stream.tcp();
        *tcp = TcpStream::from_std(tcp.as_fd().try_clone_to_owned()?.into())?;
        Ok(())
    }
}

impl Socket {
    /// Reads what the [`ReadAhead`] allows.
    fn poll_read_http(&mut self, context: &mut Context<'_>, to: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Socket { stream, read_ahead: Some(read_ahead), held, blank_lines, connection, .. } = self else {
            return self.stream.as_mut().poll_read(context, to);
        };
        let allowance = read_ahead.allowance.load(Relaxed);
        let before = to.filled().len();
        if held.is_empty() {
            // Even without an allowance, read a little, to notice the end of the input.
            let limit = if allowance == 0 { HEAD_STEP } else { allowance };
            let read = match pin!(stream.as_mut().take(limit as u64)).poll_read(context, to) {
                Poll::Pending if connection.is_input_closed() => return Poll::Ready(Ok(())),
                read => ready!(read),
            };
            if to.filled().len() == before {
                read_ahead.at_end.store(true, Relaxed);
                return Poll::Ready(read);
            }
        } else {
            let count =
                held.read(to.initialize_unfilled_to(allowance.min(held.len()).min(to.remaining())))?;
            to.advance(count);
        }

        // Take back what follows the allowance, or a blank line.
        let input = &to.filled()[before..];
        let mut passed = input.len().min(allowance);
        let mut left = allowance - passed;
        let is_head = !read_ahead.is_past_head.load(Relaxed);
        if !read_ahead.is_in_sized_body.load(Relaxed)
            && let Some(end) = blank_lines.find(&input[..passed])
        {
            passed = end;
            left = 0;
            read_ahead.is_past_head.store(true, Relaxed);
        }
        held.extend(&input[passed..]);
        held.rotate_right(input.len() - passed);
        to.set_filled(before + passed);
        if is_head {
            decline_upgrade(&mut to.filled_mut()[before..]);
        }
        read_ahead.allowance.store(left, Relaxed);
        if passed > 0 {
            return Poll::Ready(Ok(()));
        }
        // Until this returns, actix has parsed nothing. The next step must wait for that.
        read_ahead.paused.register(context.waker());
        if !read_ahead.serving.load(Relaxed) {
            read_ahead.allow(HEAD_STEP, false);
        }
        Poll::Pending
    }
}

impl AsyncRead for Socket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context, to: &mut ReadBuf) -> Poll<io::Result<()>> {
        if self.write_blocked {
            // `poll_write` wakes the task when the stream becomes writable again.
            return Poll::Pending;
        }
        let before = to.filled().len();
        let read = self.poll_read_http(cx, to);
        match read {
            // A missing TLS close_notify must not abort the responses in flight. Every protocol detects a
            // truncated request by itself.
            Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => Poll::Ready(Ok(())),
            Poll::Pending if self.read_ahead.is_none() && self.connection.is_input_closed() => {
                Poll::Ready(Ok(()))
            }
            Poll::Ready(Ok(())) => {
                self.connection.charge(to.filled().len() - before);
                Poll::Ready(Ok(()))
            }
            read => read,
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if !self.has_download_timeout
            && self.read_ahead.as_ref().is_some_and(|http| http.has_download.load(Relaxed))
        {
            self.has_download_timeout = true;
            crate::system::set_user_timeout(self.stream.tcp(), DOWNLOAD_TIMEOUT_MS)?;
        }
        if let Some(http) = &self.read_ahead
            && http.skips_continue.load(Relaxed)
        {
            http.skips_continue.store(false, Relaxed);
            if bytes.starts_with(CONTINUE) {
                return Poll::Ready(Ok(CONTINUE.len()));
            }
        }
        let written = self.stream.as_mut().poll_write(cx, bytes);
        if self.write_blocked && written.is_ready() {
            cx.waker().wake_by_ref();
        }
        self.write_blocked = self.read_ahead.is_some() && written.is_pending();
        written
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context) -> Poll<io::Result<()>> {
        self.stream.as_mut().poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context) -> Poll<io::Result<()>> {
        self.stream.as_mut().poll_shutdown(cx)
    }
}

/// Blanks the option `Upgrade` in the `Connection` lines of a part of a head. A server may ignore such an offer (RFC
/// 9110, section 7.8), and Java makes one in every request, but actix would close the connection after it.
fn decline_upgrade(head: &mut [u8]) {
    const NAME: &[u8] = b"connection:";
    // The first line is that of the request, or may have begun in an earlier part.
    let mut rest = head;
    while let Some(end) = memchr::memchr(b'\n', rest) {
        rest = &mut rest[end + 1..];
        if rest.get(..NAME.len()).is_some_and(|name| name.eq_ignore_ascii_case(NAME))
            && let Some(end) = memchr::memchr2(b'\r', b'\n', rest)
        {
            let options = rest[NAME.len()..end].split_mut(|byte| *byte == b',');
            for option in options.filter(|option| option.trim_ascii().eq_ignore_ascii_case(b"upgrade")) {
                option.fill(b' ');
            }
        }
    }
}

/// Finds the blank lines that end the head of a request, or a chunked body.
#[derive(Default)]
struct BlankLines {
    is_at_line_start: bool,
}

impl BlankLines {
    /// Returns the length of `input` up to the end of its first blank line. The next input must continue from there.
    fn find(&mut self, input: &[u8]) -> Option<usize> {
        let mut start = 0;
        for end in memchr::memchr_iter(b'\n', input) {
            if std::mem::replace(&mut self.is_at_line_start, true)
                && matches!(input[start..end], [] | [b'\r'])
            {
                return Some(end + 1);
            }
            start = end + 1;
        }
        self.is_at_line_start &= matches!(input[start..], [] | [b'\r']);
        None
    }
}

/// Lets actix see one request at a time.
///
/// actix would parse pipelined requests while an earlier one is in progress. Their memory is not charged to
/// any budget, and it frames each response by the last request that it has parsed, including its `Connection:
/// close`. Therefore, input stops after each blank line until actix has parsed it, and only its body may be
/// read while a request is served.
#[derive(Default)]
pub struct ReadAhead {
    /// Bytes that may still be read.
    allowance: AtomicUsize,
    /// Whether the allowance is the rest of a body of known length.
    is_in_sized_body: AtomicBool,
    /// Set from the end of a head until its request has been served.
    is_past_head: AtomicBool,
    serving: AtomicBool,
    /// See [`ReadAhead::skip_continue`].
    skips_continue: AtomicBool,
    is_closing: AtomicBool,
    at_end: AtomicBool,
    has_download: AtomicBool,
    paused: AtomicWaker,
}

/// Marks a request as being served until this guard is dropped.
pub struct ServingGuard(Arc<ReadAhead>);

impl ReadAhead {
    /// Starts serving a request whose body has `content_length` bytes.
    pub fn begin_request(self: &Arc<ReadAhead>, content_length: usize) -> ServingGuard {
        self.serving.store(true, Relaxed);
        self.is_past_head.store(true, Relaxed);
        self.allow(content_length, true);
        ServingGuard(Arc::clone(self))
    }

    /// Allows the next slice of a body of unknown length to be read, once the last one has been.
    pub fn allow_more_body(&self) {
        if self.allowance.load(Relaxed) == 0 {
            self.allow(BODY_STEP, false);
        }
    }

    /// Drops the `100 Continue` of the request that has just been answered, unless that has been sent. actix queues it
    /// before any check, which would invite the body of a request that is refused.
    pub fn skip_continue(&self) {
        self.skips_continue.store(true, Relaxed);
    }

    /// Notes that the request that is being served is the last one of the connection.
    pub fn close(&self) {
        self.is_closing.store(true, Relaxed);
    }

    pub fn is_closing(&self) -> bool {
        self.is_closing.load(Relaxed)
    }

    /// Gives the client [`DOWNLOAD_TIMEOUT_MS`] to accept output, from now on. The kernel cannot tell a
    /// reader that pauses from one that has gone.
    pub fn expect_slow_reader(&self) {
        self.has_download.store(true, Relaxed);
    }

    /// Returns whether the client has closed its side of the connection. actix does not report this to a response
    /// body.
    pub fn is_at_end(&self) -> bool {
        self.at_end.load(Relaxed)
    }

    fn allow(&self, bytes: usize, is_in_sized_body: bool) {
        self.allowance.store(bytes, Relaxed);
        self.is_in_sized_body.store(is_in_sized_body, Relaxed);
        self.paused.wake();
    }
}

impl Drop for ServingGuard {
    fn drop(&mut self) {
        self.0.serving.store(false, Relaxed);
        self.0.is_past_head.store(false, Relaxed);
        // What is left lets actix read and discard the rest of a rejected body.
        if self.0.allowance.load(Relaxed) == 0 {
            self.0.allow(HEAD_STEP, false);
        }
    }
}
