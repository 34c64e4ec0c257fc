//! Closed folders, crashed ones, and ones with a flipped byte: each is left as it is.

use super::*;
use crate::store::data_dir::{DataDir, Stores};
use crate::store::identity::Role;
use crate::store::log::{LogWrite, RaftLog as _};
use crate::store::record::ChunkLayout;
use crate::store::record::{Meta, checksum, encode};
use crate::store::state::{Batch, Generations as _};
use raft::eraftpb::{ConfState, Entry, HardState};
use std::collections::BTreeMap;
use std::time::SystemTime;

const CACHE: usize = 1 << 20;

fn row(value: &[u8]) -> Vec<u8> {
    encode(&Meta { version: 1, modified: 1, checksum: checksum(value), ..Meta::default() }, value)
}

/// The row of part `number` of the large value.
fn part(number: u32) -> Vec<u8> {
    keys::chunk(slot(b"large"), 7, number)
}

/// A folder with 100 small values and one of two parts, of which `parts` are there; it is open.
fn filled(path: &Path, parts: u32) -> (DataDir, Stores) {
    let mut folder = DataDir::open(path, Role::Worker).unwrap();
    let counters = |index: u64| [index.to_le_bytes(), u64::from(index > 0).to_le_bytes()].concat();
    let mut rows = Batch::default();
    rows.put(keys::COUNTERS_ROW.to_vec(), counters(0));
    folder.bootstrap(ConfState { voters: vec![1], ..ConfState::default() }, &rows, CACHE).unwrap();
    let mut stores = folder.open_stores(CACHE).unwrap();
    let mut batch = Batch::default();
    batch.put(keys::COUNTERS_ROW.to_vec(), counters(1));
    let large =
        Meta { size: 500, chunks: Some(ChunkLayout { upload: 7, chunk_size: 300 }), ..Meta::default() };
    batch.put(keys::record(b"large"), encode(&large, &[]));
    for number in 0..parts {
        batch.put(part(number), row(&[7; 250]));
    }
    for number in 0..100 {
        batch.put(keys::record(format!("key {number}").as_bytes()), row(&[number; 300]));
    }
    let hard_state = Some(HardState { term: 1, vote: 1, commit: 1, ..HardState::default() });
    let entries = vec![Entry { index: 1, term: 1, data: vec![7; 500].into(), ..Entry::default() }];
    stores.log.write(LogWrite { entries, hard_state, ..LogWrite::default() }).unwrap();
    stores.state.live().write(&batch).unwrap();
    (folder, stores)
}

fn closed(path: &Path, parts: u32) {
    let (folder, stores) = filled(path, parts);
    folder.close_stores(stores).unwrap();
}

/// Every file with its bytes and its time.
fn picture(path: &Path) -> BTreeMap<PathBuf, (Vec<u8>, SystemTime)> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(path).unwrap().flatten() {
        let path = entry.path();
        if path.is_dir() {
            files.extend(picture(&path));
        } else {
            files.insert(
                path.clone(),
                (fs::read(&path).unwrap(), entry.metadata().unwrap().modified().unwrap()),
            );
        }
    }
    files
}

/// Inspects the folder, which stays as it is.
fn look(path: &Path) -> Result<InspectionReport> {
    let before = picture(path);
    let mut last = (0, 0);
    let inspection = inspect(path, &mut |done, total| {
        assert!(done >= last.0 && total >= done);
        last = (done, total);
    });
    assert!(picture(path) == before, "the folder was changed");
    inspection
}

fn flip(file: &Path, at: usize) {
    let mut bytes = fs::read(file).unwrap();
    bytes[at] ^= 1;
    fs::write(file, bytes).unwrap();
}

fn file_below(path: &Path, extension: &str) -> PathBuf {
    picture(path).into_keys().find(|path| path.extension().is_some_and(|end| end == extension)).unwrap()
}

#[test]
fn a_closed_folder_is_read_and_left_as_it_is() {
    let folder = tempfile::tempdir().unwrap();
    closed(folder.path(), 2);
    let inspection = look(folder.path()).unwrap();
    assert!(inspection.is_intact(), "{inspection:?}");
    assert_eq!(inspection.note, None);
    let findings = inspection.values.unwrap();
    assert_eq!(findings.keys, 101);
    assert!(findings.bytes > 30_500, "parts too: {findings:?}");
    // A copy without its lock file too.
    fs::remove_file(folder.path().join(fs_util::LOCK_FILE)).unwrap();
    assert!(look(folder.path()).unwrap().is_intact());
}

#[test]
fn a_folder_that_was_killed_is_read_and_left_as_it_is() {
    let (folder, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let path = folder.path().join("data");
    let (held, stores) = filled(&path, 2);
    assert_eq!(
        inspect(&path, &mut |_, _| ()).unwrap_err().code(),
        ErrorCode::IncompatibleDataDir,
        "it is in use"
    );
    stores.state.live().flush().unwrap();
    let killed = copy.path().join("data");
    for (file, (bytes, _)) in picture(&path) {
        let target = killed.join(file.strip_prefix(&path).unwrap());
        fs::create_dir_all(target.parent().unwrap()).unwrap();
        fs::write(target, bytes).unwrap();
    }
    drop((held, stores));
    let inspection = look(&killed).unwrap();
    assert!(inspection.is_intact(), "{inspection:?}");
    let findings = inspection.values.as_ref().unwrap();
    assert_eq!(findings.keys, 101, "from the tables");
}

#[test]
fn a_part_that_is_missing_hurts_its_key() {
    let folder = tempfile::tempdir().unwrap();
    closed(folder.path(), 1);
    let inspection = look(folder.path()).unwrap();
    assert!(!inspection.is_intact() && inspection.corruption.is_none());
    let findings = inspection.values.unwrap();
    assert_eq!((findings.unrecoverable, &findings.unrecoverable_keys[0].0[..]), (1, &b"large"[..]));
}

#[test]
fn every_kind_of_file_is_looked_at() {
    for (extension, at) in [("ldb", 20), ("log", 10)] {
        let folder = tempfile::tempdir().unwrap();
        closed(folder.path(), 2);
        let file = file_below(folder.path(), extension).canonicalize().unwrap();
        flip(&file, at);
        let inspection = look(folder.path()).unwrap();
        let damage = inspection.corruption.unwrap();
        // LevelDB does not say which of its files it is.
        let named = if extension == "ldb" { file.parent().unwrap() } else { &file };
        assert!(damage.contains(named.to_str().unwrap()), "{extension}: {damage}");
        assert!(inspection.values.is_none());
    }
    let folder = tempfile::tempdir().unwrap();
    closed(folder.path(), 2);
    flip(&folder.path().join(identity::FILE_NAME), 30);
    assert_eq!(look(folder.path()).unwrap_err().code(), ErrorCode::Corrupt);
    let empty = tempfile::tempdir().unwrap();
    assert_eq!(look(empty.path()).unwrap_err().code(), ErrorCode::IncompatibleDataDir);
}

#[test]
fn a_rotten_record_hurts_its_key() {
    let folder = tempfile::tempdir().unwrap();
    let (held, stores) = filled(folder.path(), 2);
    let mut batch = Batch::default();
    for row_of in [keys::record(b"key 7"), part(1)] {
        let mut rotten = row(b"happy");
        *rotten.last_mut().unwrap() ^= 1;
        batch.put(row_of, rotten);
    }
    stores.state.live().write(&batch).unwrap();
    held.close_stores(stores).unwrap();
    drop(held);
    let hurt = look(folder.path()).unwrap().values.unwrap().unrecoverable_keys;
    assert_eq!(hurt.iter().map(|key| &key.0[..]).collect::<Vec<_>>(), [&b"key 7"[..], b"large"]);
}
