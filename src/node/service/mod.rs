//! Serves the requests of other nodes.

mod admin;
mod archive;
mod databases;

pub use databases::FIRST_TOKEN_NAME;

use super::Node;
use super::copies::own_progress;
use super::master::requests;
use super::monitoring::health;
use super::monitoring::reports::own_part;
use super::peers::endpoints::{
    Admin, Announce, Claims, Copies, Digest, Heartbeat, Identification, Identify, Migrate, NewerTopology,
    OrderClients, RaftAppend, RaftControl, RaftEnvelope, Ready, Recovery, Register, RegisterMaster, Report,
    Row, SnapshotChunk, SnapshotChunkRequest,
};
use super::shared::founding;
use super::storage::{Lifecycle, has_current_state};
use super::worker::{migration, verify};
use crate::api::NodeKind;
use crate::clock::Instant;
use crate::cluster::messages::RegisterRequest;
use crate::encoding::codec::Blob;
use crate::error::{Error, ErrorCode, Result};
use crate::limits::{GaugeGuard, SpareThread, blocking, offload};
use crate::node::storage::bootstrap::read_topology;
use crate::rpc::{self, Channel, Json, Method, Peer, RpcReply, RpcRequest, TokenKey};
use crate::telemetry::latency::micros;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::oneshot;

impl Node {
    /// Serves a connection from another node until it closes.
    ///
    /// `stream` must start at the first byte of the RPC handshake. `admit` runs once the peer has
    /// authenticated, and can reject the connection. `reregister` attaches the stream to the current runtime.
    pub async fn serve_rpc<T: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
        self: &Arc<Self>,
        stream: T,
        reregister: fn(&mut T) -> io::Result<()>,
        remote: Option<SocketAddr>,
        admit: impl FnOnce(&Peer) -> Result<()>,
    ) {
        let mut draining = None;
        let admit = |peer: &Peer| {
            self.shared.founding.record_contact(self.address(), peer);
            draining = is_drained(peer.channel).then(|| GaugeGuard::new(&self.draining_connections));
            admit(peer)
        };
        let reattach = move |stream: &mut T| {
            reregister(stream).map_err(|error| Error::new(ErrorCode::Io, error.to_string()))
        };
        let served = match rpc::accept(stream, &Service(self), admit).await {
            // A client can hold up a network thread. A late heartbeat causes an election, and a late append delays
            // every write.
            Ok(mut accepted) if accepted.channel().is_raft() => {
                let node = Arc::clone(self);
                let (_running, stopped) = oneshot::channel::<()>();
                let task = self.shared.peers.client().spawn_with_raft(async move {
                    reattach(accepted.stream())?;
                    let service = RaftService(Service(&node));
                    tokio::select! {
                        served = accepted.serve(&service) => served,
                        _ = stopped => Ok(()),
                    }
                });
                task.await.unwrap_or(Ok(()))
            }
            Ok(mut accepted) if accepted.channel() == Channel::ForwardLarge => {
                let node = Arc::clone(self);
                let serve = async move || {
                    reattach(accepted.stream())?;
                    accepted.serve(&Service(&node)).await
                };
                offload(serve).await.flatten()
            }
            Ok(accepted) => accepted.serve(&Service(self)).await,
            Err(error) => Err(error),
        };
        match served {
            Err(error) if error.code() == ErrorCode::Unauthorized => {
                self.refusals.record_failed_login("RPC", remote)
            }
            Err(error) => log::debug!("closed a peer connection: {error}"),
            Ok(()) => {}
        }
    }
}

/// Rejects a connection that was meant for another member. Its IP address may have passed to this node, or whoever has
/// that address may be relaying the handshake in order to take over the connection.
fn check_recipient(node: &Node, peer: &Peer) -> Result<()> {
    let view = node.view();
    let topology = node.shared.routes.local_topology();
    let members = view
        .groups
        .iter()
        .flat_map(|group| group.members.iter().chain(&group.drained))
        .map(|member| &member.address);
    let former = topology.workers.values().map(|worker| &worker.address);
    // Unless this node is listed, any of its peers may be another name for it.
    let is_listed = node.shared.founding.peers.iter().any(|listed| listed == node.address());
    let listed = if is_listed { &node.shared.founding.peers[..] } else { &[] };
    let mut others = view.masters.iter().chain(members).chain(former).chain(listed);
    if peer.recipient == node.address() || !others.any(|other| *other == peer.recipient) {
        return Ok(());
    }
    Err(Error::new(
        ErrorCode::Unreachable,
        format!("this node is {}, not {}", node.address(), peer.recipient),
    ))
}

/// Returns whether shutdown closes the connections of `channel` gracefully and waits for their requests. The
/// other channels stay open until the listener stops, because completing the in-flight requests may require Raft
/// traffic.
fn is_drained(channel: Channel) -> bool {
    matches!(channel, Channel::Forward | Channel::ForwardLarge | Channel::Control)
}

struct Service<'a>(&'a Arc<Node>);

impl rpc::Service for Service<'_> {
    fn cluster(&self) -> Option<String> {
        self.0.shared.peers.cluster().map(str::to_owned)
    }

    fn keys(&self) -> Option<Vec<TokenKey>> {
        self.0.options().tokens.as_ref().map(|tokens| tokens.get().admin_keys.clone())
    }

    fn check_recipient(&self, peer: &Peer) -> Result<()> {
        check_recipient(self.0, peer)
    }

    async fn stopping(&self, channel: Channel) {
        if !is_drained(channel) {
            return std::future::pending().await;
        }
        // The node owns the sender, so waiting cannot fail.
        let _ = self.0.stopping().wait_for(|stopping| *stopping).await;
    }

    fn min_deadline(&self) -> Option<Instant> {
        self.0.router.min_deadline()
    }

    async fn handle(&self, peer: &Peer, request: RpcRequest) -> Result<RpcReply> {
        let node = self.0;
        match request.method {
            Method::Execute
            | Method::ReadChunk
            | Method::ReadPiece
            | Method::ReleasePins
            | Method::AskTerm
            | Method::Cursor => node.router.serve(request).await,
            // Boxed to keep the future small for the frequent methods above.
            Method::Changes => Box::pin(node.push.serve_changes(request)).await,
            Method::Deliver => Box::pin(node.push.serve_shipment(request)).await,
            Method::Survey => Box::pin(node.push.serve_survey(request)).await,
            Method::Ask => Box::pin(node.push.serve_question(request)).await,
            _ => {
                Box::pin(async {
                    let start = Instant::now();
                    let reply = handle_control(node, peer, request).await;
                    let status = if reply.is_ok() { 200 } else { 503 };
                    node.activity.statistics.lock().add_http(
                        "internal",
                        true,
                        status,
                        micros(start.elapsed()),
                    );
                    reply
                })
                .await
            }
        }
    }
}

/// Serves the channels of Raft.
struct RaftService<'a>(Service<'a>);

impl rpc::Service for RaftService<'_> {
    fn cluster(&self) -> Option<String> {
        self.0.cluster()
    }

    fn keys(&self) -> Option<Vec<TokenKey>> {
        self.0.keys()
    }

    fn check_recipient(&self, peer: &Peer) -> Result<()> {
        self.0.check_recipient(peer)
    }

    async fn stopping(&self, channel: Channel) {
        self.0.stopping(channel).await;
    }

    async fn handle(&self, peer: &Peer, request: RpcRequest) -> Result<RpcReply> {
        let envelope = match request.method {
            Method::RaftAppend => request.decode::<RaftAppend>()?,
            _ => request.decode::<RaftControl>()?,
        };
        receive_raft(self.0.0, peer, &envelope)?;
        Ok(RpcReply::new::<RaftControl>(&()))
    }
}

/// Returns the store that a member of the kind `kind` wants to talk to.
fn store_of(node: &Node, kind: NodeKind) -> Result<Arc<dyn Lifecycle>> {
    let missing = || Error::new(ErrorCode::Conflict, format!("this node is not a {}", kind.as_str()));
    node.roles.store(kind).ok_or_else(missing)
}

/// Passes Raft messages to the replica, which rejects senders from another cluster, group or incarnation.
fn receive_raft(node: &Node, peer: &Peer, envelope: &RaftEnvelope) -> Result<()> {
    let store = store_of(node, envelope.kind)?;
    let Some(address) = &peer.address else { return store.receive(&envelope.bytes) };
    let transport = store.transport();
    if envelope.kind == NodeKind::Worker {
        transport.check_address(envelope.from, address)?;
    }
    store.receive(&envelope.bytes)?;
    // Masters can learn each other's new addresses only from each other. A worker on an old disk must answer members
    // that it has never heard of.
    if envelope.kind == NodeKind::Master || transport.address(envelope.from).is_err() {
        transport.record_address(envelope.from, address);
    }
    Ok(())
}

async fn handle_control(node: &Arc<Node>, peer: &Peer, request: RpcRequest) -> Result<RpcReply> {
    let deadline = request.deadline;
    Ok(match request.method {
        Method::OrderClients => {
            RpcReply::new::<OrderClients>(&node.order_own_clients(request.decode::<OrderClients>()?).await?)
        }
        Method::Report => RpcReply::new::<Report>(&own_part(node, request.decode::<Report>()?).await?),
        Method::Copies => {
            RpcReply::new::<Copies>(&own_progress(node, request.decode::<Copies>()?, deadline).await)
        }
        Method::Claims => {
            let clients = request.decode::<Claims>()?;
            let mut table = node.affinities.lock();
            RpcReply::new::<Claims>(&clients.iter().map(|client| table.contest(client)).collect())
        }
        Method::SnapshotChunk => {
            let SnapshotChunkRequest { kind, snapshot_id, after } = request.decode::<SnapshotChunk>()?;
            let store = store_of(node, kind)?;
            let chunk = blocking(move || store.snapshot_chunk(snapshot_id, &after));
            RpcReply::new::<SnapshotChunk>(&Blob::from(chunk.await?))
        }
        Method::Row => {
            let envelope = request.decode::<Row>()?;
            let replica = node.replica()?;
            RpcReply::new::<Row>(&Blob::from(blocking(move || replica.serve_row(&envelope)).await?))
        }
        Method::Migrate => RpcReply::new::<Migrate>(
            &migration::serve_step(node.worker()?, request.decode::<Migrate>()?, deadline).await?,
        ),
        Method::Digest => RpcReply::new::<Digest>(
            &verify::serve_digest(node.worker()?, request.decode::<Digest>()?, deadline).await?,
        ),
        Method::Admin => {
            let response = admin::serve_relayed(node, request.decode::<Admin>()?.0, deadline).await?;
            // The endpoint determines how large the reply may be.
            if peer.channel == Channel::Bulk {
                RpcReply::new::<admin::BulkAdmin>(&response)
            } else {
                RpcReply::new::<Admin>(&response)
            }
        }
        Method::Register => {
            let request = request.decode::<Register>()?.0;
            register_worker(node, request, deadline).await?
        }
        Method::RegisterMaster => {
            let request = request.decode::<RegisterMaster>()?.0;
            let reply = requests::register(&*node.master()?, NodeKind::Master, request, deadline).await?;
            RpcReply::new::<RegisterMaster>(&Json(reply))
        }
        Method::Heartbeat => {
            let request = request.decode::<Heartbeat>()?.0;
            node.shared.founding.record_contact(node.address(), peer);
            RpcReply::new::<Heartbeat>(&Json(requests::heartbeat(&*node.master()?, request)?))
        }
        Method::Recovery => RpcReply::new::<Recovery>(&Json(admin::recovery_report(node)?)),
        Method::NewerTopology => {
            if node.shared.routes.version() <= request.decode::<NewerTopology>()? {
                return Ok(RpcReply::new::<NewerTopology>(&Json(None)));
            }
            let data = node.info().map(|info| info.data.clone());
            let topology = blocking(move || Ok(data.and_then(|data| read_topology(&data)))).await?;
            RpcReply::new::<NewerTopology>(&Json(topology))
        }
        Method::Identify => RpcReply::new::<Identify>(&Json(identify(node, request.decode::<Identify>()?))),
        Method::Announce => RpcReply::new::<Announce>(&founding::announce(&node.shared)),
        Method::Ready => RpcReply::new::<Ready>(&health::check(node)?),
        method => return Err(Error::new(ErrorCode::BadRequest, format!("unsupported method {method:?}"))),
    })
}

/// Registers a worker. That copies and encodes the whole topology, and thousands of workers may start at once. On the
/// network threads, they would delay the heartbeats until live workers seemed to be down.
async fn register_worker(node: &Node, request: RegisterRequest, deadline: Instant) -> Result<RpcReply> {
    // Not the thread for large requests, where a client could keep a worker from starting.
    static REGISTRATIONS: SpareThread = SpareThread::new("registrations");
    let master = node.master()?;
    let register = async move || {
        let reply = requests::register(&master, NodeKind::Worker, request, deadline).await?;
        Ok(RpcReply::new::<Register>(&Json(reply)))
    };
    REGISTRATIONS.run(register).await.flatten()
}

/// Describes the role `kind` of the node, or else the one that it has.
fn identify(node: &Node, kind: NodeKind) -> Identification {
    let is_server = node.shared.is_server();
    let master = if kind == NodeKind::Master { node.roles.master() } else { node.roles.sole_master() };
    match master {
        Some(master) => Identification {
            view: master.view(),
            info: master.store.info().cloned(),
            kind: NodeKind::Master,
            is_server,
            has_leader: master.store.replica().is_ok_and(|replica| has_current_state(&replica)),
        },
        None => Identification {
            view: node.current_view(),
            info: node.info().cloned(),
            kind: NodeKind::Worker,
            is_server,
            has_leader: false,
        },
    }
}
