//! The Raft log as a sequence of append-only segment files, with one frame per write.
//!
//! A segment such as `00000042.log` outlives its Raft entries for as long as rows point to values in it (see
//! [`crate::store::value_log`]). After that it may be *recycled*: renamed to `spare-N` and later overwritten
//! as a new segment. Its blocks are already allocated, so fsync does not have to update file system metadata.
//!
//! # Invariants
//!
//! - A frame is written only after the previous one is synced, so only the last frame can be torn.
//! - A segment is used only after its first frame and its directory entry are synced.
//! - A recycled file gets a new segment number, which invalidates its old frames.
//!
//! # Recovery
//!
//! Recovery reads up to the first invalid frame. If a valid frame follows, or the next segment or the
//! [recorded end](super::end) shows that the log continued, the log is corrupt. Otherwise the frame is a torn
//! write and is discarded. The last valid frame is then rewritten in place and synced, because a failed fsync
//! can leave pages that are readable from the page cache but not on disk.

mod detached;

use super::end::{EndWriter, LogEnd};
use super::frame::{self, BLOCK_SIZE, EntryMeta, Frame, FrameMeta, Header, LogState, SegmentLink, salt};
use super::{LogRead, LogSync, LogWrite, Membership, Position, RaftLog};
use crate::error::{Error, ErrorCode, Result};
use crate::store::disk::{Disk, DiskFile, disk_error};
use crate::store::fs_util::corruption_error;
use crate::store::record::ValuePointer;
use raft::eraftpb::{ConfState, Entry, HardState};
use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::Arc;

/// Maximum size of an entry's data plus context, in bytes.
pub const MAX_ENTRY_SIZE: usize = 16 << 20;
/// Size in bytes at which a new segment is started.
pub const SEGMENT_SIZE: u32 = 64 << 20;
/// The memory that the log needs for each entry that it retains, in bytes.
pub const MEMORY_PER_ENTRY: usize = size_of::<EntryLocation>();
/// Maximum number of files kept for recycling.
const MAX_RECYCLED_FILES: usize = 4;
/// When compaction empties the log, a new segment is started if the current one is larger than the segment
/// size divided by this number.
const EARLY_ROTATION_DIVISOR: u32 = 64;
/// A sync that extends its file must also commit the file system's journal, which takes two or three device
/// writes instead of one. A *small* frame, of up to this size, therefore writes zeros ahead. For a larger
/// one, writing every byte twice would cost more than that.
const SMALL_FRAME_SIZE: u32 = 256 << 10;
/// The zeros have room for this many frames of the same size, and have at least this many bytes.
const PREALLOCATED_FRAMES: u32 = 16;
const MIN_PREALLOCATED_SIZE: u32 = 1 << 20;
/// The zeros are written in pieces of this size. Linux may cache each write as one large page, all of which
/// counts as dirty again whenever a frame overwrites a part of it.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];
/// Preallocation needs this many small frames in a row. Among large ones, the zeros would only double the writes.
const MIN_SMALL_FRAMES: u32 = 4;
/// Entries up to this size are copied into the write buffer.
const MAX_COPIED_SIZE: usize = 32 << 10;
/// The capacity that the write buffer keeps between frames.
const MAX_IDLE_BUFFER_SIZE: usize = 2 << 20;
/// Read size when searching for valid frames after an invalid one.
const SCAN_BUFFER_SIZE: usize = 1 << 20;
/// Capacity of the cache of recent entries, in bytes.
const ENTRY_CACHE_SIZE: usize = 4 << 20;

/// The location and term of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct EntryLocation {
    term: u64,
    segment: u32,
    /// The file offset of the entry's frame.
    frame: u32,
    /// The file offset of the entry's data.
    data: u32,
    length: u32,
}

/// Some of the entries of the frame at `offset` of a segment.
struct FramePart {
    segment: u32,
    offset: u32,
    indexes: Range<u64>,
}

impl FramePart {
    /// Returns `None` if the frame or an entry is invalid.
    fn read(&self, file: &dyn DiskFile, secret: u64) -> io::Result<Option<Vec<Entry>>> {
        let frame = frame::read(file, salt(secret, self.segment, self.offset), self.offset)?;
        frame.map_or(Ok(None), |frame| frame.read_entries(file, self.indexes.clone()))
    }
}

struct Segment {
    number: u32,
    file: Arc<dyn DiskFile>,
    /// The offset of the next frame.
    end: u32,
    /// The file size, including preallocated or stale bytes after `end`.
    length: u32,
}

impl Segment {
    /// Appends zeros until the file has `length` bytes.
    fn extend_with_zeros(&mut self, length: u32) -> io::Result<()> {
        while self.length < length {
            let count = (length - self.length).min(ZEROS.len() as u32);
            self.file.write_at(&ZEROS[..count as usize], self.length.into())?;
            self.length += count;
        }
        Ok(())
    }

    /// Writes the frames from offset `begin` on again, followed by a block of zeros if the file has room, and
    /// syncs them.
    fn rewrite_from(&self, begin: u32) -> io::Result<()> {
        let frames_length = (self.end - begin) as usize;
        let zeros_length = self.length.saturating_sub(self.end).min(BLOCK_SIZE as u32) as usize;
        let mut bytes = vec![0; frames_length + zeros_length];
        self.file.read_at(&mut bytes[..frames_length], begin.into())?;
        self.file.write_at(&bytes, begin.into())?;
        self.file.sync()
    }
}

/// A segment that recovery has read.
struct LoadedSegment {
    segment: Segment,
    /// The valid frames, in order. There is at least one.
    frames: Vec<Frame>,
}

impl LoadedSegment {
    fn last_frame(&self) -> &Frame {
        &self.frames[self.frames.len() - 1]
    }

    /// Returns the link to the previous segment, if that may hold an entry after index `truncated`.
    fn needed_link(&self, truncated: u64) -> Option<SegmentLink> {
        let link = self.frames[0].meta.previous_segment?;
        // If this segment holds the first retained entry, that entry replaced whatever the previous segment
        // had there. The previous segment may then have been deleted.
        let holds_first_entry = self
            .frames
            .iter()
            .any(|frame| !frame.meta.entries.is_empty() && frame.meta.first_index <= truncated + 1);
        if link.last_index <= truncated || holds_first_entry { None } else { Some(link) }
    }
}

/// The file-based Raft log of one replica.
pub struct SegmentLog {
    disk: Arc<dyn Disk>,
    secret: u64,
    segment_size: u32,
    /// Oldest first. Writes go to the last one.
    segments: VecDeque<Segment>,
    hard_state: HardState,
    membership: Membership,
    /// The entry before the first readable one.
    truncated: Position,
    /// What frames record as the start of the log, and so where recovery begins.
    compacted: Position,
    /// See [`RaftLog::keep_after`].
    kept_after: u64,
    /// The number of frames since the last one of more than [`SMALL_FRAME_SIZE`], or more if there was none.
    small_frames: u32,
    generation: u32,
    /// The locations of the entries after `truncated`.
    locations: VecDeque<EntryLocation>,
    recent: EntryCache,
    buffer: Vec<u8>,
    /// The sync of the last frame, unless it is known to have succeeded.
    unsynced: Option<Arc<LogSync>>,
    syncs: u64,
    /// Whether the commit index has changed since the last frame.
    has_unwritten_commit: bool,
    /// Whether a frame was written since the last call to [`RaftLog::save_commit_if_idle`].
    is_busy: bool,
    /// The end of the last frame that is known to be synced.
    synced_end: LogEnd,
    end_writer: EndWriter,
    failure: Option<Error>,
}

pub(in crate::store) fn segment_file_name(number: u32) -> String {
    format!("{number:08}.log")
}

fn spare_names() -> impl Iterator<Item = String> {
    (0..MAX_RECYCLED_FILES).map(|number| format!("spare-{number}"))
}

/// Disposes of an unused file: keeps it for recycling if it has at least `min_size` bytes and a spare name is
/// free, and deletes it otherwise.
pub(in crate::store) fn recycle_or_remove(disk: &dyn Disk, name: &str, min_size: u64) -> io::Result<()> {
    let is_large_enough = disk.open(name)?.size()? >= min_size;
    match spare_names().find(|spare| is_large_enough && disk.open(spare).is_err()) {
        Some(spare) => disk.rename(name, &spare),
        None => disk.remove(name),
    }
}

/// Deletes the files kept for recycling. Failures are ignored, since a file may be absent or already reused.
pub(in crate::store) fn remove_recycled(disk: &dyn Disk) {
    for spare in spare_names() {
        if let Err(error) = disk.remove(&spare) {
            log::debug!("cannot remove {spare}: {error}");
        }
    }
}

/// Lists the segment numbers in ascending order.
fn list_segments(disk: &dyn Disk) -> Result<Vec<u32>> {
    let names = disk.list().map_err(|cause| disk_error(disk, "read", "", cause))?;
    let mut numbers: Vec<u32> =
        names.iter().filter_map(|name| name.strip_suffix(".log")?.parse().ok()).collect();
    numbers.sort_unstable();
    Ok(numbers)
}

/// Computes the locations of a frame's entries, whose data starts at offset `data`.
fn entry_locations(
    segment: u32,
    frame: u32,
    data: u32,
    entries: &[EntryMeta],
) -> impl Iterator<Item = EntryLocation> {
    entries.iter().scan(data, move |next, entry| {
        let data = std::mem::replace(next, *next + entry.length);
        Some(EntryLocation { term: entry.term, segment, frame, data, length: entry.length })
    })
}

/// A cache of the newest entries. Raft reads each entry back on commit, shortly after writing it.
#[derive(Default)]
struct EntryCache {
    entries: VecDeque<Entry>,
    bytes: usize,
}

impl EntryCache {
    /// Appends contiguous entries, replacing any cached ones from their first index on.
    fn append(&mut self, entries: Vec<Entry>) {
        while entries.first().zip(self.entries.back()).is_some_and(|(first, last)| first.index <= last.index)
        {
            self.bytes -= self.entries.pop_back().map_or(0, |entry| entry.data.len());
        }
        self.bytes += entries.iter().map(|entry| entry.data.len()).sum::<usize>();
        self.entries.extend(entries);
        while self.bytes > ENTRY_CACHE_SIZE && self.entries.len() > 1 {
            self.bytes -= self.entries.pop_front().map_or(0, |entry| entry.data.len());
        }
    }

    /// Like [`RaftLog::entries`], but returns `None` if `low` precedes the cached entries.
    fn entries(&self, low: u64, high: u64, max_bytes: u64) -> Option<Vec<Entry>> {
        let start = low.checked_sub(self.entries.front()?.index)? as usize;
        let mut bytes = 0;
        let mut entries = Vec::new();
        for entry in self.entries.range(start.min(self.entries.len())..) {
            bytes += entry.data.len() as u64 + 16;
            if entry.index >= high || (bytes > max_bytes && !entries.is_empty()) {
                break;
            }
            entries.push(entry.clone());
        }
        Some(entries)
    }
}

impl SegmentLog {
    /// Creates an empty log with the given membership. `secret` salts the frames, so that frames from another log
    /// are never accepted. `segment_size` is in bytes.
    pub fn create(
        disk: Arc<dyn Disk>,
        secret: u64,
        segment_size: u32,
        membership: ConfState,
    ) -> Result<SegmentLog> {
        let mut log = SegmentLog::empty(disk, secret, segment_size);
        log.membership = Membership { config: membership, index: 0 };
        log.begin_segment(1, None)?;
        Ok(log)
    }

    fn empty(disk: Arc<dyn Disk>, secret: u64, segment_size: u32) -> SegmentLog {
        SegmentLog {
            disk,
            secret,
            segment_size,
            segments: VecDeque::new(),
            hard_state: HardState::default(),
            membership: Membership::default(),
            truncated: Position::default(),
            compacted: Position::default(),
            kept_after: u64::MAX,
            small_frames: MIN_SMALL_FRAMES,
            generation: 1,
            locations: VecDeque::new(),
            recent: EntryCache::default(),
            buffer: Vec::new(),
            unsynced: None,
            syncs: 0,
            has_unwritten_commit: false,
            is_busy: false,
            synced_end: LogEnd::default(),
            end_writer: EndWriter::default(),
            failure: None,
        }
    }

    /// Opens and recovers the log, deleting any segment whose creation was interrupted by a crash.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Corrupt`], naming the file, if the log is corrupt; [`ErrorCode::Io`] if it cannot be
    /// accessed.
    pub fn open(disk: Arc<dyn Disk>, secret: u64, segment_size: u32) -> Result<SegmentLog> {
        let mut log = SegmentLog::empty(disk, secret, segment_size);
        log.recover(true)?;
        // This creates the file while the disk is likely to have room for it.
        log.record_end();
        Ok(log)
    }

    /// Validates the log without modifying it and returns the live generation.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Corrupt`], naming the first file with corruption that a crash cannot explain.
    pub fn read_generation(disk: Arc<dyn Disk>, secret: u64) -> Result<u32> {
        let mut log = SegmentLog::empty(disk, secret, SEGMENT_SIZE);
        log.recover(false)?;
        Ok(log.generation)
    }

    /// Returns the live generation of the state.
    pub fn generation(&self) -> u32 {
        self.generation
    }

    /// Loads the segments that the log needs, following their links from the newest one backwards. The files
    /// are modified only if `repair` is set.
    fn recover(&mut self, repair: bool) -> Result<()> {
        // The last frame has the state, which says how far back the log reaches.
        let mut numbers = list_segments(&*self.disk)?;
        self.synced_end = LogEnd::read(&*self.disk, self.secret).unwrap_or_default();
        #[cfg(test)]
        if super::injected_bugs::ALWAYS_TORN.get() {
            self.synced_end = LogEnd::default();
        }
        let newest = self.load_newest_segment(&mut numbers, repair)?;
        let last_frame_offset = newest.last_frame().offset;
        let state = &newest.last_frame().meta.state;
        let Some(membership) = state.membership() else {
            return Err(self.corruption(newest.segment.number, "the stored membership is malformed"));
        };
        self.membership = membership;
        self.hard_state = state.hard_state();
        self.truncated = state.truncated;
        self.compacted = state.truncated;
        self.generation = state.generation;

        // Follow the links back to the segment with the first retained entry.
        let mut link = newest.needed_link(self.truncated.index);
        let mut loaded = vec![newest];
        while let Some(needed) = link {
            let previous = self.load_linked_segment(needed, &numbers)?;
            link = previous.needed_link(self.truncated.index);
            loaded.push(previous);
        }

        // Replay the frames from the oldest on, because a later frame can replace the entries of an earlier one.
        let mut first = 0;
        for LoadedSegment { segment, frames } in loaded.into_iter().rev() {
            for frame in &frames {
                self.index_frame(&mut first, frame, segment.number)?;
            }
            self.segments.push_back(segment);
        }

        // The oldest segment may begin with entries that have been compacted since.
        let first_retained = self.truncated.index + 1;
        let compacted = first_retained.saturating_sub(first).min(self.locations.len() as u64);
        self.locations.drain(..compacted as usize);
        if !self.locations.is_empty() && first + compacted != first_retained {
            return Err(
                self.corruption(self.segments[0].number, format!("entry {first_retained} is missing"))
            );
        }
        if repair { self.rewrite_last_frame(last_frame_offset) } else { Ok(()) }
    }

    /// Loads the newest segment that has a valid frame, and removes it and all later ones from `numbers`.
    fn load_newest_segment(&self, numbers: &mut Vec<u32>, repair: bool) -> Result<LoadedSegment> {
        let LogEnd { segment: synced_segment, offset: synced_offset } = self.synced_end;
        let too_short =
            || self.corruption(synced_segment, format!("expected {synced_offset} bytes of valid frames"));
        while let Some(number) = numbers.pop() {
            let loaded = self.read_segment(number, true)?;
            let offset = loaded.as_ref().map_or(0, |loaded| loaded.segment.end);
            if (LogEnd { segment: number, offset }) < self.synced_end {
                return Err(too_short());
            }
            if let Some(loaded) = loaded {
                return Ok(loaded);
            }
            // The segment's first frame was never synced, so nothing in it was acknowledged.
            if repair && !numbers.is_empty() {
                let name = segment_file_name(number);
                self.disk.remove(&name).map_err(|cause| disk_error(&*self.disk, "remove", &name, cause))?;
            }
        }
        Err(self.corruption(1, "the log has no valid segment"))
    }

    /// Loads the segment that `link` names, up to where it ended. `numbers` are the segments that exist.
    fn load_linked_segment(&self, link: SegmentLink, numbers: &[u32]) -> Result<LoadedSegment> {
        if numbers.contains(&link.number)
            && let Some(mut loaded) = self.read_segment(link.number, false)?
        {
            // A frame beyond the link was never acknowledged. A missing one was, so the log is corrupt.
            loaded.frames.retain(|frame| frame.offset < link.end);
            if loaded.frames.last().is_some_and(|frame| frame.end == link.end) {
                loaded.segment.end = link.end;
                return Ok(loaded);
            }
        }
        Err(self.corruption(link.number, format!("expected {} bytes of valid frames", link.end)))
    }

    /// Returns the error for a corrupt segment.
    fn corruption(&self, segment: u32, reason: impl std::fmt::Display) -> Error {
        corruption_error(&self.disk.path(&segment_file_name(segment)), reason)
    }

    /// Indexes the entries of `frame`, replacing any that they overlap. `first` tracks the
    /// index of the first entry in `self.locations`.
    fn index_frame(&mut self, first: &mut u64, frame: &Frame, segment: u32) -> Result<()> {
        let FrameMeta { previous_segment: previous, first_index: index, entries, .. } = &frame.meta;
        // A segment without a link begins after a snapshot, which replaced all entries.
        if frame.offset == 0 && previous.is_none() {
            self.locations.clear();
        }
        if entries.is_empty() {
            return Ok(());
        }
        let kept = if self.locations.is_empty() { 0 } else { index.saturating_sub(*first) as usize };
        if kept > self.locations.len() {
            return Err(self.corruption(segment, format!("entries before index {index} are missing")));
        }
        if kept == 0 {
            *first = *index;
        }
        self.locations.truncate(kept);
        self.locations.extend(entry_locations(segment, frame.offset, frame.data_offset, entries));
        Ok(())
    }

    /// Reads the valid frames of a segment. Returns `None` if it has none.
    fn read_segment(&self, number: u32, is_last: bool) -> Result<Option<LoadedSegment>> {
        let disk = &*self.disk;
        let name = segment_file_name(number);
        let read_error = |cause| self.read_error(number, cause);
        let file = disk.open(&name).map_err(|cause| disk_error(disk, "open", &name, cause))?;
        let length = file.size().map_err(read_error)?.min(u32::MAX.into()) as u32;
        let mut end = 0;
        let mut frames = Vec::new();
        while let Some(frame) =
            frame::read(&*file, salt(self.secret, number, end), end).map_err(read_error)?
        {
            end = frame.end;
            frames.push(frame);
        }
        // Only a last frame that is not known to be synced can have torn data. The data of other frames is
        // verified when it is read, at which point it may be repairable from another replica.
        if is_last
            && (LogEnd { segment: number, offset: end }) > self.synced_end
            && let Some(frame) = frames.last()
            && frame.read_entries(&*file, frame.indexes()).map_err(read_error)?.is_none()
        {
            end = frame.offset;
            frames.pop();
        }
        if let Some(at) = self.find_later_frame(&*file, number, end, length).map_err(read_error)? {
            let reason = format!("invalid frame at offset {end}, followed by a valid one at offset {at}");
            return Err(self.corruption(number, reason));
        }
        if frames.is_empty() {
            return Ok(None);
        }
        Ok(Some(LoadedSegment { segment: Segment { number, file, end, length }, frames }))
    }

    /// Converts the failure to read a segment. A sector that cannot be read counts as corruption.
    fn read_error(&self, segment: u32, cause: io::Error) -> Error {
        match cause.raw_os_error() {
            Some(libc::EIO) => self.corruption(segment, &cause),
            _ => disk_error(&*self.disk, "read", &segment_file_name(segment), cause),
        }
    }

    /// Searches for a valid frame after the invalid one at `end`, and returns its offset.
    fn find_later_frame(
        &self,
        file: &dyn DiskFile,
        number: u32,
        end: u32,
        length: u32,
    ) -> io::Result<Option<u32>> {
        #[cfg(test)]
        let length = if super::injected_bugs::ALWAYS_TORN.get() { 0 } else { length };
        let mut offset = end.saturating_add(BLOCK_SIZE as u32);
        let mut bytes = Vec::new();
        while offset < length {
            bytes.resize(SCAN_BUFFER_SIZE, 0);
            let read = file.read_at(&mut bytes, offset.into())?;
            for (block, at) in bytes[..read].chunks(BLOCK_SIZE).zip((offset..).step_by(BLOCK_SIZE)) {
                let salt = salt(self.secret, number, at);
                if Header::parse(block, salt).is_some() && frame::read(file, salt, at)?.is_some() {
                    return Ok(Some(at));
                }
            }
            offset = offset.saturating_add(SCAN_BUFFER_SIZE as u32);
        }
        Ok(None)
    }

    /// Rewrites and syncs the last frame, which starts at `begin`. Also zeroes the block after it, so that a torn
    /// frame there is not accepted after a newer segment has been started.
    fn rewrite_last_frame(&mut self, begin: u32) -> Result<()> {
        let segment = self.last();
        let rewritten = segment.rewrite_from(begin).and_then(|()| self.disk.sync());
        rewritten
            .map_err(|cause| disk_error(&*self.disk, "write", &segment_file_name(segment.number), cause))?;
        self.synced_end = self.end();
        Ok(())
    }

    fn end(&self) -> LogEnd {
        LogEnd { segment: self.last().number, offset: self.last().end }
    }

    fn last(&self) -> &Segment {
        // A log always has at least one segment.
        &self.segments[self.segments.len() - 1]
    }

    /// Closes the log, after it has stored the latest commit index and recorded its end.
    pub fn close(mut self) -> Result<()> {
        self.finish_sync()?;
        if self.has_unwritten_commit {
            self.append(&[])?;
        }
        self.record_end();
        self.end_writer.sync(&*self.disk);
        Ok(())
    }

    fn check_latch(&self) -> Result<()> {
        let Some(error) = &self.failure else { return Ok(()) };
        let dir = self.disk.path("");
        let detail = format!("{} failed earlier and no longer accepts writes", dir.display());
        Err(Error::new(ErrorCode::StorageFailure, detail).cause(error.clone()))
    }

    /// Converts the result of a write, latching any error.
    fn latch_on_error(&mut self, result: io::Result<()>) -> Result<()> {
        result.map_err(|cause| {
            let detail = format!("cannot write the log in {}: {cause}", self.disk.path("").display());
            let error =
                Error::new(ErrorCode::StorageFailure, detail).hint("check the disk, then restart the node");
            log::error!("{error}");
            self.failure = Some(error.clone());
            error
        })
    }

    fn state(&self) -> LogState {
        LogState::new(&self.hard_state, &self.membership, self.compacted, self.generation)
    }

    /// Starts a new segment if `entries` do not fit in the current one. Call this before changing any state:
    /// the new segment's first frame records that state, and a crash must not expose half of a write.
    fn rotate_if_full(&mut self, entries: &[Entry]) -> Result<()> {
        let bytes: usize = entries.iter().map(|entry| entry.data.len()).sum();
        if self.last().end as usize + bytes <= self.segment_size as usize {
            return self.check_latch();
        }
        self.rotate()
    }

    /// Starts a segment that continues the current one.
    fn rotate(&mut self) -> Result<()> {
        let Segment { number, end, .. } = *self.last();
        let link = SegmentLink { number, end, last_index: self.last_index() };
        self.begin_segment(number + 1, Some(link))
    }

    /// Appends and syncs one frame.
    fn append(&mut self, entries: &[Entry]) -> Result<()> {
        self.append_unsynced(entries)?;
        self.finish_sync()
    }

    fn append_unsynced(&mut self, entries: &[Entry]) -> Result<Arc<LogSync>> {
        self.finish_sync()?;
        let first = entries.first().map_or(0, |entry| entry.index);
        let meta = FrameMeta {
            previous_segment: None,
            state: self.state(),
            first_index: first,
            entries: entries.iter().map(EntryMeta::from_entry).collect(),
        };
        let result = self.write_frame(&meta, entries);
        self.latch_on_error(result)?;
        self.is_busy = true;
        Ok(self.unsynced.insert(LogSync::new(self.last().file.clone())).clone())
    }

    /// Writes a frame without syncing it. The previous one must be synced.
    fn write_frame(&mut self, meta: &FrameMeta, entries: &[Entry]) -> io::Result<()> {
        assert!(self.unsynced.is_none(), "a frame is written before the previous one is synced");
        let mut buffer = std::mem::take(&mut self.buffer);
        let Some(segment) = self.segments.back_mut() else { return Err(io::ErrorKind::NotFound.into()) };
        let number = segment.number;
        let offset = segment.end;

        // Encode the metadata, then the data of the entries, and pad the frame to whole blocks.
        frame::encode(&mut buffer, salt(self.secret, number, offset), meta)?;
        let data = offset + buffer.len() as u32;
        let mut begin = offset;
        for entry in entries {
            // Write large entries directly instead of copying them into the buffer.
            if entry.data.len() > MAX_COPIED_SIZE {
                segment.file.write_at(&buffer, begin.into())?;
                begin += buffer.len() as u32;
                buffer.clear();
                segment.file.write_at(&entry.data, begin.into())?;
                begin += entry.data.len() as u32;
            } else {
                buffer.extend_from_slice(&entry.data);
            }
        }
        let end = (begin + buffer.len() as u32).next_multiple_of(BLOCK_SIZE as u32);
        buffer.resize((end - begin) as usize, 0);

        // A recycled file may have left the page cache. To write a part of a page, the kernel would first
        // read the page.
        if end < segment.length {
            let page_end = end.next_multiple_of(segment.file.page_size()).min(segment.length);
            buffer.resize((page_end - begin) as usize, 0);
        }
        segment.file.write_at(&buffer, begin.into())?;

        // A small frame that extends the file also writes zeros ahead, so that the next syncs need not change its size.
        let is_small = end - offset <= SMALL_FRAME_SIZE;
        self.small_frames = if is_small { self.small_frames.saturating_add(1) } else { 0 };
        if end > segment.length {
            segment.length = end;
            if self.small_frames >= MIN_SMALL_FRAMES {
                let room = (PREALLOCATED_FRAMES * (end - offset)).max(MIN_PREALLOCATED_SIZE);
                segment.extend_with_zeros(self.segment_size.min(offset + room))?;
            }
        }

        // Note where the entries are.
        segment.end = end;
        self.has_unwritten_commit = false;
        buffer.shrink_to(MAX_IDLE_BUFFER_SIZE);
        self.buffer = buffer;
        self.locations.extend(entry_locations(number, offset, data, &meta.entries));
        Ok(())
    }

    /// Starts segment `number` with a frame that records the log's current state.
    fn begin_segment(&mut self, number: u32, previous: Option<SegmentLink>) -> Result<()> {
        self.finish_sync()?;
        let result = self.try_begin_segment(number, previous);
        self.latch_on_error(result)?;
        self.synced_end = self.end();
        Ok(())
    }

    fn try_begin_segment(&mut self, number: u32, previous: Option<SegmentLink>) -> io::Result<()> {
        let name = segment_file_name(number);
        let file = match spare_names().find(|spare| self.disk.rename(spare, &name).is_ok()) {
            Some(_) => {
                // Make the rename durable first, so that a crash cannot leave new data under the old name.
                self.disk.sync()?;
                self.disk.open(&name)?
            }
            None => self.disk.create(&name)?,
        };
        let length = file.size()?.min(u32::MAX.into()) as u32;
        self.segments.push_back(Segment { number, file, end: 0, length });
        let meta = FrameMeta { previous_segment: previous, state: self.state(), ..FrameMeta::default() };
        self.write_frame(&meta, &[])?;
        self.last().file.sync()?;
        self.disk.sync()
    }

    /// Forgets the entries that are compacted and not kept.
    fn discard_entries(&mut self) {
        let index = self.compacted.index.min(self.kept_after);
        if let Some(location) = self.location(index) {
            let truncated = Position { index, term: location.term };
            self.locations.drain(..(index - self.truncated.index) as usize);
            self.truncated = truncated;
            if self.locations.len() < self.locations.capacity() / 4 {
                self.locations.shrink_to(2 * self.locations.len());
            }
        }
        self.release_segments();
    }

    fn segment(&self, number: u32) -> Option<&Segment> {
        let position = self.segments.binary_search_by_key(&number, |segment| segment.number).ok()?;
        self.segments.get(position)
    }

    /// Closes the segments that hold no retained entries. Value-log GC deletes the files.
    fn release_segments(&mut self) {
        let needed = self.first_segment();
        while self.segments.front().is_some_and(|segment| segment.number < needed) {
            self.segments.pop_front();
        }
    }

    /// Rejects non-contiguous or oversized entries before anything is written.
    fn validate(&self, entries: &[Entry]) -> Result<()> {
        let Some(first) = entries.first() else { return Ok(()) };
        let begin = self.compacted.index + 1;
        let last = self.last_index();
        let is_contiguous = (begin..=last + 1).contains(&first.index)
            && entries.iter().zip(first.index..).all(|(entry, index)| entry.index == index);
        if !is_contiguous {
            let first = first.index;
            let dir = self.disk.path("");
            let detail = format!("entries from {first} are not contiguous with the log in {}", dir.display());
            return Err(Error::new(
                ErrorCode::StorageFailure,
                format!("{detail}, which holds entries {begin} to {last}"),
            ));
        }
        for entry in entries {
            let size = entry.data.len() + entry.context.len();
            if size > MAX_ENTRY_SIZE {
                let detail = format!("an entry of {size} bytes exceeds the limit of {MAX_ENTRY_SIZE} bytes");
                return Err(Error::new(ErrorCode::RequestTooLarge, detail));
            }
        }
        Ok(())
    }

    /// Asserts that a write takes back nothing that this replica has promised (figures 2 and 3 of the Raft paper).
    fn assert_keeps_promises(&self, entries: &[Entry], hard_state: Option<&HardState>) {
        let old = &self.hard_state;
        if let Some(new) = hard_state {
            assert!(new.term >= old.term, "the term goes back from {} to {}", old.term, new.term);
            assert!(
                new.term > old.term || old.vote == 0 || new.vote == old.vote,
                "a second vote in term {}",
                new.term
            );
        }
        let Some(first) = entries.first() else { return };
        assert!(first.index > old.commit, "entry {} is overwritten after its commit", first.index);
        let previous_term =
            self.location(first.index - 1).map_or(self.truncated.term, |location| location.term);
        assert!(
            previous_term <= first.term && entries.is_sorted_by_key(|entry| entry.term),
            "terms decrease after entry {}",
            first.index - 1
        );
    }

    fn location(&self, index: u64) -> Option<&EntryLocation> {
        self.locations.get(index.checked_sub(self.truncated.index + 1)? as usize)
    }

    /// Returns the parts of frames that hold the entries from `low` on: at least one entry, and then as many
    /// as fit into `max_bytes`.
    fn plan_read(&self, low: u64, high: u64, max_bytes: u64) -> Vec<FramePart> {
        let mut parts = Vec::<FramePart>::new();
        let mut bytes = 0;
        for (index, location) in (low..high).map_while(|index| Some((index, self.location(index)?))) {
            bytes += u64::from(location.length) + 16;
            if bytes > max_bytes && !parts.is_empty() {
                break;
            }
            match parts.last_mut() {
                Some(part) if (part.segment, part.offset) == (location.segment, location.frame) => {
                    part.indexes.end += 1
                }
                _ => parts.push(FramePart {
                    segment: location.segment,
                    offset: location.frame,
                    indexes: index..index + 1,
                }),
            }
        }
        parts
    }

    /// Reads entries from disk.
    fn read(&self, low: u64, high: u64, max_bytes: u64) -> Result<Vec<Entry>> {
        let mut entries = Vec::new();
        for part in self.plan_read(low, high, max_bytes) {
            let mut found = None;
            if let Some(segment) = self.segment(part.segment) {
                found = part.read(&*segment.file, self.secret).map_err(|cause| {
                    let path = self.disk.path(&segment_file_name(part.segment));
                    Error::new(ErrorCode::StorageFailure, format!("cannot read {}", path.display()))
                        .cause(cause)
                })?;
            }
            let Some(found) = found else {
                return Err(self.corruption(
                    part.segment,
                    format!("checksum mismatch in the frame at offset {}", part.offset),
                ));
            };
            entries.extend(found);
        }
        Ok(entries)
    }
}

impl RaftLog for SegmentLog {
    fn truncated(&self) -> Position {
        self.truncated
    }

    fn compacted(&self) -> u64 {
        self.compacted.index
    }

    fn last_index(&self) -> u64 {
        self.truncated.index + self.locations.len() as u64
    }

    fn entries(&self, low: u64, high: u64, max_bytes: u64) -> Result<Vec<Entry>> {
        let high = high.min(self.last_index() + 1);
        if low <= self.truncated.index || low >= high {
            return Ok(Vec::new());
        }
        match self.recent.entries(low, high, max_bytes) {
            Some(entries) => Ok(entries),
            None => self.read(low, high, max_bytes),
        }
    }

    fn read_detached(&self, low: u64, high: u64, max_bytes: u64) -> LogRead {
        self.detach(low, high, max_bytes)
    }

    fn term(&self, index: u64) -> Result<Option<u64>> {
        Ok(if index == self.truncated.index {
            Some(self.truncated.term)
        } else {
            self.location(index).map(|location| location.term)
        })
    }

    fn hard_state(&self) -> HardState {
        self.hard_state.clone()
    }

    fn membership(&self) -> Membership {
        self.membership.clone()
    }

    fn write(&mut self, write: LogWrite) -> Result<()> {
        if let LogWrite { entries, hard_state: Some(new), membership: None, generation: None } = &write
            && entries.is_empty()
            && new.term == self.hard_state.term
            && new.vote == self.hard_state.vote
        {
            // Only the commit index changed. The next frame persists it, and Raft relearns it if it is lost.
            self.hard_state = new.clone();
            self.has_unwritten_commit = true;
            return self.check_latch();
        }
        self.write_unsynced(write)?;
        self.finish_sync()
    }

    fn write_unsynced(&mut self, write: LogWrite) -> Result<Arc<LogSync>> {
        let LogWrite { entries, hard_state, membership, generation } = write;
        self.validate(&entries)?;
        self.assert_keeps_promises(&entries, hard_state.as_ref());
        self.rotate_if_full(&entries)?;

        // The frame carries the whole state, so update that first. If the write fails, the log accepts no more.
        self.generation = generation.unwrap_or(self.generation);
        if let Some(hard_state) = hard_state {
            self.hard_state = hard_state;
        }
        if let Some(membership) = membership {
            self.membership = membership;
        }
        if let Some(first) = entries.first() {
            self.locations.truncate((first.index - self.truncated.index - 1) as usize);
        }
        let sync = self.append_unsynced(&entries)?;
        assert!(
            entries.last().is_none_or(|last| last.index == self.last_index()),
            "the log ends elsewhere than its last write"
        );
        self.recent.append(entries);
        Ok(sync)
    }

    fn finish_sync(&mut self) -> Result<()> {
        self.check_latch()?;
        let Some(sync) = self.unsynced.take() else { return Ok(()) };
        self.latch_on_error(sync.finish())?;
        self.syncs += 1;
        self.synced_end = self.end();
        Ok(())
    }

    fn compact_to(&mut self, index: u64) -> Result<()> {
        self.check_latch()?;
        let index = index.min(self.last_index());
        let Some(term) = self.term(index)? else { return Ok(()) };
        if index <= self.compacted.index {
            return Ok(());
        }
        self.rotate_if_full(&[])?;
        self.compacted = Position { index, term };
        self.append(&[])?;

        // Value-log GC cannot collect the segment that is being written, so an idle log must leave it.
        if index == self.last_index() && self.last().end > self.segment_size / EARLY_ROTATION_DIVISOR {
            self.rotate()?;
        }
        self.discard_entries();
        Ok(())
    }

    fn keep_after(&mut self, index: u64) {
        self.kept_after = index;
        // After a failure, the disk may not say that the entries are compacted.
        if self.failure.is_none() {
            self.discard_entries();
        }
    }

    fn reset(&mut self, snapshot: Position, membership: Membership, generation: u32) -> Result<()> {
        self.check_latch()?;
        let index = snapshot.index;
        assert!(index >= self.hard_state.commit, "the snapshot at entry {index} lacks committed entries");
        self.generation = generation;
        self.truncated = snapshot;
        self.compacted = snapshot;
        self.hard_state.commit = self.hard_state.commit.max(index);
        self.membership = membership;
        self.locations.clear();
        self.begin_segment(self.last().number + 1, None)?;
        self.recent = EntryCache::default();
        self.release_segments();
        Ok(())
    }

    fn data_pointer(&self, index: u64) -> Option<ValuePointer> {
        self.location(index).map(|location| ValuePointer { file: location.segment, offset: location.data })
    }

    fn data_after(&self, index: u64) -> ValuePointer {
        let end = ValuePointer { file: self.last().number, offset: self.last().end };
        self.data_pointer(index + 1).unwrap_or(end)
    }

    fn first_segment(&self) -> u32 {
        self.locations.front().map_or(self.last().number, |location| location.segment)
    }

    fn sync_count(&self) -> u64 {
        self.syncs
    }

    fn size_bytes(&self) -> u64 {
        self.segments.iter().map(|segment| u64::from(segment.end)).sum()
    }

    fn bytes_after(&self, index: u64) -> u64 {
        let start = self.data_after(index);
        let later = self.segments.iter().rev().take_while(|segment| segment.number >= start.file);
        later.map(|segment| u64::from(segment.end)).sum::<u64>() - u64::from(start.offset)
    }

    fn save_commit_if_idle(&mut self) -> Result<()> {
        if std::mem::take(&mut self.is_busy) || !self.has_unwritten_commit {
            return Ok(());
        }
        self.finish_sync()?;
        let meta = FrameMeta { state: self.state(), ..FrameMeta::default() };
        match self.write_frame(&meta, &[]) {
            // All entries are durable already, so a full disk is not a failure.
            Err(cause) if cause.kind() == io::ErrorKind::StorageFull => Ok(()),
            written => {
                let synced = written.and_then(|()| self.last().file.sync());
                self.latch_on_error(synced)?;
                self.synced_end = self.end();
                Ok(())
            }
        }
    }

    fn record_end(&mut self) {
        self.end_writer.record(&*self.disk, self.secret, self.synced_end);
    }
}
