//! Keeps backups and temporary files from filling a volume on which a worker may keep its data.

use crate::client::Client;
use crate::system::volume_id;
use std::fs::Metadata;

/// The space that is left to a worker on the same volume, in addition to the worker's reserve.
pub(super) const FREE_MARGIN: u64 = 64 << 20;

/// Returns the largest `--reserve`, in bytes, of the workers on the volume of `file`. It is 0 if there are
/// none. Returns `None` if no master can tell.
pub(super) fn reserve_of_workers(client: &Client, file: &Metadata) -> Option<u64> {
    let volume = Some(volume_id(file));
    let statuses = client.master_statuses(&client.cached_view().masters);
    let workers = statuses.iter().flatten().flat_map(|status| &status.workers);
    let reports = workers.filter_map(|worker| worker.report.as_ref());
    // Even a reserve of 0 shows that there is a worker.
    reports.map(|report| if report.volume == volume { report.reserve_bytes.max(1) } else { 0 }).max()
}

/// Returns the free bytes on a volume.
pub(super) fn free_bytes(volume: &rustix::fs::StatVfs) -> u64 {
    volume.f_bavail.saturating_mul(volume.f_frsize)
}
