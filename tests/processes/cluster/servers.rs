//! `catstore server`: a cluster that forms itself, replaces lost directories, grows, and rejects bad input.

use catstore_harness::fleet::{role, wait_until_all_vote};
use catstore_harness::node_process::NodeSpec;
use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::slow_faults::{set_sync_delay, with_slowable_disk};
use catstore_harness::{
    Node, Rng, TestEnv, WAIT_TIMEOUT, copy_dir, free_port, sleep_ms, slot_counts, wait_until,
};
use parking_lot::Mutex;
use rustix::process::Signal;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

struct Peers {
    env: TestEnv,
    ports: [u16; 3],
}

impl Peers {
    fn new() -> Peers {
        Peers { env: TestEnv::new(), ports: [free_port(), free_port(), free_port()] }
    }

    fn spec(&self, port: u16, args: &[&str]) -> NodeSpec {
        let list = self.ports.map(|port| port.to_string()).join(",");
        self.env.node_spec("server", port, &[&["--peers", &list], args].concat())
    }

    fn start(&self) -> [Node; 3] {
        let servers = ready(self.ports.map(|port| self.spec(port, &[]).launch()));
        servers[0].change_settings(&["--dead-after", "5s"]);
        servers
    }

    /// Asserts, without waiting, that three masters and three workers of the first group vote.
    #[track_caller]
    fn assert_complete(&self, servers: &[Node]) {
        let clusters: Vec<_> =
            servers.iter().map(|server| server.get("/cluster").json()["cluster"].clone()).collect();
        assert!(clusters.iter().all(|cluster| *cluster == clusters[0]), "{clusters:?}");
        let newest = &servers[servers.len() - 1];
        for path in ["/master", "/worker"] {
            assert_eq!(newest.get(path).json()["voters"].as_array().map(Vec::len), Some(3), "{path}");
        }
    }
}

fn ready<const N: usize>(mut servers: [Node; N]) -> [Node; N] {
    servers.iter_mut().for_each(Node::wait_ready);
    servers
}

fn wipe(server: &mut Node) {
    server.kill();
    std::fs::remove_dir_all(&server.data).unwrap();
}

/// Asserts that `server` tells its HTTP clients the `reason` for its wait, and only the `kind` without authentication.
fn assert_explains(env: &TestEnv, server: &Node, reason: &str, kind: &str) {
    wait_until(reason, || env.run_at(server, &["status"]).stderr.contains(reason).then_some(()));
    for path in ["/cluster", "/health", "/master", "/kv/key", "/kv"] {
        let text = server.get(path).assert_problem(503, "starting").text();
        assert!(text.contains(reason), "{path}: {text}");
    }
    // A Redis client would not try another server after an error reply.
    for command in ["PING", "GET key", "DBSIZE", "PUBLISH a b"] {
        let reply = Redis::connect(server.port).unwrap().query(command);
        assert!(reply.is_err(), "{command}: {reply:?}");
    }
    let text = server.get("/readyz").assert_problem(503, "not_ready").text();
    assert!(text.contains(kind) && !text.contains(reason), "{text}");
}

#[test]
#[ignore = "make test-all"]
fn server_says_why_it_cannot_join_its_peers() {
    let peers = Peers::new();
    let alone = |index: usize| peers.env.node_spec("server", peers.ports[index], &[]).launch();
    let _others = ready([0, 1].map(alone));
    let mut server = peers.spec(peers.ports[2], &[]).launch();
    assert_explains(&peers.env, &server, "first started without --peers", "different clusters");
    server.kill();
    let stale = "0".repeat(32);
    let server = peers.spec(peers.ports[2], &["--cluster-id", &stale]).launch();
    assert_explains(&peers.env, &server, &format!("cluster ID is {stale}, but"), "--cluster-id");
}

#[test]
#[ignore = "make test-all"]
fn cluster_forms_once_although_its_servers_are_killed_at_random() {
    let peers = Peers::new();
    let mut rng = Rng::from_env();
    let mut servers = peers.ports.map(|port| peers.spec(port, &[]).launch());
    for _ in 0..4 {
        // The servers create the cluster after they have all listened for 0.6 s.
        sleep_ms(500 + rng.below(700));
        let victim = &mut servers[rng.below(3) as usize];
        victim.kill();
        *victim = victim.spec.launch();
    }
    let servers = ready(servers);
    peers.assert_complete(&servers);
    servers[0].put("key", "value");
    let status = peers.env.status(&servers[1]);
    assert_eq!(["masters", "workers"].map(|nodes| status[nodes].as_array().unwrap().len()), [3, 3]);
}

#[test]
#[ignore = "make test-all"]
fn servers_wait_for_every_peer_before_they_create_a_cluster() {
    let peers = Peers::new();
    let [first, second] = [0, 1].map(|index| peers.spec(peers.ports[index], &[]).launch());
    first.wait_for_log(&format!("a new cluster needs every peer, and 127.0.0.1:{}", peers.ports[2]));
    let missing = format!("127.0.0.1:{} is unreachable", peers.ports[2]);
    assert_explains(&peers.env, &second, &missing, "waiting for its peers");
    peers.assert_complete(&ready([first, second, peers.spec(peers.ports[2], &[]).launch()]));
}

#[test]
fn no_write_is_lost_while_each_server_in_turn_loses_its_directory() {
    let peers = Peers::new();
    let mut servers = peers.start();
    let stop = AtomicBool::new(false);
    let acknowledged = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for (number, port) in peers.ports.iter().cycle().enumerate().take_while(|_| !stop.load(Relaxed)) {
                let reply =
                    Redis::connect(*port).and_then(|mut redis| redis.query(&format!("SET {number} x")));
                acknowledged.lock().extend(reply.is_ok_and(|reply| reply == Value::ok()).then_some(number));
                sleep_ms(5);
            }
        });
        let roll = std::panic::AssertUnwindSafe(|| {
            for server in &mut servers {
                wipe(server);
                server.restart();
            }
        });
        let result = std::panic::catch_unwind(roll);
        stop.store(true, Relaxed);
        result.unwrap();
    });
    peers.assert_complete(&servers);
    assert!(!acknowledged.lock().is_empty());
    acknowledged.lock().iter().for_each(|number| servers[0].assert_value(number.to_string(), "x"));
}

#[test]
#[ignore = "make test-all"]
fn two_empty_servers_create_nothing_and_say_how_to_recover() {
    let peers = Peers::new();
    let [mut first, mut second, survivor] = peers.start();
    survivor.put("key", "value");
    let applied = |server: &Node| server.get("/worker").json()["keys"] == 1;
    wait_until("the survivor has the key", || applied(&survivor).then_some(()));
    let promote = || peers.env.run_at(&survivor, &["promote", &survivor.address(), "--accept-data-loss"]);
    assert!(promote().assert_exit(4).stderr.contains("no promotion is needed"));
    let recovery = survivor.request(
        "POST",
        "/admin/recover",
        &[("Content-Type", "application/json")],
        Some(br#"{"dry_run": false}"#),
    );
    assert!(recovery.assert_problem(409, "conflict").text().contains("the masters need no recovery"));

    [&mut first, &mut second].into_iter().for_each(wipe);
    let empty = [first.spec.launch(), second.spec.launch()];
    for server in &empty {
        server.wait_for_log(&format!("catstore promote {} --accept-data-loss", survivor.address()));
        server.get("/kv/key").assert_status(503);
    }
    let status = wait_until("the status knows that both are waiting", || {
        let status = peers.env.run_at(&survivor, &["status"]).text();
        (status.matches("is waiting to rejoin without its data\n").count() == 2).then_some(status)
    });
    assert!(status.contains("cannot rejoin") && !status.contains("down"), "{status}");
    wait_until("the loss is an event", || {
        survivor.get("/events").text().contains("lost contact with the majority of group 0").then_some(())
    });
    let preview = peers.env.run_at(&survivor, &["promote", &survivor.address()]).assert_exit(4).stderr;
    assert!(preview.contains("has the writes up to 2"), "{preview}");
    promote().assert_exit(0);
    let servers = ready(empty);
    servers[0].assert_value("key", "value");
    wait_until("all three vote", || {
        (survivor.get("/worker").json()["voters"].as_array()?.len() == 3).then_some(())
    });
}

#[test]
#[ignore = "make test-all"]
fn leader_of_the_masters_is_promoted_before_it_notices_the_loss_of_its_majority() {
    let peers = Peers::new();
    let mut servers = peers.start();
    // Its master does not vote, and is the last to learn that the leader has stepped down.
    let _bystander = peers.spec(free_port(), &["--group", "b"]).spawn();
    servers.sort_by_cached_key(|server| server.get("/master").json()["role"] != "leader");
    servers[1..].iter_mut().for_each(Node::kill);

    let survivor = &servers[0];
    peers.env.run_at(survivor, &["promote", &survivor.address(), "--accept-data-loss"]).assert_exit(0);
    survivor.put("key", "value");
}

#[test]
#[ignore = "make test-all"]
fn one_server_resets_a_group_whose_members_all_run_without_data() {
    let env = TestEnv::new();
    let ports = [free_port(), free_port(), free_port()];
    let list = ports.map(|port| port.to_string()).join(",");
    let spec = |port, args: &[&str]| env.node_spec("server", port, &[&["--peers", &list], args].concat());
    let [first, _second, _third] = ready(ports.map(|port| spec(port, &[]).launch()));
    let mut lost = ready([(); 3].map(|()| spec(free_port(), &["--group", "b"]).launch()));
    wait_until("the slots are balanced", || {
        (slot_counts(first.port) == (vec![(0, 8192), (3, 8192)], 0)).then_some(())
    });
    lost.iter_mut().for_each(wipe);
    wait_until("the loss is known", || {
        let status = first.get("/master").json();
        (3..6).all(|index| status["workers"][index]["alive"] == false).then_some(())
    });

    let resetting = spec(lost[0].port, &["--group", "b", "--accept-data-loss"]).launch();
    resetting.wait_for_log("may return");
    let waiting = lost[1].spec.launch();
    waiting.wait_for_log("CATSTORE_ACCEPT_DATA_LOSS=true");
    let _servers = ready([resetting, waiting, lost[2].spec.launch()]);
}

#[test]
#[ignore = "make test-all"]
fn servers_that_replace_a_lost_majority_at_once_join_after_the_promotion() {
    let peers = Peers::new();
    let _first_group = peers.start();
    let [survivor, mut second, mut third] =
        [(); 3].map(|()| peers.spec(free_port(), &["--group", "b"]).spawn());
    wait_until_all_vote("/worker", &[&survivor, &second, &third]);
    peers.env.run_at(&survivor, &["drain", "--group", "b", "--dry-run"]).assert_exit(0);

    // The masters still count the third server as alive, and so admit the second one as a replacement.
    [&mut second, &mut third].into_iter().for_each(wipe);
    let second = second.spec.launch();
    second.wait_for_log("waiting");
    let third = third.spec.launch();
    third.wait_for_log(&format!("catstore promote {} --accept-data-loss", survivor.address()));
    peers.env.run_at(&survivor, &["promote", &survivor.address(), "--accept-data-loss"]).assert_exit(0);
    let _replacements = ready([second, third]);
    let has_three_voters = || (survivor.get("/worker").json()["voters"].as_array()?.len() == 3).then_some(());
    wait_until("all three vote again", has_three_voters);
}

#[test]
#[ignore = "make test-all"]
fn old_copy_of_a_server_does_not_vote_after_all_have_restarted() {
    let peers = Peers::new();
    let [mut first, mut copied, mut lagging] = peers.start();
    let copy = copied.data.with_extension("copy");
    copied.stop();
    copy_dir(&copied.data, &copy);
    let start_counts = |server: &Node| -> u64 {
        let status = server.get("/master").json();
        status["workers"].as_array().unwrap().iter().filter_map(|worker| worker["start_count"].as_u64()).sum()
    };
    let before = start_counts(&lagging);
    copied.restart();
    wait_until("the restart is registered", || (start_counts(&lagging) > before).then_some(()));
    lagging.stop();
    first.put("key", "value");
    first.kill();
    wipe(&mut copied);
    std::fs::rename(&copy, &copied.data).unwrap();

    // These two would be a majority without the key.
    let mut others = [copied.spec.launch(), lagging.spec.launch()];
    others[0].wait_for_log("is an old copy");
    first.restart();
    others[1].wait_ready();
    others[1].assert_value("key", "value");
}

#[test]
#[ignore = "make test-all"]
fn worker_waits_for_its_witness_if_only_the_masters_notice_a_rollback() {
    let peers = Peers::new();
    // With the default of `dead-after`, no member is removed meanwhile.
    let launch = |port, args: &[&str]| peers.spec(port, args).launch();
    let founders = ready(peers.ports.map(|port| launch(port, &[])));
    let run = |args: &[&str]| {
        peers.env.run_at(&founders[0], args).assert_exit(0);
    };
    let [mut witness, mut copied, mut other] =
        ready([(); 3].map(|()| launch(free_port(), &["--group", "b"])));
    run(&["status", "--wait"]);
    let copy = copied.data.with_extension("copy");
    copied.signal(Signal::STOP);
    copy_dir(&copied.data, &copy);
    copied.signal(Signal::CONT);
    run(&["database", "create", "later"]);
    let epoch = |server: &Node| server.get("/cluster").json()["epoch"].as_u64();
    let later = epoch(&founders[0]);
    wait_until("the copy is old", || (epoch(&copied) >= later).then_some(()));
    other.stop();
    witness.kill();
    wipe(&mut copied);
    std::fs::rename(&copy, &copied.data).unwrap();

    // The suspicion outlasts the old master, and the replica that was told of it.
    let mut suspect = copied.spec.launch();
    suspect.wait_for_log("joining the masters again");
    run(&["close", &copied.address()]);
    run(&["open", &copied.address()]);
    let is_waiting = || (copied.get("/worker").json()["awaits_witnesses"] == true).then_some(());
    wait_until("the worker waits", is_waiting);

    let _others = ready([witness.spec.launch(), other.spec.launch()]);
    suspect.wait_ready();
    wait_until("the suspicion ends", || (!copied.worker_dir().join("SUSPECT").exists()).then_some(()));
}

#[test]
#[ignore = "make test-all"]
fn outdated_master_does_not_pass_its_verdict_on_to_a_worker() {
    let peers = Peers::new();
    let mut servers =
        ready(peers.ports.map(|port| with_slowable_disk(&peers.env, peers.spec(port, &[])).launch()));
    servers.iter_mut().for_each(Node::kill);
    let server = &servers[0];

    // After an unconfirmed start, the worker registers without a sync, while the master still records its verdict.
    let mut unconfirmed = server.spec.launch();
    unconfirmed.wait_for_log("heartbeat failed");
    unconfirmed.kill();
    std::fs::write(server.data.join("master/OUTDATED"), "").unwrap();
    set_sync_delay(server, 500);
    let restarted = server.spec.launch();
    restarted.wait_for_log("heartbeat failed");
    assert!(!server.worker_dir().join("OUTDATED").exists());
}

#[test]
#[ignore = "make test-all"]
fn promotion_ends_the_wait_for_a_lost_witness() {
    let peers = Peers::new();
    let [mut lost, mut suspect, mut lagging] = peers.start();
    lagging.stop();
    lost.put("key", "value");
    lost.kill();
    suspect.kill();

    // Its worker is intact, and has the only copy of the key, but cannot know that.
    std::fs::write(suspect.data.join("master/OUTDATED"), "").unwrap();
    let mut servers = [suspect.spec.launch(), lagging.spec.launch()];
    servers[0].wait_for_log("waits for every other member");
    let advice = format!("promote {} --accept-data-loss", suspect.address());
    wait_until("the status advises a promotion", || {
        let status = peers.env.run_at(&lagging, &["status"]).text();
        (status.contains("may be an old copy") && status.contains(&advice)).then_some(())
    });
    peers.env.run_at(&lagging, &advice.split(' ').collect::<Vec<_>>()).assert_exit(0);
    servers[0].wait_ready();
    servers[0].assert_value("key", "value");
    servers[1].wait_for_log("copied group 0");
}

#[test]
#[ignore = "make test-all"]
fn later_promotion_prevails_over_one_that_it_has_never_heard_of() {
    let peers = Peers::new();
    let mut servers = peers.start();
    for promoted in [0, 1] {
        servers.iter_mut().for_each(Node::kill);
        let server = &mut servers[promoted];
        server.restart();
        let advice = format!("promote {} --accept-data-loss", server.address());
        assert!(peers.env.run_at(server, &["status"]).text().contains(&advice));
        peers.env.run_at(server, &advice.split(' ').collect::<Vec<_>>()).assert_exit(0);
        server.put("key", promoted.to_string());
    }
    servers[0].restart();
    servers[0].assert_value("key", "1");
}

#[test]
#[ignore = "make test-all"]
fn recovery_finds_a_group_that_the_survivor_has_never_heard_of() {
    let peers = Peers::new();
    let [mut survivor, mut second, mut third] = peers.start();
    survivor.stop();
    let newcomer = peers.spec(free_port(), &["--group", "b"]).spawn();
    let index = newcomer.get("/worker").json()["index"].clone();
    [&mut second, &mut third].into_iter().for_each(wipe);
    survivor.restart();
    peers.env.run_at(&survivor, &["promote", &survivor.address(), "--accept-data-loss"]).assert_exit(0);
    let status = survivor.get("/master").json();
    assert!(status["workers"].as_array().unwrap().iter().any(|worker| worker["index"] == index), "{status}");
}

#[test]
#[ignore = "make test-all"]
fn single_server_grows_to_three_and_then_to_two_groups() {
    let peers = Peers::new();
    let mut first = peers.env.node_spec("server", peers.ports[0], &[]).spawn();
    first.change_settings(&["--dead-after", "5s"]);
    first.put("key", "value");
    let mut others = [1, 2].map(|index| peers.spec(peers.ports[index], &[]).spawn());
    peers.assert_complete(&others);

    // It has no --peers, but hears from the others.
    wipe(&mut first);
    first.restart();
    first.assert_value("key", "value");

    let fourth = peers.spec(free_port(), &[]).spawn();
    assert_eq!(role(&fourth), "learner");
    others[0].kill();
    wait_until("the fourth server votes", || {
        ["/worker", "/master"].iter().all(|path| fourth.get(path).json()["role"] != "learner").then_some(())
    });
    let mut group = ready([(); 3].map(|()| peers.spec(free_port(), &["--group", "b"]).launch()));
    wait_until("the new group has half of the slots", || {
        let (counts, migrations) = slot_counts(first.port);
        (migrations == 0 && counts.iter().map(|(_, slots)| *slots).eq([8192, 8192])).then_some(())
    });
    group[0].assert_value("key", "value");
    assert_eq!(peers.env.status(&first)["master_voters"].as_array().unwrap().len(), 3);

    let id = group[0].get("/worker").json()["group"].to_string();
    peers.env.run_at(&first, &["drain", "--group", &id]).assert_exit(0);
    group.iter_mut().for_each(|server| assert_eq!(server.wait(WAIT_TIMEOUT), 0));
    assert_eq!(peers.env.status(&first)["masters"].as_array().unwrap().len(), 4);
}

#[test]
#[ignore = "make test-all"]
fn server_replaces_a_damaged_master_and_keeps_its_worker() {
    let peers = Peers::new();
    let mut servers = peers.start();
    let index = servers[2].get("/worker").json()["index"].clone();
    servers[2].stop();
    std::fs::write(servers[2].data.join("master/identity.json"), "damaged").unwrap();
    servers[2].restart();
    wait_until("the new master votes", || {
        let status = servers[2].get("/master").json();
        status["voters"].as_array()?.contains(&status["index"]).then_some(())
    });
    assert_eq!(servers[2].get("/worker").json()["index"], index);
}

#[test]
#[ignore = "make test-all"]
fn bad_input_is_rejected() {
    let peers = Peers::new();
    let port = free_port();
    let assert_rejected = |spec: NodeSpec, expected: &str| {
        let output = spec.expect_failure();
        assert!(output.stderr.contains(expected), "{}", output.stderr);
    };
    let pair = peers.env.node_spec("server", port, &["--peers", &format!("{port},{}", free_port())]);
    assert_rejected(pair.clone(), "two servers");
    assert!(!pair.data.exists());

    let [first, second] = [0, 1].map(|index| peers.spec(peers.ports[index], &[]).launch());
    let typo = format!("{},{},{},{port}", peers.ports[0], peers.ports[1], peers.ports[2]);
    let mistyped = peers.env.node_spec("server", peers.ports[2], &["--peers", &typo]);
    assert_rejected(mistyped.clone(), "the lists of peers differ");
    let mut servers = ready([first, second, peers.spec(peers.ports[2], &[]).data(&mistyped.data).launch()]);

    let mut stranger = peers.env.start("server", &[]);
    stranger.put("key", "value");
    stranger.stop();
    servers[2].stop();
    assert_rejected(peers.spec(peers.ports[2], &[]).data(&stranger.data), "belongs to cluster");
    assert_rejected(
        peers.spec(peers.ports[2], &["--group", "b"]).data(&servers[2].data),
        "use --group default",
    );
    assert_rejected(peers.spec(port, &[]).data(&stranger.data.join("worker")), "belongs to a worker");
    stranger.restart();
    stranger.assert_value("key", "value");
    servers[2].restart();
    peers.assert_complete(&servers);
}

#[test]
#[ignore = "make test-all"]
fn workers_that_start_zone_by_zone_end_up_in_groups_that_span_the_zones() {
    let env = TestEnv::new();
    let master = env.master();
    master.change_settings(&["--replicas", "3"]);
    let start = |zone| [(); 3].map(|()| env.worker_with(&master, &["--zone", zone]));
    let tolerances = || {
        let status = env.status(&master);
        let describe = |group: &serde_json::Value| {
            format!("{} {}", group["members"].as_array().unwrap().len(), group["fault_tolerance"])
        };
        status["groups"].as_array().unwrap().iter().map(describe).collect::<Vec<_>>()
    };
    let mut first = start("a");
    (0..30).for_each(|key| drop(master.put(key.to_string(), "value")));
    wait_until("the status warns", || tolerances()[0].contains("but not the loss of zone a").then_some(()));
    let _others = ["b", "c"].map(start);
    wait_until("the groups span the zones", || {
        let is_spread = tolerances() == [r#"3 "tolerates 1 failure among 3 voters""#; 3];
        (is_spread && slot_counts(master.port).1 == 0).then_some(())
    });
    first.iter_mut().for_each(Node::kill);
    for key in 0..30 {
        wait_until("the key is readable", || (master.get(&format!("/kv/{key}")).status == 200).then_some(()));
    }
}

#[test]
#[ignore = "make test-all"]
fn sentinel_names_the_leader_and_announces_its_loss() {
    let peers = Peers::new();
    let sentinel_ports = [free_port(), free_port(), free_port()];
    let data_ports = [free_port(), free_port(), free_port()];
    let launch = |index: usize| {
        let sentinel = format!("--sentinel-port={}", sentinel_ports[index]);
        let data = format!("--sentinel-data-port={}", data_ports[index]);
        peers.spec(peers.ports[index], &[&sentinel, &data]).launch()
    };
    let mut servers = ready([0, 1, 2].map(launch));
    let ask =
        |index: usize, command: &str| Redis::connect(sentinel_ports[index]).unwrap().query(command).unwrap();
    let bulk = |text: &str| Value::Bulk(text.into());
    let named = |index: usize| {
        let reply = ask(index, "SENTINEL get-master-addr-by-name jobs");
        data_ports
            .iter()
            .position(|port| reply == Value::Array(vec![bulk("127.0.0.1"), bulk(&port.to_string())]))
    };
    let leader = wait_until("all name the same server", || {
        named(0).filter(|leader| [named(1), named(2)] == [Some(*leader); 2])
    });
    let other = (leader + 1) % 3;
    assert_eq!(role(&servers[leader]), "leader");
    assert!(matches!(ask(other, "SENTINEL sentinels jobs"), Value::Array(others) if others.len() == 2));
    ask(other, "GET key").assert_error("this is the Sentinel port");
    for port in [sentinel_ports[other], data_ports[other]] {
        let stderr = peers.env.run(&["status", "--master", &port.to_string()]).assert_exit(3).stderr;
        assert!(stderr.contains("use the node's main port"), "{stderr}");
    }

    // The data ports confirm what Sentinel says, and name only each other.
    let ask_data =
        |index: usize, command: &str| Redis::connect(data_ports[index]).unwrap().query(command).unwrap();
    wait_until("the follower is a replica of the leader", || {
        let info = ask_data(leader, "INFO replication").text();
        let is_listed = info.contains("role:master\r\nconnected_slaves:2")
            && info.contains(&format!("port={}", data_ports[other]));
        let follows = ask_data(other, "ROLE")
            .text()
            .starts_with(&format!("slave 127.0.0.1 {} connected", data_ports[leader]));
        (is_listed && follows).then_some(())
    });
    assert!(ask(other, "SENTINEL replicas jobs").text().contains(&format!("port {}", data_ports[other])));
    assert!(ask_data(other, "HELLO 2").text().contains("mode standalone role replica"));
    ask_data(other, "CLUSTER INFO").assert_error("cluster support disabled");
    assert_eq!(ask_data(other, "SET key value"), Value::ok());
    assert_eq!(ask_data(leader, "WAIT 2 0"), Value::Integer(2));

    let mut subscriber = Redis::connect(sentinel_ports[other]).unwrap();
    subscriber.query("PSUBSCRIBE *").unwrap();
    servers[leader].kill();
    let new = wait_until("there is a new leader", || named(other).filter(|new| *new != leader));
    let expected = bulk(&format!("jobs 127.0.0.1 {} 127.0.0.1 {}", data_ports[leader], data_ports[new]));
    while !matches!(subscriber.read().unwrap(), Value::Array(message) if message[3] == expected) {}
}

#[test]
fn status_tells_which_half_of_a_server_is_closed() {
    let env = TestEnv::new();
    let server = env.start("server", &[]);
    env.run_at(&server, &["close", "0"]).assert_exit(0);
    assert_eq!(env.status(&server)["masters"][0]["state"], "open");
    env.run_at(&server, &["open", "0"]).assert_exit(0);
    server.get("/close").assert_status(200);
    assert!(env.run_at(&server, &["status"]).stderr.contains("is closed"));
}

#[test]
#[ignore = "make test-all"]
fn server_that_was_first_started_alone_is_not_healthy_without_its_peers() {
    let peers = Peers::new();
    let mut alone = peers.env.node_spec("server", peers.ports[0], &[]).spawn();
    alone.stop();
    let mut server = peers.spec(peers.ports[0], &[]).data(&alone.data).spawn();
    wait_until("the check names the peers", || {
        let check = peers.env.run_at(&server, &["status", "--check"]);
        (check.code == 7 && check.stderr.contains("not all servers in --peers have joined")).then_some(())
    });

    // Peers with another token do not even say which cluster they belong to.
    server.stop();
    std::fs::write(peers.env.path("cwd/tokens"), "admin 0123456789abcdef0123456789abcdef\n").unwrap();
    let stranger = |index: usize| {
        peers.env.node_spec("server", peers.ports[index], &["--token-file", "tokens"]).launch()
    };
    let _strangers = ready([1, 2].map(stranger));
    assert_explains(&peers.env, &server.spec.launch(), "the same token file", "reject each other");
}

#[test]
fn status_of_a_single_server_needs_no_knowledge_of_clusters() {
    let env = TestEnv::new();
    let server = env.server(&[]);
    for (change, expected) in [(&["database", "create", "shop"][..], "shop"), (&["close", "0"], "is closed")]
    {
        env.run_at(&server, change).assert_exit(0);
        let text = wait_until(expected, || {
            let output = env.run_at(&server, &["status", "--check"]);
            Some((output.text() + &output.stderr).to_lowercase()).filter(|text| text.contains(expected))
        });
        for word in ["epoch", "vote", "slot", "group", "quorum", "leader"] {
            assert!(!text.contains(word), "{text}");
        }
    }
}

#[test]
fn cluster_that_awaits_a_restore_tells_applications_to_retry() {
    let env = TestEnv::new();
    let server = env.server(&["--await-restore"]);
    let reply = Redis::connect(server.port).unwrap().query(&format!("AUTH catdb_{}", "a".repeat(40)));
    reply.unwrap().assert_error("LOADING the cluster is new, and has not been opened");
    env.run_at(&server, &["status", "--check"]).assert_exit(3);
}
