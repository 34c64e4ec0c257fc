//! Tests of value repair on a real data directory.

use super::*;
use crate::replica::test_machine::{Request, TestMachine, initial_rows};
use crate::store::identity::Identity;
use crate::store::keys;
use crate::store::record::{self, Meta, checksum};
use bytes::Bytes;
use raft::eraftpb::ConfState;
use std::fs;

/// A transport whose peers do nothing except supply one row.
struct RowSource(Mutex<Option<Vec<u8>>>);

impl PeerTransport for RowSource {
    fn send(&self, _to: u64, _is_append: bool, _envelope: Bytes) {}

    fn fetch_snapshot_chunk(&self, _from: u64, _id: u64, _after: &[u8]) -> Result<Bytes> {
        unreachable!("member 1 is the leader")
    }

    fn fetch_row(&self, _from: u64, _envelope: Bytes) -> Result<Bytes> {
        self.0.lock().clone().map(Bytes::from).ok_or_else(|| Error::new(ErrorCode::Unreachable, "no row"))
    }
}

/// Opens a replica as the sole voter of a group with the given learners.
fn open(path: &std::path::Path, transport: Arc<RowSource>, learners: Vec<u64>) -> Arc<Replica<TestMachine>> {
    let options =
        ReplicaOptions { cache: 0, transport, quorum_reads: false, reserve: 0, history: HistoryLimits::NONE };
    let mut data_dir = DataDir::open(path, NodeKind::Worker).unwrap();
    if data_dir.identity().index.is_none() {
        let cluster = Some("c".into());
        let index = Some(0);
        let group = Some(0);
        data_dir.save_identity(Identity { cluster, index, group, ..data_dir.identity().clone() }).unwrap();
        let rows = initial_rows();
        let membership = ConfState { voters: vec![1], learners, ..ConfState::default() };
        data_dir.bootstrap(membership, &rows, options.cache).unwrap();
    }
    let replica = Replica::open(data_dir, &options, (), 1, Probation::default()).unwrap();
    replica.wait_ready(Instant::now() + Duration::from_secs(60)).unwrap();
    replica
}

/// Reads key A, waiting for a pending repair.
fn read(replica: &Arc<Replica<TestMachine>>) -> Result<Vec<u8>> {
    let start = Instant::now();
    loop {
        match replica.confirmed_snapshot_blocking(Instant::now()).unwrap().view.record_at(&keys::record(b"A"))
        {
            Err(error) if error.code() == ErrorCode::Repairing => {
                assert!(start.elapsed() < Duration::from_secs(60), "{error}");
                std::thread::sleep(READY_POLL_INTERVAL);
            }
            found => return Ok(found?.expect("the key").value().to_vec()),
        }
    }
}

#[test]
fn corrupt_value_is_repaired_from_another_member() {
    for learners in [vec![2], Vec::new()] {
        let data_dir = tempfile::tempdir().unwrap();
        let transport = Arc::new(RowSource(Mutex::default()));
        let replica = open(data_dir.path(), transport.clone(), learners.clone());
        let value = vec![7; 10_000];
        let request = Request::Put("A".into(), value.clone());
        replica.submit_blocking(request, Instant::now() + Duration::from_secs(60)).unwrap();
        assert_eq!(read(&replica).unwrap(), value);
        let intact = replica.snapshot().unwrap().state.record(b"A").unwrap().unwrap().into_row();
        for file in fs::read_dir(data_dir.path().join("log")).unwrap() {
            let file = file.unwrap().path();
            let mut bytes = fs::read(&file).unwrap();
            if let Some(at) = bytes.windows(100).position(|window| window == [7; 100]) {
                bytes[at + 5000] = 8;
                fs::write(&file, bytes).unwrap();
            }
        }
        if learners.is_empty() {
            let error = read(&replica).unwrap_err();
            assert_eq!(error.code(), ErrorCode::ValueUnrecoverable);
            assert!(error.to_string().contains("/log/"), "the error names the file: {error}");
            assert_eq!(replica.stats().unrecoverable, 1);
            continue;
        }
        // A different value is rejected.
        let other = Meta { checksum: checksum(b"another"), ..Meta::default() };
        *transport.0.lock() = Some(record::encode(&other, b"another"));
        assert_eq!(read(&replica).unwrap_err().code(), ErrorCode::ValueUnrecoverable);
        replica.snapshot().unwrap().state.value_log().clear_unrecoverable();
        *transport.0.lock() = Some(intact);
        assert_eq!(read(&replica).unwrap(), value);
        // The counter is updated just after the value becomes readable.
        let start = Instant::now();
        while replica.stats().repaired == 0 && start.elapsed() < Duration::from_secs(60) {
            std::thread::sleep(READY_POLL_INTERVAL);
        }
        assert_eq!((replica.stats().repaired, replica.stats().unrecoverable), (1, 0));
        assert!(replica.snapshot().unwrap().state.get(&keys::record(b"A")).unwrap().unwrap().len() < 100);
    }
}
