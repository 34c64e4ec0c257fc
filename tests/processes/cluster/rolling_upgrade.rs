//! Nodes are upgraded one at a time under load. After each step, every data type is written and read through
//! every node, so that old and new nodes forward to each other.
//!
//! `make qualify SUITES=upgrade` runs these tests twice: with `CATSTORE_PREVIOUS_BIN` set to the last release, and with
//! `CATSTORE_NEXT_BIN` set to a build with the next cluster version. Without either, they test a rolling restart.

use catstore_client::Client;
use catstore_harness::background::Background;
use catstore_harness::collections::{assert_same_keys, create_samples};
use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::workload::{Workload, WorkloadConfig};
use catstore_harness::{
    Cluster, Fleet, Node, NodeSpec, PATIENT, Rng, TestEnv, binary, free_port, list_files, run_command,
    wait_until,
};
use rustix::process::Signal;

/// Returns the old and the new program.
fn programs() -> [String; 2] {
    ["CATSTORE_PREVIOUS_BIN", "CATSTORE_NEXT_BIN"].map(|name| std::env::var(name).unwrap_or(binary().into()))
}

/// Returns whether the new program has a higher cluster version than the old one.
fn is_newer() -> bool {
    let [old, new] = programs();
    old != new
}

fn cluster_version(node: &Node) -> u64 {
    node.get("/cluster").json()["cluster_version"].as_u64().expect("the cluster has a version")
}

/// Asks for the setting that `tests/next-version.patch` adds. Returns the HTTP status.
fn set_new_setting(node: &Node) -> u16 {
    let headers = [("Content-Type", "application/json")];
    node.request("PATCH", "/databases/5", &headers, Some(br#"{"max_keys": 1}"#)).status
}

/// Lets `program` start a continuous backup in `repository`, and ends it.
fn archive(env: &TestEnv, program: &str, node: &Node, repository: &str) {
    let mut follow = env.command(program);
    follow.args(["backup", "--follow", repository, "--master", &node.address()]);
    let mut archiver = Background::start(follow);
    archiver.wait_for(&["a chain starts"]);
    wait_until("the backup is restorable", || {
        env.run_at(node, &["status"]).text().contains("restorable up to").then_some(())
    });
    archiver.signal(Signal::TERM);
    archiver.assert_exit(0);
    env.run_at(node, &["backup", "end"]).assert_exit(0);
}

/// Adds element number `count` to a key of each type through `node`, and checks that all earlier elements are still
/// present.
fn extend_collections(node: &Node, count: i64) {
    let mut redis = Redis::connect(node.port).expect("connect");
    let value = "x".repeat(1000);
    let reply = redis.transaction(&[
        format!("HSET {{c}}hash {count} {value}"),
        format!("RPUSH {{c}}list {value}"),
        format!("SADD {{c}}set {count}"),
        format!("ZADD {{c}}zset {count} {count}"),
        format!("XADD {{c}}stream {count}-0 field {value}"),
        format!("SETBIT {{c}}bitmap {} 1", count * 100_000),
        "EVAL return(redis.call('INCR',KEYS[1])) 1 {c}script".to_owned(),
    ]);
    assert!(matches!(&reply, Value::Array(replies) if replies[6] == Value::Integer(count)), "{reply:?}");
    for command in ["BITCOUNT {c}bitmap", "HLEN {c}hash", "XLEN {c}stream"] {
        assert_eq!(redis.query(command).expect("the node replies"), Value::Integer(count), "{command}");
    }
    for command in [
        "HVALS {c}hash",
        "LRANGE {c}list 0 -1",
        "SMEMBERS {c}set",
        "ZRANGE {c}zset 0 -1",
        "XRANGE {c}stream - +",
    ] {
        let reply = redis.query(command).expect("the node replies");
        assert!(matches!(&reply, Value::Array(all) if all.len() as i64 == count), "{command}: {reply:?}");
    }
    assert!(node.get("/kv/%7Bc%7Dlist").assert_status(200).text().contains(&value));
}

#[test]
#[ignore = "make test-all"]
fn cluster_keeps_serving_during_a_rolling_upgrade() {
    let env = TestEnv::new();
    let port = free_port();
    let [previous_bin, next_bin] = programs();
    let seed = port.to_string();
    let start = |role, port, args: &[&str]| {
        NodeSpec { program: previous_bin.clone(), ..env.node_spec(role, port, &[args, &PATIENT].concat()) }
            .spawn()
    };
    let mut nodes: Vec<Node> = vec![start("master", port, &[])];
    nodes.extend((0..3).map(|_| start("worker", free_port(), &["--master", &seed, "--clone", "0"])));
    nodes.push(start("master", free_port(), &["--join", &seed]));
    let client = Client::connect(&seed).expect("connect");
    let large_value = Rng::from_env().bytes(3 << 20);
    client.put("large", &large_value).expect("the write succeeds");
    let mut version = None;
    let mut count = 0;
    std::thread::scope(|scope| {
        let upgrading = scope.spawn(|| {
            let mut counts = 1..;
            nodes.iter().zip(&mut counts).for_each(|(node, count)| extend_collections(node, count));
            for index in 0..nodes.len() {
                let node = &mut nodes[index];
                node.stop();
                node.spec.program.clone_from(&next_bin);
                node.restart();
                wait_until("the upgraded node is healthy", || {
                    (node.get("/health").status == 200).then_some(())
                });
                node.assert_value("large", &large_value);
                nodes.iter().zip(&mut counts).for_each(|(node, count)| extend_collections(node, count));
            }
        });
        while !upgrading.is_finished() {
            count += 1;
            let stored =
                client.compare_and_swap("count", version, count.to_string()).expect("the write succeeds");
            version = Some(stored.expect("no write is lost or applied twice").version);
        }
    });
    println!("{count} writes while {previous_bin} was replaced");
    nodes.iter().for_each(|node| node.assert_value("count", count.to_string()));
    env.run_at(&nodes[0], &["verify"]).assert_exit(0);
}

/// The old worker votes until its successor has taken over, and could not read the new formats.
#[test]
#[ignore = "make test-all"]
fn sole_worker_can_be_upgraded_by_replacing_it() {
    let [old, new] = programs();
    let env = TestEnv::new();
    let start = |program: &str, role, args: &[&str]| {
        NodeSpec { program: program.to_owned(), ..env.node_spec(role, free_port(), args) }.spawn()
    };
    let mut master = start(&old, "master", &[]);
    let options = ["--master", &master.address(), "--clone", "0"];
    let first = start(&old, "worker", &options);
    let second = start(&new, "worker", &options);
    master.stop();
    master.spec.program.clone_from(&new);
    master.restart();
    second.put("key", "value");
    wait_until("the successor has caught up", || {
        env.run_at(&master, &["status"]).text().contains("catstore promote 1").then_some(())
    });
    let version = cluster_version(&master);
    env.run_at(&master, &["drain", "0", "--accept-fewer-copies", "--no-wait"]).assert_exit(0);
    // This leaves time for the version to rise too early.
    first.signal(Signal::STOP);
    catstore_harness::sleep_ms(2500);
    first.signal(Signal::CONT);
    wait_until("the successor has taken over", || {
        let has_risen = !is_newer() || cluster_version(&master) > version;
        (has_risen && env.run_at(&master, &["status", "--check"]).code == 0).then_some(())
    });
    second.assert_value("key", "value");
}

#[test]
#[ignore = "make test-all"]
fn servers_can_be_rolled_back_until_the_last_is_upgraded() {
    let [old, new] = programs();
    let env = TestEnv::new();
    let ports = [(); 3].map(|()| free_port());
    let peers = ports.map(|port| port.to_string()).join(",");
    let launch = |port| {
        let spec = env.node_spec("server", port, &PATIENT).with_option("--peers", &peers);
        NodeSpec { program: old.clone(), ..spec }.launch()
    };
    let mut servers = Vec::from(ports.map(launch));
    servers.iter_mut().for_each(Node::wait_ready);
    let mut group = Fleet::of(servers, env);
    let version = cluster_version(&group.members[0]);
    let has_new_setting = std::env::var("CATSTORE_NEXT_BIN").is_ok();
    let repository = group.env.path("repository").to_str().unwrap().to_owned();
    group.members[0].put("archived", "by the old build");
    archive(&group.env, &old, &group.members[0], &repository);
    // These clients never retry.
    let workload =
        Workload::start(&ports, WorkloadConfig { request_id_percent: 0, ..WorkloadConfig::default() });
    let mut counts = 1..;
    let mut increments = 0;
    for (index, program) in [(0, &new), (1, &new), (0, &old), (0, &new), (2, &new)] {
        assert!(group.members.iter().all(|server| cluster_version(server) == version));
        let others: Vec<u16> = ports.into_iter().filter(|port| *port != group.members[index].port).collect();
        workload.set_ports(&others);
        workload.wait_for_progress(30);
        let mut redis = Redis::connect(others[0]).unwrap();
        std::thread::scope(|scope| {
            let replacing = scope.spawn(|| {
                group.members[index].stop();
                group.members[index].spec.program.clone_from(program);
                group.members[index].restart();
                wait_until("the cluster is healthy", || {
                    (group.run(&["status", "--check"]).code == 0).then_some(())
                });
            });
            while !replacing.is_finished() {
                increments += 1;
                assert_eq!(redis.query("INCR count").unwrap(), Value::Integer(increments));
            }
        });
        group.members.iter().zip(&mut counts).for_each(|(server, count)| extend_collections(server, count));
        // The third server is the last to be upgraded.
        if has_new_setting && index != 2 {
            assert!(group.members.iter().all(|server| set_new_setting(server) >= 400));
        }
    }
    wait_until("the cluster version has risen", || {
        (!is_newer() || group.members.iter().all(|server| cluster_version(server) > version)).then_some(())
    });
    workload.wait_for_progress(100);
    group.members.iter().zip(&mut counts).for_each(|(server, count)| extend_collections(server, count));
    assert_eq!(workload.failures(), 0, "{}", workload.last_failure());
    workload.finish_and_check(&ports);
    println!(
        "{increments} increments; the cluster version went from {version} to {}",
        cluster_version(&group.members[0])
    );

    let server = &mut group.members[1];
    server.kill();
    if is_newer() {
        let contents =
            || list_files(&server.data).into_iter().map(|path| (std::fs::read(&path).unwrap(), path));
        let before: Vec<_> = contents().collect();
        let refusal = NodeSpec { program: old, ..server.spec.clone() }.expect_failure().assert_exit(5).stderr;
        assert!(refusal.contains("use a newer catstore") && contents().eq(before), "{refusal}");
    }
    server.restart();
    server.assert_value("count", increments.to_string());
    if has_new_setting {
        assert_eq!(set_new_setting(server), 200);
        let mut numbers = 0..;
        wait_until("the new setting is enforced", || {
            let reply = server.request("PUT", &format!("/kv/{}?db=5", numbers.next()?), &[], Some(b"x"));
            (reply.status == 507).then_some(())
        });
    }
    group.run(&["verify"]).assert_exit(0);

    // The new build restores what the old one has archived.
    let spec = group.env.node_spec("server", free_port(), &["--await-restore"]);
    let mut restored = NodeSpec { program: new.clone(), ..spec }.launch();
    wait_until("the server awaits a restore", || {
        let mut restore = group.env.command(&new);
        restore.args(["restore", &repository, "--yes", "--master", &restored.address()]);
        (run_command(restore, b"").code == 0).then_some(())
    });
    restored.wait_ready();
    restored.assert_value("archived", "by the old build");
}

/// The commands and the archiver are upgraded first, and a repository outlives the build that wrote it.
#[test]
#[ignore = "make test-all"]
fn new_commands_work_with_old_servers_and_archivers() {
    let [old, new] = programs();
    for archiver in [&old, &new] {
        let env = TestEnv::new();
        let server = NodeSpec { program: old.clone(), ..env.node_spec("server", free_port(), &[]) }.spawn();
        let command = |program: &str, args: &[&str]| {
            let mut command = env.command(program);
            command.args(args).args(["--master", &server.address()]);
            command
        };
        let run = |args: &[&str]| run_command(command(&new, args), b"").assert_exit(0).text();
        let mut redis = Redis::connect(server.port).unwrap();
        let model = Cluster::start();
        let mut expected = Redis::connect(model.server.port).unwrap();
        let keys = create_samples(&mut expected);
        let archive = env.path("keys.tar").display().to_string();
        model.run(&["backup", &archive]).assert_exit(0);

        let mut follow = Background::start(command(archiver, &["backup", "--follow", "repository"]));
        follow.wait_for(&["a chain starts"]);
        run(&["restore", &archive]);
        run(&["backup", "again.tar"]);
        run(&["export", "keys.rdb"]);
        assert_eq!(redis.query("FLUSHDB").unwrap(), Value::ok());
        let id = wait_until("the flush is archived", || {
            Some(run(&["history"]).split_once("--flush ")?.1.split_whitespace().next()?.to_owned())
        });
        for job in [&["undo", "--flush", &id][..], &["restore", "again.tar"], &["import", "keys.rdb"]] {
            run(&[job, &["--yes"]].concat());
            assert_same_keys(&mut expected, &mut redis, &keys);
            assert_eq!(redis.query("FLUSHDB").unwrap(), Value::ok());
        }
        assert!(run(&["history", "--key", keys[0]]).contains("undo"));
    }
}
