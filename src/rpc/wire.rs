//! A stream of frames in both directions, with buffered output.

use super::frame::{Frame, FrameDecoder};
use bytes::{Buf as _, Bytes, BytesMut};
use futures_util::StreamExt as _;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::codec::FramedRead;

/// Bodies up to this size are copied into a shared buffer, so that many frames can be written with one system call.
const MAX_COPIED_BYTES: usize = 32 << 10;
/// Once the shared buffer reaches this size, a new one is started, so that a burst of output does not leave a large
/// allocation behind.
const SEGMENT_BYTES: usize = 256 << 10;

pub struct Wire<S> {
    reader: FramedRead<S, FrameDecoder>,
    /// Output that precedes `tail`.
    segments: VecDeque<Bytes>,
    tail: BytesMut,
    /// Total bytes queued, and total bytes that the stream has accepted.
    queued: u64,
    written: u64,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Wire<S> {
    pub fn new(stream: S, max_body_bytes: usize) -> Wire<S> {
        let reader = FramedRead::new(stream, FrameDecoder::new(max_body_bytes));
        Wire { reader, segments: VecDeque::new(), tail: BytesMut::new(), queued: 0, written: 0 }
    }

    /// Returns the stream. Reading from it skips whatever input is already buffered.
    pub fn stream(&mut self) -> &mut S {
        self.reader.get_mut()
    }

    pub fn set_max_body_bytes(&mut self, limit: usize) {
        self.reader.decoder_mut().max_body_bytes = limit;
    }

    /// Returns `true` if any input has arrived since the last call.
    pub fn take_progress(&mut self) -> bool {
        std::mem::take(&mut self.reader.decoder_mut().progressed)
    }

    /// Returns the number of bytes that have arrived of the next frames.
    pub fn unread(&self) -> usize {
        self.reader.read_buffer().len()
    }

    /// Reads the next frame. The end of the stream is an [`io::ErrorKind::UnexpectedEof`] error.
    pub fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Frame>> {
        let closed = || Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the connection was closed"));
        self.reader.poll_next_unpin(cx).map(|frame| frame.unwrap_or_else(closed))
    }

    pub async fn read_frame(&mut self) -> io::Result<Frame> {
        poll_fn(|cx| self.poll_frame(cx)).await
    }

    pub fn push_raw(&mut self, bytes: &[u8]) {
        self.tail.extend_from_slice(bytes);
        self.queued += bytes.len() as u64;
    }

    /// Queues a frame. Returns the value that [`Wire::written`] will have once the whole frame has been written.
    pub fn push(&mut self, frame: Frame) -> u64 {
        self.push_raw(&frame.header());
        if frame.body.len() > MAX_COPIED_BYTES {
            self.queued += frame.body.len() as u64;
            self.segments.extend([self.tail.split().freeze(), frame.body]);
        } else {
            self.push_raw(&frame.body);
            if self.tail.len() >= SEGMENT_BYTES {
                self.segments.push_back(std::mem::take(&mut self.tail).freeze());
            }
        }
        self.queued
    }

    /// Returns the number of bytes written to the stream so far. The peer cannot have received more than this.
    pub fn written(&self) -> u64 {
        self.written
    }

    /// Returns the number of bytes that are waiting to be written.
    pub fn backlog(&self) -> usize {
        (self.queued - self.written) as usize
    }

    /// Writes all queued output.
    pub fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.backlog() > 0 {
            let bytes = self.segments.front().map_or(&self.tail[..], |segment| segment);
            let count = ready!(Pin::new(self.reader.get_mut()).poll_write(cx, bytes))?;
            if count == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.written += count as u64;
            match self.segments.front_mut() {
                Some(segment) if count < segment.len() => segment.advance(count),
                Some(_) => drop(self.segments.pop_front()),
                None if count < self.tail.len() => self.tail.advance(count),
                None => self.tail.clear(),
            }
        }
        Pin::new(self.reader.get_mut()).poll_flush(cx)
    }

    pub async fn flush(&mut self) -> io::Result<()> {
        poll_fn(|cx| self.poll_flush(cx)).await
    }
}
