//! What a node says of itself, and opening and closing it: `/worker`, `/master`, `/close`, `/cluster`, `/health`,
//! `/metrics`.

use super::blocking;
use super::handler::Context;
use super::health;
use super::master::requests;
use super::node::{Node, NodeInfo, NodeRole};
use super::proxy;
use super::respond;
use super::route::Call;
use super::tokens::TokenRole;
use super::worker::Worker;
use crate::cluster::slot_migration::MigrationPhase;
use crate::cluster::view::{ClusterView, RecoveryReport, WorkerReport};
use crate::error::{Error, ErrorCode, Result};
use crate::replica::read_topology;
use actix_web::HttpResponse;
use actix_web::http::header::{ACCEPT, CONTENT_SECURITY_POLICY};
use serde::Serialize;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long a node that is about to close may take to hand over the lead of its group.
const LEAVE: Duration = Duration::from_secs(2);
/// How long another node may take to say which folder it serves, where a start depends on it.
const WHO: Duration = Duration::from_secs(3);
/// The page; what a request needs to run its script stands in place of `NONCE`.
const PAGE: &str = include_str!("page.html");
/// The version of catstore that this is.
pub const SOFTWARE: &str = env!("CARGO_PKG_VERSION");

/// Opens this node if it was closed; one that failed or starts still says who it is. Errors: `Closed`.
async fn open(Context { node, grant, .. }: &Context<'_>) -> Result<()> {
    // Other roles only look.
    if grant.role < TokenRole::Admin {
        return Ok(());
    }
    let own = Arc::clone(node);
    match blocking(move || own.store().open()).await {
        Ok(true) => {
            log::info!("this node was reopened");
            match &node.member {
                NodeRole::Worker(worker) => worker.heartbeat.wake(),
                NodeRole::Master(master) => {
                    master.listen_anew();
                    master.refresh(node);
                }
            }
        }
        Ok(false) => {}
        Err(error) if matches!(error.code(), ErrorCode::Closed | ErrorCode::DataDirInUse) => {
            return Err(error);
        }
        Err(error) => log::debug!("cannot reopen the store: {error}"),
    }
    Ok(())
}

/// The answer of `/worker`: the worker's facts, and how it gets on with its masters.
#[derive(Serialize)]
struct Described<'a> {
    #[serde(flatten)]
    facts: WorkerReport,
    #[serde(rename = "error")]
    failure: Option<String>,
    masters: &'a [String],
    heartbeat: serde_json::Value,
}

/// `/worker`: opens the worker if it was closed, and describes it.
pub async fn worker(it: Call<'_>) -> Result<HttpResponse> {
    let node = it.context.node;
    let worker = this_worker(node, it.optional_index()?)?;
    open(it.context).await?;
    let document = Described {
        facts: worker_facts(node, worker),
        failure: health::check(node).err().map(|error| error.to_string()),
        masters: &worker.masters,
        heartbeat: worker.heartbeat.describe(),
    };
    Ok(respond::json(&document, true))
}

/// `GET /internal/facts`: what this worker knows, should the masters be lost. A closed one stays closed.
pub async fn facts(it: Call<'_>) -> Result<HttpResponse> {
    let node = it.context.node;
    let worker = this_worker(node, None)?;
    let topology = node.place.get().and_then(|place| read_topology(&place.data));
    let topology = topology.filter(|_| worker.registered().is_some()).ok_or_else(proxy::starting)?;
    let run = worker.store.run.load(Ordering::Relaxed);
    Ok(respond::json(&RecoveryReport { report: worker_facts(node, worker), run_id: run, topology }, false))
}

/// `/master`: opens the master if it was closed, and describes what it holds.
pub async fn master(it: Call<'_>) -> Result<HttpResponse> {
    let node = it.context.node;
    let master = requests::this_master(node)?;
    open(it.context).await?;
    if let Err(starting) = master.store.replica()
        && starting.code().is_unavailable()
    {
        return Err(starting);
    }
    Ok(respond::json(&master.status(node), true))
}

/// `/close/IDX` closes a worker, `/close` a master.
pub async fn close(it: Call<'_>) -> Result<HttpResponse> {
    let node = Arc::clone(it.context.node);
    let line = if let Some(index) = it.optional_index()? {
        this_worker(&node, Some(index))?;
        format!("worker {index} is closed; request /worker/{index} to reopen it")
    } else if node.as_worker().is_none() {
        "the master is closed; request /master to reopen it".to_owned()
    } else {
        let detail = "/close without an index closes a master, but this node is a worker";
        return Err(Error::new(ErrorCode::BadRequest, detail).hint("close a worker with /close/IDX"));
    };
    let closing = Arc::clone(&node);
    blocking(move || {
        closing.leave(LEAVE);
        closing.store().close()
    })
    .await?;
    log::info!("{line}");
    // The masters hear of it at once.
    node.want_routes();
    Ok(respond::text(line))
}

/// The answer of `/cluster`: the routes as this node knows them, and which folder it serves.
#[derive(Serialize)]
struct Cluster<'a> {
    #[serde(flatten)]
    view: ClusterView,
    #[serde(flatten)]
    place: Option<&'a NodeInfo>,
}

/// `GET /cluster`.
pub async fn cluster(it: Call<'_>) -> Result<HttpResponse> {
    let node = it.context.node;
    Ok(respond::json(&Cluster { view: node.view_for_others(), place: node.place.get() }, false))
}

/// `GET /`: a page for browsers, and `/cluster` for everybody else.
pub async fn front(it: Call<'_>) -> Result<HttpResponse> {
    let accepted = it.context.header(ACCEPT).unwrap_or_default();
    if !accepted.windows(9).any(|word| word == b"text/html") {
        return cluster(it).await;
    }
    // Only what stands in the page itself is run, and it talks to this node alone.
    let nonce = format!("{:016x}{:016x}", super::random()?, super::random()?);
    let policy = format!(
        "default-src 'none'; connect-src 'self'; img-src blob: data:; style-src 'nonce-{nonce}'; \
         script-src 'nonce-{nonce}'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    );
    let mut response = HttpResponse::Ok();
    response.content_type("text/html; charset=utf-8").insert_header((CONTENT_SECURITY_POLICY, policy));
    Ok(response.body(PAGE.replace("NONCE", &nonce)))
}

/// Who serves at `address`. Blocks, for `limit` at most.
pub fn server_at(node: &Node, address: &str, limit: Duration) -> Option<NodeInfo> {
    node.wire.get(address, "/cluster", limit).ok()
}

/// True if another process than this one serves the data folder `uuid`, or a copy of it, at `address`. Blocks, for `limit` at
/// most.
pub fn is_served(node: &Node, uuid: &str, address: &str, limit: Duration) -> bool {
    let own = node.place.get().map(|place| place.process);
    let is_other = |server: NodeInfo| server.uuid == uuid && own != Some(server.process);
    address != node.address() && server_at(node, address, limit).is_some_and(is_other)
}

/// Errors: `Conflict` if the data folder of this node is served at `address`, where it was last: then this one is a copy.
/// Blocks.
pub fn check_copy(node: &Node, address: &str) -> Result<()> {
    if !node.place.get().is_some_and(|place| is_served(node, &place.uuid, address, WHO)) {
        return Ok(());
    }
    let detail = format!("{} is a copy of the data directory of the running node at {address}", node.data());
    Err(Error::new(ErrorCode::Conflict, detail).hint(
        "stop that node if this one should replace it; to test a backup, run it in an isolated network, \
         for example with unshare --net",
    ))
}

/// Whether this node can serve.
pub async fn health(it: Call<'_>) -> Result<HttpResponse> {
    let node = it.context.node;
    health::check(node)?;
    health::check_client_slots(&it)?;
    let role = if node.as_worker().is_some() { "worker" } else { "master" };
    let (state, address) = (node.store().state(), node.address());
    let document = serde_json::json!({
        "ok": true, "role": role, "state": state, "address": address, "software_version": SOFTWARE,
    });
    Ok(respond::json(&document, false))
}

/// What a worker says of itself.
pub fn worker_facts(node: &Node, worker: &Worker) -> WorkerReport {
    let replica = worker.store.replica().ok();
    let numbers = replica.as_ref().map(|replica| replica.numbers()).unwrap_or_default();
    let view = node.view();
    // The masters know how others have ended.
    let is_news =
        |id: u64| id >= view.next_migration_id || view.migrations.iter().any(|order| order.id == id);
    let moving = worker.migration.facts();
    WorkerReport {
        cluster: worker.registered().map(|facts| facts.cluster.clone()).unwrap_or_default(),
        index: worker.index().unwrap_or_default(),
        group: worker.group().unwrap_or_default(),
        uuid: node.place.get().map(|place| place.uuid.clone()).unwrap_or_default(),
        start_count: worker.store.starts.load(Ordering::Relaxed),
        address: node.address().to_owned(),
        data: node.data(),
        state: node.store().state().to_owned(),
        role: numbers.role.to_owned(),
        term: numbers.term,
        keys: numbers.keys,
        bytes: numbers.bytes,
        unreferenced_bytes: numbers.loose_bytes,
        version: numbers.version,
        applied: numbers.applied,
        leader: numbers.leader,
        voters: numbers.voters,
        outgoing_voters: numbers.outgoing,
        learners: numbers.learners,
        last_index: numbers.last,
        last_term: numbers.last_term,
        // A closed worker says it too: who promotes another has to know that this one may hold more.
        incarnation: numbers.incarnation.max(worker.incarnation()),
        snapshot: replica.and_then(|replica| replica.copying()),
        slots: numbers.slots,
        migration: moving.filter(|moving| moving.phase != MigrationPhase::Done || is_news(moving.id)),
        last_outgoing_migration: numbers.migrations_done,
        last_incoming_migration: numbers.received.filter(|id| is_news(*id)),
        awaiting_slots: numbers.awaits,
        repaired_values: numbers.mended,
        unrecoverable_values: numbers.hurt,
        software_version: SOFTWARE.to_owned(),
    }
}

/// This worker, if `index` is none or its own.
pub fn this_worker(node: &Node, index: Option<u32>) -> Result<&Worker> {
    let who = match (node.as_worker(), index) {
        (Some(worker), index) if index.is_none() || worker.index() == index => return Ok(worker),
        (Some(worker), _) => match worker.index() {
            Some(own) => format!("this is worker {own}"),
            None => return Err(proxy::starting()),
        },
        (None, Some(_)) => "this is a master".to_owned(),
        (None, None) => {
            return Err(Error::new(
                ErrorCode::NotFound,
                "this node is a master, but /worker is served only by workers",
            )
            .hint("/master lists the workers"));
        }
    };
    let index = index.unwrap_or_default();
    let error = Error::new(ErrorCode::Conflict, format!("{who}, not worker {index}"));
    Err(match node.view().worker(index) {
        Some((_, member)) => error.hint(format!("worker {index} is at {}", node.url(&member.address))),
        None => error.hint(format!("worker {index} is unknown; /cluster lists the workers")),
    })
}
