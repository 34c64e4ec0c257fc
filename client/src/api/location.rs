//! Failure domains.

use serde::{Deserialize, Serialize};

/// Where a node runs. Nodes with the same zone or the same host may fail together.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Location {
    /// The value of `--zone`, if the node has one.
    pub zone: Option<String>,
    /// The host of the address that the node advertises.
    pub host: String,
}

impl Location {
    /// Returns how many of `others` are in this zone, and how many are on this host. Lower is better for fault
    /// tolerance. A node without a zone shares one only with the nodes on its host.
    pub fn crowding<'a>(&self, others: impl IntoIterator<Item = &'a Location>) -> (usize, usize) {
        others.into_iter().fold((0, 0), |(in_zone, on_host), other| {
            let is_same_zone = self.zone == other.zone && (self.zone.is_some() || self == other);
            (in_zone + usize::from(is_same_zone), on_host + usize::from(self == other))
        })
    }
}
