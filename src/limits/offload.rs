//! A spare network thread for requests with very many arguments.
//!
//! Parsing, checking, routing and encoding such a request takes up to seconds, in many places and without yielding. On
//! an ordinary network thread, that would hold up every other connection. Here it holds up only requests of its kind.

use crate::error::{Error, ErrorCode, Result};
use crate::system::spawn;
use std::sync::LazyLock;
use tokio::sync::{mpsc, oneshot};
use tokio::task::{LocalSet, spawn_local};

/// A request or transaction with more arguments or keys than this is offloaded.
pub const MAX_INLINE_ARGUMENTS: usize = 16 << 10;

type Job = Box<dyn FnOnce() + Send>;

static JOBS: LazyLock<mpsc::UnboundedSender<Job>> = LazyLock::new(|| {
    let (sender, mut jobs) = mpsc::unbounded_channel::<Job>();
    spawn("large-requests", move || {
        let start_jobs = async {
            while let Some(job) = jobs.recv().await {
                job();
            }
        };
        match tokio::runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => LocalSet::new().block_on(&runtime, start_jobs),
            Err(error) => log::error!("cannot start the thread for large requests: {error}"),
        }
    });
    sender
});

/// Runs the future that `start` returns on the spare thread. Dropping the returned future cancels it.
///
/// # Errors
///
/// [`ErrorCode::Internal`] if the future panics, or the thread has no runtime.
pub async fn offload<F>(start: impl FnOnce() -> F + Send + 'static) -> Result<F::Output>
where
    F: Future<Output: Send> + 'static,
{
    let (mut sender, output) = oneshot::channel();
    let run = move || async move {
        tokio::select! {
            output = start() => drop(sender.send(output)),
            () = sender.closed() => {}
        }
    };
    // If this fails, the sender is dropped.
    let _ = JOBS.send(Box::new(move || drop(spawn_local(run()))));
    output.await.map_err(|_| Error::new(ErrorCode::Internal, "a large request has failed"))
}
