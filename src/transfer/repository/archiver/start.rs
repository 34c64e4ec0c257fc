//! Begins and ends a continuous backup.

use super::hold::send;
use super::{Archiver, POLL_INTERVAL, RENEWAL_INTERVAL, Settings};
use crate::backoff::Backoff;
use crate::client::Client;
use crate::encoding::text::format_seconds;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::types::archive::{HoldAction, HoldCommand, LEASE_MS};
use crate::transfer::repository::catalog::{Catalog, read_owner};
use crate::transfer::repository::format::{self, FORMAT, MARKER_PATH, Marker, TimelineId};
use crate::transfer::repository::share::Share;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

/// Returns once `stop` is set and the last entries have been written.
///
/// # Errors
///
/// [`ErrorCode::Conflict`] if the repository is another cluster's, or another archiver is running. Later problems are reported
/// and waited out, unless the token is rejected or the cluster is replaced. [`ErrorCode::Interrupted`] if it has had to stop
/// before everything was archived.
pub fn archive(settings: Settings<'_>) -> Result<()> {
    let Settings { client, objects, .. } = settings;
    let id =
        getrandom::u64().map_err(|error| Error::new(ErrorCode::Io, format!("no random numbers: {error}")))?;
    let view = client.cluster()?;
    let first =
        view.slots.owner(0).ok_or_else(|| Error::new(ErrorCode::NoWorkers, "the cluster has no workers"))?;
    let archiver = Archiver {
        settings,
        id,
        cluster: view.cluster.clone(),
        leased: Mutex::new([first].into()),
        has_counted_gap: AtomicBool::new(false),
        streams: Mutex::default(),
        failure: Mutex::default(),
        reported: Mutex::default(),
        problems: Mutex::default(),
        upload_bytes: AtomicU64::new(0),
        needs_inspection: AtomicBool::new(true),
        share: Share::default(),
    };
    // Nothing is written by a second archiver, and nothing is held for one that cannot write.
    archiver.claim(|| take_lease(client, first, HoldCommand { archiver: id, action: HoldAction::Pause }))?;
    take_lease(client, first, HoldCommand { archiver: id, action: HoldAction::Renew })?;
    let catalog = Catalog::read(objects)?;
    catalog.problems.iter().for_each(|problem| (settings.report)(&format!("warning: {problem}")));
    (settings.report)(&format!(
        "archiving cluster {} to {}{}, and keeping {}",
        view.cluster,
        if catalog.timelines.is_empty() { "the new repository " } else { "" },
        objects.name,
        format_seconds(settings.keep.as_secs())
    ));
    archiver.run(&catalog);
    archiver.outcome()
}

/// Removes the holds of all groups, so that they no longer retain entries or report a backup.
pub fn end(client: &Client) -> Result<()> {
    let view = client.cluster()?;
    let mut groups = view.groups.iter().filter(|group| !group.members.is_empty());
    groups.try_for_each(|group| {
        take_lease(client, group.group, HoldCommand { archiver: 0, action: HoldAction::End })
    })
}

/// Executes `command`, after waiting for the lease of an archiver that has been killed.
fn take_lease(client: &Client, group: u32, command: HoldCommand) -> Result<()> {
    let backoff = Backoff::up_to(POLL_INTERVAL).within(Duration::from_millis(LEASE_MS) + RENEWAL_INTERVAL);
    backoff
        .retry(|error| error.code() == ErrorCode::Conflict, || send(client, group, command.clone()).map(drop))
}

impl Archiver<'_> {
    /// Fails if the repository is another cluster's. Marks it if it is nobody's, after `before_writing` has succeeded.
    pub(super) fn claim(&self, before_writing: impl FnOnce() -> Result<()>) -> Result<()> {
        let objects = self.settings.objects;
        let foreign = |owner: &str| {
            let detail = format!("{} is the repository of {owner}, not of {}", objects.name, self.cluster);
            Err(Error::new(ErrorCode::Conflict, detail)
                .hint("give each cluster a directory or a prefix of its own"))
        };
        match read_owner(objects) {
            Ok(owner) if owner == self.cluster => return Ok(()),
            Ok(owner) => return foreign(&format!("cluster {owner}")),
            Err(error) if error.code() == ErrorCode::Corrupt => {}
            Err(error) => return Err(error),
        }
        let own = format::cluster_tag(&self.cluster);
        let mut is_foreign = false;
        objects.list(|path, _| {
            is_foreign |= TimelineId::parse(path).is_some_and(|(id, ..)| id.cluster != own)
        })?;
        if is_foreign {
            return foreign("another cluster");
        }
        before_writing()?;
        objects.put(
            MARKER_PATH,
            format::seal(MARKER_PATH, &Marker { format: FORMAT, cluster: self.cluster.clone() }),
        )
    }
}
