//! Chunked uploads are atomic when a leader or follower is killed at any point: the key is absent or has the
//! complete old or new value. Acknowledged values survive the loss of one replica, and the space of
//! unreferenced chunks is reclaimed.

use catstore_harness::fleet::stored_bytes;
use catstore_harness::node_process::kv;
use catstore_harness::{Fleet, Node, Rng, Session, sleep_ms, wait_until};
use std::io::{Read as _, Write as _};
use std::net::TcpStream;

const CHUNK_SIZE: usize = 1 << 20;

/// Returns a deterministic value whose first eight bytes encode `number`.
fn value(number: usize, chunks: usize) -> Vec<u8> {
    let mut bytes = Rng::new(number as u64 + 1).bytes(chunks * CHUNK_SIZE + 100 + number);
    bytes[..8].copy_from_slice(&(number as u64).to_be_bytes());
    bytes
}

fn put(port: u16, key: &str, bytes: &[u8]) -> Option<u16> {
    let mut session = Session::new(port);
    session.send("PUT", &kv(key), &[], Some(bytes)).ok().map(|reply| reply.status)
}

fn get(node: &Node, key: &str) -> Option<Vec<u8>> {
    wait_until("the read succeeds", || {
        let reply = Session::new(node.port).send("GET", &kv(key), &[], None).ok()?;
        match reply.status {
            200 => Some(Some(reply.body)),
            404 => Some(None),
            _ => None,
        }
    })
}

#[test]
#[ignore = "make test-all"]
fn upload_is_atomic_when_a_replica_is_killed() {
    let mut group = Fleet::start(3, &[]);
    let mut rng = Rng::from_env();
    let mut acknowledged: Vec<Option<usize>> = vec![None; 3];
    let mut possible: Vec<Vec<Option<usize>>> = vec![vec![None]; 3];
    for round in 0..20 {
        let key = round % 3;
        let victim = rng.below(3) as usize;
        let gateway = (victim + 1 + rng.below(2) as usize) % 3;
        let port = group.members[gateway].port;
        let delay = rng.below(250);
        let upload =
            std::thread::spawn(move || put(port, &format!("key {key}"), &value(round, 1 + round % 4)));
        sleep_ms(delay);
        group.members[victim].kill();
        sleep_ms(rng.below(300));
        group.members[victim].restart();
        match upload.join().unwrap() {
            Some(200 | 201) => {
                acknowledged[key] = Some(round);
                possible[key] = vec![Some(round)];
            }
            // A 503 means that nothing was written. After any other failure, the write may have been applied.
            Some(503) => {}
            _ => possible[key].push(Some(round)),
        }
        group.wait_stable_under_load();
        for (node, key) in [(0, key), (1, key), (2, (key + 1) % 3)] {
            let read = get(&group.members[node], &format!("key {key}"));
            let number =
                read.as_ref().map(|bytes| u64::from_be_bytes(bytes[..8].try_into().unwrap()) as usize);
            assert!(
                possible[key].contains(&number),
                "round {round}: key {key} is {number:?}, not one of {:?}",
                possible[key]
            );
            if let (Some(number), Some(bytes)) = (number, read) {
                assert!(
                    bytes == value(number, 1 + number % 4),
                    "round {round}: key {key} is incomplete or corrupt"
                );
            }
        }
    }
    assert!(acknowledged.iter().any(Option::is_some), "no upload was acknowledged");
    // Lose one replica permanently. The others must have every acknowledged value.
    let lost = group.wait_stable();
    group.members[lost].kill();
    for (key, possible) in possible.iter().enumerate() {
        for node in [1, 2].map(|step| &group.members[(lost + step) % 3]) {
            let read = get(node, &format!("key {key}"));
            let number =
                read.as_ref().map(|bytes| u64::from_be_bytes(bytes[..8].try_into().unwrap()) as usize);
            assert!(possible.contains(&number), "key {key} is {number:?} after a disk was lost");
        }
    }
}

/// A slow reader gets the complete old value even if the key is overwritten during the read. The space is
/// reclaimed afterwards.
#[test]
#[ignore = "make test-all"]
fn slow_reader_gets_the_complete_old_value() {
    let group = Fleet::start(3, &[]);
    let leader = &group.members[group.wait_stable()];
    let wait_for_stored_bytes = |description: &str, size: usize| {
        for node in &group.members {
            wait_until(description, || (stored_bytes(node) == size).then_some(()));
        }
    };
    assert_eq!(put(leader.port, "film", &value(1, 12)), Some(201));
    assert_eq!(put(leader.port, "gone", &value(2, 3)), Some(201));
    let mut socket = TcpStream::connect(("127.0.0.1", leader.port)).unwrap();
    write!(socket, "GET /kv/film HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").unwrap();
    let mut received = vec![0; 1000];
    socket.read_exact(&mut received).unwrap();
    assert_eq!(put(leader.port, "film", &value(3, 1)), Some(200));
    leader.request("DELETE", "/kv/gone", &[], None).assert_status(204);
    // Let several garbage collection passes run while the reader is stalled.
    sleep_ms(4000);
    socket.read_to_end(&mut received).unwrap();
    assert!(received.ends_with(&value(1, 12)), "received {} bytes", received.len());
    wait_for_stored_bytes("unreferenced chunks are removed", value(3, 1).len() + "film".len());
    leader.get("/clear/0").assert_status(200);
    wait_for_stored_bytes("the store is empty", 0);
}
