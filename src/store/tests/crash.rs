//! Recovery after a process crash or a power loss, for the state alone and together with the log.

use super::{append, create, entries, open, rows, scan, strings};
use crate::api::NodeKind;
use crate::error::ErrorCode;
use crate::store::data_dir::DataDir;
use crate::store::doubles::{MemoryGenerations, SeededRng, SimDisk};
use crate::store::generation::LevelDbGenerations;
use crate::store::keys;
use crate::store::log::{LogWrite, RaftLog, SegmentLog};
use crate::store::state::{Generations, State, WriteBatch};
use raft::eraftpb::ConfState;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

#[test]
fn flushed_rows_survive_the_loss_of_the_write_ahead_logs() {
    let dir = tempfile::tempdir().unwrap();
    let (_, generations) = create(dir.path(), &rows(&[("a", Some("1"))]));
    let state = generations.live();
    for number in 0..200 {
        state.write(&rows(&[(&format!("flushed {number:03}"), Some("x"))])).unwrap();
    }
    state.flush().unwrap();
    state.write(&rows(&[("unflushed", Some("y"))])).unwrap();
    drop((state, generations));
    let (_, generations) = open(dir.path());
    let found = scan(&*generations.live(), b"", b"\xff");
    assert_eq!(found.len(), 201, "exactly the flushed rows must survive");
    assert!(found.iter().all(|(row, _)| row != "unflushed"));
}

/// LevelDB can drop a request to flush its memtable if another thread is writing at the same time.
#[test]
fn flush_is_durable_despite_concurrent_writers() {
    const WRITERS: usize = 4;
    for round in 0..3 {
        let dir = tempfile::tempdir().unwrap();
        let (_, generations) = create(dir.path(), &rows(&[]));
        let state = generations.live();
        let written: [AtomicUsize; WRITERS] = Default::default();
        let done = AtomicBool::new(false);
        let flushed = std::thread::scope(|scope| {
            for (writer, written) in written.iter().enumerate() {
                let state = &state;
                let done = &done;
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
        let (_, generations) = open(dir.path());
        let found = scan(&*generations.live(), b"", b"\xff").len();
        assert!(found >= flushed, "round {round}: flushed {flushed} rows, recovered {found}");
    }
}

/// Reopens a state that was written as consecutively numbered rows, and returns true if the recovered rows
/// have no gaps.
fn recovers_a_prefix(disk: &SimDisk, flushed: u64) -> bool {
    let state = disk.open().1.live();
    let found = scan(&*state, b"", b"\xff").len() as u64;
    assert!(found >= flushed, "flushed rows were lost");
    (0..found).all(|number| state.get(format!("{number:04}").as_bytes()).unwrap().is_some())
}

#[test]
#[ignore = "make test-all"]
fn replaying_write_ahead_logs_after_a_power_loss_leaves_gaps() {
    let mut gaps = 0;
    for seed in 0..200 {
        for replay_wal in [false, true] {
            let disk = SimDisk::new(seed, ConfState::default(), &WriteBatch::default());
            disk.replay_wal_on_open(replay_wal);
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
            let prefix = recovers_a_prefix(&disk, flushed);
            assert!(prefix || replay_wal, "seed {seed}");
            gaps += u32::from(!prefix);
        }
    }
    assert!(gaps > 20, "only {gaps} runs had gaps");
}

#[test]
fn kill_keeps_flushed_rows_and_invalidates_open_handles() {
    let disk = SimDisk::new(1, ConfState::default(), &WriteBatch::default());
    let generations = disk.open().1;
    generations.live().write(&rows(&[("a", Some("1"))])).unwrap();
    generations.live().flush().unwrap();
    disk.kill();
    assert!(generations.live().get(b"a").is_err());
    assert_eq!(scan(&*disk.open().1.live(), b"", b"z"), strings(&[("a", "1")]));
}

#[test]
fn injected_faults_trigger_at_their_step_and_are_sticky() {
    let disk = SimDisk::new(1, ConfState::default(), &WriteBatch::default());
    let (mut log, generations) = disk.open();
    let state = generations.live();
    disk.fail_at(3);
    // An append takes two steps: a write and a sync.
    append(&mut log, entries(1..2, 1));
    assert_eq!(state.write(&rows(&[("a", Some("1"))])).unwrap_err().code(), ErrorCode::StorageFailure);
    assert!(state.failure().is_some());
    assert!(log.write(LogWrite { entries: entries(2..3, 1), ..LogWrite::default() }).is_err());
    assert!(state.flush().is_err());
    assert_eq!(state.get(b"a").unwrap(), None, "reads must still work");
    let mut outcomes = BTreeMap::new();
    for seed in 0..50 {
        let disk = SimDisk::new(seed, ConfState::default(), &WriteBatch::default());
        let (mut log, _) = disk.open();
        disk.crash_at(1);
        assert!(log.write(LogWrite { entries: entries(1..2, 1), ..LogWrite::default() }).is_err());
        assert!(log.compact_to(1).is_err(), "every operation after a crash must fail");
        disk.crash(!seed);
        *outcomes.entry(disk.open().0.last_index()).or_insert(0) += 1;
    }
    assert_eq!(
        outcomes.keys().copied().collect::<Vec<_>>(),
        [0, 1],
        "both outcomes of the interrupted write must occur"
    );
}

#[test]
fn stores_can_be_used_across_threads() {
    fn assert_send_sync<T: Send + Sync>(_: &T) {}
    fn assert_send<T: Send>() {}
    assert_send::<SegmentLog>();
    assert_send::<LevelDbGenerations>();
    assert_send::<MemoryGenerations>();
    let disk = SimDisk::new(1, ConfState::default(), &WriteBatch::default());
    let state: Arc<dyn State> = disk.open().1.live();
    assert_send_sync(&state);
    let _ = (DataDir::open, NodeKind::Worker);
}

/// Repeatedly runs and crashes a single-member group on a simulated disk. Each entry is synced to the log and
/// then applied without a sync. Occasionally, the state is flushed and the log is compacted.
///
/// Returns true if every acknowledged entry survived every crash.
fn survives_crashes(seed: u64, replay_wal: bool) -> bool {
    let mut rng = SeededRng::new(seed);
    let mut initial_rows = WriteBatch::default();
    initial_rows.put(keys::COUNTERS_ROW.to_vec(), [0; 16].to_vec());
    let disk = SimDisk::new(seed, ConfState::default(), &initial_rows);
    disk.replay_wal_on_open(replay_wal);
    let mut acknowledged = 0;
    for _ in 0..6 {
        let (mut log, generations) = disk.open();
        let state = generations.live();
        let row = |index: u64| keys::record(format!("{:02}", index % 20).as_bytes());
        let apply = |index: u64| {
            let mut batch = WriteBatch::default();
            batch.put(row(index), index.to_le_bytes().to_vec());
            batch.put(keys::COUNTERS_ROW.to_vec(), [index.to_le_bytes(), 1u64.to_le_bytes()].concat());
            state.write(&batch)
        };
        let counters = state.get(&keys::COUNTERS_ROW).unwrap().unwrap();
        let applied = keys::decode_applied(&counters).unwrap().0;
        let last = log.last_index();
        if last < acknowledged || applied > last || applied < log.truncated().index {
            return false;
        }
        (applied + 1..=last).for_each(|index| apply(index).unwrap());
        acknowledged = last;
        for index in (last + 1).saturating_sub(20).max(1)..=last {
            if state.get(&row(index)).unwrap() != Some(index.to_le_bytes().to_vec()) {
                return false;
            }
        }
        disk.crash_at(1 + rng.up_to(60) as u64);
        let mut run_until_crash = || -> crate::error::Result<()> {
            loop {
                let index = acknowledged + 1;
                log.write(LogWrite { entries: entries(index..index + 1, 1), ..LogWrite::default() })?;
                apply(index)?;
                acknowledged = index;
                if rng.up_to(9) == 0 {
                    state.flush()?;
                    log.compact_to(index)?;
                }
            }
        };
        run_until_crash().unwrap_err();
        if rng.up_to(1) == 0 { disk.crash(rng.next_u64()) } else { disk.kill() }
    }
    true
}

#[test]
fn acknowledged_writes_survive_a_few_crashes() {
    assert_eq!((1000..1020).find(|seed| !survives_crashes(*seed, false)), None, "this seed loses data");
}

#[test]
#[ignore = "make test-all"]
fn acknowledged_writes_survive_crashes_and_the_injected_bug_is_detected() {
    assert_eq!(
        (0..1000).find(|seed| !survives_crashes(*seed, false)),
        None,
        "this seed loses an acknowledged write"
    );
    let found = (0..1000).filter(|seed| !survives_crashes(*seed, true)).count();
    assert!(found > 100, "only {found} seeds detected the injected bug");
}
