//! Chunked uploads: retries, resumption and unreadable input.

use super::{
    ETAG_HEADER, MockAction, RecordedRequest, client, first_n_then, problem_response, respond,
    single_node_cluster,
};
use crate::PutOptions;
use crate::error::ErrorCode;
use crate::upload::CHUNK_SIZE;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io::{self, Cursor, Read, Seek, SeekFrom};
use std::sync::Arc;
use std::time::Duration;

const LARGE_SIZE: usize = 3 * CHUNK_SIZE + 1000;

fn value(length: usize) -> Vec<u8> {
    (0..length).map(|index| (index / 7) as u8 ^ (index / CHUNK_SIZE) as u8).collect()
}

/// The server side of a chunked upload.
#[derive(Default)]
struct MockStore {
    chunks: BTreeMap<usize, Vec<u8>>,
    received_bytes: usize,
    abort_count: usize,
    /// If set, overrides the reported number of stored chunks.
    reported_chunks: Option<usize>,
}

impl MockStore {
    fn handle(&mut self, request: &RecordedRequest) -> MockAction {
        let line = &request.line;
        let path = "/kv/A?upload=film";
        if line.starts_with(&format!("GET {path} ")) {
            return match self.reported_chunks.or((!self.chunks.is_empty()).then_some(self.chunks.len())) {
                Some(next) => respond("200 OK", "", &format!("{next}\n")),
                None => problem_response("404 Not Found", ErrorCode::NotFound, ""),
            };
        }
        if line.starts_with(&format!("DELETE {path} ")) {
            self.chunks.clear();
            self.abort_count += 1;
            return respond("204 No Content", "", "");
        }
        if line.starts_with(&format!("PUT {path}&size="))
            && let Some((_, rest)) = line.split_once("&part=")
        {
            self.received_bytes += request.body.len();
            self.chunks.insert(rest.split(' ').next().unwrap().parse().unwrap(), request.body.clone());
            return respond("204 No Content", "", "");
        }
        let content: Vec<u8> = self.chunks.values().flatten().copied().collect();
        let expected =
            format!("POST {path}&size={LARGE_SIZE}&checksum={:08x}&ttl=60000ms ", crc32fast::hash(&content));
        if line.starts_with(&expected) && content.len() == LARGE_SIZE {
            respond("201 Created", ETAG_HEADER, "")
        } else {
            problem_response("409 Conflict", ErrorCode::Conflict, "")
        }
    }
}

fn options<'a>(progress: &'a (dyn Fn(u64) + Sync)) -> PutOptions<'a> {
    let ttl = Some(Duration::from_secs(60));
    let upload_id = Some("film".to_owned());
    PutOptions { ttl, upload_id, progress: Some(progress), ..PutOptions::default() }
}

#[test]
fn resumed_upload_sends_only_missing_chunks() {
    for (stored_chunks, mismatched) in [(0, false), (2, false), (2, true)] {
        let content = value(LARGE_SIZE);
        let store = Arc::new(Mutex::new(MockStore::default()));
        for (number, chunk) in content.chunks(CHUNK_SIZE).enumerate().take(stored_chunks) {
            let chunk = if mismatched { vec![9; CHUNK_SIZE] } else { chunk.to_vec() };
            store.lock().chunks.insert(number, chunk);
        }
        let shared = store.clone();
        let node = single_node_cluster(move |request| shared.lock().handle(request));
        let reports = Mutex::new(Vec::new());
        let progress = |bytes: u64| reports.lock().push(bytes);
        let mut file = Cursor::new(content.clone());
        let stored = client(&node.address).put_file("A", &mut file, options(&progress)).unwrap();
        assert_eq!((stored.version, stored.created), (7, true));
        let store = store.lock();
        assert!(store.chunks.values().flatten().eq(&content));
        // If the stored chunks do not match the file, they are discarded and the upload restarts.
        let sent = LARGE_SIZE - stored_chunks * CHUNK_SIZE;
        assert_eq!(
            (store.received_bytes, store.abort_count),
            if mismatched { (sent + LARGE_SIZE, 1) } else { (sent, 0) }
        );
        assert_eq!(reports.lock().last(), Some(&(LARGE_SIZE as u64)));
    }
}

#[test]
fn unacknowledged_chunks_are_resent() {
    let store = Arc::new(Mutex::new(MockStore::default()));
    let shared = store.clone();
    let mut disconnects = 3;
    let node = single_node_cluster(move |request| {
        let action = shared.lock().handle(request);
        if !request.line.starts_with("GET") && disconnects > 0 {
            disconnects -= 1;
            return MockAction::Disconnect;
        }
        action
    });
    let mut file = Cursor::new(value(LARGE_SIZE));
    client(&node.address).put_file("A", &mut file, options(&|_| ())).unwrap();
    let store = store.lock();
    assert!(store.chunks.values().flatten().eq(file.get_ref()));
    assert!(store.received_bytes > LARGE_SIZE && store.abort_count == 0);
}

#[test]
fn small_file_uses_a_single_put() {
    for length in [0, 5, CHUNK_SIZE] {
        let node = single_node_cluster(first_n_then(
            1,
            || MockAction::Disconnect,
            || respond("201 Created", ETAG_HEADER, ""),
        ));
        let mut file = Cursor::new(value(length));
        client(&node.address).put_file("A", &mut file, PutOptions::default()).unwrap();
        let requests = node.requests();
        assert_eq!((requests.len(), &requests[1].line[..]), (2, "PUT /kv/A HTTP/1.1"));
        assert_eq!(requests[1].body, file.into_inner());
    }
}

/// A file that is shorter than its reported length, as if truncated during the upload.
struct TruncatedFile(Cursor<Vec<u8>>);

impl Read for TruncatedFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}

impl Seek for TruncatedFile {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        let position = self.0.seek(position)?;
        let length = self.0.get_ref().len() as u64;
        Ok(if position == length { length + 1 } else { position })
    }
}

#[test]
fn truncated_file_is_not_stored() {
    let node = single_node_cluster(|_| respond("201 Created", ETAG_HEADER, ""));
    let mut file = TruncatedFile(Cursor::new(value(1000)));
    let error = client(&node.address).put_file("A", &mut file, PutOptions::default()).unwrap_err();
    assert_eq!(error.code(), ErrorCode::Io);
    assert!(error.to_string().contains("nothing was written") && node.requests().is_empty(), "{error}");
}
