//! The types that the HTTP API exchanges as JSON, and the mapping of keys to [`slots`].
//!
//! Unknown fields are ignored during deserialization so that newer nodes can add fields.

mod activity;
mod admin;
mod changed_key;
mod database_admin;
mod databases;
mod deletion;
mod items;
mod json;
mod location;
mod names;
mod node_state;
mod quarantine;
mod removal;
mod slot_migration;
pub mod slots;
mod status;
mod tokens;
mod usage;
mod verification;
mod view;

pub use activity::{Cause, Load, Phases, Sender, SlowLog, SlowRequest, Subject, Top, TopRow};
pub use admin::{
    BackupView, ClusterSettings, DrainReply, DrainRequest, Obstacle, Plan, PlannedMigration, PromoteReply,
    PromoteRequest, RebalanceRequest, RecoverRequest,
};
pub use changed_key::{ChangedKey, WatchReset};
pub use database_admin::{
    DatabaseChange, DatabaseDeclaration, DatabaseList, DatabaseProgress, DeclaredToken, IssuedToken,
    NewDatabase, NewToken, TokenList, TokenStatus, check_database_name, check_name, find_database,
    split_sub_database, sub_databases,
};
pub use databases::{
    DatabasePolicy, DatabaseReport, DatabaseSettings, DatabaseStatus, Eviction, Layout, Lookups,
    MAX_SUB_DATABASE, Parent,
};
pub use deletion::DeletedKeys;
pub use items::{CollectionPage, Item, KeyType};
pub use json::{
    BatchBody, BatchOp, BatchReply, Condition, JsonBytes, ListPage, ListedKey, MAX_BATCH_OPERATIONS, Problem,
};
pub use location::Location;
pub use names::{is_name_of, short_name};
pub use node_state::{NodeKind, NodeState, RaftRole};
pub use quarantine::Quarantine;
pub use removal::RemovalReason;
pub use slot_migration::{
    MigrationPhase, MigrationProgress, MigrationStatus, MigrationTask, SlotSet, SlotSpan,
};
pub use status::{
    Absence, AbsenceState, ArchiveStatus, FailingRequests, GroupState, GroupStatus, MIN_STARVED_PERCENT,
    MasterStatus, MasterStatusEntry, NodeEntry, SnapshotProgress, WorkerReport, WorkerStatus,
};
pub use tokens::{DATABASE_TOKEN_PREFIX, TokenSecret, is_database_token};
pub use usage::{LARGEST_KEYS, UnfinishedUpload, UploadList, Usage, UsageEntry, UsagePage, keep_largest};
pub use verification::{Comparison, MAX_REPORTED_KEYS, Verification, VerificationState, VerificationStats};
pub use view::{ClusterView, GroupView, MemberView};

/// With this request header, the token of a database uses the numbers of the cluster, as other tokens do. Without it, its
/// database is number 0.
pub const NUMBERS_HEADER: &str = "Catstore-Numbers";
