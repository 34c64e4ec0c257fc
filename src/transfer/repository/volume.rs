//! Keeps a repository from filling a volume that it shares with a worker.
//!
//! Such a repository may take half of the space that the worker does not need yet. Beyond that the archiver writes
//! nothing, so the backup has a gap before the database rejects a write.

use super::objects::Objects;
use crate::client::Client;
use crate::error::{Error, ErrorCode, Result};
use crate::system::volume_id;
use crate::text::format_bytes;
use parking_lot::Mutex;
use std::time::{Duration, Instant};

/// The space that is left to a worker in addition to its reserve.
const FREE_MARGIN: u64 = 256 << 20;
/// How often the masters are asked where the workers keep their data.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// What is known about the workers on the volume of a repository.
#[derive(Default)]
pub(super) struct SharedVolume {
    /// The largest `--reserve` of these workers in bytes, if there are any.
    reserve: Mutex<Option<u64>>,
    refreshed_at: Mutex<Option<Instant>>,
}

impl SharedVolume {
    /// Asks the masters, if that is due. Without an answer, the last one stays valid.
    pub(super) fn refresh(&self, client: &Client, objects: &Objects) {
        let Some(volume) = objects.directory().and_then(volume_id) else { return };
        let mut refreshed_at = self.refreshed_at.lock();
        if refreshed_at.is_some_and(|at| at.elapsed() < REFRESH_INTERVAL) {
            return;
        }
        let statuses = client.master_statuses(&client.cached_view().masters);
        let workers = statuses.iter().flatten().flat_map(|status| &status.workers);
        let reports: Vec<_> = workers.filter_map(|worker| worker.report.as_ref()).collect();
        if reports.is_empty() {
            return;
        }
        let neighbors = reports.iter().filter(|report| report.volume.as_ref() == Some(&volume));
        *self.reserve.lock() = neighbors.map(|report| report.reserve_bytes).max();
        *refreshed_at = Some(Instant::now());
    }

    /// Checks that the repository may grow by `bytes`.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::DiskFull`] if a worker needs the space.
    pub(super) fn check_room(&self, objects: &Objects, bytes: u64) -> Result<()> {
        let Some(reserve) = *self.reserve.lock() else { return Ok(()) };
        let Some(Ok(volume)) = objects.directory().map(rustix::fs::statvfs) else { return Ok(()) };
        let free = volume.f_bavail.saturating_mul(volume.f_frsize);
        let spare = free.saturating_sub(reserve).saturating_sub(FREE_MARGIN + bytes);
        if spare > objects.size() {
            return Ok(());
        }
        let detail = format!(
            "{} takes {} on the volume of a worker, and the remaining {} are left to the database",
            objects.name,
            format_bytes(objects.size()),
            format_bytes(free)
        );
        Err(Error::new(ErrorCode::DiskFull, detail)
            .hint("move the repository to another volume or to S3, or lower --keep"))
    }
}
