//! The ports on which a node serves Redis clients. The port decides which topology a client sees.

use crate::api::MemberView;
use crate::node::{NodeOptions, address};

/// The port through which a client has connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::server) enum Port {
    /// Every healthy node is a standalone master.
    Main,
    /// The leader of a group is a master, and the other voters are its replicas.
    SentinelData,
    /// Each group is a shard of a Redis Cluster.
    Cluster,
}

impl Port {
    /// Returns the mode that `INFO` and `HELLO` report.
    pub(super) fn mode(self) -> &'static str {
        match self {
            Port::Main | Port::SentinelData => "standalone",
            Port::Cluster => "cluster",
        }
    }

    /// Returns the number that `options` give to this port, or `None` if it is disabled.
    pub(in crate::server) fn number(self, options: &NodeOptions) -> Option<u16> {
        match self {
            Port::Main => Some(options.port),
            Port::SentinelData => options.sentinel.as_ref().map(|sentinel| sentinel.data_port),
            Port::Cluster => options.cluster_port,
        }
    }

    /// Returns the address (`host:port`) of this port on `member`, or `None` if it is disabled there. The host is the
    /// advertised one, so the member's certificate is valid for it.
    pub(super) fn address_of(self, member: &MemberView) -> Option<String> {
        let number = match self {
            Port::Main => return Some(member.address.clone()),
            Port::SentinelData => member.sentinel_data_port?,
            Port::Cluster => member.cluster_port?,
        };
        Some(address::join(address::host_of(&member.address), number))
    }

    /// Returns the address at which the clients of this port find `member` as their master. If the port is
    /// disabled there, that is the main port, on which every node is a master.
    pub(super) fn master_address(self, member: &MemberView) -> String {
        self.address_of(member).unwrap_or_else(|| member.address.clone())
    }
}
