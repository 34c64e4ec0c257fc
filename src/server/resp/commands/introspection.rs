//! `COMMAND`, which describes the command table.

use super::{Args, CommandResult, Handler, Spec, TOPICS, all, bulk, find, has_flag};
use crate::kv::{CommandError, Reply, glob};
use crate::server::resp::errors::{SYNTAX, from_error};
use crate::server::resp::session::Session;

/// Maximum number of steps for matching all names against a pattern.
const MAX_FILTER_STEPS: u64 = 1 << 18;
/// The flags of a key take several times as much memory as its argument.
const MAX_KEYS_WITH_FLAGS: usize = 4096;

/// How commands use their first key and their other keys, in the terms of Redis's key specifications. A command that is
/// not listed has `RO access` if it is read-only, and `RW access update` otherwise.
const KEY_FLAGS: &[(&str, &str, &str)] = &[
    (
        "RO",
        "RO",
        "exists hexists hlen hstrlen llen memory object scard sismember strlen touch type watch xlen zcard",
    ),
    ("RO access", "RO access", "xreadgroup"),
    ("RO access", "OW update", "copy georadius georadiusbymember sort"),
    ("RW access", "RW access", "pfcount"),
    ("RW access insert", "RO access", "pfmerge"),
    ("RW access delete", "RW insert", "blmove brpoplpush lmove rpoplpush smove"),
    ("RW access delete", "OW update", "rename"),
    ("RW access delete", "OW insert", "renamenx"),
    (
        "RW access delete",
        "RW access delete",
        "blmpop blpop brpop bzmpop bzpopmax bzpopmin getdel lmpop lpop rpop spop zmpop zpopmax zpopmin",
    ),
    ("RW insert", "RW insert", "append hsetnx linsert lpush lpushx pfadd rpush rpushx sadd"),
    (
        "RW update",
        "RO access",
        "expire expireat geoadd hmset hset lset persist pexpire pexpireat setrange sinterstore xack xadd xclaim \
         xsetid zadd",
    ),
    (
        "RW delete",
        "RW delete",
        "delex hdel lrem ltrim srem xautoclaim xdel xtrim zrem zremrangebylex zremrangebyrank zremrangebyscore",
    ),
    ("OW insert", "OW insert", "msetnx setnx"),
    ("OW update", "OW update", "mset psetex restore set setex"),
    (
        "OW update",
        "RO access",
        "bitop geosearchstore sdiffstore sunionstore zdiffstore zinterstore zrangestore zunionstore",
    ),
    ("RM delete", "RM delete", "del unlink"),
];

pub(super) fn command(session: &mut Session, args: &Args<'_>) -> CommandResult {
    let subject = Args::new(args.rest(2), session);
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

fn describe(Spec { name, arity, flags, keys, .. }: &Spec) -> Reply {
    let [arity, first, last, step] = [*arity, keys.0, keys.1, keys.2].map(Reply::Integer);
    Reply::Array(vec![bulk(*name), arity, Reply::Array(words(flags)), first, last, step])
}

/// `COMMAND LIST [FILTERBY MODULE name | ACLCAT category | PATTERN pattern]`
fn list(args: &Args<'_>) -> CommandResult {
    if args.len() != 2 && (args.len() != 5 || args.option(2) != "FILTERBY") {
        return Err(SYNTAX);
    }
    let (filter, wanted) = (args.option(3), args.option(4).to_ascii_lowercase());
    let (mut matcher, mut names) = (glob::limited_to(MAX_FILTER_STEPS), Vec::new());
    for (_, category, specs) in TOPICS {
        for spec in *specs {
            let is_selected = match (&filter[..], &wanted[..]) {
                _ if args.len() == 2 => true,
                ("MODULE", _) => false,
                ("ACLCAT", "read") => has_flag(spec.flags, "readonly"),
                ("ACLCAT", "slow") => !has_flag(spec.flags, "fast"),
                ("ACLCAT", "admin" | "blocking" | "fast" | "write") => has_flag(spec.flags, &wanted),
                ("ACLCAT", _) => *category == Some(&wanted),
                ("PATTERN", _) => matcher
                    .matches(wanted.as_bytes(), spec.name.as_bytes())
                    .map_err(|error| from_error(&error))?,
                _ => return Err(SYNTAX),
            };
            names.extend(is_selected.then(|| bulk(spec.name)));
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
    let names = match (spec.handler, spec.keys) {
        _ if spec.name.starts_with("eval") => {
            let count = args.integer(2).map_err(invalid)?.try_into().unwrap_or(0);
            args.blobs(3).into_iter().take(count).map(Reply::Bytes).collect()
        }
        (Handler::Data(parse), _) if has_flag(spec.flags, "movablekeys") => {
            parse(args).map_err(invalid)?.keys().iter().map(|key| bulk(key.name())).collect()
        }
        (_, (0, ..)) => return Err(CommandError::new("ERR The command has no key arguments")),
        (_, (first, last, step)) => {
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
        ("bitfield", _) if !has_option(2, "SET") && !has_option(2, "INCRBY") => "bitfield_ro",
        ("xgroup", "CREATE" | "CREATECONSUMER") => "sadd",
        ("xgroup", "SETID") => "xsetid",
        ("xgroup", _) => "xdel",
        (name, _) => name,
    };
    let is_read = find(equivalent.as_bytes()).is_some_and(|spec| has_flag(spec.flags, "readonly"));
    let usual = if is_read { "RO access" } else { "RW access update" };
    let listed = KEY_FLAGS.iter().find(|(.., names)| names.split(' ').any(|name| name == equivalent));
    let (first, others) = listed.map_or((usual, usual), |(first, others, _)| (*first, *others));
    let flags = std::iter::once(first).chain(std::iter::repeat(others));
    let with_flags = |(key, flags)| Reply::Array(vec![key, Reply::Set(words(flags))]);
    Ok(Reply::Array(keys.into_iter().zip(flags).map(with_flags).collect()))
}
