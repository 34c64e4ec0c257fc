//! `catstore verify` detects bit flips in values and tables, repairs values from another replica, and reports
//! keys that have no intact replica. Of replicas that differ, it stops only those in the minority.

use catstore::internals::encoding::codec;
use catstore::internals::kv::dump::export::{ExportPosition, ExportRequest};
use catstore::internals::store::data_dir::DataDir;
use catstore::internals::store::keys;
use catstore::internals::store::state::{Generations, WriteBatch};
use catstore_client::api::NodeKind;
use catstore_harness::collections::{assert_same_keys, create_samples};
use catstore_harness::fleet::worker_status;
use catstore_harness::redis_client::{Redis, Value, encode_command};
use catstore_harness::{
    Cluster, Fleet, Node, Rng, TestEnv, WAIT_TIMEOUT, corrupt_bytes, counter, free_port, list_files,
    sleep_ms, wait_until,
};
use std::fs;
use std::os::unix::fs::FileExt;

const CHUNK_SIZE: usize = 1 << 20;

/// Starts a three-member group with 50 small values and a large one. Returns the group and the large value.
fn start_group() -> (Fleet, Vec<u8>) {
    let group = Fleet::start(3, &[]);
    let mut rng = Rng::from_env();
    for number in 0..50 {
        group.members[0].put(format!("small/{number}"), rng.bytes(if number == 7 { 2000 } else { 200 }));
    }
    let large = rng.bytes(3 * CHUNK_SIZE + 17);
    group.members[0].put("large", &large);
    group.wait_stable();
    (group, large)
}

#[test]
#[ignore = "make test-all"]
fn corrupt_value_is_repaired_if_an_intact_replica_exists() {
    let (mut group, large) = start_group();
    let leader = group.wait_stable();
    let follower = (leader + 1) % 3;
    let small = group.members[0].value("small/7").unwrap();
    for (index, bytes) in
        [(leader, &large[..CHUNK_SIZE]), (follower, &large[CHUNK_SIZE..2 * CHUNK_SIZE]), (follower, &small)]
    {
        assert!(corrupt_bytes(&group.members[index].worker_dir(), bytes) > 0);
    }
    // Reads return correct data even before `verify` runs.
    group.members.iter().for_each(|node| node.assert_value("small/7", &small));
    let output = group.run(&["verify"]).assert_exit(0).text();
    assert!(
        output.lines().count() == 3
            && (output.contains(" corrupt value repaired") || output.contains(" corrupt values repaired")),
        "{output}"
    );
    let second_run = group.run(&["verify"]).assert_exit(0).text();
    assert_eq!(second_run.matches(": 51 keys, ").count(), 3, "{second_run}");
    assert_eq!(second_run.matches(": intact").count(), 3, "{second_run}");
    group.members.iter().for_each(|node| node.assert_value("large", &large));
    // If every replica is corrupt, `verify` reports the key, and its value is never served.
    group
        .members
        .iter()
        .for_each(|node| assert!(corrupt_bytes(&node.worker_dir(), &large[..CHUNK_SIZE]) > 0));
    let output = group.run(&["verify"]).assert_exit(5).stderr;
    assert!(output.contains("1 key is corrupt and could not be repaired: large;"), "{output}");
    for node in &group.members {
        let reply = node.get("/kv/large").assert_problem(503, "value_unrecoverable");
        assert!(reply.text().contains("the value of large"), "{}", reply.text());
        node.assert_value("small/7", &small);
    }
    assert!(group.run(&["get", "large"]).assert_exit(5).stdout.is_empty());
    // The data directory of a stopped worker can be verified offline.
    group.members[follower].stop();
    let dir = group.members[follower].worker_dir().display().to_string();
    let output = group.env.run(&["verify", "--data", &dir]).assert_exit(5).stderr;
    assert!(output.contains("large"), "{output}");
    group.members[follower].restart();
    // Overwriting the key fixes it.
    group.members[0].put("large", &large);
    group.wait_stable();
    group.run(&["verify"]).assert_exit(0);
}

#[test]
#[ignore = "make test-all"]
fn elements_of_collections_are_verified_and_repaired() {
    let mut group = Fleet::start(3, &[]);
    let leader = group.wait_stable();
    let mut redis = Redis::connect(group.members[leader].port).unwrap();
    let keys = create_samples(&mut redis).len();
    // Only these types have elements in the value log.
    let elements = [1, 2, 3].map(|seed| Rng::new(seed).bytes(2000));
    redis.call(&[&b"HSET"[..], b"large-hash", b"field", &elements[0]]);
    redis.call(&[&b"RPUSH"[..], b"large-list", &elements[1]]);
    redis.call(&[&b"XADD"[..], b"large-stream", b"*", b"field", &elements[2]]);
    let follower = (group.wait_stable() + 1) % 3;
    elements
        .iter()
        .for_each(|element| assert!(corrupt_bytes(&group.members[follower].worker_dir(), element) > 0));
    let output = group.run(&["verify"]).assert_exit(0).text();
    assert_eq!(output.matches(&format!(": {keys} keys, ")).count(), 3, "{output}");
    assert!(output.contains("3 corrupt values repaired"), "{output}");

    group.members.iter().for_each(|node| assert!(corrupt_bytes(&node.worker_dir(), &elements[1]) > 0));
    let output = group.run(&["verify"]).assert_exit(5).stderr;
    assert!(output.contains("1 key is corrupt and could not be repaired: large-list;"), "{output}");
    assert!(matches!(redis.query("LINDEX large-list -1").unwrap(), Value::Error(_)));
    group.members[follower].stop();
    let dir = group.members[follower].worker_dir().display().to_string();
    assert!(group.env.run(&["verify", "--data", &dir]).assert_exit(5).stderr.contains("large-list"));
}

/// Flips a bit in each value of the node's log that starts with `marker`. Returns their number.
fn corrupt_all(node: &Node, marker: &[u8]) -> usize {
    let mut count = 0;
    for path in list_files(&node.worker_dir().join("log")) {
        let content = fs::read(&path).unwrap_or_default();
        for (offset, _) in content.windows(marker.len()).enumerate().filter(|(_, bytes)| *bytes == marker) {
            let file = fs::OpenOptions::new().write(true).open(&path).unwrap();
            file.write_all_at(b"#", offset as u64).unwrap();
            count += 1;
        }
    }
    count
}

#[test]
#[ignore = "make test-all"]
fn one_corrupt_value_has_its_neighbors_repaired_for_every_job() {
    const VALUES: usize = 600;
    let mut group = Fleet::start(3, &[]);
    let mut rng = Rng::from_env();
    for job in ["get", "backup", "verify", "killed"] {
        let leader = group.wait_stable();
        let node = &group.members[leader];
        let marker = format!("<value for {job}>");
        let value = |number: usize| format!("{marker}{number:1000}");
        let mut writes = Vec::new();
        for number in 0..VALUES / 2 {
            writes.push(vec!["SET".to_owned(), format!("{job}:{number}"), value(number)]);
            writes.push(vec!["HSET".to_owned(), job.to_owned(), number.to_string(), value(number)]);
        }
        let mut redis = Redis::connect(node.port).unwrap();
        redis.send(&writes.iter().flat_map(|write| encode_command(write)).collect::<Vec<u8>>()).unwrap();
        assert!(writes.iter().all(|_| !matches!(redis.read().unwrap(), Value::Error(_))));
        group.wait_for_catch_up();
        if job == "killed" {
            // The replica must not need these entries when it starts.
            group.members[leader].stop();
            group.members[leader].restart();
            group.wait_stable();
        }
        let node = &group.members[leader];
        let repaired = || counter(&node.get("/metrics").text(), "catstore_repaired_values_total") as usize;
        let before = repaired();
        assert!(corrupt_all(node, marker.as_bytes()) >= VALUES);

        match job {
            "get" => node.assert_value("get:150", value(150)),
            "backup" => {
                let archive = group.run(&["backup"]).assert_exit(0).stdout;
                let copy = Cluster::start();
                copy.env.run_with_input(&copy.server, &["restore"], &archive).assert_exit(0);
                assert_same_keys(&mut redis, &mut Redis::connect(copy.server.port).unwrap(), &[job]);
            }
            "verify" => {
                let output = group.run(&["verify"]).assert_exit(0).text();
                assert!(output.contains(&format!("{VALUES} corrupt values repaired")), "{output}");
            }
            _ => {
                // Both the member that repairs and one that it asks die at some point of the repair.
                for victim in [leader, (leader + 1) % 3] {
                    group.members[leader].request("POST", &format!("/verify/{leader}"), &[], None);
                    sleep_ms(rng.below(300));
                    group.members[victim].kill_and_restart();
                    group.wait_stable();
                }
                group.run(&["verify"]).assert_exit(0);
                (0..VALUES / 2).for_each(|number| {
                    let path = format!("/kv/{job}:{number}?consistency=stale");
                    assert_eq!(group.members[leader].get(&path).text(), value(number));
                });
                return;
            }
        }
        wait_until(&format!("{job} has led to all repairs"), || {
            (repaired() == before + VALUES).then_some(())
        });
    }
}

#[test]
#[ignore = "make test-all"]
fn snapshot_that_lacks_an_overwritten_value_ends_at_once() {
    let group = Fleet::start(3, &[]);
    let node = &group.members[group.wait_stable()];
    let client = catstore_client::Client::connect(&format!("127.0.0.1:{}", node.port)).unwrap();
    client.put("key", format!("<old value>{:1000}", "")).unwrap();
    let snapshot = client.begin_backup(0).unwrap();
    assert!(corrupt_all(node, b"<old value>") > 0);
    client.put("key", "new").unwrap();

    let request = codec::encode(&ExportRequest::Keys(ExportPosition::start(0, b""))).unwrap();
    let error = client.read_backup(&snapshot, &request).unwrap_err();
    assert_eq!(error.code(), catstore_client::error::ErrorCode::NotFound, "{error}");
    group.run(&["backup"]).assert_exit(0);
}

/// The rows of sets, sorted sets and block strings exist only in the tables.
#[test]
fn corrupt_table_in_the_middle_of_a_set_is_detected() {
    let mut cluster = Cluster::start();
    let members: Vec<_> = (0..2000).map(|seed| Rng::new(seed).bytes(100)).collect();
    let command = [&[b"SADD".to_vec(), b"set".to_vec()], &members[..]].concat();
    assert_eq!(Redis::connect(cluster.server.port).unwrap().call(&command), Value::Integer(2000));
    cluster.server.stop();
    cluster.server.restart();
    cluster.run(&["verify"]).assert_exit(0);
    assert!(corrupt_bytes(&cluster.server.worker_dir().join("state"), &members[0]) > 0);
    cluster.run(&["verify"]).assert_exit(5);
}

/// Flips a bit in the largest table of a running worker. The worker is restarted first to flush its memtable.
fn corrupt_table(node: &mut Node) {
    node.stop();
    node.restart();
    let tables = list_files(&node.worker_dir())
        .into_iter()
        .filter(|file| file.extension().is_some_and(|extension| extension == "ldb"));
    let table = tables.max_by_key(|file| fs::metadata(file).map_or(0, |meta| meta.len())).expect("a table");
    let file = fs::OpenOptions::new().read(true).write(true).open(table).expect("open the table");
    let mut byte = [0];
    file.read_exact_at(&mut byte, 300).expect("read a byte");
    file.write_all_at(&[byte[0] ^ 4], 300).expect("write the flipped byte");
}

/// A worker exits when it reads a corrupt table. The other members keep serving, and the worker can be replaced.
#[test]
#[ignore = "make test-all"]
fn worker_with_a_corrupt_table_exits_and_can_be_replaced() {
    let (mut group, large) = start_group();
    corrupt_table(&mut group.members[1]);
    group.wait_stable();
    let output = group.run(&["verify", "1"]).assert_exit(5).stderr;
    assert!(output.contains("worker 1 stopped because its store is corrupt"), "{output}");
    let mut corrupt_worker = group.members.remove(1);
    assert_eq!(corrupt_worker.wait(WAIT_TIMEOUT), 5, "{}", corrupt_worker.log());
    let peers = group.members[0].spec.peers();
    let spec = group.env.node_spec("server", free_port(), &["--peers", &peers, "--replace", "1"]);
    group.members.push(spec.spawn());
    group.wait_stable();
    let output = group.run(&["verify"]).assert_exit(0).text();
    assert_eq!(output.matches(": intact").count(), 3, "{output}");
    group.members.iter().for_each(|node| node.assert_value("large", &large));
}

/// Adds a sorted set of 200 members, one of which is named `lost`.
fn add_ranking(node: &Node) {
    let members: String = (1..200).map(|number| format!(" {number} member{number}")).collect();
    let mut redis = Redis::connect(node.port).expect("connect");
    assert_eq!(redis.query(&format!("ZADD ranking 0 lost{members}")).ok(), Some(Value::Integer(200)));
}

/// Deletes the key or the member that is named `lost`.
fn lose_row(node: &mut Node) {
    delete_row(node, |row| row.ends_with(b"lost"));
}

/// Deletes the first matching row from a worker's index, which no checksum reveals.
fn delete_row(node: &mut Node, matches: fn(&[u8]) -> bool) {
    change_row(node, |rows| (rows.into_iter().find(|row| matches(row)).expect("the row"), None));
}

/// Writes the change that `choose` returns, given the keys of all rows, directly to a worker's index.
fn change_row(node: &mut Node, choose: impl Fn(Vec<Vec<u8>>) -> (Vec<u8>, Option<Vec<u8>>)) {
    node.stop();
    let mut dir = DataDir::open(&node.worker_dir(), NodeKind::Worker).expect("open the data directory");
    let stores = dir.open_stores(1 << 20).expect("open the stores");
    let rows = stores.state.live().scan_keys(keys::ALL.0, keys::ALL.1, usize::MAX).expect("list the rows");
    stores.state.live().write(&WriteBatch { changes: vec![choose(rows)] }).expect("change the row");
    dir.close_stores(stores).expect("close the stores");
    drop(dir);
    node.restart();
}

#[test]
#[ignore = "make test-all"]
fn damaged_replica_stops_only_if_a_quorum_outvotes_it() {
    let mut group = Fleet::start(3, &[]);
    add_ranking(&group.members[0]);
    group.wait_stable();
    lose_row(&mut group.members[0]);
    wait_until("the damaged worker is the leader", || {
        let leader = group.wait_stable();
        if leader != 0 {
            group.members[leader].stop();
            group.members[leader].restart();
        }
        (leader == 0).then_some(())
    });

    let [first, second, third] = [0, 1, 2].map(|index| group.members[index].address());
    group.members[2].stop();
    let output = group.run(&["verify", "1"]).assert_exit(5);
    assert!(
        output.text().contains(&format!("intact; differs from {first}; not compared with {third}")),
        "{output:?}"
    );
    let output = group.run(&["verify", "0"]).assert_exit(5);
    assert!(output.text().contains(&format!("1 key unrecoverable; differs from {second}")), "{output:?}");
    group.members[1].put("one against one", "still available");

    group.members[2].restart();
    group.wait_stable();
    let output = group.run(&["verify"]).assert_exit(5);
    assert!(output.stderr.contains("worker 0 stopped because its store is corrupt"), "{output:?}");
    assert_eq!(output.text().matches(": intact; matches ").count(), 2, "{output:?}");
    assert_eq!(group.members[0].wait(WAIT_TIMEOUT), 5);
    group.members[1].put("two against one", "still available");
    let mut redis = Redis::connect(group.members[1].port).unwrap();
    assert!(
        matches!(redis.query("ZRANGE ranking 0 -1").unwrap(), Value::Array(members) if members.len() == 200)
    );
    group.members[0].spec.expect_failure().assert_exit(5);
}

/// A replica that is copied from a damaged one has the same damage.
#[test]
#[ignore = "make test-all"]
fn intact_replica_is_not_outvoted_by_damaged_ones() {
    let mut group = Fleet::start(3, &[]);
    add_ranking(&group.members[0]);
    group.wait_stable();
    for index in [0, 1] {
        lose_row(&mut group.members[index]);
        group.wait_stable();
    }
    let [first, second] = [0, 1].map(|index| group.members[index].address());
    for arguments in [&["verify", "2"][..], &["verify"]] {
        let output = group.run(arguments).assert_exit(5);
        assert!(output.text().contains(&format!("intact; differs from {first}, {second}")), "{output:?}");
    }
}

#[test]
fn key_that_has_disappeared_is_reported() {
    let mut cluster = Cluster::start();
    ["kept", "lost"].iter().for_each(|key| drop(cluster.server.put(key, "value")));
    lose_row(&mut cluster.server);
    assert!(cluster.run(&["verify"]).assert_exit(5).text().contains("1 key missing"));
}

/// A fault that every replica shares must not stop any of them.
#[test]
#[ignore = "make test-all"]
fn collection_that_does_not_match_its_header_is_reported() {
    let mut cluster = Cluster::start();
    add_ranking(&cluster.server);
    delete_row(&mut cluster.server, |row| keys::kind_of(row).is_some_and(|kind| kind.name == "page"));
    let output = cluster.run(&["verify"]).assert_exit(5).stderr;
    assert!(output.contains("could not be repaired: ranking;"), "{output}");
    cluster.server.stop();
    cluster.run(&["verify", "--data", &cluster.server.worker_dir().display().to_string()]).assert_exit(5);
    cluster.server.restart();
    cluster.run(&["delete", "ranking"]).assert_exit(0);
    cluster.run(&["verify"]).assert_exit(0);
}

#[test]
fn rows_without_a_collection_are_reported() {
    let mut cluster = Cluster::start();
    change_row(&mut cluster.server, |_| (keys::page(1, 2, 3).to_vec(), Some(vec![0; 3])));
    assert!(cluster.run(&["verify"]).assert_exit(5).text().contains("without a key"));
}

#[test]
#[ignore = "make test-all"]
fn values_that_are_being_migrated_are_not_reported() {
    let env = TestEnv::new();
    let source = env.server(&[]);
    source.stop_rebalancing();
    source.set_move_rate(1_000_000);
    let value = Rng::new(1).bytes(2 * CHUNK_SIZE);
    (0..12).for_each(|number| drop(source.put(format!("large{number}"), &value)));
    let mut target = env.join_new_group(&source, &[]);
    wait_until("the migration starts", || {
        env.run_at(&source, &["rebalance", "--no-wait"]);
        (worker_status(&target)["bytes"].as_u64() > Some(0)).then_some(())
    });
    env.run_at(&source, &["verify"]).assert_exit(0);
    target.stop();
    env.run(&["verify", "--data", &target.data.display().to_string()]).assert_exit(0);
}
