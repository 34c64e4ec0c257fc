//! Pub/sub commands. Commands that change subscriptions are executed by the `connection` module instead.

use super::{CommandResult, Handler, Spec, row, session};
use crate::access::Role;
use crate::codec::Blob;
use crate::kv::types::args::{Args, wrong_arity};
use crate::kv::types::spec::NO_KEYS;
use crate::kv::{CommandError, Reply};
use crate::router::Topic;
use crate::server::resp::errors::from_error;
use crate::server::resp::session::Session;

const SUBSCRIPTION: &str = "pubsub noscript loading stale";

pub(super) const COMMANDS: &[Spec] = &[
    session("psubscribe", -2, SUBSCRIPTION, in_transaction),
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
    session("punsubscribe", -1, SUBSCRIPTION, in_transaction),
    session("ssubscribe", -2, SUBSCRIPTION, in_transaction),
    session("sunsubscribe", -1, SUBSCRIPTION, in_transaction),
    session("subscribe", -2, SUBSCRIPTION, in_transaction),
    session("unsubscribe", -1, SUBSCRIPTION, in_transaction),
];

/// Rejects a subscription command inside `MULTI`. Such commands send one reply per channel or pattern, which the
/// reply to `EXEC` cannot represent.
pub(super) fn in_transaction(_: &mut Session, _: &Args<'_>) -> CommandResult {
    Err(CommandError::new("ERR Command not allowed inside a transaction"))
}

/// `PUBSUB CHANNELS [PATTERN] | NUMSUB [CHANNEL ...] | NUMPAT` and their sharded forms, for the whole cluster.
async fn pubsub(session: &Session, args: &Args<'_>) -> CommandResult {
    args.check_count()?;
    let (router, caller) = (&session.node.router, session.caller()?);
    let timeout = session.options().timeout;
    let subcommand = args.option(1);
    let topic = if subcommand.starts_with("SHARD") { Topic::ShardChannel } else { Topic::Channel };
    let reply = match (&subcommand[..], args.len()) {
        ("CHANNELS" | "SHARDCHANNELS", 2 | 3) => {
            let filter = (args.len() == 3).then(|| args.blob(2));
            let channels = router.list_topics(caller, topic, filter, timeout).await;
            channels.map(|channels| Reply::Array(channels.into_iter().map(Reply::Bytes).collect()))
        }
        ("NUMPAT", 2) => {
            let patterns = router.list_topics(caller, Topic::Pattern, None, timeout).await;
            patterns.map(|patterns| Reply::Integer(patterns.len() as i64))
        }
        ("NUMPAT", _) => return Err(wrong_arity("pubsub|numpat")),
        ("NUMSUB" | "SHARDNUMSUB", _) => {
            let channels: Vec<Blob> = args.rest(2).iter().cloned().map(Blob).collect();
            router.count_subscribers(caller, topic, channels.clone(), timeout).await.map(|counts| {
                let pair = |(channel, count)| [Reply::Bytes(channel), Reply::Integer(count as i64)];
                Reply::Array(channels.into_iter().zip(counts).flat_map(pair).collect())
            })
        }
        _ => return Err(args.unknown_subcommand()),
    };
    reply.map_err(|error| from_error(&error))
}
