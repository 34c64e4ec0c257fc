//! Disks that return errors: a store latches, says so, and goes on being read.
//!
//! A file that a library has open is replaced under its descriptor by a device: `/dev/full` refuses every byte,
//! `/dev/null` takes them and refuses to be synced; the process's own memory, of which the first bytes are never there,
//! refuses to be read.

use super::disk::SystemDisk;
use super::generation::{LevelDbBuilder, LevelDbGenerations};
use super::keys;
use super::leveldb::{LevelDbContext, LevelDbState};
use super::log::{LogWrite, RaftLog, SEGMENT_SIZE, SegmentLog};
use super::state::{Batch, GenerationBuilder, Generations, State};
use super::suite_test::{create, entries, install, leveldb_context, open};
use crate::error::ErrorCode;
use raft::eraftpb::ConfState;
use std::fs::{self, OpenOptions};
use std::ops::ControlFlow;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// Puts `device` under every descriptor of this process that writes to a file in `folder` with this extension or
/// beginning.
fn replace(folder: &Path, name: &str, device: &str) {
    let folder = folder.canonicalize().unwrap();
    let device = OpenOptions::new().read(true).write(true).open(device).unwrap();
    let mut replaced = 0;
    for entry in fs::read_dir("/proc/self/fd").unwrap() {
        let entry = entry.unwrap();
        let Ok(target) = fs::read_link(entry.path()) else {
            continue;
        };
        if target.starts_with(&folder) && target.file_name().unwrap().to_str().unwrap().contains(name) {
            let descriptor = entry.file_name().to_str().unwrap().parse().unwrap();
            // SAFETY: both descriptors are open; the one that is replaced belongs to a store of this test.
            assert!(unsafe { libc::dup2(device.as_raw_fd(), descriptor) } >= 0);
            replaced += 1;
        }
    }
    assert!(replaced > 0, "no {name} is open");
}

fn rows(row: &str, value: &str) -> Batch {
    let mut batch = Batch::default();
    batch.put(row.into(), value.into());
    batch
}

fn append(log: &mut SegmentLog, indices: std::ops::Range<u64>) -> crate::error::Result<()> {
    log.write(LogWrite { entries: entries(indices, 1), ..LogWrite::default() })
}

#[test]
fn a_log_on_a_full_or_failing_disk_latches_and_is_dropped_quietly() {
    for device in ["/dev/full", "/dev/null"] {
        let folder = tempfile::tempdir().unwrap();
        let disk = Arc::new(SystemDisk::new(folder.path()));
        let mut log = SegmentLog::create(disk, 7, SEGMENT_SIZE, ConfState::default()).unwrap();
        append(&mut log, 1..4).unwrap();
        replace(folder.path(), "00000001.log", device);
        let error = append(&mut log, 4..5).unwrap_err();
        assert_eq!(error.code(), ErrorCode::StorageFailure);
        assert!(error.detail().contains(folder.path().to_str().unwrap()), "{error}");
        let again = append(&mut log, 4..5).unwrap_err();
        assert!(again.to_string().contains("failed earlier"), "{again}");
        assert_eq!((log.last_index(), log.sync_count()), (3, 1), "what was not written is not there");
        assert_eq!(log.entries(1, 9, u64::MAX).unwrap(), entries(1..4, 1));
        assert!(log.compact_to(2).is_err() && log.reset(9, 9, (ConfState::default(), 9), 2).is_err());
        assert_eq!(log.truncated(), (0, 0));
        drop(log);
    }
}

#[test]
fn a_state_on_a_full_disk_latches_and_is_still_read() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("db");
    let state = LevelDbState::open(&path, true, &leveldb_context()).unwrap();
    state.write(&rows("a", "1")).unwrap();
    replace(&path, ".log", "/dev/full");
    let error = state.write(&rows("b", "2")).unwrap_err();
    assert_eq!(error.code(), ErrorCode::StorageFailure);
    assert!(error.detail().contains(path.to_str().unwrap()), "{error}");
    assert_eq!(state.failure().unwrap().detail(), error.detail());
    assert!(state.write(&rows("c", "3")).unwrap_err().to_string().contains("failed earlier"));
    assert!(state.flush().is_err());
    assert_eq!(state.get(b"a").unwrap().as_deref(), Some(&b"1"[..]));
}

/// A state whose rows `00` to `99` are in tables, the row `00` having been read from there.
fn in_tables(path: &Path) -> Arc<LevelDbState> {
    let state =
        LevelDbState::open(path, true, &LevelDbContext { cache_size: 0, ..leveldb_context() }).unwrap();
    let mut batch = Batch::default();
    for number in 0..100 {
        batch.put(format!("{number:02}").into(), vec![7; 1000]);
    }
    state.write(&batch).unwrap();
    state.flush().unwrap();
    assert_eq!(state.get(b"00").unwrap(), Some(vec![7; 1000]));
    state
}

#[test]
fn a_sector_that_cannot_be_read_is_an_error_and_not_the_end_of_the_process() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("db");
    let state = in_tables(&path);
    replace(&path, ".ldb", "/proc/self/mem");
    let error = state.get(b"99").unwrap_err();
    assert_eq!(error.code(), ErrorCode::Corrupt, "others may have what cannot be read here");
    assert!(error.detail().contains(path.to_str().unwrap()), "{error}");
    assert!(error.detail().contains("Input/output error"), "{error}");
    let scanned = state.scan(b"00", b"99", &mut |_, _| ControlFlow::Continue(()));
    assert_eq!(scanned.unwrap_err().code(), ErrorCode::Corrupt);
}

#[test]
fn a_sector_that_a_compaction_cannot_read_is_damage_to_who_writes() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("db");
    let state = in_tables(&path);
    replace(&path, ".ldb", "/proc/self/mem");
    let files = fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path());
    for table in files.filter(|file| file.extension().is_some_and(|extension| extension == "ldb")) {
        fs::remove_file(&table).unwrap();
        std::os::unix::fs::symlink("/proc/self/mem", &table).unwrap();
    }
    // Rows between the others: the tables are merged.
    state.write(&rows("50", "2")).unwrap();
    let flushed = state.flush();
    state.compact(b"00", b"99");
    let written = flushed.and_then(|()| state.write(&rows("51", "3")));
    assert_eq!(written.unwrap_err().code(), ErrorCode::Corrupt, "others may have what cannot be read here");
}

#[test]
fn a_table_that_is_cut_under_an_open_state_is_damage_and_not_the_end_of_the_process() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("db");
    let state = in_tables(&path);
    for entry in fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()) {
        if entry.extension().is_some_and(|extension| extension == "ldb") {
            OpenOptions::new().write(true).open(entry).unwrap().set_len(0).unwrap();
        }
    }
    let error = state.get(b"99").unwrap_err();
    assert_eq!(error.code(), ErrorCode::Corrupt);
    assert!(error.detail().contains(path.to_str().unwrap()), "{error}");
    assert!(state.write(&rows("a", "1")).is_err(), "a damaged state is not written");
}

#[test]
fn a_flush_whose_manifest_is_not_synced_does_not_succeed() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("db");
    let state = LevelDbState::open(&path, true, &leveldb_context()).unwrap();
    state.write(&rows("a", "1")).unwrap();
    replace(&path, "MANIFEST", "/dev/null");
    assert_eq!(state.flush().unwrap_err().code(), ErrorCode::StorageFailure);
    assert!(state.failure().is_some());
}

#[test]
fn a_replace_that_fails_leaves_the_old_generation_to_the_next_start() {
    let folder = tempfile::tempdir().unwrap();
    let (mut log, mut generations) = create(folder.path(), &rows("a", "1"));
    // A file stands where the next generation wants to be.
    let next = folder.path().join("state/000002");
    fs::write(&next, "").unwrap();
    assert!(generations.replace(&rows("b", "2"), &mut log).is_err());
    assert_eq!(generations.live().get(b"a").unwrap().as_deref(), Some(&b"1"[..]));
    generations.close(Duration::from_secs(10)).unwrap();
    fs::remove_file(next).unwrap();
    assert_eq!(open(folder.path()).1.live().get(b"a").unwrap().as_deref(), Some(&b"1"[..]));
}

/// A finished generation that has applied entry 7 of term 2.
fn built(generations: &mut LevelDbGenerations) -> LevelDbBuilder {
    let mut built = generations.begin().unwrap();
    let mut counters = Batch::default();
    counters.put(keys::COUNTERS_ROW.to_vec(), [7u64.to_le_bytes(), 2u64.to_le_bytes()].concat());
    built.write(&counters).unwrap();
    built.write(&rows("b", "2")).unwrap();
    built.finish().unwrap();
    built
}

#[test]
fn an_install_that_fails_leaves_either_generation_to_the_next_start() {
    let folder = tempfile::tempdir().unwrap();
    let (mut log, mut generations) = create(folder.path(), &rows("a", "1"));
    let built = built(&mut generations);
    // A folder stands where the next segment wants to be.
    let next = folder.path().join("log/00000002.log");
    fs::create_dir(&next).unwrap();
    assert!(install((&mut log, &mut generations), built, 7).is_err());
    assert_eq!(generations.live().get(b"a").unwrap().as_deref(), Some(&b"1"[..]));
    generations.close(Duration::from_secs(10)).unwrap();
    assert!(folder.path().join("state/000002").is_dir(), "it may be the live one");
    fs::remove_dir(next).unwrap();
    drop(log);
    assert_eq!(open(folder.path()).1.live().get(b"a").unwrap().as_deref(), Some(&b"1"[..]));
    assert!(!folder.path().join("state/000002").exists());
}

#[test]
fn a_generation_that_cannot_be_filled_does_not_harm_the_live_one() {
    let folder = tempfile::tempdir().unwrap();
    let (mut log, mut generations) = create(folder.path(), &rows("a", "1"));
    let mut building = generations.begin().unwrap();
    replace(&folder.path().join("state/000002"), ".log", "/dev/full");
    assert_eq!(building.write(&rows("b", "2")).unwrap_err().code(), ErrorCode::StorageFailure);
    assert!(building.finish().is_err());
    drop(building);
    generations.live().write(&rows("c", "3")).unwrap();
    let built = built(&mut generations);
    let live = install((&mut log, &mut generations), built, 7).unwrap();
    assert_eq!(live.get(b"b").unwrap().as_deref(), Some(&b"2"[..]));
    drop(live);
    generations.close(Duration::from_secs(10)).unwrap();
    assert!(!folder.path().join("state/000002").exists());
}

#[test]
fn a_missing_database_is_never_made_anew() {
    let folder = tempfile::tempdir().unwrap();
    let open = |new| LevelDbState::open(folder.path(), new, &leveldb_context());
    assert_eq!(open(false).err().unwrap().code(), ErrorCode::Corrupt);
    drop(open(true).unwrap());
    drop(open(false).unwrap());
    assert!(open(true).is_err(), "one is there already");
}
