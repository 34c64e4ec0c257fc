//! Serves requests about databases and their tokens.
//!
//! A request changes only the topology. It then waits for the nodes to confirm that, and for the owners of
//! the database to report the new policy. Whatever is outstanding at its deadline is part of the reply.

use super::admin::{hide_examples, json, relay};
use crate::access::{Caller, Role};
use crate::api::{
    DatabaseChange, DatabaseDeclaration, DatabaseProgress, DatabaseStatus, NewDatabase, NewToken, TokenList,
    TokenStatus, check_name, find_database, split_sub_database,
};
use crate::clock::Instant;
use crate::cluster::topology::{DatabaseCommand, DatabaseToken, SavedDatabases, Topology};
use crate::error::{Error, ErrorCode, Result};
use crate::kv::DatabaseCounts;
use crate::limits::blocking;
use crate::node::Node;
use crate::node::master::database_requests::DatabaseAdmin;
use crate::node::peers::endpoints::{
    Admin, AdminRequest, AdminResponse, DatabaseRequest, RelayedAdminRequest,
};
use crate::node::shared::starting_error;
use crate::node::storage::bootstrap::read_topology;
use crate::router::{Host as _, Options, Scope};
use crate::rpc::Json;
use futures_util::StreamExt as _;
use futures_util::future::{join, join_all};
use futures_util::stream::FuturesUnordered;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// The name of the token that a database is created with.
pub const FIRST_TOKEN_NAME: &str = "default";

/// How long a description waits for a master, and for the groups to count.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Node {
    /// Returns the databases that are in use and that `caller` may read completely. It needs neither a master nor every
    /// group, but leaves out what they would tell.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Starting`].
    pub async fn list_databases(&self, caller: &Caller) -> Result<Vec<DatabaseStatus>> {
        self.check_routes()?;
        let counting = self.router.count(caller, None, &Scope::Cluster, Options::new(LOOKUP_TIMEOUT));
        let (reported, counts) = join(ask_masters_for_list(self), counting).await;
        let view = self.view();
        let mut databases = Vec::new();
        for number in caller.databases().iter() {
            let listed = reported.iter().find(|database| database.number == number);
            let mut database = listed.cloned().unwrap_or_else(|| DatabaseStatus {
                number,
                settings: view.databases.get(&number).cloned().unwrap_or_default(),
                groups: Vec::from_iter(view.slots.owners_of(number)),
                ..DatabaseStatus::default()
            });
            if caller.role < Role::Read {
                hide_examples(&mut database.whole_uses);
            }
            // The master withholds the size while two groups count the same rows.
            let is_in_transit = database.keys.is_some() && database.bytes.is_none();
            if let Ok(counts) = &counts
                && !is_in_transit
            {
                set_size(&mut database, counts);
            }
            let is_used = database.keys > Some(0) || !database.settings.is_default();
            if is_used || listed.is_some() || number == 0 || !caller.has_all_databases() {
                databases.push(database);
            }
        }
        Ok(databases)
    }
}

/// Replaces the size from the last heartbeats, which may lack recent writes.
fn set_size(database: &mut DatabaseStatus, counts: &DatabaseCounts) {
    let count = counts.get(database.number);
    database.keys = Some(count.keys.unsigned_abs());
    database.bytes = Some(count.bytes.unsigned_abs());
    database.upload_bytes = count.uploading.unsigned_abs();
}

pub(super) fn list_of_master(node: &Node) -> Result<Vec<DatabaseStatus>> {
    let master = node.master()?;
    master.check_started()?;
    Ok(node.cluster_status(&master).databases)
}

/// Returns the list of the first master that answers, or an empty one.
async fn ask_masters_for_list(node: &Node) -> Vec<DatabaseStatus> {
    if let Ok(databases) = list_of_master(node) {
        return databases;
    }
    let view = node.view();
    let deadline = Instant::now() + LOOKUP_TIMEOUT;
    let mut replies: FuturesUnordered<_> = view
        .masters
        .iter()
        .map(|master| relay(node, master, None, AdminRequest::ListDatabases, deadline))
        .collect();
    while let Some(reply) = replies.next().await {
        if let Ok(AdminResponse::Json(list)) = reply {
            return serde_json::from_str(&list).unwrap_or_default();
        }
    }
    Vec::new()
}

/// Reads the settings from this node, because a backup must work without a master.
pub(super) async fn save(node: &Arc<Node>) -> Result<SavedDatabases> {
    node.check_routes()?;
    let node = Arc::clone(node);
    blocking(move || {
        let local = node.shared.routes.local_topology();
        if local.version() >= node.shared.routes.version() {
            return Ok(local.save_databases());
        }
        let cached = node.info().and_then(|info| read_topology(&info.data)).ok_or_else(starting_error)?;
        Ok(cached.save_databases())
    })
    .await
}

/// Executes `request` on the leader of the masters. The others reject it, so all are asked at once.
pub(super) async fn send_to_leader(
    node: &Arc<Node>,
    request: DatabaseRequest,
    deadline: Instant,
) -> Result<AdminResponse> {
    node.check_routes()?;
    if node.master().is_ok_and(|master| DatabaseAdmin::new(&master, deadline).is_ok()) {
        return serve(node, request, deadline).await;
    }
    let view = node.view();
    let request = AdminRequest::Database(Box::new(request));
    let mut replies: FuturesUnordered<_> =
        view.masters.iter().map(|master| relay(node, master, None, request.clone(), deadline)).collect();
    let mut failure = Error::new(ErrorCode::NoQuorum, "the leader of the masters is unreachable")
        .hint("a majority of the masters must be running; check with `catstore status`");
    while let Some(reply) = replies.next().await {
        match reply {
            Err(error) if error.code().is_misdirected() || error.code() == ErrorCode::Unreachable => {}
            // The other masters are about to replace a leader whose disk has failed, so the client should try again.
            Err(error) if error.code() == ErrorCode::StorageFailure => {}
            Err(error) if error.is_transient() => {
                if failure.code() != ErrorCode::UnknownOutcome {
                    failure = error;
                }
            }
            reply => return reply,
        }
    }
    Err(failure)
}

/// Executes `request` if this node leads the masters.
pub(super) async fn serve(
    node: &Arc<Node>,
    request: DatabaseRequest,
    deadline: Instant,
) -> Result<AdminResponse> {
    let master = node.master()?;
    let admin = DatabaseAdmin::new(&master, deadline)?;
    let topology = master.topology();
    // Waiting ends early enough for the reply to arrive.
    let deadline = Instant::now() + deadline.remaining() * 3 / 4;
    let number = match request {
        DatabaseRequest::Describe(database) => {
            let number = find(&topology, &database)?;
            let mut progress = admin.progress(number);
            if let Ok(counts) = node
                .router
                .count(&Caller::admin(), Some(number), &Scope::Cluster, Options::new(LOOKUP_TIMEOUT))
                .await
            {
                set_size(&mut progress.database, &counts);
            }
            return json(&progress);
        }
        DatabaseRequest::ListTokens(database) => {
            return json(&list_tokens(node, &topology, find(&topology, &database)?).await?);
        }
        DatabaseRequest::Restore(saved) => {
            admin.submit(DatabaseCommand::Restore(saved)).await?;
            spread(node, &master.topology(), deadline).await;
            return json(&master.topology().save_databases());
        }
        DatabaseRequest::Await(database) => find(&topology, &database)?,
        DatabaseRequest::Create(database) => {
            let number = create(node, &admin, database, deadline).await?;
            announce_sub_database(node, &master.topology(), number).await;
            number
        }
        DatabaseRequest::Apply(name, declaration) => {
            // The restore brings back the databases under their old numbers, which must still be free.
            node.check_opened()?;
            let number = apply(node, &admin, &name, &declaration, deadline).await?;
            announce_sub_database(node, &master.topology(), number).await;
            number
        }
        DatabaseRequest::Set(database, change) => {
            let number = find(&topology, &database)?;
            let command = DatabaseCommand::Set { number, change: change.clone() };
            admin.check(number, &change, &command)?;
            admin.submit(command).await?;
            number
        }
        DatabaseRequest::SetNotifications(database, flags) => {
            admin.submit(DatabaseCommand::SetNotifications { database, flags }).await?;
            database.number
        }
        DatabaseRequest::Drop { database, revision } => {
            let number = find(&topology, &database)?;
            admin.submit(DatabaseCommand::Drop { number, revision }).await?;
            number
        }
        DatabaseRequest::AddToken(database, token) => {
            let number = find(&topology, &database)?;
            admin.submit(DatabaseCommand::AddToken(hashed(number, &token)?)).await?;
            number
        }
        DatabaseRequest::RevokeToken { database, name } => {
            let number = find(&topology, &database)?;
            check_name(&name)?;
            if !topology.tokens_of(number).any(|token| token.name == name) {
                let database = topology.settings_of(number).name.unwrap_or(database);
                return Err(Error::new(
                    ErrorCode::NotFound,
                    format!("database {database} has no token named {name}"),
                )
                .hint(format!("`catstore database token {database}` lists them")));
            }
            admin.submit(DatabaseCommand::RevokeToken { number, name }).await?;
            number
        }
    };
    let unconfirmed = spread(node, &master.topology(), deadline).await;
    admin.wait_for_policy(number, deadline).await;
    json(&DatabaseProgress { unconfirmed, ..admin.progress(number) })
}

/// The application may be subscribed already, and must get the events of its first write to a new sub-database.
async fn announce_sub_database(node: &Node, topology: &Topology, number: u8) {
    if topology.settings_of(number).policy.parent.is_some() {
        node.push.spread_settings(topology.version()).await;
    }
}

fn find(topology: &Topology, database: &str) -> Result<u8> {
    find_database(&topology.databases, database)
        .map_err(|error| Error::new(ErrorCode::NotFound, error.detail()).hint("see `catstore database list`"))
}

fn hashed(database: u8, token: &NewToken) -> Result<DatabaseToken> {
    check_name(&token.name)?;
    let secret =
        token.secret.as_ref().ok_or_else(|| Error::new(ErrorCode::BadRequest, "the token has no secret"))?;
    let hash = DatabaseToken::hash_of(secret.token().as_bytes());
    Ok(DatabaseToken {
        database,
        name: token.name.clone(),
        hash,
        read_only: token.read_only,
        is_declared: false,
    })
}

/// Returns the number of the new database.
async fn create(
    node: &Node,
    admin: &DatabaseAdmin<'_>,
    database: NewDatabase,
    deadline: Instant,
) -> Result<u8> {
    let change = database.change();
    let token = NewToken { name: FIRST_TOKEN_NAME.to_owned(), read_only: false, secret: database.secret };
    let is_sub_database = split_sub_database(&database.name).is_some();
    let earlier_attempt = || {
        let topology = admin.master.topology();
        let number = find_database(&topology.databases, &database.name).ok()?;
        let settings = topology.settings_of(number);
        let policy = settings.policy;
        let has_settings = (policy.max_size, policy.evict) == (database.max_size, database.evict)
            && change.applied_to(settings.clone()) == settings;
        let has_token = is_sub_database || topology.tokens.contains(&hashed(number, &token).ok()?);
        (has_settings && has_token && !policy.dropping).then_some(number)
    };
    if let Some(number) = earlier_attempt() {
        return Ok(number);
    }
    let command = |number| match is_sub_database {
        true => Ok(DatabaseCommand::Declare { number, change: change.clone(), tokens: None }),
        false => Ok(DatabaseCommand::Create { change: change.clone(), token: hashed(number, &token)? }),
    };
    let claimed = claim_number(node, admin, &change, command, deadline).await;
    claimed.or_else(|error| earlier_attempt().ok_or(error))
}

/// Creates or updates the database `name`, and returns its number.
async fn apply(
    node: &Node,
    admin: &DatabaseAdmin<'_>,
    name: &str,
    declaration: &DatabaseDeclaration,
    deadline: Instant,
) -> Result<u8> {
    let find = || find_database(&admin.master.topology().databases, name).ok();
    let command = |number, change: &DatabaseChange| {
        let hash = |token| DatabaseToken::declared(number, token);
        let tokens = declaration.tokens.as_ref().map(|tokens| tokens.iter().map(hash).collect());
        DatabaseCommand::Declare { number, change: change.clone(), tokens }
    };
    let number = match find() {
        Some(number) => number,
        None => {
            let change = DatabaseChange { if_revision: None, ..declaration.change(name) };
            match claim_number(node, admin, &change, |number| Ok(command(number, &change)), deadline).await {
                Ok(number) => return Ok(number),
                // Another deployment may have been faster.
                Err(error) => find().ok_or(error)?,
            }
        }
    };
    let change = declaration.change(name);
    let command = command(number, &change);
    admin.check(number, &change, &command)?;
    admin.submit(command).await?;
    Ok(number)
}

/// Finds an empty number for the new database that `change` describes, and submits the `command` for that number.
async fn claim_number(
    node: &Node,
    admin: &DatabaseAdmin<'_>,
    change: &DatabaseChange,
    command: impl Fn(u8) -> Result<DatabaseCommand>,
    deadline: Instant,
) -> Result<u8> {
    if admin.master.topology().slots.ranges().is_empty() {
        return Err(node.no_workers_error());
    }
    let parent = change.name.as_deref().and_then(split_sub_database).map(|(parent, _)| parent);
    let group_of_parent = parent.and_then(|parent| {
        let topology = admin.master.topology();
        topology.slots.owners_of(find_database(&topology.databases, parent).ok()?).pop_first()
    });
    for number in admin.free_numbers(group_of_parent.or(change.pinned_to.flatten())) {
        if !admin.master.topology().is_unclaimed(number) {
            continue;
        }
        let command = command(number)?;
        admin.check(number, change, &command)?;
        // The last heartbeat may lack recent writes.
        let counts = node
            .router
            .count(&Caller::admin(), Some(number), &Scope::Cluster, Options::new(deadline.remaining()))
            .await?;
        if counts.get(number).bytes > 0 {
            continue;
        }
        match admin.submit(command).await {
            Ok(()) => {}
            // Another operator was faster.
            Err(error)
                if error.code() == ErrorCode::Conflict && !admin.master.topology().is_unclaimed(number) =>
            {
                continue;
            }
            Err(error) => return Err(error),
        }
        return Ok(number);
    }
    Err(Error::new(ErrorCode::Conflict, "every number for a new database is in use")
        .hint("drop a database, or name an unused one with `catstore database set NUMBER --name NAME`"))
}

async fn list_tokens(node: &Arc<Node>, topology: &Topology, number: u8) -> Result<TokenList> {
    let uses = node.token_uses().await?;
    let describe = |token: &DatabaseToken| TokenStatus {
        name: token.name.clone(),
        read_only: token.read_only,
        is_declared: token.is_declared,
        last_used_ms: uses.last_used_ms.get(&(number, token.name.clone())).copied(),
    };
    let tokens = topology.tokens_of(number).map(describe).collect();
    Ok(TokenList { tokens, since_ms: uses.since_ms, unreachable: uses.unreachable })
}

/// Makes all masters and workers act on `topology`. Returns the addresses of those that have not confirmed by
/// `deadline`.
async fn spread(node: &Node, topology: &Topology, deadline: Instant) -> Vec<String> {
    let nodes = topology.workers.values().chain(topology.master_nodes.values());
    let addresses: BTreeSet<&str> =
        nodes.filter(|entry| entry.removal_reason.is_none()).map(|entry| entry.address.as_str()).collect();
    let confirmations: Vec<_> =
        addresses.iter().map(|address| confirms(node, address, topology.version(), deadline)).collect();
    let replies = join_all(confirmations).await;
    let silent = addresses.into_iter().zip(replies).filter(|(_, has_confirmed)| !has_confirmed);
    silent.map(|(address, _)| address.to_owned()).collect()
}

async fn confirms(node: &Node, address: &str, version: (u64, u64), deadline: Instant) -> bool {
    if address == node.address() {
        return await_topology(node, version, deadline).await.is_ok();
    }
    let request =
        Json(RelayedAdminRequest { administrator: None, request: AdminRequest::AwaitTopology(version) });
    node.shared.peers.client().call::<Admin>(address, &request, deadline).await.is_ok()
}

pub(super) async fn await_topology(node: &Node, version: (u64, u64), deadline: Instant) -> Result<()> {
    loop {
        // The heartbeat after the one that fetches the topology reports its effect.
        node.roles.request_route_refresh();
        if node.shared.routes.version() >= version {
            return Ok(());
        }
        if Instant::now() >= deadline {
            return Err(Error::new(ErrorCode::DeadlineExceeded, "this node has not received the topology"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
