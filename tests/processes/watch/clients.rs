//! `catstore watch`, `Client::watch`, and the examples that use it.

use catstore_client::error::ErrorCode;
use catstore_client::{Client, WatchEventKind, WatchOptions};
use catstore_harness::net::LinkState;
use catstore_harness::redis_client::Redis;
use catstore_harness::tenants::{ADMIN, READER, TenantCluster};
use catstore_harness::test_env::CapturedPipe;
use catstore_harness::watcher::EventStream;
use catstore_harness::{
    ChildGuard, Cluster, Fleet, Links, Node, SplitCluster, TestEnv, WAIT_TIMEOUT, binary, wait_until,
};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::ops::ControlFlow;
use std::process::Stdio;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

mod config {
    include!("../../../examples/config_reload/config.rs");
}
mod election {
    include!("../../../examples/leader_election/election.rs");
}

/// A running `catstore watch`.
struct WatchProcess {
    child: ChildGuard,
    stdout: CapturedPipe,
    lines_read: usize,
}

impl WatchProcess {
    fn start(env: &TestEnv, node: &Node, args: &[&str]) -> WatchProcess {
        let mut command = env.command(binary());
        command.args(["watch", "--master", &node.address()]).args(args).stdout(Stdio::piped());
        let mut child = ChildGuard(command.spawn().unwrap());
        WatchProcess { stdout: CapturedPipe::from(child.0.stdout.take().unwrap()), child, lines_read: 0 }
    }

    fn line(&mut self) -> String {
        self.lines_read += 1;
        wait_until("catstore watch prints a line", || {
            let text = self.stdout.text();
            Some(text.split_inclusive('\n').nth(self.lines_read - 1)?.strip_suffix('\n')?.to_owned())
        })
    }

    fn json(&mut self) -> Value {
        serde_json::from_str(&self.line()).unwrap()
    }

    fn exit_code(&mut self) -> Option<i32> {
        wait_until("catstore watch exits", || self.child.0.try_wait().unwrap()).code()
    }
}

#[test]
fn cli_resumes_through_other_nodes_and_after_an_outage() {
    let SplitCluster { master, worker, env } = &mut SplitCluster::start();
    let version = worker.put("a/\t", "one\n").version();
    let mut watch = WatchProcess::start(env, master, &["--prefix", "a/", "--initial", "--values"]);
    assert_eq!(watch.line(), format!("put\ta/\\t\t{version}\tstring\tone\\n"));
    assert_eq!(watch.line(), "synced");

    master.kill();
    let version = worker.put("a/2", "two").version();
    assert_eq!(watch.line(), format!("put\ta/2\t{version}\tstring\ttwo"));
    worker.kill_and_restart();
    let version = worker.put("a/3", "three").version();
    assert_eq!(watch.line(), format!("put\ta/3\t{version}\tstring\tthree"));
}

#[test]
#[ignore = "make test-all"]
fn cli_fails_over_from_an_unresponsive_node_and_idle_stream_reports_progress() {
    let SplitCluster { master, worker, env } = &SplitCluster::start();
    let mut watch = WatchProcess::start(env, master, &["--key", "a", "--initial"]);
    assert_eq!(watch.line(), "synced");
    master.signal(Signal::STOP);
    let version = worker.put("a", "x").version();
    let mut idle = EventStream::open(worker.port, "key=idle");
    let first = idle.read().unwrap();
    worker.put("b", "x").assert_status(201);
    let second = idle.read().unwrap();
    assert!(second.name == "progress" && second.id != first.id, "{first:?} {second:?}");
    assert_eq!(watch.line(), format!("put\ta\t{version}\tstring"));
}

#[test]
#[ignore = "make test-all"]
fn watchers_leave_nodes_that_are_cut_off() {
    let fleet = Fleet::split(1, 3, Links::Proxied);
    let leader = fleet.leader();
    let net = fleet.net.as_ref().unwrap();
    let majority: Vec<u16> = fleet.followers(leader).iter().map(|index| fleet.members[*index].port).collect();
    // The client starts on the master. The first worker, which it tries next, normally leads and is cut off too.
    let minority = [fleet.masters[0].port, fleet.members[leader].port];
    let mut watch = WatchProcess::start(&fleet.env, &fleet.masters[0], &["--key", "a", "--initial"]);
    assert_eq!(watch.line(), "synced");
    let mut on_leader = EventStream::open(fleet.members[leader].port, "key=a");
    assert_eq!(on_leader.read().unwrap().name, "progress");
    for (inside, outside) in
        minority.iter().flat_map(|inside| majority.iter().map(move |port| (inside, port)))
    {
        net.set(*inside, *outside, LinkState::Stalled);
        net.set(*outside, *inside, LinkState::Stalled);
    }
    fleet.wait_for_writes(&majority);
    let version = fleet.members[fleet.followers(leader)[0]].put("a", "x").version();
    wait_until("the deposed leader ends its stream", || on_leader.read().err());
    assert_eq!(watch.line(), format!("put\ta\t{version}\tstring"));
}

#[test]
fn cli_prints_cursors_and_reports_a_reset() {
    let cluster = Cluster::start();
    let Cluster { server, env, .. } = &cluster;
    let mut plain = WatchProcess::start(env, server, &["--json", "--progress"]);
    let start = plain.json();
    assert_eq!(start["event"], "progress");
    let version = server.put(b"\xff", "x").version();
    let mut resumed = WatchProcess::start(
        env,
        server,
        &["--json", "--initial", "--since", start["cursor"].as_str().unwrap()],
    );
    let event = resumed.json();
    let key = json!({"base64": "/w=="});
    let cursor = event["cursor"].as_str().unwrap();
    assert_eq!(
        event,
        json!({"event": "put", "cursor": cursor, "key": key, "type": "string", "version": version, "size": 1})
    );

    server.get("/clear/0").assert_status(200);
    assert_eq!([&resumed.json()["event"], &resumed.json()["event"]], ["reset", "synced"]);
    assert_eq!(plain.exit_code(), Some(4));
    let reset =
        wait_until("the reset is printed", || Some(plain.json()).filter(|event| event["event"] == "reset"));

    let expired = reset["cursor"].as_str().unwrap();
    let missed = cluster.run(&["watch", "--since", expired]);
    assert!(missed.code == 4 && missed.stderr.contains("run again with --initial"), "{}", missed.stderr);
    let mut relisted = WatchProcess::start(env, server, &["--initial", "--since", expired]);
    assert_eq!([relisted.line(), relisted.line()], ["reset\tcursor_expired", "synced"]);
    let garbled = cluster.run(&["watch", "--since", "garbled"]);
    assert!(garbled.code == 2 && garbled.stderr.contains("not a version"), "{}", garbled.stderr);
    cluster.run(&["watch", "a", "--key", "a"]).assert_exit(2);
}

#[test]
fn library_watch_ends_with_an_error_when_its_token_is_revoked() {
    let cluster = TenantCluster::start(1);
    let gateway = cluster.gateway();
    let env = &cluster.env;
    let client = Client::builder(&gateway.address()).token(Some(READER.secret.into())).connect().unwrap();
    // Progress events keep the iterator from blocking forever if the test fails.
    let watch = client.watch_with("t/", WatchOptions { progress: true, ..WatchOptions::default() }).unwrap();
    let mut events = watch
        .take(8)
        .map(|event| event.map(|event| event.kind).map_err(|error| error.code()))
        .filter(|event| *event != Ok(WatchEventKind::Progress));
    let version = ADMIN.put(gateway, "/kv/t/1", b"x").version();
    assert!(matches!(events.next(), Some(Ok(WatchEventKind::Put(change))) if change.version == version));
    std::fs::write(env.path("cwd/tokens"), format!("admin {}\n", ADMIN.secret)).unwrap();
    assert_eq!(events.collect::<Vec<_>>(), [Err(ErrorCode::Unauthorized)]);
}

#[test]
fn config_reload_example_follows_changes_and_resets() {
    let Cluster { server, .. } = &Cluster::start();
    server.put("config/color", "red").assert_status(201);
    server.put("config/size", "1").assert_status(201);
    let client = Client::connect(&server.address()).unwrap();
    let (sender, configs) = mpsc::channel();
    let follower = thread::spawn(move || {
        config::follow(&client, "config/", |config| {
            sender.send(config.values().cloned().collect::<Vec<_>>().join(" ")).unwrap();
            if config.is_empty() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })
    });
    let expect = |values: &str| assert_eq!(configs.recv_timeout(WAIT_TIMEOUT).unwrap(), values);
    expect("red 1");
    server.put("config/color", "blue").assert_status(200);
    expect("blue 1");
    server.get("/delete/config%2Fsize").assert_status(200);
    expect("blue");
    server.get("/clear/0").assert_status(200);
    expect("");
    follower.join().unwrap().unwrap();
}

#[test]
fn leader_election_example_fences_a_leader_that_stops_renewing() {
    let Cluster { server, .. } = &Cluster::start();
    let connect = || Client::connect(&server.address()).unwrap();
    let alice = connect();
    let bob = connect();
    let (sender, elected) = mpsc::channel();
    let mut leadership = election::Leadership::campaign(&alice, "leader", "alice", WAIT_TIMEOUT).unwrap();
    thread::spawn(move || {
        let leadership = election::Leadership::campaign(&bob, "leader", "bob", WAIT_TIMEOUT).unwrap();
        sender.send(leadership.fencing_token).unwrap();
    });
    assert!(elected.recv_timeout(Duration::from_millis(500)).is_err(), "there are two leaders");
    assert!(leadership.renew().unwrap());

    // Let the TTL run out early.
    Redis::connect(server.port).unwrap().query("PEXPIRE leader 100").unwrap();
    assert!(elected.recv_timeout(WAIT_TIMEOUT).unwrap() > leadership.fencing_token);
    assert!(!leadership.renew().unwrap());
    server.assert_value("leader", "bob");
}
