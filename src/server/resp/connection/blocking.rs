//! Waits for a blocking command to complete, or for a pause to end, while monitoring the connection.

use super::pubsub::next_delivery;
use super::{ABANDONED, Client, size_of_request, unless_abandoned};
use crate::access::Role;
use crate::activity::blocked::{Registration, Unblock};
use crate::kv::{Command, CommandError, Reply};
use crate::limits::GaugeGuard;
use crate::server::resp::commands::{self, Behavior};
use crate::server::resp::errors::from_error;
use crate::server::resp::pause::{self, Scope};
use crate::server::resp::session::ReplyMode;
use bytes::Bytes;
use std::cell::Cell;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum input that is buffered while the client is blocked. Reading continues in order to detect a disconnect.
const MAX_READ_AHEAD_BYTES: usize = 16 << 20;
/// How often the token of a blocked client is checked again.
const TOKEN_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Why a wait was ended before its timeout.
#[derive(Debug, Clone, Copy)]
enum Interruption {
    Unblocked(Unblock),
    Shutdown,
}

impl Client {
    /// Holds a request back for as long as `CLIENT PAUSE` applies to it. Fails if it must not be executed any more.
    pub(super) async fn wait_while_paused(&mut self, arguments: &[Bytes]) -> io::Result<()> {
        if self.session.caller.is_none() {
            return Ok(());
        }
        let scope = match commands::find(&arguments[0]) {
            None => return Ok(()),
            // An operator must be able to end the pause.
            Some(spec) if spec.allows_anonymous || spec.has(Behavior::IgnoresPause) => return Ok(()),
            Some(spec) if spec.role == Role::Write => Scope::Writes,
            Some(spec) if spec.is_exec() && self.transaction.has_writes() => Scope::Writes,
            Some(_) => Scope::All,
        };
        if pause::end_of(scope).is_none() {
            return Ok(());
        }
        self.execute_pipeline(true).await?;
        self.transport.pending_request_bytes = size_of_request(arguments);
        if !self.transport.charge_input() && !self.transport.wait_for_input_memory().await {
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        self.wait_for_end_of_pause(scope).await?;
        self.transport.pending_request_bytes = 0;
        Ok(())
    }

    /// Sends the finished replies, and waits while commands of this `scope` are paused.
    pub(super) async fn wait_for_end_of_pause(&mut self, scope: Scope) -> io::Result<()> {
        self.transport.write_now().transpose()?;
        let _waiting = GaugeGuard::new(&pause::WAITING);
        let mut stopping = self.session.node.stopping();
        tokio::select! {
            () = pause::wait(scope) => {}
            () = self.transport.disconnected() => return Err(io::ErrorKind::ConnectionAborted.into()),
            _ = stopping.wait_for(|stopping| *stopping) => return Err(io::ErrorKind::ConnectionAborted.into()),
        }
        self.session.check_token_unchanged()
    }

    /// Executes `WAIT` or `WAITAOF`, after sending the replies to earlier commands.
    pub(super) async fn await_replicas(&mut self, arguments: &[Bytes]) -> Result<Reply, CommandError> {
        let args = self.session.args(arguments);
        let mut reply = None;
        if self.transport.write_now().transpose().is_ok() {
            let execution = commands::await_replicas(&self.session, &args);
            reply = unless_abandoned(execution, &mut self.transport, Instant::now(), None).await;
        }
        self.session.closing |= reply.is_none();
        reply.unwrap_or(Err(ABANDONED))
    }

    /// Returns whether a blocking command should join the pipeline, and share its commit if it finds something. A
    /// command that comes alone usually has to wait.
    pub(super) fn may_attempt(&self, command: &Command) -> bool {
        let has_company = !self.pipeline.is_empty() || !self.transport.parser.buffer.is_empty();
        has_company
            && !command.is_read()
            && self.may_overlap()
            && !self.session.node.push.has_monitors()
            && self.session.reply_mode == ReplyMode::On
            && self.session.node.router.supports_attempts()
    }

    /// Executes a blocking command, and sends the replies to earlier commands while it waits. Returns `None` if the
    /// connection is closing without a reply.
    pub(super) async fn block(&mut self, command: Command) -> io::Result<Option<Reply>> {
        self.listing.settings.lock().is_blocked = true;
        let reply = self.wait_for_reply(command).await?;
        self.listing.settings.lock().is_blocked = false;
        let was_killed = self.session.node.activity.clients.get(self.session.id).is_none();
        let reply = reply.filter(|reply| !was_killed || *reply != Reply::NilArray);
        self.session.closing |= was_killed || reply.is_none();
        Ok(reply)
    }

    async fn wait_for_reply(&mut self, command: Command) -> io::Result<Option<Reply>> {
        let node = Arc::clone(&self.session.node);
        let caller = self.session.caller.clone().ok_or(io::ErrorKind::PermissionDenied)?;
        let mut registration = Registration::new(self.session.id, &caller);
        let mut stopping = node.stopping();
        let interruption = Cell::new(None);
        let interrupt = async {
            interruption.set(Some(tokio::select! {
                Ok(how) = &mut registration.unblocked => Interruption::Unblocked(how),
                _ = stopping.wait_for(|stopping| *stopping) => Interruption::Shutdown,
            }));
        };
        let options = self.session.options();
        // Returning early drops this future, which cancels the wait at the leader.
        let mut execution = pin!(node.router.execute_blocking(&caller, command, options, interrupt));

        // While it waits, keep the connection going, and watch for a disconnect or a changed token.
        let mut token_checks = tokio::time::interval(TOKEN_CHECK_INTERVAL);
        let result = loop {
            if self.transport.end_of_input {
                return Ok(None);
            }
            let may_read =
                self.transport.parser.buffer.len() < MAX_READ_AHEAD_BYTES && self.transport.charge_input();
            let max_read = if may_read { u64::MAX } else { 0 };
            let may_transfer = may_read || self.transport.has_output();
            tokio::select! {
                biased;
                result = &mut execution => break result,
                transferred = self.transport.transfer(max_read), if may_transfer => drop(transferred?),
                () = next_delivery(self.subscriber.as_deref()) => self.deliver_messages().await?,
                _ = token_checks.tick(), if !self.session.token.is_empty() => {
                    if self.session.check_token_unchanged().is_err() {
                        return Ok(None);
                    }
                }
            }
        };
        Ok(match (result, interruption.get()) {
            (Ok(Reply::NilArray), Some(Interruption::Shutdown)) => None,
            (Ok(Reply::NilArray), Some(Interruption::Unblocked(Unblock::Error))) => {
                Some(Reply::Error(CommandError::new("UNBLOCKED client unblocked via CLIENT UNBLOCK")))
            }
            (Ok(reply), _) => Some(reply),
            (Err(error), _) => Some(Reply::Error(from_error(&error))),
        })
    }
}
