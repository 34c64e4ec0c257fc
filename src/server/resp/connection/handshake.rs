//! Finds the role that a node has for a client that writes only to a master. See `node/affinity.rs`.

use super::Client;
use crate::clock;
use crate::server::resp::Port;
use crate::server::resp::session::Replication;
use bytes::Bytes;
use std::time::Duration;

/// The last request of the handshake, up to the client's ID. The client sends it without waiting for any reply.
const ECHO: &[u8] = b"*2\r\n$4\r\nECHO\r\n$16\r\n";
const MAX_LOOKAHEAD_BYTES: usize = 1024;
const LOOKAHEAD_TIMEOUT: Duration = Duration::from_secs(1);

impl Client {
    /// Runs before `CONFIG`, and acts on the first question whether replicas are read-only.
    /// Nothing changes for a client without an ID.
    pub(super) async fn choose_role(&mut self, arguments: &[Bytes]) {
        let is_question =
            matches!(arguments, [_, _, name] if name == "replica-read-only" || name == "slave-read-only");
        if !is_question
            || self.session.replication != Replication::Initial
            || self.session.port == Port::Cluster
        {
            return;
        }
        self.session.replication = Replication::ByPort;
        let Ok(Some(id)) = clock::timeout(LOOKAHEAD_TIMEOUT, self.peek_id()).await else { return };
        let Some(affinity) =
            self.session.node.choose_master((self.session.tenant(), id), &self.listing).await
        else {
            self.session.closing = true;
            return;
        };
        self.session.replication =
            affinity.master.clone().map_or(Replication::Master, Replication::ReplicaOf);
        self.affinity = Some(Box::new(affinity));
    }

    async fn peek_id(&mut self) -> Option<[u8; 16]> {
        loop {
            let input = &self.transport.parser.buffer;
            let mut windows = input.windows(ECHO.len() + 16).take(MAX_LOOKAHEAD_BYTES);
            let id = windows.find_map(|window| window.strip_prefix(ECHO)?.try_into().ok());
            if id.is_some() || input.len() >= MAX_LOOKAHEAD_BYTES {
                return id;
            }
            self.transport.transfer(MAX_LOOKAHEAD_BYTES as u64).await.ok()?;
        }
    }
}
