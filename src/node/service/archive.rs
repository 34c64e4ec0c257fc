//! Serves the archiver of a continuous backup.

use crate::access::Caller;
use crate::encoding::codec::{self, Blob};
use crate::error::{Error, ErrorCode, Result};
use crate::kv::history::replay::{ArchiveRequest, LogPage};
use crate::kv::{KeyspaceCommand, Reply, Transaction};
use crate::limits::{blocking, pools};
use crate::node::Node;
use crate::replica::Leader;
use crate::router::{DEFAULT_TIMEOUT, Options};
use std::time::Duration;

/// The approximate size of a [`LogPage`].
const PAGE_BYTES: u64 = 4 << 20;

/// Executes an encoded [`ArchiveRequest`] of an administrator.
pub(super) async fn serve(node: &Node, request: Blob) -> Result<Blob> {
    let malformed = |_| Error::new(ErrorCode::BadRequest, "the request of the archiver is malformed");
    match codec::decode(&request.0).map_err(malformed)? {
        ArchiveRequest::Hold { group, command } => {
            let transaction = Transaction::single(KeyspaceCommand::Hold(Box::new(command)));
            let options = Options::new(DEFAULT_TIMEOUT);
            match node.router.execute_on(&Caller::admin(), group, transaction, options).await?.0.into_reply()
            {
                Reply::Bytes(reply) => Ok(reply),
                reply => Err(reply.unexpected()),
            }
        }
        ArchiveRequest::ReadLog { group, from } => read_log(node, group, from).await,
        ArchiveRequest::ReadRows { backup, after } => {
            let replica = node.replica()?;
            offload(move || replica.snapshot_chunk(backup, &after)).await
        }
    }
}

async fn read_log(node: &Node, group: u32, from: u64) -> Result<Blob> {
    let replica = node.replica()?;
    if node.group() != Some(group) {
        return Err(Error::new(ErrorCode::Moved, format!("this node is not a member of group {group}")));
    }
    let is_leader = replica.leader() == Leader::Local;
    let (snapshot, entries) = replica.read_log(from, PAGE_BYTES, Duration::ZERO).await?;
    offload(move || {
        let entries = entries.and_then(|entries| entries.finish().ok());
        let entries = entries.map(|entries| entries.into_iter().map(|(_, payload)| Blob(payload)).collect());
        let page =
            LogPage { entries, incarnation: snapshot.published.control.migrations.incarnation(), is_leader };
        codec::encode(&page)
            .map_err(|error| Error::new(ErrorCode::Internal, "cannot encode entries").cause(error))
    })
    .await
}

async fn offload(read: impl FnOnce() -> Result<Vec<u8>> + Send + 'static) -> Result<Blob> {
    let permit = pools::LOG_READS.acquire(Caller::admin().tenant(), 1).await;
    blocking(move || {
        let _permit = permit;
        read().map(Blob::from)
    })
    .await
}
