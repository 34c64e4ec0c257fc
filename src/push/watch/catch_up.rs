//! A watcher's direct request to a group, for data that the feed does not have.
//!
//! It runs as a task, so that an unresponsive group does not delay the watcher's progress in other groups, and so
//! that a client that has stopped reading does not hold on to a permit.

use super::feed::Feed;
use super::fetch::{ChangesRequest, Fetched, MEMBER_TIMEOUT};
use crate::access::Caller;
use crate::kv::Head;
use crate::limits::{Reservation, pools};
use crate::push::Push;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::JoinHandle;

/// How long a batch that exceeds the memory quota is kept for its watcher before it is discarded.
const UNCHARGED_LIFETIME: Duration = Duration::from_millis(50);

/// What to read from a group.
pub(super) enum CatchUpRequest {
    Head(u32),
    Changes(ChangesRequest),
}

/// The result of a [`CatchUp`].
pub(super) enum CatchUpResult {
    Head(Box<Head>),
    Fetched(Fetched),
    /// The request should be repeated later.
    Failed,
}

/// An outcome that the watcher has not taken yet.
struct Completed {
    outcome: CatchUpResult,
    _memory: Option<Reservation>,
}

/// A request in flight, which is cancelled when this is dropped.
pub(super) struct CatchUp {
    completed: Arc<Mutex<Option<Completed>>>,
    task: JoinHandle<()>,
}

impl CatchUp {
    /// Starts `request` on this thread, and notifies `wake` when it has an outcome.
    pub(super) fn start(
        push: Arc<Push>,
        caller: Caller,
        feed: Arc<Feed>,
        request: CatchUpRequest,
        wake: Arc<Notify>,
    ) -> CatchUp {
        let completed = Arc::new(Mutex::new(None));
        let shared = Arc::clone(&completed);
        let task = tokio::task::spawn_local(async move {
            let _permit = feed.catch_ups.acquire(caller.tenant(), 1).await;
            // Boxed, so that requests that wait for a permit are small.
            let outcome = Box::pin(fetch(&push, &caller, request)).await;
            let weight: usize = match &outcome {
                CatchUpResult::Fetched(Fetched::Batch { batch, .. }) => {
                    batch.records.iter().map(|(_, record)| record.weight()).sum()
                }
                _ => 0,
            };
            let memory = (weight > 0).then(|| pools::WATCH_EVENTS.reserve(caller.tenant(), weight).ok());
            let is_uncharged = matches!(memory, Some(None));
            *shared.lock() = Some(Completed { outcome, _memory: memory.flatten() });
            wake.notify_one();
            if is_uncharged {
                // The permit is held until the batch is discarded, which limits the number of uncharged batches.
                tokio::time::sleep(UNCHARGED_LIFETIME).await;
                *shared.lock() = Some(Completed { outcome: CatchUpResult::Failed, _memory: None });
            }
        });
        CatchUp { completed, task }
    }

    /// Takes the outcome if there is one, and releases the memory that was reserved for it.
    pub(super) fn take_outcome(&self) -> Option<CatchUpResult> {
        self.completed.lock().take().map(|completed| completed.outcome)
    }
}

impl Drop for CatchUp {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn fetch(push: &Push, caller: &Caller, request: CatchUpRequest) -> CatchUpResult {
    match request {
        CatchUpRequest::Head(group) => match push.fetch_head(caller, group, MEMBER_TIMEOUT).await {
            Ok(head) => CatchUpResult::Head(Box::new(head)),
            Err(_) if push.is_dissolved(group) => CatchUpResult::Fetched(Fetched::Removed),
            Err(_) => CatchUpResult::Failed,
        },
        CatchUpRequest::Changes(request) => {
            push.fetch_changes(&request).await.map_or(CatchUpResult::Failed, CatchUpResult::Fetched)
        }
    }
}
