//! A minimal HTTP/1.1 client over a plain socket. It sends exactly what a test specifies, including malformed
//! requests, and parses replies strictly.

use crate::WAIT_TIMEOUT;
use serde_json::Value;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::Duration;

/// An HTTP response.
#[derive(Debug, Clone)]
pub struct Reply {
    pub status: u16,
    pub headers: Vec<(String, String)>,
    pub body: Vec<u8>,
}

impl Reply {
    /// Returns the value of the first header named `name`.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value.as_str())
    }

    /// Returns the body as text.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// Returns the body as JSON.
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| {
            panic!("{} with a body that is not JSON ({error}): {self:?}", self.status)
        })
    }

    /// Returns the version in the ETag, which is a number in double quotes.
    pub fn version(&self) -> u64 {
        let tag = self.header("etag").unwrap_or_else(|| panic!("no ETag: {self:?}"));
        let inner = tag.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
        inner.and_then(|text| text.parse().ok()).unwrap_or_else(|| panic!("not a version: {tag}"))
    }

    /// Asserts that the reply has the given status code.
    #[track_caller]
    pub fn assert_status(self, status: u16) -> Reply {
        assert_eq!(self.status, status, "{} {:?}\n{}", self.status, self.headers, self.text());
        self
    }

    /// Asserts that the reply is a complete problem document with this status and error code.
    #[track_caller]
    pub fn assert_problem(self, status: u16, error_code: &str) -> Reply {
        let reply = self.assert_status(status);
        assert!(
            reply.header("content-type").is_some_and(|kind| kind.starts_with("application/problem+json")),
            "not a problem document: {:?} {}",
            reply.headers,
            reply.text()
        );
        let problem = reply.json();
        assert_eq!(problem["type"], error_code, "{problem}");
        for field in ["title", "detail"] {
            assert!(problem[field].as_str().is_some_and(|text| !text.is_empty()), "no {field}: {problem}");
        }
        reply
    }

    /// Returns the error code of a problem document, or an empty string for any other reply.
    pub fn error_code(&self) -> String {
        serde_json::from_slice::<Value>(&self.body)
            .ok()
            .and_then(|problem| problem["type"].as_str().map(str::to_owned))
            .unwrap_or_default()
    }
}

/// A keep-alive connection to one node that reconnects after a failure.
pub struct Session {
    port: u16,
    timeout: Duration,
    stream: Option<BufReader<TcpStream>>,
}

impl Session {
    /// Creates a session for the node on `port`. It connects on the first request.
    pub fn new(port: u16) -> Session {
        Session::with_timeout(port, WAIT_TIMEOUT)
    }

    /// Like [`Session::new`], with a custom socket timeout.
    pub fn with_timeout(port: u16, timeout: Duration) -> Session {
        Session { port, timeout, stream: None }
    }

    /// Sends one request and reads its reply. `ConnectionRefused` means that nothing was sent.
    pub fn send(
        &mut self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: Option<&[u8]>,
    ) -> io::Result<Reply> {
        let mut stream = match self.stream.take().filter(is_open) {
            Some(stream) => stream,
            None => BufReader::new(connect_with_timeout(self.port, self.timeout)?),
        };
        stream.get_mut().write_all(&encode_request(self.port, method, path, headers, body))?;
        let reply = read_reply(&mut stream, method == "HEAD")?;
        if !reply.header("connection").is_some_and(|value| value.eq_ignore_ascii_case("close")) {
            self.stream = Some(stream);
        }
        Ok(reply)
    }

    /// Like [`Session::send`], but panics on I/O errors.
    #[track_caller]
    pub fn request(
        &mut self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: Option<&[u8]>,
    ) -> Reply {
        self.send(method, path, headers, body).unwrap_or_else(|error| panic!("{method} {path}: {error}"))
    }

    /// Sends operations as one batch.
    #[track_caller]
    pub fn batch(&mut self, ops: &[Value]) -> Reply {
        self.request("POST", "/batch", &[], Some(serde_json::json!({ "ops": ops }).to_string().as_bytes()))
    }
}

/// Returns whether an idle connection is still usable. The node may have restarted since the last request.
fn is_open(stream: &BufReader<TcpStream>) -> bool {
    let try_peek = |stream: &TcpStream| {
        stream.set_nonblocking(true)?;
        let peeked = stream.peek(&mut [0]);
        stream.set_nonblocking(false)?;
        peeked
    };
    matches!(try_peek(stream.get_ref()), Err(error) if error.kind() == io::ErrorKind::WouldBlock)
}

/// Connects to `port` on localhost.
pub fn connect(port: u16) -> io::Result<TcpStream> {
    connect_with_timeout(port, WAIT_TIMEOUT)
}

/// Like [`connect`], with a custom timeout for connecting, reading and writing.
pub fn connect_with_timeout(port: u16, timeout: Duration) -> io::Result<TcpStream> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let stream = TcpStream::connect_timeout(&address, timeout).map_err(|error| match error.kind() {
        io::ErrorKind::ConnectionRefused => error,
        // Callers rely on `ConnectionRefused` to mean that nothing was sent.
        _ => io::Error::new(io::ErrorKind::ConnectionRefused, error),
    })?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Encodes a request, adding `Host` and `Content-Length` unless `headers` overrides them.
pub fn encode_request(
    port: u16,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: Option<&[u8]>,
) -> Vec<u8> {
    let has = |name: &str| headers.iter().any(|(key, _)| key.eq_ignore_ascii_case(name));
    let mut bytes = format!("{method} {path} HTTP/1.1\r\n").into_bytes();
    if !has("host") {
        bytes.extend_from_slice(format!("Host: 127.0.0.1:{port}\r\n").as_bytes());
    }
    if let Some(body) = body
        && !has("content-length")
        && !has("transfer-encoding")
    {
        bytes.extend_from_slice(format!("Content-Length: {}\r\n", body.len()).as_bytes());
    }
    for (key, value) in headers {
        bytes.extend_from_slice(format!("{key}: {value}\r\n").as_bytes());
    }
    bytes.extend_from_slice(b"\r\n");
    bytes.extend_from_slice(body.unwrap_or_default());
    bytes
}

/// Sends raw bytes on a new connection and reads one reply. A write error is ignored if a reply arrives,
/// because the server may reply and close the connection before it has read everything.
pub fn send_raw(port: u16, bytes: &[u8]) -> io::Result<Reply> {
    let mut stream = BufReader::new(connect(port)?);
    let sent = stream.get_mut().write_all(bytes);
    match (read_reply(&mut stream, bytes.starts_with(b"HEAD ")), sent) {
        (Ok(reply), _) => Ok(reply),
        (Err(_), Err(error)) | (Err(error), Ok(())) => Err(error),
    }
}

/// Reads one reply, skipping interim (1xx) responses.
pub fn read_reply(stream: &mut impl BufRead, is_head: bool) -> io::Result<Reply> {
    loop {
        let (status, headers) = read_head(stream)?;
        if (100..200).contains(&status) {
            continue;
        }
        let mut reply = Reply { status, headers, body: Vec::new() };
        // The body of a watch never ends, and its connection is not reused.
        let is_endless = reply.header("content-type") == Some("text/event-stream");
        if is_head || is_endless || status == 204 || status == 304 {
            return Ok(reply);
        }
        if reply.header("transfer-encoding").is_some_and(|value| value.eq_ignore_ascii_case("chunked")) {
            reply.body = read_chunks(stream)?;
        } else if let Some(length) = reply.header("content-length") {
            let length = length.parse().map_err(|_| invalid_data("Content-Length is not a number"))?;
            reply.body = vec![0; length];
            stream.read_exact(&mut reply.body)?;
        } else {
            stream.read_to_end(&mut reply.body)?;
        }
        return Ok(reply);
    }
}

/// The status code and headers of a response.
type Head = (u16, Vec<(String, String)>);

pub(crate) fn read_head(stream: &mut impl BufRead) -> io::Result<Head> {
    let line = read_line(stream)?;
    let status = line.split(' ').nth(1).and_then(|code| code.parse().ok());
    let status = status.ok_or_else(|| invalid_data(&format!("not a status line: {line:?}")))?;
    let mut headers = Vec::new();
    loop {
        let line = read_line(stream)?;
        if line.is_empty() {
            return Ok((status, headers));
        }
        let (key, value) =
            line.split_once(':').ok_or_else(|| invalid_data(&format!("not a header: {line:?}")))?;
        headers.push((key.to_owned(), value.trim().to_owned()));
    }
}

/// Reads a line and strips its CRLF.
pub fn read_line(stream: &mut impl BufRead) -> io::Result<String> {
    let mut line = Vec::new();
    stream.read_until(b'\n', &mut line)?;
    if line.pop() != Some(b'\n') || line.pop() != Some(b'\r') {
        return Err(io::Error::new(
            io::ErrorKind::UnexpectedEof,
            "connection closed in the middle of a reply",
        ));
    }
    Ok(String::from_utf8_lossy(&line).into_owned())
}

pub(crate) fn read_chunks(stream: &mut impl BufRead) -> io::Result<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        let line = read_line(stream)?;
        let digits = line.split(';').next().unwrap_or_default();
        let size =
            usize::from_str_radix(digits.trim(), 16).map_err(|_| invalid_data("invalid chunk size"))?;
        let start = body.len();
        body.resize(start + size, 0);
        stream.read_exact(&mut body[start..])?;
        if !read_line(stream)?.is_empty() {
            return Err(invalid_data("chunk exceeds its declared size"));
        }
        if size == 0 {
            return Ok(body);
        }
    }
}

/// Creates an error for a malformed reply.
pub fn invalid_data(message: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.to_owned())
}

/// Encodes a key as one path segment by escaping everything except letters, digits and `-_.~`.
pub fn percent_encode(bytes: impl AsRef<[u8]>) -> String {
    let mut text = String::new();
    for byte in bytes.as_ref() {
        match byte {
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' => {
                text.push(char::from(*byte))
            }
            _ => text.push_str(&format!("%{byte:02X}")),
        }
    }
    text
}
