//! Publishing, subscriptions, and the delivery of messages to the client.

use super::Client;
use crate::encoding::codec::Blob;
use crate::kv::{CommandError, Message, Notification, Reply};
use crate::push::{Delivery, Subscriber};
use crate::server::resp::Port;
use crate::server::resp::commands::{Behavior, Handler, Spec, SubscriptionChange};
use crate::server::resp::errors::from_error;
use crate::server::resp::parser::Arguments;
use crate::server::resp::session::Session;
use std::io;

/// A connection yields to others after this many messages or subscriptions.
const PUSHES_PER_TURN: usize = 256;
const MONITOR_AND_SUBSCRIBER: CommandError =
    CommandError::new("ERR a connection cannot both subscribe and monitor");

/// Waits until `subscriber` has something to deliver. Cancel safe.
pub(super) async fn next_delivery(subscriber: Option<&Subscriber>) {
    match subscriber {
        Some(subscriber) => subscriber.mailbox().ready().await,
        None => std::future::pending().await,
    }
}

/// Returns whether `message` is a notification that the client must not get. A cluster client subscribes on
/// every shard.
fn is_outside_shard(session: &Session, message: &Message) -> bool {
    let (Port::Cluster, Some(group)) = (session.port, message.group) else { return false };
    let is_covered = session.node.group() == Some(group)
        || session.node.shards().own_shard().is_some_and(|shard| shard.groups.contains(&group));
    !is_covered || Notification::database_of_channel(&message.channel) != Some(0)
}

impl Client {
    /// Whether the connection is in RESP2's subscribed mode, where replies must look like messages.
    pub(super) fn is_subscribed_mode(&self) -> bool {
        self.subscriber.is_some() && !self.session.resp3 && !self.is_monitor()
    }

    fn is_monitor(&self) -> bool {
        self.subscriber.as_deref().is_some_and(Subscriber::is_monitor)
    }

    /// Executes `MONITOR`.
    pub(super) fn monitor(&mut self) -> Result<Reply, CommandError> {
        if self.subscriber.is_none() {
            let mut monitor = self.session.node.push.subscriber(self.session.caller()?.clone());
            monitor.monitor().map_err(|error| from_error(&error))?;
            self.subscriber = Some(Box::new(monitor));
        }
        if self.is_monitor() { Ok(Reply::Ok) } else { Err(MONITOR_AND_SUBSCRIBER) }
    }

    /// Rejects the commands that subscribed mode does not allow.
    pub(super) fn check_subscribed_mode(&self, spec: &Spec) -> Result<(), CommandError> {
        if self.is_monitor() && matches!(spec.handler, Handler::Subscription(_)) {
            return Err(MONITOR_AND_SUBSCRIBER);
        }
        if !self.is_subscribed_mode() || spec.has(Behavior::AllowedWhileSubscribed) {
            return Ok(());
        }
        let name = spec.name;
        let allowed = "(P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET";
        Err(format!("ERR Can't execute '{name}': only {allowed} are allowed in this context").into())
    }

    /// Executes a form of `SUBSCRIBE` or `UNSUBSCRIBE`. Like messages, the confirmations ignore `CLIENT REPLY`.
    /// Returns the last error that it has sent.
    pub(super) async fn change_subscriptions(
        &mut self,
        command: &'static str,
        SubscriptionChange { topic, subscribes }: SubscriptionChange,
        arguments: &Arguments,
    ) -> io::Result<Option<CommandError>> {
        // `AUTH` may have changed the permissions earlier in this pipeline.
        self.deliver_messages().await?;
        let caller = self.session.caller.clone().ok_or(io::ErrorKind::PermissionDenied)?;
        let subscriber =
            self.subscriber.get_or_insert_with(|| Box::new(self.session.node.push.subscriber(caller)));
        let mut names: Vec<Option<Blob>> = match &arguments[1..] {
            [] => subscriber.names(topic).into_iter().map(Some).collect(),
            names => names.iter().map(|name| Some(Blob(name.clone()))).collect(),
        };
        if names.is_empty() {
            names.push(None);
        }
        let mut failure = None;
        if subscribes {
            let refusal = names.iter().flatten().find_map(|name| subscriber.check(topic, name).err());
            failure = refusal.as_ref().map(from_error);
        }
        if let Some(error) = failure.clone() {
            self.transport.write_reply(Reply::Error(error), self.session.resp3, None).await?;
            names.clear();
        }
        for (index, name) in names.into_iter().enumerate() {
            let Some(subscriber) = &mut self.subscriber else { break };
            let result = match &name {
                Some(name) if subscribes => {
                    subscriber.prepare(&self.session.node.push, topic, name).await;
                    subscriber.subscribe(topic, name)
                }
                Some(name) => {
                    subscriber.unsubscribe(topic, name);
                    Ok(())
                }
                None => Ok(()),
            };
            let count = Reply::Integer(subscriber.count(topic) as i64);
            if !subscribes {
                // Deliver queued messages first, because none may be sent after the unsubscribe confirmation.
                self.deliver_messages().await?;
            }
            let resp3 = self.session.resp3;
            match result {
                Ok(()) => {
                    let elements =
                        [Reply::Bytes(command.into()), name.map_or(Reply::Nil, Reply::Bytes), count];
                    self.transport.write_push(elements.into(), resp3).await?;
                }
                Err(error) => {
                    let error = failure.insert(from_error(&error)).clone();
                    self.transport.write_reply(Reply::Error(error), resp3, None).await?;
                }
            }
            if (index + 1).is_multiple_of(PUSHES_PER_TURN) {
                tokio::task::yield_now().await;
            }
        }
        self.subscriber.take_if(|subscriber| subscriber.is_empty());
        Ok(failure)
    }

    /// Writes the messages that have arrived so far.
    ///
    /// # Errors
    ///
    /// Fails if the connection must be closed because the client is too slow or its permissions have changed.
    pub(super) async fn deliver_messages(&mut self) -> io::Result<()> {
        let Client { session, transport, subscriber: Some(subscriber), .. } = self else { return Ok(()) };
        let caller = session.node.authenticate(&session.token);
        if caller.is_none_or(|caller| !caller.covers(subscriber.caller())) {
            return Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                "the subscriber's token has changed",
            ));
        }
        let mailbox = subscriber.mailbox();
        for delivered in 1..=mailbox.pending() {
            let Some(Delivery { pattern, message }) = mailbox.peek() else { break };
            let kind = match (&pattern, message.is_sharded) {
                (Some(_), _) => "pmessage",
                (None, true) => "smessage",
                (None, false) => "message",
            };
            let write = async {
                if is_outside_shard(session, &message) {
                    return Ok(());
                }
                if subscriber.is_monitor() {
                    let line = Reply::Status(String::from_utf8_lossy(&message.payload).into_owned().into());
                    return transport.write_reply(line, session.resp3, None).await;
                }
                let elements = [Some(kind.into()), pattern, Some(message.channel), Some(message.payload)];
                transport
                    .write_push(elements.into_iter().flatten().map(Reply::Bytes).collect(), session.resp3)
                    .await
            };
            tokio::select! {
                biased;
                written = write => written?,
                () = mailbox.closed() => break,
            }
            mailbox.acknowledge();
            if delivered.is_multiple_of(PUSHES_PER_TURN) {
                tokio::task::yield_now().await;
            }
        }
        if mailbox.is_closed() {
            log::warn!(
                "disconnecting Redis client {}: it has fallen too far behind its messages, or may have missed one",
                session.id
            );
            return Err(io::Error::other("the subscriber is too slow"));
        }
        Ok(())
    }
}
