//! The log in a folder and on a simulated disk, crashed at each of its steps, cut, and with flipped bits.

use super::{LogWrite, MAX_ENTRY_SIZE, RaftLog, SegmentLog};
use crate::error::{ErrorCode, Result};
use crate::store::disk::SystemDisk;
use crate::store::doubles::{SeededRng, SimDisk};
use crate::store::state::Batch;
use crate::store::suite_test::{all_entries, append, entries, entry};
use raft::eraftpb::{ConfState, Entry, HardState};
use std::fs;
use std::path::Path;
use std::sync::Arc;

const SECRET: u64 = 7;

fn try_open(path: &Path, full: u32) -> Result<SegmentLog> {
    SegmentLog::open(Arc::new(SystemDisk::new(path)), SECRET, full)
}

/// Opens the log in this folder, which is made if the folder is empty.
fn open(path: &Path, full: u32) -> SegmentLog {
    if fs::read_dir(path).unwrap().next().is_none() {
        let disk = Arc::new(SystemDisk::new(path));
        SegmentLog::create(disk, SECRET, full, ConfState::default()).unwrap();
    }
    try_open(path, full).unwrap()
}

type Session<'a> = &'a dyn Fn(&mut dyn RaftLog);

/// Runs each session on a log that is opened again in between, first in a folder, then on a simulated disk.
fn both_logs(sessions: &[Session<'_>]) {
    let folder = tempfile::tempdir().unwrap();
    for session in sessions {
        session(&mut open(folder.path(), 2048));
    }
    let disk = SimDisk::new(1, ConfState::default(), &Batch::default());
    for session in sessions {
        session(&mut disk.open().0);
    }
}

#[test]
fn a_new_log_begins_behind_nothing() {
    both_logs(&[&|log: &mut dyn RaftLog| {
        assert_eq!((log.truncated(), log.last_index()), ((0, 0), 0));
        assert_eq!(log.term(0).unwrap(), Some(0));
        assert_eq!(log.term(1).unwrap(), None);
        assert_eq!(log.hard_state(), HardState::default());
        assert_eq!(log.membership(), (ConfState::default(), 0));
        assert_eq!(log.entries(1, 2, 100).unwrap(), []);
    }]);
}

#[test]
fn what_was_written_is_there_after_reopening() {
    let hard_state = HardState { term: 2, vote: 1, commit: 3, ..HardState::default() };
    let membership = (ConfState { voters: vec![1, 2, 3], ..ConfState::default() }, 2);
    both_logs(&[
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
fn an_overlapping_append_deletes_the_tail_for_good() {
    both_logs(&[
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
fn a_segment_may_go_once_all_its_entries_were_replaced() {
    let folder = tempfile::tempdir().unwrap();
    let mut log = open(folder.path(), 2048);
    let next = |log: &mut SegmentLog| {
        let index = log.last_index() + 1;
        append(log, entries(index..index + 1, 1));
        log.data_pointer(index).unwrap().file
    };
    while next(&mut log) == 1 {}
    append(&mut log, entries(1..3, 2));
    assert_eq!(log.first_segment(), 2);
    drop(log);
    fs::remove_file(folder.path().join("00000001.log")).unwrap();
    assert_eq!(all_entries(&open(folder.path(), 2048)), entries(1..3, 2));
}

#[test]
fn a_cut_keeps_the_term_before_the_first_entry() {
    both_logs(&[
        &|log: &mut dyn RaftLog| {
            append(log, [entries(1..6, 1), entries(6..11, 2)].concat());
            log.compact_to(7).unwrap();
            log.compact_to(3).unwrap();
            assert_eq!((log.truncated(), log.last_index()), ((7, 2), 10));
            assert_eq!((log.term(6).unwrap(), log.term(7).unwrap()), (None, Some(2)));
            assert_eq!(log.entries(7, 9, 1000).unwrap(), []);
        },
        &|log: &mut dyn RaftLog| {
            assert_eq!((log.truncated(), all_entries(log)), ((7, 2), entries(8..11, 2)));
            log.compact_to(99).unwrap();
            assert_eq!((log.truncated(), log.last_index()), ((10, 2), 10));
        },
        &|log: &mut dyn RaftLog| {
            assert_eq!((log.truncated(), log.last_index(), log.term(10).unwrap()), ((10, 2), 10, Some(2)));
            append(log, entries(11..13, 4));
        },
        &|log: &mut dyn RaftLog| assert_eq!(all_entries(log), entries(11..13, 4)),
    ]);
}

#[test]
fn a_reset_forgets_every_entry_before_and_behind() {
    let membership = (ConfState { voters: vec![1, 5], ..ConfState::default() }, 4);
    for (index, commit) in [(5, 9), (50, 50)] {
        let hard_state = HardState { term: 7, vote: 3, commit: 9, ..HardState::default() };
        both_logs(&[
            &|log: &mut dyn RaftLog| {
                let hard_state = Some(hard_state.clone());
                let write = LogWrite { entries: entries(1..21, 1), hard_state, ..LogWrite::default() };
                log.write(write).unwrap();
                log.reset(index, 6, membership.clone(), 1).unwrap();
                assert_eq!(
                    (log.truncated(), log.last_index(), all_entries(log).len()),
                    ((index, 6), index, 0)
                );
            },
            &|log: &mut dyn RaftLog| {
                assert_eq!(
                    (log.truncated(), log.last_index(), all_entries(log).len()),
                    ((index, 6), index, 0)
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
fn what_does_not_fit_is_refused_and_changes_nothing() {
    both_logs(&[&|log: &mut dyn RaftLog| {
        append(log, entries(1..6, 1));
        log.compact_to(2).unwrap();
        for wrong in [entries(7..8, 1), entries(2..4, 1), vec![entry(6, 1, b""), entry(8, 1, b"")]] {
            let write = LogWrite { entries: wrong, ..LogWrite::default() };
            assert_eq!(log.write(write).unwrap_err().code(), ErrorCode::StorageFailure);
        }
        append(log, entries(6..7, 1));
        assert_eq!(all_entries(log), entries(3..7, 1));
    }]);
}

#[test]
fn the_largest_entry_works_and_a_larger_one_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let large = vec![7; MAX_ENTRY_SIZE];
    let mut log = open(folder.path(), 1 << 20);
    let too_large =
        LogWrite { entries: vec![entry(1, 1, &vec![7; MAX_ENTRY_SIZE + 1])], ..LogWrite::default() };
    assert_eq!(log.write(too_large).unwrap_err().code(), ErrorCode::RequestTooLarge);
    append(&mut log, vec![entry(1, 1, &large), entry(2, 1, &large)]);
    append(&mut log, entries(3..4, 1));
    assert_eq!(log.entries(1, 4, 1).unwrap(), [entry(1, 1, &large)]);
    drop(log);
    let log = open(folder.path(), 1 << 20);
    assert_eq!(log.entries(2, 4, u64::MAX).unwrap(), [vec![entry(2, 1, &large)], entries(3..4, 1)].concat());
}

#[test]
fn what_is_cut_is_forgotten() {
    let folder = tempfile::tempdir().unwrap();
    let mut log = open(folder.path(), 1 << 20);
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
        let mut log = open(folder.path(), 1 << 20);
        assert_eq!((log.truncated(), log.last_index()), ((260, 3), 300));
        let kept = all_entries(&log);
        assert_eq!(kept.len(), 40);
        assert!(kept.iter().all(|entry| entry.data == data));
        append(&mut log, vec![entry(300, 4, &data)]);
    }
}

/// A log of 60 entries in several files; `sealed`: it was closed.
fn filled(path: &Path, sealed: bool) {
    fs::create_dir(path).unwrap();
    let mut log = open(path, 8192);
    (1..=60).for_each(|index| append(&mut log, entries(index..index + 1, index / 20)));
    if sealed {
        log.close().unwrap();
    }
}

#[test]
fn a_torn_end_is_cut_off_and_written_over() {
    let folder = tempfile::tempdir().unwrap();
    for cut in [1, 30, 400, 511] {
        let path = folder.path().join(format!("{cut}"));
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
fn damage_is_named_unless_it_may_be_a_torn_end() {
    let folder = tempfile::tempdir().unwrap();
    let (mut named, mut shorter, mut random) = (0, 0, SeededRng::new(3));
    for sealed in [true, false] {
        let (good, bad) = (folder.path().join(format!("{sealed}")), folder.path().join("bad"));
        filled(&good, sealed);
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
            let position = random.up_to(end);
            bytes[position] ^= 1 << random.up_to(7);
            if round % 7 == 0 {
                bytes.truncate(position);
            }
            fs::write(&file, &bytes).unwrap();
            let expected: Vec<_> = (1..=60).flat_map(|index| entries(index..index + 1, index / 20)).collect();
            let read = try_open(&bad, 8192).and_then(|log| log.entries(1, 61, u64::MAX));
            match read {
                Ok(found) if sealed && round % 7 != 0 => {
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
                    named += 1;
                }
            }
        }
    }
    assert!(named > 80 && shorter > 0, "{named} named, {shorter} shorter");
}

/// What a log must hold.
#[derive(Default, Clone, PartialEq, Debug)]
struct Model {
    truncated: (u64, u64),
    entries: Vec<Entry>,
    term: u64,
}

impl Model {
    fn of(log: &SegmentLog) -> Result<Model> {
        let (truncated, term) = (log.truncated(), log.hard_state().term);
        let entries = log.entries(truncated.0 + 1, log.last_index() + 1, u64::MAX)?;
        Ok(Model { truncated, entries, term })
    }

    fn last(&self) -> u64 {
        self.truncated.0 + self.entries.len() as u64
    }
}

/// Does something to a log, and to what it must hold.
fn step(log: &mut SegmentLog, model: &mut Model, random: &mut SeededRng) -> Result<()> {
    let (first, last) = (model.truncated.0, model.last());
    let some = first + random.up_to((last - first) as usize) as u64;
    model.term += 1;
    match random.up_to(12) {
        0 if some > first => {
            model.truncated = (some, model.entries[(some - first - 1) as usize].term);
            model.entries.drain(..(some - first) as usize);
            model.term -= 1;
            log.compact_to(some)
        }
        1 if random.up_to(3) == 0 => {
            let index = last + random.up_to(5) as u64;
            model.truncated = (index, model.term);
            model.entries.clear();
            model.term -= 1;
            log.reset(
                index,
                model.term + 1,
                (ConfState { voters: vec![index], ..ConfState::default() }, index),
                1,
            )
        }
        2 => {
            model.term -= 1;
            log.seal_if_idle()
        }
        3 => {
            model.term -= 1;
            let hard_state = HardState { commit: last, ..log.hard_state() };
            log.write(LogWrite { hard_state: Some(hard_state), ..LogWrite::default() })
        }
        choice => {
            let from = if choice < 5 { some + 1 } else { last + 1 };
            let count = 1 + random.up_to(4) as u64;
            let data = vec![random.next_u64() as u8; random.up_to(900)];
            let new: Vec<Entry> = (from..from + count).map(|index| entry(index, model.term, &data)).collect();
            model.entries.truncate((from - first - 1) as usize);
            model.entries.extend_from_slice(&new);
            let hard_state = Some(HardState { term: model.term, ..HardState::default() });
            log.write(LogWrite { entries: new, hard_state, ..LogWrite::default() })
        }
    }
}

/// Lives and dies some times; a start may die too. True if each life found what the one before was told is there, and at most the
/// step more that a crash has hit.
fn survives(seed: u64, ignores_syncs: bool) -> bool {
    let mut random = SeededRng::new(seed);
    let disk = SimDisk::new(seed, ConfState::default(), &Batch::default());
    disk.ignore_syncs(ignores_syncs);
    let (mut before, mut after) = (Model::default(), Model::default());
    for _ in 0..8 {
        let mut tries = 0;
        let mut log = loop {
            if tries < 3 && random.up_to(2) == 0 {
                disk.crash_at(1 + random.up_to(6) as u64);
            }
            tries += 1;
            match disk.try_open() {
                Ok((log, _)) => break log,
                Err(error) if error.code() == ErrorCode::Corrupt || tries > 9 => return false,
                Err(_) if random.up_to(1) == 0 => disk.crash(random.next_u64()),
                Err(_) => disk.kill(),
            }
        };
        // What a disk that ignores syncs has lost may lie before the end.
        let Ok(found) = Model::of(&log) else { return false };
        if found != before && found != after {
            return false;
        }
        (before, after) = (found.clone(), found);
        match random.up_to(3) {
            0 => disk.fail_at(1 + random.up_to(60) as u64),
            _ => disk.crash_at(1 + random.up_to(60) as u64),
        }
        while step(&mut log, &mut after, &mut random).is_ok() {
            // A crash may have hit what is removed behind a cut.
            if let Ok(found) = Model::of(&log) {
                assert_eq!(found, after, "seed {seed}");
            }
            before.clone_from(&after);
        }
        if random.up_to(2) > 0 { disk.crash(random.next_u64()) } else { disk.kill() }
    }
    true
}

#[test]
fn what_was_written_survives_crashes_at_every_step_also_of_a_start() {
    assert_eq!((0..500).find(|seed| !survives(*seed, false)), None, "a seed that loses something");
    let found = (0..300).filter(|seed| !survives(*seed, true)).count();
    assert!(found > 100, "only {found} seeds see a disk that ignores syncs");
}

/// True if a log loses synced entries without a word, after a bit of its newest segment has rotted.
fn loses_to_rot(seed: u64) -> bool {
    let (mut random, mut model) = (SeededRng::new(seed), Model::default());
    let disk = SimDisk::new(seed, ConfState::default(), &Batch::default());
    let (mut log, _) = disk.open();
    (0..20).for_each(|_| step(&mut log, &mut model, &mut random).unwrap());
    log.close().unwrap();
    disk.crash(random.next_u64());
    disk.corrupt_newest_file(".log", &mut random);
    let found = disk.try_open().and_then(|(log, _)| Model::of(&log));
    found.is_ok_and(|found| found != model)
}

#[test]
fn rot_is_not_taken_for_a_torn_end_and_the_planted_bug_is_found() {
    assert_eq!((0..2000).find(|seed| loses_to_rot(*seed)), None);
    super::injected_bugs::ALWAYS_TORN.set(true);
    assert!((0..2000).any(loses_to_rot));
}
