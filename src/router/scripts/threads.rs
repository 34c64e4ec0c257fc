//! The threads that run read-only scripts.
//!
//! A virtual machine belongs to its thread and outlives the call. The blocking pool has many short-lived threads,
//! so running scripts there would prevent reuse of the virtual machines and leave their memory unbounded.

use crate::error::{Error, ErrorCode, Result};
use crate::limits::pools;
use crate::system::spawn;
use parking_lot::Mutex;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock, mpsc};
use tokio::sync::oneshot;

type Job = Box<dyn FnOnce() + Send>;

/// A fixed number of threads, which start on first use and end when the pool is dropped.
#[derive(Default)]
pub(in crate::router) struct ScriptThreads {
    jobs: OnceLock<mpsc::Sender<Job>>,
}

impl ScriptThreads {
    /// Runs `work`, which must own a reservation from [`pools::SCRIPT_THREADS`]. It keeps running if the
    /// future is dropped.
    pub(in crate::router) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (sender, result) = oneshot::channel();
        // A job that is not sent, or that panics, drops `sender`.
        let _ = self.jobs.get_or_init(|| self.start()).send(Box::new(move || drop(sender.send(work()))));
        result.await.unwrap_or_else(|_| Err(Error::new(ErrorCode::Internal, "a script thread has failed")))
    }

    fn start(&self) -> mpsc::Sender<Job> {
        let (sender, jobs) = mpsc::channel::<Job>();
        let jobs = Arc::new(Mutex::new(jobs));
        for _ in 0..pools::SCRIPT_THREADS.limit() {
            let jobs = Arc::clone(&jobs);
            spawn("script", move || {
                let next_job = || jobs.lock().recv();
                while let Ok(job) = next_job() {
                    let _ = catch_unwind(AssertUnwindSafe(job));
                }
            });
        }
        sender
    }
}
