//! The client against servers that misbehave on purpose: what it repeats, where, and what it never does.

use super::{Client, Condition, MAX_BUFFERED_BYTES, PutOptions, Result, ResumePoint, ValueMetadata};
use crate::cluster::slots::SlotTable;
use crate::cluster::view::{ClusterView, GroupView, MemberView};
use crate::error::ErrorCode;
use parking_lot::Mutex;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

mod downloads;
mod foreign_nodes;
mod groups;
mod retries;
mod uploads;

/// What the server does with a request.
enum MockAction {
    /// Sends this.
    Respond(String),
    /// Sends this as somebody who knows no cluster.
    RespondAsForeignNode(String),
    /// Closes the connection.
    Disconnect,
    /// Keeps the connection open and says nothing, as a stopped process does.
    Hang,
}

/// A request as the server saw it.
#[derive(Debug, Clone)]
struct RecordedRequest {
    line: String,
    head: String,
    body: Vec<u8>,
}

/// A server on a free port that answers one request per connection.
struct MockNode {
    address: String,
    seen: Arc<Mutex<Vec<RecordedRequest>>>,
}

impl MockNode {
    fn start(act: impl FnMut(&RecordedRequest) -> MockAction + Send + 'static) -> MockNode {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        MockNode::with_listener(listener, address, act)
    }

    fn with_listener(
        listener: TcpListener,
        address: String,
        mut act: impl FnMut(&RecordedRequest) -> MockAction + Send + 'static,
    ) -> MockNode {
        let seen = Arc::new(Mutex::new(Vec::new()));
        let list = seen.clone();
        std::thread::spawn(move || {
            let mut kept = Vec::new();
            for stream in listener.incoming().map_while(Result::ok) {
                let Some(request) = read(&stream) else { continue };
                let act = act(&request);
                let text = match act {
                    MockAction::Respond(text) => name_cluster(text, &request),
                    MockAction::RespondAsForeignNode(text) => text,
                    MockAction::Disconnect => String::new(),
                    MockAction::Hang => {
                        list.lock().push(request);
                        kept.push(stream);
                        continue;
                    }
                };
                list.lock().push(request);
                let _ = (&stream).write_all(text.as_bytes());
            }
        });
        MockNode { address, seen }
    }

    /// The requests other than `GET /cluster`.
    fn seen(&self) -> Vec<RecordedRequest> {
        let seen = self.seen.lock();
        seen.iter().filter(|request| !request.line.starts_with("GET /cluster")).cloned().collect()
    }
}

/// Lets a node answer for the cluster that it was asked for, unless it names one itself.
fn name_cluster(text: String, request: &RecordedRequest) -> String {
    match (cluster_header(request), text.split_once("\r\n")) {
        (Some(cluster), Some((first, rest))) if !rest.contains("Catstore-Cluster: ") => {
            format!("{first}\r\nCatstore-Cluster: {cluster}\r\n{rest}")
        }
        _ => text,
    }
}

/// The cluster that a request names.
fn cluster_header(request: &RecordedRequest) -> Option<String> {
    let head = request.head.to_ascii_lowercase();
    head.lines().find_map(|line| line.strip_prefix("catstore-cluster: ")).map(str::to_owned)
}

fn read(stream: &TcpStream) -> Option<RecordedRequest> {
    stream.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    let mut reader = BufReader::new(stream);
    let (line, head, length) = read_head(&mut reader)?;
    let mut body = vec![0; length];
    reader.read_exact(&mut body).ok()?;
    if head.to_ascii_lowercase().contains("transfer-encoding: chunked") {
        body = read_chunked(&mut reader)?;
    }
    Some(RecordedRequest { line: line.trim().to_owned(), head, body })
}

/// The line and the headers of a request, and the length of its body as they name it.
fn read_head(reader: &mut impl BufRead) -> Option<(String, String, usize)> {
    let mut line = String::new();
    reader.read_line(&mut line).ok().filter(|count| *count > 0)?;
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") && head != "\r\n" {
        reader.read_line(&mut head).ok().filter(|count| *count > 0)?;
    }
    let length = head
        .lines()
        .find_map(|line| line.to_ascii_lowercase().strip_prefix("content-length: ")?.parse().ok());
    Some((line, head, length.unwrap_or(0)))
}

/// A body whose length is told as it comes; nothing if it breaks off.
fn read_chunked(reader: &mut impl BufRead) -> Option<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        let mut line = String::new();
        reader.read_line(&mut line).ok().filter(|count| *count > 0)?;
        let length = usize::from_str_radix(line.trim(), 16).ok()?;
        let mut piece = vec![0; length + 2];
        reader.read_exact(&mut piece).ok()?;
        if length == 0 {
            return Some(body);
        }
        body.extend_from_slice(&piece[..length]);
    }
}

fn respond(status: &str, headers: &str, body: &str) -> MockAction {
    let length = body.len();
    MockAction::Respond(format!(
        "HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {length}\r\n{headers}\r\n{body}"
    ))
}

fn problem_response(status: &str, kind: ErrorCode, headers: &str) -> MockAction {
    let body = format!(
        "{{\"type\":\"{}\",\"title\":\"t\",\"detail\":\"said {}\",\"hint\":\"h\"}}",
        kind.as_str(),
        kind.as_str()
    );
    respond(status, &format!("Content-Type: application/problem+json\r\n{headers}"), &body)
}

fn view(cluster: &str, masters: &[&str], workers: &[&str]) -> ClusterView {
    let group = |(index, address): (usize, &&str)| {
        let index = u32::try_from(index).unwrap();
        let member = MemberView {
            index,
            address: (*address).to_owned(),
            voter: true,
            vote_eligible: true,
            data: "/d".into(),
        };
        GroupView::new(index, Some(index), vec![member])
    };
    ClusterView {
        cluster: cluster.into(),
        epoch: 1,
        masters: masters.iter().map(|address| (*address).to_owned()).collect(),
        groups: workers.iter().enumerate().map(group).collect(),
        slots: if workers.is_empty() { SlotTable::default() } else { SlotTable::with_single_owner(0) },
        ..ClusterView::default()
    }
}

fn view_response(view: &ClusterView) -> MockAction {
    respond("200 OK", "Content-Type: application/json\r\n", &serde_json::to_string(view).unwrap())
}

/// A node that is the whole cluster: it answers `/cluster` with itself, and everything else with `act`.
fn single_node_cluster(mut act: impl FnMut(&RecordedRequest) -> MockAction + Send + 'static) -> MockNode {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let view = view("c", &[], &[&address]);
    MockNode::with_listener(listener, address, move |request| {
        if request.line.starts_with("GET /cluster") { view_response(&view) } else { act(request) }
    })
}

/// An address at which nobody listens.
fn nobody() -> String {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string()
}

fn client(seed: &str) -> Client {
    Client::builder(seed).timeout(Duration::from_secs(15)).connect().unwrap()
}

fn put(client: &Client) -> Result<super::PutResponse, ErrorCode> {
    client.put("A", "happy").map_err(|error| error.code())
}

/// Reads `A` as a stream.
fn download_to(
    client: &Client,
    is_stale: bool,
    part: ResumePoint,
    writer: &mut (dyn Write + Send),
) -> Result<Option<ValueMetadata>> {
    let Some(mut download) = client.download("A", is_stale, part)? else { return Ok(None) };
    download.copy_to(writer)?;
    Ok(Some(download.info().clone()))
}

const ETAG_HEADER: &str = "ETag: \"7\"\r\n";

/// The request id that a request carries.
fn request_id_header(request: &RecordedRequest) -> Option<String> {
    let head = request.head.to_ascii_lowercase();
    head.lines().find_map(|line| line.strip_prefix("catstore-request-id: ")).map(str::to_owned)
}

/// Asserts that all of `seen` are attempts of one request, and returns its id.
fn assert_same_request(seen: &[RecordedRequest]) -> String {
    let id = request_id_header(&seen[0]).expect("a write carries an id");
    for request in seen {
        assert_eq!((&request.line, &request.body), (&seen[0].line, &seen[0].body));
        assert_eq!(request_id_header(request).as_ref(), Some(&id));
    }
    id
}

/// A client that gives up soon.
fn short_timeout_client(seed: &str) -> Client {
    Client::builder(seed).timeout(Duration::from_millis(600)).connect().unwrap()
}

/// Answers the first `count` requests with `first`, and all others with `then`.
fn first_n_then(
    count: usize,
    mut first: impl FnMut() -> MockAction + Send + 'static,
    mut then: impl FnMut() -> MockAction + Send + 'static,
) -> impl FnMut(&RecordedRequest) -> MockAction + Send + 'static {
    let mut seen = 0;
    move |_| {
        seen += 1;
        if seen <= count { first() } else { then() }
    }
}

#[test]
fn an_owner_that_refuses_connections_is_gone_around() {
    let owner = nobody();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let master = listener.local_addr().unwrap().to_string();
    let view = view("c", &[&master], &[&owner]);
    let master = MockNode::with_listener(listener, master, move |request| {
        if request.line.starts_with("GET /cluster") {
            view_response(&view)
        } else {
            respond("201 Created", ETAG_HEADER, "")
        }
    });
    let stored = put(&client(&master.address)).unwrap();
    assert_eq!((stored.version, stored.created), (7, true));
    assert_eq!(master.seen().len(), 1);
}

#[test]
fn an_overloaded_node_is_asked_again_when_it_said_so() {
    let mut count = 0;
    let node = single_node_cluster(move |_| {
        count += 1;
        if count == 1 {
            problem_response("503 Service Unavailable", ErrorCode::Overloaded, "Retry-After: 1\r\n")
        } else {
            respond("200 OK", ETAG_HEADER, "")
        }
    });
    let start = Instant::now();
    assert_eq!(put(&client(&node.address)).map(|stored| stored.created), Ok(false));
    assert!(start.elapsed() >= Duration::from_secs(1));
    assert_eq!(node.seen().len(), 2);
}

#[test]
fn a_closed_store_is_not_waited_for() {
    let node = single_node_cluster(|_| {
        problem_response("503 Service Unavailable", ErrorCode::Closed, "Retry-After: 1\r\n")
    });
    let error = client(&node.address).put("A", "happy").unwrap_err();
    assert_eq!(
        (error.code(), error.detail(), error.hint_text()),
        (ErrorCode::Closed, "said closed", Some("h"))
    );
    assert_eq!(node.seen().len(), 1);
}

#[test]
fn moved_slots_are_followed() {
    let owner = single_node_cluster(|_| respond("200 OK", ETAG_HEADER, ""));
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let old = listener.local_addr().unwrap().to_string();
    let (before, mut after) = (view("c", &[], &[&old]), view("c", &[], &[&owner.address]));
    after.epoch = 2;
    let mut moved = false;
    let old = MockNode::with_listener(listener, old, move |request| {
        match request.line.starts_with("GET /cluster") {
            true => view_response(if moved { &after } else { &before }),
            false => {
                moved = true;
                problem_response("421 Misdirected Request", ErrorCode::Moved, "")
            }
        }
    });
    assert!(put(&client(&old.address)).is_ok());
    assert_eq!((old.seen().len(), owner.seen().len()), (1, 1));
}

#[test]
fn reads_are_repeated_when_they_break() {
    let mut count = 0;
    let node = single_node_cluster(move |_| {
        count += 1;
        match count {
            1 => MockAction::Disconnect,
            2 => MockAction::Respond("HTTP/1.1 200 OK\r\nETag: \"3\"\r\nContent-Length: 5\r\n\r\nhap".into()),
            _ => respond("206 Partial Content", "ETag: \"3\"\r\nContent-Range: bytes 3-4/5\r\n", "py"),
        }
    });
    assert_eq!(client(&node.address).get("A").unwrap().unwrap().bytes, b"happy");
    assert_eq!(node.seen().len(), 3);
}

#[test]
fn a_read_that_meets_silence_is_asked_elsewhere() {
    let owner = MockNode::start(|_| MockAction::Hang);
    let master = master_with_worker(&owner.address, |_| respond("200 OK", "ETag: \"3\"\r\n", "happy"));
    let value = Client::connect(&master.address).unwrap().get("A").unwrap().unwrap();
    assert_eq!(value.bytes, b"happy");
    assert_eq!((owner.seen().len(), master.seen().len()), (1, 1));
    let deadline = |request: &RecordedRequest| {
        let head = request.head.to_ascii_lowercase();
        head.lines().find_map(|line| line.strip_prefix("catstore-deadline: ")?.parse().ok())
    };
    let left: u64 = deadline(&master.seen()[0]).unwrap();
    assert!((1..5000).contains(&left), "whoever forwards has time to say why not: {left} ms");
}

#[test]
fn a_read_that_nobody_answers_says_for_how_long() {
    let owner = single_node_cluster(|request| match request.line.starts_with("GET /kv/B ") {
        true => problem_response("503 Service Unavailable", ErrorCode::NoQuorum, ""),
        false => MockAction::Hang,
    });
    let told = Arc::new(Mutex::new(Vec::new()));
    let list = told.clone();
    let builder = Client::builder(&owner.address).timeout(Duration::from_millis(7500));
    let builder = builder.on_retry(move |text| list.lock().push(text.map(str::to_owned)));
    let client = builder.connect().unwrap();
    let error = client.get("A").unwrap_err();
    assert_eq!(error.code(), ErrorCode::Unreachable);
    assert!(error.to_string().contains("did not answer within 3 s"), "{error}");
    told.lock().clear();
    let error = client.get("B").unwrap_err();
    assert_eq!((error.code(), error.detail()), (ErrorCode::NoQuorum, "said no_majority"));
    let told = told.lock();
    assert!(told[0].as_ref().is_some_and(|text| text.starts_with("said no_majority; trying again")));
    assert_eq!(told.last(), Some(&None), "{told:?}");
}

#[test]
fn values_and_what_is_known_of_them() {
    let checksum = crc32fast::hash(b"happy");
    let headers = format!("ETag: \"3\"\r\nContent-Type: a/b\r\nCatstore-Checksum: crc32={checksum:08x}\r\n");
    let node = single_node_cluster(move |request| match request.line.contains("/kv/A") {
        true => respond("200 OK", &headers, "happy"),
        false => problem_response("404 Not Found", ErrorCode::NotFound, ""),
    });
    let client = client(&node.address);
    let value = client.get("A").unwrap().unwrap();
    assert_eq!(
        (value.bytes.as_slice(), value.version, value.content_type.as_str()),
        (b"happy".as_slice(), 3, "a/b")
    );
    let mut bytes = Vec::new();
    let info = download_to(&client, true, ResumePoint::default(), &mut bytes).unwrap().unwrap();
    assert_eq!((bytes.as_slice(), info.version, info.size), (b"happy".as_slice(), 3, 5));
    assert!(node.seen()[1].line.starts_with("GET /kv/A?consistency=stale "));
    assert_eq!(client.get("B").unwrap(), None);
    assert!(!client.delete("B").unwrap());
}

#[test]
fn a_value_that_does_not_match_its_checksum_is_never_returned() {
    let node = single_node_cluster(|_| {
        respond("200 OK", "ETag: \"3\"\r\nCatstore-Checksum: crc32=00000001\r\n", "happy")
    });
    assert_eq!(client(&node.address).get("A").unwrap_err().code(), ErrorCode::Corrupt);
}

#[test]
fn conditions_travel_as_headers() {
    let node =
        single_node_cluster(|_| problem_response("412 Precondition Failed", ErrorCode::ConditionFailed, ""));
    let client = client(&node.address);
    for (condition, header) in
        [(Condition::Absent, "if-none-match: *"), (Condition::Version(9), "if-match: \"9\"")]
    {
        let ttl = Some(Duration::from_secs(60));
        let options =
            PutOptions { condition, ttl, content_type: Some("x/y".into()), ..PutOptions::default() };
        assert_eq!(client.put_with("a/b", "", options).unwrap_err().code(), ErrorCode::ConditionFailed);
        let seen = node.seen().pop().unwrap();
        assert_eq!(seen.line, "PUT /kv/a%2Fb?ttl=60000ms HTTP/1.1");
        let head = seen.head.to_ascii_lowercase();
        assert!(
            head.contains(header) && head.contains("content-length: 0") && head.contains("content-type: x/y"),
            "{head}"
        );
    }
}

#[test]
fn keys_that_no_node_takes_are_not_sent() {
    let node = single_node_cluster(|_| MockAction::Disconnect);
    let client = client(&node.address);
    let kind = |key: &[u8], value: &[u8]| client.put(key, value).unwrap_err().code();
    assert_eq!(kind(b"", b"x"), ErrorCode::KeyEmpty);
    assert_eq!(kind(&[b'a'; 4097], b"x"), ErrorCode::KeyTooLong);
    assert!(node.seen().is_empty());
}

#[test]
fn lists_come_page_after_page_and_end() {
    let node = single_node_cluster(|request| {
        let body = match () {
            () if request.line.contains("after=b") => {
                "{\"keys\":[{\"key\":\"c\",\"version\":1,\"size\":0,\"modified\":0,\"content_type\":\"\"}]}"
            }
            () => {
                "{\"keys\":[{\"key\":\"b\",\"version\":1,\"size\":0,\"modified\":0,\"content_type\":\"\"}],\"after\":\"b\"}"
            }
        };
        respond("200 OK", "Content-Type: application/json\r\n", body)
    });
    let client = client(&node.address);
    let keys: Vec<_> = client.scan("x/").map(|listed| listed.unwrap().key.0).collect();
    assert_eq!(keys, [b"b", b"c"]);
    assert_eq!(node.seen()[1].line, "GET /kv?prefix=x%2F&after=b&limit=1000 HTTP/1.1");
}

#[test]
fn one_seed_that_answers_is_enough() {
    let (worker, gone) = (single_node_cluster(|_| respond("200 OK", ETAG_HEADER, "")), nobody());
    let error = Client::connect(&gone).err().unwrap();
    assert_eq!(error.code(), ErrorCode::Unreachable);
    assert!(error.to_string().contains(&gone) && error.to_string().contains("catstore master"), "{error}");
    assert!(put(&client(&format!("{gone},{}", worker.address))).is_ok());
    let refuses = MockNode::start(|_| problem_response("401 Unauthorized", ErrorCode::Unauthorized, ""));
    let refused = Client::connect(&format!("{gone},{}", refuses.address));
    assert_eq!(refused.err().map(|error| error.code()), Some(ErrorCode::Unauthorized));
}

#[test]
fn a_value_is_swapped_if_nobody_was_faster() {
    let node =
        single_node_cluster(|request| match request.head.to_ascii_lowercase().contains("if-match: \"3\"") {
            true => respond("200 OK", ETAG_HEADER, ""),
            false => problem_response("412 Precondition Failed", ErrorCode::ConditionFailed, ""),
        });
    let client = client(&node.address);
    assert_eq!(client.compare_and_swap("A", Some(3), "x").unwrap().map(|stored| stored.version), Some(7));
    assert_eq!(client.compare_and_swap("A", None, "x").unwrap(), None);
}

#[test]
fn a_master_that_is_closed_is_not_opened_by_asking() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let view = view("c", &[&address], &[]);
    let master =
        MockNode::with_listener(listener, address, move |request| match request.line.split(' ').nth(1) {
            Some("/cluster") => view_response(&view),
            _ => problem_response("503 Service Unavailable", ErrorCode::Closed, ""),
        });
    let answers = client(&master.address).master_statuses(std::slice::from_ref(&master.address));
    assert_eq!(answers[0].as_ref().unwrap_err().code(), ErrorCode::Closed);
    assert_eq!(master.seen().into_iter().map(|seen| seen.line).collect::<Vec<_>>(), ["GET /health HTTP/1.1"]);
}

#[test]
fn tokens_travel_and_strangers_are_named() {
    let node = MockNode::start(|_| respond("200 OK", "", "<html>"));
    let error = Client::builder(&node.address).token(Some("secret".into())).connect().err().unwrap();
    assert!(error.to_string().contains("does not answer like catstore"), "{error}");
    assert!(node.seen.lock()[0].head.to_ascii_lowercase().contains("authorization: bearer secret"));
    let refused = Client::builder("3000").token(Some("a b".into())).connect();
    assert_eq!(refused.err().map(|error| error.code()), Some(ErrorCode::Usage));
}

#[test]
fn a_name_that_does_not_resolve_has_got_nothing() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let master = listener.local_addr().unwrap().to_string();
    let view = view("c", &[&master], &["name.invalid:3001"]);
    let master = MockNode::with_listener(listener, master, move |request| {
        if request.line.starts_with("GET /cluster") {
            view_response(&view)
        } else {
            respond("200 OK", ETAG_HEADER, "")
        }
    });
    assert!(put(&client(&master.address)).is_ok());
    assert_eq!(master.seen().len(), 1);
}

/// A master that routes to `owner`, and answers what comes to itself with `act`.
fn master_with_worker(
    owner: &str,
    mut act: impl FnMut(&RecordedRequest) -> MockAction + Send + 'static,
) -> MockNode {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let view = view("c", &[&address], &[owner]);
    MockNode::with_listener(listener, address, move |request| {
        if request.line.starts_with("GET /cluster") { view_response(&view) } else { act(request) }
    })
}

#[test]
fn a_node_that_has_no_cluster_yet_is_asked_again() {
    let mut asked = 0;
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (unknown, known) = (view("", &[], &[]), view("c", &[], &[&address]));
    let node = MockNode::with_listener(listener, address, move |_| {
        asked += 1;
        view_response(if asked == 1 { &unknown } else { &known })
    });
    assert_eq!(Client::connect(&node.address).unwrap().cached_view().cluster, "c");
}

#[test]
fn the_deadline_counts_from_the_search_for_a_node() {
    let silent = MockNode::start(|_| MockAction::Hang);
    let start = Instant::now();
    let found = Client::builder(&silent.address).timeout(Duration::from_millis(900)).connect();
    assert_eq!(found.err().map(|error| error.code()), Some(ErrorCode::Unreachable));
    assert!(start.elapsed() < Duration::from_millis(900), "{:?}", start.elapsed());
}

#[test]
fn no_deadline_is_too_long() {
    let node = single_node_cluster(|_| respond("200 OK", ETAG_HEADER, ""));
    assert!(put(&Client::builder(&node.address).timeout(Duration::MAX).connect().unwrap()).is_ok());
}

#[test]
fn what_is_too_long_to_hold_is_refused_as_such() {
    let head =
        format!("HTTP/1.1 200 OK\r\nETag: \"3\"\r\nContent-Length: {}\r\n\r\n", MAX_BUFFERED_BYTES + 1);
    let node = single_node_cluster(move |_| MockAction::Respond(head.clone()));
    assert_eq!(client(&node.address).get("A").unwrap_err().code(), ErrorCode::RequestTooLarge);
}
