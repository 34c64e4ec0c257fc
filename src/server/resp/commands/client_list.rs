//! `CLIENT LIST`, `CLIENT INFO`, `CLIENT KILL` and `CLIENT UNBLOCK`. They cover the connections of the
//! caller's tenant or own database, or all of them for an admin. Clients of the cluster port ask each node
//! themselves.

use super::{CommandResult, Handler, Spec, bulk, row};
use crate::activity::blocked::Unblock;
use crate::activity::orders::{Action, DEFAULT_USER, Done, Order, describe};
use crate::kv::types::args::{Args, SYNTAX, excerpt, wrong_arity};
use crate::kv::types::spec::NO_KEYS;
use crate::kv::{CommandError, Reply};
use crate::server::resp::errors::from_error;
use crate::server::resp::session::Session;

/// Stands in for the row of `CLIENT`, because these subcommands wait for other nodes.
pub(super) static ORDER: Spec = row(
    "client",
    -2,
    "noscript loading stale",
    NO_KEYS,
    Handler::Offloaded(|session, args| match &args.option(1)[..] {
        "LIST" => Box::pin(list(session, args)),
        "KILL" => Box::pin(kill(session, args)),
        _ => Box::pin(unblock(session, args)),
    }),
);

async fn execute(session: &Session, order: Order) -> Result<Done, CommandError> {
    let is_local = session.port_database().is_some();
    session.node.order_clients(session.caller()?, order, is_local).await.map_err(|error| from_error(&error))
}

/// Returns whether the type at `index` selects subscribers or the other clients, or `None` if it selects nobody.
fn parse_type(args: &Args<'_>, index: usize) -> Result<Option<bool>, CommandError> {
    match &args.option(index)[..] {
        "NORMAL" => Ok(Some(false)),
        "PUBSUB" => Ok(Some(true)),
        "MASTER" | "REPLICA" | "SLAVE" => Ok(None),
        _ => Err(format!("ERR Unknown client type '{}'", excerpt(args.get(index))).into()),
    }
}

/// `CLIENT LIST [TYPE type | ID id ...]`
async fn list(session: &Session, args: &Args<'_>) -> CommandResult {
    let mut order = Order::default();
    match (&args.option(2)[..], args.len()) {
        (_, 2) => {}
        ("TYPE", 4) => order.is_subscriber = Some(parse_type(args, 3)?),
        ("ID", 4..) => {
            let parsed = (3..args.len()).map(|index| args.integer(index)).collect::<Result<_, _>>();
            order.ids = parsed.map_err(|_| CommandError::new("ERR Invalid client ID"))?;
        }
        _ => return Err(SYNTAX),
    }
    Ok(bulk(execute(session, order).await?.lines.concat()))
}

/// `CLIENT UNBLOCK id [TIMEOUT | ERROR]`
async fn unblock(session: &Session, args: &Args<'_>) -> CommandResult {
    let how = match (args.len(), &args.option(3)[..]) {
        (3, _) | (4, "TIMEOUT") => Unblock::Timeout,
        (4, "ERROR") => Unblock::Error,
        (4, _) => return Err(CommandError::new("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")),
        _ => return Err(wrong_arity("client|unblock")),
    };
    let order = Order { action: Action::Unblock(how), ids: [args.integer(2)?].into(), ..Order::default() };
    Ok(Reply::from_bool(!execute(session, order).await?.lines.is_empty()))
}

pub(super) fn info(session: &Session) -> Reply {
    session
        .node
        .activity
        .clients
        .get(session.id)
        .map_or(Reply::Nil, |client| bulk(describe(&client, session.numbering)))
}

/// `CLIENT KILL address`, and `CLIENT KILL filter value ...`
async fn kill(session: &Session, args: &Args<'_>) -> CommandResult {
    let address_at = |index| Some(excerpt(args.get(index)).parse().ok());
    let is_legacy = args.len() == 3;
    let mut order = Order {
        action: Action::Kill,
        sender: Some(session.id),
        skips_sender: !is_legacy,
        ..Order::default()
    };
    if args.len() < 3 {
        return Err(wrong_arity("client|kill"));
    } else if is_legacy {
        order.address = address_at(2);
    } else {
        for index in (3..=args.len()).step_by(2) {
            if index == args.len() {
                return Err(SYNTAX);
            }
            match (&args.option(index - 1)[..], &args.option(index)[..]) {
                ("ID", _) => {
                    order.ids =
                        [args.at_least(index, 1, "ERR client-id should be greater than 0")? as i64].into()
                }
                ("TYPE", _) => order.is_subscriber = Some(parse_type(args, index)?),
                ("MAXAGE", _) => {
                    args.integer(index)
                        .map_err(|_| CommandError::new("ERR maxage is not an integer or out of range"))?;
                    order.min_age_seconds = args.at_least(index, 1, "ERR maxage should be greater than 0")?;
                }
                ("ADDR", _) => order.address = address_at(index),
                ("LADDR", _) => order.local_address = address_at(index),
                ("USER", _) if args.get(index) == DEFAULT_USER.as_bytes() => {}
                ("USER", _) => order.user = Some(args.get(index).to_vec()),
                ("SKIPME", answer @ ("YES" | "NO")) => order.skips_sender = answer == "YES",
                _ => return Err(SYNTAX),
            }
        }
    }
    let user = order.user.clone();
    let Done { lines: selected, knows_user } = execute(session, order).await?;
    if let (Some(user), false) = (user, knows_user) {
        return Err(format!("ERR No such user '{}'", excerpt(&user)).into());
    }
    match &selected[..] {
        [] => {}
        [address] => session.audit(format_args!("CLIENT KILL of the client at {address}")),
        clients => session.audit(format_args!("CLIENT KILL of {} clients", clients.len())),
    }
    match (is_legacy, selected.len()) {
        (true, 0) => Err(CommandError::new("ERR No such client")),
        (true, _) => Ok(Reply::Ok),
        (false, count) => Ok(Reply::Integer(count as i64)),
    }
}
