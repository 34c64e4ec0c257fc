//! The log on files: segments, each written once from its front to its back, a frame for each write.
//!
//! `00000042.log` is a segment. It stays as long as rows name values in it (`store/values.rs`), also when Raft needs none of its
//! entries any more; then it is a spare file, which waits to be written again: its blocks are there, so that a sync need not note in
//! the file's own data which blocks hold something now.
//!
//! Invariants: a frame begins only once the one before it is synced, so that at most the last one can be torn; a segment begins
//! only once its first frame and its name are synced; what is written again has another number, by which its old frames count no
//! more.
//!
//! A start reads on until a frame is not whole. If a whole one follows, or what follows says that the log went on, the log is
//! damaged; else that is what a crash tore off. The last whole frame is written once more, in its place, and synced: a sync that
//! failed leaves pages that are read back and are on no disk.

use super::frame::{self, BLOCK_SIZE, EntryMeta, Frame, FrameMeta, Header, LogState, salt};
use super::{LogWrite, RaftLog};
use crate::error::{Error, ErrorCode, Result};
use crate::store::disk::{Disk, DiskFile, disk_error};
use crate::store::fs_util::corruption_error;
use crate::store::value_log::ValuePointer;
use raft::eraftpb::{ConfState, Entry, HardState};
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

/// The largest entry, in bytes of its data and context.
pub const MAX_ENTRY_SIZE: usize = 16 << 20;
/// A segment is full after so many bytes.
pub const SEGMENT_SIZE: u32 = 64 << 20;
/// So many dead files wait to be written again.
const SPARES: usize = 2;
/// A segment that holds nothing any more is left for a new one once it has this part of the bytes of a full one.
const WORTH_LEAVING: u32 = 64;
/// Where a segment grows by small frames, so many zeros are written ahead of them.
const AHEAD: usize = 1 << 20;
const SMALL: usize = 32 << 10;
/// Entries are read back in pieces of about this size.
const SCANNED: usize = 1 << 20;
/// The newest entries are kept in memory up to so many bytes.
const RECENT: usize = 4 << 20;

/// Where an entry is, and its term.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct At {
    term: u64,
    segment: u32,
    /// Where its frame begins.
    frame: u32,
    /// Where its data begin.
    data: u32,
}

struct Segment {
    number: u32,
    file: Arc<dyn DiskFile>,
    /// Where the next frame begins.
    end: u32,
    /// How many bytes the file has.
    length: u32,
}

/// A segment, and where in it which frame begins.
type Read = (Segment, Vec<(u32, Frame)>);

/// The Raft log of one member.
pub struct SegmentLog {
    disk: Arc<dyn Disk>,
    secret: u64,
    full: u32,
    /// Oldest first. The last one is written.
    segments: VecDeque<Segment>,
    hard_state: HardState,
    membership: (ConfState, u64),
    truncated: (u64, u64),
    generation: u32,
    /// Those of the entries behind `truncated`.
    places: VecDeque<At>,
    recent: Recent,
    buffer: Vec<u8>,
    syncs: u64,
    /// True if a frame was written since [`RaftLog::seal`] was called last.
    busy: bool,
    /// True if the last frame says nothing that would be missed.
    sealed: bool,
    failure: Option<Error>,
}

pub(in crate::store) fn segment_file_name(number: u32) -> String {
    format!("{number:08}.log")
}

fn spares() -> impl Iterator<Item = String> {
    (0..SPARES).map(|number| format!("spare-{number}"))
}

/// Nobody needs this file any more: it is removed, or waits to be written again if it has `worth` bytes.
pub(in crate::store) fn recycle_or_remove(disk: &dyn Disk, name: &str, worth: u64) -> io::Result<()> {
    let names = disk.list()?;
    let is_worth = disk.open(name)?.size()? >= worth;
    match spares().find(|spare| is_worth && !names.contains(spare)) {
        Some(spare) => disk.rename(name, &spare),
        None => disk.remove(name),
    }
}

/// Removes the files that wait to be written again. One that is taken meanwhile, or cannot be removed, stays.
pub(in crate::store) fn remove_recycled(disk: &dyn Disk) {
    for spare in spares() {
        if let Err(error) = disk.remove(&spare) {
            log::debug!("{spare} is not removed: {error}");
        }
    }
}

/// The numbers of the segments, oldest first.
fn numbers(disk: &dyn Disk) -> Result<Vec<u32>> {
    let names = disk.list().map_err(|cause| disk_error(disk, "read", "", cause))?;
    let mut numbers: Vec<u32> =
        names.iter().filter_map(|name| name.strip_suffix(".log")?.parse().ok()).collect();
    numbers.sort_unstable();
    Ok(numbers)
}

/// Where the entries of a frame are, whose data begin at `data`.
fn places(segment: u32, frame: u32, data: u32, entries: &[EntryMeta]) -> impl Iterator<Item = At> {
    entries.iter().scan(data, move |next, entry| {
        let data = std::mem::replace(next, *next + entry.length);
        Some(At { term: entry.term, segment, frame, data })
    })
}

/// The newest entries: Raft reads each one back when it is committed, moments after it was written.
#[derive(Default)]
struct Recent {
    entries: VecDeque<Entry>,
    bytes: usize,
}

impl Recent {
    /// Appends contiguous entries; the first replaces what was at its index and behind.
    fn append(&mut self, entries: Vec<Entry>) {
        while entries.first().zip(self.entries.back()).is_some_and(|(first, last)| first.index <= last.index)
        {
            self.bytes -= self.entries.pop_back().map_or(0, |entry| entry.data.len());
        }
        self.bytes += entries.iter().map(|entry| entry.data.len()).sum::<usize>();
        self.entries.extend(entries);
        while self.bytes > RECENT && self.entries.len() > 1 {
            self.bytes -= self.entries.pop_front().map_or(0, |entry| entry.data.len());
        }
    }

    /// Entries with `low <= index < high`, at least one, at most about `max_bytes`, if all of them are here.
    fn entries(&self, low: u64, high: u64, max_bytes: u64) -> Option<Vec<Entry>> {
        let start = low.checked_sub(self.entries.front()?.index)? as usize;
        let (mut bytes, mut entries) = (0, Vec::new());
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
    /// Makes a log with this membership, and no entry. `secret` tells its frames from those of others.
    pub fn create(disk: Arc<dyn Disk>, secret: u64, full: u32, membership: ConfState) -> Result<SegmentLog> {
        let mut log = SegmentLog::empty(disk, secret, full);
        log.membership = (membership, 0);
        log.begin_segment(1, None)?;
        Ok(log)
    }

    fn empty(disk: Arc<dyn Disk>, secret: u64, full: u32) -> SegmentLog {
        SegmentLog {
            disk,
            secret,
            full,
            segments: VecDeque::new(),
            hard_state: HardState::default(),
            membership: (ConfState::default(), 0),
            truncated: (0, 0),
            generation: 1,
            places: VecDeque::new(),
            recent: Recent::default(),
            buffer: Vec::new(),
            syncs: 0,
            busy: false,
            sealed: false,
            failure: None,
        }
    }

    /// Opens the log, and removes what a crash left of a segment that was not begun.
    ///
    /// Errors: [`Kind::Damaged`] naming the file, [`Kind::System`] if it cannot be used.
    pub fn open(disk: Arc<dyn Disk>, secret: u64, full: u32) -> Result<SegmentLog> {
        let mut log = SegmentLog::empty(disk, secret, full);
        log.scan(true)?;
        Ok(log)
    }

    /// Which generation of the state is live, by a log that is read and not changed.
    ///
    /// Errors: [`Kind::Damaged`], naming the first file that is not as it was when the log was closed, or, if it was not, that no
    /// crash leaves like that.
    pub fn read_generation(disk: Arc<dyn Disk>, secret: u64) -> Result<u32> {
        let mut log = SegmentLog::empty(disk, secret, SEGMENT_SIZE);
        log.scan(false)?;
        Ok(log.generation)
    }

    /// The generation of the state that is live.
    pub fn generation(&self) -> u32 {
        self.generation
    }

    /// Reads the segments that the log needs.
    fn scan(&mut self, mend: bool) -> Result<()> {
        let mut numbers = numbers(&*self.disk)?;
        let mut read: Vec<Read> = Vec::new();
        while read.is_empty() {
            let missing =
                || corruption_error(&self.disk.path(&segment_file_name(1)), "the log has no beginning");
            let number = numbers.pop().ok_or_else(missing)?;
            read.extend(self.read_segment(number, true)?);
            // Its first frame was not synced: nothing was acknowledged from it.
            if read.is_empty() && mend && !numbers.is_empty() {
                let removed = self.disk.remove(&segment_file_name(number));
                removed
                    .map_err(|cause| disk_error(&*self.disk, "remove", &segment_file_name(number), cause))?;
            }
        }
        let last = read[0].1.last();
        let (begin, state) = last.map(|(at, frame)| (*at, frame.meta.state.clone())).unwrap_or_default();
        // Before the first entry that counts there is nothing to know. It may be one that replaced others, whose segment is gone.
        let previous = |read: &[Read]| {
            let frames = &read.last()?.1;
            let entries = frames.iter().filter(|(_, frame)| !frame.meta.entries.is_empty());
            let first = entries.map(|(_, frame)| frame.meta.first_index).min().unwrap_or(u64::MAX);
            let previous = frames.first()?.1.meta.previous_segment;
            previous.filter(|(_, _, last)| *last > state.truncated.0 && first > state.truncated.0 + 1)
        };
        while let Some((number, end, _)) = previous(&read) {
            let before = if numbers.contains(&number) { self.read_segment(number, false)? } else { None };
            let before = before.and_then(|(mut segment, mut frames)| {
                frames.retain(|(offset, _)| *offset < end);
                segment.end = frames.last()?.1.end;
                (segment.end == end).then_some((segment, frames))
            });
            let path = self.disk.path(&segment_file_name(number));
            read.push(
                before.ok_or_else(|| corruption_error(&path, format!("its {end} bytes are not there")))?,
            );
        }
        let mut first = 0;
        for (segment, frames) in read.into_iter().rev() {
            for (offset, frame) in &frames {
                self.take(&mut first, frame, segment.number, *offset)?;
            }
            self.segments.push_back(segment);
        }
        let no_form = || {
            corruption_error(
                &self.disk.path(&segment_file_name(self.last().number)),
                "its membership has no form",
            )
        };
        self.membership = state.membership().ok_or_else(no_form)?;
        (self.hard_state, self.truncated, self.generation) =
            (state.hard_state(), state.truncated, state.generation);
        let behind = self.truncated.0 + 1;
        let forgotten = behind.saturating_sub(first).min(self.places.len() as u64);
        self.places.drain(..forgotten as usize);
        if !self.places.is_empty() && first + forgotten != behind {
            let reason = format!("entry {behind} is missing");
            return Err(corruption_error(
                &self.disk.path(&segment_file_name(self.segments[0].number)),
                reason,
            ));
        }
        if mend { self.write_again(begin) } else { Ok(()) }
    }

    /// Takes the entries of the frame at `offset` of a segment, which may replace others. `first` is the index of the first entry that is
    /// known.
    fn take(&mut self, first: &mut u64, frame: &Frame, segment: u32, offset: u32) -> Result<()> {
        let FrameMeta { previous_segment: previous, first_index: index, entries, .. } = &frame.meta;
        if offset == 0 && previous.is_none() {
            self.places.clear();
        }
        if entries.is_empty() {
            return Ok(());
        }
        let kept = if self.places.is_empty() { 0 } else { index.saturating_sub(*first) as usize };
        if kept > self.places.len() {
            return Err(corruption_error(
                &self.disk.path(&segment_file_name(segment)),
                format!("entry {index} does not follow"),
            ));
        }
        if kept == 0 {
            *first = *index;
        }
        self.places.truncate(kept);
        self.places.extend(places(segment, offset, frame.data_offset, entries));
        Ok(())
    }

    /// The frames of a segment and where they begin. None if there is none.
    fn read_segment(&self, number: u32, is_last: bool) -> Result<Option<Read>> {
        let (disk, name) = (&*self.disk, segment_file_name(number));
        let unreadable = |cause: io::Error| match cause.raw_os_error() {
            Some(libc::EIO) => corruption_error(&disk.path(&name), &cause),
            _ => disk_error(disk, "read", &name, cause),
        };
        let file = disk.open(&name).map_err(|cause| disk_error(disk, "open", &name, cause))?;
        let length = file.size().map_err(unreadable)?.min(u32::MAX.into()) as u32;
        let (mut end, mut frames) = (0, Vec::new());
        while let Some(frame) =
            frame::read(&*file, salt(self.secret, number, end), end).map_err(unreadable)?
        {
            let begin = std::mem::replace(&mut end, frame.end);
            frames.push((begin, frame));
        }
        // Only of the last frame may the data be torn. Others were synced: if one of them is not as it was written, whoever needs its
        // data will see, and may find them elsewhere.
        if let Some((begin, frame)) = frames.last().filter(|_| is_last)
            && frame.read_data(&*file).map_err(unreadable)?.is_none()
        {
            end = *begin;
            frames.pop();
        }
        if let Some(at) = self.is_followed(&*file, number, end, length).map_err(unreadable)? {
            let reason = format!("the bytes from {end} on are no frame, and one follows at {at}");
            return Err(corruption_error(&disk.path(&name), reason));
        }
        Ok((!frames.is_empty()).then_some((Segment { number, file, end, length }, frames)))
    }

    /// A whole frame of this segment behind the one at `end`, which is none.
    fn is_followed(
        &self,
        file: &dyn DiskFile,
        number: u32,
        end: u32,
        length: u32,
    ) -> io::Result<Option<u32>> {
        #[cfg(test)]
        let length = if super::injected_bugs::ALWAYS_TORN.get() { 0 } else { length };
        let (mut offset, mut bytes) = (end.saturating_add(BLOCK_SIZE as u32), Vec::new());
        while offset < length {
            bytes.resize(SCANNED, 0);
            let read = file.read_at(&mut bytes, offset.into())?;
            for (block, at) in bytes[..read].chunks(BLOCK_SIZE).zip((offset..).step_by(BLOCK_SIZE)) {
                let salt = salt(self.secret, number, at);
                if Header::parse(block, salt).is_some() && frame::read(file, salt, at)?.is_some() {
                    return Ok(Some(at));
                }
            }
            offset = offset.saturating_add(SCANNED as u32);
        }
        Ok(None)
    }

    /// Writes the last frame, which begins at `begin`, once more; and over the head of what was torn off behind it, which must not pass
    /// for a frame once another segment follows.
    fn write_again(&mut self, begin: u32) -> Result<()> {
        let segment = self.last();
        let write = || {
            let torn = segment.length.saturating_sub(segment.end).min(BLOCK_SIZE as u32);
            let mut bytes = vec![0; (segment.end - begin + torn) as usize];
            segment.file.read_at(&mut bytes[..(segment.end - begin) as usize], begin.into())?;
            segment.file.write_at(&bytes, begin.into())?;
            segment.file.sync()?;
            self.disk.sync()
        };
        write().map_err(|cause| disk_error(&*self.disk, "write", &segment_file_name(segment.number), cause))
    }

    fn last(&self) -> &Segment {
        // There is one from the beginning on.
        &self.segments[self.segments.len() - 1]
    }

    /// Seals the log and lets go of its files.
    pub fn close(mut self) -> Result<()> {
        self.check_latch()?;
        if self.sealed { Ok(()) } else { self.append(&[]) }
    }

    fn check_latch(&self) -> Result<()> {
        let Some(error) = &self.failure else { return Ok(()) };
        let folder = self.disk.path("");
        let detail = format!("{} failed earlier and is not written any more", folder.display());
        Err(Error::new(ErrorCode::StorageFailure, detail).cause(error.clone()))
    }

    /// Latches if `result` is an error.
    fn settle(&mut self, result: io::Result<()>) -> Result<()> {
        result.map_err(|cause| {
            let detail = format!("cannot write the log in {}: {cause}", self.disk.path("").display());
            let error =
                Error::new(ErrorCode::StorageFailure, detail).hint("check the disk, then start again");
            log::error!("{error}");
            self.failure = Some(error.clone());
            error
        })
    }

    fn state(&self) -> LogState {
        LogState::new(&self.hard_state, &self.membership, self.truncated, self.generation)
    }

    /// Begins the next segment if these entries do not fit into the last one. Called before anything changes: a crash must not find
    /// half of a write in the new segment's first frame.
    fn make_room(&mut self, entries: &[Entry]) -> Result<()> {
        let bytes: usize = entries.iter().map(|entry| entry.data.len()).sum();
        let Segment { number, end, .. } = *self.last();
        if end as usize + bytes <= self.full as usize {
            return self.check_latch();
        }
        self.begin_segment(number + 1, Some((number, end, self.last_index())))
    }

    /// Writes a frame.
    fn append(&mut self, entries: &[Entry]) -> Result<()> {
        self.check_latch()?;
        let first = entries.first().map_or(0, |entry| entry.index);
        let facts = FrameMeta {
            previous_segment: None,
            state: self.state(),
            first_index: first,
            entries: entries.iter().map(EntryMeta::from_entry).collect(),
        };
        let result = self.write_frame(&facts, entries);
        self.settle(result)?;
        self.busy = true;
        self.syncs += 1;
        Ok(())
    }

    fn write_frame(&mut self, facts: &FrameMeta, entries: &[Entry]) -> io::Result<()> {
        // Also a frame without entries says what would be missed: a vote, a cut, the live index.
        self.sealed = false;
        let mut buffer = std::mem::take(&mut self.buffer);
        let Some(segment) = self.segments.back_mut() else { return Err(io::ErrorKind::NotFound.into()) };
        let (number, offset) = (segment.number, segment.end);
        frame::encode(&mut buffer, salt(self.secret, number, offset), facts, entries)?;
        let (data, mut begin) = (offset + buffer.len() as u32, offset);
        for entry in entries {
            // What is long is written from where it is.
            if entry.data.len() > SMALL {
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
        if end > segment.length && end - offset <= SMALL as u32 && segment.length < self.full {
            buffer.resize(AHEAD.min((self.full - offset.min(self.full)) as usize).max(buffer.len()), 0);
        }
        segment.file.write_at(&buffer, begin.into())?;
        segment.file.sync()?;
        (segment.length, segment.end) = (segment.length.max(begin + buffer.len() as u32), end);
        buffer.shrink_to(2 * AHEAD);
        self.buffer = buffer;
        self.places.extend(places(number, offset, data, &facts.entries));
        Ok(())
    }

    /// Begins the segment `number` with a frame that says what the log knows.
    fn begin_segment(&mut self, number: u32, previous: Option<(u32, u32, u64)>) -> Result<()> {
        self.check_latch()?;
        let begun = self.try_begin_segment(number, previous);
        self.settle(begun)
    }

    fn try_begin_segment(&mut self, number: u32, previous: Option<(u32, u32, u64)>) -> io::Result<()> {
        let name = segment_file_name(number);
        let file = match spares().find(|spare| self.disk.rename(spare, &name).is_ok()) {
            Some(_) => {
                // A crash must not find new bytes under the old name.
                self.disk.sync()?;
                self.disk.open(&name)?
            }
            None => self.disk.create(&name)?,
        };
        let length = file.size()?.min(u32::MAX.into()) as u32;
        self.segments.push_back(Segment { number, file, end: 0, length });
        let facts = FrameMeta { previous_segment: previous, state: self.state(), ..FrameMeta::default() };
        self.write_frame(&facts, &[])?;
        self.disk.sync()
    }

    /// Lets go of segments before the first one that holds an entry that counts.
    fn forget_segments(&mut self) {
        let needed = self.first_segment();
        while self.segments.front().is_some_and(|segment| segment.number < needed) {
            self.segments.pop_front();
        }
    }

    /// Refuses what does not fit, before anything is written.
    fn check(&self, entries: &[Entry]) -> Result<()> {
        let Some(first) = entries.first() else { return Ok(()) };
        let (begin, last) = (self.truncated.0 + 1, self.last_index());
        let follows = (begin..=last + 1).contains(&first.index)
            && entries.iter().zip(first.index..).all(|(entry, index)| entry.index == index);
        if !follows {
            let (first, folder) = (first.index, self.disk.path(""));
            let detail = format!("entries from {first} on do not follow the log in {}", folder.display());
            return Err(Error::new(
                ErrorCode::StorageFailure,
                format!("{detail}, which has {begin} to {last}"),
            ));
        }
        for entry in entries {
            let size = entry.data.len() + entry.context.len();
            if size > MAX_ENTRY_SIZE {
                let detail = format!("an entry of {size} bytes is larger than {MAX_ENTRY_SIZE}");
                return Err(Error::new(ErrorCode::RequestTooLarge, detail));
            }
        }
        Ok(())
    }

    fn at(&self, index: u64) -> Option<&At> {
        self.places.get(index.checked_sub(self.truncated.0 + 1)? as usize)
    }

    /// Reads entries from their frames.
    fn read(&self, low: u64, high: u64, max_bytes: u64) -> Result<Vec<Entry>> {
        let (mut entries, mut bytes): (Vec<Entry>, u64) = (Vec::new(), 0);
        let mut frame: Option<(At, Vec<Entry>)> = None;
        for index in low..high {
            let place = self.places[(index - self.truncated.0 - 1) as usize];
            let found =
                match frame.take_if(|(read, _)| (read.segment, read.frame) == (place.segment, place.frame)) {
                    Some((_, found)) => found,
                    None => self.read_entries(place)?,
                };
            let missing = || {
                corruption_error(
                    &self.disk.path(&segment_file_name(place.segment)),
                    format!("it lacks entry {index}"),
                )
            };
            let entry = found.iter().find(|entry| entry.index == index).ok_or_else(missing)?.clone();
            frame = Some((place, found));
            bytes += entry.data.len() as u64 + 16;
            if bytes > max_bytes && !entries.is_empty() {
                break;
            }
            entries.push(entry);
        }
        Ok(entries)
    }

    /// All entries of a frame.
    fn read_entries(&self, At { segment: number, frame: offset, .. }: At) -> Result<Vec<Entry>> {
        let path = self.disk.path(&segment_file_name(number));
        let rotten = || corruption_error(&path, format!("the frame at {offset} does not match its checksum"));
        let segment = self.segments.iter().find(|segment| segment.number == number).ok_or_else(rotten)?;
        let read = || -> io::Result<Option<(Frame, Vec<u8>)>> {
            let frame = frame::read(&*segment.file, salt(self.secret, number, offset), offset)?;
            let Some(frame) = frame else { return Ok(None) };
            Ok(frame.read_data(&*segment.file)?.map(|data| (frame, data)))
        };
        let found = read().map_err(|cause| {
            Error::new(ErrorCode::StorageFailure, format!("cannot read {}", path.display())).cause(cause)
        })?;
        let (frame, data) = found.ok_or_else(rotten)?;
        let mut rest = &data[..];
        (frame.meta.first_index..)
            .zip(&frame.meta.entries)
            .map(|(index, head)| {
                let (data, behind) = rest.split_at(head.length as usize);
                rest = behind;
                head.to_entry(index, data.to_vec()).ok_or_else(rotten)
            })
            .collect()
    }
}

impl RaftLog for SegmentLog {
    fn truncated(&self) -> (u64, u64) {
        self.truncated
    }

    fn last_index(&self) -> u64 {
        self.truncated.0 + self.places.len() as u64
    }

    fn entries(&self, low: u64, high: u64, max_bytes: u64) -> Result<Vec<Entry>> {
        let high = high.min(self.last_index() + 1);
        if low <= self.truncated.0 || low >= high {
            return Ok(Vec::new());
        }
        match self.recent.entries(low, high, max_bytes) {
            Some(entries) => Ok(entries),
            None => self.read(low, high, max_bytes),
        }
    }

    fn term(&self, index: u64) -> Result<Option<u64>> {
        Ok(if index == self.truncated.0 { Some(self.truncated.1) } else { self.at(index).map(|at| at.term) })
    }

    fn hard_state(&self) -> HardState {
        self.hard_state.clone()
    }

    fn membership(&self) -> (ConfState, u64) {
        self.membership.clone()
    }

    fn write(&mut self, write: LogWrite) -> Result<()> {
        let LogWrite { entries, hard_state, membership, generation } = write;
        self.check(&entries)?;
        let votes = |state: &HardState| (state.term, state.vote);
        if entries.is_empty()
            && membership.is_none()
            && generation.is_none()
            && let Some(new) = hard_state.as_ref().filter(|new| votes(new) == votes(&self.hard_state))
        {
            // The next frame has it; one that is forgotten is heard of again.
            self.hard_state = new.clone();
            return self.check_latch();
        }
        self.make_room(&entries)?;
        self.generation = generation.unwrap_or(self.generation);
        self.hard_state = hard_state.unwrap_or_else(|| self.hard_state.clone());
        self.membership = membership.unwrap_or_else(|| self.membership.clone());
        if let Some(first) = entries.first() {
            self.places.truncate((first.index - self.truncated.0 - 1) as usize);
        }
        self.append(&entries)?;
        self.recent.append(entries);
        Ok(())
    }

    fn compact_to(&mut self, index: u64) -> Result<()> {
        self.check_latch()?;
        let index = index.min(self.last_index());
        let Some(term) = self.term(index)?.filter(|_| index > self.truncated.0) else { return Ok(()) };
        self.make_room(&[])?;
        let before = std::mem::replace(&mut self.truncated, (index, term)).0;
        self.places.drain(..(index - before) as usize);
        self.append(&[])?;
        let Segment { number, end, .. } = *self.last();
        if self.places.is_empty() && end > self.full / WORTH_LEAVING {
            self.begin_segment(number + 1, Some((number, end, index)))?;
        }
        self.forget_segments();
        Ok(())
    }

    fn reset(&mut self, index: u64, term: u64, membership: (ConfState, u64), generation: u32) -> Result<()> {
        self.check_latch()?;
        self.generation = generation;
        self.truncated = (index, term);
        self.hard_state.commit = self.hard_state.commit.max(index);
        self.membership = membership;
        self.places.clear();
        self.begin_segment(self.last().number + 1, None)?;
        self.recent = Recent::default();
        self.forget_segments();
        Ok(())
    }

    fn data_pointer(&self, index: u64) -> Option<ValuePointer> {
        self.at(index).map(|at| ValuePointer { file: at.segment, offset: at.data })
    }

    fn first_segment(&self) -> u32 {
        self.places.front().map_or(self.last().number, |place| place.segment)
    }

    fn sync_count(&self) -> u64 {
        self.syncs
    }

    fn size_bytes(&self) -> u64 {
        self.segments.iter().map(|segment| u64::from(segment.end)).sum()
    }

    fn seal_if_idle(&mut self) -> Result<()> {
        if std::mem::take(&mut self.busy) || self.sealed {
            return Ok(());
        }
        let facts = FrameMeta { state: self.state(), ..FrameMeta::default() };
        match self.write_frame(&facts, &[]) {
            // Nothing is lost by it: a log that rests has all that it needs.
            Err(cause) if cause.kind() == io::ErrorKind::StorageFull => Ok(()),
            result => self.settle(result).map(|()| self.sealed = true),
        }
    }
}
