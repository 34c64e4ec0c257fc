//! Limits how far an HTTP connection is read beyond the request that is being served.
//!
//! actix reads and parses pipelined requests while an earlier one is in progress, and no budget covers them. So while a
//! request is served only its body may be read, and between requests the input is read in small steps.

use futures_util::task::AtomicWaker;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll};

/// Bytes that are read between requests before actix gets to parse them. It parses all requests in a step, and each takes
/// several KiB however short it is, so this keeps a connection within the memory that its slot stands for.
const HEAD_STEP: usize = 1 << 10;
/// Bytes that are read each time a handler waits for a body of unknown length.
const BODY_STEP: usize = 16 << 10;

/// The read limit of one connection. Only the connection's task changes it.
#[derive(Default)]
pub struct ReadAhead {
    /// Bytes that may still be read.
    allowance: AtomicUsize,
    serving: AtomicBool,
    paused: AtomicWaker,
}

/// Marks a request as being served until it is dropped.
pub struct ServingGuard(Arc<ReadAhead>);

impl ReadAhead {
    /// Starts to serve a request whose body has `content_length` bytes.
    pub fn begin_request(self: &Arc<ReadAhead>, content_length: usize) -> ServingGuard {
        self.serving.store(true, Relaxed);
        // One more byte keeps the socket polled, so that a reset is noticed.
        self.allow(content_length.saturating_add(1));
        ServingGuard(Arc::clone(self))
    }

    /// Whether a request is being handled or its response is being streamed.
    pub fn is_serving(&self) -> bool {
        self.serving.load(Relaxed)
    }

    /// Allows the next piece of a body of unknown length to be read.
    pub fn allow_more_body(&self) {
        self.allow(BODY_STEP);
    }

    /// Returns how many bytes may be read now, at least one.
    pub fn poll_allowance(&self, context: &Context<'_>) -> Poll<usize> {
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
    pub fn consume(&self, bytes: usize) {
        self.allowance.fetch_sub(bytes, Relaxed);
    }

    fn allow(&self, bytes: usize) {
        self.allowance.store(bytes, Relaxed);
        self.paused.wake();
    }
}

impl Drop for ServingGuard {
    fn drop(&mut self) {
        self.0.serving.store(false, Relaxed);
        // A larger allowance is the rest of a rejected body, which actix discards.
        self.0.allow(self.0.allowance.load(Relaxed).max(HEAD_STEP));
    }
}
