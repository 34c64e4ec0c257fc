//! Takes the snapshot of a group, and reads its keys and libraries.

use crate::api::slots::{database_slots, slot, split_database};
use crate::api::{BackupView, SlotSet};
use crate::backoff::Backoff;
use crate::client::Client;
use crate::clock::wall_clock_ms;
use crate::encoding::{codec, text};
use crate::error::{Error, ErrorCode, Result};
use crate::kv::dump::export::{Export, ExportPosition, ExportRequest, ExportedFragment, SNAPSHOT_LIFETIME};
use crate::kv::libraries::{Catalog, LibraryOwner};
use crate::kv::types::cursor::Fragment;
use crate::kv::types::items::Element;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

/// How long a group may be unable to take a snapshot.
pub(super) const UNAVAILABLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest delay before a retry.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Access to the snapshots that leaders hold for backups. The methods block.
pub trait Snapshots: Sync {
    /// Returns the group that owns `slot`, according to cached routes.
    fn owner(&self, slot: u16) -> Option<u32>;
    /// Makes the leader of `group` hold a snapshot.
    fn hold(&self, group: u32) -> Result<BackupView>;
    /// Takes an encoded [`ExportRequest`], and returns the encoded reply.
    fn read(&self, snapshot: &BackupView, position: Vec<u8>) -> Result<Bytes>;
    /// Like [`Snapshots::read`], for a request whose reply is not needed. It may run during a read.
    fn touch(&self, snapshot: &BackupView, request: Vec<u8>) -> Result<()> {
        self.read(snapshot, request).map(drop)
    }
    /// Releases a snapshot. If this fails, it expires.
    fn release(&self, snapshot: &BackupView);
}

impl Snapshots for Client {
    fn owner(&self, slot: u16) -> Option<u32> {
        self.cached_view().slots.owner(slot)
    }

    fn hold(&self, group: u32) -> Result<BackupView> {
        self.begin_backup(group).inspect_err(|_| drop(self.cluster()))
    }

    fn read(&self, snapshot: &BackupView, position: Vec<u8>) -> Result<Bytes> {
        self.read_backup(snapshot, &position).map(Bytes::from)
    }

    fn release(&self, snapshot: &BackupView) {
        self.end_backup(snapshot);
    }
}

/// Runs `work`, and keeps `snapshot` from expiring meanwhile. A pipe or a bucket can block for longer than
/// its lifetime.
pub(in crate::transfer) fn while_held<T>(
    source: &dyn Snapshots,
    snapshot: &BackupView,
    work: impl FnOnce() -> T,
) -> T {
    std::thread::scope(|scope| {
        let (_is_working, has_ended) = mpsc::channel::<()>();
        // If the snapshot is lost, or this thread cannot start and it expires, `work` notices.
        let _ = std::thread::Builder::new().spawn_scoped(scope, move || {
            let request =
                codec::encode(&ExportRequest::Nothing).expect("postcard can represent a unit variant");
            while has_ended.recv_timeout(SNAPSHOT_LIFETIME / 4) == Err(RecvTimeoutError::Timeout) {
                let _ = source.touch(snapshot, request.clone());
            }
        });
        work()
    })
}

/// Takes a snapshot of the group that owns the first of the `missing` slots, and waits for the group if necessary.
pub(super) fn take_snapshot(source: &dyn Snapshots, missing: &SlotSet) -> Result<(u32, BackupView)> {
    let owner = || {
        let owner = missing.spans().first().and_then(|span| source.owner(span.first));
        owner.ok_or_else(|| Error::new(ErrorCode::NoWorkers, "the cluster has no workers"))
    };
    owner()?;
    // The client gives up early on a node that is stopping, although it may be restarted. An attempt that has used
    // nearly all of the time is not repeated.
    Backoff::up_to(RETRY_DELAY).within(UNAVAILABLE_TIMEOUT * 9 / 10).retry(is_transient, || {
        let group = owner()?;
        Ok((group, source.hold(group)?))
    })
}

/// Passes the keys of `snapshot` that are in the `missing` slots and have `prefix` to `write`, which takes
/// the arguments of [`Format::write`](super::Format::write). Returns the slots that were read.
pub(super) fn read_group(
    source: &dyn Snapshots,
    snapshot: &BackupView,
    missing: &SlotSet,
    prefix: &[u8],
    mut write: impl FnMut(ExportedFragment, Option<u64>) -> Result<()>,
) -> Result<SlotSet> {
    let slots = slots_to_read(snapshot, missing)?;
    let wall_offset = snapshot.wall_offset.unwrap_or_else(|| wall_clock_ms() as i64 - snapshot.clock as i64);
    let mut check = ValueCheck::default();
    for &database in snapshot.databases.iter().filter(|number| slots.overlaps(&database_slots(**number))) {
        let mut next = Some(ExportPosition::start(database, prefix));
        while let Some(position) = next {
            let export: Export = fetch(source, snapshot, &ExportRequest::Keys(position))?;
            for fragment in export.fragments {
                let is_live = fragment.expires.is_none_or(|at| at > snapshot.clock);
                if is_live && slots.contains(slot(&fragment.info.key)) {
                    check.add(&fragment)?;
                    let expires_at_ms = fragment.expires.map(|at| at.saturating_add_signed(wall_offset));
                    write(fragment, expires_at_ms)?;
                }
            }
            next = export.next;
        }
    }
    Ok(slots)
}

/// Like [`read_group`], for the libraries that can run in the `selected` slots. Several groups may have a
/// catalog, so it is read together with the first such slot.
pub(super) fn read_catalogs(
    source: &dyn Snapshots,
    snapshot: &BackupView,
    selected: &SlotSet,
    missing: &SlotSet,
    mut write: impl FnMut(LibraryOwner, &Catalog) -> Result<()>,
) -> Result<SlotSet> {
    let slots = slots_to_read(snapshot, missing)?;
    let mut after = None;
    loop {
        let next: Option<(LibraryOwner, Catalog)> =
            fetch(source, snapshot, &ExportRequest::Catalog { after })?;
        let Some((owner, catalog)) = next else { return Ok(slots) };
        if owner.slots().intersection(selected).spans().first().is_some_and(|span| slots.contains(span.first))
        {
            write(owner, &catalog)?;
        }
        after = Some(owner);
    }
}

/// Returns the `missing` slots that `snapshot` has, and fails if there are none.
fn slots_to_read(snapshot: &BackupView, missing: &SlotSet) -> Result<SlotSet> {
    let slots = missing.intersection(&snapshot.slots);
    if slots.is_empty() {
        return Err(Error::new(ErrorCode::Moved, "slots moved during the backup").hint("try again"));
    }
    Ok(slots)
}

fn fetch<T: DeserializeOwned>(
    source: &dyn Snapshots,
    snapshot: &BackupView,
    request: &ExportRequest,
) -> Result<T> {
    let request = codec::encode(request)
        .map_err(|error| Error::new(ErrorCode::Internal, "cannot encode a request").cause(error))?;
    codec::decode(&source.read(snapshot, request)?)
        .map_err(|error| Error::new(ErrorCode::Corrupt, "the node sent a malformed backup").cause(error))
}

/// Returns whether another snapshot may succeed. `NotFound` means that the node no longer has the previous one.
pub(super) fn is_transient(error: &Error) -> bool {
    error.is_transient() || error.code() == ErrorCode::NotFound
}

/// Checks that the fragments of a value add up to it.
#[derive(Default)]
pub(in crate::transfer) struct ValueCheck {
    /// The number of bytes or elements so far.
    length: u64,
    crc: crc32fast::Hasher,
}

impl ValueCheck {
    pub fn add(&mut self, fragment: &ExportedFragment) -> Result<()> {
        match &fragment.fragment {
            Fragment::Bytes(bytes) => {
                self.length += bytes.len() as u64;
                self.crc.update(bytes);
            }
            Fragment::Items(items) => {
                self.length += items.iter().filter(|Element(item)| item.is_element()).count() as u64
            }
        }
        if fragment.is_last {
            let ValueCheck { length, crc } = std::mem::take(self);
            if length != fragment.length
                || fragment.checksum.is_some_and(|checksum| checksum != crc.finalize())
            {
                let detail = format!(
                    "the value of {} is incomplete or corrupt",
                    text::escape(split_database(&fragment.info.key).1)
                );
                return Err(Error::new(ErrorCode::Corrupt, detail).hint("run `catstore verify`"));
            }
        }
        Ok(())
    }
}
