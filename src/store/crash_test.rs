//! What a crash or a loss of power leaves: of the state alone, and of state and log together.

use super::data_dir::DataDir;
use super::doubles::{MemoryGenerations, SeededRng, SimDisk};
use super::generation::LevelDbGenerations;
use super::identity::Role;
use super::keys;
use super::log::{LogWrite, RaftLog, SegmentLog};
use super::state::{Batch, Generations, State};
use super::suite_test::{append, create, entries, open, rows, scan, strings};
use crate::error::ErrorCode;
use raft::eraftpb::ConfState;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

#[test]
fn flushed_rows_survive_the_loss_of_the_write_ahead_logs() {
    let folder = tempfile::tempdir().unwrap();
    let (_, generations) = create(folder.path(), &rows(&[("a", Some("1"))]));
    let state = generations.live();
    for number in 0..200 {
        state.write(&rows(&[(&format!("flushed {number:03}"), Some("x"))])).unwrap();
    }
    state.flush().unwrap();
    state.write(&rows(&[("unflushed", Some("y"))])).unwrap();
    drop((state, generations));
    let (_, generations) = open(folder.path());
    let found = scan(&*generations.live(), b"", b"\xff");
    assert_eq!(found.len(), 201, "everything before the flush, nothing after it");
    assert!(found.iter().all(|(row, _)| row != "unflushed"));
}

/// LevelDB forgets to turn its memtable into a table where it is asked while another thread writes.
#[test]
fn rows_flushed_while_others_write_survive_the_loss_of_the_write_ahead_logs() {
    const WRITERS: usize = 4;
    for round in 0..3 {
        let folder = tempfile::tempdir().unwrap();
        let (_, generations) = create(folder.path(), &rows(&[]));
        let state = generations.live();
        let written: [AtomicUsize; WRITERS] = Default::default();
        let done = AtomicBool::new(false);
        let flushed = std::thread::scope(|scope| {
            for (writer, written) in written.iter().enumerate() {
                let (state, done) = (&state, &done);
                scope.spawn(move || {
                    while !done.load(Ordering::SeqCst) {
                        let row = format!("{writer} {:06}", written.load(Ordering::SeqCst));
                        state.write(&rows(&[(&row, Some("x"))])).unwrap();
                        written.fetch_add(1, Ordering::SeqCst);
                    }
                });
            }
            while written.iter().any(|written| written.load(Ordering::SeqCst) < 50) {
                std::thread::yield_now();
            }
            let flushed: usize = written.iter().map(|written| written.load(Ordering::SeqCst)).sum();
            let result = state.flush();
            done.store(true, Ordering::SeqCst);
            result.map(|()| flushed).unwrap()
        });
        drop((state, generations));
        let (_, generations) = open(folder.path());
        let found = scan(&*generations.live(), b"", b"\xff").len();
        assert!(found >= flushed, "round {round}: {flushed} rows were flushed, {found} are there");
    }
}

/// Replays what a power loss leaves of a state whose batches are numbered, and says if it is a prefix.
fn is_a_prefix(disk: &SimDisk, flushed: u64) -> bool {
    let state = disk.open().1.live();
    let found = scan(&*state, b"", b"\xff").len() as u64;
    assert!(found >= flushed, "flushed rows are kept");
    (0..found).all(|number| state.get(format!("{number:04}").as_bytes()).unwrap().is_some())
}

#[test]
fn the_double_shows_the_bug_of_trusting_write_ahead_logs_after_a_power_loss() {
    let mut holes = 0;
    for seed in 0..200 {
        for trust in [false, true] {
            let disk = SimDisk::new(seed, ConfState::default(), &Batch::default());
            disk.replay_wal_on_open(trust);
            let state = disk.open().1.live();
            let mut flushed = 0;
            for number in 0..30u64 {
                state.write(&rows(&[(&format!("{number:04}"), Some("x"))])).unwrap();
                if seed % 3 == 0 && number == 10 {
                    state.flush().unwrap();
                    flushed = 11;
                }
            }
            disk.crash(seed);
            let prefix = is_a_prefix(&disk, flushed);
            assert!(prefix || trust, "seed {seed}");
            holes += u32::from(!prefix);
        }
    }
    assert!(holes > 20, "only {holes} holes");
}

#[test]
fn what_was_flushed_is_there_after_a_kill_and_what_was_open_is_dead() {
    let disk = SimDisk::new(1, ConfState::default(), &Batch::default());
    let generations = disk.open().1;
    generations.live().write(&rows(&[("a", Some("1"))])).unwrap();
    generations.live().flush().unwrap();
    disk.kill();
    assert!(generations.live().get(b"a").is_err());
    assert_eq!(scan(&*disk.open().1.live(), b"", b"z"), strings(&[("a", "1")]));
}

#[test]
fn faults_come_at_their_step_and_latch() {
    let disk = SimDisk::new(1, ConfState::default(), &Batch::default());
    let (mut log, generations) = disk.open();
    let state = generations.live();
    disk.fail_at(3);
    // A write and a sync.
    append(&mut log, entries(1..2, 1));
    assert_eq!(state.write(&rows(&[("a", Some("1"))])).unwrap_err().code(), ErrorCode::StorageFailure);
    assert!(state.failure().is_some());
    assert!(log.write(LogWrite { entries: entries(2..3, 1), ..LogWrite::default() }).is_err());
    assert!(state.flush().is_err());
    assert_eq!(state.get(b"a").unwrap(), None, "reads go on");
    let mut outcomes = BTreeMap::new();
    for seed in 0..50 {
        let disk = SimDisk::new(seed, ConfState::default(), &Batch::default());
        let (mut log, _) = disk.open();
        disk.crash_at(1);
        assert!(log.write(LogWrite { entries: entries(1..2, 1), ..LogWrite::default() }).is_err());
        assert!(log.compact_to(1).is_err(), "everything after a crash is an error");
        disk.crash(seed);
        *outcomes.entry(disk.open().0.last_index()).or_insert(0) += 1;
    }
    assert_eq!(outcomes.keys().copied().collect::<Vec<_>>(), [0, 1], "the write happened, or not");
}

#[test]
fn stores_may_be_used_by_any_thread() {
    fn shared<T: Send + Sync>(_: &T) {}
    fn sent<T: Send>() {}
    sent::<SegmentLog>();
    sent::<LevelDbGenerations>();
    sent::<MemoryGenerations>();
    let disk = SimDisk::new(1, ConfState::default(), &Batch::default());
    let state: Arc<dyn State> = disk.open().1.live();
    shared(&state);
    let _ = (DataDir::open, Role::Worker);
}

/// One life after another of a lone member on a double: each entry is synced to the log, then applied unsynced; now
/// and then the state is flushed and the log cut. Returns whether every acknowledged entry was there after each crash.
fn survives_crashes(seed: u64, trust_logs: bool) -> bool {
    let mut random = SeededRng::new(seed);
    let mut first = Batch::default();
    first.put(keys::COUNTERS_ROW.to_vec(), [0; 16].to_vec());
    let disk = SimDisk::new(seed, ConfState::default(), &first);
    disk.replay_wal_on_open(trust_logs);
    let mut acknowledged = 0;
    for _ in 0..6 {
        let (mut log, generations) = disk.open();
        let state = generations.live();
        let row = |index: u64| keys::record(format!("{:02}", index % 20).as_bytes());
        let apply = |index: u64| {
            let mut effect = Batch::default();
            effect.put(row(index), index.to_le_bytes().to_vec());
            effect.put(keys::COUNTERS_ROW.to_vec(), [index.to_le_bytes(), 1u64.to_le_bytes()].concat());
            state.write(&effect)
        };
        let counters = state.get(&keys::COUNTERS_ROW).unwrap().unwrap();
        let applied = keys::decode_applied(&counters).unwrap().0;
        let last = log.last_index();
        if last < acknowledged || applied > last || applied < log.truncated().0 {
            return false;
        }
        (applied + 1..=last).for_each(|index| apply(index).unwrap());
        acknowledged = last;
        for index in (last + 1).saturating_sub(20).max(1)..=last {
            if state.get(&row(index)).unwrap() != Some(index.to_le_bytes().to_vec()) {
                return false;
            }
        }
        disk.crash_at(1 + random.up_to(60) as u64);
        let mut live = || -> crate::error::Result<()> {
            loop {
                let index = acknowledged + 1;
                log.write(LogWrite { entries: entries(index..index + 1, 1), ..LogWrite::default() })?;
                apply(index)?;
                acknowledged = index;
                if random.up_to(9) == 0 {
                    state.flush()?;
                    log.compact_to(index)?;
                }
            }
        };
        live().unwrap_err();
        if random.up_to(1) == 0 { disk.crash(random.next_u64()) } else { disk.kill() }
    }
    true
}

#[test]
fn nothing_acknowledged_is_lost_on_the_doubles_and_the_planted_bug_is_found() {
    assert_eq!((0..1000).find(|seed| !survives_crashes(*seed, false)), None, "a seed that loses something");
    let found = (0..1000).filter(|seed| !survives_crashes(*seed, true)).count();
    assert!(found > 100, "only {found} seeds found the bug");
}
