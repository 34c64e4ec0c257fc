//! Waits for a moment that the archiver has not written yet.

use super::archiver;
use super::catalog::{Catalog, LATEST};
use super::objects::Objects;
use crate::api::SlotSet;
use crate::client::Client;
use crate::clock::wall_clock_ms;
use crate::encoding::text::format_time;
use crate::error::Result;
use std::time::{Duration, Instant};

/// How long a segment that is due may take to appear.
const ARCHIVING_DELAY: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Reads the catalog. If the moment `until`, in Unix milliseconds, is so recent that it may still be on its way for the
/// `wanted` slots, this waits for it, but succeeds either way. A `client` of the archived cluster shortens the wait.
///
/// # Errors
///
/// Those of [`Catalog::read`].
pub fn read_catalog(
    objects: &Objects,
    branch: Option<u32>,
    client: Option<&Client>,
    until: Option<u64>,
    wanted: &SlotSet,
    report: fn(&str),
) -> Result<Catalog> {
    let started = Instant::now();
    let mut has_reported = false;
    loop {
        let now = wall_clock_ms();
        let catalog = Catalog::read(objects, branch, until.unwrap_or(LATEST))?;
        let Some(until) = until else { return Ok(catalog) };
        let Some(end) = catalog.periods(wanted).last().map(|period| *period.end()) else {
            return Ok(catalog);
        };

        let delay_ms = ARCHIVING_DELAY.as_millis() as u64;
        let due = until.max(end + archiver::idle_interval(objects).as_millis() as u64);
        if until <= end || until > now + delay_ms || now > due + delay_ms {
            return Ok(catalog);
        }
        if let Some(client) =
            client.filter(|client| catalog.cluster.as_ref() == Some(&client.cached_view().cluster))
        {
            // If this fails, the archiver still writes when it is due.
            let _ = archiver::flush(client, wanted);
        }
        if !has_reported && started.elapsed() > 3 * POLL_INTERVAL {
            has_reported = true;
            report(&format!("waiting for the archiver to reach {}", format_time(until)));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
