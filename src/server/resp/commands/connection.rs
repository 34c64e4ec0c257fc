//! Commands on the client's connection.

use super::topology::Standing;
use super::{Behavior, CommandResult, Handler, Spec, bulk, client_list, fields, row, session, tracking};
use crate::access::Role;
use crate::activity::orders::DEFAULT_USER;
use crate::api::{DATABASE_TOKEN_PREFIX, is_database_token};
use crate::clock::Instant;
use crate::error::ErrorCode;
use crate::kv::types::args::{Args, SYNTAX, excerpt, wrong_arity};
use crate::kv::types::info::REDIS_VERSION;
use crate::kv::types::spec::NO_KEYS;
use crate::kv::{CommandError, CommandErrorKind, Reply};
use crate::node::Login;
use crate::server::auth;
use crate::server::resp::errors::{WRONG_PASSWORD, login_error};
use crate::server::resp::pause::{self, Scope};
use crate::server::resp::session::{ReplyMode, Session};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;

const ANONYMOUS: &str = "noscript loading stale fast no_auth";
const CLIENT: Spec = session("client", -2, "noscript loading stale", client);

pub(super) const COMMANDS: &[Spec] = &[
    session("acl", -2, "noscript loading stale", acl).with_secrets_after(|_| 2),
    session("auth", -2, ANONYMOUS, authenticate).with_secrets_after(|_| 1),
    CLIENT.with(&[Behavior::IgnoresPause, Behavior::KeepsCachingOverride]),
    session("echo", 2, "fast", |_, args| Ok(Reply::Bytes(args.blob(1)))).with(&[Behavior::JoinsPipeline]),
    session("hello", -1, ANONYMOUS, hello).with_secrets_after(public_hello_arguments),
    Spec {
        role: Role::Monitor,
        ..row("ping", -1, "fast", NO_KEYS, Handler::Offloaded(|session, args| Box::pin(ping(session, args))))
            .with(&[
                Behavior::JoinsPipeline,
                Behavior::AllowedWhileSubscribed,
                Behavior::PongsWhileSubscribed,
                Behavior::AwaitsInvalidations,
            ])
    },
    session("quit", -1, ANONYMOUS, quit).with(&[Behavior::AllowedWhileSubscribed]),
    session("reset", 1, ANONYMOUS, reset)
        .with(&[Behavior::AllowedWhileSubscribed, Behavior::ResetsConnection]),
    session("select", 2, "loading stale fast", select).with(&[
        Behavior::JoinsPipeline,
        Behavior::SelectsDatabase,
        Behavior::NeedsOwnConnection,
    ]),
];

/// Maximum length of a client name.
const MAX_NAME_BYTES: usize = 1024;

/// Returns the row that stands in for that of `CLIENT`, if `subcommand` has one.
pub(super) fn client_row(subcommand: &[u8]) -> Option<&'static Spec> {
    static CACHING: Spec = CLIENT.with(&[Behavior::ChangesTracking]);
    static SETTING: Spec = CLIENT.with(&[Behavior::NeedsOwnConnection]);
    static TRACKING: Spec = CLIENT.with(&[Behavior::ChangesTracking, Behavior::NeedsOwnConnection]);
    let rows = [
        ("caching", &CACHING),
        ("kill", &client_list::ORDER),
        ("list", &client_list::ORDER),
        ("unblock", &client_list::ORDER),
        ("reply", &SETTING),
        ("setname", &SETTING),
        ("tracking", &TRACKING),
    ];
    rows.into_iter().find(|(name, _)| subcommand.eq_ignore_ascii_case(name.as_bytes())).map(|(_, spec)| spec)
}

/// `PING` is the health check of Redis clients and proxies, so it fails whenever other commands would. Like those,
/// it first waits for an election.
async fn ping(session: &Session, args: &Args<'_>) -> CommandResult {
    const RETRY_INTERVAL: Duration = Duration::from_millis(20);
    if args.len() > 2 {
        return Err(wrong_arity("ping"));
    }
    let node = &session.node;
    let mut deadline = None;
    while let Err(error) = node.check_serving() {
        let deadline = *deadline.get_or_insert_with(|| Instant::now() + node.options().command_timeout);
        let may_pass = matches!(error.code(), ErrorCode::NoQuorum | ErrorCode::Stalled);
        if !may_pass || node.is_cut_off() || Instant::now() >= deadline {
            // Clients treat `LOADING` as temporary, and keep retrying.
            return Err(
                CommandError::from(format!("LOADING {error}")).with_kind(CommandErrorKind::Unavailable)
            );
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    Ok(if args.len() == 1 { Reply::Status("PONG".into()) } else { bulk(args.get(1)) })
}

/// Validates a client name and copies it, so that the session does not keep the request buffer alive.
fn client_name(name: &[u8]) -> Result<Arc<str>, CommandError> {
    if name.len() > MAX_NAME_BYTES {
        return Err(CommandError::limit(format_args!(
            "a client name cannot be longer than {MAX_NAME_BYTES} bytes"
        )));
    }
    if !name.iter().all(u8::is_ascii_graphic) {
        return Err(CommandError::new(
            "ERR Client names cannot contain spaces, newlines or special characters.",
        ));
    }
    Ok(String::from_utf8_lossy(name).into())
}

/// `HELLO [VERSION [AUTH USER PASSWORD] [SETNAME NAME]]`.
fn hello(session: &mut Session, args: &Args<'_>) -> CommandResult {
    greet(session, args).inspect_err(|_| {
        if args.rest(1).iter().any(|word| word.eq_ignore_ascii_case(b"auth")) {
            end_default_rights(session, args);
        }
    })
}

fn greet(session: &mut Session, args: &Args<'_>) -> CommandResult {
    args.check_count()?;
    let resp3 = match args.get(1) {
        b"" => session.resp3,
        b"2" | b"3" => args.get(1) == b"3",
        _ => return Err(CommandError::new("NOPROTO unsupported protocol version")),
    };
    let mut rest = args.rest(2);
    let mut name = session.name.clone();
    while let [option, more @ ..] = rest {
        let option = excerpt(option);
        rest = match (&option.to_ascii_uppercase()[..], more) {
            ("AUTH", [user, password, rest @ ..]) => log_in(session, user, password).map(|_| rest)?,
            ("SETNAME", [new, rest @ ..]) => {
                name = client_name(new)?;
                rest
            }
            _ => return Err(format!("ERR Syntax error in HELLO option '{option}'").into()),
        };
    }
    if session.caller.is_none() {
        return Err(CommandError::new(
            "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> \
             AUTH <user> <pass> option can be used to authenticate the client and select the RESP protocol \
             version at the same time",
        )
        .with_kind(CommandErrorKind::Unauthorized));
    }
    session.name = name;
    session.resp3 = resp3;
    Ok(fields([
        ("server", bulk("redis")),
        ("version", bulk(REDIS_VERSION)),
        ("proto", Reply::Integer(if resp3 { 3 } else { 2 })),
        ("id", Reply::Integer(session.id)),
        ("mode", bulk(session.port.mode())),
        (
            "role",
            bulk(if matches!(Standing::of(session), Standing::Master(_)) { "master" } else { "replica" }),
        ),
        ("modules", Reply::Array(Vec::new())),
    ]))
}

/// Only the protocol version of `HELLO` is public. A longer argument in its place may be a password.
fn public_hello_arguments(arguments: &[Bytes]) -> usize {
    if arguments.get(1).is_some_and(|version| version.len() > 1) { 1 } else { 2 }
}

fn quit(session: &mut Session, _: &Args<'_>) -> CommandResult {
    session.closing = true;
    Ok(Reply::Ok)
}

fn reset(session: &mut Session, _: &Args<'_>) -> CommandResult {
    session.connection.set_login(Login::default());
    *session = Session::new(session.node.clone(), session.connection.clone(), session.port, session.id);
    Ok(Reply::Status("RESET".into()))
}

fn select(session: &mut Session, args: &Args<'_>) -> CommandResult {
    let number = args.database_number_at(1)?;
    session.check_selectable(number)?;
    session.select(number);
    session.check_selected().map(|()| Reply::Ok)
}

/// `AUTH [username] password`. The password is a token, and the username is ignored. A client that needs no token
/// must be the default user.
fn authenticate(session: &mut Session, args: &Args<'_>) -> CommandResult {
    let result = match args.len() {
        2 if !is_checked(session, args.get(1)) => Err(CommandError::new(
            "ERR AUTH <password> called without any password configured for the default user. Are you sure \
             your configuration is correct?",
        )),
        2 => log_in(session, DEFAULT_USER.as_bytes(), args.get(1)),
        3 => log_in(session, args.get(1), args.get(2)),
        _ => Err(SYNTAX),
    };
    result.inspect_err(|_| end_default_rights(session, args))
}

/// Follows a login with `args` that has failed for any reason. Clients send commands without waiting for its
/// reply. Those must not run with more rights than the token would have given, so the session gets one that
/// is never valid.
fn end_default_rights(session: &mut Session, args: &Args<'_>) {
    let is_admin_by_default = session.caller.is_some() && session.token.is_empty();
    if is_admin_by_default && args.rest(1).iter().any(|word| is_checked(session, word)) {
        session.set_caller(None);
        session.token = DATABASE_TOKEN_PREFIX.into();
    }
}

/// Returns whether the node takes `password` for a token. Any other password is accepted.
fn is_checked(session: &Session, password: &[u8]) -> bool {
    session.node.checks_credentials() || is_database_token(password)
}

fn log_in(session: &mut Session, user: &[u8], token: &[u8]) -> CommandResult {
    if !is_checked(session, token) && user != DEFAULT_USER.as_bytes() {
        return Err(WRONG_PASSWORD);
    }
    let caller = auth::login(&session.node, &session.connection, "Redis", token)
        .map_err(|error| login_error(&error))?;
    if session.port_database().is_some_and(|database| !caller.databases().contains(database)) {
        session.closing = true;
        let text = "NOPERM the cluster port has only database 0, which this token cannot use; connect to the main port";
        return Err(CommandError::new(text).with_kind(CommandErrorKind::Forbidden));
    }

    // The permit counts toward the share of a tenant.
    if caller.tenant() != session.tenant() {
        session.connection.demote();
    }
    if let Err(error) = session.connection.admit_client(caller.tenant()) {
        session.closing = true;
        return Err(CommandError::from(format!("ERR {error}")).with_kind(CommandErrorKind::Limit));
    }
    session.set_caller(Some(caller));
    session.token = session.connection.with_token(<[u8]>::to_vec);
    Ok(Reply::Ok)
}

/// `ACL WHOAMI`. Tokens take the place of users, and are managed with the CLI.
fn acl(session: &mut Session, args: &Args<'_>) -> CommandResult {
    match (&args.option(1)[..], args.len()) {
        ("WHOAMI", 2) => Ok(bulk(session.connection.token_name().as_deref().unwrap_or(DEFAULT_USER))),
        ("WHOAMI", _) => Err(wrong_arity("acl|whoami")),
        _ => Err(args.unknown_subcommand()),
    }
}

fn client(session: &mut Session, args: &Args<'_>) -> CommandResult {
    Ok(match (&args.option(1).to_ascii_lowercase()[..], args.len()) {
        ("id", 2) => Reply::Integer(session.id),
        ("getname", 2) if session.name.is_empty() => Reply::Nil,
        ("getname", 2) => bulk(&*session.name),
        ("info", 2) => client_list::info(session),
        ("setinfo", 4) => {
            let attribute = excerpt(args.get(2));
            let index = ["LIB-NAME", "LIB-VER"].iter().position(|field| *field == args.option(2));
            let index = index.ok_or_else(|| format!("ERR Unrecognized option '{attribute}'"))?;
            session.library[index] = client_name(excerpt(args.get(3)).as_bytes()).map_err(|_| {
                format!("ERR {attribute} cannot contain spaces, newlines or special characters.")
            })?;
            Reply::Ok
        }
        ("no-evict" | "no-touch", 3) => Reply::Ok,
        ("setname", 3) => {
            session.name = client_name(args.get(2))?;
            Reply::Ok
        }
        ("pause", 3 | 4) | ("unpause", 2) => pause_clients(session, args)?,
        ("tracking", 3..) => tracking::configure(session, args)?,
        ("caching", 3) => tracking::override_next(session, args)?,
        ("getredir", 2) => tracking::redirection(session),
        ("trackinginfo", 2) => tracking::describe(session),
        ("reply", 3) => {
            session.reply_mode = match &args.option(2)[..] {
                "ON" => ReplyMode::On,
                "OFF" => ReplyMode::Off,
                "SKIP" if session.reply_mode == ReplyMode::Off => ReplyMode::Off,
                "SKIP" => ReplyMode::SkipNext,
                _ => return Err(SYNTAX),
            };
            Reply::Ok
        }
        _ => return Err(args.unknown_subcommand()),
    })
}

/// `CLIENT PAUSE milliseconds [WRITE | ALL]` and `CLIENT UNPAUSE`.
fn pause_clients(session: &Session, args: &Args<'_>) -> CommandResult {
    session.check_admin()?;
    let scope = match (args.len(), &args.option(3)[..]) {
        (2, _) => {
            session.audit("CLIENT UNPAUSE");
            pause::end();
            return Ok(Reply::Ok);
        }
        (3, _) | (_, "ALL") => Scope::All,
        (_, "WRITE") => Scope::Writes,
        _ => return Err(CommandError::new("ERR CLIENT PAUSE mode must be WRITE or ALL")),
    };
    let timeout =
        args.integer(2).map_err(|_| CommandError::new("ERR timeout is not an integer or out of range"))?;
    let timeout = u64::try_from(timeout).map_err(|_| CommandError::new("ERR timeout is negative"))?;
    session
        .audit(format_args!("CLIENT PAUSE {timeout} {}", if scope == Scope::All { "ALL" } else { "WRITE" }));
    pause::begin(scope, Duration::from_millis(timeout));
    Ok(Reply::Ok)
}
