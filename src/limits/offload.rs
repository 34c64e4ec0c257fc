//! Spare network threads, for requests that compute for a long time.
//!
//! Parsing, checking, routing and encoding a request with very many arguments takes up to seconds, in many places and
//! without yielding. On an ordinary network thread, that would hold up every other connection. On a [`SpareThread`], it
//! holds up only requests of its kind.

use crate::error::{Error, ErrorCode, Result};
use crate::system::spawn;
use std::sync::OnceLock;
use tokio::sync::{mpsc, oneshot};
use tokio::task::{LocalSet, spawn_local};

/// A request or transaction with more arguments or keys than this is offloaded.
pub const MAX_INLINE_ARGUMENTS: usize = 16 << 10;

type Job = Box<dyn FnOnce() + Send>;

/// A thread that runs futures concurrently. It starts when it is first used.
pub struct SpareThread {
    name: &'static str,
    jobs: OnceLock<mpsc::UnboundedSender<Job>>,
}

impl SpareThread {
    pub const fn new(name: &'static str) -> SpareThread {
        SpareThread { name, jobs: OnceLock::new() }
    }

    /// Runs the future that `start` returns on this thread. Dropping the returned future cancels it.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Internal`] if the future panics, or the thread has no runtime.
    pub async fn run<F>(&self, start: impl FnOnce() -> F + Send + 'static) -> Result<F::Output>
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
        let jobs = self.jobs.get_or_init(|| start_thread(self.name));
        // If this fails, the sender is dropped.
        let _ = jobs.send(Box::new(move || drop(spawn_local(run()))));
        let detail = || format!("a request has failed on the thread {}", self.name);
        output.await.map_err(|_| Error::new(ErrorCode::Internal, detail()))
    }
}

fn start_thread(name: &'static str) -> mpsc::UnboundedSender<Job> {
    let (sender, mut jobs) = mpsc::unbounded_channel::<Job>();
    spawn(name, move || {
        let start_jobs = async {
            while let Some(job) = jobs.recv().await {
                job();
            }
        };
        match tokio::runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => LocalSet::new().block_on(&runtime, start_jobs),
            Err(error) => log::error!("cannot start the thread {name}: {error}"),
        }
    });
    sender
}

/// Runs the future that `start` returns on the [`SpareThread`] for large requests.
///
/// # Errors
///
/// Fails as [`SpareThread::run`] does.
pub async fn offload<F>(start: impl FnOnce() -> F + Send + 'static) -> Result<F::Output>
where
    F: Future<Output: Send> + 'static,
{
    static LARGE_REQUESTS: SpareThread = SpareThread::new("large-requests");
    LARGE_REQUESTS.run(start).await
}
