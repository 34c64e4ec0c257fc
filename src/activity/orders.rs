//! One node's part of `CLIENT LIST`, `CLIENT KILL` and `CLIENT UNBLOCK`. Behind a load balancer, an application's
//! connections are on all nodes.

use super::blocked::{self, Unblock, Wait};
use super::clients::{Clients, Connected, Progress, Settings};
use crate::access::{Caller, Numbering, Role};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::SocketAddr;

/// The user that clients log in as, whatever their token is.
pub const DEFAULT_USER: &str = "default";

/// What to do with which clients. In each filter, `Some(None)` selects nobody.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Order {
    pub action: Action,
    /// Empty for any.
    pub ids: BTreeSet<i64>,
    /// The ID of the client that asks.
    pub sender: Option<i64>,
    pub skips_sender: bool,
    pub is_subscriber: Option<Option<bool>>,
    pub address: Option<Option<SocketAddr>>,
    pub local_address: Option<Option<SocketAddr>>,
    /// The name of a token.
    pub user: Option<Vec<u8>>,
    pub min_age_seconds: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    #[default]
    List,
    Kill,
    Unblock(Unblock),
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Done {
    /// A line for each client that is listed, or the address of each that was killed or unblocked.
    pub lines: Vec<String>,
    /// Whether any client has the token that the order names.
    pub knows_user: bool,
}

impl Order {
    /// Acts on the `clients` that `caller` may see. Also returns the waits that this has interrupted.
    pub fn execute(&self, clients: &Clients, caller: &Caller) -> (Done, Vec<Wait>) {
        let mut selected = clients.visible_to(caller);
        if self.action == Action::Kill && caller.role == Role::Read {
            selected.retain(|client| client.settings.lock().tenant == caller.tenant());
        }
        if let Some(user) = &self.user {
            selected.retain(|client| {
                client.settings.lock().token_name.as_deref().map(str::as_bytes) == Some(user)
            });
        }
        let mut done = Done { lines: Vec::new(), knows_user: !selected.is_empty() };
        let mut waits = Vec::new();
        for client in selected.iter().filter(|client| self.selects(client)) {
            match self.action {
                Action::List => {
                    done.lines.push(describe(client, caller.numbering()));
                    continue;
                }
                Action::Unblock(how) => match blocked::unblock(caller, client.id, how) {
                    Some(wait) => waits.push(wait),
                    None => continue,
                },
                Action::Kill => {
                    // A blocked client, or the one that asks, closes its connection when it finds that it is
                    // not listed.
                    clients.remove(client.id);
                    match blocked::unblock(caller, client.id, Unblock::Timeout) {
                        Some(wait) => waits.push(wait),
                        None if Some(client.id) == self.sender => {}
                        None => (client.abort)(),
                    }
                }
            }
            done.lines.push(client.address.to_string());
        }
        (done, waits)
    }

    fn selects(&self, client: &Connected) -> bool {
        (self.ids.is_empty() || self.ids.contains(&client.id))
            && !(self.skips_sender && self.sender == Some(client.id))
            && self.address.is_none_or(|address| address == Some(client.address))
            && self.local_address.is_none_or(|address| address == client.local_address)
            && self.is_subscriber.is_none_or(|kind| kind == Some(client.is_subscriber()))
            && client.since.elapsed().as_secs() >= self.min_age_seconds
    }
}

/// Returns the line of `CLIENT LIST` for `client`.
pub fn describe(client: &Connected, numbering: Numbering) -> String {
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
