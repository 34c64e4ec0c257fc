//! Authorization: who sent a request, and what they may do.
//!
//! A protocol adapter authenticates a token and obtains a [`Caller`], which travels with the request to the
//! group's leader. The leader checks the caller's permissions on every key access.

use crate::api::slots::split_database;
use crate::codec::Blob;
use crate::error::{Error, ErrorCode, Result};
use serde::{Deserialize, Serialize};

/// The role of a token. Each role includes the permissions of the previous ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Role {
    /// May read keys and the cluster status.
    Read,
    /// May also modify keys.
    Write,
    /// May also change the cluster and act as a node.
    Admin,
}

impl Role {
    /// Returns the name of the role as it appears in a token file.
    pub fn as_str(self) -> &'static str {
        match self {
            Role::Read => "read",
            Role::Write => "write",
            Role::Admin => "admin",
        }
    }
}

/// The permissions of an authenticated client.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Caller {
    /// The role of the token.
    pub role: Role,
    prefix: Blob,
    tenant: Tenant,
}

impl Caller {
    /// Returns an unrestricted caller, which represents an admin token, another node, or any client of a cluster
    /// that does not use tokens.
    pub const fn admin() -> Caller {
        Caller { role: Role::Admin, prefix: Blob(bytes::Bytes::new()), tenant: Tenant::ADMIN }
    }

    /// Creates a caller that may access only the keys that start with `prefix`, in any database.
    pub fn new(role: Role, prefix: Blob) -> Caller {
        Caller { role, tenant: Tenant::of(role, &prefix), prefix }
    }

    /// Returns the key prefix that the caller is restricted to, which is empty if there is no restriction.
    pub fn prefix(&self) -> &[u8] {
        &self.prefix
    }

    /// Returns whether the caller is limited to a prefix. Such a caller is not trusted, and gets strict budgets.
    pub fn is_restricted(&self) -> bool {
        !self.prefix.is_empty()
    }

    pub fn tenant(&self) -> Tenant {
        self.tenant
    }

    /// Checks that the caller has at least the `required` role.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorCode::Forbidden`] if the caller has a lower role.
    pub fn check_role(&self, required: Role) -> Result<()> {
        if self.role >= required {
            return Ok(());
        }
        let detail = format!(
            "this request requires the {} role, but the token has the {} role",
            required.as_str(),
            self.role.as_str()
        );
        Err(Error::new(ErrorCode::Forbidden, detail).hint("use another token"))
    }

    /// Checks that a stored key, with or without its database prefix, starts with the caller's prefix. The
    /// empty key stands for all keys.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorCode::Forbidden`] if the key does not start with the caller's prefix.
    pub fn check_key(&self, key: &[u8]) -> Result<()> {
        if key.starts_with(&self.prefix) || split_database(key).1.starts_with(&self.prefix) {
            return Ok(());
        }
        let detail = format!("the token is restricted to keys that start with {}", printable(&self.prefix));
        Err(Error::new(ErrorCode::Forbidden, detail).hint("use another token"))
    }

    /// Narrows the prefix of a listing to the keys that the caller may read.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorCode::Forbidden`] if the caller may not read any key that starts with `prefix`.
    pub fn narrow<'a>(&'a self, prefix: &'a [u8]) -> Result<&'a [u8]> {
        if self.prefix.starts_with(prefix) {
            Ok(&self.prefix)
        } else {
            self.check_key(prefix).map(|()| prefix)
        }
    }
}

/// The unit of isolation between tokens: all tokens with the same role and prefix form one tenant.
///
/// Each tenant has its own request IDs, uploads, scripts and cursors, and its own [share](crate::limits) of a node's
/// resources. The token file bounds the number of tenants. A tenant's ID is the same on every node and is persisted on
/// disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Tenant(pub u64);

impl Tenant {
    /// Admin tokens, other nodes, and every client of a cluster without tokens.
    pub const ADMIN: Tenant = Tenant(0);
    /// Write tokens without a prefix.
    pub const WRITERS: Tenant = Tenant(1);
    /// Read tokens without a prefix.
    pub const READERS: Tenant = Tenant(2);
    /// Owns the uploads that a node starts to store a large request body. They have no quota: each one already
    /// requires an open request and more than one chunk of data, and they must not be blocked by a flood of named
    /// uploads, which are cheap to create.
    pub const STREAMED: Tenant = Tenant(3);

    fn of(role: Role, prefix: &[u8]) -> Tenant {
        match role {
            Role::Admin => Tenant::ADMIN,
            Role::Write if prefix.is_empty() => Tenant::WRITERS,
            Role::Read if prefix.is_empty() => Tenant::READERS,
            role => {
                let (mut hasher, mut hash) = (blake3::Hasher::new(), [0; 8]);
                hasher.update(&[u8::from(role == Role::Write)]).update(prefix);
                hasher.finalize_xof().fill(&mut hash);
                // The top bit avoids collisions with the predefined tenants.
                Tenant(u64::from_be_bytes(hash) | 1 << 63)
            }
        }
    }

    /// Returns the maximum number of sessions (request IDs) that one group remembers for this tenant.
    pub fn max_sessions(self) -> u64 {
        match self {
            Tenant::ADMIN | Tenant::WRITERS => 1 << 20,
            _ => 1 << 16,
        }
    }

    /// Returns the maximum number of unfinished uploads that this tenant may have in one group.
    pub fn max_uploads(self) -> u64 {
        match self {
            Tenant::STREAMED => u64::MAX,
            Tenant::ADMIN | Tenant::WRITERS => 4096,
            _ => 1024,
        }
    }
}

/// Formats untrusted bytes for use in a message, truncating them to 200 characters and escaping control characters.
pub fn printable(bytes: &[u8]) -> String {
    const MAX_CHARS: usize = 200;
    let mut text = String::new();
    for character in String::from_utf8_lossy(&bytes[..bytes.len().min(4 * MAX_CHARS)]).chars().take(MAX_CHARS)
    {
        if character.is_control() {
            text.extend(character.escape_default());
        } else {
            text.push(character);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_applies_in_every_database() {
        let caller = Caller::new(Role::Write, "app/".into());
        assert!(caller.check_key(b"app/a").is_ok() && caller.check_key(b"\xff\xdb\x03app/a").is_ok());
        assert!(caller.check_key(b"b").is_err() && caller.check_key(b"").is_err());
        assert_eq!(caller.narrow(b"ap").unwrap(), b"app/");
        assert_eq!(caller.narrow(b"app/x").unwrap(), b"app/x");
        assert!(caller.narrow(b"b").is_err() && caller.check_role(Role::Admin).is_err());
        assert_ne!(caller.tenant(), Caller::new(Role::Read, "app/".into()).tenant());
    }
}
