//! Answers `SYNC` with an RDB file.
//!
//! Its length is not known in advance, so it is framed as in Redis's diskless replication: `$EOF:`, a random mark, the
//! file, and the mark again. After a failure the connection is closed without the second mark.

use super::Client;
use crate::clock::timeout;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::CommandError;
use crate::router::DOWNLOAD_TIMEOUT_MS;
use crate::server::resp::commands::NO_REPLICAS;
use crate::server::resp::errors::from_error;
use crate::server::resp::export::Export;
use crate::server::resp::session::SyncOptions;
use crate::system::random_u64;
use std::io;
use std::time::Duration;

/// How long a client may take to accept one piece of the file.
const PIECE_TIMEOUT: Duration = Duration::from_millis(DOWNLOAD_TIMEOUT_MS as u64);

impl Client {
    /// Sends the file, after which the connection is closed. Fails only if nothing has been sent.
    pub(super) async fn sync(&mut self) -> Result<(), CommandError> {
        let SyncOptions { accepts_mark: true, only_file: true, only_functions } = self.session.sync else {
            return Err(NO_REPLICAS);
        };
        let failed = |error| from_error(&error);
        let mark = random_mark().map_err(failed)?;
        let mut export =
            Export::start(&self.session.node, self.session.caller()?, only_functions).map_err(failed)?;
        self.session.audit("download an RDB file");
        let first = self.next_piece(&mut export).await.map_err(failed)?;
        self.session.closing = true;
        if let Err(error) = self.send_file(export, first, &mark).await {
            log::warn!("cannot complete the RDB file for {}: {error}", self.session.connection.address);
        }
        Ok(())
    }

    async fn send_file(
        &mut self,
        mut export: Export,
        mut piece: Option<Vec<u8>>,
        mark: &str,
    ) -> io::Result<()> {
        self.transport.expect_slow_reader()?;
        self.send_piece(format!("$EOF:{mark}\r\n").as_bytes()).await?;
        while let Some(bytes) = piece {
            self.send_piece(&bytes).await?;
            piece = self.next_piece(&mut export).await.map_err(io::Error::other)?;
        }
        self.send_piece(mark.as_bytes()).await
    }

    async fn next_piece(&mut self, export: &mut Export) -> Result<Option<Vec<u8>>> {
        tokio::select! {
            piece = export.next() => piece,
            () = self.transport.disconnected() => Err(Error::new(ErrorCode::Io, "the connection is closing")),
        }
    }

    async fn send_piece(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.session.check_token_unchanged()?;
        timeout(PIECE_TIMEOUT, self.transport.send_raw(bytes)).await?
    }
}

/// Returns 40 characters that no value can be expected to contain.
fn random_mark() -> Result<String> {
    Ok(format!("{:020}{:020}", random_u64()?, random_u64()?))
}
