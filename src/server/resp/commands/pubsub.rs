//! Pub/sub commands. Commands that change subscriptions are executed by the `connection` module instead.

use super::{Behavior, CommandResult, Handler, Spec, SubscriptionChange, row};
use crate::access::Role;
use crate::encoding::codec::Blob;
use crate::kv::Reply;
use crate::kv::types::args::{Args, wrong_arity};
use crate::kv::types::spec::NO_KEYS;
use crate::push::Topic;
use crate::server::resp::Port;
use crate::server::resp::errors::from_error;
use crate::server::resp::session::Session;

pub(super) const COMMANDS: &[Spec] = &[
    subscription("psubscribe", Topic::Pattern, true),
    Spec {
        role: Role::Read,
        ..row(
            "pubsub",
            -2,
            "loading stale",
            NO_KEYS,
            Handler::Keyspace(|session, args| Box::pin(pubsub(session, args))),
        )
    },
    subscription("punsubscribe", Topic::Pattern, false),
    subscription("ssubscribe", Topic::ShardChannel, true),
    subscription("sunsubscribe", Topic::ShardChannel, false),
    subscription("subscribe", Topic::Channel, true),
    subscription("unsubscribe", Topic::Channel, false),
];

const fn subscription(name: &'static str, topic: Topic, subscribes: bool) -> Spec {
    let arity = if subscribes { -2 } else { -1 };
    let handler = Handler::Subscription(SubscriptionChange { topic, subscribes });
    row(name, arity, "pubsub noscript loading stale", NO_KEYS, handler)
        .with(&[Behavior::AllowedWhileSubscribed, Behavior::NeedsOwnConnection])
}

/// `PUBSUB CHANNELS [PATTERN] | NUMSUB [CHANNEL ...] | NUMPAT` and their sharded forms, for the whole cluster.
/// Cluster clients add up the counts of all nodes, so they get those of this one.
async fn pubsub(session: &Session, args: &Args<'_>) -> CommandResult {
    args.check_count()?;
    let push = &session.node.push;
    let caller = session.caller()?;
    let timeout = session.options().timeout;
    let subcommand = args.option(1);
    let topic = if subcommand.starts_with("SHARD") { Topic::ShardChannel } else { Topic::Channel };
    let reply = match (&subcommand[..], args.len()) {
        ("CHANNELS" | "SHARDCHANNELS", 2 | 3) => {
            let filter = (args.len() == 3).then(|| args.blob(2));
            let channels = push.list_topics(caller, topic, filter, timeout).await;
            channels.map(|channels| Reply::Array(channels.into_iter().map(Reply::Bytes).collect()))
        }
        ("NUMPAT", 2) if session.port == Port::Cluster => {
            push.count_local_patterns(caller, timeout).await.map(|count| Reply::Integer(count as i64))
        }
        ("NUMPAT", 2) => {
            let patterns = push.list_topics(caller, Topic::Pattern, None, timeout).await;
            patterns.map(|patterns| Reply::Integer(patterns.len() as i64))
        }
        ("NUMPAT", _) => return Err(wrong_arity("pubsub|numpat")),
        ("NUMSUB" | "SHARDNUMSUB", _) => {
            let channels: Vec<Blob> = args.rest(2).iter().cloned().map(Blob).collect();
            let counts = if session.port == Port::Cluster {
                push.count_local_subscribers(caller, topic, &channels)
            } else {
                push.count_subscribers(caller, topic, channels.clone(), timeout).await
            };
            counts.map(|counts| {
                let pair = |(channel, count)| [Reply::Bytes(channel), Reply::Integer(count as i64)];
                Reply::Array(channels.into_iter().zip(counts).flat_map(pair).collect())
            })
        }
        _ => return Err(args.unknown_subcommand()),
    };
    reply.map_err(|error| from_error(&error))
}
