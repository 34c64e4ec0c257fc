//! Parses the commands that Redis sends to its replicas, and writes to its append-only file.

use super::{Args, Handler, excerpt, find};
use crate::kv::{Command, CommandError};
use crate::server::resp::errors::wrong_arity;
use bytes::Bytes;

/// Parses a command on the keys of `database`. Returns `None` if it changes nothing here.
///
/// # Errors
///
/// Fails if the command is unknown or invalid, or cannot be applied.
pub fn parse_replicated(database: u8, arguments: &[Bytes]) -> Result<Option<Command>, CommandError> {
    let args = Args::replicated(arguments, database);
    let spec = find(args.get(0)).ok_or_else(|| format!("ERR unknown command '{}'", excerpt(args.get(0))))?;
    match spec.handler {
        _ if !spec.accepts(args.len()) => Err(wrong_arity(spec.name)),
        _ if spec.name.starts_with("eval") => Err(CommandError::new(
            "ERR a script cannot be replayed; set lua-replicate-commands to yes at the source",
        )),
        Handler::Data(parse) => {
            let command = parse(&args)?;
            Ok((!command.is_read() && !matches!(command, Command::Publish(_))).then_some(command))
        }
        Handler::Session(_) | Handler::Offloaded(_) | Handler::Keyspace(_) | Handler::Control(_) => {
            Err(format!("ERR '{}' cannot be replayed", spec.name).into())
        }
    }
}

/// Returns whether catstore has the command `name`.
pub fn has_command(name: &str) -> bool {
    find(name.as_bytes()).is_some()
}
