//! Improves the tips in clap's errors for what a newcomer is likely to type.

use crate::cmd::Cli;
use clap::CommandFactory as _;
use clap::error::{ContextKind, ContextValue, ErrorKind};

const DELETIONS: &[&str] = &["rm", "del", "delete", "remove", "unlink"];
/// What other tools call a subcommand.
const SYNONYMS: [(&[&str], &str); 9] = [
    (DELETIONS, "delete"),
    (&["ls", "keys", "scan"], "list"),
    (&["cat", "read", "download"], "get"),
    (&["cp", "upload"], "put-file"),
    (&["flushall"], "clear"),
    (&["info", "ping", "health"], "status"),
    (&["start", "run"], "server"),
    (&["db"], "database"),
    (&["dump", "save", "snapshot"], "backup"),
];
/// The options with which other tools select a server.
const SERVER_OPTIONS: [&str; 7] = ["--address", "--endpoints", "--host", "--port", "--server", "--url", "-p"];

/// Returns `error` with a better tip, or without a misleading one.
pub fn improve(mut error: clap::Error) -> clap::Error {
    match error.kind() {
        ErrorKind::InvalidSubcommand => suggest_subcommand(&mut error),
        ErrorKind::UnknownArgument => suggest_master_option(&mut error),
        _ => {}
    }
    error
}

/// Clap finds any short word similar to a long one that has its letters, such as `rm` to `promote`.
fn suggest_subcommand(error: &mut clap::Error) {
    let Some(ContextValue::String(typed)) = error.get(ContextKind::InvalidSubcommand).cloned() else {
        return;
    };
    let mut names = match error.remove(ContextKind::SuggestedSubcommand) {
        Some(ContextValue::Strings(names)) => names,
        _ => Vec::new(),
    };
    names.retain(|name| may_have_meant(&typed, name));

    let is_first_word = std::env::args_os().nth(1).is_some_and(|word| word == *typed);
    let synonym = SYNONYMS.iter().find(|(words, _)| words.contains(&typed.to_ascii_lowercase().as_str()));
    if is_first_word && let Some((_, name)) = synonym {
        names = vec![(*name).to_owned()];
    }
    if std::env::args_os().nth(1).is_some_and(|word| word == "database")
        && DELETIONS.contains(&typed.as_str())
    {
        names = vec!["drop".to_owned()];
    }
    // `catstore clear 0` looks right to a user of Redis, and empties all databases of a group.
    if typed.eq_ignore_ascii_case("flush") || typed.eq_ignore_ascii_case("flushdb") {
        let tip = "to empty one database, run 'catstore clear --db DATABASE'";
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    if !names.is_empty() {
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(names));
    }
}

/// Returns whether `typed` is the start of `name`, or has its letters apart from two that are missing or extra.
fn may_have_meant(typed: &str, name: &str) -> bool {
    let mut missing: Vec<char> = name.chars().collect();
    let mut extra = 0;
    for letter in typed.chars() {
        match missing.iter().position(|other| *other == letter) {
            Some(index) => drop(missing.swap_remove(index)),
            None => extra += 1,
        }
    }
    name.starts_with(typed) || missing.len() + extra <= 2
}

/// If `error` reports one of the [`SERVER_OPTIONS`], adds a tip about `--master`.
fn suggest_master_option(error: &mut clap::Error) {
    let is_server_option = matches!(
        error.get(ContextKind::InvalidArg),
        Some(ContextValue::String(option)) if SERVER_OPTIONS.contains(&option.as_str())
    );
    let subcommand =
        std::env::args_os().nth(1).and_then(|name| Cli::command().find_subcommand(name).cloned());
    // Nodes also have `--master`, but there it does not select the address to listen on.
    let is_client = subcommand.is_some_and(|command| {
        !["master", "worker"].contains(&command.get_name())
            && command.get_arguments().any(|arg| arg.get_long() == Some("master"))
    });
    if is_server_option && is_client {
        let tip = "to select a node, use '--master HOST:PORT'";
        error.remove(ContextKind::SuggestedArg);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
}
