//! `COMMAND`, which describes the command table.

use super::{Behavior, CommandResult, Handler, Spec, TOPICS, all, bulk, fields, find, has_flag};
use crate::kv::types::args::{Args, SYNTAX};
use crate::kv::types::spec::KeySpec;
use crate::kv::{CommandError, Reply, glob};
use crate::server::resp::errors::from_error;
use crate::server::resp::session::Session;

/// Maximum number of steps for matching all names against a pattern.
const MAX_FILTER_STEPS: u64 = 1 << 18;
/// The flags of a key take several times as much memory as its argument.
const MAX_KEYS_WITH_FLAGS: usize = 4096;

pub(super) fn command(session: &mut Session, args: &Args<'_>) -> CommandResult {
    let subject = session.args(args.rest(2));
    Ok(match (&args.option(1)[..], args.len()) {
        ("", _) | ("INFO", 2) => Reply::Array(all().map(describe).collect()),
        ("INFO", _) => {
            args.check_count()?;
            Reply::Array(
                args.rest(2).iter().map(|name| find(name).map_or(Reply::NilArray, describe)).collect(),
            )
        }
        ("COUNT", _) => Reply::Integer(all().count() as i64),
        ("GETKEYS", 3..) => Reply::Array(keys_of(&subject)?.1),
        ("GETKEYSANDFLAGS", 3..) => keys_with_flags(&subject)?,
        ("DOCS", _) => Reply::Map(Vec::new()),
        ("LIST", _) => list(args)?,
        _ => return Err(args.unknown_subcommand()),
    })
}

fn words(text: &'static str) -> Vec<Reply> {
    text.split(' ').map(|word| Reply::Status(word.into())).collect()
}

/// Returns the ACL categories of a command.
fn categories(spec: &Spec) -> impl Iterator<Item = &'static str> {
    let topic = TOPICS.iter().find(|topic| topic.specs.iter().any(|other| other.name == spec.name));
    let by_flag =
        ["write", "admin", "fast", "blocking"].into_iter().filter(|flag| has_flag(spec.flags, flag));
    let others = [
        has_flag(spec.flags, "readonly").then_some("read"),
        (!has_flag(spec.flags, "fast")).then_some("slow"),
    ];
    by_flag.chain(others.into_iter().flatten()).chain(topic.and_then(|topic| topic.category))
}

/// Returns the reply of `COMMAND INFO`. It has no tips and no subcommands, and specifies only keys at fixed positions.
fn describe(spec: &Spec) -> Reply {
    let KeySpec { first, last, step, .. } = spec.keys;
    let specification = |kind, details| fields([("type", bulk(kind)), ("spec", details)]);
    let range = [("lastkey", if last < 0 { last } else { last - first }), ("keystep", step), ("limit", 0)];
    let keys = (first > 0).then(|| {
        fields([
            ("flags", Reply::Set(words(key_flags(spec).0))),
            ("begin_search", specification("index", fields([("index", Reply::Integer(first))]))),
            (
                "find_keys",
                specification("range", fields(range.map(|(name, value)| (name, Reply::Integer(value))))),
            ),
        ])
    });
    Reply::Array(vec![
        bulk(spec.name),
        Reply::Integer(spec.arity),
        Reply::Set(words(spec.flags)),
        Reply::Integer(first),
        Reply::Integer(last),
        Reply::Integer(step),
        Reply::Set(categories(spec).map(|category| Reply::Status(format!("@{category}").into())).collect()),
        Reply::Set(Vec::new()),
        Reply::Set(keys.into_iter().collect()),
        Reply::Set(Vec::new()),
    ])
}

/// Returns the flags of a command's first key, and of its other keys.
fn key_flags(spec: &Spec) -> (&'static str, &'static str) {
    let usual = if has_flag(spec.flags, "readonly") { "RO access" } else { "RW access update" };
    spec.keys.flags.unwrap_or((usual, usual))
}

/// `COMMAND LIST [FILTERBY MODULE name | ACLCAT category | PATTERN pattern]`
fn list(args: &Args<'_>) -> CommandResult {
    if args.len() == 2 {
        return Ok(Reply::Array(all().map(|spec| bulk(spec.name)).collect()));
    }
    if args.len() != 5 || args.option(2) != "FILTERBY" {
        return Err(SYNTAX);
    }
    let filter = args.option(3);
    let wanted = args.option(4).to_ascii_lowercase();
    let mut matcher = glob::limited_to(MAX_FILTER_STEPS);
    let mut names = Vec::new();
    for spec in all() {
        let is_selected = match &filter[..] {
            "MODULE" => false,
            "ACLCAT" => categories(spec).any(|category| category == wanted),
            "PATTERN" => matcher
                .matches(wanted.as_bytes(), spec.name.as_bytes())
                .map_err(|error| from_error(&error))?,
            _ => return Err(SYNTAX),
        };
        if is_selected {
            names.push(bulk(spec.name));
        }
    }
    Ok(Reply::Array(names))
}

/// Returns the command of a request, and its keys.
fn keys_of(args: &Args<'_>) -> Result<(&'static Spec, Vec<Reply>), CommandError> {
    let spec = find(args.get(0)).ok_or(CommandError::new("ERR Invalid command specified"))?;
    if !spec.accepts(args.len()) {
        return Err(CommandError::new("ERR Invalid number of arguments specified for command"));
    }
    let invalid = |_| CommandError::new("ERR Invalid arguments specified for command");
    if spec.has(Behavior::RunsScript) {
        let count = args.integer(2).map_err(invalid)?.try_into().unwrap_or(0);
        return Ok((spec, args.blobs(3).into_iter().take(count).map(Reply::Bytes).collect()));
    }
    let names = match (spec.handler, spec.keys) {
        (Handler::Data(parse), _) if spec.has_movable_keys => {
            parse(args).map_err(invalid)?.keys().iter().map(|key| bulk(key.name())).collect()
        }
        (_, KeySpec { first: 0, .. }) => {
            return Err(CommandError::new("ERR The command has no key arguments"));
        }
        (_, KeySpec { first, last, step, .. }) => {
            let last = if last < 0 { args.len() as i64 + last } else { last };
            (first..=last)
                .step_by(step as usize)
                .map(|index| Reply::Bytes(args.blob(index as usize)))
                .collect()
        }
    };
    Ok((spec, names))
}

fn keys_with_flags(args: &Args<'_>) -> CommandResult {
    let (spec, keys) = keys_of(args)?;
    if keys.len() > MAX_KEYS_WITH_FLAGS {
        return Err(CommandError::limit(format_args!(
            "GETKEYSANDFLAGS takes at most {MAX_KEYS_WITH_FLAGS} keys"
        )));
    }
    let has_option = |start, option| (start..args.len()).any(|index| args.option(index) == option);
    // The flags of these commands depend on their arguments.
    let equivalent = match (spec.name, &args.option(1)[..]) {
        ("set", _) if has_option(3, "GET") => "getset",
        ("set", _) if has_option(3, "IFEQ") || has_option(3, "IFNE") => "setrange",
        ("bitfield", _) if !has_option(2, "SET") && !has_option(2, "INCRBY") => "bitfield_ro",
        ("xgroup", "CREATE" | "CREATECONSUMER") => "sadd",
        ("xgroup", "SETID") => "xsetid",
        ("xgroup", _) => "xdel",
        (name, _) => name,
    };
    let (first, others) = key_flags(find(equivalent.as_bytes()).unwrap_or(spec));
    let flags = std::iter::once(first).chain(std::iter::repeat(others));
    let with_flags = |(key, flags)| Reply::Array(vec![key, Reply::Set(words(flags))]);
    Ok(Reply::Array(keys.into_iter().zip(flags).map(with_flags).collect()))
}
