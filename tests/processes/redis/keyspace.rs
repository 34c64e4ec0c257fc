//! Redis commands on the entire keyspace: counts are exact, flushes are complete, scans terminate, and
//! resource use is bounded.

use catstore_harness::redis_client::{Redis, Value, encode_command};
use catstore_harness::tenants::{ADMIN, BYSTANDER, TENANT_WRITER, TenantCluster};
use catstore_harness::{Cluster, Node, TestEnv, slot_counts, wait_until};

const RELEASE_LOCK: &str =
    "if redis.call('get',KEYS[1])==ARGV[1] then return redis.call('del',KEYS[1]) else return 0 end";

fn connect(node: &Node) -> Redis {
    Redis::connect(node.port).unwrap()
}

fn call(redis: &mut Redis, args: &[&str]) -> Value {
    redis.send(&encode_command(args)).unwrap();
    redis.read().unwrap()
}

fn query_db(node: &Node, database: u8, command: &str) -> Value {
    let mut redis = connect(node);
    redis.query(&format!("SELECT {database}")).unwrap();
    redis.query(command).unwrap()
}

fn ok() -> Value {
    Value::Simple("OK".into())
}

#[track_caller]
fn text(value: Value) -> String {
    let Value::Bulk(bytes) = value else { panic!("expected a string: {value:?}") };
    String::from_utf8(bytes).unwrap()
}

#[track_caller]
fn items(value: Value) -> Vec<Value> {
    let Value::Array(items) = value else { panic!("expected an array: {value:?}") };
    items
}

#[track_caller]
fn assert_error(value: Value, expected: &str) {
    assert!(matches!(&value, Value::Error(text) if text.contains(expected)), "{:.200}", format!("{value:?}"));
}

/// Stores `count` keys that start with `prefix`. `arguments` holds the value, followed by any `SET` options.
fn fill(redis: &mut Redis, prefix: &str, count: usize, arguments: &[&str]) {
    let set = |index| encode_command(&[&["SET", &format!("{prefix}{index}")], arguments].concat());
    redis.send(&(0..count).flat_map(set).collect::<Vec<_>>()).unwrap();
    (0..count).for_each(|_| assert_eq!(redis.read().unwrap(), ok()));
}

/// Runs one `SCAN` and returns the next cursor and the number of keys.
fn scan(redis: &mut Redis, cursor: &str, options: &str) -> (String, usize) {
    let mut reply = items(redis.query(&format!("SCAN {cursor} {options}")).unwrap());
    (text(reply.remove(0)), items(reply.remove(0)).len())
}

/// Checks `DBSIZE` and `INFO` on every node. Each entry of `expected` holds a database number, its number of keys,
/// and its number of keys with a TTL.
#[track_caller]
fn assert_counts(nodes: &[&Node], expected: &[(u8, i64, i64)]) {
    let line = |(database, keys, expires): &(u8, i64, i64)| {
        format!("db{database}:keys={keys},expires={expires},avg_ttl=0,subexpiry=0\r\n")
    };
    let lines: String = expected.iter().filter(|(_, keys, _)| *keys > 0).map(line).collect();
    for node in nodes {
        for (database, keys, _) in expected {
            assert_eq!(query_db(node, *database, "DBSIZE"), Value::Integer(*keys), "database {database}");
        }
        let section = || Some(text(query_db(node, 0, "INFO keyspace"))).filter(|info| !info.is_empty());
        assert_eq!(wait_until("INFO has a keyspace section", section), format!("# Keyspace\r\n{lines}"));
    }
}

/// Starts a second group and moves half of the slots to it.
fn add_group(cluster: &Cluster) -> Node {
    let second = cluster.add_group();
    cluster.run(&["rebalance"]).assert_exit(0);
    for node in [cluster.gateway(), &cluster.server, &second] {
        wait_until("the node knows both groups", || (slot_counts(node.port).0.len() == 2).then_some(()));
    }
    second
}

#[test]
#[ignore = "make test-all"]
fn counts_are_exact_after_expiry_snapshot_restart_and_flush() {
    let mut cluster = Cluster::start_with(&["--max-transaction-size", "16MiB"]);
    let mut redis = connect(&cluster.server);
    fill(&mut redis, "plain", 100, &["x"]);
    fill(&mut redis, "plain", 30, &["x", "EX", "1000"]);
    fill(&mut redis, "brief", 10, &["x", "PX", "50"]);
    for command in ["PERSIST plain0", "DEL plain1", "COPY plain2 copy DB 3"] {
        assert_eq!(redis.query(command).unwrap(), Value::Integer(1));
    }
    // This transaction exceeds the size limit halfway and is rolled back.
    assert_eq!(redis.query("MULTI").unwrap(), ok());
    redis.query("SETRANGE sparse 1000000 x").unwrap();
    (0..50).for_each(|index| drop(redis.query(&format!("BITOP NOT aborted{index} sparse")).unwrap()));
    let reply = format!("{:?}", redis.query("EXEC").unwrap());
    assert!(reply.contains("Error"), "{reply}");
    wait_until("the short-lived keys expire", || {
        (redis.query("DBSIZE").unwrap() == Value::Integer(99)).then_some(())
    });
    let clone = cluster.add_replica();
    let expected = [(0, 99, 28), (3, 1, 1)];
    assert_counts(&[cluster.gateway(), &cluster.server, &clone], &expected);
    cluster.server.kill_and_restart();
    assert_counts(&[&cluster.server], &expected);
    wait_until("worker 0 is drained", || (cluster.run(&["drain", "0"]).code == 0).then_some(()));
    assert_counts(&[&clone], &expected);
    assert_eq!(query_db(&clone, 0, "FLUSHALL"), ok());
    assert_eq!(query_db(&clone, 3, "SET new x"), ok());
    assert_counts(&[&clone], &[(0, 0, 0), (3, 1, 0)]);
    let info = text(query_db(&clone, 0, "INFO Stats clients"));
    assert!(info.contains("# Stats") && !info.contains("# Server"), "{info}");
    assert!(info.contains("expired_keys:"), "{info}");
}

#[test]
#[ignore = "make test-all"]
fn counts_and_flushes_are_exact_around_migrations() {
    let env = TestEnv::new();
    let source = env.server(&[]);
    source.stop_rebalancing();
    source.set_move_rate(150_000);
    let target = env.join_new_group(&source, &[]);
    let nodes = [&source, &target];
    let mut redis = connect(&source);
    fill(&mut redis, "large", 3000, &[&"x".repeat(1000)]);
    for database in [1, 2] {
        redis.query(&format!("SELECT {database}")).unwrap();
        fill(&mut redis, "small", 500, &["x", "EX", "1000"]);
    }
    let stored = |node: &Node| node.get("/worker").assert_status(200).json()["keys"].as_u64().unwrap();
    let start_migration = || {
        env.run_at(&source, &["rebalance", "--no-wait"]).assert_exit(0);
        wait_until("the target has imported keys", || (stored(&target) > 0).then_some(()));
    };
    let all = [(0, 3000, 0), (1, 500, 500), (2, 500, 500)];
    start_migration();
    assert_counts(&nodes, &all);
    env.run_at(&source, &["settings", "--rebalance", "off"]).assert_exit(0);
    wait_until("the migration is aborted", || {
        assert_counts(&nodes, &all);
        (slot_counts(source.port).1 == 0 && stored(&target) == 0).then_some(())
    });

    start_migration();
    assert_eq!(query_db(&target, 0, "FLUSHDB"), ok());
    wait_until("the migration is finished", || {
        assert_counts(&nodes, &[(0, 0, 0), all[1], all[2]]);
        (slot_counts(source.port) == (vec![(0, 8192), (1, 8192)], 0)).then_some(())
    });
    assert_eq!(query_db(&source, 1, "FLUSHDB"), ok());
    assert_counts(&nodes, &[(0, 0, 0), (1, 0, 0), all[2]]);
    assert_eq!(stored(&source) + stored(&target), 500);
}

#[test]
#[ignore = "make test-all"]
fn every_node_sees_each_key_once_and_a_failed_flush_is_reported_as_partial() {
    let cluster = Cluster::start();
    let mut second = add_group(&cluster);
    fill(&mut connect(&second), "key", 200, &["x"]);
    for node in [cluster.gateway(), &cluster.server, &second] {
        assert_eq!(query_db(node, 0, "DBSIZE"), Value::Integer(200));
        assert_eq!(items(query_db(node, 0, "KEYS *")).len(), 200);
    }

    second.kill();
    assert_error(query_db(&cluster.server, 0, "FLUSHALL"), "partially applied");
    assert!(!text(query_db(&cluster.server, 0, "INFO")).contains("# Keyspace"));
}

#[test]
#[ignore = "make test-all"]
fn abandoned_scans_do_not_evict_another_clients_cursor() {
    let cluster = Cluster::start();
    let mut job = connect(&cluster.server);
    let mut flood = connect(&cluster.server);
    fill(&mut job, "job", 30, &["x"]);
    // Cursors that point to long keys fill the cursor table quickly.
    fill(&mut job, &"z".repeat(4000), 2, &["x"]);
    let (mut cursor, mut found) = scan(&mut job, "0", "MATCH job*");
    let (oldest, _) = scan(&mut flood, "0", "MATCH z* COUNT 1");
    flood.send(&encode_command(&["SCAN", "0", "MATCH", "z*", "COUNT", "1"]).repeat(2500)).unwrap();
    (0..2500).for_each(|_| drop(items(flood.read().unwrap())));
    assert_error(flood.query(&format!("SCAN {oldest}")).unwrap(), "invalid cursor");
    for node in [cluster.gateway(), &cluster.server] {
        assert!(cursor.parse::<u64>().unwrap() < 1 << 53);
        let (next, count) = scan(&mut connect(node), &cursor, "MATCH job*");
        cursor = next;
        found += count;
    }
    assert_eq!((&cursor[..], found), ("0", 30));
}

#[test]
#[ignore = "make test-all"]
fn token_cannot_use_or_evict_cursors_and_scripts_of_another_token() {
    let env = TestEnv::new();
    let tokens = "admin root------------\nwrite app-------------\nread guest-----------\n";
    std::fs::write(env.path("cwd/tokens"), tokens).unwrap();
    let server = env.server(&["--token-file", "tokens"]);
    let gateway = env.join(&server, &["--token-file", "tokens"]);
    let login = |node, token| {
        let mut redis = connect(node);
        assert_eq!(call(&mut redis, &["AUTH", &format!("{token:-<16}")]), ok());
        redis
    };
    let mut app = login(&server, "app");
    let mut guest = login(&server, "guest");
    fill(&mut app, "app/", 15, &["x"]);
    let (cursor, _) = scan(&mut app, "0", "COUNT 10");
    for node in [&server, &gateway] {
        assert_error(call(&mut login(node, "guest"), &["SCAN", &cursor]), "invalid cursor");
    }
    assert_eq!(scan(&mut login(&gateway, "app"), &cursor, "COUNT 10"), ("0".into(), 5));

    let load = |redis: &mut Redis, comment: usize| {
        text(call(redis, &["SCRIPT", "LOAD", &format!("{RELEASE_LOCK} -- {comment}")]))
    };
    let before = load(&mut app, 0);
    (0..1100).for_each(|comment| drop(load(&mut guest, comment)));
    let after = load(&mut app, 2000);
    assert_eq!(guest.query("SCRIPT FLUSH").unwrap(), ok());
    for digest in [before, after] {
        assert_eq!(call(&mut app, &["EVALSHA", &digest, "1", "app/lock", "owner"]), Value::Integer(0));
    }
}

#[test]
fn client_list_shows_only_the_open_connections_of_the_same_token() {
    let cluster = TenantCluster::start(1);
    let clients = [(ADMIN, "admin"), (TENANT_WRITER, "worker"), (TENANT_WRITER, "web"), (BYSTANDER, "other")];
    let [mut admin, worker, mut web, mut other] = clients.map(|(token, name)| {
        let mut client = connect(cluster.gateway());
        assert_eq!(call(&mut client, &["AUTH", token.secret]), ok());
        assert_eq!(call(&mut client, &["CLIENT", "SETNAME", name]), ok());
        client
    });
    let names = |client: &mut Redis| {
        let list = text(call(client, &["CLIENT", "LIST"]));
        let mut names: Vec<_> = list.split(' ').filter_map(|field| field.strip_prefix("name=")).collect();
        names.sort_unstable();
        names.join(" ")
    };
    assert_eq!(
        [&mut admin, &mut web, &mut other].map(names),
        ["admin other web worker", "web worker", "other"]
    );
    drop(worker);
    wait_until("the closed connection is not listed", || (names(&mut web) == "web").then_some(()));
}

#[test]
#[ignore = "make test-all"]
fn expensive_arguments_are_rejected() {
    let cluster = Cluster::start();
    let mut redis = connect(&cluster.server);
    fill(&mut redis, &"a".repeat(4000), 20, &["x"]);
    let long = "*".repeat(100_000);
    let backtracking = format!("*{}b", "a".repeat(2000));
    for (command, error) in [
        (vec!["KEYS", &long], "exceeds 32768 bytes"),
        (vec!["KEYS", &backtracking], "too expensive"),
        (vec!["SCAN", "0", "COUNT", "100", "MATCH", &backtracking], "too expensive"),
        (vec!["PUBSUB", "CHANNELS", &long], "exceeds 2048 bytes"),
        (vec!["CONFIG", "GET", &long], "exceeds 256 bytes"),
        (vec!["CLIENT", "SETNAME", &long], "longer than 1024 bytes"),
        (vec!["HELLO", "2", "SETNAME", &long], "longer than 1024 bytes"),
        (vec!["SCRIPT", "LOAD", &long.repeat(3)], "exceeds 262144 bytes"),
        ([&["COMMAND", "INFO"], &["get"; 2000][..]].concat(), "at most 1024 arguments"),
    ] {
        assert_error(call(&mut redis, &command), error);
    }
    assert_eq!(items(call(&mut redis, &["KEYS", &"*?".repeat(1000)])).len(), 20);
}

#[test]
#[ignore = "make test-all"]
fn a_ttl_does_not_grow_between_reads() {
    let cluster = Cluster::start();
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    redis.query("SET lock held EX 1000").unwrap();
    let mut read = |_| {
        // This wakes the replica, which reads the clocks, but logs nothing.
        redis.query("SETNX lock other").unwrap();
        redis.query("PTTL lock").unwrap().text().parse::<u64>().unwrap()
    };
    let ttls: Vec<u64> = (0..3000).map(&mut read).collect();
    // A node may correct its first reading of the clocks.
    assert!(ttls.windows(2).filter(|pair| pair[0] < pair[1]).count() <= 1);
}

#[test]
fn listings_hide_a_key_as_soon_as_it_has_expired() {
    let cluster = Cluster::start();
    let mut client = connect(&cluster.server);
    for command in ["SCAN 0", "KEYS *", "RANDOMKEY"] {
        client.query("SET lease 1 PX 1").unwrap();
        catstore_harness::sleep_ms(5);
        assert!(!client.query(command).unwrap().text().contains("lease"), "{command}");
    }
}

#[test]
fn a_set_is_scanned_in_one_page_if_redis_would_store_it_as_a_listpack() {
    let cluster = Cluster::start();
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    for (count, length, expected) in [(9, 2, 9), (128, 64, 128), (129, 64, 5), (128, 65, 5)] {
        let members: Vec<String> = (0..count).map(|number| format!("{number:x<length$}")).collect();
        redis.pipeline(&["DEL s", &format!("SADD s {}", members.join(" "))]);
        let page = redis.query("SSCAN s 0 COUNT 5").unwrap().text();
        assert_eq!(page.split(' ').count() - 1, expected, "{count} members of {length} bytes");
    }
}
