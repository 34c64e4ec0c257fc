//! Streaming reads and resumption after an interruption.

use super::{
    MockAction, MockNode, RecordedRequest, client, download_to, master_with_worker, problem_response,
    respond, single_node_cluster,
};
use crate::ResumePoint;
use crate::error::ErrorCode;

/// Serves `value`, honoring range headers, and disconnects after `truncate_at` bytes of the body if given.
fn serve_value(
    request: &RecordedRequest,
    value: &[u8],
    version: u64,
    truncate_at: Option<usize>,
) -> MockAction {
    let head = request.head.to_ascii_lowercase();
    let header = |name: &str| head.lines().find_map(|line| line.strip_prefix(name)).map(str::to_owned);
    let version_matches = header("if-range: ").is_none_or(|text| text == format!("\"{version}\""));
    let offset = header("range: bytes=").and_then(|text| text.strip_suffix('-')?.parse::<usize>().ok());
    let offset = if version_matches { offset } else { None };
    if offset.is_some_and(|offset| offset >= value.len()) {
        return problem_response("416 Range Not Satisfiable", ErrorCode::OutOfRange, "");
    }
    let rest = &value[offset.unwrap_or(0)..];
    let (status, range) = match offset {
        Some(offset) => {
            let range = format!("Content-Range: bytes {offset}-{}/{}\r\n", value.len() - 1, value.len());
            ("206 Partial Content", range)
        }
        None => ("200 OK", String::new()),
    };
    let sent = &rest[..truncate_at.unwrap_or(rest.len()).min(rest.len())];
    let sent = if request.line.starts_with("HEAD") { &[] } else { sent };
    MockAction::Respond(format!(
        "HTTP/1.1 {status}\r\nConnection: close\r\nETag: \"{version}\"\r\nCatstore-Checksum: crc32={:08x}\r\n\
         Content-Length: {}\r\n{range}\r\n{}",
        crc32fast::hash(value),
        rest.len(),
        std::str::from_utf8(sent).unwrap()
    ))
}

fn ranges(node: &MockNode) -> Vec<Option<String>> {
    let range = |request: &RecordedRequest| {
        let head = request.head.to_ascii_lowercase();
        head.lines().find_map(|line| line.strip_prefix("range: ")).map(str::to_owned)
    };
    node.requests().iter().map(range).collect()
}

#[test]
fn interrupted_download_resumes_at_its_offset() {
    let node = single_node_cluster(|request| serve_value(request, b"a happy cat", 7, Some(4)));
    let mut bytes = Vec::new();
    let metadata =
        download_to(&client(&node.address), false, ResumePoint::default(), &mut bytes).unwrap().unwrap();
    assert_eq!((bytes.as_slice(), metadata.version, metadata.size), (b"a happy cat".as_slice(), 7, 11));
    assert_eq!(ranges(&node), [None, Some("bytes=4-".to_owned()), Some("bytes=8-".to_owned())]);
}

#[test]
fn download_completes_when_the_owner_keeps_disconnecting() {
    let owner = MockNode::start(|request| serve_value(request, b"happy", 7, Some(2)));
    let master = master_with_worker(&owner.address, |request| serve_value(request, b"happy", 7, None));
    let mut bytes = Vec::new();
    download_to(&client(&master.address), false, ResumePoint::default(), &mut bytes).unwrap().unwrap();
    assert_eq!(bytes, b"happy");
}

#[test]
fn download_fails_if_the_value_changes() {
    let mut count = 0;
    let node = single_node_cluster(move |request| {
        count += 1;
        if count == 1 {
            serve_value(request, b"happy", 7, Some(2))
        } else {
            serve_value(request, b"sad", 8, None)
        }
    });
    let mut bytes = Vec::new();
    let error = download_to(&client(&node.address), false, ResumePoint::default(), &mut bytes).unwrap_err();
    assert_eq!((error.code(), bytes.as_slice()), (ErrorCode::Conflict, b"ha".as_slice()));
    assert!(error.to_string().contains("after 2 bytes were downloaded"), "{error}");
}

#[test]
fn download_fails_if_the_key_is_deleted() {
    let mut count = 0;
    let node = single_node_cluster(move |request| {
        count += 1;
        match count {
            1 => serve_value(request, b"happy", 7, Some(2)),
            _ => problem_response("404 Not Found", ErrorCode::NotFound, ""),
        }
    });
    let error =
        download_to(&client(&node.address), false, ResumePoint::default(), &mut Vec::new()).unwrap_err();
    assert_eq!(error.code(), ErrorCode::Conflict);
}

#[test]
fn download_gives_up_after_repeated_interruptions() {
    let node = single_node_cluster(|request| serve_value(request, b"a happy cat on a warm roof", 7, Some(1)));
    let mut bytes = Vec::new();
    let error = download_to(&client(&node.address), false, ResumePoint::default(), &mut bytes).unwrap_err();
    assert_eq!((error.code(), bytes.as_slice()), (ErrorCode::Unreachable, b"a happ".as_slice()));
    assert!(error.to_string().contains("giving up after 6 bytes"), "{error}");
}

#[test]
fn download_resumes_from_an_existing_prefix() {
    let node = single_node_cluster(|request| serve_value(request, b"happy", 7, None));
    let client = client(&node.address);
    let get = |prefix: &[u8]| {
        let resume = ResumePoint::from_reader(&mut &prefix[..], prefix.len() as u64).unwrap();
        let mut bytes = Vec::new();
        let result = download_to(&client, false, resume, &mut bytes);
        (result.map(|metadata| metadata.unwrap().version).map_err(|error| error.code()), bytes)
    };
    assert_eq!(get(b"hap"), (Ok(7), b"py".to_vec()));
    assert_eq!(get(b""), (Ok(7), b"happy".to_vec()));
    assert_eq!(get(b"hip").0, Err(ErrorCode::Corrupt));
    assert_eq!(get(b"happy and more").0, Err(ErrorCode::OutOfRange));
}

#[test]
fn unexpected_range_is_rejected() {
    let node = single_node_cluster(|_| {
        respond("206 Partial Content", "ETag: \"7\"\r\nContent-Range: bytes 1-4/5\r\n", "appy")
    });
    let resume = ResumePoint::from_reader(&mut &b"hap"[..], 3).unwrap();
    let mut bytes = Vec::new();
    let error = download_to(&client(&node.address), false, resume, &mut bytes).unwrap_err();
    assert!(error.to_string().contains("unexpected byte range") && bytes.is_empty(), "{error}");
}

#[test]
fn writer_error_is_not_retried() {
    struct FullDisk;
    impl std::io::Write for FullDisk {
        fn write(&mut self, _: &[u8]) -> std::io::Result<usize> {
            Err(std::io::ErrorKind::StorageFull.into())
        }
        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }
    let node = single_node_cluster(|request| serve_value(request, b"happy", 7, None));
    let error =
        download_to(&client(&node.address), false, ResumePoint::default(), &mut FullDisk).unwrap_err();
    assert_eq!((error.code(), node.requests().len()), (ErrorCode::Io, 1));
}
