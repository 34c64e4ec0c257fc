//! The messages that nodes exchange, apart from forwarded data requests, which the router defines.

use crate::access::{Caller, DatabaseId, Tenant};
use crate::activity::orders::{Done, Order};
use crate::api::{
    ClusterSettings, ClusterView, DatabaseChange, DatabaseDeclaration, DrainRequest, NewDatabase, NewToken,
    NodeKind, PromoteRequest, RebalanceRequest, RecoverRequest,
};
use crate::cluster::founding::Announcement;
use crate::cluster::messages::{
    HeartbeatReply, HeartbeatRequest, RecoveryReport, RegisterReply, RegisterRequest,
};
use crate::cluster::topology::{SavedDatabases, Topology};
use crate::encoding::codec::Blob;
use crate::kv::TargetState;
use crate::kv::migration::Step;
use crate::replica;
use crate::rpc::{Channel, Endpoint, Json, Method};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// Declares an endpoint for the [`Method`] of the same name.
macro_rules! endpoints {
    ($($(#[$doc:meta])* $name:ident on $channel:ident: $request:ty => $response:ty;)*) => {$(
        $(#[$doc])*
        pub struct $name;

        impl Endpoint for $name {
            const METHOD: Method = Method::$name;
            const CHANNEL: Channel = Channel::$channel;
            type Request = $request;
            type Response = $response;
        }
    )*};
}

endpoints! {
    /// Raft messages other than appends. One-way.
    RaftControl on RaftControl: RaftEnvelope => ();
    /// Raft appends. One-way.
    RaftAppend on RaftAppend: RaftEnvelope => ();
    /// Fetches a chunk of a Raft snapshot.
    SnapshotChunk on Bulk: SnapshotChunkRequest => Blob;
    /// Fetches a row to repair a corrupt copy. The request is a replica envelope.
    Row on Bulk: Blob => Blob;
    /// Executes a migration step on the leader of the target group.
    Migrate on Bulk: MigrateRequest => TargetState;
    /// Starts computing a consistency digest, or fetches the result.
    Digest on Control: DigestRequest => DigestResponse;
    /// Executes an operator's request that another node received.
    Admin on Control: Json<RelayedAdminRequest> => AdminResponse;
    /// Registers a worker with the master leader.
    Register on Control: Json<RegisterRequest> => Json<RegisterReply>;
    /// Registers a master with the master leader.
    RegisterMaster on Control: Json<RegisterRequest> => Json<RegisterReply>;
    /// Reports a worker's status to a master.
    Heartbeat on Control: Json<HeartbeatRequest> => Json<HeartbeatReply>;
    /// Fetches a worker's status and cached topology.
    Recovery on Control: () => Json<RecoveryReport>;
    /// Identifies the node that is listening at an address. A server answers for its role of the given kind.
    Identify on Control: NodeKind => Json<Identification>;
    /// Tells a starting server whether a node belongs to a cluster.
    Announce on Control: () => Announcement;
    /// Succeeds if the node is healthy.
    Ready on Control: () => ();
    /// Fetches a node's part of a report, as far as the caller may see it, in JSON.
    Report on Control: (Caller, ReportKind) => Blob;
    /// Executes a node's part of a command on Redis clients.
    OrderClients on Control: (Caller, Order) => Done;
    /// Returns a node's claim to each of some Redis clients that are connected to the caller.
    Claims on Control: Vec<ClientId> => Vec<Option<ClaimState>>;
    /// Returns the progress of a group, if the node is certain to be its leader.
    Copies on Wait: u32 => Option<LogProgress>;
    /// Fetches a worker's cached topology, if that is newer than the given version.
    NewerTopology on Control: (u64, u64) => Json<Option<Topology>>;
}

/// How much of a leader's log the other voters have.
#[derive(Debug, Serialize, Deserialize)]
pub struct LogProgress {
    /// No acknowledged write has a higher index.
    pub applied: u64,
    /// The last index that each of them has synced.
    pub synced_by_followers: Vec<u64>,
}

/// The ID that a Redis client has chosen, within the tenant of its token.
pub type ClientId = (Tenant, [u8; 16]);

/// How far a claim to be the master of a client has got. See `node/affinity.rs`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClaimState {
    Candidate,
    Master,
}

/// A report on the activity of the whole cluster.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub enum ReportKind {
    SlowLog { limit: usize },
    Top,
    Clients,
    Events,
    TokenUses,
    Sizes { since: u64 },
}

/// A batch of Raft messages for one member.
#[derive(Serialize, Deserialize)]
pub struct RaftEnvelope {
    /// The kind of the sender and the recipient. The Raft IDs of masters and workers overlap.
    pub kind: NodeKind,
    /// The sender's Raft ID.
    pub from: u64,
    pub bytes: Blob,
}

#[derive(Serialize, Deserialize)]
pub struct SnapshotChunkRequest {
    pub kind: NodeKind,
    pub snapshot_id: u64,
    /// The last row received, or empty for the first chunk.
    pub after: Blob,
}

#[derive(Serialize, Deserialize)]
pub struct MigrateRequest {
    pub cluster: String,
    /// The source group and its incarnation.
    pub from: (u32, u64),
    /// The target group and its incarnation, as far as the source knows.
    pub to: (u32, u64),
    pub step: Step,
}

#[derive(Serialize, Deserialize)]
pub enum DigestRequest {
    /// Asks the leader to append a log entry that makes `members` (Raft IDs) compute digest `id` when they apply
    /// it.
    Start { id: u64, members: Vec<u64> },
    /// Fetches the result.
    Fetch { id: u64 },
    /// Asks whether the member's own checks have found it intact. It starts a verification, unless one is running or
    /// has finished within this many milliseconds.
    IsIntact { max_age_ms: u64 },
}

#[derive(Serialize, Deserialize)]
pub enum DigestResponse {
    /// There is no result yet.
    Pending,
    Digest(replica::Digest),
    IsIntact(bool),
}

/// Identifies an open data directory. Only `uuid` and `instance_id` are sent to other nodes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DirectoryInfo {
    /// The path of the directory.
    #[serde(skip)]
    pub data: PathBuf,
    /// The [file system](crate::system::volume_id) of the directory.
    #[serde(skip)]
    pub volume: Option<String>,
    /// A copy of the directory has the same UUID.
    pub uuid: String,
    /// A random ID of the process that has opened it.
    pub instance_id: u64,
}

/// A node's routes and identity.
#[derive(Serialize, Deserialize)]
pub struct Identification {
    pub view: ClusterView,
    /// `None` until the node has opened its data directory.
    pub info: Option<DirectoryInfo>,
    pub kind: NodeKind,
    /// Whether the node has both roles.
    pub is_server: bool,
    /// Whether the node is a master that is in contact with a quorum.
    pub has_leader: bool,
}

#[derive(Serialize, Deserialize)]
pub struct RelayedAdminRequest {
    /// How the audit trail names the original caller, if that is an administrator. Only then is a closed
    /// store reopened.
    pub administrator: Option<String>,
    pub request: AdminRequest,
}

/// An operation on a node or on the cluster. See [`Node::admin`](crate::node::Node::admin).
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum AdminRequest {
    /// Describes a worker. For an administrator, this also reopens a closed store.
    WorkerStatus {
        /// If set, the request fails unless the node is this worker.
        index: Option<u32>,
    },
    /// Describes the cluster as a master sees it. For an administrator, this also reopens a closed store.
    MasterStatus { reopen: bool },
    /// Transfers leadership and closes the store.
    Close {
        /// The worker's index, or `None` for a master.
        index: Option<u32>,
    },
    /// Returns the routes and the node's identity.
    Cluster,
    /// Fails if the node is unhealthy.
    Health,
    /// Returns the Prometheus metrics.
    Metrics,
    /// Returns the node's history after this time, in Unix milliseconds.
    History { since: u64 },
    /// Starts verifying a worker's data, unless a verification is running, and returns the progress.
    StartVerification {
        /// The worker's index.
        index: u32,
    },
    /// Returns the progress or result of the latest verification.
    VerificationStatus {
        /// The worker's index.
        index: u32,
    },
    /// Restarts a group from one replica. Must be sent to the master leader.
    Promote(PromoteRequest),
    /// Makes this server the only master.
    Recover(RecoverRequest),
    /// Shows or changes the settings of the cluster. Must be sent to the master leader.
    Settings(ClusterSettings),
    /// Starts a rebalance. Must be sent to the master leader.
    Rebalance(RebalanceRequest),
    /// Drains a group or a worker. Must be sent to the master leader.
    Drain(DrainRequest),
    /// Sets [`ClusterView::notify_flags`]. Must be sent to the master leader.
    SetNotifications(u16),
    /// Makes the leader of a group hold a snapshot for a backup. Any node accepts this.
    BeginBackup {
        /// The group ID.
        group: u32,
        /// Whether it is for a Redis client, which must leave room for the backups of operators.
        is_for_client: bool,
    },
    /// Reads the next fragments of a backup that this node holds.
    ReadBackup {
        id: u64,
        /// An encoded [`crate::kv::dump::export::ExportPosition`].
        position: Vec<u8>,
    },
    /// Releases a backup that this node holds.
    EndBackup {
        /// The backup ID.
        id: u64,
    },
    /// An encoded [`crate::kv::history::replay::ArchiveRequest`].
    Archive(Blob),
    /// Clears [`ClusterView::awaits_restore`]. Must be sent to the master leader.
    FinishRestore,
    /// Any node passes this on to the master leader.
    Database(Box<DatabaseRequest>),
    /// Returns the databases as a master sees them.
    ListDatabases,
    /// Returns the [`SavedDatabases`] of the newest topology that the node has.
    SaveDatabases,
    /// Succeeds once the node acts on this version of the topology.
    AwaitTopology((u64, u64)),
}

/// A request about a database, which is given by its name or its number. Unless noted otherwise, the reply is a
/// [`DatabaseProgress`](crate::api::DatabaseProgress).
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum DatabaseRequest {
    /// Unless it is a sub-database, it must have a secret, as must a [`NewToken`].
    Create(NewDatabase),
    Apply(String, DatabaseDeclaration),
    Describe(String),
    /// Changes nothing, but waits like a change.
    Await(String),
    Set(String, DatabaseChange),
    /// Sets `notify-keyspace-events` for the tokens of a database.
    SetNotifications(DatabaseId, u16),
    Drop {
        database: String,
        revision: (u64, u64),
    },
    /// Replies with a [`TokenList`](crate::api::TokenList).
    ListTokens(String),
    AddToken(String, NewToken),
    RevokeToken {
        database: String,
        name: String,
    },
    /// Replies with the resulting [`SavedDatabases`].
    Restore(SavedDatabases),
}

/// The result of an [`AdminRequest`]. JSON and text have no trailing newline.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum AdminResponse {
    /// A compact JSON document.
    Json(String),
    /// An indented JSON document.
    PrettyJson(String),
    /// One line of text.
    Text(String),
    /// Metrics with the content type [`CONTENT_TYPE`](crate::node::monitoring::metrics::CONTENT_TYPE).
    Metrics(String),
    /// Binary data.
    Bytes(Blob),
    /// Success without a result.
    NoContent,
}
