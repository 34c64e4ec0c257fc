//! Tests that inspection detects corruption and never modifies the directory.

use super::*;
use crate::api::NodeKind;
use crate::api::slots::slot;
use crate::store::data_dir::{DataDir, Stores};
use crate::store::keys;
use crate::store::log::{LogWrite, RaftLog as _};
use crate::store::record::ChunkLayout;
use crate::store::record::{Meta, checksum, encode};
use crate::store::state::{Generations as _, WriteBatch};
use raft::eraftpb::{ConfState, Entry, HardState};
use std::collections::BTreeMap;
use std::time::SystemTime;

const CACHE_SIZE: usize = 1 << 20;

fn encode_row(value: &[u8]) -> Vec<u8> {
    encode(&Meta { version: 1, modified: 1, checksum: checksum(value), ..Meta::default() }, value)
}

/// Returns the row key of chunk `number` of the large value.
fn chunk_row(number: u32) -> Vec<u8> {
    keys::chunk(slot(b"large"), 7, number)
}

/// Opens a new data directory with 100 small values and one value of two chunks, of which only the first
/// `chunk_count` are stored.
fn open_populated(path: &Path, chunk_count: u32) -> (DataDir, Stores) {
    let mut dir = DataDir::open(path, NodeKind::Worker).unwrap();
    let counters = |index: u64| [index.to_le_bytes(), u64::from(index > 0).to_le_bytes()].concat();
    let mut rows = WriteBatch::default();
    rows.put(keys::COUNTERS_ROW.to_vec(), counters(0));
    dir.bootstrap(ConfState { voters: vec![1], ..ConfState::default() }, &rows, CACHE_SIZE).unwrap();
    let mut stores = dir.open_stores(CACHE_SIZE).unwrap();
    let mut batch = WriteBatch::default();
    batch.put(keys::COUNTERS_ROW.to_vec(), counters(1));
    let large =
        Meta { size: 500, chunks: Some(ChunkLayout { upload: 7, chunk_size: 300 }), ..Meta::default() };
    batch.put(keys::record(b"large"), encode(&large, &[]));
    for number in 0..chunk_count {
        batch.put(chunk_row(number), encode_row(&[7; 250]));
    }
    for number in 0..100 {
        batch.put(keys::record(format!("key {number}").as_bytes()), encode_row(&[number; 300]));
    }
    let hard_state = Some(HardState { term: 1, vote: 1, commit: 1, ..HardState::default() });
    let entries = vec![Entry { index: 1, term: 1, data: vec![7; 500].into(), ..Entry::default() }];
    stores.log.write(LogWrite { entries, hard_state, ..LogWrite::default() }).unwrap();
    stores.state.live().write(&batch).unwrap();
    (dir, stores)
}

fn create_closed(path: &Path, chunk_count: u32) {
    let (dir, stores) = open_populated(path, chunk_count);
    dir.close_stores(stores).unwrap();
}

/// Returns the content and modification time of every file under `path`.
fn snapshot_files(path: &Path) -> BTreeMap<PathBuf, (Vec<u8>, SystemTime)> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(path).unwrap().flatten() {
        let path = entry.path();
        if path.is_dir() {
            files.extend(snapshot_files(&path));
        } else {
            files.insert(
                path.clone(),
                (fs::read(&path).unwrap(), entry.metadata().unwrap().modified().unwrap()),
            );
        }
    }
    files
}

/// Inspects `path`, asserting that progress is monotonic and that no file changes.
fn inspect_checked(path: &Path) -> Result<InspectionReport> {
    let before = snapshot_files(path);
    let mut last = (0, 0);
    let report = inspect(path, crate::kv::verify::verify_state, &mut |done, total| {
        assert!(done >= last.0 && total >= done);
        last = (done, total);
    });
    assert!(snapshot_files(path) == before, "inspection modified the directory");
    report
}

fn flip_bit(file: &Path, offset: usize) {
    let mut bytes = fs::read(file).unwrap();
    bytes[offset] ^= 1;
    fs::write(file, bytes).unwrap();
}

fn find_file(path: &Path, extension: &str) -> PathBuf {
    snapshot_files(path)
        .into_keys()
        .find(|path| path.extension().is_some_and(|actual| actual == extension))
        .unwrap()
}

#[test]
fn cleanly_closed_directory_is_intact() {
    let dir = tempfile::tempdir().unwrap();
    create_closed(dir.path(), 2);
    let report = inspect_checked(dir.path()).unwrap();
    assert!(report.is_intact(), "{report:?}");
    assert_eq!(report.note, None);
    let stats = report.values.unwrap();
    assert_eq!(stats.keys, 101);
    assert!(stats.bytes > 30_500, "chunks must be counted: {stats:?}");
    // A copy of the directory may lack the lock file.
    fs::remove_file(dir.path().join(fs_util::LOCK_FILE)).unwrap();
    assert!(inspect_checked(dir.path()).unwrap().is_intact());
}

#[test]
fn directory_of_a_killed_node_is_intact() {
    let dir = tempfile::tempdir().unwrap();
    let copy = tempfile::tempdir().unwrap();
    let path = dir.path().join("data");
    let (data_dir, stores) = open_populated(&path, 2);
    assert_eq!(
        inspect(&path, crate::kv::verify::verify_state, &mut |_, _| ()).unwrap_err().code(),
        ErrorCode::DataDirInUse,
        "a locked directory must be rejected"
    );
    stores.state.live().flush().unwrap();
    let killed = copy.path().join("data");
    for (file, (bytes, _)) in snapshot_files(&path) {
        let target = killed.join(file.strip_prefix(&path).unwrap());
        fs::create_dir_all(target.parent().unwrap()).unwrap();
        fs::write(target, bytes).unwrap();
    }
    drop((data_dir, stores));
    let report = inspect_checked(&killed).unwrap();
    assert!(report.is_intact(), "{report:?}");
    let stats = report.values.as_ref().unwrap();
    assert_eq!(stats.keys, 101, "all flushed keys must be found");
}

#[test]
fn missing_chunk_makes_its_key_unrecoverable() {
    let dir = tempfile::tempdir().unwrap();
    create_closed(dir.path(), 1);
    let report = inspect_checked(dir.path()).unwrap();
    assert!(!report.is_intact() && report.corruption.is_none());
    let stats = report.values.unwrap();
    assert_eq!((stats.unrecoverable, &stats.unrecoverable_keys[0].0[..]), (1, &b"large"[..]));
}

#[test]
fn corruption_is_detected_in_every_file_type() {
    for (extension, offset) in [("ldb", 20), ("log", 10)] {
        let dir = tempfile::tempdir().unwrap();
        create_closed(dir.path(), 2);
        let file = find_file(dir.path(), extension).canonicalize().unwrap();
        flip_bit(&file, offset);
        let report = inspect_checked(dir.path()).unwrap();
        let corruption = report.corruption.unwrap();
        // LevelDB does not report which of its files is corrupt.
        let expected_path = if extension == "ldb" { file.parent().unwrap() } else { &file };
        assert!(corruption.contains(expected_path.to_str().unwrap()), "{extension}: {corruption}");
        assert!(report.values.is_none());
    }
    let dir = tempfile::tempdir().unwrap();
    create_closed(dir.path(), 2);
    flip_bit(&dir.path().join(identity::FILE_NAME), 30);
    assert_eq!(inspect_checked(dir.path()).unwrap_err().code(), ErrorCode::Corrupt);
    let empty = tempfile::tempdir().unwrap();
    assert_eq!(inspect_checked(empty.path()).unwrap_err().code(), ErrorCode::IncompatibleDataDir);
}

#[test]
fn corrupt_record_or_chunk_makes_its_key_unrecoverable() {
    let dir = tempfile::tempdir().unwrap();
    let (data_dir, stores) = open_populated(dir.path(), 2);
    let mut batch = WriteBatch::default();
    for row_key in [keys::record(b"key 7"), chunk_row(1)] {
        let mut corrupted = encode_row(b"happy");
        *corrupted.last_mut().unwrap() ^= 1;
        batch.put(row_key, corrupted);
    }
    stores.state.live().write(&batch).unwrap();
    data_dir.close_stores(stores).unwrap();
    drop(data_dir);
    let unrecoverable = inspect_checked(dir.path()).unwrap().values.unwrap().unrecoverable_keys;
    assert_eq!(unrecoverable.iter().map(|key| &key.0[..]).collect::<Vec<_>>(), [&b"key 7"[..], b"large"]);
}
