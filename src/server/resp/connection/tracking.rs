//! Client-side caching: registers the keys that the client reads, and sends it invalidations.
//!
//! Invalidations are written only between pipelines. One that came before the reply that it concerns would leave the
//! client with a value that is no longer tracked.

use super::Client;
use super::pipeline::{PendingReply, VersionCheck};
use crate::api::slots::split_database;
use crate::encoding::codec::Blob;
use crate::error::Result;
use crate::kv::{Command, CommandError, Expected, Key, KeyCommand, Outcome, Reply, Transaction};
use crate::push::{ClientId, INVALIDATION_CHANNEL, Inbox, Invalidation, Tracker, TrackerOptions};
use crate::server::resp::clients;
use crate::server::resp::commands::Spec;
use crate::server::resp::errors::from_error;
use crate::server::resp::session::{Tracking, TrackingMode};
use std::io;
use std::sync::Arc;

/// The most keys in one message. The connection yields to others after as many.
const KEYS_PER_TURN: usize = 128;

/// A tracker, and the settings that it was last given.
pub(super) struct ActiveTracking {
    tracker: Tracker,
    settings: Arc<Tracking>,
}

impl ActiveTracking {
    pub(super) fn confirm(
        &self,
        VersionCheck { keys, follows_write }: &VersionCheck,
        outcome: Option<Outcome>,
    ) {
        let replies = if let Some(Reply::Array(replies)) = outcome.map(Outcome::into_reply) {
            replies
        } else {
            Vec::new()
        };
        for (index, key) in keys.iter().enumerate() {
            let version = match replies.get(index).and_then(Expected::from_versions_reply) {
                Some(Expected::Version(version) | Expected::AbsentSince(version)) => Some(version),
                Some(Expected::Exists | Expected::Absent) | None => None,
            };
            self.tracker.confirm(key, version, *follows_write);
        }
    }
}

/// Waits until `inbox` has something to deliver. Cancel safe.
pub(super) async fn next_invalidation(inbox: Option<&Inbox>) {
    match inbox {
        Some(inbox) => inbox.ready().await,
        None => std::future::pending().await,
    }
}

impl Client {
    fn client_id(&self) -> ClientId {
        ClientId::new(self.session.id.unsigned_abs()).unwrap_or(ClientId::MIN)
    }

    /// Whether the protocol lets the client receive messages that are not replies.
    pub(super) fn accepts_pushes(&self) -> bool {
        self.session.resp3 || self.is_subscribed_mode()
    }

    /// Starts, changes or stops tracking, if the last command has asked for that.
    pub(super) async fn update_tracking(&mut self) -> Result<(), CommandError> {
        if self.session.tracking.as_ref() == self.tracking.as_ref().map(|active| &active.settings) {
            return Ok(());
        }
        let (Some(settings), previous) = (self.session.tracking.take(), self.tracking.take()) else {
            return Ok(());
        };
        let tracker = match previous {
            Some(previous) => previous.tracker,
            None => self.session.node.push.tracker(self.client_id(), self.session.caller()?.clone()).await,
        };
        let target = |id| {
            clients::inbox(&self.session, id).unwrap_or_else(|| {
                let inbox = Inbox::default();
                inbox.close();
                Arc::new(inbox)
            })
        };
        let options = TrackerOptions {
            inbox: Arc::clone(&self.listing.inbox),
            redirect: settings.redirect.map(|id| (id, target(id))),
            prefixes: settings.prefixes.clone(),
            skips_own_changes: settings.no_loop,
        };
        tracker.configure(options).map_err(|error| from_error(&error))?;
        self.session.tracking = Some(Arc::clone(&settings));
        self.tracking = Some(Box::new(ActiveTracking { tracker, settings }));
        Ok(())
    }

    /// Flushes the cache after a transaction whose reads were not tracked as its own `CLIENT` commands asked.
    pub(super) fn flush_cache(&mut self) {
        self.session.overrides_caching = false;
        self.tracking.iter().for_each(|active| active.tracker.flush());
    }

    /// Registers the keys that `commands` are about to read.
    pub(super) fn track_reads<'a>(&mut self, commands: impl IntoIterator<Item = (&'a Spec, &'a Command)>) {
        let Some(ActiveTracking { tracker, settings }) = self.tracking.as_deref() else { return };
        let is_tracked = match settings.mode {
            TrackingMode::Default => true,
            TrackingMode::OptIn => self.session.overrides_caching,
            TrackingMode::OptOut => !self.session.overrides_caching,
            TrackingMode::Broadcast => false,
        };
        let reads = commands.into_iter().filter(|(spec, command)| is_tracked && spec.is_cacheable(command));
        let keys = reads.flat_map(|(_, command)| command.keys());
        // The token may have got another sub-database since the tracking began.
        let caller = self.session.caller.as_ref().unwrap_or(tracker.caller());
        let keys: Vec<Key> = keys.filter(|key| caller.check_key(key).is_ok()).cloned().collect();
        tracker.expect(&keys);
        self.check_versions(VersionCheck { keys, follows_write: false });
    }

    /// Adds a transaction to the pipeline. If it writes cached keys, they are invalidated together with its reply.
    pub(super) fn push_tracked(&mut self, mut transaction: Transaction, pending: PendingReply) {
        let mut keys = Vec::new();
        match self.tracking.as_deref() {
            Some(active) if active.settings.no_loop => transaction.origin = Some(self.client_id()),
            Some(active) => {
                let written =
                    transaction.commands.iter().filter(|command| !command.is_read()).flat_map(Command::keys);
                keys.extend(written.filter(|key| active.tracker.is_tracking(key)).cloned());
            }
            None => {}
        }
        self.pipeline.push_transaction(transaction, pending);
        self.check_versions(VersionCheck { keys, follows_write: true });
    }

    fn check_versions(&mut self, check: VersionCheck) {
        if !check.keys.is_empty() {
            let transaction = Transaction::single(KeyCommand::Versions(check.keys.clone())).without_mark();
            self.pipeline.push_transaction(transaction, PendingReply::Versions(Box::new(check)));
        }
    }

    /// Writes the invalidations that have arrived so far, or drops them if the client cannot receive them.
    ///
    /// # Errors
    ///
    /// Fails if the connection must be closed because its permissions have changed.
    pub(super) async fn deliver_invalidations(&mut self) -> io::Result<()> {
        let session = &self.session;
        let is_current =
            |tracked| session.node.authenticate(&session.token).is_some_and(|caller| caller.covers(tracked));
        if self.tracking.as_ref().is_some_and(|active| !is_current(active.tracker.caller())) {
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, "the client's token has changed"));
        }
        let (messages, _memory) = self.listing.inbox.take();
        let resp3 = self.session.resp3;
        if !self.accepts_pushes() {
            return Ok(());
        }
        let Some(caller) = &self.session.caller else {
            return Ok(());
        };
        // Every connection of a thread may have been sent the same keys.
        let mut keys_in_turn = 0;
        for message in messages {
            match message {
                // The token of a connection can change after another one has been redirected to it.
                Invalidation::Keys(list) if list.keys.iter().all(|key| caller.check_key(key).is_ok()) => {
                    for keys in list.keys.chunks(KEYS_PER_TURN) {
                        let name = |key: &Blob| Reply::Bytes(key.0.slice_ref(split_database(key).1).into());
                        let names = Reply::Array(keys.iter().map(name).collect());
                        self.transport.write_push(invalidation(names, resp3), resp3).await?;
                        keys_in_turn += keys.len();
                        if keys_in_turn >= KEYS_PER_TURN {
                            keys_in_turn = 0;
                            tokio::task::yield_now().await;
                        }
                    }
                }
                Invalidation::Keys(_) | Invalidation::Everything => {
                    self.transport.write_push(invalidation(Reply::Nil, resp3), resp3).await?;
                }
                Invalidation::BrokenRedirect(id) if resp3 => {
                    let elements = vec![Reply::Bytes("tracking-redir-broken".into()), Reply::Integer(id)];
                    self.transport.write_push(elements, true).await?;
                }
                Invalidation::BrokenRedirect(_) => {}
            }
        }
        Ok(())
    }
}

/// Returns the elements of the message that invalidates `keys`.
fn invalidation(keys: Reply, resp3: bool) -> Vec<Reply> {
    let text = |text: &'static str| Reply::Bytes(text.into());
    if resp3 {
        vec![text("invalidate"), keys]
    } else {
        vec![text("message"), text(INVALIDATION_CHANNEL), keys]
    }
}
