//! Request bodies: limited in length, in time and in number. A body is refused by its `Content-Length` before it
//! is read; all bodies of a node together hold a bounded number of bytes; a client that sends nothing for ten
//! seconds, or next to nothing for longer, is cut off. A body that ends early changes nothing.

use super::admission::Connection;
use super::handler::Context;
use super::node::Node;
use crate::error::{Error, ErrorCode, Result};
use crate::system::scale_to_memory;
use actix_web::dev::Payload;
use actix_web::error::PayloadError;
use actix_web::http::header::CONTENT_LENGTH;
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// The bytes of bodies that a node with plenty of memory holds at most.
const TOTAL: usize = 256 << 20;
/// A read or write token may hold this many bytes for each one that is still free: two thirds of the budget if
/// it is alone. Some memory is therefore left for others, however many tokens are greedy. This is the dynamic
/// threshold of Choudhury and Hahne, "Dynamic queue length thresholds for shared-memory packet switches", 1998.
const TOKEN_RATIO: usize = 2;
/// How long a body may make no progress.
pub const SILENCE: Duration = Duration::from_secs(10);
/// After this time a body must have come with at least [`PACE`] bytes per second.
const PATIENCE: Duration = Duration::from_secs(30);
const PACE: u64 = 4096;
/// How long a body may still take when the node stops: enough for what is already on its way.
const LAST_CALL: Duration = Duration::from_millis(400);

/// The bytes that a node holds now, of bodies or of answers.
#[derive(Default)]
pub struct Budget {
    /// Bytes held through this budget and all of its per-token views.
    total: Arc<AtomicUsize>,
    /// Bytes held through this budget or view alone.
    own: AtomicUsize,
    /// Whether this is the view of a token, to which [`TOKEN_RATIO`] applies.
    has_quota: bool,
    /// Whether the limit is half of the usual one.
    is_half: bool,
    views: Mutex<HashMap<u64, Arc<Budget>>>,
}

/// A share of the budget, given back when it is dropped.
pub struct BudgetShare {
    budget: Arc<Budget>,
    bytes: usize,
}

/// A body, with its share of the budget.
pub struct Body {
    pub bytes: Vec<u8>,
    /// Kept until the bytes are gone.
    pub lease: BudgetShare,
}

impl Budget {
    /// A budget of half the usual size.
    pub fn half() -> Budget {
        Budget { is_half: true, ..Budget::default() }
    }

    fn limit(&self) -> usize {
        scale_to_memory(if self.is_half { TOTAL / 2 } else { TOTAL })
    }

    /// The view of this budget for the token with `quota_id`; the budget itself for a token without a quota.
    pub fn for_token(self: &Arc<Budget>, quota_id: Option<u64>) -> Arc<Budget> {
        let Some(id) = quota_id else { return Arc::clone(self) };
        let mut views = self.views.lock();
        if let Some(view) = views.get(&id) {
            return Arc::clone(view);
        }
        views.retain(|_, view| Arc::strong_count(view) > 1);
        let view = Budget {
            total: Arc::clone(&self.total),
            has_quota: true,
            is_half: self.is_half,
            ..Budget::default()
        };
        Arc::clone(views.entry(id).or_insert(Arc::new(view)))
    }

    /// Whether `more` bytes would fit if this budget could hold `ratio` bytes for each one left free.
    fn has_room(&self, more: usize, ratio: usize) -> bool {
        let free = self.limit().checked_sub(self.held() + more);
        free.is_some_and(|free| self.own.load(Ordering::Relaxed) + more <= ratio * free)
    }

    /// An empty share.
    pub fn lease(self: &Arc<Budget>) -> BudgetShare {
        BudgetShare { budget: Arc::clone(self), bytes: 0 }
    }

    /// Bytes held now.
    pub fn held(&self) -> usize {
        self.total.load(Ordering::Relaxed)
    }

    /// True while little of it is taken, so that some can be used to be faster.
    pub fn is_idle(&self) -> bool {
        self.held() < scale_to_memory(TOTAL) / 8
    }
}

impl BudgetShare {
    /// Takes `more` bytes for a part, as soon as there is room. Half of the budget is for requests that cannot wait. Errors with
    /// [`ErrorCode::Overloaded`] after a while.
    pub async fn grow_later(&mut self, more: usize) -> Result<()> {
        let began = Instant::now();
        while !self.budget.has_room(more, 1) && began.elapsed() < SILENCE {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        self.grow(more)
    }

    /// Holds `bytes` in all, or more if it did before. Errors with [`ErrorCode::Overloaded`].
    pub fn grow_to(&mut self, bytes: usize) -> Result<()> {
        self.grow(bytes.saturating_sub(self.bytes))
    }

    /// Takes `more` bytes, or none at all. Errors with [`ErrorCode::Overloaded`].
    pub fn grow(&mut self, more: usize) -> Result<()> {
        // Taken first and checked afterwards, so that two threads cannot both get the last bytes.
        self.grow_unchecked(more);
        let detail = if self.budget.held() > self.budget.limit() {
            "this node has too much request and reply data in flight"
        } else if self.budget.has_quota && !self.budget.has_room(0, TOKEN_RATIO) {
            "this token has used up its share of the node's memory for requests and unread replies"
        } else {
            return Ok(());
        };
        self.shrink(more);
        Err(Error::new(ErrorCode::Overloaded, detail).hint("send fewer or smaller requests concurrently"))
    }

    /// Takes `more` bytes regardless of the limits, for memory that cannot be refused.
    pub fn grow_unchecked(&mut self, more: usize) {
        self.budget.total.fetch_add(more, Ordering::Relaxed);
        self.budget.own.fetch_add(more, Ordering::Relaxed);
        self.bytes += more;
    }

    /// Holds at most `bytes`.
    pub fn shrink_to(&mut self, bytes: usize) {
        self.shrink(self.bytes.saturating_sub(bytes));
    }

    fn shrink(&mut self, less: usize) {
        self.budget.total.fetch_sub(less, Ordering::Relaxed);
        self.budget.own.fetch_sub(less, Ordering::Relaxed);
        self.bytes -= less;
    }
}

impl Drop for BudgetShare {
    fn drop(&mut self) {
        self.shrink(self.bytes);
    }
}

/// A body as it comes in.
pub struct Intake<'a> {
    node: &'a Node,
    payload: Payload,
    /// The connection that the body is read from, if any.
    connection: Option<&'a Arc<Connection>>,
    /// Its length, if the client has said it.
    pub announced: Option<u64>,
    began: Instant,
    got: u64,
    rest: Bytes,
    ended: bool,
}

impl<'a> Intake<'a> {
    /// The body of a request.
    pub fn of(context: &Context<'a>) -> Intake<'a> {
        let length = context.request.headers().get(CONTENT_LENGTH);
        let announced = length.and_then(|length| length.to_str().ok()?.parse().ok());
        Intake {
            connection: context.request.conn_data(),
            ..Intake::new(context.node, context.take_payload(), announced)
        }
    }

    /// Bytes that come as a body does; `announced` are so many.
    pub fn new(node: &'a Node, payload: Payload, announced: Option<u64>) -> Intake<'a> {
        Intake {
            node,
            payload,
            connection: None,
            announced,
            began: Instant::now(),
            got: 0,
            rest: Bytes::new(),
            ended: false,
        }
    }

    /// Adds what comes to `buffer` until it has `length` bytes or the body ends.
    ///
    /// Errors: as [`read`], except for those of its length.
    pub async fn fill(&mut self, buffer: &mut Vec<u8>, length: usize) -> Result<()> {
        while buffer.len() < length && !self.is_over().await? {
            let piece = self.rest.split_to(self.rest.len().min(length - buffer.len()));
            buffer.extend_from_slice(&piece);
        }
        Ok(())
    }

    /// True if nothing is left; waits for the next bytes otherwise. Errors as [`Intake::fill`].
    pub async fn is_over(&mut self) -> Result<bool> {
        while self.rest.is_empty() && !self.ended {
            match self.next().await? {
                Some(Ok(bytes)) => {
                    self.got += bytes.len() as u64;
                    self.node.metrics.bytes_in.fetch_add(bytes.len() as u64, Ordering::Relaxed);
                    self.rest = bytes;
                }
                None if self.announced.is_none_or(|length| length == self.got) => self.ended = true,
                _ => {
                    let detail = format!("the request body was truncated after {} bytes", self.got);
                    return Err(Error::new(ErrorCode::BadRequest, detail));
                }
            }
        }
        Ok(self.rest.is_empty())
    }

    async fn next(&mut self) -> Result<Option<Result<Bytes, PayloadError>>> {
        if let Some(there) = self.payload.next().now_or_never() {
            return Ok(there);
        }
        if let Some(connection) = self.connection.filter(|_| self.announced.is_none()) {
            connection.read_ahead.allow_more_body();
        }
        let too_slow = Error::new(
            ErrorCode::RequestTimeout,
            format!("timed out reading the request body after {} bytes", self.got),
        );
        let elapsed = self.began.elapsed();
        if elapsed > PATIENCE && self.got < PACE * elapsed.as_secs() {
            return Err(too_slow);
        }
        let mut stopping = self.node.stopping.subscribe();
        tokio::select! {
            chunk = self.payload.next() => Ok(chunk),
            () = tokio::time::sleep(SILENCE) => Err(too_slow),
            () = last_call(&mut stopping) => {
                Err(Error::new(ErrorCode::Closed, "this node is stopping; the request body was not read"))
            }
        }
    }
}

/// Reads the whole body, of at most `limit` bytes; no more.
///
/// Errors: [`ErrorCode::RequestTooLarge`], [`ErrorCode::RequestTimeout`], [`ErrorCode::BadRequest`] (it ended early), [`ErrorCode::Overloaded`],
/// [`ErrorCode::Closed`] (the node stops).
pub async fn read(context: &Context<'_>, limit: usize) -> Result<Body> {
    read_within(context, limit, &context.body_budget()).await
}

/// The same, counted in another budget.
pub async fn read_within(context: &Context<'_>, limit: usize, budget: &Arc<Budget>) -> Result<Body> {
    let (mut intake, mut lease, mut bytes) = (Intake::of(context), budget.lease(), Vec::new());
    let announced = intake.announced.unwrap_or_default();
    while announced > limit as u64 || !intake.is_over().await? {
        let length = bytes.len() + intake.rest.len();
        if announced.max(length as u64) > limit as u64 {
            return Err(Error::new(
                ErrorCode::RequestTooLarge,
                format!("the request body exceeds {limit} bytes"),
            )
            .hint("split it into smaller requests"));
        }
        lease.grow_to(length)?;
        bytes.extend_from_slice(&std::mem::take(&mut intake.rest));
    }
    Ok(Body { bytes, lease })
}

/// Ends a while after the node was told to stop.
async fn last_call(stopping: &mut watch::Receiver<bool>) {
    // The sender lives as long as the node.
    let _ = stopping.wait_for(|stopping| *stopping).await;
    tokio::time::sleep(LAST_CALL).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_budget_is_bounded_and_given_back() {
        let (held, total) = (Arc::new(Budget::default()), scale_to_memory(TOTAL));
        let mut first = held.lease();
        first.grow(total).unwrap();
        let mut second = held.lease();
        assert_eq!(second.grow(1).unwrap_err().code(), ErrorCode::Overloaded);
        drop(second);
        assert_eq!(held.held(), total);
        drop(first);
        assert_eq!(held.held(), 0);
    }
}
