//! Tests that run a client and a server over loopback TCP.

use super::frame::{Frame, Kind};
use super::handshake::{self, Hello, PREAMBLE, PROTOCOL_VERSION, TokenKey};
use super::wire::Wire;
use super::{
    CallError, Channel, Client, Endpoint, Json, Method, Observer, Peer, RpcReply, RpcRequest, Service, accept,
};
use crate::clock::Instant;
use crate::encoding::codec::{self, Blob};
use crate::error::{Error, ErrorCode, Result};
use crate::limits::GaugeGuard;
use futures_util::future::join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{JoinHandle, LocalSet, spawn_blocking, spawn_local};
use tokio::time::{sleep, timeout};

#[derive(Serialize, Deserialize)]
enum Task {
    Echo(Blob),
    Sleep(u64),
    Fail,
    Panic,
}

struct Run;

impl Endpoint for Run {
    const METHOD: Method = Method::Execute;
    const CHANNEL: Channel = Channel::Forward;
    type Request = Task;
    type Response = Blob;
}

#[derive(Default)]
struct Server {
    address: String,
    cluster: RefCell<Option<String>>,
    revoked: Cell<bool>,
    has_other_name: Cell<bool>,
    stopping: watch::Sender<bool>,
    connections: RefCell<Vec<JoinHandle<Result<()>>>>,
    started: Cell<usize>,
    running: AtomicU64,
    last_sender: RefCell<Option<String>>,
}

impl Service for Server {
    fn cluster(&self) -> Option<String> {
        self.cluster.borrow().clone()
    }

    fn keys(&self) -> Option<Vec<TokenKey>> {
        Some(vec![TokenKey::new(if self.revoked.get() { "other" } else { "secret" })])
    }

    fn check_recipient(&self, _: &Peer) -> Result<()> {
        if self.has_other_name.get() { Err(Error::new(ErrorCode::Unreachable, "not me")) } else { Ok(()) }
    }

    async fn stopping(&self, _: Channel) {
        self.stopping.subscribe().wait_for(|stopping| *stopping).await.unwrap();
    }

    async fn handle(&self, peer: &Peer, request: RpcRequest) -> Result<RpcReply> {
        self.started.set(self.started.get() + 1);
        self.last_sender.replace(peer.address.clone());
        let _running = GaugeGuard::new(&self.running);
        let run = async |task| match task {
            Task::Echo(bytes) => Ok(bytes),
            Task::Sleep(ms) => {
                sleep(Duration::from_millis(ms)).await;
                Ok(Blob::default())
            }
            Task::Fail => Err(Error::new(ErrorCode::NotLeader, "ask another node")),
            Task::Panic => panic!("expected by the test"),
        };
        request.answer::<Run>(run).await
    }
}

impl Server {
    fn running(&self) -> u64 {
        self.running.load(Ordering::Relaxed)
    }
}

async fn listen() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    (listener, address)
}

/// Runs `test` with a server and a client that has a valid token.
fn run(test: impl AsyncFnOnce(&Server, &Client)) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    LocalSet::new().block_on(&runtime, async {
        let (listener, address) = listen().await;
        let server = Rc::new(Server { address, ..Server::default() });
        let shared = Rc::clone(&server);
        spawn_local(async move {
            loop {
                let stream = listener.accept().await.unwrap().0;
                let server = Rc::clone(&shared);
                stream.set_nodelay(true).unwrap();
                let task =
                    spawn_local(
                        async move { accept(stream, &*server, |_| Ok(())).await?.serve(&*server).await },
                    );
                shared.connections.borrow_mut().push(task);
            }
        });
        let client = Client::new(None, || Some("secret".to_owned())).unwrap();
        timeout(Duration::from_secs(60), test(&server, &client)).await.unwrap();
    });
}

fn after(ms: u64) -> Instant {
    Instant::now() + Duration::from_millis(ms)
}

async fn call(client: &Client, address: &str, task: Task) -> Result<Blob, CallError> {
    client.call::<Run>(address, &task, after(30_000)).await
}

async fn ping(client: &Client, address: &str) -> Result<Blob, CallError> {
    call(client, address, Task::Echo(Blob::default())).await
}

async fn until(condition: impl Fn() -> bool) {
    while !condition() {
        sleep(Duration::from_millis(2)).await;
    }
}

#[track_caller]
fn not_sent(result: Result<Blob, CallError>) -> Error {
    let Err(CallError::NotSent(error)) = result else { panic!("{result:?}") };
    error
}

/// Connects and performs the handshake manually. Returns the connection and the server's verdict.
async fn raw_connect(address: &str, version: u64) -> (Wire<TcpStream>, Frame) {
    let mut wire = Wire::new(TcpStream::connect(address).await.unwrap(), 80 << 20);
    let hello = Hello {
        channel: Channel::Forward,
        cluster: None,
        address: None,
        recipient: address.into(),
        nonce: [0; 16],
    };
    let hello = codec::encode(&hello).unwrap();
    wire.push_raw(PREAMBLE);
    wire.push(Frame::new(Kind::Hello, version, hello.clone().into()));
    wire.flush().await.unwrap();
    wire.stream().read_exact(&mut [0; PREAMBLE.len()]).await.unwrap();
    let mut frame = wire.read_frame().await.unwrap();
    if frame.kind == Kind::Challenge {
        let proof = TokenKey::new("secret").prove(handshake::Prover::Client, &hello, &frame.body);
        wire.push(Frame::new(Kind::Proof, 0, proof.as_bytes().to_vec().into()));
        wire.flush().await.unwrap();
        frame = wire.read_frame().await.unwrap();
    }
    (wire, frame)
}

/// Accepts a connection and performs the server side of the handshake manually.
async fn welcome(listener: &TcpListener) -> Wire<TcpStream> {
    let mut wire = Wire::new(listener.accept().await.unwrap().0, 12 << 20);
    wire.stream().read_exact(&mut [0; PREAMBLE.len()]).await.unwrap();
    let hello = wire.read_frame().await.unwrap().body;
    assert!(!String::from_utf8_lossy(&hello).contains("secret"));
    let proof = TokenKey::new("secret").prove(handshake::Prover::Server, &hello, &[]);
    wire.push_raw(PREAMBLE);
    wire.push(Frame::new(Kind::Welcome, PROTOCOL_VERSION, proof.as_bytes().to_vec().into()));
    wire.flush().await.unwrap();
    wire
}

#[test]
fn methods_are_listed_in_wire_order() {
    assert!(Method::ALL.iter().enumerate().all(|(number, method)| *method as usize == number));
}

#[test]
fn json_carries_self_describing_values() {
    let value = Json(serde_json::json!({ "slots": [1, null] }));
    assert_eq!(codec::decode(&codec::encode(&value).unwrap().into()), Ok(value));
}

#[test]
fn calls_of_all_sizes_share_one_connection() {
    run(async |server, client| {
        client.set_address("sender:1");
        let sizes = (0..600).map(|number| if number % 100 == 0 { 9 << 20 } else { number * 97 });
        let echo = async |size: usize| {
            let bytes = Blob::from(vec![size as u8; size]);
            assert!(call(client, &server.address, Task::Echo(bytes.clone())).await.unwrap() == bytes);
        };
        join_all(sizes.map(echo)).await;

        let failed = call(client, &server.address, Task::Fail).await;
        assert!(matches!(failed, Err(CallError::Remote(error)) if error.code() == ErrorCode::NotLeader));
        assert!(matches!(call(client, &server.address, Task::Panic).await, Err(CallError::NoReply(_))));
        let too_large = call(client, &server.address, Task::Echo(vec![0; 12 << 20].into())).await;
        assert_eq!(not_sent(too_large).code(), ErrorCode::RequestTooLarge);
        // Keepalives distinguish a slow request from a dead connection.
        call(client, &server.address, Task::Sleep(1500)).await.unwrap();
        ping(client, &server.address).await.unwrap();
        assert_eq!(server.connections.borrow().len(), 1);
        assert_eq!(server.last_sender.borrow().as_deref(), Some("sender:1"));
    });
}

#[test]
fn a_deadline_or_a_dropped_call_cancels_the_handler() {
    run(async |server, client| {
        ping(client, &server.address).await.unwrap();
        let late = client.call::<Run>(&server.address, &Task::Sleep(99_000), after(300)).await;
        assert!(matches!(late, Err(CallError::NoReply(_))), "{late:?}");
        until(|| server.running() == 0).await;
        tokio::select! {
            result = call(client, &server.address, Task::Sleep(99_000)) => panic!("{result:?}"),
            () = until(|| server.running() == 1) => {}
        }
        until(|| server.running() == 0).await;
    });
}

#[test]
fn blocking_calls_and_notifications_use_the_background_thread() {
    run(async |server, client| {
        let other = client.clone();
        let address = server.address.clone();
        let blocking = move || {
            other.call_blocking::<Run>(&address, &Task::Echo("a".into()), after(30_000), Duration::MAX)
        };
        assert_eq!(spawn_blocking(blocking).await.unwrap().unwrap(), Blob::from("a"));

        let statuses = Arc::new(Mutex::new(Vec::new()));
        let shared = Arc::clone(&statuses);
        let observer: Observer = Arc::new(move |status| shared.lock().push(status.map_err(Error::code)));
        (0..1000).for_each(|_| client.notify::<Run>(&server.address, &Task::Sleep(1), Some(&observer)));
        until(|| server.started.get() == 1001 && statuses.lock().contains(&Ok(()))).await;
        client.notify::<Run>(&server.address, &Task::Fail, Some(&observer));
        until(|| statuses.lock().contains(&Err(ErrorCode::NotLeader))).await;
        client.notify::<Run>("127.0.0.1:1", &Task::Fail, Some(&observer));
        until(|| statuses.lock().contains(&Err(ErrorCode::Unreachable))).await;
    });
}

#[test]
fn the_handshake_checks_the_token_the_cluster_and_the_version() {
    run(async |server, client| {
        let intruder = Client::new(None, || None).unwrap();
        assert_eq!(not_sent(ping(&intruder, &server.address).await).code(), ErrorCode::Unauthorized);
        let (_, rejection) = raw_connect(&server.address, 2).await;
        assert!(rejection.error().unwrap().detail().contains(&format!(
            "supports cluster version 2, and the other needs at least {}",
            crate::version::OLDEST_VERSION
        )));

        client.set_cluster("ours");
        ping(client, &server.address).await.unwrap();
        server.cluster.replace(Some("theirs".to_owned()));
        assert_eq!(not_sent(ping(client, &server.address).await).code(), ErrorCode::WrongCluster);
        assert_eq!(server.started.get(), 1);

        let anonymous = client.without_cluster();
        ping(&anonymous, &server.address).await.unwrap();
        server.revoked.set(true);
        until(|| server.connections.borrow().iter().all(JoinHandle::is_finished)).await;
        assert_eq!(not_sent(ping(&anonymous, &server.address).await).code(), ErrorCode::Unauthorized);
    });
}

/// Containers that restart together can swap their IP addresses.
#[test]
fn busy_connection_ends_once_the_server_learns_that_it_is_another_node() {
    run(async |server, client| {
        ping(client, &server.address).await.unwrap();
        server.has_other_name.set(true);
        while ping(client, &server.address).await.is_ok() {
            sleep(Duration::from_millis(10)).await;
        }
    });
}

#[test]
fn request_is_not_sent_to_a_server_that_lacks_the_token() {
    run(async |_, _| {
        let (listener, address) = listen().await;
        let client = Client::new(None, || Some("another secret".to_owned())).unwrap();
        let (result, _wire) = tokio::join!(ping(&client, &address), welcome(&listener));
        assert_eq!(not_sent(result).code(), ErrorCode::Unauthorized);
    });
}

#[test]
fn request_is_not_sent_to_an_incompatible_server() {
    run(async |_, client| {
        for (reply, expected) in [
            ("HTTP/1.1 400", "not a catstore node"),
            ("HTTP/1.1 503", "is stopping"),
            ("-ERR this node requires TLS", "TLS"),
        ] {
            let (listener, address) = listen().await;
            let foreign = async {
                let mut stream = listener.accept().await.unwrap().0;
                stream.write_all(reply.as_bytes()).await.unwrap();
                stream
            };
            let (result, _stream) = tokio::join!(ping(client, &address), foreign);
            assert!(not_sent(result).to_string().contains(expected));
        }
    });
}

#[test]
fn a_malformed_frame_closes_only_its_connection() {
    run(async |server, client| {
        ping(client, &server.address).await.unwrap();
        let unknown_method = Frame { method: 200, ..Frame::new(Kind::Call, 1, Default::default()) };
        for bytes in
            [[0xFF; 18], unknown_method.header(), Frame::new(Kind::Reply, 1, Default::default()).header()]
        {
            let (mut wire, _) = raw_connect(&server.address, PROTOCOL_VERSION).await;
            wire.stream().write_all(&bytes).await.unwrap();
            while let Ok(frame) = wire.read_frame().await {
                assert_eq!(frame.kind, Kind::KeepAlive);
            }
        }
        // Before authentication, the server disconnects as soon as it receives the header of a large frame.
        let mut stream = TcpStream::connect(&server.address).await.unwrap();
        let header = Frame::new(Kind::Hello, 3, vec![0; 5000].into()).header();
        stream.write_all(&[&PREAMBLE[..], &header].concat()).await.unwrap();
        assert_eq!(timeout(Duration::from_secs(5), stream.read(&mut [0])).await.unwrap().unwrap_or(0), 0);

        ping(client, &server.address).await.unwrap();
        assert_eq!(server.connections.borrow().len(), 5);
    });
}

#[test]
fn a_stopping_server_finishes_accepted_calls_and_rejects_the_rest() {
    run(async |server, client| {
        let later = async {
            until(|| server.running() == 1).await;
            server.stopping.send_replace(true);
            ping(client, &server.address).await
        };
        let (accepted, later) = tokio::join!(call(client, &server.address, Task::Sleep(500)), later);
        accepted.unwrap();
        assert_eq!((not_sent(later).code(), server.started.get()), (ErrorCode::Closed, 1));
        until(|| server.connections.borrow().iter().all(JoinHandle::is_finished)).await;
    });
}

#[test]
fn only_a_written_request_has_an_unknown_outcome() {
    run(async |_, client| {
        let (listener, address) = listen().await;
        let crash = async { welcome(&listener).await.read_frame().await.unwrap() };
        assert!(matches!(tokio::join!(ping(client, &address), crash).0, Err(CallError::NoReply(_))));

        let answer = async {
            let mut wire = welcome(&listener).await;
            let id = wire.read_frame().await.unwrap().id;
            wire.push(Frame::new(Kind::Reply, id, vec![0].into()));
            wire.flush().await.unwrap();
            wire
        };
        let (result, wire) = tokio::join!(ping(client, &address), answer);
        result.unwrap();
        // The runtime gets no chance to notice the closed connection before the next call.
        drop((wire, listener));
        std::thread::sleep(Duration::from_millis(10));
        assert_eq!(not_sent(ping(client, &address).await).code(), ErrorCode::Unreachable);
    });
}

#[test]
fn a_slow_handshake_fails_its_calls_but_is_not_repeated() {
    run(async |_, client| {
        let (listener, address) = listen().await;
        let error = not_sent(ping(client, &address).await);
        assert!(error.to_string().contains("the handshake timed out"), "{error}");
        let server = async {
            let mut wire = welcome(&listener).await;
            wire.read_frame().await.unwrap().id
        };
        let (_, first_received) = tokio::join!(ping(client, &address), server);
        assert_eq!(first_received, 2, "the first call must not be sent");
    });
}

#[test]
fn a_silent_connection_is_replaced_but_its_calls_can_still_complete() {
    run(async |_, client| {
        let (listener, address) = listen().await;
        let server = async {
            let mut first = welcome(&listener).await;
            let stuck = first.read_frame().await.unwrap();
            let mut second = welcome(&listener).await;
            let fresh = second.read_frame().await.unwrap();
            for (wire, id) in [(&mut second, fresh.id), (&mut first, stuck.id)] {
                wire.push(Frame::new(Kind::Reply, id, vec![0].into()));
                wire.flush().await.unwrap();
            }
            (first, second)
        };
        let later = async {
            sleep(Duration::from_millis(2500)).await;
            ping(client, &address).await
        };
        let (stuck, fresh, _wires) = tokio::join!(ping(client, &address), later, server);
        assert!(stuck.is_ok() && fresh.is_ok(), "{stuck:?} {fresh:?}");
    });
}

#[test]
fn the_server_stops_reading_from_a_client_that_does_not_read() {
    run(async |server, _| {
        let (mut wire, _) = raw_connect(&server.address, PROTOCOL_VERSION).await;
        let body = bytes::Bytes::from(codec::encode(&Task::Echo(vec![0; 1 << 20].into())).unwrap());
        for id in 1..=100 {
            wire.push(Frame { method: Run::METHOD as u8, ..Frame::new(Kind::Call, id, body.clone()) });
        }
        assert!(timeout(Duration::from_secs(1), wire.flush()).await.is_err());
        assert!(server.started.get() < 50, "{}", server.started.get());
    });
}
