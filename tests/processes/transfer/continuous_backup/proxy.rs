//! Makes an S3 server difficult: it throttles, fails, loses replies, requires checksums and cannot delete in bulk.

use catstore_harness::{Rng, sleep_ms};
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

type Filter = Box<dyn FnMut(&str) -> bool + Send>;

pub struct Proxy {
    pub url: String,
    state: Arc<Mutex<State>>,
}

struct State {
    /// The first line of each request.
    requests: Vec<String>,
    is_throttled: Filter,
    keeps_versions: bool,
}

impl Proxy {
    pub fn start(server_port: u16) -> Proxy {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let state = Arc::new(Mutex::new(State {
            requests: Vec::new(),
            is_throttled: Box::new(|_| false),
            keeps_versions: false,
        }));
        let proxy = Proxy { url: format!("http://{}", listener.local_addr().unwrap()), state: state.clone() };
        let mut rng = Rng::from_env();
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let state = state.clone();
                let fault = rng.below(60);
                std::thread::spawn(move || serve(&client, server_port, &state, fault));
            }
        });
        proxy
    }

    /// Always throttles the requests whose first line matches.
    pub fn throttle(&self, filter: impl FnMut(&str) -> bool + Send + 'static) {
        self.state.lock().unwrap().is_throttled = Box::new(filter);
    }

    /// Makes every reply name a version, as with a bucket that has versioning.
    pub fn keep_versions(&self) {
        self.state.lock().unwrap().keeps_versions = true;
    }

    /// Returns the first lines of the requests since the last call.
    pub fn take_requests(&self) -> Vec<String> {
        std::mem::take(&mut self.state.lock().unwrap().requests)
    }
}

/// Answers one request. The lowest values of `fault` make it fail.
fn serve(mut client: &TcpStream, server_port: u16, state: &Mutex<State>, fault: u64) -> io::Result<()> {
    let mut input = BufReader::new(client);
    let head: Vec<String> =
        (&mut input).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let Some(request) = head.first() else { return Ok(()) };
    let header = |start: &str| head.iter().find_map(|line| line.strip_prefix(start));
    let mut body = vec![0; header("content-length: ").map_or(0, |length| length.parse().unwrap())];
    input.read_exact(&mut body)?;

    state.lock().unwrap().requests.push(request.clone());
    if (state.lock().unwrap().is_throttled)(request) || fault == 0 {
        return reject(client, 503, "SlowDown");
    }
    if request.contains("?delete") {
        return reject(client, 501, "NotImplemented");
    }
    if request.starts_with("PUT") && header("x-amz-checksum-").is_none() {
        return reject(client, 400, "InvalidRequest");
    }
    match fault {
        1 => return reject(client, 500, "ServerError"),
        2 => return reject(client, 429, "TooManyRequests"),
        3 => sleep_ms(300),
        _ => {}
    }

    let mut server = TcpStream::connect(("127.0.0.1", server_port))?;
    server.set_nodelay(true)?;
    server.write_all((head.join("\r\n") + "\r\nconnection: close\r\n\r\n").as_bytes())?;
    server.write_all(&body)?;
    let mut response = read_response(&server)?;
    if state.lock().unwrap().keeps_versions
        && let Some(end) = response.iter().position(|byte| *byte == b'\n')
    {
        response.splice(end + 1..end + 1, *b"x-amz-version-id: 1\r\n");
    }
    match fault {
        4 => response.clear(),
        5 => response.truncate(response.len().saturating_sub(10)),
        _ => {}
    }
    client.write_all(&response)
}

/// Does not wait for the end of the connection, which SeaweedFS sometimes leaves open for minutes.
fn read_response(server: &TcpStream) -> io::Result<Vec<u8>> {
    let mut input = BufReader::new(server);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") && input.read_line(&mut head)? > 0 {}
    let length = head.lines().find_map(|line| line.strip_prefix("Content-Length: ")?.parse().ok());
    let mut response = head.into_bytes();
    input.take(length.unwrap_or(u64::MAX)).read_to_end(&mut response)?;
    Ok(response)
}

fn reject(mut client: &TcpStream, status: u16, code: &str) -> io::Result<()> {
    let body = format!("<Error><Code>{code}</Code><Message>injected</Message></Error>");
    write!(
        client,
        "HTTP/1.1 {status} {code}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    )
}
