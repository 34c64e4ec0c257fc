//! Decides which branch an archiver continues, and how long it keeps its history.

use super::Settings;
use crate::api::SlotSet;
use crate::clock::wall_clock_ms;
use crate::encoding::text::{format_exact_seconds, format_time};
use crate::error::{Error, ErrorCode, Result};
use crate::kv::ArchiveHold;
use crate::system::random_u64;
use crate::transfer::repository::branches::{ArchiverSession, Inventory};

const DAY_MS: u64 = 24 * 3600 * 1000;
/// The retention of a new repository, and that of one whose record of it has been lost.
const DEFAULT_KEEP_MS: u64 = 7 * DAY_MS;
const UNKNOWN_KEEP_MS: u64 = 3650 * DAY_MS;

/// Returns the next session of `cluster`, which remembers `hold`. Nothing is written.
pub(super) fn plan(
    settings: &Settings<'_>,
    inventory: &Inventory,
    cluster: &str,
    hold: &ArchiveHold,
) -> Result<ArchiverSession> {
    let Settings { objects, .. } = *settings;
    let keep_ms = settings.keep.map(|keep| u64::try_from(keep.as_millis()).unwrap_or(u64::MAX));
    let mut session = ArchiverSession {
        id: random_u64()? as u32,
        number: 1,
        cluster: cluster.to_owned(),
        time: wall_clock_ms(),
        keep_ms: keep_ms.unwrap_or(DEFAULT_KEEP_MS),
        ..ArchiverSession::default()
    };
    // If an archiver on another machine had a directory of its own, each would hold only a part of the history.
    if let (Some(last), Some(repository)) = (hold.session, &hold.repository)
        && !hold.is_restored
        && !inventory.sessions.contains_key(&last)
        && inventory.newest().is_none_or(|newest| newest.cluster == cluster)
    {
        (settings.report)(&format!(
            "this cluster was last archived to {repository}, but {} on this machine lacks that history",
            objects.name
        ));
        (settings.confirm)("a change of the repository", "Continue here, with a gap?")?;
    }
    let Some(newest) = inventory.newest() else { return Ok(session) };
    let parent = find_parent(inventory, cluster, hold).ok_or_else(|| {
        let detail =
            format!("{} is the repository of cluster {}, not of {cluster}", objects.name, newest.cluster);
        Error::new(ErrorCode::Conflict, detail).hint(
            "give this cluster a directory or a prefix of its own, or restore it from this repository first",
        )
    })?;
    let catalog = inventory.catalog(parent, objects)?;
    session.number = newest.number.saturating_add(1);
    session.parent = Some(parent.id);
    session.is_restored = hold.is_restored && hold.session == session.parent;
    session.start = inventory.end(parent, catalog.last_moment());
    session.waived_until = parent.waived_until;

    // A cluster that was rolled back may not remember that the retention has been raised.
    let recorded = if parent.is_lost() { UNKNOWN_KEEP_MS } else { parent.keep_ms.max(newest.keep_ms) };
    session.keep_ms = keep_ms.unwrap_or(recorded);
    let is_shorter = session.keep_ms < parent.keep_ms || parent.is_lost();
    let cutoff = session.time.max(session.start.moment).saturating_sub(session.keep_ms);
    if is_shorter
        && !session.is_restored
        && let Some(oldest) = catalog.periods(&SlotSet::all()).first()
        && *oldest.start() < cutoff
    {
        (settings.report)(&format!(
            "{} keeps {}; --keep {} deletes the moments from {} to {} for good",
            objects.name,
            format_exact_seconds(recorded / 1000),
            format_exact_seconds(session.keep_ms / 1000),
            format_time(*oldest.start()),
            format_time(cutoff)
        ));
        (settings.confirm)("a shorter --keep", "Delete them?")?;
        session.waived_until = cutoff;
    }
    Ok(session)
}

fn find_parent<'a>(
    inventory: &'a Inventory,
    cluster: &str,
    hold: &ArchiveHold,
) -> Option<&'a ArchiverSession> {
    // A copy that was started with --from-cluster remembers the session of its original.
    if let Some(last) = hold.session.and_then(|id| inventory.sessions.get(&id))
        && (last.cluster == cluster || last.is_lost() || hold.is_restored)
    {
        return Some(last);
    }
    inventory
        .sessions
        .values()
        .filter(|session| session.cluster == cluster)
        .max_by_key(|session| session.number)
}
