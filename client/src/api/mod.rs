//! The types that the HTTP API exchanges as JSON.
//!
//! The types that only the `catstore` binary needs are hidden from this documentation, and may change in any release.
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
#[doc(hidden)]
pub mod slots;
mod status;
mod tokens;
mod usage;
mod verification;
mod view;

#[doc(hidden)]
pub use activity::{Cause, Load, Phases, Sender, SlowLog, SlowRequest, Subject, Top, TopRow};
#[doc(hidden)]
pub use admin::{
    BackupView, ClusterSettings, DrainReply, DrainRequest, Obstacle, Plan, PlannedMigration, PromoteReply,
    PromoteRequest, RebalanceRequest, RecoverRequest,
};
pub use changed_key::{ChangedKey, WatchReset};
#[doc(hidden)]
pub use database_admin::{
    DatabaseChange, DatabaseDeclaration, DatabaseList, DatabaseProgress, DeclaredToken, IssuedToken,
    NewDatabase, NewToken, TokenList, TokenStatus, check_database_name, check_name, find_database,
    split_sub_database, sub_databases,
};
#[doc(hidden)]
pub use databases::{
    DatabasePolicy, DatabaseReport, DatabaseSettings, DatabaseStatus, Eviction, Layout, Lookups,
    MAX_SUB_DATABASE, Parent,
};
#[doc(hidden)]
pub use deletion::DeletedKeys;
pub use items::{CollectionPage, Item, KeyType};
pub use json::{BatchBody, BatchOp, BatchReply, Condition, JsonBytes, ListedKey, MAX_BATCH_OPERATIONS};
#[doc(hidden)]
pub use json::{ListPage, Problem};
#[doc(hidden)]
pub use location::Location;
#[doc(hidden)]
pub use names::{is_name_of, short_name};
#[doc(hidden)]
pub use node_state::{NodeKind, NodeState, RaftRole};
#[doc(hidden)]
pub use quarantine::Quarantine;
#[doc(hidden)]
pub use removal::RemovalReason;
#[doc(hidden)]
pub use slot_migration::{
    MigrationPhase, MigrationProgress, MigrationStatus, MigrationTask, SlotSet, SlotSpan,
};
#[doc(hidden)]
pub use status::{
    Absence, AbsenceState, ArchiveStatus, FailingRequests, GroupState, GroupStatus, MIN_STARVED_PERCENT,
    MasterStatus, MasterStatusEntry, NodeEntry, SnapshotProgress, WorkerReport, WorkerStatus,
};
#[doc(hidden)]
pub use tokens::{DATABASE_TOKEN_PREFIX, TokenSecret, is_database_token};
#[doc(hidden)]
pub use usage::{LARGEST_KEYS, UsagePage, keep_largest};
pub use usage::{UnfinishedUpload, UploadList, Usage, UsageEntry};
#[doc(hidden)]
pub use verification::{Comparison, MAX_REPORTED_KEYS, Verification, VerificationState, VerificationStats};
#[doc(hidden)]
pub use view::{ClusterView, GroupView, MemberView};

/// With this request header, the token of a database uses the numbers of the cluster, as other tokens do.
/// Without it, its database is number 0.
#[doc(hidden)]
pub const NUMBERS_HEADER: &str = "Catstore-Numbers";

/// A node responds within this many milliseconds of receiving the request body.
#[doc(hidden)]
pub const MAX_RESPONSE_MS: u128 = 10_000;
