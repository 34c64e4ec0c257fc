//! Finds out who a client is. A token is either in the node's file or, if it is a database's, in the topology.

use super::Node;
use super::shared::database_tokens::TokenInUse;
use crate::access::Caller;
use crate::api::{NodeState, is_database_token};
use crate::error::{Error, ErrorCode, Result};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// What a connection has authenticated with. The default stands for no token.
#[derive(Default)]
pub struct Login {
    pub token: Vec<u8>,
    /// The name that the token had at the time, such as `shop/worker`.
    pub name: Option<Arc<str>>,
    _in_use: Option<TokenInUse>,
}

impl Node {
    /// Returns whether a credential that the cluster does not know is refused. Without any token, it is
    /// ignored, so that a client may keep the password of its Redis. With tokens, it may be a mistyped one,
    /// whose writes would go astray.
    pub fn checks_credentials(&self) -> bool {
        self.options().tokens.is_some() || !self.shared.database_tokens.is_empty()
    }

    /// Returns the current permissions of `token`, or `None` if it is unknown. A node without a token file treats a
    /// caller without a token as an administrator.
    pub fn authenticate(&self, token: &[u8]) -> Option<Caller> {
        if is_database_token(token) {
            return self.shared.database_tokens.authenticate(token);
        }
        match &self.options().tokens {
            Some(tokens) => tokens.get().authenticate(token),
            None => (token.is_empty() || !self.checks_credentials()).then(Caller::admin),
        }
    }

    /// Like [`Node::authenticate`], for a client that has just presented `token`.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Starting`] or [`ErrorCode::NotReady`] if the node cannot tell. Clients do not retry after
    /// a wrong password.
    pub fn log_in(&self, token: &[u8]) -> Result<Option<(Caller, Login)>> {
        let login = |name, _in_use| Login { token: token.to_vec(), name: Some(name), _in_use };
        if is_database_token(token) {
            if self.view().cluster.is_empty() {
                return Err(self.public_starting_error(ErrorCode::Starting));
            }
            // A node that is cut off by its disk may also have stopped following the tokens.
            if self.is_cut_off() && self.store_state() != NodeState::Open {
                return Err(Error::new(ErrorCode::NotReady, "this node cannot serve requests")
                    .hint("use another node"));
            }
            let found = self.shared.database_tokens.log_in(token);
            if found.is_none() {
                // The restore may bring the token back.
                self.check_opened()?;
                // The token may be newer than the topology on the disk, and the start includes an attempt to
                // get a newer one.
                let is_starting = !self.has_started.load(Ordering::Relaxed);
                if is_starting && self.as_worker().is_some_and(|worker| !worker.has_heard_from_masters()) {
                    return Err(self.public_starting_error(ErrorCode::Starting));
                }
            }
            return Ok(found.map(|(caller, name, in_use)| (caller, login(name, Some(in_use)))));
        }
        Ok(match &self.options().tokens {
            Some(tokens) => {
                tokens.get().find(token).cloned().map(|(caller, name)| (caller, login(name, None)))
            }
            None => (!self.checks_credentials())
                .then(|| (Caller::admin(), Login { token: token.to_vec(), ..Login::default() })),
        })
    }
}
