//! Disk errors. A store that hits one reports it, rejects all further writes, and keeps serving reads.
//!
//! Errors are injected by redirecting an open file descriptor:
//!
//! - `/dev/full` fails every write.
//! - `/dev/null` accepts writes but fails `fsync`.
//! - `/proc/self/mem` fails reads at low offsets, which are never mapped.

use super::{create, entries, install, leveldb_context, open, replace};
use crate::error::ErrorCode;
use crate::store::disk::SystemDisk;
use crate::store::generation::{LevelDbBuilder, LevelDbGenerations};
use crate::store::keys;
use crate::store::leveldb::{LevelDbContext, LevelDbState};
use crate::store::log::{LogWrite, Membership, Position, RaftLog, SEGMENT_SIZE, SegmentLog};
use crate::store::state::{GenerationBuilder, Generations, State, WriteBatch};
use raft::eraftpb::ConfState;
use std::fs::{self, OpenOptions};
use std::ops::ControlFlow;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// Redirects to `device` every open descriptor for a file under `dir` whose name contains `name`.
fn redirect_open_files(dir: &Path, name: &str, device: &str) {
    let dir = dir.canonicalize().unwrap();
    let device = OpenOptions::new().read(true).write(true).open(device).unwrap();
    let mut redirected = 0;
    for entry in fs::read_dir("/proc/self/fd").unwrap() {
        let entry = entry.unwrap();
        let Ok(target) = fs::read_link(entry.path()) else {
            continue;
        };
        if target.starts_with(&dir) && target.file_name().unwrap().to_str().unwrap().contains(name) {
            let descriptor = entry.file_name().to_str().unwrap().parse().unwrap();
            // SAFETY: both descriptors are open, and the one being replaced belongs to a store owned by this
            // test.
            assert!(unsafe { libc::dup2(device.as_raw_fd(), descriptor) } >= 0);
            redirected += 1;
        }
    }
    assert!(redirected > 0, "no open file matches {name}");
}

fn rows(row: &str, value: &str) -> WriteBatch {
    let mut batch = WriteBatch::default();
    batch.put(row.into(), value.into());
    batch
}

fn append(log: &mut SegmentLog, indices: std::ops::Range<u64>) -> crate::error::Result<()> {
    log.write(LogWrite { entries: entries(indices, 1), ..LogWrite::default() })
}

#[test]
fn log_rejects_writes_after_a_disk_error_and_drops_cleanly() {
    for device in ["/dev/full", "/dev/null"] {
        let dir = tempfile::tempdir().unwrap();
        let disk = Arc::new(SystemDisk::new(dir.path()));
        let mut log = SegmentLog::create(disk, 7, SEGMENT_SIZE, ConfState::default()).unwrap();
        append(&mut log, 1..4).unwrap();
        redirect_open_files(dir.path(), "00000001.log", device);
        let error = append(&mut log, 4..5).unwrap_err();
        assert_eq!(error.code(), ErrorCode::StorageFailure);
        assert!(error.detail().contains(dir.path().to_str().unwrap()), "{error}");
        let retry_error = append(&mut log, 4..5).unwrap_err();
        assert!(retry_error.to_string().contains("failed earlier"), "{retry_error}");
        assert_eq!(log.sync_count(), 1, "the failed append must not count as durable");
        assert_eq!(log.entries(1, 4, u64::MAX).unwrap(), entries(1..4, 1));
        assert!(
            log.compact_to(2).is_err()
                && log
                    .reset(
                        Position { index: 9, term: 9 },
                        Membership { config: ConfState::default(), index: 9 },
                        2
                    )
                    .is_err()
        );
        assert_eq!(log.truncated(), Position { index: 0, term: 0 });
        drop(log);
    }
}

#[test]
fn state_on_a_full_disk_rejects_writes_but_serves_reads() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("db");
    let state = LevelDbState::open(&path, true, &leveldb_context()).unwrap();
    state.write(&rows("a", "1")).unwrap();
    redirect_open_files(&path, ".log", "/dev/full");
    let error = state.write(&rows("b", "2")).unwrap_err();
    assert_eq!(error.code(), ErrorCode::StorageFailure);
    assert!(error.detail().contains(path.to_str().unwrap()), "{error}");
    assert_eq!(state.failure().unwrap().detail(), error.detail());
    assert!(state.write(&rows("c", "3")).unwrap_err().to_string().contains("failed earlier"));
    assert!(state.flush().is_err());
    assert_eq!(state.get(b"a").unwrap().as_deref(), Some(&b"1"[..]));
}

/// Opens a state with rows `00` to `99` flushed to tables, and reads one row so that the table is open.
fn open_with_tables(path: &Path) -> Arc<LevelDbState> {
    let state =
        LevelDbState::open(path, true, &LevelDbContext { cache_size: 0, ..leveldb_context() }).unwrap();
    let mut batch = WriteBatch::default();
    for number in 0..100 {
        batch.put(format!("{number:02}").into(), vec![7; 1000]);
    }
    state.write(&batch).unwrap();
    state.flush().unwrap();
    assert_eq!(state.get(b"00").unwrap(), Some(vec![7; 1000]));
    state
}

#[test]
fn unreadable_sector_returns_an_error_instead_of_crashing() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("db");
    let state = open_with_tables(&path);
    redirect_open_files(&path, ".ldb", "/proc/self/mem");
    let error = state.get(b"99").unwrap_err();
    assert_eq!(error.code(), ErrorCode::Corrupt, "unreadable data must be reported as corrupt");
    assert!(error.detail().contains(path.to_str().unwrap()), "{error}");
    assert!(error.detail().contains("Input/output error"), "{error}");
    let scanned = state.scan(b"00", b"99", &mut |_, _| ControlFlow::Continue(()));
    assert_eq!(scanned.unwrap_err().code(), ErrorCode::Corrupt);
}

#[test]
fn unreadable_sector_during_compaction_is_reported_to_writers() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("db");
    let state = open_with_tables(&path);
    redirect_open_files(&path, ".ldb", "/proc/self/mem");
    let files = fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path());
    for table in files.filter(|file| file.extension().is_some_and(|extension| extension == "ldb")) {
        fs::remove_file(&table).unwrap();
        std::os::unix::fs::symlink("/proc/self/mem", &table).unwrap();
    }
    // Write within the existing key range, so that compaction has to merge the tables.
    state.write(&rows("50", "2")).unwrap();
    let flushed = state.flush();
    state.compact(b"00", b"99");
    let written = flushed.and_then(|()| state.write(&rows("51", "3")));
    assert!(written.is_err());
    let cause = state.failure().unwrap();
    assert_eq!(cause.code(), ErrorCode::Corrupt, "unreadable data must be reported as corrupt");
}

#[test]
fn table_truncated_while_open_returns_an_error_instead_of_crashing() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("db");
    let state = open_with_tables(&path);
    for entry in fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()) {
        if entry.extension().is_some_and(|extension| extension == "ldb") {
            OpenOptions::new().write(true).open(entry).unwrap().set_len(0).unwrap();
        }
    }
    let error = state.get(b"99").unwrap_err();
    assert_eq!(error.code(), ErrorCode::Corrupt);
    assert!(error.detail().contains(path.to_str().unwrap()), "{error}");
    assert!(state.write(&rows("a", "1")).is_err(), "a corrupt state must reject writes");
}

#[test]
fn flush_fails_if_the_manifest_cannot_be_synced() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("db");
    let state = LevelDbState::open(&path, true, &leveldb_context()).unwrap();
    state.write(&rows("a", "1")).unwrap();
    redirect_open_files(&path, "MANIFEST", "/dev/null");
    assert_eq!(state.flush().unwrap_err().code(), ErrorCode::StorageFailure);
    assert!(state.failure().is_some());
}

#[test]
fn failed_replace_keeps_the_old_generation() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, mut generations) = create(dir.path(), &rows("a", "1"));
    // Block the next generation's directory with a file.
    let next = dir.path().join("state/000002");
    fs::write(&next, "").unwrap();
    assert!(replace(&mut generations, &rows("b", "2"), &mut log).is_err());
    assert_eq!(generations.live().get(b"a").unwrap().as_deref(), Some(&b"1"[..]));
    generations.close(Duration::from_secs(60)).unwrap();
    fs::remove_file(next).unwrap();
    assert_eq!(open(dir.path()).1.live().get(b"a").unwrap().as_deref(), Some(&b"1"[..]));
}

/// Builds a complete generation whose last applied entry is index 7 of term 2.
fn build_generation(generations: &mut LevelDbGenerations) -> LevelDbBuilder {
    let mut built = generations.begin().unwrap();
    let mut counters = WriteBatch::default();
    counters.put(keys::COUNTERS_ROW.to_vec(), [7u64.to_le_bytes(), 2u64.to_le_bytes()].concat());
    built.write(&counters).unwrap();
    built.write(&rows("b", "2")).unwrap();
    built.finish().unwrap();
    built
}

#[test]
fn failed_install_keeps_both_generations_until_the_next_start() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, mut generations) = create(dir.path(), &rows("a", "1"));
    let built = build_generation(&mut generations);
    // Block the next log segment with a directory.
    let next = dir.path().join("log/00000002.log");
    fs::create_dir(&next).unwrap();
    assert!(install((&mut log, &mut generations), built, 7).is_err());
    assert_eq!(generations.live().get(b"a").unwrap().as_deref(), Some(&b"1"[..]));
    generations.close(Duration::from_secs(60)).unwrap();
    assert!(dir.path().join("state/000002").is_dir(), "the log may already refer to the new generation");
    fs::remove_dir(next).unwrap();
    drop(log);
    assert_eq!(open(dir.path()).1.live().get(b"a").unwrap().as_deref(), Some(&b"1"[..]));
    assert!(!dir.path().join("state/000002").exists());
}

#[test]
fn failed_build_does_not_affect_the_live_generation() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, mut generations) = create(dir.path(), &rows("a", "1"));
    let mut builder = generations.begin().unwrap();
    redirect_open_files(&dir.path().join("state/000002"), ".log", "/dev/full");
    assert_eq!(builder.write(&rows("b", "2")).unwrap_err().code(), ErrorCode::StorageFailure);
    assert!(builder.finish().is_err());
    drop(builder);
    generations.live().write(&rows("c", "3")).unwrap();
    let built = build_generation(&mut generations);
    let live = install((&mut log, &mut generations), built, 7).unwrap();
    assert_eq!(live.get(b"b").unwrap().as_deref(), Some(&b"2"[..]));
    drop(live);
    generations.close(Duration::from_secs(60)).unwrap();
    assert!(!dir.path().join("state/000002").exists());
}

#[test]
fn missing_database_is_not_recreated() {
    let dir = tempfile::tempdir().unwrap();
    let open = |create_new| LevelDbState::open(dir.path(), create_new, &leveldb_context());
    assert_eq!(open(false).err().unwrap().code(), ErrorCode::Corrupt);
    drop(open(true).unwrap());
    drop(open(false).unwrap());
    assert!(open(true).is_err(), "creating over an existing database must fail");
}
