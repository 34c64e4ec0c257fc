//! Imports from Redis and Valkey: from their files, and from a running server as one of its replicas.
//!
//! Both are a snapshot in the RDB format, which commands may follow. A snapshot alone is [loaded](super::rdb) like a
//! backup. Commands are [applied](applier) under a [lock](super::lock), because their effect depends on the
//! exact state.
//!
//! The source is not trusted: whatever it sends takes bounded memory, and at most half of the free space in `$TMPDIR`.

pub mod applier;
mod certificates;
mod compare;
mod conditions;
pub mod connection;
pub mod cut_over;
pub mod files;
pub mod follow;
pub mod replication;
pub mod source;
mod spool;
pub mod survey;

use super::destination::Contents;
use super::overlap::{Consent, Overlap, OverlapFinder};
use super::rdb::{Imported, Selection};
use crate::access::Databases;
use crate::client::Client;
use crate::error::Result;
use crate::kv::types::function::Edit;
use indicatif::ProgressBar;

/// Makes a cluster ready for an import. That may take a question to the operator.
pub trait Prepare {
    /// Returns whether it is worth finding out what an import into `databases` would replace.
    fn must_look(&self, client: &Client, databases: Databases) -> Result<bool>;
    /// Is called once, before anything is changed. Fails unless the operator agrees to what `contents` would do.
    fn admit(&self, client: &Client, contents: &Contents, overlap: &Overlap) -> Result<Consent>;
    /// Is called before `contents` are written.
    fn arrange(&self, client: &Client, contents: &Contents) -> Result<()>;
    /// Calls `lock` while `databases` are in one group, as far as that can be arranged.
    fn gather(
        &self,
        client: &Client,
        databases: Databases,
        lock: &mut dyn FnMut() -> Result<()>,
    ) -> Result<()>;
}

/// What to import, and how to report on it.
#[derive(Clone, Copy)]
pub struct Import<'a> {
    pub selection: Selection<'a>,
    /// Names the source in messages and in the audit log. It must hold no secret.
    pub source: &'a str,
    /// Whether the source is known to be a node of a Redis Cluster.
    pub is_shard: bool,
    pub prepare: &'a dyn Prepare,
    /// Creates a progress bar from a label and a number of bytes.
    pub progress: fn(&str, u64) -> ProgressBar,
    /// Prints a line.
    pub report: fn(&str),
    /// Shows what is happening right now, or nothing.
    pub show: fn(Option<&str>),
}

impl Import<'_> {
    fn contents(&self, checked: &Imported) -> Contents {
        let is_whole = !self.is_shard && !checked.is_shard && checked.sizes.contains_key(&0);
        Contents { sizes: checked.sizes.clone(), is_whole }
    }

    /// Notes an edit that an import under a lock would make.
    fn preview_edit(&self, finder: &mut OverlapFinder<'_>, edit: &Edit) -> Result<()> {
        finder.add_edit(self.selection.library_owner(finder.client)?, edit, Some(self.id()))
    }

    /// Admits an import under a lock. That refuses databases with keys, so only libraries can be lost: those
    /// that `finder` has found, and those of an earlier import.
    fn admit_locked(&self, mut finder: OverlapFinder<'_>, contents: &Contents) -> Result<()> {
        let client = finder.client;
        self.preview_edit(&mut finder, &Edit::Flush)?;
        self.prepare.admit(client, contents, &finder.finish()?).map(drop)
    }

    /// Returns a number that is the same whenever the same data is imported from the same source.
    fn id(&self) -> u32 {
        crc32fast::hash(self.purpose().as_bytes())
    }

    fn lock_purpose(&self) -> String {
        format!("an import from {}", self.source)
    }

    /// Describes the import for the audit log.
    fn purpose(&self) -> String {
        let Selection { database, into, pattern, .. } = self.selection;
        let mut purpose = format!("import from {}", self.source);
        purpose.extend(database.map(|database| format!(" --db {database}")));
        purpose.extend(into.map(|database| format!(" --into-db {database}")));
        purpose.extend(pattern.map(|pattern| format!(" --match {}", crate::encoding::text::escape(pattern))));
        purpose
    }
}
