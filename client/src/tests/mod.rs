//! Tests of the client against mock nodes that inject failures.

use super::{Client, MAX_BUFFERED_BYTES, PutOptions, Result, ResumePoint, ValueMetadata};
use crate::api::slots::SlotTable;
use crate::api::{ClusterView, Condition, GroupView, MemberView};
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

/// How a mock node handles a request.
enum MockAction {
    /// Sends this raw response, adding the cluster ID of the request.
    Respond(String),
    /// Sends this raw response without adding a cluster ID.
    RespondAsForeignNode(String),
    /// Closes the connection.
    Disconnect,
    /// Keeps the connection open without responding, like a suspended process.
    Hang,
}

/// A request received by a mock node.
#[derive(Debug, Clone)]
struct RecordedRequest {
    line: String,
    head: String,
    body: Vec<u8>,
}

/// An HTTP server on an ephemeral port that handles one request per connection.
struct MockNode {
    address: String,
    requests: Arc<Mutex<Vec<RecordedRequest>>>,
}

impl MockNode {
    fn start(handler: impl FnMut(&RecordedRequest) -> MockAction + Send + 'static) -> MockNode {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        MockNode::with_listener(listener, address, handler)
    }

    fn with_listener(
        listener: TcpListener,
        address: String,
        mut handler: impl FnMut(&RecordedRequest) -> MockAction + Send + 'static,
    ) -> MockNode {
        let requests = Arc::new(Mutex::new(Vec::new()));
        let recorded = requests.clone();
        std::thread::spawn(move || {
            let mut hung_connections = Vec::new();
            for stream in listener.incoming().map_while(Result::ok) {
                let Some(request) = read_request(&stream) else { continue };
                let text = match handler(&request) {
                    MockAction::Respond(text) => add_cluster_header(text, &request),
                    MockAction::RespondAsForeignNode(text) => text,
                    MockAction::Disconnect => String::new(),
                    MockAction::Hang => {
                        recorded.lock().push(request);
                        hung_connections.push(stream);
                        continue;
                    }
                };
                recorded.lock().push(request);
                let _ = (&stream).write_all(text.as_bytes());
            }
        });
        MockNode { address, requests }
    }

    /// Returns the recorded requests, except for `GET /cluster`.
    fn requests(&self) -> Vec<RecordedRequest> {
        let requests = self.requests.lock();
        requests.iter().filter(|request| !request.line.starts_with("GET /cluster")).cloned().collect()
    }
}

/// Echoes the cluster ID of the request, unless the response already has one.
fn add_cluster_header(text: String, request: &RecordedRequest) -> String {
    match (cluster_header(request), text.split_once("\r\n")) {
        (Some(cluster), Some((first, rest))) if !rest.contains("Catstore-Cluster: ") => {
            format!("{first}\r\nCatstore-Cluster: {cluster}\r\n{rest}")
        }
        _ => text,
    }
}

fn cluster_header(request: &RecordedRequest) -> Option<String> {
    let head = request.head.to_ascii_lowercase();
    head.lines().find_map(|line| line.strip_prefix("catstore-cluster: ")).map(str::to_owned)
}

fn read_request(stream: &TcpStream) -> Option<RecordedRequest> {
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

/// Reads the request line and headers, and returns them with the `Content-Length`.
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

/// Reads a body with chunked transfer encoding. Returns `None` if it is truncated.
fn read_chunked(reader: &mut impl BufRead) -> Option<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        let mut line = String::new();
        reader.read_line(&mut line).ok().filter(|count| *count > 0)?;
        let length = usize::from_str_radix(line.trim(), 16).ok()?;
        let mut chunk = vec![0; length + 2];
        reader.read_exact(&mut chunk).ok()?;
        if length == 0 {
            return Some(body);
        }
        body.extend_from_slice(&chunk[..length]);
    }
}

fn respond(status: &str, headers: &str, body: &str) -> MockAction {
    let length = body.len();
    MockAction::Respond(format!(
        "HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {length}\r\n{headers}\r\n{body}"
    ))
}

fn problem_response(status: &str, code: ErrorCode, headers: &str) -> MockAction {
    let body = format!(
        "{{\"type\":\"{}\",\"title\":\"t\",\"detail\":\"mock {}\",\"hint\":\"h\"}}",
        code.as_str(),
        code.as_str()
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
            alive: None,
            vote_eligible: true,
            ..MemberView::default()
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

/// Starts a node that reports itself as the only worker and passes all other requests to `handler`.
fn single_node_cluster(mut handler: impl FnMut(&RecordedRequest) -> MockAction + Send + 'static) -> MockNode {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let view = view("c", &[], &[&address]);
    MockNode::with_listener(listener, address, move |request| {
        if request.line.starts_with("GET /cluster") { view_response(&view) } else { handler(request) }
    })
}

/// Returns a local address that refuses connections.
fn unused_address() -> String {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string()
}

fn client(seed: &str) -> Client {
    Client::builder(seed).timeout(Duration::from_secs(15)).connect().unwrap()
}

fn put(client: &Client) -> Result<super::PutResponse, ErrorCode> {
    client.put("A", "happy").map_err(|error| error.code())
}

/// Streams the key `A` to `writer`.
fn download_to(
    client: &Client,
    allow_stale: bool,
    resume: ResumePoint,
    writer: &mut (dyn Write + Send),
) -> Result<Option<ValueMetadata>> {
    let Some(mut download) = client.download("A", allow_stale, resume)? else { return Ok(None) };
    download.copy_to(writer)?;
    Ok(Some(download.metadata().clone()))
}

const ETAG_HEADER: &str = "ETag: \"7\"\r\n";

fn request_id_header(request: &RecordedRequest) -> Option<String> {
    let head = request.head.to_ascii_lowercase();
    head.lines().find_map(|line| line.strip_prefix("catstore-request-id: ")).map(str::to_owned)
}

/// Asserts that all `requests` are attempts of the same write, and returns its request ID.
fn assert_same_request(requests: &[RecordedRequest]) -> String {
    let id = request_id_header(&requests[0]).expect("a write has a request ID");
    for request in requests {
        assert_eq!((&request.line, &request.body), (&requests[0].line, &requests[0].body));
        assert_eq!(request_id_header(request).as_ref(), Some(&id));
    }
    id
}

fn short_timeout_client(seed: &str) -> Client {
    let mut client = client(seed);
    client.timeout = Duration::from_millis(1500);
    client
}

/// Handles the first `count` requests with `first` and the rest with `then`.
fn first_n_then(
    count: usize,
    mut first: impl FnMut() -> MockAction + Send + 'static,
    mut then: impl FnMut() -> MockAction + Send + 'static,
) -> impl FnMut(&RecordedRequest) -> MockAction + Send + 'static {
    let mut handled = 0;
    move |_| {
        handled += 1;
        if handled <= count { first() } else { then() }
    }
}

#[test]
fn write_is_forwarded_when_the_owner_refuses_connections() {
    let owner = unused_address();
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
    assert_eq!(master.requests().len(), 1);
}

#[test]
fn overloaded_node_is_retried_after_the_requested_delay() {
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
    assert_eq!(node.requests().len(), 2);
}

#[test]
fn closed_store_is_not_retried() {
    let node = single_node_cluster(|_| {
        problem_response("503 Service Unavailable", ErrorCode::Closed, "Retry-After: 1\r\n")
    });
    let error = client(&node.address).put("A", "happy").unwrap_err();
    assert_eq!(
        (error.code(), error.detail(), error.hint_text()),
        (ErrorCode::Closed, "mock closed", Some("h"))
    );
    assert_eq!(node.requests().len(), 1);
}

#[test]
fn write_is_retried_on_the_new_owner_of_a_moved_slot() {
    let owner = single_node_cluster(|_| respond("200 OK", ETAG_HEADER, ""));
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let old = listener.local_addr().unwrap().to_string();
    let before = view("c", &[], &[&old]);
    let mut after = view("c", &[], &[&owner.address]);
    after.epoch = 2;
    let mut moved = false;
    let old = MockNode::with_listener(listener, old, move |request| {
        if request.line.starts_with("GET /cluster") {
            view_response(if moved { &after } else { &before })
        } else {
            moved = true;
            problem_response("421 Misdirected Request", ErrorCode::Moved, "")
        }
    });
    assert!(put(&client(&old.address)).is_ok());
    assert_eq!((old.requests().len(), owner.requests().len()), (1, 1));
}

#[test]
fn interrupted_reads_are_retried() {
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
    assert_eq!(node.requests().len(), 3);
}

#[test]
fn read_fails_over_from_an_unresponsive_node() {
    let owner = MockNode::start(|_| MockAction::Hang);
    let master = master_with_worker(&owner.address, |_| respond("200 OK", "ETag: \"3\"\r\n", "happy"));
    let value = Client::connect(&master.address).unwrap().get("A").unwrap().unwrap();
    assert_eq!(value.bytes, b"happy");
    assert_eq!((owner.requests().len(), master.requests().len()), (1, 1));
    let deadline = |request: &RecordedRequest| {
        let head = request.head.to_ascii_lowercase();
        head.lines().find_map(|line| line.strip_prefix("catstore-deadline: ")?.parse().ok())
    };
    let remaining_ms: u64 = deadline(&master.requests()[0]).unwrap();
    assert!(
        (1..5000).contains(&remaining_ms),
        "the forwarding deadline must be shorter than the attempt timeout: {remaining_ms} ms"
    );
}

#[test]
fn slow_reads_report_the_timeout_and_retries() {
    let owner = single_node_cluster(|request| {
        if request.line.starts_with("GET /kv/B ") {
            problem_response("503 Service Unavailable", ErrorCode::NoQuorum, "")
        } else {
            MockAction::Hang
        }
    });
    let reports = Arc::new(Mutex::new(Vec::new()));
    let shared = reports.clone();
    let builder = Client::builder(&owner.address).timeout(Duration::from_millis(7500));
    let builder = builder.on_retry(move |text| shared.lock().push(text.map(str::to_owned)));
    let client = builder.connect().unwrap();
    let error = client.get("A").unwrap_err();
    assert_eq!(error.code(), ErrorCode::Unreachable);
    assert!(error.to_string().contains("did not respond within 3 s"), "{error}");
    reports.lock().clear();
    let error = client.get("B").unwrap_err();
    assert_eq!((error.code(), error.detail()), (ErrorCode::NoQuorum, "mock no_quorum"));
    let reports = reports.lock();
    assert!(reports[0].as_ref().is_some_and(|text| text.starts_with("mock no_quorum; retrying")));
    assert_eq!(reports.last(), Some(&None), "{reports:?}");
}

#[test]
fn reads_return_the_value_and_its_metadata() {
    let checksum = crc32fast::hash(b"happy");
    let headers = format!("ETag: \"3\"\r\nContent-Type: a/b\r\nCatstore-Checksum: crc32={checksum:08x}\r\n");
    let node = single_node_cluster(move |request| {
        if request.line.contains("/kv/A") {
            respond("200 OK", &headers, "happy")
        } else {
            problem_response("404 Not Found", ErrorCode::NotFound, "")
        }
    });
    let client = client(&node.address);
    let value = client.get("A").unwrap().unwrap();
    assert_eq!(
        (value.bytes.as_slice(), value.version, value.content_type.as_str()),
        (b"happy".as_slice(), 3, "a/b")
    );
    let mut bytes = Vec::new();
    let metadata = download_to(&client, true, ResumePoint::default(), &mut bytes).unwrap().unwrap();
    assert_eq!((bytes.as_slice(), metadata.version, metadata.size), (b"happy".as_slice(), 3, 5));
    assert!(node.requests()[1].line.starts_with("GET /kv/A?consistency=stale "));
    assert_eq!(client.get("B").unwrap(), None);
    assert!(!client.delete("B").unwrap());
}

#[test]
fn get_rejects_a_checksum_mismatch() {
    let node = single_node_cluster(|_| {
        respond("200 OK", "ETag: \"3\"\r\nCatstore-Checksum: crc32=00000001\r\n", "happy")
    });
    assert_eq!(client(&node.address).get("A").unwrap_err().code(), ErrorCode::Corrupt);
}

#[test]
fn conditions_are_sent_as_headers() {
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
        let request = node.requests().pop().unwrap();
        assert_eq!(request.line, "PUT /kv/a%2Fb?ttl=60000ms HTTP/1.1");
        let head = request.head.to_ascii_lowercase();
        assert!(
            head.contains(header) && head.contains("content-length: 0") && head.contains("content-type: x/y"),
            "{head}"
        );
    }
}

#[test]
fn invalid_keys_are_rejected_locally() {
    let node = single_node_cluster(|_| MockAction::Disconnect);
    let client = client(&node.address);
    let put_error = |key: &[u8], value: &[u8]| client.put(key, value).unwrap_err().code();
    assert_eq!(put_error(b"", b"x"), ErrorCode::KeyEmpty);
    assert_eq!(put_error(&[b'a'; crate::MAX_KEY_LEN + 1], b"x"), ErrorCode::KeyTooLong);
    assert!(node.requests().is_empty());
}

#[test]
fn scan_follows_pagination() {
    let node = single_node_cluster(|request| {
        let body = if request.line.contains("after=x%2Fb") {
            r#"{"keys":[{"key":"x/c","version":1,"size":0,"modified":0,"content_type":""}]}"#
        } else {
            r#"{"keys":[{"key":"x/b","version":1,"size":0,"modified":0,"content_type":""}],"after":"x/b"}"#
        };
        respond("200 OK", "Content-Type: application/json\r\n", body)
    });
    let client = client(&node.address);
    let keys: Vec<_> = client.scan("x/").map(|entry| entry.unwrap().key.0).collect();
    assert_eq!(keys, [b"x/b", b"x/c"]);
    assert_eq!(node.requests()[1].line, "GET /kv?prefix=x%2F&after=x%2Fb&limit=1000 HTTP/1.1");
}

#[test]
fn connect_needs_only_one_reachable_seed() {
    let worker = single_node_cluster(|_| respond("200 OK", ETAG_HEADER, ""));
    let dead = unused_address();
    let error = Client::connect(&dead).err().unwrap();
    assert_eq!(error.code(), ErrorCode::Unreachable);
    assert!(error.to_string().contains(&dead) && error.to_string().contains("catstore server"), "{error}");
    assert!(put(&client(&format!("{dead},{}", worker.address))).is_ok());
    let unauthorized = MockNode::start(|_| problem_response("401 Unauthorized", ErrorCode::Unauthorized, ""));
    let result = Client::connect(&format!("{dead},{}", unauthorized.address));
    assert_eq!(result.err().map(|error| error.code()), Some(ErrorCode::Unauthorized));
}

#[test]
fn compare_and_swap_requires_a_matching_version() {
    let node = single_node_cluster(|request| {
        if request.head.to_ascii_lowercase().contains("if-match: \"3\"") {
            respond("200 OK", ETAG_HEADER, "")
        } else {
            problem_response("412 Precondition Failed", ErrorCode::ConditionFailed, "")
        }
    });
    let client = client(&node.address);
    assert_eq!(client.compare_and_swap("A", Some(3), "x").unwrap().map(|stored| stored.version), Some(7));
    assert_eq!(client.compare_and_swap("A", None, "x").unwrap(), None);
}

#[test]
fn status_query_does_not_reopen_a_closed_master() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let view = view("c", &[&address], &[]);
    let master =
        MockNode::with_listener(listener, address, move |request| match request.line.split(' ').nth(1) {
            Some("/cluster") => view_response(&view),
            _ => problem_response("503 Service Unavailable", ErrorCode::Closed, ""),
        });
    let statuses = client(&master.address).master_statuses(std::slice::from_ref(&master.address));
    assert_eq!(statuses[0].as_ref().unwrap_err().code(), ErrorCode::Closed);
    assert_eq!(
        master.requests().into_iter().map(|request| request.line).collect::<Vec<_>>(),
        ["GET /master?reopen=false HTTP/1.1"]
    );
}

#[test]
fn token_is_not_sent_to_a_node_that_requires_tls() {
    let node = MockNode::start(|_| problem_response("403 Forbidden", ErrorCode::Forbidden, ""));
    let error = Client::builder(&node.address).token(Some("secret".into())).connect().err().unwrap();
    assert_eq!(error.code(), ErrorCode::Forbidden);
    assert!(node.requests.lock().iter().all(|request| !request.head.contains("secret")));
}

#[test]
fn connect_sends_the_token_and_rejects_other_servers() {
    let node = MockNode::start(|_| respond("200 OK", "", "<html>"));
    let error = Client::builder(&node.address).token(Some("secret".into())).connect().err().unwrap();
    assert!(error.to_string().contains("did not respond like a catstore node"), "{error}");
    assert!(node.requests.lock()[1].head.to_ascii_lowercase().contains("authorization: bearer secret"));
    let result = Client::builder("3000").token(Some("a b".into())).connect();
    assert_eq!(result.err().map(|error| error.code()), Some(ErrorCode::Usage));
}

#[test]
fn write_fails_over_after_a_dns_failure() {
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
    assert_eq!(master.requests().len(), 1);
}

/// Starts a master that reports `owner` as the only worker and passes all other requests to `handler`.
fn master_with_worker(
    owner: &str,
    mut handler: impl FnMut(&RecordedRequest) -> MockAction + Send + 'static,
) -> MockNode {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let view = view("c", &[&address], &[owner]);
    MockNode::with_listener(listener, address, move |request| {
        if request.line.starts_with("GET /cluster") { view_response(&view) } else { handler(request) }
    })
}

#[test]
fn connect_waits_for_a_starting_node() {
    let mut count = 0;
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let unknown = view("", &[], &[]);
    let known = view("c", &[], &[&address]);
    let node = MockNode::with_listener(listener, address, move |_| {
        count += 1;
        view_response(if count == 1 { &unknown } else { &known })
    });
    assert_eq!(Client::connect(&node.address).unwrap().cached_view().cluster, "c");
}

#[test]
fn timeout_applies_to_connect() {
    let unresponsive = MockNode::start(|_| MockAction::Hang);
    let start = Instant::now();
    let result = Client::builder(&unresponsive.address).timeout(Duration::from_millis(900)).connect();
    assert_eq!(result.err().map(|error| error.code()), Some(ErrorCode::Unreachable));
    assert!(start.elapsed() < crate::routes::METADATA_TIMEOUT, "{:?}", start.elapsed());
}

#[test]
fn huge_timeout_does_not_overflow() {
    let node = single_node_cluster(|_| respond("200 OK", ETAG_HEADER, ""));
    assert!(put(&Client::builder(&node.address).timeout(Duration::MAX).connect().unwrap()).is_ok());
}

#[test]
fn get_rejects_values_above_the_buffer_limit() {
    let head =
        format!("HTTP/1.1 200 OK\r\nETag: \"3\"\r\nContent-Length: {}\r\n\r\n", MAX_BUFFERED_BYTES + 1);
    let node = single_node_cluster(move |_| MockAction::Respond(head.clone()));
    assert_eq!(client(&node.address).get("A").unwrap_err().code(), ErrorCode::RequestTooLarge);
}
