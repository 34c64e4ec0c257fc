//! A member whose values rot, on a folder of its own.

use super::*;
use crate::cluster::slots::SlotTable;
use crate::replica::command::{Command, Condition, Put};
use crate::replica::snapshot::SnapshotName;
use crate::store::identity::Identity;
use crate::store::keys;
use crate::store::record::{self, Meta, checksum};
use raft::eraftpb::ConfState;
use std::fs;

/// The others are silent, but for a row that they give.
struct Giver(Mutex<Option<Vec<u8>>>);

impl Wire for Giver {
    fn deliver(&self, _to: u64, _envelope: &[u8]) -> Result<()> {
        Err(Error::new(ErrorCode::Unreachable, "nobody is there"))
    }

    fn pull(&self, _from: u64, _name: SnapshotName, _after: Option<&[u8]>) -> Result<Vec<u8>> {
        Err(Error::new(ErrorCode::Unreachable, "nobody is there"))
    }

    fn ask(&self, _to: u64, _envelope: &[u8]) -> Result<Vec<u8>> {
        self.0.lock().clone().ok_or_else(|| Error::new(ErrorCode::Unreachable, "nobody is there"))
    }
}

/// Opens a member whose group has a learner, or nobody else.
fn open(path: &std::path::Path, wire: Arc<Giver>, learners: Vec<u64>) -> KeyspaceHandle {
    let options = Options { cache: 0, wire, quorum_reads: false, reserve: 0 };
    let mut folder = DataDir::open(path, Role::Worker).unwrap();
    if folder.identity().index.is_none() {
        let (cluster, index, group) = (Some("c".into()), Some(0), Some(0));
        folder.save_identity(Identity { cluster, index, group, ..folder.identity().clone() }).unwrap();
        let rows = keyspace::initial_rows(&SlotTable::with_single_owner(0)).unwrap();
        let membership = ConfState { voters: vec![1], learners, ..ConfState::default() };
        folder.bootstrap(membership, &rows, options.cache).unwrap();
    }
    let handle = Replica::open(folder, &options, 1).unwrap();
    handle.wait_ready(Instant::now() + Duration::from_secs(60)).unwrap();
    handle
}

/// Reads the key A as soon as that is known.
fn read(handle: &KeyspaceHandle) -> Result<Vec<u8>> {
    let began = Instant::now();
    loop {
        match handle.reader().unwrap().expect("it leads").get(b"A") {
            Err(error) if error.code() == ErrorCode::Repairing => {
                assert!(began.elapsed() < Duration::from_secs(60), "{error}");
                std::thread::sleep(POLL);
            }
            found => return Ok(found?.expect("the key").value().to_vec()),
        }
    }
}

#[tokio::test]
async fn a_damaged_value_comes_from_another_member() {
    for learners in [vec![2], Vec::new()] {
        let folder = tempfile::tempdir().unwrap();
        let wire = Arc::new(Giver(Mutex::default()));
        let handle = open(folder.path(), wire.clone(), learners.clone());
        let value = vec![7; 10_000];
        let put = Put {
            key: b"A".to_vec(),
            value: value.clone().into(),
            checksum: checksum(&value),
            content_type: String::new(),
            ttl: None,
            condition: Condition::Any,
        };
        let request = Request { id: None, command: Command::Put(put) };
        handle.submit(request, Instant::now() + Duration::from_secs(60)).await.unwrap();
        assert_eq!(read(&handle).unwrap(), value);
        let whole = handle.applied().unwrap().state.record(b"A").unwrap().unwrap().into_row();
        for file in fs::read_dir(folder.path().join("log")).unwrap() {
            let file = file.unwrap().path();
            let mut bytes = fs::read(&file).unwrap();
            if let Some(at) = bytes.windows(100).position(|window| window == [7; 100]) {
                bytes[at + 5000] = 8;
                fs::write(&file, bytes).unwrap();
            }
        }
        if learners.is_empty() {
            let error = read(&handle).unwrap_err();
            assert_eq!(error.code(), ErrorCode::ValueUnrecoverable);
            assert!(error.to_string().contains("/log/"), "it names the file: {error}");
            assert_eq!(handle.numbers().hurt, 1);
            continue;
        }
        // What is not the same value is not taken.
        let other = Meta { checksum: checksum(b"another"), ..Meta::default() };
        *wire.0.lock() = Some(record::encode(&other, b"another"));
        assert_eq!(read(&handle).unwrap_err().code(), ErrorCode::ValueUnrecoverable);
        handle.applied().unwrap().state.value_log().clear_unrecoverable();
        *wire.0.lock() = Some(whole);
        assert_eq!(read(&handle).unwrap(), value);
        // It is counted right after it can be read.
        let began = Instant::now();
        while handle.numbers().mended == 0 && began.elapsed() < Duration::from_secs(60) {
            std::thread::sleep(POLL);
        }
        assert_eq!((handle.numbers().mended, handle.numbers().hurt), (1, 0));
        assert!(handle.applied().unwrap().state.get(&keys::record(b"A")).unwrap().unwrap().len() < 100);
    }
}
