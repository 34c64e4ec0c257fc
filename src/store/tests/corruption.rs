//! Tests for opening a data directory after a clean shutdown or a crash, and for rejecting corrupt or unrelated
//! directories.

use super::entry;
use crate::api::NodeKind;
use crate::error::{Error, ErrorCode, Result};
use crate::store::data_dir::{DataDir, Stores, available_space};
use crate::store::doubles::SeededRng;
use crate::store::fs_util;
use crate::store::identity::{self, Identity};
use crate::store::keys;
use crate::store::log::{LogWrite, Membership, Position, RaftLog};
use crate::store::state::{Generations, WriteBatch};
use raft::eraftpb::{ConfState, HardState};
use std::fs;
use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

const CACHE_SIZE: usize = 1 << 20;
const LAST_INDEX: u64 = 60;
const FLUSHED_INDEX: u64 = 40;
const COMPACTED_INDEX: u64 = 10;

fn counters(index: u64) -> Vec<u8> {
    let term = u64::from(index > 0);
    [index.to_le_bytes(), term.to_le_bytes()].concat()
}

fn value(index: u64) -> Vec<u8> {
    let mut rng = SeededRng::new(index);
    (0..500).map(|_| rng.next_u64() as u8).collect()
}

/// Returns the batch that is written when the entry at `index` is applied.
fn batch_for(index: u64) -> WriteBatch {
    let mut batch = WriteBatch::default();
    batch.put(keys::record(format!("key {:02}", index % 30).as_bytes()), value(index));
    batch.put(keys::COUNTERS_ROW.to_vec(), counters(index));
    batch
}

fn bootstrap(path: &Path) -> DataDir {
    let mut data_dir = DataDir::open(path, NodeKind::Worker).unwrap();
    let mut rows = WriteBatch::default();
    rows.put(keys::COUNTERS_ROW.to_vec(), counters(0));
    let membership = ConfState { voters: vec![1], ..ConfState::default() };
    data_dir.bootstrap(membership, &rows, CACHE_SIZE).unwrap();
    data_dir
}

fn write(stores: &mut Stores, indices: std::ops::RangeInclusive<u64>) {
    for index in indices {
        let hard_state = HardState { term: 1, vote: 1, commit: index, ..HardState::default() };
        let entries = vec![entry(index, 1, &value(index))];
        let write = LogWrite { entries, hard_state: Some(hard_state), ..LogWrite::default() };
        stores.log.write(write).unwrap();
        stores.state.live().write(&batch_for(index)).unwrap();
    }
}

/// Opens a new data directory with [`LAST_INDEX`] applied entries. The state is flushed up to
/// [`FLUSHED_INDEX`] and the log is compacted up to [`COMPACTED_INDEX`].
fn open_populated(path: &Path) -> (DataDir, Stores) {
    let mut data_dir = bootstrap(path);
    let mut stores = data_dir.open_stores(CACHE_SIZE).unwrap();
    write(&mut stores, 1..=FLUSHED_INDEX);
    stores.state.live().flush().unwrap();
    stores.log.compact_to(COMPACTED_INDEX).unwrap();
    write(&mut stores, FLUSHED_INDEX + 1..=LAST_INDEX);
    (data_dir, stores)
}

/// Opens a data directory, replays the log onto the state as a replica would, and checks every row.
fn verify(path: &Path) -> Result<()> {
    let mut data_dir = DataDir::open(path, NodeKind::Worker)?;
    if !data_dir.is_bootstrapped() {
        return Err(Error::new(ErrorCode::Corrupt, format!("{} is no longer bootstrapped", path.display())));
    }
    let stores = data_dir.open_stores(CACHE_SIZE)?;
    let state = stores.state.live();
    let (applied, _) = keys::decode_applied(&state.get(&keys::COUNTERS_ROW)?.unwrap())?;
    assert_eq!(stores.log.last_index(), LAST_INDEX, "log entries were lost");
    for index in applied + 1..=LAST_INDEX {
        let entries = stores.log.entries(index, index + 1, u64::MAX)?;
        assert_eq!(entries, [entry(index, 1, &value(index))], "wrong log entry");
        state.write(&batch_for(index))?;
    }
    let (from, to) = keys::RECORDS;
    let mut count = 0;
    state.scan(from, to, &mut |row, bytes| {
        let number: u64 = std::str::from_utf8(&row[5..]).unwrap().parse().unwrap();
        let newest = (LAST_INDEX - 29..=LAST_INDEX).find(|index| index % 30 == number).unwrap();
        assert_eq!(bytes, value(newest), "wrong value");
        count += 1;
        ControlFlow::Continue(())
    })?;
    assert_eq!(count, 30, "rows were lost");
    for number in 0..30 {
        let row = keys::record(format!("key {number:02}").as_bytes());
        assert!(state.get(&row)?.is_some(), "row {number} is missing");
    }
    Ok(())
}

pub(super) fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).unwrap();
        }
    }
}

fn all_files(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(all_files(&path));
        } else {
            files.push(path);
        }
    }
    files.sort();
    files
}

#[test]
fn closed_directory_can_be_copied_and_counts_starts() {
    let dir = tempfile::tempdir().unwrap();
    let original = dir.path().join("one");
    let copied = dir.path().join("two");
    let (mut data_dir, stores) = open_populated(&original);
    data_dir.close_stores(stores).unwrap();
    assert_eq!(data_dir.identity().start_count, 1);
    // The directory is still locked, but its stores are closed.
    copy_dir(&original, &copied);
    verify(&copied).unwrap();
    let stores = data_dir.open_stores(CACHE_SIZE).unwrap();
    assert_eq!(data_dir.identity().start_count, 2);
    assert_eq!(
        stores.log.membership(),
        Membership { config: ConfState { voters: vec![1], ..ConfState::default() }, index: 0 }
    );
    drop((stores, data_dir));
    assert_eq!(identity::read(&original).unwrap().unwrap().start_count, 2);
    verify(&original).unwrap();
}

#[test]
fn write_ahead_logs_are_ignored_after_a_close_or_a_crash() {
    let dir = tempfile::tempdir().unwrap();
    for closed in [false, true] {
        for content in ["", "garbage"] {
            let path = dir.path().join(format!("{closed}{content}"));
            let copied = dir.path().join(format!("copy {closed}{content}"));
            let (data_dir, stores) = open_populated(&path);
            if closed {
                data_dir.close_stores(stores).unwrap();
                copy_dir(&path, &copied);
            } else {
                // Copying an open directory gives the same result as `kill -9`.
                copy_dir(&path, &copied);
            }
            // Write-ahead logs are never synced, so they may contain anything after a power loss.
            let state = copied.join("state/000001");
            let logs: Vec<PathBuf> = all_files(&state)
                .into_iter()
                .filter(|file| file.extension().is_some_and(|extension| extension == "log"))
                .collect();
            assert!(!logs.is_empty());
            logs.iter().for_each(|log| fs::write(log, content).unwrap());
            fs::write(state.join("000001.log"), content).unwrap();
            let mut data_dir = DataDir::open(&copied, NodeKind::Worker).unwrap();
            let stores = data_dir.open_stores(CACHE_SIZE).unwrap();
            let counters = stores.state.live().get(&keys::COUNTERS_ROW).unwrap().unwrap();
            assert_eq!(
                keys::decode_applied(&counters).unwrap().0,
                if closed { LAST_INDEX } else { FLUSHED_INDEX }
            );
            drop((stores, data_dir));
            verify(&copied).unwrap();
        }
    }
}

#[test]
fn log_shorter_than_the_state_is_reported_as_corrupt() {
    let dir = tempfile::tempdir().unwrap();
    let (data_dir, stores) = open_populated(dir.path());
    stores.state.live().flush().unwrap();
    drop((stores, data_dir));
    let log = dir.path().join("log/00000001.log");
    let bytes = fs::read(&log).unwrap();
    let end = bytes.iter().rposition(|byte| *byte != 0).unwrap();
    fs::write(&log, &bytes[..end - 10]).unwrap();
    for _ in 0..2 {
        let error = verify(dir.path()).unwrap_err();
        assert_eq!(error.code(), ErrorCode::Corrupt);
        assert!(error.detail().contains("the log ends before"), "{error}");
        assert!(error.detail().contains("/log"), "{error}");
    }
}

#[test]
fn interrupted_bootstrap_can_be_retried() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = bootstrap(dir.path());
    let identity = data_dir.identity().clone();
    drop(data_dir);
    identity::write(dir.path(), &Identity { bootstrapped: false, ..identity }).unwrap();
    let mut data_dir = DataDir::open(dir.path(), NodeKind::Worker).unwrap();
    assert!(!data_dir.is_bootstrapped());
    assert_eq!(data_dir.open_stores(CACHE_SIZE).err().unwrap().code(), ErrorCode::Conflict);
    drop(data_dir);
    let mut data_dir = bootstrap(dir.path());
    let stores = data_dir.open_stores(CACHE_SIZE).unwrap();
    assert_eq!((stores.log.truncated(), stores.log.last_index()), (Position { index: 0, term: 0 }, 0));
    drop(stores);
    let result = data_dir.bootstrap(ConfState::default(), &WriteBatch::default(), CACHE_SIZE);
    assert_eq!(result.unwrap_err().code(), ErrorCode::Conflict);
}

#[test]
fn unrelated_directory_is_rejected_and_not_modified() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("cat.jpg"), "meow").unwrap();
    let error = DataDir::open(dir.path(), NodeKind::Worker).err().unwrap();
    assert_eq!(error.code(), ErrorCode::IncompatibleDataDir);
    assert!(error.to_string().contains("choose another --data"), "{error}");
    assert_eq!(all_files(dir.path()).len(), 1);
    let file = dir.path().join("cat.jpg");
    assert_eq!(DataDir::open(&file, NodeKind::Worker).err().unwrap().code(), ErrorCode::Io);
}

#[test]
fn locked_directory_or_wrong_role_is_rejected() {
    let parent = tempfile::tempdir().unwrap();
    let path = parent.path().join("a/b");
    let mut data_dir = DataDir::open(&path, NodeKind::Master).unwrap();
    data_dir.save_identity(Identity { index: Some(3), ..data_dir.identity().clone() }).unwrap();
    let error = DataDir::open(&path, NodeKind::Master).err().unwrap();
    assert_eq!(error.code(), ErrorCode::DataDirInUse);
    let holder = format!("is in use by process {}", std::process::id());
    assert!(error.to_string().contains(&holder), "{error}");
    assert!(available_space(data_dir.path()).unwrap().bytes > 0);
    let uuid = data_dir.identity().uuid.clone();
    drop(data_dir);
    let error = DataDir::open(&path, NodeKind::Worker).err().unwrap();
    assert_eq!(error.code(), ErrorCode::IncompatibleDataDir);
    assert!(error.to_string().contains("belongs to a master"), "{error}");
    assert_eq!(DataDir::open(&path, NodeKind::Master).unwrap().identity().uuid, uuid);
    use std::os::unix::fs::PermissionsExt;
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o700);
}

#[test]
fn interrupted_first_start_is_retried_but_a_missing_identity_is_corruption() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("LOCK"), "process 1 (worker)").unwrap();
    fs::write(dir.path().join("identity.json.tmp"), "{").unwrap();
    drop(bootstrap(dir.path()));
    fs::remove_file(dir.path().join("identity.json")).unwrap();
    for _ in 0..2 {
        let error = DataDir::open(dir.path(), NodeKind::Worker).err().unwrap();
        assert_eq!(error.code(), ErrorCode::Corrupt);
        assert!(error.detail().contains("identity.json"), "{error}");
        let _ = fs::remove_file(dir.path().join("LOCK"));
    }
}

#[test]
fn missing_stores_are_reported_as_corrupt() {
    for name in ["log", "state", "state/000001", "state/000001/CURRENT"] {
        let dir = tempfile::tempdir().unwrap();
        drop(open_populated(dir.path()));
        let path = dir.path().join(name);
        if path.is_dir() {
            fs::remove_dir_all(&path).unwrap()
        } else {
            fs::remove_file(&path).unwrap()
        }
        let error = verify(dir.path()).unwrap_err();
        assert_eq!(error.code(), ErrorCode::Corrupt, "{name}");
        assert!(error.detail().contains(path.to_str().unwrap()), "{name}: {error}");
    }
}

#[test]
fn creation_failure_reports_the_path_and_the_cause() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    fs::write(&file, "").unwrap();
    let error = DataDir::open(&file.join("data"), NodeKind::Worker).err().unwrap();
    assert_eq!(error.code(), ErrorCode::Io);
    assert!(error.to_string().contains("file/data"), "{error}");
    assert!(error.to_string().contains("Not a directory"), "{error}");
    use std::os::unix::ffi::OsStrExt;
    let non_utf8 = dir.path().join(std::ffi::OsStr::from_bytes(b"caf\xe9"));
    assert_eq!(DataDir::open(&non_utf8, NodeKind::Worker).err().unwrap().code(), ErrorCode::Io);
}

/// Verifies a directory that was deliberately corrupted. Returns true if all data is still correct, and false
/// if the corruption was reported with a path inside the directory. Panics on any other outcome.
fn survives_corruption(path: &Path, case: &str) -> bool {
    match catch_unwind(AssertUnwindSafe(|| verify(path))) {
        Ok(Ok(())) => true,
        Ok(Err(error)) => {
            assert!(
                matches!(error.code(), ErrorCode::Corrupt | ErrorCode::IncompatibleDataDir),
                "{case}: {error}"
            );
            assert!(
                error.detail().contains(path.to_str().unwrap()),
                "{case}: the error names no file: {error}"
            );
            false
        }
        Err(_) => panic!("{case}: wrong data, lost data or a panic"),
    }
}

#[test]
fn corruption_in_a_closed_directory_is_harmless_or_reported() {
    let dir = tempfile::tempdir().unwrap();
    let good = dir.path().join("good");
    let bad = dir.path().join("bad");
    let (mut data_dir, stores) = open_populated(&good);
    data_dir.close_stores(stores).unwrap();
    // Reopen the stores so that there is more than one table.
    let mut stores = data_dir.open_stores(CACHE_SIZE).unwrap();
    let hard_state = HardState { term: 1, vote: 1, commit: LAST_INDEX, ..HardState::default() };
    stores.log.write(LogWrite { hard_state: Some(hard_state), ..LogWrite::default() }).unwrap();
    data_dir.close_stores(stores).unwrap();
    drop(data_dir);
    let files = all_files(&good);
    let mut rng = SeededRng::new(7);
    let mut harmless = Vec::new();
    for round in 0..240 {
        let file = &files[round % files.len()];
        let name = file.strip_prefix(&good).unwrap();
        let mut bytes = fs::read(file).unwrap();
        if bytes.is_empty() {
            continue;
        }
        let _ = fs::remove_dir_all(&bad);
        copy_dir(&good, &bad);
        let position = rng.up_to(bytes.len() - 1);
        let case = if round / files.len() % 4 == 3 {
            bytes.truncate(position);
            format!("{} truncated to {position}", name.display())
        } else {
            let bit = rng.up_to(7);
            bytes[position] ^= 1 << bit;
            format!("{} bit {bit} of byte {position}", name.display())
        };
        fs::write(bad.join(name), &bytes).unwrap();
        if survives_corruption(&bad, &case) {
            harmless.push(case);
        } else {
            // Opening must not destroy the evidence: a second attempt has to fail too.
            assert!(!survives_corruption(&bad, &case), "{case}: corruption was detected only once");
        }
    }
    // Corruption may go unnoticed only in lock files, the recorded end of the log, LevelDB's info log and
    // write-ahead logs, and tiny tables that hold nothing but a flush marker. A truncated manifest may have
    // lost only such tables.
    let is_flush_marker =
        |file: &&PathBuf| file.extension() == Some("ldb".as_ref()) && file.metadata().unwrap().len() < 300;
    let flush_markers: Vec<_> = files
        .iter()
        .filter(is_flush_marker)
        .map(|file| file.file_name().unwrap().to_str().unwrap())
        .collect();
    harmless.retain(|case| {
        !["LOCK", "log/end", "/LOG", ".log ", "MANIFEST-"]
            .iter()
            .chain(&flush_markers)
            .any(|name| case.contains(name))
    });
    assert_eq!(harmless, Vec::<String>::new());
}

#[test]
fn corruption_in_a_crashed_directory_is_harmless_or_reported() {
    let dir = tempfile::tempdir().unwrap();
    let good = dir.path().join("good");
    let bad = dir.path().join("bad");
    let (data_dir, stores) = open_populated(&dir.path().join("live"));
    // Flush first. Corruption of a final entry that exists only in the log is indistinguishable from a torn
    // write.
    stores.state.live().flush().unwrap();
    copy_dir(&dir.path().join("live"), &good);
    drop((stores, data_dir));
    let files = all_files(&good);
    let mut rng = SeededRng::new(11);
    for round in 0..200 {
        let file = &files[round % files.len()];
        let name = file.strip_prefix(&good).unwrap();
        let mut bytes = fs::read(file).unwrap();
        // Skip the zero padding at the end of the log.
        let end = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
        if end == 0 {
            continue;
        }
        let _ = fs::remove_dir_all(&bad);
        copy_dir(&good, &bad);
        let position = rng.up_to(end);
        bytes[position] ^= 1 << rng.up_to(7);
        fs::write(bad.join(name), &bytes).unwrap();
        survives_corruption(&bad, &format!("{} byte {position}", name.display()));
    }
}

#[test]
fn every_byte_of_the_metadata_files_is_checked() {
    let dir = tempfile::tempdir().unwrap();
    let good = dir.path().join("good");
    let bad = dir.path().join("bad");
    let (data_dir, stores) = open_populated(&good);
    data_dir.close_stores(stores).unwrap();
    drop(data_dir);
    for name in ["identity.json", "state/000001/CURRENT"] {
        copy_dir(&good, &bad);
        let bytes = fs::read(good.join(name)).unwrap();
        for position in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[position] ^= 1 << (position % 8);
            fs::write(bad.join(name), &flipped).unwrap();
            assert!(!survives_corruption(&bad, &format!("{name} byte {position}")));
        }
        fs::write(bad.join(name), &bytes).unwrap();
    }
    fs_util::sync_dir(&bad).unwrap();
    verify(&bad).unwrap();
}
