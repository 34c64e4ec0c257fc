//! A connection that violates the node-to-node protocol is closed without affecting anything else.

use bytes::{Bytes, BytesMut};
use catstore::internals::access::Caller;
use catstore::internals::encoding::codec;
use catstore::internals::kv::{Key, Request, Set, StringCommand, Transaction};
use catstore::internals::rpc::frame::{Frame, FrameDecoder, HEADER_BYTES, Kind};
use catstore::internals::rpc::handshake::{Hello, Prover, TokenKey};
use catstore::internals::rpc::{Channel, Method, PROTOCOL_VERSION};
use catstore::internals::version::OLDEST_VERSION;
use catstore_client::error::{Error, ErrorCode};
use catstore_harness::http_client::connect;
use catstore_harness::tenants::{ADMIN, TenantCluster, WRITER};
use catstore_harness::{Node, Rng, wait_until};
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use tokio_util::codec::Decoder as _;

const PREAMBLE: &[u8] = b"\xCAtstore rpc \r\n\r\n";

fn frame(kind: Kind, method: u8, id: u64, body: Vec<u8>) -> Vec<u8> {
    let frame = Frame { kind, method, timeout_ms: 9000, id, body: Bytes::from(body) };
    [&frame.header()[..], &frame.body].concat()
}

fn hello(cluster: &str, recipient: &str) -> Vec<u8> {
    let cluster = Some(cluster.to_owned());
    let hello = Hello {
        channel: Channel::Forward,
        cluster,
        address: None,
        recipient: recipient.into(),
        nonce: [0; 16],
    };
    codec::encode(&hello).unwrap()
}

/// Encodes a call from an admin that stores `value` under the key `A` in group 0.
fn set_call(id: u64, value: &'static str) -> Vec<u8> {
    let set = StringCommand::Set(Set::new(Key::from_stored("A".into()).unwrap(), value.into()));
    let request = Request::single(Caller::admin(), Transaction::single(set));
    frame(Kind::Call, Method::Execute as u8, id, codec::encode(&(0u32, false, request)).unwrap())
}

/// The client side of a connection.
struct Peer {
    stream: TcpStream,
    input: BytesMut,
}

impl Peer {
    fn open(node: &Node, bytes: &[u8]) -> Peer {
        let mut stream = connect(node.port).unwrap();
        stream.write_all(bytes).unwrap();
        // The preamble is missing if the node closes the connection first.
        let _ = stream.read_exact(&mut [0; PREAMBLE.len()]);
        Peer { stream, input: BytesMut::new() }
    }

    fn prove(node: &Node, hello: &[u8], token: &str) -> Peer {
        let mut peer =
            Peer::open(node, &[PREAMBLE, &frame(Kind::Hello, 0, PROTOCOL_VERSION, hello.to_vec())].concat());
        let proof =
            TokenKey::new(token).prove(Prover::Client, hello, &peer.next().expect("a challenge").body);
        peer.stream.write_all(&frame(Kind::Proof, 0, 0, proof.as_bytes().to_vec())).unwrap();
        peer
    }

    fn authenticated(node: &Node, cluster: &str) -> Peer {
        let mut peer = Peer::prove(node, &hello(cluster, &node.address()), ADMIN.secret);
        assert_eq!(peer.next().expect("a handshake").kind, Kind::Welcome);
        peer
    }

    /// Returns the next frame other than a keepalive, or `None` once the node has closed the connection.
    fn next(&mut self) -> Option<Frame> {
        loop {
            match FrameDecoder::new(1 << 20).decode(&mut self.input).unwrap() {
                Some(frame) if frame.kind == Kind::KeepAlive => continue,
                Some(frame) => return Some(frame),
                None => {}
            }
            let mut buffer = [0; 4096];
            match self.stream.read(&mut buffer) {
                Ok(0) => return None,
                Ok(count) => self.input.extend_from_slice(&buffer[..count]),
                Err(error) if error.kind() == ErrorKind::ConnectionReset => return None,
                Err(error) => panic!("the node neither replied nor closed the connection: {error}"),
            }
        }
    }

    /// Asserts that the node closes the connection without answering a call. Returns the error that the node sent
    /// before closing, if any.
    fn assert_closed(mut self) -> Option<Error> {
        let frames: Vec<_> = std::iter::from_fn(|| self.next()).collect();
        assert!(frames.iter().all(|frame| frame.kind == Kind::Goodbye), "{frames:?}");
        frames.first().map(|goodbye| codec::decode(&goodbye.body).unwrap())
    }
}

#[test]
fn invalid_peer_frames_close_only_their_connection() {
    let cluster = TenantCluster::start(1);
    let worker = &cluster.servers[0];
    let version = ADMIN.put(worker, "/kv/A", b"happy").assert_status(201).version();
    let routes = ADMIN.get(worker, "/cluster").json();
    let id = routes["cluster"].as_str().unwrap();
    let mut bystander = Peer::authenticated(worker, id);
    let forged = set_call(1, "forged");

    for node in [worker, cluster.gateway()] {
        let other_member = if node.port == worker.port { cluster.gateway() } else { worker }.address();
        for (hello, token, code) in [
            (hello(id, ""), "guessed-0123456789abcdef", ErrorCode::Unauthorized),
            (hello(id, ""), WRITER.secret, ErrorCode::Unauthorized),
            (hello("another", ""), ADMIN.secret, ErrorCode::WrongCluster),
            (hello(id, &other_member), ADMIN.secret, ErrorCode::Unreachable),
        ] {
            let knows_member = || ADMIN.get(node, "/cluster").text().contains(&other_member).then_some(());
            wait_until("the node knows the other member", knows_member);
            let mut peer = Peer::prove(node, &hello, token);
            peer.stream.write_all(&forged).unwrap();
            assert_eq!(peer.assert_closed().map(|error| error.code()), Some(code));
        }
        let unproven = [PREAMBLE, &frame(Kind::Hello, 0, PROTOCOL_VERSION, hello(id, "")), &forged].concat();
        let mut peer = Peer::open(node, &unproven);
        assert_eq!(peer.next().expect("a challenge").kind, Kind::Challenge);
        peer.assert_closed();
        let older = [PREAMBLE, &frame(Kind::Hello, 0, u64::from(OLDEST_VERSION) - 1, hello(id, "")), &forged]
            .concat();
        assert_eq!(Peer::open(node, &older).assert_closed().unwrap().code(), ErrorCode::Conflict);
        let garbled_hello = frame(Kind::Hello, 0, PROTOCOL_VERSION, vec![0xff; 40]);
        for opening in [Vec::new(), garbled_hello, Rng::from_env().bytes(100)] {
            Peer::open(node, &[PREAMBLE, &opening, &forged].concat()).assert_closed();
        }

        let mut oversized = [0; HEADER_BYTES];
        let mut unknown_kind = [0; HEADER_BYTES];
        oversized[..5].copy_from_slice(&[0xff, 0xff, 0xff, 0xff, Kind::Call as u8]);
        unknown_kind[4] = 0xff;
        for malformed in [&oversized[..], &unknown_kind, &frame(Kind::Reply, 0, 1, Vec::new())] {
            let mut peer = Peer::authenticated(node, id);
            peer.stream.write_all(&[malformed, &forged].concat()).unwrap();
            peer.assert_closed();
        }

        // A valid frame with an invalid body causes only that call to fail.
        let mut peer = Peer::authenticated(node, id);
        let methods =
            [Method::RaftAppend, Method::Execute, Method::Migrate, Method::Admin, Method::Heartbeat];
        for (call_id, method) in (1..).zip(methods) {
            let call = frame(Kind::Call, method as u8, call_id, vec![0xff; 40]);
            peer.stream.write_all(&call).unwrap();
            assert_eq!(peer.next().expect("a reply").kind, Kind::Failure, "{method:?}");
        }
    }

    for node in [worker, cluster.gateway()] {
        assert_eq!(ADMIN.get(node, "/kv/A").assert_status(200).version(), version);
        assert_eq!(ADMIN.get(node, "/cluster").json()["incarnation"], routes["incarnation"]);
        assert!(!node.log().contains("panicked"), "{}", node.log());
    }
    assert!(worker.log().contains("failed login"), "{}", worker.log());
    // The same call takes effect on a valid connection, which has stayed open throughout.
    bystander.stream.write_all(&set_call(1, "genuine")).unwrap();
    assert_eq!(bystander.next().expect("a reply").kind, Kind::Reply);
    assert_eq!(ADMIN.get(worker, "/kv/A").text(), "genuine");
}
