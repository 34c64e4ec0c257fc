//! Values that come as streams: what goes on after a break, and what does not.

use super::{
    MockAction, MockNode, RecordedRequest, client, download_to, master_with_worker, problem_response,
    respond, single_node_cluster,
};
use crate::client::ResumePoint;
use crate::error::ErrorCode;

/// The value that a node gives, and what it does to break off.
fn give(request: &RecordedRequest, value: &[u8], version: u64, break_after: Option<usize>) -> MockAction {
    let head = request.head.to_ascii_lowercase();
    let header = |name: &str| head.lines().find_map(|line| line.strip_prefix(name)).map(str::to_owned);
    let fits = header("if-range: ").is_none_or(|text| text == format!("\"{version}\""));
    let first = header("range: bytes=").and_then(|text| text.strip_suffix('-')?.parse::<usize>().ok());
    let first = first.filter(|_| fits);
    if first.is_some_and(|first| first >= value.len()) {
        return problem_response("416 Range Not Satisfiable", ErrorCode::OutOfRange, "");
    }
    let rest = &value[first.unwrap_or(0)..];
    let (status, range) = match first {
        Some(first) => {
            let range = format!("Content-Range: bytes {first}-{}/{}\r\n", value.len() - 1, value.len());
            ("206 Partial Content", range)
        }
        None => ("200 OK", String::new()),
    };
    let sent = &rest[..break_after.unwrap_or(rest.len()).min(rest.len())];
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
    let range = |seen: &RecordedRequest| {
        let head = seen.head.to_ascii_lowercase();
        head.lines().find_map(|line| line.strip_prefix("range: ")).map(str::to_owned)
    };
    node.seen().iter().map(range).collect()
}

#[test]
fn a_value_that_breaks_off_goes_on_from_there() {
    let node = single_node_cluster(|request| give(request, b"a happy cat", 7, Some(4)));
    let mut bytes = Vec::new();
    let facts =
        download_to(&client(&node.address), false, ResumePoint::default(), &mut bytes).unwrap().unwrap();
    assert_eq!((bytes.as_slice(), facts.version, facts.size), (b"a happy cat".as_slice(), 7, 11));
    assert_eq!(ranges(&node), [None, Some("bytes=4-".to_owned()), Some("bytes=8-".to_owned())]);
}

#[test]
fn the_rest_comes_from_another_node() {
    let owner = MockNode::start(|request| give(request, b"happy", 7, Some(2)));
    let master = master_with_worker(&owner.address, |request| give(request, b"happy", 7, None));
    let mut bytes = Vec::new();
    download_to(&client(&master.address), false, ResumePoint::default(), &mut bytes).unwrap().unwrap();
    assert_eq!(bytes, b"happy");
}

#[test]
fn a_value_that_changed_meanwhile_is_not_mixed() {
    let mut count = 0;
    let node = single_node_cluster(move |request| {
        count += 1;
        if count == 1 { give(request, b"happy", 7, Some(2)) } else { give(request, b"sad", 8, None) }
    });
    let mut bytes = Vec::new();
    let error = download_to(&client(&node.address), false, ResumePoint::default(), &mut bytes).unwrap_err();
    assert_eq!((error.code(), bytes.as_slice()), (ErrorCode::Conflict, b"ha".as_slice()));
    assert!(error.to_string().contains("when 2 bytes of it had come"), "{error}");
}

#[test]
fn a_key_that_is_removed_meanwhile_is_no_whole_value() {
    let mut count = 0;
    let node = single_node_cluster(move |request| {
        count += 1;
        match count {
            1 => give(request, b"happy", 7, Some(2)),
            _ => problem_response("404 Not Found", ErrorCode::NotFound, ""),
        }
    });
    let error =
        download_to(&client(&node.address), false, ResumePoint::default(), &mut Vec::new()).unwrap_err();
    assert_eq!(error.code(), ErrorCode::Conflict);
}

#[test]
fn a_value_that_always_breaks_off_is_given_up() {
    let node = single_node_cluster(|request| give(request, b"a happy cat on a warm roof", 7, Some(1)));
    let mut bytes = Vec::new();
    let error = download_to(&client(&node.address), false, ResumePoint::default(), &mut bytes).unwrap_err();
    assert_eq!((error.code(), bytes.as_slice()), (ErrorCode::Unreachable, b"a happ".as_slice()));
    assert!(error.to_string().contains("broke off after 6 bytes"), "{error}");
}

#[test]
fn an_earlier_read_is_gone_on_with() {
    let node = single_node_cluster(|request| give(request, b"happy", 7, None));
    let client = client(&node.address);
    let get = |there: &[u8]| {
        let part = ResumePoint::from_reader(&mut &there[..], there.len() as u64).unwrap();
        let mut bytes = Vec::new();
        let result = download_to(&client, false, part, &mut bytes);
        (result.map(|info| info.unwrap().version).map_err(|error| error.code()), bytes)
    };
    assert_eq!(get(b"hap"), (Ok(7), b"py".to_vec()));
    assert_eq!(get(b""), (Ok(7), b"happy".to_vec()));
    assert_eq!(get(b"hip").0, Err(ErrorCode::Corrupt));
    assert_eq!(get(b"happy and more").0, Err(ErrorCode::OutOfRange));
}

#[test]
fn another_part_than_was_asked_for_is_refused() {
    let node = single_node_cluster(|_| {
        respond("206 Partial Content", "ETag: \"7\"\r\nContent-Range: bytes 1-4/5\r\n", "appy")
    });
    let part = ResumePoint::from_reader(&mut &b"hap"[..], 3).unwrap();
    let mut bytes = Vec::new();
    let error = download_to(&client(&node.address), false, part, &mut bytes).unwrap_err();
    assert!(error.to_string().contains("another part") && bytes.is_empty(), "{error}");
}

#[test]
fn a_stream_that_the_writer_breaks_is_not_asked_for_again() {
    struct Full;
    impl std::io::Write for Full {
        fn write(&mut self, _: &[u8]) -> std::io::Result<usize> {
            Err(std::io::ErrorKind::StorageFull.into())
        }
        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }
    let node = single_node_cluster(|request| give(request, b"happy", 7, None));
    let error = download_to(&client(&node.address), false, ResumePoint::default(), &mut Full).unwrap_err();
    assert_eq!((error.code(), node.seen().len()), (ErrorCode::Io, 1));
}
