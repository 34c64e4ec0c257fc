//! The commands that publish a message. Subscriptions belong to connections, so the server has their commands.

use super::args::Args;
use super::command::Command;
use super::spec::{CommandSpec, NO_KEYS, ONE_KEY, ParseResult, spec};
use crate::kv::model::Message;

pub(super) const COMMANDS: &[CommandSpec] = &[
    spec("publish", 3, "pubsub loading stale fast", NO_KEYS, |args| parse_publish(args, false)),
    spec("spublish", 3, "pubsub loading stale fast", ONE_KEY, |args| parse_publish(args, true)),
];

fn parse_publish(args: &Args<'_>, is_sharded: bool) -> ParseResult {
    Ok(Command::Publish(Message { is_sharded, ..Message::new(args.blob(1), args.blob(2)) }))
}
