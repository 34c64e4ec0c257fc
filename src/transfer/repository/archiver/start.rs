//! Begins and ends a continuous backup.

use super::hold::{find_hold, send};
use super::{Archiver, POLL_INTERVAL, RENEWAL_INTERVAL, RETRY_DELAY, Settings, session};
use crate::backoff::Backoff;
use crate::client::Client;
use crate::encoding::text::format_exact_seconds;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::ArchiveHold;
use crate::kv::types::archive::{HoldAction, HoldCommand, LEASE_MS};
use crate::system::random_u64;
use crate::transfer::repository::branches::{Inventory, write_marker};
use crate::transfer::repository::catalog::Catalog;
use crate::transfer::repository::objects::Objects;
use crate::transfer::repository::share::Share;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// Returns once `stop` is set and the last entries have been written.
///
/// # Errors
///
/// [`ErrorCode::Conflict`] if the repository is another cluster's, or another archiver is running. Later
/// problems are reported and waited out, unless the token is rejected or the cluster is replaced.
/// [`ErrorCode::Interrupted`] if it has had to stop before everything was archived.
pub fn archive(settings: Settings<'_>) -> Result<()> {
    let Settings { client, objects, .. } = settings;
    let mut view = client.cluster()?;
    if view.awaits_restore {
        (settings.report)("waiting until the cluster has been opened or restored");
    }
    while view.awaits_restore {
        if settings.stop.load(Ordering::Relaxed) {
            return Ok(());
        }
        std::thread::sleep(RETRY_DELAY);
        view = client.cluster().unwrap_or(view);
    }
    let first =
        view.slots.owner(0).ok_or_else(|| Error::new(ErrorCode::NoWorkers, "the cluster has no workers"))?;

    // Nothing is written by a second archiver, and nothing is held for one that cannot write.
    let id = random_u64()?;
    let mut hold = take_lease(client, first, HoldCommand { archiver: id, action: HoldAction::Pause })?;
    let last_session = hold.session;
    let inventory = Inventory::read(objects)?;
    if hold.session.is_none()
        && !inventory.sessions.is_empty()
        && let Ok(Some(other)) = find_hold(client)
    {
        hold = other;
    }
    let session = session::plan(&settings, &inventory, &view.cluster, &hold)?;
    let catalog = inventory.catalog(&session, objects)?;

    // Archivers on several machines may have got this far.
    take_lease_unless_overtaken(client, first, id, last_session)?;
    let marked = if inventory.marker_problem.is_some() { write_marker(objects) } else { Ok(()) };
    let written = marked.and_then(|()| session.write(objects));
    // Writing to a slow repository may have outlasted the lease.
    take_lease_unless_overtaken(client, first, id, last_session)?;
    if let Err(error) = written {
        let action = if last_session.is_some() { HoldAction::Pause } else { HoldAction::End };
        let _ = send(client, first, HoldCommand { archiver: id, action });
        return Err(error);
    }
    let action =
        HoldAction::Report { repository: objects.absolute_name(), session: session.id, problem: None };
    take_lease(client, first, HoldCommand { archiver: id, action })?;
    let ancestors =
        inventory.lineage(&session).skip(1).filter(|earlier| !earlier.is_lost()).cloned().collect();
    // After a full repository has been told to keep less, the backlog could take the room of the base that
    // lets chains expire.
    let parent = session.parent.and_then(|parent| inventory.sessions.get(&parent));
    let is_shortened = parent.is_some_and(|parent| parent.waived_until < session.waived_until);
    let skips_backlog =
        is_shortened && hold.problem.is_some() && Share::has_room_only_for_base(objects, client);
    drop(inventory);

    let archiver = Archiver {
        settings,
        id,
        session,
        ancestors,
        leased: Mutex::new([first].into()),
        has_counted_gap: AtomicBool::new(false),
        streams: Mutex::default(),
        failure: Mutex::default(),
        reported: Mutex::default(),
        problems: Mutex::default(),
        upload_bytes: AtomicU64::new(0),
        needs_inspection: AtomicBool::new(true),
        share: Share::default(),
        skips_backlog,
    };
    catalog.problems.iter().for_each(|problem| (settings.report)(&format!("warning: {problem}")));
    (settings.report)(&format!(
        "archiving cluster {} to {}{} as branch {:08x}, and keeping {}",
        view.cluster,
        if archiver.session.parent.is_none() { "the new repository " } else { "" },
        objects.name,
        catalog.branch,
        format_exact_seconds(archiver.keep().as_secs())
    ));
    archiver.run(&catalog);
    archiver.outcome()
}

/// Removes the holds of all groups, so that they no longer retain entries or report a backup.
pub fn end(client: &Client) -> Result<()> {
    let view = client.cluster()?;
    let mut groups = view.groups.iter().filter(|group| !group.members.is_empty());
    groups.try_for_each(|group| {
        take_lease(client, group.group, HoldCommand { archiver: 0, action: HoldAction::End }).map(drop)
    })
}

/// Tells a cluster that it has been restored from `catalog`, so that its archiver may continue in that
/// repository. Until one runs, the cluster reports that it has no backup.
pub fn hand_over(objects: &Objects, catalog: &Catalog, client: &Client) -> Result<()> {
    let action = HoldAction::Inherit { repository: objects.absolute_name(), session: catalog.branch };
    for group in client.cluster()?.groups.iter().filter(|group| !group.members.is_empty()) {
        match take_lease(client, group.group, HoldCommand { archiver: 0, action: action.clone() }) {
            Ok(_) => {}
            // It is being archived elsewhere.
            Err(error) if error.code() == ErrorCode::Conflict => break,
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Takes the lease for the archiver `id`. Fails if the group's session is no longer `last_session`: another
/// archiver has run since the inventory was read, and a session planned from that inventory would leave out
/// what it has archived.
fn take_lease_unless_overtaken(
    client: &Client,
    group: u32,
    id: u64,
    last_session: Option<u32>,
) -> Result<()> {
    let hold = take_lease(client, group, HoldCommand { archiver: id, action: HoldAction::Renew })?;
    if hold.session == last_session {
        return Ok(());
    }
    send(client, group, HoldCommand { archiver: id, action: HoldAction::Pause })?;
    Err(Error::new(ErrorCode::Conflict, "another archiver has just run for this cluster").hint("try again"))
}

/// Executes `command`, after waiting for the lease of an archiver that has been killed.
fn take_lease(client: &Client, group: u32, command: HoldCommand) -> Result<ArchiveHold> {
    let backoff = Backoff::up_to(POLL_INTERVAL).within(Duration::from_millis(LEASE_MS) + RENEWAL_INTERVAL);
    let hold = backoff
        .retry(|error| error.code() == ErrorCode::Conflict, || send(client, group, command.clone()))?;
    Ok(hold.unwrap_or_default())
}
