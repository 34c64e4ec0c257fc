//! Random HTTP requests with extreme sizes and counts.

use super::{extreme, pick};
use catstore_harness::http_client::{connect_with_timeout, encode_request, read_reply};
use catstore_harness::tenants::{Token, WRITER};
use catstore_harness::{Rng, Session, percent_encode};
use std::io::{BufReader, Write as _};
use std::net::TcpStream;
use std::time::Duration;

const MIB: usize = 1 << 20;
const MAX_KEY: usize = 16 << 10;
const MAX_OPERATIONS: usize = 10_000;
const MAX_BATCH: usize = 8 * MIB;
/// The timeout is short, so that the test also exercises client disconnects.
const TIMEOUT: Duration = Duration::from_secs(1);

struct Request {
    method: String,
    path: String,
    headers: Vec<(&'static str, String)>,
    body: Option<Vec<u8>>,
}

impl Request {
    fn new(method: &str, path: String, body: Option<Vec<u8>>) -> Request {
        Request { method: method.to_owned(), path, headers: Vec::new(), body }
    }
}

/// Sends a request for a random endpoint, possibly many times in a pipeline. Returns the connection if it
/// should stay open with its replies unread.
pub fn send_random_request(rng: &mut Rng, port: u16, token: Token) -> Option<TcpStream> {
    let mut chosen = match rng.below(16) {
        0..=2 => put(rng),
        3..=5 => get(rng),
        6..=7 => upload(rng),
        8..=10 => batch(rng),
        11 => malformed_batch(rng),
        12..=13 => list(rng),
        _ => any_endpoint(rng, port, token)?,
    };
    if rng.below(3) == 0 {
        chosen.headers.push(header(rng));
    }
    chosen.headers.push(("Authorization", token.bearer()));
    let headers: Vec<(&str, &str)> = chosen.headers.iter().map(|(name, value)| (*name, &value[..])).collect();
    let bytes = encode_request(port, &chosen.method, &chosen.path, &headers, chosen.body.as_deref());
    let copies = pick(rng, &[1, 1, 1, 20, 1000]).min(MIB / bytes.len()).max(1);
    let bytes = bytes.repeat(copies);

    let mut stream = connect_with_timeout(port, TIMEOUT).ok()?;
    let is_truncated = rng.below(10) == 0;
    let length = if is_truncated { rng.below(bytes.len() as u64) as usize } else { bytes.len() };
    // The node may reply and close before it has read everything.
    let _ = stream.write_all(&bytes[..length]);
    let behavior = rng.below(8);
    if behavior == 0 {
        return None;
    }
    if behavior == 1 || is_truncated {
        return Some(stream);
    }
    let mut stream = BufReader::new(stream);
    for _ in 0..copies.min(20) {
        let reply = read_reply(&mut stream, chosen.method == "HEAD").ok()?;
        assert_ne!(reply.status, 500, "{} {:.100}", chosen.method, chosen.path);
    }
    None
}

/// Picks from a small set of keys, so that reads and deletes find values. Sometimes returns a very long key.
fn key(rng: &mut Rng) -> String {
    let key = format!("t/{{t}}{}", rng.below(8));
    let length = if rng.below(6) == 0 { extreme(rng, MAX_KEY) } else { 0 };
    format!("{key:k<length$}")
}

/// Returns either random bytes or zeros. Each zero byte takes six bytes when it is escaped in JSON.
fn value(rng: &mut Rng, limit: usize) -> Vec<u8> {
    let length = extreme(rng, limit);
    if rng.below(2) == 0 { vec![0; length] } else { rng.bytes(length) }
}

fn number(rng: &mut Rng) -> &'static str {
    let numbers = "0 0 1 2 15 16 10000 10001 1048576 4294967294 4294967295 \
                   18446744073709551615 18446744073709551616 -1";
    pick(rng, &numbers.split(' ').collect::<Vec<_>>())
}

fn ttl(rng: &mut Rng) -> &'static str {
    pick(rng, &["1ms", "1s", "36500d", "36500d", "18446744073709551615d"])
}

fn header(rng: &mut Rng) -> (&'static str, String) {
    match rng.below(9) {
        0 => ("Content-Type", "x".repeat(extreme(rng, 255))),
        1 => ("Catstore-Request-Id", "i".repeat(extreme(rng, 128))),
        2 => ("Catstore-Request-Id", format!("{:032x}:{}", rng.below(4), number(rng))),
        3 => ("Catstore-Request-Id", rng.next_u64().to_string()),
        4 => {
            let limit = pick(rng, &[2048, 32_000]);
            (pick(rng, &["If-Match", "If-None-Match", "If-Range"]), "\"1\",".repeat(extreme(rng, limit)))
        }
        5 => ("If-None-Match", "*".to_owned()),
        6 => ("Range", format!("bytes={}-{}", number(rng), number(rng))),
        7 => ("Range", format!("bytes={}", "0-0,".repeat(extreme(rng, 2000)))),
        _ => {
            let names = ["Catstore-Deadline", "Catstore-Cluster", "Catstore-Node", "Content-Length"];
            (pick(rng, &names), number(rng).to_owned())
        }
    }
}

fn put(rng: &mut Rng) -> Request {
    let key = percent_encode(key(rng));
    let query = if rng.below(4) == 0 { format!("?ttl={}", ttl(rng)) } else { String::new() };
    match rng.below(8) {
        0 => Request::new("GET", format!("/put/{key}/{}{query}", "v".repeat(extreme(rng, 65_000))), None),
        1 => Request::new("DELETE", format!("/kv/{key}"), None),
        2 => {
            let body = ["1\r\nx\r\n".repeat(extreme(rng, 100_000)), "0\r\n\r\n".to_owned()].concat();
            let headers = vec![("Transfer-Encoding", "chunked".to_owned())];
            Request { headers, ..Request::new("PUT", format!("/kv/{key}{query}"), Some(body.into_bytes())) }
        }
        _ => {
            let limit = pick(rng, &[256, MIB, MIB, 6 * MIB]);
            Request::new("PUT", format!("/kv/{key}{query}"), Some(value(rng, limit)))
        }
    }
}

fn get(rng: &mut Rng) -> Request {
    let path = pick(rng, &["kv", "get"]);
    let query = pick(rng, &["", "", "?consistency=stale"]);
    Request::new(
        pick(rng, &["GET", "GET", "HEAD"]),
        format!("/{path}/{}{query}", percent_encode(key(rng))),
        None,
    )
}

fn upload(rng: &mut Rng) -> Request {
    let path = format!("/kv/t/upload?upload={}", "u".repeat(extreme(rng, 128)));
    match rng.below(6) {
        0 => Request::new(pick(rng, &["GET", "DELETE"]), path, None),
        1 => Request::new("POST", format!("{path}&size={}", number(rng)), None),
        _ => Request::new("PUT", format!("{path}&part={}", number(rng)), Some(value(rng, MIB))),
    }
}

/// Builds a well-formed batch whose operation count or size is near its limit.
fn batch(rng: &mut Rng) -> Request {
    let count = pick(rng, &[1, 8, 2000, MAX_OPERATIONS, MAX_OPERATIONS, MAX_OPERATIONS + 1]);
    let bytes_each = (pick(rng, &[0, 0, MAX_BATCH, 2 * MAX_BATCH]) / count).saturating_sub(100);
    let kind = rng.below(4);
    let is_distinct = rng.below(2) == 0;
    let ttl = ttl(rng);
    let base = rng.below(8);
    let operation = |number: usize| {
        let key = format!("t/{{t}}{}", if is_distinct { number } else { base as usize });
        let long_key = || key.clone() + &"k".repeat(bytes_each.min(MAX_KEY - key.len()));
        match kind {
            0 => format!(r#"{{"op":"put","key":"{key}","value":"{}"}}"#, "v".repeat(bytes_each)),
            1 => format!(r#"{{"op":"put","key":"{}","value":"","ttl":"{ttl}"}}"#, long_key()),
            2 => format!(r#"{{"op":"delete","key":"{}"}}"#, long_key()),
            _ => format!(r#"{{"op":"check","key":"{}","version":0}}"#, long_key()),
        }
    };
    let body = format!(r#"{{"ops":[{}]}}"#, (0..count).map(operation).collect::<Vec<_>>().join(","));
    Request::new("POST", "/batch".to_owned(), Some(body.into_bytes()))
}

/// Builds a malformed batch whose JSON is expensive to parse or to quote in an error message.
fn malformed_batch(rng: &mut Rng) -> Request {
    let shapes = [
        (r#"{"ops":[{"op":"put","key":["#, "[0],", "0]}]}"),
        (r#"{"ops":[{"op":"put","key":"#, "[", ""),
        (r#"{"ops":[{""#, "x", r#"":0}]}"#),
        (r#"{"ops":[{"op":"check","key":"t/","version":""#, "\x7f", r#""}]}"#),
        (r#"{"ops":["#, r#"{"op":"delete","key":"t/"},"#, "0]}"),
    ];
    let (start, middle, end) = pick(rng, &shapes);
    let body = [start, &middle.repeat(extreme(rng, MAX_BATCH - 100) / middle.len()), end].concat();
    Request::new("POST", "/batch".to_owned(), Some(body.into_bytes()))
}

fn list(rng: &mut Rng) -> Request {
    let limit = extreme(rng, 10_000);
    let values = rng.below(3) > 0;
    let bound = format!("&{}={}", pick(rng, &["prefix", "after"]), percent_encode(key(rng)));
    let more = pick(rng, &["", "", "&consistency=stale", "&prefix=t/absent", &bound]);
    Request::new("GET", format!("/kv?limit={limit}&values={values}{more}"), None)
}

/// Builds a request for a random admin or documented endpoint. Newly documented endpoints are covered
/// automatically.
fn any_endpoint(rng: &mut Rng, port: u16, token: Token) -> Option<Request> {
    let headers = [("Authorization", &token.bearer()[..])];
    let reply = Session::with_timeout(port, TIMEOUT).send("GET", "/openapi.json", &headers, None).ok()?;
    let document = Some(reply).filter(|reply| reply.status == 200)?.json();
    let mut endpoints = vec![
        ("post", "/admin/drain"),
        ("post", "/admin/backups/0"),
        ("post", "/admin/load"),
        ("options", "/kv"),
    ];
    for (path, methods) in document["paths"].as_object().unwrap() {
        endpoints.extend(methods.as_object().unwrap().keys().map(|method| (&method[..], &path[..])));
    }
    let (method, template) = pick(rng, &endpoints);
    // A write token from the file is allowed to clear group 0, which would remove the bystander's keys.
    let may_clear = token == WRITER;
    let index = if may_clear && template.starts_with("/clear") { "4294967295" } else { number(rng) };
    let filler = "x".repeat(extreme(rng, 20_000));
    let path = template.replace("{key}", &percent_encode(key(rng))).replace("{index}", index);
    let path = path.replace("{value}", &filler).replace("{path}", &filler);
    let body = (rng.below(3) == 0).then(|| value(rng, MIB));
    Some(Request::new(&method.to_uppercase(), path, body))
}
