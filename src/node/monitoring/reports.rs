//! Reports on the activity of the whole cluster. Any node collects them, without a master or a leader.

use crate::access::{Caller, Numbering, Role};
use crate::activity::blocked::Wait;
use crate::activity::clients::ClientReport;
use crate::activity::orders::{Action, Done, Order};
use crate::activity::sizes::SizePoint;
use crate::activity::{slow_log, top};
use crate::api::{ClusterView, SlowLog, SlowRequest, Subject};
use crate::clock::{self, Instant};
use crate::encoding::codec::Blob;
use crate::error::{Error, ErrorCode, Result};
use crate::limits::{blocking, pools};
use crate::node::Node;
use crate::node::peers::endpoints::{OrderClients, Report, ReportKind};
use crate::router::DEFAULT_TIMEOUT;
use crate::rpc::CallError;
use crate::telemetry::audit;
use crate::version::CLIENT_ORDERS;
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// A node that takes longer is reported as unreachable.
const NODE_TIMEOUT: Duration = Duration::from_secs(1);
const CONCURRENT_NODES: usize = 16;

#[derive(Serialize)]
struct ClientList {
    clients: Vec<ClientReport>,
    unreachable: Vec<String>,
}

/// When the tokens of the databases were last used. An open connection counts as a use. Times are in Unix milliseconds.
#[derive(Debug, Default)]
pub struct TokenUses {
    /// By database and name. A token that no node has seen is missing.
    pub last_used_ms: BTreeMap<(u8, String), u64>,
    /// The latest start of a node. Uses are kept in memory, so earlier ones may have been forgotten.
    pub since_ms: u64,
    /// The addresses of the nodes that did not reply.
    pub unreachable: Vec<String>,
}

/// One node's part of [`TokenUses`].
#[derive(Serialize, Deserialize)]
struct NodeTokenUses {
    last_used_ms: Vec<((u8, String), u64)>,
    since_ms: u64,
}

impl Node {
    /// Asks all nodes when the tokens of the databases were last used. Fails like [`Node::report`].
    pub async fn token_uses(self: &Arc<Self>) -> Result<TokenUses> {
        let report = self.report(&Caller::admin(), Numbering::default(), ReportKind::TokenUses).await?;
        blocking(move || {
            let (nodes, unreachable): (Vec<NodeTokenUses>, _) =
                serde_json::from_slice(&report).map_err(malformed)?;
            let mut uses = TokenUses { unreachable, ..TokenUses::default() };
            for node in nodes {
                uses.since_ms = uses.since_ms.max(node.since_ms);
                for (token, time) in node.last_used_ms {
                    let latest = uses.last_used_ms.entry(token).or_default();
                    *latest = time.max(*latest);
                }
            }
            Ok(uses)
        })
        .await
    }

    /// Returns a report in JSON, with what `viewer` may see, and with databases as in `numbering`.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Starting`], or [`ErrorCode::Overloaded`] if there is no room for another report.
    pub async fn report(
        self: &Arc<Self>,
        viewer: &Caller,
        numbering: Numbering,
        kind: ReportKind,
    ) -> Result<Vec<u8>> {
        self.check_routes()?;
        let deadline = Instant::now() + DEFAULT_TIMEOUT;
        let permit = clock::timeout(DEFAULT_TIMEOUT / 2, pools::REPORTS.acquire(viewer.tenant(), 1)).await;
        let permit =
            permit.map_err(|_| Error::new(ErrorCode::Overloaded, "too many reports are in progress"))?;
        let view = self.view();
        let request = &(viewer.clone(), kind);
        // Only masters know the sizes.
        let addresses = if matches!(kind, ReportKind::Sizes { .. }) {
            view.masters.iter().cloned().collect()
        } else {
            all_nodes(&view)
        };
        let fetch = async |address: String| {
            let deadline = deadline.min(Instant::now() + NODE_TIMEOUT);
            let part = if address == self.address() {
                own_part(self, request.clone()).await
            } else {
                let reply = self.shared.peers.client().call::<Report>(&address, request, deadline).await;
                reply.map_err(CallError::into_error)
            };
            part.map_err(|_| address)
        };
        let mut parts = Vec::new();
        let mut unreachable = Vec::new();
        let mut memory = pools::REPLIES.empty(viewer.tenant());
        let mut replies = stream::iter(addresses).map(fetch).buffered(CONCURRENT_NODES);
        while let Some(reply) = replies.next().await {
            match reply {
                // A part is in memory as text, as data, and as text again.
                Ok(part) => memory.grow(3 * part.len()).map(|()| parts.push(part))?,
                Err(address) => unreachable.push(address),
            }
        }
        blocking(move || {
            let _held = (permit, memory);
            merge(kind, &parts, unreachable, &view, numbering).map_err(malformed)
        })
        .await
    }
}

fn all_nodes(view: &ClusterView) -> BTreeSet<String> {
    let workers = view.groups.iter().flat_map(|group| &group.members).map(|member| &member.address);
    view.masters.iter().chain(workers).cloned().collect()
}

impl Node {
    /// Executes `order` on every node that answers, or only on this one if it `is_local`. A node that is cut off closes
    /// its connections by itself.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Overloaded`] if there is no memory for the lines, and [`ErrorCode::UnknownOutcome`] if only a
    /// silent node could have executed it.
    pub async fn order_clients(
        self: &Arc<Self>,
        caller: &Caller,
        order: Order,
        is_local: bool,
    ) -> Result<Done> {
        let view = self.view();
        let is_here = |id: &i64| self.activity.clients.get(*id).is_some();
        let is_local = is_local
            || view.cluster_version < CLIENT_ORDERS
            || !order.ids.is_empty() && order.ids.iter().all(is_here);
        let request = &(caller.clone(), order);
        let others = all_nodes(&view).into_iter().filter(|address| !is_local && address != self.address());
        let ask = async |address: String| {
            self.shared
                .peers
                .client()
                .call::<OrderClients>(&address, request, Instant::now() + NODE_TIMEOUT)
                .await
        };
        let mut done = self.order_own_clients(request.clone()).await?;
        let mut memory = pools::REPLIES.empty(caller.tenant());
        let mut replies = stream::iter(others).map(ask).buffer_unordered(CONCURRENT_NODES);
        let mut is_in_doubt = false;
        while let Some(reply) = replies.next().await {
            is_in_doubt |= matches!(reply, Err(CallError::NoReply(_)));
            let Ok(part) = reply else { continue };
            if request.1.action == Action::List {
                memory.grow(part.lines.iter().map(String::len).sum())?;
            }
            done.lines.extend(part.lines);
            done.knows_user |= part.knows_user;
        }
        if is_in_doubt && done.lines.is_empty() && request.1.action != Action::List {
            return Err(Error::new(
                ErrorCode::UnknownOutcome,
                "a node that may have the client has not answered",
            ));
        }
        Ok(done)
    }

    /// Executes this node's part of an order. Returns once the clients that it has unblocked can no longer
    /// take an element.
    pub(in crate::node) async fn order_own_clients(
        self: &Arc<Self>,
        (caller, order): (Caller, Order),
    ) -> Result<Done> {
        let permit = pools::REPORTS.acquire(caller.tenant(), 1).await;
        let node = Arc::clone(self);
        let (done, waits) = blocking(move || {
            let _permit = permit;
            Ok(order.execute(&node.activity.clients, &caller))
        })
        .await?;
        let _ = clock::timeout(self.options().command_timeout, join_all(waits.into_iter().map(Wait::ended)))
            .await;
        Ok(done)
    }
}

/// Returns this node's part of a report.
pub(in crate::node) async fn own_part(
    node: &Arc<Node>,
    (viewer, kind): (Caller, ReportKind),
) -> Result<Blob> {
    let node = Arc::clone(node);
    blocking(move || {
        let activity = &node.activity;
        let address = node.address();
        let part = match kind {
            ReportKind::SlowLog { limit } => {
                serde_json::to_vec(&activity.slow_log.report(&viewer, address, limit))
            }
            ReportKind::Sizes { since } => {
                serde_json::to_vec(&activity.sizes.since(since, &viewer, &node.view()))
            }
            ReportKind::Top => serde_json::to_vec(&activity.top(&viewer, address)),
            ReportKind::Clients => serde_json::to_vec(&activity.clients.report(&viewer, address)),
            ReportKind::TokenUses => serde_json::to_vec(&NodeTokenUses {
                last_used_ms: node.shared.database_tokens.last_uses(),
                since_ms: clock::wall_clock_ms().saturating_sub(node.started_at.elapsed().as_millis() as u64),
            }),
            ReportKind::Events => {
                // The requests of clients name their keys, and the events of the cluster name databases.
                let is_visible = |event: &audit::Event| {
                    viewer.has_all_databases() && (viewer.role >= Role::Read || event.who == audit::CLUSTER)
                };
                serde_json::to_vec(&audit::recent().into_iter().filter(is_visible).collect::<Vec<_>>())
            }
        };
        part.map(Blob::from).map_err(malformed)
    })
    .await
}

fn merge(
    kind: ReportKind,
    parts: &[Blob],
    unreachable: Vec<String>,
    view: &ClusterView,
    numbering: Numbering,
) -> serde_json::Result<Vec<u8>> {
    fn decode<T: DeserializeOwned>(parts: &[Blob]) -> serde_json::Result<Vec<T>> {
        parts.iter().map(|part| serde_json::from_slice(part)).collect()
    }
    match kind {
        ReportKind::SlowLog { limit } => {
            let mut requests = decode::<Vec<SlowRequest>>(parts)?.concat();
            for request in &mut requests {
                request.db = numbering.shown(request.db);
            }
            serde_json::to_vec(&SlowLog { requests: slow_log::slowest(requests, limit), unreachable })
        }
        ReportKind::Sizes { .. } => {
            // A master that has restarted knows less than the others.
            let mut points =
                decode::<Vec<SizePoint>>(parts)?.into_iter().max_by_key(Vec::len).unwrap_or_default();
            for point in &mut points {
                point.bytes = point
                    .bytes
                    .iter()
                    .map(|(database, bytes)| (numbering.shown(*database), *bytes))
                    .collect();
            }
            serde_json::to_vec(&BTreeMap::from([("points", points)]))
        }
        ReportKind::Top => {
            let mut top = top::merge(decode(parts)?, unreachable, view);
            for row in top.databases.iter_mut().chain(&mut top.keys) {
                if let Subject::Database { db } | Subject::Key { db, .. } = &mut row.subject {
                    *db = numbering.shown(*db);
                }
            }
            serde_json::to_vec(&top)
        }
        ReportKind::Events => {
            let events = audit::merge(decode::<Vec<audit::Event>>(parts)?.concat());
            serde_json::to_vec(&serde_json::json!({ "events": events, "unreachable": unreachable }))
        }
        ReportKind::TokenUses => serde_json::to_vec(&(decode::<NodeTokenUses>(parts)?, unreachable)),
        ReportKind::Clients => {
            let mut clients: Vec<_> = decode::<Vec<ClientReport>>(parts)?.into_iter().flatten().collect();
            for client in &mut clients {
                client.db = numbering.shown(client.db);
            }
            serde_json::to_vec(&ClientList { clients, unreachable })
        }
    }
}

fn malformed(error: serde_json::Error) -> Error {
    Error::new(ErrorCode::Internal, "a report is malformed").cause(error)
}
