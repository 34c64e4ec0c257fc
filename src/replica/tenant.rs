//! Tenants: the unit of isolation between tokens.
//!
//! All tokens with the same role and prefix form one tenant. Each tenant has its own namespace and its own quota for request ids
//! and uploads, so it can neither collide with another tenant nor exhaust a table that the other needs. There is deliberately no
//! limit that tenants share: their number is bounded by the token file.

use super::command::UploadName;

/// Identifies a tenant. The number is the same on every node, and is stored in the rows that the tenant is charged for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct Tenant(pub u64);

impl Tenant {
    /// Admin tokens, other nodes, and every client of a cluster without tokens.
    pub const ADMIN: Tenant = Tenant(0);
    /// Write tokens without a prefix.
    pub const WRITERS: Tenant = Tenant(1);
    /// Read tokens without a prefix.
    pub const READERS: Tenant = Tenant(2);
    /// Owns the uploads that a node starts to store a large request body. They have no quota: each needs an open request and more
    /// than one chunk of data, so a cheap flood of client-named uploads must not block them.
    pub const STREAMED: Tenant = Tenant(3);

    /// The tenant of the read or write tokens for `prefix`.
    pub fn of_tokens(writes: bool, prefix: &[u8]) -> Tenant {
        let unprefixed = if writes { Tenant::WRITERS } else { Tenant::READERS };
        if prefix.is_empty() {
            return unprefixed;
        }
        let mut hash = [0; 8];
        blake3::Hasher::new().update(&[u8::from(writes)]).update(prefix).finalize_xof().fill(&mut hash);
        // The top bit keeps it apart from the constants above.
        Tenant(u64::from_be_bytes(hash) | 1 << 63)
    }

    /// Maximum number of sessions (request ids) that one group remembers for this tenant.
    pub fn max_sessions(self) -> u64 {
        match self {
            Tenant::ADMIN | Tenant::WRITERS => 1 << 20,
            _ => 1 << 16,
        }
    }

    /// Maximum number of unfinished uploads that this tenant may have in one group.
    pub fn max_uploads(self) -> u64 {
        match self {
            Tenant::STREAMED => u64::MAX,
            Tenant::ADMIN | Tenant::WRITERS => 4096,
            _ => 1024,
        }
    }

    /// Puts a client's request id into this tenant's namespace. Clients cannot forge the result, because their ids contain no space.
    pub fn scope_request_id(self, id: &str) -> String {
        if self == Tenant::ADMIN { id.to_owned() } else { format!("{:x} {id}", self.0) }
    }

    /// The inverse of [`Tenant::scope_request_id`].
    pub fn split_request_id(scoped: &str) -> (Tenant, &str) {
        let split = scoped.split_once(' ');
        let split = split.and_then(|(tenant, id)| Some((Tenant(u64::from_str_radix(tenant, 16).ok()?), id)));
        split.unwrap_or((Tenant::ADMIN, scoped))
    }

    /// Puts an upload into this tenant's namespace: the tenant replaces the first eight bytes of the name.
    pub fn scope_upload(self, mut name: UploadName) -> UploadName {
        name[..8].copy_from_slice(&self.0.to_be_bytes());
        name
    }

    /// The tenant that owns the upload `name`.
    pub fn of_upload(name: &UploadName) -> Tenant {
        Tenant((u128::from_be_bytes(*name) >> 64) as u64)
    }
}
