//! Measures a real master that manages `GROUP_COUNT` groups of three simulated workers: 1,000 in
//! `make qualify SUITES=many-groups`, and 2 in `make test-all`, so that the workers keep up with the protocol.
//!
//! Each worker has its own connection, registers, and sends a heartbeat every second. Migrations complete as soon
//! as the source learns of them. The number of groups doubles whenever the slots are balanced, because a group
//! takes part in only one migration at a time.

use crate::measure::{MIB, cpu_seconds, describe_latencies, setting};
use bytes::{Bytes, BytesMut};
use catstore::internals::cluster::founding::Announcement;
use catstore::internals::cluster::messages::{HeartbeatRequest, RegisterReply, RegisterRequest};
use catstore::internals::encoding::codec::{self, Blob};
use catstore::internals::rpc::frame::{Frame, FrameDecoder, Kind};
use catstore::internals::rpc::handshake::Hello;
use catstore::internals::rpc::{Channel, Json, Method, PROTOCOL_VERSION};
use catstore::internals::version::NEWEST_VERSION;
use catstore_client::api::slots::HASH_SLOT_COUNT;
use catstore_client::api::{ClusterView, NodeState, RaftRole, WorkerReport};
use catstore_client::error::Error;
use catstore_harness::http_client::connect_with_timeout;
use catstore_harness::{
    Node, StopOnDrop, TestEnv, WAIT_TIMEOUT, peak_rss_bytes, rss_bytes, sleep_ms, wait_until, wait_up_to,
};
use parking_lot::{Mutex, RwLock};
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};
use tokio_util::codec::Decoder as _;

const REPLICAS: u32 = 3;
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
const PREAMBLE: &[u8] = b"\xCAtstore rpc \r\n\r\n";

/// A worker's connection to the master. The regular RPC client is not used because it needs a dedicated thread for
/// each connection.
struct Connection {
    stream: TcpStream,
    input: BytesMut,
    last_id: u64,
}

impl Connection {
    fn open(port: u16) -> Connection {
        let mut stream = connect_with_timeout(port, WAIT_TIMEOUT).expect("connect to the master");
        stream.write_all(PREAMBLE).expect("send the preamble");
        let mut connection = Connection { stream, input: BytesMut::new(), last_id: 0 };
        let recipient = format!("127.0.0.1:{port}");
        let hello =
            Hello { channel: Channel::Control, cluster: None, address: None, recipient, nonce: [0; 16] };
        connection.send(Kind::Hello, 0, PROTOCOL_VERSION, &hello);
        connection.stream.read_exact(&mut [0; PREAMBLE.len()]).expect("read the preamble");
        assert_eq!(connection.receive().kind, Kind::Welcome, "is the limit on open files too low?");
        connection
    }

    fn send(&mut self, kind: Kind, method: u8, id: u64, body: &impl serde::Serialize) {
        let body = Bytes::from(codec::encode(body).expect("encode a request"));
        let frame = Frame { kind, method, timeout_ms: 10_000, id, body };
        self.stream.write_all(&[&frame.header()[..], &frame.body].concat()).expect("send a request");
    }

    fn receive(&mut self) -> Frame {
        let mut decoder = FrameDecoder::new(Channel::Control.max_reply_bytes());
        let mut buffer = [0; 16 << 10];
        loop {
            match decoder.decode(&mut self.input).expect("a valid frame") {
                Some(frame) if frame.kind == Kind::KeepAlive => {}
                Some(frame) => {
                    // Shrink the buffer, so that each worker does not hold on to an allocation as large as the
                    // topology.
                    self.input = BytesMut::from(&self.input[..]);
                    return frame;
                }
                None => {
                    let length = self.stream.read(&mut buffer).expect("read a reply");
                    assert!(length > 0, "the master closed the connection");
                    self.input.extend_from_slice(&buffer[..length]);
                }
            }
        }
    }

    /// Sends a request and returns the JSON text of the reply.
    fn call(&mut self, method: Method, request: &impl serde::Serialize) -> Result<Bytes, Error> {
        self.last_id += 1;
        self.send(Kind::Call, method as u8, self.last_id, &Json(request));
        let reply = self.receive();
        match reply.kind {
            Kind::Reply => Ok(codec::decode::<Blob>(&reply.body).expect("decode a reply").0),
            _ => Err(codec::decode(&reply.body).expect("decode an error")),
        }
    }
}

/// Finds a numeric field near the start of a reply. Parsing the replies of all workers on one machine would take
/// more CPU time than the master needs to produce them.
fn leading_field(json: &[u8], name: &str) -> Option<u64> {
    let head = String::from_utf8_lossy(&json[..json.len().min(256)]);
    let (_, rest) = head.split_once(&format!("\"{name}\":"))?;
    rest.split([',', '}']).next()?.parse().ok()
}

fn registration(number: u32) -> RegisterRequest {
    RegisterRequest {
        uuid: format!("{number:032x}"),
        run_id: u64::MAX - u64::from(number),
        start_count: 1,
        address: format!("127.1.{}.{}:3001", number / 250, number % 250 + 1),
        data: "/var/lib/catstore/worker-3001".into(),
        newest_version: NEWEST_VERSION,
        format: NEWEST_VERSION,
        ..RegisterRequest::default()
    }
}

#[derive(Default)]
struct Simulation {
    /// The master's own ID. With another, it would call back a worker that repeats its registration, and none listens.
    instance_id: u64,
    /// The routes from which all workers derive their reports.
    view: RwLock<ClusterView>,
    registered: AtomicU64,
    reply_bytes: AtomicU64,
    latencies: Mutex<Vec<Duration>>,
    stop: AtomicBool,
}

impl Simulation {
    fn run_worker(&self, port: u16, number: u32) {
        let _stop = StopOnDrop(&self.stop);
        let mut connection = Connection::open(port);
        let identity = RegisterRequest { instance_id: self.instance_id, ..registration(number) };
        let reply = wait_until("a worker registers", || connection.call(Method::Register, &identity).ok());
        let field = |name| leading_field(&reply, name).expect("a field of the registration");
        let RegisterRequest { uuid, run_id, address, data, .. } = identity;
        let report = WorkerReport {
            cluster: self.view.read().cluster.clone(),
            index: field("index") as u32,
            group: field("group") as u32,
            uuid,
            address,
            data,
            state: NodeState::Open,
            ..WorkerReport::default()
        };
        let topology_version = (1, field("epoch"));
        let mut request =
            HeartbeatRequest { run_id, report, topology_version, accepts_delta: true, liveness_tag: None };
        drop(reply);
        self.registered.fetch_add(1, SeqCst);
        while !self.stop.load(SeqCst) {
            self.update_report(&mut request.report);
            request.report.epoch = request.topology_version.1;
            let start = Instant::now();
            let reply = connection.call(Method::Heartbeat, &request).expect("a heartbeat succeeds");
            self.latencies.lock().push(start.elapsed());
            self.reply_bytes.fetch_add(reply.len() as u64, SeqCst);
            request.liveness_tag = leading_field(&reply, "liveness_tag");
            request.topology_version.1 = leading_field(&reply, "epoch").unwrap_or(request.topology_version.1);
            drop(reply);
            std::thread::sleep(HEARTBEAT_INTERVAL.saturating_sub(start.elapsed()));
        }
    }

    /// Updates `report` from the current routes. The worker that created a group always acts as its leader.
    fn update_report(&self, report: &mut WorkerReport) {
        let view = self.view.read();
        let Some(group) = view.group(report.group) else { return };
        report.role = Some(if report.index == report.group { RaftRole::Leader } else { RaftRole::Follower });
        report.voters = group.members.iter().map(|member| member.index).collect();
        report.leader = Some(report.group);
        report.in_contact.clone_from(&report.voters);
        report.applied += 1;
        if report.index == report.group {
            report.keeping_up.clone_from(&report.voters);
            report.slots = view.slots.slots_of(report.group);
            if let Some(task) = view.migrations.iter().find(|task| task.from == report.group) {
                report.slots = report.slots.difference(&task.slots);
                report.last_outgoing_migration = task.id;
            }
        }
    }

    /// Fetches the routes, and returns whether `groups` groups have equal shares of the slots.
    fn is_balanced(&self, master: &Node, groups: u32) -> bool {
        let view: ClusterView =
            serde_json::from_slice(&master.get("/cluster").assert_status(200).body).expect("the routes");
        let counts = view.groups.iter().map(|group| view.slots.slots_of(group.group).hash_count());
        let counts: Vec<u16> = counts.filter(|count| *count > 0).collect();
        let is_even =
            counts.iter().all(|count| u32::from(*count) <= u32::from(HASH_SLOT_COUNT).div_ceil(groups));
        let is_balanced = view.migrations.is_empty() && counts.len() == groups as usize && is_even;
        *self.view.write() = view;
        is_balanced
    }

    /// Runs `work`, and prints the master's load during that time.
    fn measure(&self, master: &Node, phase: &str, work: impl FnOnce()) {
        let start = Instant::now();
        let cpu = cpu_seconds(master.pid());
        let bytes = self.reply_bytes.load(SeqCst);
        self.latencies.lock().clear();
        work();
        let seconds = start.elapsed().as_secs_f64();
        let cpu = cpu_seconds(master.pid()) - cpu;
        let sent = (self.reply_bytes.load(SeqCst) - bytes) as f64 / MIB;
        println!(
            "{phase}: {seconds:.1} s, CPU {cpu:.1} s ({:.0}%), RSS {:.0} MiB, heartbeat replies {sent:.1} MiB \
             ({:.2} MiB/s), {}",
            100.0 * cpu / seconds,
            rss_bytes(master.pid()) as f64 / MIB,
            sent / seconds,
            describe_latencies(std::mem::take(&mut *self.latencies.lock()))
        );
    }
}

#[test]
fn master_manages_many_groups() {
    let total = setting("GROUP_COUNT", 2.0) as u32;
    let env = TestEnv::new();
    let master = env.master();
    master.change_settings(&["--replicas", &REPLICAS.to_string()]);
    let mut connection = Connection::open(master.port);
    connection.send(Kind::Call, Method::Announce as u8, 1, &());
    let Announcement { instance_id, .. } =
        codec::decode(&connection.receive().body).expect("an announcement");
    let simulation = &Simulation { instance_id, ..Simulation::default() };
    let port = master.port;
    simulation.is_balanced(&master, 1);

    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&simulation.stop);
        let mut groups = 0;
        let mut registration_time = Duration::ZERO;
        while groups < total {
            let first = groups * REPLICAS;
            groups = (2 * groups).clamp(1, total);
            simulation.measure(&master, &format!("registering up to {groups} groups"), || {
                let start = Instant::now();
                for number in first..groups * REPLICAS {
                    scope.spawn(move || simulation.run_worker(port, number));
                    // Stagger the workers so that their heartbeats are spread over the interval.
                    sleep_ms(1);
                }
                let expected = u64::from(groups * REPLICAS);
                wait_up_to(2 * WAIT_TIMEOUT, "all workers have registered", || {
                    assert!(!simulation.stop.load(SeqCst), "a worker has failed");
                    (simulation.registered.load(SeqCst) == expected).then_some(())
                });
                registration_time += start.elapsed();
            });
            simulation.measure(&master, "  rebalancing", || {
                wait_up_to(2 * WAIT_TIMEOUT, "the slots are balanced", || {
                    sleep_ms(500);
                    simulation.is_balanced(&master, groups).then_some(())
                });
            });
        }
        println!("registered {} workers in {registration_time:.1?} in total", total * REPLICAS);
        sleep_ms(3000);
        simulation.measure(&master, "steady state", || sleep_ms(15_000));

        let extra = registration(total * REPLICAS);
        simulation.measure(&master, "one topology change", || {
            let reply =
                Connection::open(port).call(Method::Register, &extra).expect("register one more worker");
            let topology = serde_json::from_slice::<RegisterReply>(&reply).expect("a registration").topology;
            let bytes = serde_json::to_vec(&topology).expect("encode the topology").len();
            let ranges = topology.slots.ranges().len();
            println!("topology: {} KiB, {ranges} slot ranges", bytes >> 10);
            sleep_ms(2000);
        });

        let time = |name: &str, request: &dyn Fn() -> usize| {
            let run = |_| {
                let start = Instant::now();
                (request(), start.elapsed())
            };
            let (sizes, latencies): (Vec<_>, _) = (0..5).map(run).unzip();
            println!("{name}: {} KiB, {}", sizes[0] >> 10, describe_latencies(latencies));
        };
        time("GET /cluster", &|| master.get("/cluster").assert_status(200).body.len());
        time("GET /master", &|| master.get("/master").assert_status(200).body.len());
        time("catstore status", &|| env.run_at(&master, &["status"]).assert_exit(0).stdout.len());
        println!("peak RSS: {:.0} MiB", peak_rss_bytes(master.pid()) as f64 / MIB);
        env.run_at(&master, &["status", "--check"]).assert_exit(0);
    });
}
