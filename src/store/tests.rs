//! Shared helpers for the storage tests, and conformance tests that run against both LevelDB and the
//! in-memory state used by the simulation.

mod corruption;
mod crash;
mod failure;
mod install;
mod old_views;
mod view;

use super::disk::SystemDisk;
use super::doubles::{MemoryGenerations, SimDisk, empty_value_log};
use super::generation::LevelDbGenerations;
use super::leveldb::LevelDbContext;
use super::log::{LogWrite, Membership, Position, RaftLog, SEGMENT_SIZE, SegmentLog};
use super::state::{GenerationBuilder, Generations, State, WriteBatch};
use crate::error::{ErrorCode, Result};
use raft::eraftpb::{ConfState, Entry};
use std::fs::{self, File};
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

pub(super) fn entry(index: u64, term: u64, data: &[u8]) -> Entry {
    Entry { index, term, data: data.to_vec().into(), ..Entry::default() }
}

pub(super) fn entries(indices: std::ops::Range<u64>, term: u64) -> Vec<Entry> {
    indices.map(|index| entry(index, term, format!("entry {index} of {term}").as_bytes())).collect()
}

pub(super) fn append(log: &mut dyn RaftLog, entries: Vec<Entry>) {
    log.write(LogWrite { entries, ..LogWrite::default() }).unwrap();
}

pub(super) fn all_entries(log: &dyn RaftLog) -> Vec<Entry> {
    let mut all = Vec::new();
    let mut low = log.truncated().index + 1;
    while low <= log.last_index() {
        let batch = log.entries(low, log.last_index() + 1, 100).unwrap();
        assert!(!batch.is_empty() && batch[0].index == low, "a read must start at the requested index");
        low += batch.len() as u64;
        all.extend(batch);
    }
    all
}

/// Returns a context that stores all values inline and holds no directory lock.
pub(super) fn leveldb_context() -> LevelDbContext {
    let lock = Arc::new(File::open("/dev/null").unwrap());
    LevelDbContext { cache_size: 1 << 20, value_log: empty_value_log().clone(), lock }
}

pub(super) fn rows(pairs: &[(&str, Option<&str>)]) -> WriteBatch {
    let changes = pairs.iter().map(|(row, value)| (row.as_bytes().to_vec(), value.map(|value| value.into())));
    WriteBatch { changes: changes.collect() }
}

pub(super) fn scan(state: &dyn State, from: &[u8], to: &[u8]) -> Vec<(String, String)> {
    let mut found = Vec::new();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    state
        .scan(from, to, &mut |row, value| {
            // Skip the rows that are local to a LevelDB generation.
            if row[0] != 1 {
                found.push((text(row), text(value)));
            }
            ControlFlow::Continue(())
        })
        .unwrap();
    found
}

pub(super) fn strings(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    pairs.iter().map(|(row, value)| (row.to_string(), value.to_string())).collect()
}

/// Creates an empty log and a LevelDB state containing `rows` in `dir`.
pub(super) fn create(dir: &Path, rows: &WriteBatch) -> (SegmentLog, LevelDbGenerations) {
    fs::create_dir_all(dir.join("log")).unwrap();
    let disk = Arc::new(SystemDisk::new(&dir.join("log")));
    let log = SegmentLog::create(disk, 7, SEGMENT_SIZE, ConfState::default()).unwrap();
    (log, LevelDbGenerations::create(&dir.join("state"), rows, leveldb_context()).unwrap())
}

/// Reopens the stores created by [`create`].
pub(super) fn open(dir: &Path) -> (SegmentLog, LevelDbGenerations) {
    let log = SegmentLog::open(Arc::new(SystemDisk::new(&dir.join("log"))), 7, SEGMENT_SIZE).unwrap();
    let generations =
        LevelDbGenerations::open(&dir.join("state"), log.generation(), leveldb_context()).unwrap();
    (log, generations)
}

/// Installs a snapshot at entry `index` of term 2, performing the steps in the same order as a replica.
pub(super) fn install<G: Generations>(
    (log, generations): (&mut dyn RaftLog, &mut G),
    mut builder: G::Builder,
    index: u64,
) -> Result<Arc<dyn State>> {
    let membership =
        Membership { config: ConfState { voters: vec![1, 2, 3], ..ConfState::default() }, index: index - 1 };
    log.reset(Position { index, term: 2 }, membership, builder.persist())?;
    Ok(generations.activate(builder))
}

/// Runs `suite` against LevelDB. The suite receives a function that opens the stores, which initially contain
/// the row `a` = `1`.
pub(super) fn on_leveldb(suite: impl Fn(&mut dyn FnMut() -> (SegmentLog, LevelDbGenerations))) {
    let dir = tempfile::tempdir().unwrap();
    create(dir.path(), &rows(&[("a", Some("1"))])).1.close(Duration::from_secs(60)).unwrap();
    suite(&mut || open(dir.path()));
}

/// Like [`on_leveldb`], but on a simulated disk.
pub(super) fn on_sim_disk(suite: impl Fn(&mut dyn FnMut() -> (SegmentLog, MemoryGenerations))) {
    let disk = SimDisk::new(1, ConfState::default(), &rows(&[("a", Some("1"))]));
    suite(&mut || disk.open());
}

/// Runs a suite against LevelDB and then against the in-memory state.
macro_rules! on_both_backends {
    ($suite:expr) => {
        $crate::store::tests::on_leveldb($suite);
        $crate::store::tests::on_sim_disk($suite);
    };
}
pub(super) use on_both_backends;

#[test]
fn reads_see_writes_and_only_flushed_rows_survive_a_reopen() {
    on_both_backends!(|open| {
        let (_, generations) = open();
        let state = generations.live();
        assert_eq!(state.get(b"a").unwrap().as_deref(), Some(&b"1"[..]));
        state.write(&rows(&[("b", Some("2")), ("c", Some("3")), ("a", None), ("c", Some("4"))])).unwrap();
        assert_eq!(state.get(b"a").unwrap(), None);
        assert_eq!(state.get(b"").unwrap(), None);
        assert_eq!(scan(&*state, b"", b"\xff"), strings(&[("b", "2"), ("c", "4")]));
        assert_eq!(scan(&*state, b"b", b"c"), strings(&[("b", "2")]));
        assert_eq!(scan(&*state, b"c", b"b"), []);
        state.write(&rows(&[("empty", Some(""))])).unwrap();
        assert_eq!(state.get(b"empty").unwrap().as_deref(), Some(&b""[..]));
        state.write(&rows(&[("d", Some("5"))])).unwrap();
        state.flush().unwrap();
        state.write(&rows(&[("e", Some("never flushed"))])).unwrap();
        assert!(state.failure().is_none());
        drop((state, generations));
        let (_, generations) = open();
        assert_eq!(
            scan(&*generations.live(), b"", b"\xff"),
            strings(&[("b", "2"), ("c", "4"), ("d", "5"), ("empty", "")])
        );
    });
}

#[test]
fn scan_sees_a_consistent_snapshot_and_stops_on_break() {
    on_both_backends!(|open| {
        let (_, generations) = open();
        let state = generations.live();
        state.write(&rows(&[("b", Some("2")), ("c", Some("3"))])).unwrap();
        let mut visited = Vec::new();
        state
            .scan(b"a", b"z", &mut |row, _| {
                state.write(&rows(&[("bb", Some("new")), ("c", None)])).unwrap();
                assert_eq!(state.get(b"bb").unwrap().as_deref(), Some(&b"new"[..]));
                visited.push(row[0]);
                if row == b"c" { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            })
            .unwrap();
        assert_eq!(visited, b"abc");
    });
}

#[test]
fn replaced_generation_stays_readable_until_dropped() {
    on_both_backends!(|open| {
        let (mut log, mut generations) = open();
        let old = generations.live();
        let new = replace(&mut generations, &rows(&[("n", Some("new"))]), &mut log).unwrap();
        assert_eq!(scan(&*new, b"", b"\xff"), strings(&[("n", "new")]));
        assert_eq!(scan(&*generations.live(), b"", b"\xff"), strings(&[("n", "new")]));
        assert_eq!(old.get(b"a").unwrap().as_deref(), Some(&b"1"[..]));
        drop((old, new));
        replace(&mut generations, &rows(&[("m", Some("newer"))]), &mut log).unwrap();
        drop((log, generations));
        assert_eq!(scan(&*open().1.live(), b"", b"\xff"), strings(&[("m", "newer")]));
    });
}

/// Polls `condition` until it is true. Panics after ten seconds.
pub(super) fn eventually(condition: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < deadline, "condition not met within ten seconds");
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[test]
fn only_the_live_generation_remains_on_disk() {
    let dir = tempfile::tempdir().unwrap();
    let names = || {
        let entries = fs::read_dir(dir.path().join("state")).unwrap();
        let mut names: Vec<_> =
            entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    };
    let timeout = Duration::from_secs(60);
    let (mut log, mut generations) = create(dir.path(), &rows(&[]));
    replace(&mut generations, &rows(&[]), &mut log).unwrap();
    generations.close(timeout).unwrap();
    assert_eq!(names(), ["000002"]);
    drop(log);
    // Simulate a crash during a replace, which leaves an incomplete generation.
    fs::create_dir(dir.path().join("state/000003")).unwrap();
    let (mut log, mut generations) = open(dir.path());
    assert_eq!(names(), ["000002"]);
    replace(&mut generations, &rows(&[]), &mut log).unwrap();
    let reader = generations.live();
    let error = generations.close(Duration::from_millis(20)).unwrap_err();
    assert_eq!(error.code(), ErrorCode::StorageFailure, "close must fail while a reader holds the state");
    drop(reader);
    // The failed close did not join the thread that removes the previous generation.
    eventually(|| names() == ["000004"]);
}

/// Makes a generation with only `rows` the live one, as the installation of a snapshot does.
fn replace<G: Generations>(
    generations: &mut G,
    rows: &WriteBatch,
    log: &mut dyn RaftLog,
) -> Result<Arc<dyn State>> {
    generations.live().value_log().mark_referenced(&rows.changes);
    let mut builder = generations.begin()?;
    builder.write(rows)?;
    builder.finish()?;
    log.write(LogWrite { generation: Some(builder.persist()), ..LogWrite::default() })?;
    Ok(generations.activate(builder))
}
