//! The state of a client that commands can read and change.

use super::Port;
use super::errors::{NO_AUTH, from_error};
use crate::access::{Caller, Numbering, Role, Tenant};
use crate::clock::wall_clock_ms;
use crate::encoding::codec::Blob;
use crate::kv::types::args::{Args, missing_database};
use crate::kv::{CommandError, CommandErrorKind};
use crate::node::Node;
use crate::router::{Options, Scope};
use crate::server::admission::OpenConnection;
use crate::server::auth::describe_client;
use bytes::Bytes;
use std::io;
use std::sync::Arc;

/// Which replies the client wants (`CLIENT REPLY`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReplyMode {
    On,
    Off,
    /// Omit the reply to the next command.
    SkipNext,
    /// Omit the reply to the current command.
    Skipping,
}

/// Which node a client sees as the master. See `commands/topology.rs`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Replication {
    /// Like `ByPort`, but the client may still send the handshake that `node/affinity.rs` describes.
    Initial,
    ByPort,
    Master,
    /// With the main address of its master.
    ReplicaOf(String),
}

/// What a client has said about its `SYNC` with `REPLCONF`.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct SyncOptions {
    /// Whether it can read a file that ends with a mark, rather than beginning with its length.
    pub accepts_mark: bool,
    /// Whether it wants no writes after the file, unlike a replica.
    pub only_file: bool,
    pub only_functions: bool,
}

/// The settings of `CLIENT TRACKING`.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Tracking {
    pub mode: TrackingMode,
    pub prefixes: Vec<Blob>,
    /// The ID of the connection that receives the invalidations.
    pub redirect: Option<i64>,
    /// Whether the client's own changes are omitted.
    pub no_loop: bool,
}

/// Which keys are tracked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TrackingMode {
    /// Those that the client has read.
    Default,
    /// Those that it has read after `CLIENT CACHING YES`.
    OptIn,
    /// Those that it has read without `CLIENT CACHING NO`.
    OptOut,
    /// Those with one of the prefixes.
    Broadcast,
}

/// A client's identity and settings.
#[derive(Clone)]
pub(super) struct Session {
    pub node: Arc<Node>,
    pub connection: Arc<OpenConnection>,
    /// The value of `CLIENT ID`. It is positive, and almost certainly not used by another node.
    pub id: i64,
    pub name: Arc<str>,
    /// The name and the version from `CLIENT SETINFO`.
    pub library: [Arc<str>; 2],
    /// The number that the client has selected, as it sees it.
    pub selected: u8,
    /// The database with that number.
    pub database: u8,
    /// Whether the token has no database with that number. Libraries carry on after a failed `SELECT`, and must not
    /// write to the previous database.
    pub lacks_database: bool,
    /// That of `caller`.
    pub numbering: Numbering,
    /// The token that the client authenticated with, or empty.
    pub token: Vec<u8>,
    /// The token's permissions as of the last check, or `None` if the client is not authenticated.
    pub caller: Option<Caller>,
    pub resp3: bool,
    pub port: Port,
    pub replication: Replication,
    pub reply_mode: ReplyMode,
    pub sync: SyncOptions,
    /// Whether a cluster client has sent `READONLY`.
    pub reads_from_replica: bool,
    pub tracking: Option<Arc<Tracking>>,
    /// Whether `CLIENT CACHING` applies to the next command or transaction.
    pub overrides_caching: bool,
    /// Whether to close the connection once the pending replies have been sent.
    pub closing: bool,
}

impl Session {
    pub(super) fn new(node: Arc<Node>, connection: Arc<OpenConnection>, port: Port, id: i64) -> Session {
        Session {
            caller: node.authenticate(b""),
            node,
            connection,
            id,
            name: Arc::default(),
            library: Default::default(),
            selected: 0,
            database: 0,
            lacks_database: false,
            numbering: Numbering::default(),
            token: Vec::new(),
            resp3: false,
            port,
            replication: Replication::Initial,
            reply_mode: ReplyMode::On,
            sync: SyncOptions::default(),
            reads_from_replica: false,
            tracking: None,
            overrides_caching: false,
            closing: false,
        }
    }

    /// Returns whether the connection is closed instead of getting `error`, so that the client turns to another node.
    pub(super) fn hangs_up_instead_of(&self, error: &CommandError) -> bool {
        // A partial result is always reported.
        if !matches!(error.kind(), CommandErrorKind::Unavailable | CommandErrorKind::UnknownOutcome) {
            return false;
        }
        // This node cannot tell a group that is down from one that only this node cannot reach. A client that
        // has only one database needs no other group, and so loses nothing if it leaves.
        let has_one_database = self.caller.as_ref().is_some_and(|caller| caller.own_database().is_some());
        self.node.is_at_fault() || has_one_database && self.node.has_alternatives()
    }

    /// Fails if the token's permissions have changed since `caller` was set. The connection is then closed,
    /// because it has pending commands that were accepted under the old permissions.
    pub(super) fn check_token_unchanged(&self) -> io::Result<()> {
        match (self.node.authenticate(&self.token), &self.caller) {
            (None, None) => return Ok(()),
            (Some(current), Some(earlier)) if current.continues(earlier) => return Ok(()),
            _ => {}
        }
        Err(io::Error::new(io::ErrorKind::PermissionDenied, "the client's token has changed"))
    }

    /// Returns whether the client has its permit, and neither its token nor the state of the node calls for
    /// ending its service.
    pub(super) fn is_undisturbed(&self) -> bool {
        !self.node.is_stopping()
            && !self.node.is_cut_off()
            && self.connection.is_admitted()
            && self.check_token_unchanged().is_ok()
    }

    /// Replaces the permissions. The selected number may then mean another database, or none.
    #[inline]
    pub(super) fn set_caller(&mut self, caller: Option<Caller>) {
        if caller != self.caller {
            self.numbering = caller.as_ref().map(Caller::numbering).unwrap_or_default();
            self.caller = caller;
            self.select(self.selected);
        }
    }

    /// Selects `number`, whether or not the token has it.
    pub(super) fn select(&mut self, number: u8) {
        let database = self.numbering.database(number);
        self.selected = number;
        self.lacks_database = database.is_none();
        self.database = database.or(self.numbering.database(0)).unwrap_or_default();
    }

    /// Checks that the token has the selected database.
    #[inline]
    pub(super) fn check_selected(&self) -> Result<(), CommandError> {
        if self.lacks_database { Err(self.missing_database(self.selected)) } else { Ok(()) }
    }

    #[cold]
    pub(super) fn missing_database(&self, number: u8) -> CommandError {
        let own = self.numbering.database(0).unwrap_or_default();
        missing_database(&self.node.view().database_label(own), number)
    }

    /// Wraps the arguments of one of this client's requests.
    pub(super) fn args<'a>(&self, arguments: &'a [Bytes]) -> Args<'a> {
        Args::new(arguments, self.database, self.tenant(), !self.node.options().no_scripts)
            .with_numbering(self.numbering)
            .with_clock(wall_clock_ms)
    }

    /// Returns the options of this client's commands.
    pub(super) fn options(&self) -> Options {
        Options::new(self.node.options().command_timeout)
    }

    /// Returns the groups that commands such as `SCAN` cover. A cluster client adds up the replies of all shards.
    pub(super) fn scope(&self) -> Scope {
        if self.port != Port::Cluster {
            return Scope::Cluster;
        }
        Scope::Groups(
            self.node.current_shards().own_shard().map(|shard| shard.groups.clone()).unwrap_or_default(),
        )
    }

    /// Returns the only database that the client's port has, or `None` if it has all.
    pub(super) fn port_database(&self) -> Option<u8> {
        (self.port == Port::Cluster).then_some(0)
    }

    /// Checks that the port allows `SELECT number`.
    pub(super) fn check_selectable(&self, number: u8) -> Result<(), CommandError> {
        if self.port_database().is_some_and(|only| only != number) {
            return Err(CommandError::new("ERR SELECT is not allowed in cluster mode"));
        }
        Ok(())
    }

    /// Writes an audit line that names this client and `what`.
    pub(super) fn audit(&self, what: impl std::fmt::Display) {
        crate::telemetry::audit::record(describe_client(&self.node, &self.connection), what);
    }

    pub(super) fn check_admin(&self) -> Result<(), CommandError> {
        self.caller()?.check_role(Role::Admin).map_err(|error| from_error(&error))
    }

    pub(super) fn tenant(&self) -> Tenant {
        self.caller.as_ref().map_or(Tenant::ADMIN, Caller::tenant)
    }

    /// Returns the authenticated caller, or a `NOAUTH` error if the client has not authenticated.
    pub(super) fn caller(&self) -> Result<&Caller, CommandError> {
        self.caller.as_ref().ok_or(NO_AUTH)
    }
}
