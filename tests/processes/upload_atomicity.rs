//! "It died while my file went up, and what is there now?" kill -9 at any moment of an upload, of the leader or of a
//! follower: afterwards the key is absent, or old, or new, entire; what was acknowledged survives the loss of any one
//! disk; and what is in nobody's way any more gives its space back.

use crate::common::group::{Group, stored_bytes};
use crate::common::node_process::kv;
use crate::common::{Node, Rng, Session, sleep_ms, wait_until};
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

const PART: usize = 1 << 20;

/// A value whose bytes name it.
fn value(number: usize, parts: usize) -> Vec<u8> {
    let mut bytes = Rng::new(number as u64 + 1).bytes(parts * PART + 100 + number);
    bytes[..8].copy_from_slice(&(number as u64).to_be_bytes());
    bytes
}

fn put(port: u16, key: &str, bytes: &[u8]) -> Option<u16> {
    let mut session = Session::with_timeout(port, Duration::from_secs(30));
    session.send("PUT", &kv(key), &[], Some(bytes)).ok().map(|reply| reply.status)
}

fn get(node: &Node, key: &str) -> Option<Vec<u8>> {
    wait_until("an answer", || {
        let reply = Session::with_timeout(node.port, Duration::from_secs(15))
            .send("GET", &kv(key), &[], None)
            .ok()?;
        match reply.status {
            200 => Some(Some(reply.body)),
            404 => Some(None),
            _ => None,
        }
    })
}

#[test]
fn a_key_is_absent_or_old_or_new_whoever_dies() {
    let mut group = Group::start(3, &[]);
    let mut dice = Rng::from_env();
    let mut acknowledged: Vec<Option<usize>> = vec![None; 3];
    let mut possible: Vec<Vec<Option<usize>>> = vec![vec![None]; 3];
    for round in 0..20 {
        let key = round % 3;
        let victim = dice.below(3) as usize;
        let door = (victim + 1 + dice.below(2) as usize) % 3;
        let (port, delay) = (group.workers[door].port, dice.below(250));
        let sent = std::thread::spawn(move || put(port, &format!("key {key}"), &value(round, 1 + round % 4)));
        sleep_ms(delay);
        group.workers[victim].kill();
        sleep_ms(dice.below(300));
        group.workers[victim].restart();
        match sent.join().unwrap() {
            Some(200 | 201) => {
                acknowledged[key] = Some(round);
                possible[key] = vec![Some(round)];
            }
            // 503: certainly not written. Anything else: it may have been.
            Some(503) => {}
            _ => possible[key].push(Some(round)),
        }
        group.wait_stable_under_load();
        for (node, key) in [(0, key), (1, key), (2, (key + 1) % 3)] {
            let read = get(&group.workers[node], &format!("key {key}"));
            let number =
                read.as_ref().map(|bytes| u64::from_be_bytes(bytes[..8].try_into().unwrap()) as usize);
            assert!(
                possible[key].contains(&number),
                "round {round}: key {key} is {number:?}, not one of {:?}",
                possible[key]
            );
            if let (Some(number), Some(bytes)) = (number, read) {
                assert!(bytes == value(number, 1 + number % 4), "round {round}: key {key} is not entire");
            }
        }
    }
    assert!(acknowledged.iter().any(Option::is_some), "nothing was ever acknowledged");
    // One disk is lost for good: what was acknowledged is on the others.
    let lost = group.wait_stable();
    group.workers[lost].kill();
    for (key, possible) in possible.iter().enumerate() {
        for node in [1, 2].map(|step| &group.workers[(lost + step) % 3]) {
            let read = get(node, &format!("key {key}"));
            let number =
                read.as_ref().map(|bytes| u64::from_be_bytes(bytes[..8].try_into().unwrap()) as usize);
            assert!(possible.contains(&number), "key {key} is {number:?} after a disk was lost");
        }
    }
}

/// Whoever reads a file while it is replaced gets the old one to its end, however slowly; then its space comes back.
#[test]
fn a_slow_reader_gets_one_value_to_its_end() {
    let group = Group::start(3, &[]);
    let leader = &group.workers[group.wait_stable()];
    let rests = |what: &str, size: usize| {
        for node in &group.workers {
            wait_until(what, || (stored_bytes(node) == size).then_some(()));
        }
    };
    assert_eq!(put(leader.port, "film", &value(1, 12)), Some(201));
    assert_eq!(put(leader.port, "gone", &value(2, 3)), Some(201));
    let mut socket = TcpStream::connect(("127.0.0.1", leader.port)).unwrap();
    write!(socket, "GET /kv/film HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").unwrap();
    let mut got = vec![0; 1000];
    socket.read_exact(&mut got).unwrap();
    assert_eq!(put(leader.port, "film", &value(3, 1)), Some(200));
    leader.request("DELETE", "/kv/gone", &[], None).assert_status(204);
    // Sweeps go by while nothing is read.
    sleep_ms(4000);
    socket.read_to_end(&mut got).unwrap();
    assert!(got.ends_with(&value(1, 12)), "{} bytes came", got.len());
    rests("what nobody needs is gone", value(3, 1).len() + "film".len());
    leader.get("/clear/0").assert_status(200);
    rests("nothing is left", 0);
}
