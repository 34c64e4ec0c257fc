//! What the clients of a cluster are doing, and why it is slow. Durations are in microseconds, and times are Unix
//! milliseconds.

use super::JsonBytes;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::ops::AddAssign;

/// The sender of a request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Sender {
    /// The address of its connection (`ip:port`).
    pub address: String,
    /// What it has set with `CLIENT SETNAME`, or empty.
    pub name: String,
    /// `redis` or `http`.
    pub protocol: String,
    /// The name of its token, such as `shop/worker`, or empty if it has no token.
    #[serde(default)]
    pub token: String,
}

impl fmt::Display for Sender {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.token.is_empty() {
            write!(formatter, "{} at ", self.token)?;
        }
        match self.name.as_str() {
            "" => formatter.write_str(&self.address),
            name => write!(formatter, "{} ({name})", self.address),
        }
    }
}

/// Where the time of a request went.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Phases {
    /// What the other phases leave: waiting for other requests, for the network, or for an election.
    pub queue_us: u64,
    /// The request's own work.
    pub evaluation_us: u64,
    /// Waiting for the leader's disk.
    pub fsync_us: u64,
    /// Waiting for followers.
    pub replication_us: u64,
}

impl Phases {
    /// Returns the phases in the order of their fields.
    pub fn to_array(self) -> [u64; 4] {
        [self.queue_us, self.evaluation_us, self.fsync_us, self.replication_us]
    }
}

impl From<[u64; 4]> for Phases {
    fn from([queue_us, evaluation_us, fsync_us, replication_us]: [u64; 4]) -> Phases {
        Phases { queue_us, evaluation_us, fsync_us, replication_us }
    }
}

/// Why a request is in the slow log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    /// It has exceeded a limit.
    Limit,
    /// It has failed because its group could not serve it, or its client has given up waiting.
    Unavailable,
    /// See [`Phases::evaluation_us`].
    Evaluation,
    /// See [`Phases::fsync_us`].
    Fsync,
    /// See [`Phases::replication_us`].
    Replication,
    /// See [`Phases::queue_us`].
    Queue,
}

impl Cause {
    /// All causes, in declaration order.
    pub const ALL: [Cause; 6] =
        [Cause::Limit, Cause::Unavailable, Cause::Evaluation, Cause::Fsync, Cause::Replication, Cause::Queue];

    /// Returns the name that JSON and metrics use.
    pub fn as_str(self) -> &'static str {
        match self {
            Cause::Limit => "limit",
            Cause::Unavailable => "unavailable",
            Cause::Evaluation => "evaluation",
            Cause::Fsync => "fsync",
            Cause::Replication => "replication",
            Cause::Queue => "queue",
        }
    }
}

/// An entry of the slow log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlowRequest {
    /// Increases with each entry of a node.
    pub id: u64,
    /// The address of the node that received the request.
    pub node: String,
    /// When it completed.
    pub time: u64,
    /// The sum of the phases.
    pub duration_us: u64,
    /// Who sent it.
    pub client: Sender,
    /// A Redis command in lower case, or an HTTP route such as `http put`.
    pub command: String,
    /// The Redis database.
    pub db: u8,
    /// The start of the first key.
    pub key: Option<JsonBytes>,
    /// The command and its arguments, shortened and without passwords.
    pub arguments: Vec<JsonBytes>,
    /// The number of commands that were executed together. The rows and the phases are those of all of them.
    pub pipelined: u64,
    /// The number of rows that were visited.
    pub rows: u64,
    /// Where the time went.
    pub phases: Phases,
    /// What made it slow, or made it fail.
    pub cause: Cause,
    /// The error that it has failed with.
    pub error: Option<String>,
}

/// The response to `GET /slowlog`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlowLog {
    /// The slowest requests of each cause, slowest first.
    pub requests: Vec<SlowRequest>,
    /// The addresses of the nodes that did not reply.
    pub unreachable: Vec<String>,
}

/// An estimate of the requests of some kind, per second.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Load {
    /// Their number.
    pub requests: f64,
    /// The sum of their phases.
    pub phases: Phases,
}

impl AddAssign for Load {
    fn add_assign(&mut self, other: Load) {
        let own = self.phases.to_array();
        let added = other.phases.to_array();
        self.requests += other.requests;
        self.phases = std::array::from_fn(|phase| own[phase].saturating_add(added[phase])).into();
    }
}

/// What a [`Load`] is attributed to.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Subject {
    /// A command.
    Command {
        /// See [`SlowRequest::command`].
        command: String,
    },
    /// A key.
    Key {
        /// Its Redis database.
        db: u8,
        /// The start of its name.
        key: JsonBytes,
    },
    /// A connection.
    Client {
        /// Who is connected.
        client: Sender,
    },
    /// A database. It must follow [`Subject::Key`], whose JSON it would also match.
    Database {
        /// Its number.
        db: u8,
    },
}

/// A row of [`Top`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TopRow {
    /// A command, a key, a client or a database.
    #[serde(flatten)]
    pub subject: Subject,
    /// Its requests.
    #[serde(flatten)]
    pub load: Load,
}

/// The response to `GET /top`, which is estimated from a sample of the last ten seconds. Each list has the
/// rows with the most requests and those with the most evaluation time, in descending order of requests.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Top {
    /// All requests that the token may see.
    pub total: Load,
    /// The busiest databases.
    pub databases: Vec<TopRow>,
    /// The busiest commands.
    pub commands: Vec<TopRow>,
    /// The hottest keys.
    pub keys: Vec<TopRow>,
    /// The busiest connections.
    pub clients: Vec<TopRow>,
    /// A sentence for each slow client, hot key or slow disk.
    pub findings: Vec<String>,
    /// The addresses of the nodes that did not reply.
    pub unreachable: Vec<String>,
}
