//! Long values that go out in parts: what is sent again, what goes on, and what is refused.

use super::{
    ETAG_HEADER, MockAction, RecordedRequest, client, first_n_then, problem_response, respond,
    single_node_cluster,
};
use crate::client::{PutOptions, upload::CHUNK_SIZE};
use crate::error::ErrorCode;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io::{self, Cursor, Read, Seek, SeekFrom};
use std::sync::Arc;
use std::time::Duration;

const BIG: usize = 3 * CHUNK_SIZE + 1000;

fn value(length: usize) -> Vec<u8> {
    (0..length).map(|index| (index / 7) as u8 ^ (index / CHUNK_SIZE) as u8).collect()
}

/// A node that takes parts and puts values together.
#[derive(Default)]
struct Store {
    parts: BTreeMap<usize, Vec<u8>>,
    came: usize,
    ended: usize,
    /// Asked for the next part, it says this.
    claims: Option<usize>,
}

impl Store {
    fn act(&mut self, request: &RecordedRequest) -> MockAction {
        let (line, mark) = (&request.line, "/kv/A?upload=film");
        if line.starts_with(&format!("GET {mark} ")) {
            return match self.claims.or((!self.parts.is_empty()).then_some(self.parts.len())) {
                Some(next) => respond("200 OK", "", &format!("{next}\n")),
                None => problem_response("404 Not Found", ErrorCode::NotFound, ""),
            };
        }
        if line.starts_with(&format!("DELETE {mark} ")) {
            self.parts.clear();
            self.ended += 1;
            return respond("204 No Content", "", "");
        }
        if let Some(rest) = line.strip_prefix(&format!("PUT {mark}&part=")) {
            self.came += request.body.len();
            self.parts.insert(rest.split(' ').next().unwrap().parse().unwrap(), request.body.clone());
            return respond("204 No Content", "", "");
        }
        let whole: Vec<u8> = self.parts.values().flatten().copied().collect();
        let expected =
            format!("POST {mark}&size={BIG}&checksum={:08x}&ttl=60000ms ", crc32fast::hash(&whole));
        match line.starts_with(&expected) && whole.len() == BIG {
            true => respond("201 Created", ETAG_HEADER, ""),
            false => problem_response("409 Conflict", ErrorCode::Conflict, ""),
        }
    }
}

fn options<'a>(progress: &'a (dyn Fn(u64) + Sync)) -> PutOptions<'a> {
    let (ttl, upload) = (Some(Duration::from_secs(60)), Some("film".to_owned()));
    PutOptions { ttl, upload_id: upload, progress: Some(progress), ..PutOptions::default() }
}

#[test]
fn only_missing_parts_go_out() {
    for (there, wrong) in [(0, false), (2, false), (2, true)] {
        let whole = value(BIG);
        let store = Arc::new(Mutex::new(Store::default()));
        for (number, part) in whole.chunks(CHUNK_SIZE).enumerate().take(there) {
            let part = if wrong { vec![9; CHUNK_SIZE] } else { part.to_vec() };
            store.lock().parts.insert(number, part);
        }
        let taken = store.clone();
        let node = single_node_cluster(move |request| taken.lock().act(request));
        let told = Mutex::new(Vec::new());
        let tell = |done: u64| told.lock().push(done);
        let mut file = Cursor::new(whole.clone());
        let stored = client(&node.address).put_file("A", &mut file, options(&tell)).unwrap();
        assert_eq!((stored.version, stored.created), (7, true));
        let store = store.lock();
        assert!(store.parts.values().flatten().eq(&whole));
        // What was there of another file is thrown away.
        let sent = BIG - there * CHUNK_SIZE;
        assert_eq!((store.came, store.ended), if wrong { (sent + BIG, 1) } else { (sent, 0) });
        assert_eq!(told.lock().last(), Some(&(BIG as u64)));
    }
}

#[test]
fn a_part_that_was_not_answered_is_sent_again() {
    let store = Arc::new(Mutex::new(Store::default()));
    let (taken, mut breaks) = (store.clone(), 3);
    let node = single_node_cluster(move |request| {
        let act = taken.lock().act(request);
        if !request.line.starts_with("GET") && breaks > 0 {
            breaks -= 1;
            return MockAction::Disconnect;
        }
        act
    });
    let mut file = Cursor::new(value(BIG));
    client(&node.address).put_file("A", &mut file, options(&|_| ())).unwrap();
    let store = store.lock();
    assert!(store.parts.values().flatten().eq(file.get_ref()));
    assert!(store.came > BIG && store.ended == 0);
}

#[test]
fn a_short_file_is_a_plain_put() {
    for length in [0, 5, CHUNK_SIZE] {
        let node = single_node_cluster(first_n_then(
            1,
            || MockAction::Disconnect,
            || respond("201 Created", ETAG_HEADER, ""),
        ));
        let mut file = Cursor::new(value(length));
        client(&node.address).put_file("A", &mut file, PutOptions::default()).unwrap();
        let seen = node.seen();
        assert_eq!((seen.len(), &seen[1].line[..]), (2, "PUT /kv/A HTTP/1.1"));
        assert_eq!(seen[1].body, file.into_inner());
    }
}

/// A file that is cut while it is read.
struct Cut(Cursor<Vec<u8>>);

impl Read for Cut {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}

impl Seek for Cut {
    fn seek(&mut self, place: SeekFrom) -> io::Result<u64> {
        let place = self.0.seek(place)?;
        let length = self.0.get_ref().len() as u64;
        Ok(if place == length { length + 1 } else { place })
    }
}

#[test]
fn a_file_that_is_cut_meanwhile_is_not_written() {
    let node = single_node_cluster(|_| respond("201 Created", ETAG_HEADER, ""));
    let mut file = Cut(Cursor::new(value(1000)));
    let error = client(&node.address).put_file("A", &mut file, PutOptions::default()).unwrap_err();
    assert_eq!(error.code(), ErrorCode::Io);
    assert!(error.to_string().contains("nothing was written") && node.seen().is_empty(), "{error}");
}
