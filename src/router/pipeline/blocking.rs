//! Drives the [`Dispatcher`] of a blocking command.

use super::complete;
use crate::access::Caller;
use crate::clock::Instant;
use crate::error::{ErrorCode, Result};
use crate::kv::{Command, Outcome, Reply, Transaction};
use crate::router::dispatcher::{Action, DispatchOptions, Dispatcher};
use crate::router::errors::unexpected_reply;
use crate::router::{Options, Router};
use futures_util::FutureExt as _;
use std::pin::pin;

impl Router {
    /// Returns whether a pipeline may have [attempts](Transaction::attempt).
    pub fn supports_attempts(&self) -> bool {
        self.host.view().cluster_version >= crate::version::POP_ATTEMPTS
    }

    /// Executes a command that has a [`Command::block_timeout_ms`], and waits up to that long for data to become
    /// available. If the wait times out, the reply is [`Reply::NilArray`].
    ///
    /// When `interrupt` completes, the wait ends as if it had timed out, and no element is lost. Dropping the
    /// future also ends the wait, but any element that has already been popped is lost.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Router::execute`].
    pub async fn execute_blocking(
        &self,
        caller: &Caller,
        command: Command,
        options: Options,
        interrupt: impl Future<Output = ()>,
    ) -> Result<Reply> {
        let transaction = Transaction::single(command);
        self.check_transaction(caller, &transaction)?;
        let mut dispatcher =
            Dispatcher::blocking(caller.clone(), transaction, DispatchOptions::new(options.timeout));
        let mut interrupt = pin!(interrupt.fuse());
        loop {
            // A blocked command does not count against the forwarding quota. Connection limits bound how many there
            // can be.
            let view = self.host.view();
            let now = self.now();
            let action = self.with_routes(&view, |routes, unavailable| {
                if let Some(error) = unavailable {
                    dispatcher.abort(now, routes, &error);
                }
                dispatcher.poll(now, routes)
            });
            self.learn_from(&mut dispatcher);

            // Take the step that the dispatcher has planned. An interruption abandons the step, and it plans again.
            let step = async {
                match action {
                    Action::Send(attempts) => {
                        for attempt in attempts {
                            let id = attempt.id;
                            let deadline = Instant::now() + attempt.timeout;
                            let (result, _) = self.perform(attempt, &view).await;
                            complete(self, &mut dispatcher, id, result, deadline);
                        }
                    }
                    Action::Sleep(duration) => tokio::time::sleep(duration).await,
                    Action::Deliver(mut results) => return results.pop(),
                    Action::Wait | Action::Done => return Some(Err(unexpected_reply())),
                }
                None
            };
            let finished = tokio::select! {
                biased;
                finished = step => finished,
                () = &mut interrupt => {
                    dispatcher.interrupt();
                    None
                }
            };
            match finished {
                Some(Err(error)) if error.code() == ErrorCode::NoWorkers => {
                    return Err(self.host.no_workers());
                }
                Some(result) => return result.map(Outcome::into_reply),
                None => {}
            }
        }
    }
}
