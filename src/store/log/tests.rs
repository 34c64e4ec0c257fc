//! Tests of the Raft log on real and simulated disks, including crashes, truncated files and bit flips.

use super::{LogWrite, MAX_ENTRY_SIZE, Membership, Position, RaftLog, SegmentLog};
use crate::error::{ErrorCode, Result};
use crate::store::disk::SystemDisk;
use crate::store::doubles::{SeededRng, SimDisk};
use crate::store::state::WriteBatch;
use crate::store::tests::{all_entries, append, entries, entry};
use raft::eraftpb::{ConfState, Entry, HardState};
use std::fs;
use std::path::Path;
use std::sync::Arc;

const SECRET: u64 = 7;

fn try_open(path: &Path, segment_size: u32) -> Result<SegmentLog> {
    SegmentLog::open(Arc::new(SystemDisk::new(path)), SECRET, segment_size)
}

/// Opens the log in `path`, creating it if the directory is empty.
fn open(path: &Path, segment_size: u32) -> SegmentLog {
    if fs::read_dir(path).unwrap().next().is_none() {
        let disk = Arc::new(SystemDisk::new(path));
        SegmentLog::create(disk, SECRET, segment_size, ConfState::default()).unwrap();
    }
    try_open(path, segment_size).unwrap()
}

type Step<'a> = &'a dyn Fn(&mut dyn RaftLog);

/// Runs `sessions` in order, first on a real disk and then on a simulated one. The log is reopened each time.
fn on_both_disks(sessions: &[Step<'_>]) {
    let dir = tempfile::tempdir().unwrap();
    for session in sessions {
        session(&mut open(dir.path(), 2048));
    }
    let disk = SimDisk::new(1, ConfState::default(), &WriteBatch::default());
    for session in sessions {
        session(&mut disk.open().0);
    }
}

#[test]
fn new_log_is_empty() {
    on_both_disks(&[&|log: &mut dyn RaftLog| {
        assert_eq!((log.truncated(), log.last_index()), (Position { index: 0, term: 0 }, 0));
        assert_eq!(log.term(0).unwrap(), Some(0));
        assert_eq!(log.term(1).unwrap(), None);
        assert_eq!(log.hard_state(), HardState::default());
        assert_eq!(log.membership(), Membership::default());
        assert_eq!(log.entries(1, 2, 100).unwrap(), []);
    }]);
}

#[test]
fn writes_persist_across_reopen() {
    let hard_state = HardState { term: 2, vote: 1, commit: 3, ..HardState::default() };
    let membership =
        Membership { config: ConfState { voters: vec![1, 2, 3], ..ConfState::default() }, index: 2 };
    on_both_disks(&[
        &|log: &mut dyn RaftLog| {
            let write = LogWrite {
                entries: entries(1..4, 1),
                hard_state: Some(hard_state.clone()),
                membership: Some(membership.clone()),
                generation: None,
            };
            log.write(write).unwrap();
            append(log, entries(4..6, 2));
            assert_eq!(log.sync_count(), 2);
        },
        &|log: &mut dyn RaftLog| {
            assert_eq!(all_entries(log), [entries(1..4, 1), entries(4..6, 2)].concat());
            assert_eq!((log.hard_state(), log.membership()), (hard_state.clone(), membership.clone()));
            assert_eq!(
                (3..7).map(|index| log.term(index).unwrap()).collect::<Vec<_>>(),
                [Some(1), Some(2), Some(2), None]
            );
            assert_eq!(log.sync_count(), 0);
        },
    ]);
}

#[test]
fn overlapping_append_durably_truncates_the_tail() {
    on_both_disks(&[
        &|log: &mut dyn RaftLog| {
            append(log, entries(1..11, 1));
            append(log, entries(4..6, 2));
            assert_eq!(all_entries(log), [entries(1..4, 1), entries(4..6, 2)].concat());
            assert_eq!((log.last_index(), log.term(6).unwrap()), (5, None));
        },
        &|log: &mut dyn RaftLog| {
            assert_eq!(all_entries(log), [entries(1..4, 1), entries(4..6, 2)].concat());
            append(log, entries(1..2, 3));
        },
        &|log: &mut dyn RaftLog| assert_eq!(all_entries(log), entries(1..2, 3)),
    ]);
}

#[test]
fn segment_can_be_deleted_once_all_its_entries_are_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = open(dir.path(), 2048);
    let next = |log: &mut SegmentLog| {
        let index = log.last_index() + 1;
        append(log, entries(index..index + 1, 1));
        log.data_pointer(index).unwrap().file
    };
    while next(&mut log) == 1 {}
    append(&mut log, entries(1..3, 2));
    assert_eq!(log.first_segment(), 2);
    drop(log);
    fs::remove_file(dir.path().join("00000001.log")).unwrap();
    assert_eq!(all_entries(&open(dir.path(), 2048)), entries(1..3, 2));
}

#[test]
fn compaction_keeps_the_term_of_the_last_discarded_entry() {
    on_both_disks(&[
        &|log: &mut dyn RaftLog| {
            append(log, [entries(1..6, 1), entries(6..11, 2)].concat());
            log.compact_to(7).unwrap();
            log.compact_to(3).unwrap();
            assert_eq!((log.truncated(), log.last_index()), (Position { index: 7, term: 2 }, 10));
            assert_eq!((log.term(6).unwrap(), log.term(7).unwrap()), (None, Some(2)));
            assert_eq!(log.entries(7, 9, 1000).unwrap(), []);
        },
        &|log: &mut dyn RaftLog| {
            assert_eq!(
                (log.truncated(), all_entries(log)),
                (Position { index: 7, term: 2 }, entries(8..11, 2))
            );
            log.compact_to(99).unwrap();
            assert_eq!((log.truncated(), log.last_index()), (Position { index: 10, term: 2 }, 10));
        },
        &|log: &mut dyn RaftLog| {
            assert_eq!(
                (log.truncated(), log.last_index(), log.term(10).unwrap()),
                (Position { index: 10, term: 2 }, 10, Some(2))
            );
            append(log, entries(11..13, 4));
        },
        &|log: &mut dyn RaftLog| assert_eq!(all_entries(log), entries(11..13, 4)),
    ]);
}

#[test]
fn reset_discards_all_entries() {
    let membership =
        Membership { config: ConfState { voters: vec![1, 5], ..ConfState::default() }, index: 4 };
    for (index, commit) in [(9, 9), (50, 50)] {
        let hard_state = HardState { term: 7, vote: 3, commit: 9, ..HardState::default() };
        on_both_disks(&[
            &|log: &mut dyn RaftLog| {
                let hard_state = Some(hard_state.clone());
                let write = LogWrite { entries: entries(1..21, 1), hard_state, ..LogWrite::default() };
                log.write(write).unwrap();
                log.reset(Position { index, term: 6 }, membership.clone(), 1).unwrap();
                assert_eq!(
                    (log.truncated(), log.last_index(), all_entries(log).len()),
                    (Position { index, term: 6 }, index, 0)
                );
            },
            &|log: &mut dyn RaftLog| {
                assert_eq!(
                    (log.truncated(), log.last_index(), all_entries(log).len()),
                    (Position { index, term: 6 }, index, 0)
                );
                assert_eq!(log.hard_state(), HardState { commit, ..hard_state.clone() });
                assert_eq!(log.membership(), membership);
                append(log, entries(index + 1..index + 4, 7));
                assert_eq!(all_entries(log), entries(index + 1..index + 4, 7));
            },
            &|log: &mut dyn RaftLog| assert_eq!(all_entries(log), entries(index + 1..index + 4, 7)),
        ]);
    }
}

#[test]
fn write_that_breaks_a_promise_panics_before_it_is_stored() {
    let state = |term, vote| Some(HardState { term, vote, commit: 3, ..HardState::default() });
    for (new_entries, hard_state) in
        [(vec![], state(1, 1)), (vec![], state(2, 5)), (entries(3..4, 2), None), (entries(6..7, 1), None)]
    {
        let disk = SimDisk::new(1, ConfState::default(), &WriteBatch::default());
        let mut log = disk.open().0;
        log.write(LogWrite { entries: entries(1..6, 2), hard_state: state(2, 1), ..LogWrite::default() })
            .unwrap();
        let write = move || log.write(LogWrite { entries: new_entries, hard_state, ..LogWrite::default() });
        assert!(std::panic::catch_unwind(std::panic::AssertUnwindSafe(write)).is_err());
        let log = disk.open().0;
        assert_eq!((all_entries(&log), Some(log.hard_state())), (entries(1..6, 2), state(2, 1)));
    }
}

#[test]
fn non_contiguous_append_is_rejected_without_side_effects() {
    on_both_disks(&[&|log: &mut dyn RaftLog| {
        append(log, entries(1..6, 1));
        log.compact_to(2).unwrap();
        for invalid in [entries(7..8, 1), entries(2..4, 1), vec![entry(6, 1, b""), entry(8, 1, b"")]] {
            let write = LogWrite { entries: invalid, ..LogWrite::default() };
            assert_eq!(log.write(write).unwrap_err().code(), ErrorCode::StorageFailure);
        }
        append(log, entries(6..7, 1));
        assert_eq!(all_entries(log), entries(3..7, 1));
    }]);
}

#[test]
fn entry_size_limit_is_enforced() {
    let dir = tempfile::tempdir().unwrap();
    let large = vec![7; MAX_ENTRY_SIZE];
    let mut log = open(dir.path(), 1 << 20);
    let too_large =
        LogWrite { entries: vec![entry(1, 1, &vec![7; MAX_ENTRY_SIZE + 1])], ..LogWrite::default() };
    assert_eq!(log.write(too_large).unwrap_err().code(), ErrorCode::RequestTooLarge);
    append(&mut log, vec![entry(1, 1, &large), entry(2, 1, &large)]);
    append(&mut log, entries(3..4, 1));
    assert_eq!(log.entries(1, 4, 1).unwrap(), [entry(1, 1, &large)]);
    drop(log);
    let log = open(dir.path(), 1 << 20);
    assert_eq!(log.entries(2, 4, u64::MAX).unwrap(), [vec![entry(2, 1, &large)], entries(3..4, 1)].concat());
}

#[test]
fn few_frames_extend_their_file() {
    for size in [100, 40 << 10, 250 << 10] {
        let dir = tempfile::tempdir().unwrap();
        let mut log = open(dir.path(), 64 << 20);
        let segment = dir.path().join(super::segment_file_name(1));
        let mut extensions = 0;
        for index in 1..=48 {
            let before = fs::metadata(&segment).unwrap().len();
            append(&mut log, vec![entry(index, 1, &vec![5; size])]);
            extensions += u32::from(fs::metadata(&segment).unwrap().len() > before);
        }
        assert!(extensions <= 4, "{extensions} frames of {size} bytes");
    }
}

#[test]
fn compaction_releases_segments() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = open(dir.path(), 1 << 20);
    let data = vec![5; 100 << 10];
    for index in 1..=300 {
        append(&mut log, vec![entry(index, index / 100 + 1, &data)]);
        if index % 40 == 0 {
            log.compact_to(index - 20).unwrap();
        }
    }
    assert!(log.size_bytes() <= 8 << 20, "{} bytes", log.size_bytes());
    log.close().unwrap();
    for _ in 0..2 {
        let mut log = open(dir.path(), 1 << 20);
        assert_eq!((log.truncated(), log.last_index()), (Position { index: 260, term: 3 }, 300));
        let kept = all_entries(&log);
        assert_eq!(kept.len(), 40);
        assert!(kept.iter().all(|entry| entry.data == data));
        append(&mut log, vec![entry(300, 4, &data)]);
    }
}

/// Writes a log of 60 entries in several segments, and closes it cleanly if `is_closed` is set.
fn write_sample_log(path: &Path, is_closed: bool) {
    fs::create_dir(path).unwrap();
    let mut log = open(path, 8192);
    (1..=60).for_each(|index| append(&mut log, entries(index..index + 1, index / 20)));
    if is_closed {
        log.close().unwrap();
    }
}

#[test]
fn torn_tail_is_discarded_and_overwritten() {
    let dir = tempfile::tempdir().unwrap();
    for cut in [1, 30, 400, 511] {
        let path = dir.path().join(format!("{cut}"));
        fs::create_dir(&path).unwrap();
        let mut log = open(&path, 1 << 20);
        append(&mut log, entries(1..4, 1));
        append(&mut log, vec![entry(4, 1, &[8; 400])]);
        drop(log);
        let file = path.join("00000001.log");
        let mut bytes = fs::read(&file).unwrap();
        let end = bytes.iter().rposition(|byte| *byte != 0).unwrap() + 1;
        bytes[end - cut.min(400)..].fill(0);
        fs::write(&file, &bytes).unwrap();
        let mut log = open(&path, 1 << 20);
        assert_eq!(all_entries(&log), entries(1..4, 1));
        append(&mut log, entries(4..6, 2));
        drop(log);
        assert_eq!(all_entries(&open(&path, 1 << 20)), [entries(1..4, 1), entries(4..6, 2)].concat());
    }
}

#[test]
fn loss_of_the_last_blocks_or_of_the_last_segment_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    for lost_bytes in [1024, 4096, 8192, usize::MAX] {
        let path = dir.path().join(format!("{lost_bytes}"));
        write_sample_log(&path, true);
        let names = fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path());
        let file = names.filter(|name| name.extension() == Some("log".as_ref())).max().unwrap();
        let mut bytes = fs::read(&file).unwrap();
        let end = bytes.iter().rposition(|byte| *byte != 0).unwrap() + 1;
        bytes[end.saturating_sub(lost_bytes)..].fill(0);
        fs::write(&file, &bytes).unwrap();
        if lost_bytes == usize::MAX {
            fs::remove_file(&file).unwrap();
        }
        // The first attempt must not repair away the evidence.
        for _ in 0..2 {
            let error = try_open(&path, 8192).err().expect("the log has opened without its last entries");
            assert_eq!(error.code(), ErrorCode::Corrupt, "{error}");
        }
    }
}

#[test]
#[ignore = "make test-all"]
fn corruption_is_reported_unless_it_could_be_a_torn_write() {
    let dir = tempfile::tempdir().unwrap();
    let mut detected = 0;
    let mut shorter = 0;
    let mut rng = SeededRng::new(3);
    for is_closed in [true, false] {
        let good = dir.path().join(format!("{is_closed}"));
        let bad = dir.path().join("bad");
        write_sample_log(&good, is_closed);
        let mut files: Vec<_> =
            fs::read_dir(&good).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        files.sort();
        assert!(files.len() > 3, "{files:?}");
        for round in 0..300 {
            let _ = fs::remove_dir_all(&bad);
            fs::create_dir(&bad).unwrap();
            for name in &files {
                fs::copy(good.join(name), bad.join(name)).unwrap();
            }
            let file = bad.join(&files[round % files.len()]);
            let mut bytes = fs::read(&file).unwrap();
            let end = bytes.iter().rposition(|byte| *byte != 0).unwrap();
            let position = rng.up_to(end);
            bytes[position] ^= 1 << rng.up_to(7);
            if round % 7 == 0 {
                bytes.truncate(position);
            }
            fs::write(&file, &bytes).unwrap();
            let expected: Vec<_> = (1..=60).flat_map(|index| entries(index..index + 1, index / 20)).collect();
            let read = try_open(&bad, 8192).and_then(|log| log.entries(1, 61, u64::MAX));
            match read {
                Ok(found) if is_closed && round % 7 != 0 => {
                    assert_eq!(found, expected, "{file:?} at {position}")
                }
                Ok(found) => {
                    assert_eq!(found, expected[..found.len()]);
                    assert!(found.len() >= 59 || round % 7 == 0, "{} entries", found.len());
                    shorter += u32::from(found.len() < 60);
                }
                Err(error) => {
                    assert_eq!(error.code(), ErrorCode::Corrupt, "{error}");
                    assert!(error.detail().contains(bad.to_str().unwrap()), "{error}");
                    detected += 1;
                }
            }
        }
    }
    assert!(detected > 80 && shorter > 0, "{detected} detected, {shorter} shorter");
}

/// The expected contents of a log.
#[derive(Default, Clone, PartialEq, Debug)]
struct Model {
    truncated: Position,
    entries: Vec<Entry>,
    term: u64,
}

impl Model {
    fn from_log(log: &SegmentLog) -> Result<Model> {
        let truncated = log.truncated();
        let term = log.hard_state().term;
        let entries = log.entries(truncated.index + 1, log.last_index() + 1, u64::MAX)?;
        Ok(Model { truncated, entries, term })
    }

    fn last(&self) -> u64 {
        self.truncated.index + self.entries.len() as u64
    }
}

/// Applies one random operation to both the log and the model.
fn step(log: &mut SegmentLog, model: &mut Model, rng: &mut SeededRng) -> Result<()> {
    let first = model.truncated.index;
    let last = model.last();
    let random_index = first + rng.up_to((last - first) as usize) as u64;
    model.term += 1;
    match rng.up_to(12) {
        0 if random_index > first => {
            model.truncated = Position {
                index: random_index,
                term: model.entries[(random_index - first - 1) as usize].term,
            };
            model.entries.drain(..(random_index - first) as usize);
            model.term -= 1;
            log.compact_to(random_index)
        }
        1 if rng.up_to(3) == 0 => {
            let index = last + rng.up_to(5) as u64;
            model.truncated = Position { index, term: model.term };
            model.entries.clear();
            model.term -= 1;
            log.reset(
                model.truncated,
                Membership { config: ConfState { voters: vec![index], ..ConfState::default() }, index },
                1,
            )
        }
        2 => {
            model.term -= 1;
            log.record_end();
            log.save_commit_if_idle()
        }
        3 => {
            model.term -= 1;
            let hard_state = HardState { commit: last, ..log.hard_state() };
            log.write(LogWrite { hard_state: Some(hard_state), ..LogWrite::default() })
        }
        choice => {
            let from = if choice < 5 { random_index.max(log.hard_state().commit) + 1 } else { last + 1 };
            let count = 1 + rng.up_to(4) as u64;
            let data = vec![rng.next_u64() as u8; rng.up_to(900)];
            let new: Vec<Entry> = (from..from + count).map(|index| entry(index, model.term, &data)).collect();
            model.entries.truncate((from - first - 1) as usize);
            model.entries.extend_from_slice(&new);
            let hard_state = Some(HardState { term: model.term, ..HardState::default() });
            log.write(LogWrite { entries: new, hard_state, ..LogWrite::default() })
        }
    }
}

/// Crashes and recovers a log repeatedly, with crashes during recovery too. Returns whether every recovery
/// found all acknowledged operations, plus at most the interrupted one.
fn survives_crashes(seed: u64, ignores_syncs: bool) -> bool {
    let mut rng = SeededRng::new(seed);
    let disk = SimDisk::new(seed, ConfState::default(), &WriteBatch::default());
    disk.ignore_syncs(ignores_syncs);
    let mut before = Model::default();
    let mut after = Model::default();
    for _ in 0..8 {
        let mut tries = 0;
        let mut log = loop {
            if tries < 3 && rng.up_to(2) == 0 {
                disk.crash_at(1 + rng.up_to(6) as u64);
            }
            tries += 1;
            match disk.try_open() {
                Ok((log, _)) => break log,
                Err(error) if error.code() == ErrorCode::Corrupt || tries > 9 => return false,
                Err(_) if rng.up_to(1) == 0 => disk.crash(rng.next_u64()),
                Err(_) => disk.kill(),
            }
        };
        // A disk that ignores syncs can also lose data in the middle of the log.
        let Ok(found) = Model::from_log(&log) else { return false };
        if found != before && found != after {
            return false;
        }
        before = found.clone();
        after = found;
        match rng.up_to(3) {
            0 => disk.fail_at(1 + rng.up_to(60) as u64),
            _ => disk.crash_at(1 + rng.up_to(60) as u64),
        }
        while step(&mut log, &mut after, &mut rng).is_ok() {
            // The injected fault may already have triggered, in which case the log cannot be read.
            if let Ok(found) = Model::from_log(&log) {
                assert_eq!(found, after, "seed {seed}");
            }
            before.clone_from(&after);
        }
        if rng.up_to(2) > 0 { disk.crash(rng.next_u64()) } else { disk.kill() }
    }
    true
}

#[test]
fn acknowledged_writes_survive_a_few_crashes() {
    assert_eq!((1000..1020).find(|seed| !survives_crashes(*seed, false)), None, "this seed loses data");
}

#[test]
#[ignore = "make test-all"]
fn acknowledged_writes_survive_crashes_including_during_recovery() {
    assert_eq!((0..500).find(|seed| !survives_crashes(*seed, false)), None, "this seed loses data");
    let found = (0..300).filter(|seed| !survives_crashes(*seed, true)).count();
    assert!(found > 100, "only {found} seeds detect a disk that ignores syncs");
}

/// Returns true if a bit flip in the newest segment makes the log lose synced entries without reporting an error.
fn loses_entries_silently(seed: u64) -> bool {
    let mut rng = SeededRng::new(seed);
    let mut model = Model::default();
    let disk = SimDisk::new(seed, ConfState::default(), &WriteBatch::default());
    let (mut log, _) = disk.open();
    (0..20).for_each(|_| step(&mut log, &mut model, &mut rng).unwrap());
    log.close().unwrap();
    disk.crash(rng.next_u64());
    disk.corrupt_newest_file(".log", &mut rng);
    let found = disk.try_open().and_then(|(log, _)| Model::from_log(&log));
    found.is_ok_and(|found| found != model)
}

#[test]
#[ignore = "make test-all"]
fn corruption_is_not_mistaken_for_a_torn_write() {
    assert_eq!((0..2000).find(|seed| loses_entries_silently(*seed)), None);
    super::injected_bugs::ALWAYS_TORN.set(true);
    assert!((0..2000).any(loses_entries_silently));
}
