//! `CLIENT LIST`, `CLIENT INFO` and `CLIENT KILL`. They cover the connections to this node of the caller's
//! tenant or own database, or all of them for an admin.

use super::{CommandResult, Handler, Spec, bulk, row};
use crate::access::Numbering;
use crate::access::Role;
use crate::activity::clients::{Connected, Progress, Settings};
use crate::kv::types::args::{Args, SYNTAX, excerpt};
use crate::kv::types::spec::NO_KEYS;
use crate::kv::{CommandError, Reply};
use crate::limits::{blocking, pools};
use crate::server::resp::blocked::Unblock;
use crate::server::resp::errors::from_error;
use crate::server::resp::session::{DEFAULT_USER, Session};
use std::collections::BTreeSet;

/// Stands in for the row of `CLIENT`, because a long list is too much work for a network thread.
pub(super) static LIST: Spec = row(
    "client",
    -2,
    "noscript loading stale",
    NO_KEYS,
    Handler::Offloaded(|session, args| Box::pin(list(session, args))),
);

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
    let mut kind = None;
    let mut ids = BTreeSet::new();
    match (&args.option(2)[..], args.len()) {
        (_, 2) => {}
        ("TYPE", 4) => kind = Some(parse_type(args, 3)?),
        ("ID", 4..) => {
            let parsed = (3..args.len()).map(|index| args.integer(index)).collect::<Result<_, _>>();
            ids = parsed.map_err(|_| CommandError::new("ERR Invalid client ID"))?;
        }
        _ => return Err(SYNTAX),
    }
    let node = session.node.clone();
    let caller = session.caller()?.clone();
    let permit = pools::REPORTS.acquire(caller.tenant(), 1).await;
    let numbering = session.numbering;
    let listing = blocking(move || {
        let _permit = permit;
        let mut clients = node.activity.clients.visible_to(&caller);
        clients.retain(|client| ids.is_empty() || ids.contains(&client.id));
        clients.retain(|client| kind.is_none_or(|kind| kind == Some(client.is_subscriber())));
        Ok(bulk(clients.iter().map(|client| describe(client, numbering)).collect::<String>()))
    });
    listing.await.map_err(|error| from_error(&error))
}

pub(super) fn info(session: &Session) -> Reply {
    session
        .node
        .activity
        .clients
        .get(session.id)
        .map_or(Reply::Nil, |client| bulk(describe(&client, session.numbering)))
}

fn describe(client: &Connected, numbering: Numbering) -> String {
    let Settings {
        name,
        token_name,
        library: [library, version],
        database,
        resp3,
        subscriptions: [sub, psub, ssub],
        redirect,
        ..
    } = client.settings.lock().clone();
    let Progress { command, commands, queued, input, input_capacity, arguments, output, .. } =
        *client.progress.lock();
    let (multi, multi_bytes) = queued.map_or((-1, 0), |(count, bytes)| (count as i64, bytes));
    let database = numbering.shown(database);
    let user = token_name.as_deref().unwrap_or(DEFAULT_USER);
    // All output is in one buffer, so there is no list of replies (`oll`).
    format!(
        "id={} addr={} laddr={} fd={} name={name} age={} idle={} flags={} db={database} sub={sub} psub={psub} \
         ssub={ssub} multi={multi} qbuf={input} qbuf-free={} argv-mem={arguments} multi-mem={multi_bytes} obl={output} \
         oll=0 omem={output} tot-mem={} events={} cmd={} user={user} redir={} resp={} lib-name={library} \
         lib-ver={version} tot-cmds={commands}\n",
        client.id,
        client.address,
        client.local_address.map(|address| address.to_string()).unwrap_or_default(),
        client.descriptor,
        client.since.elapsed().as_secs(),
        client.idle_seconds(),
        client.flags(),
        input_capacity - input,
        input_capacity + arguments + multi_bytes + output,
        if output > 0 { "rw" } else { "r" },
        if command.is_empty() { "NULL" } else { command },
        redirect.unwrap_or(-1),
        if resp3 { 3 } else { 2 },
    )
}

/// `CLIENT KILL address`, and `CLIENT KILL filter value ...`
pub(super) fn kill(session: &mut Session, args: &Args<'_>) -> CommandResult {
    let address_at = |index| Some(excerpt(args.get(index)).parse().ok());
    let is_legacy = args.len() == 3;
    let mut id = None;
    let mut kind = None;
    let mut local_address = None;
    let mut skips_self = !is_legacy;
    let mut max_age = 0;
    let mut address = None;
    let mut user = None;
    if is_legacy {
        address = address_at(2);
    } else {
        for index in (3..=args.len()).step_by(2) {
            if index == args.len() {
                return Err(SYNTAX);
            }
            match (&args.option(index - 1)[..], &args.option(index)[..]) {
                ("ID", _) => {
                    id = Some(args.at_least(index, 1, "ERR client-id should be greater than 0")? as i64)
                }
                ("TYPE", _) => kind = Some(parse_type(args, index)?),
                ("MAXAGE", _) => {
                    args.integer(index)
                        .map_err(|_| CommandError::new("ERR maxage is not an integer or out of range"))?;
                    max_age = args.at_least(index, 1, "ERR maxage should be greater than 0")?;
                }
                ("ADDR", _) => address = address_at(index),
                ("LADDR", _) => local_address = address_at(index),
                // Clients log in as the default user, whatever their token is.
                ("USER", _) if args.get(index) == DEFAULT_USER.as_bytes() => {}
                ("USER", _) => user = Some(args.get(index)),
                ("SKIPME", answer @ ("YES" | "NO")) => skips_self = answer == "YES",
                _ => return Err(SYNTAX),
            }
        }
    }
    let caller = session.caller()?;
    let mut selected = session.node.activity.clients.visible_to(caller);
    if caller.role == Role::Read {
        selected.retain(|client| client.settings.lock().tenant == caller.tenant());
    }
    if let Some(user) = user {
        selected
            .retain(|client| client.settings.lock().token_name.as_deref().map(str::as_bytes) == Some(user));
        if selected.is_empty() {
            return Err(format!("ERR No such user '{}'", excerpt(user)).into());
        }
    }
    selected.retain(|client| {
        id.is_none_or(|id| id == client.id)
            && address.is_none_or(|address| address == Some(client.address))
            && local_address.is_none_or(|address| address == client.local_address)
            && kind.is_none_or(|kind| kind == Some(client.is_subscriber()))
            && client.since.elapsed().as_secs() >= max_age
            && !(skips_self && client.id == session.id)
    });
    match &selected[..] {
        [] => {}
        [client] => session.audit(format_args!("CLIENT KILL of the client at {}", client.address)),
        clients => session.audit(format_args!("CLIENT KILL of {} clients", clients.len())),
    }
    for client in &selected {
        // A blocked client closes its connection itself, when its wait has ended and it finds that it is not listed.
        session.node.activity.clients.remove(client.id);
        if client.id == session.id {
            session.closing = true;
        } else if !session.unblock(client.id, Unblock::Timeout) {
            (client.abort)();
        }
    }
    match (is_legacy, selected.len()) {
        (true, 0) => Err(CommandError::new("ERR No such client")),
        (true, _) => Ok(Reply::Ok),
        (false, count) => Ok(Reply::Integer(count as i64)),
    }
}
