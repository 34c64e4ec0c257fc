//! An accepted connection, with or without TLS, and the limit on how far HTTP may read ahead.

use super::admission::OpenConnection;
use futures_util::task::AtomicWaker;
use std::io;
use std::os::fd::AsFd as _;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;

/// Maximum number of bytes to read in one step between requests. actix parses every request that it has read, and
/// allocates several KiB for each, so small steps keep a connection within its fixed memory allowance.
const HEAD_STEP: usize = 1 << 10;
/// Number of bytes to read each time a handler waits for a body of unknown length.
const BODY_STEP: usize = 16 << 10;
/// How long the client of a download may accept nothing. A proxy in front of a reader of 20 kB a second has
/// buffers of several MB, and keeps its window closed for over a minute at a time.
const DOWNLOAD_TIMEOUT_MS: u32 = 300_000;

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
    write_blocked: bool,
    has_download_timeout: bool,
}

impl Socket {
    /// Wraps a stream without limiting reads.
    pub fn new(stream: Pin<Box<dyn Duplex>>, connection: Arc<OpenConnection>) -> Socket {
        Socket { stream, connection, read_ahead: None, write_blocked: false, has_download_timeout: false }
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

impl AsyncRead for Socket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context, to: &mut ReadBuf) -> Poll<io::Result<()>> {
        if self.write_blocked {
            // `poll_write` wakes the task when the stream becomes writable again.
            return Poll::Pending;
        }
        let before = to.filled().len();
        let Socket { stream, read_ahead, .. } = &mut *self;
        let read = match read_ahead {
            Some(read_ahead) => {
                let allowance = ready!(read_ahead.poll_allowance(cx));
                let read = pin!(stream.as_mut().take(allowance as u64)).poll_read(cx, to);
                read_ahead.consume(to.filled().len() - before);
                if read.is_ready() && to.filled().len() == before {
                    read_ahead.at_end.store(true, Relaxed);
                }
                read
            }
            None => stream.as_mut().poll_read(cx, to),
        };
        match read {
            // A missing TLS close_notify must not abort the responses in flight. Every protocol detects a
            // truncated request by itself.
            Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => Poll::Ready(Ok(())),
            Poll::Pending if self.connection.is_input_closed() => Poll::Ready(Ok(())),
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

/// Limits how far an HTTP connection is read beyond the request that is being served.
///
/// actix reads and parses pipelined requests while an earlier one is in progress, and their memory is not charged
/// to any budget. Therefore, only the body of a request may be read while it is being served. Between requests,
/// input is read in small steps.
#[derive(Default)]
pub struct ReadAhead {
    /// Bytes that may still be read.
    allowance: AtomicUsize,
    serving: AtomicBool,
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
        // Allow one extra byte, so that the socket is still polled and a connection reset is detected.
        self.allow(content_length.saturating_add(1));
        ServingGuard(Arc::clone(self))
    }

    /// Allows the next slice of a body of unknown length to be read.
    pub fn allow_more_body(&self) {
        self.allow(BODY_STEP);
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

    /// Polls for the number of bytes that may be read now, which is always at least one.
    fn poll_allowance(&self, context: &Context<'_>) -> Poll<usize> {
        match self.allowance.load(Relaxed) {
            0 => self.paused.register(context.waker()),
            allowance => return Poll::Ready(allowance),
        }
        if !self.serving.load(Relaxed) {
            self.allow(HEAD_STEP);
        }
        Poll::Pending
    }

    /// Records that `bytes` of the allowance were read.
    fn consume(&self, bytes: usize) {
        self.allowance.store(self.allowance.load(Relaxed) - bytes, Relaxed);
    }

    fn allow(&self, bytes: usize) {
        self.allowance.store(bytes, Relaxed);
        self.paused.wake();
    }
}

impl Drop for ServingGuard {
    fn drop(&mut self) {
        self.0.serving.store(false, Relaxed);
        // Keep a larger allowance if there is one, so that actix can read and discard the rest of a rejected
        // body.
        self.0.allow(self.0.allowance.load(Relaxed).max(HEAD_STEP));
    }
}
