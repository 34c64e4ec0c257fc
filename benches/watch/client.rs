//! Writes and watches keys on catstore and on etcd's JSON gateway, with the same client code.

use crate::wrk::Script;
use crate::{Result, VALUE_SIZE};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use catstore_harness::http_client::encode_request;
use catstore_harness::{Session, percent_encode};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// The key that is written and watched. It contains one `!`, and its base64 encoding contains one `+`. These
/// bytes appear nowhere else in an event, so events can be counted without parsing them, which would take CPU
/// time from the server.
pub const HOT_KEY: &str = "k!~";

/// A running server.
pub struct Server {
    pub is_etcd: bool,
    /// The port of the node that stores the data.
    pub port: u16,
    /// The port and the process ID of each node. Idle watchers are spread over all of them.
    pub nodes: Vec<(u16, u32)>,
    /// The wrk script that writes random keys. None of these keys is watched.
    pub put_script: Script,
}

impl Server {
    /// Writes [`HOT_KEY`].
    pub fn put(&self, session: &mut Session) -> Result<()> {
        let value = "v".repeat(VALUE_SIZE);
        let reply = if self.is_etcd {
            let body = json!({"key": BASE64.encode(HOT_KEY), "value": BASE64.encode(value)}).to_string();
            session.send("POST", "/v3/kv/put", &[], Some(body.as_bytes()))?
        } else {
            session.send("PUT", &format!("/kv/{}", percent_encode(HOT_KEY)), &[], Some(value.as_bytes()))?
        };
        if reply.status < 300 { Ok(()) } else { Err(format!("a put failed: {}", reply.text()).into()) }
    }

    /// Starts watching `key` on a new connection to `port`. Events include the value.
    pub async fn watch(&self, port: u16, key: &str) -> Result<Watch> {
        let request = if self.is_etcd {
            let body = json!({"create_request": {"key": BASE64.encode(key)}}).to_string();
            encode_request(port, "POST", "/v3/watch", &[], Some(body.as_bytes()))
        } else {
            let path = format!("/watch?key={}&values=true", percent_encode(key));
            encode_request(port, "GET", &path, &[], None)
        };
        let mut socket = TcpStream::connect(("127.0.0.1", port)).await?;
        socket.write_all(&request).await?;
        let mut watch = Watch { socket, marker: if self.is_etcd { b'+' } else { b'!' }, events: 0 };
        let mut head = vec![0; 1024];
        let length = watch.socket.read(&mut head).await?;
        if !head.starts_with(b"HTTP/1.1 200") {
            return Err(format!("cannot watch {key}: {}", String::from_utf8_lossy(&head[..length])).into());
        }
        Ok(watch)
    }
}

/// An open watch.
pub struct Watch {
    socket: TcpStream,
    marker: u8,
    events: usize,
}

impl Watch {
    /// Reads until `total` events for [`HOT_KEY`] have been received since the watch started.
    pub async fn receive(&mut self, total: usize) -> Result<()> {
        let mut buffer = [0; 16 << 10];
        while self.events < total {
            match self.socket.read(&mut buffer).await? {
                0 => return Err(format!("a watch ended after {} of {total} events", self.events).into()),
                length => self.events += memchr::memchr_iter(self.marker, &buffer[..length]).count(),
            }
        }
        Ok(())
    }
}
