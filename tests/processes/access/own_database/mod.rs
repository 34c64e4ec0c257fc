//! To the tokens of `catstore database`, their database looks like a Redis server of its own. These clusters
//! have no token file, so a token that was overlooked would make its client an admin.

mod random;
mod sub_databases;

use catstore_harness::fleet::{Fleet, Links};
use catstore_harness::net::LinkState;
use catstore_harness::redis_client::{Redis, Value, encode_command};
use catstore_harness::watcher::EventStream;
use catstore_harness::{Cluster, CmdOutput, Node, Reply, SplitCluster, wait_until};
use std::io::{self, Read as _};

struct Token(String);

impl Token {
    #[track_caller]
    fn of(output: CmdOutput) -> Token {
        Token(output.assert_exit(0).json()["token"].as_str().unwrap().to_owned())
    }

    /// Runs a subcommand of `catstore database` that issues a token.
    #[track_caller]
    fn issue(cluster: &Cluster, line: &str) -> Token {
        let args: Vec<&str> = ["database"].into_iter().chain(line.split(' ')).chain(["--json"]).collect();
        Token::of(cluster.run(&args))
    }

    fn connect(&self, node: &Node) -> Redis {
        let mut redis = Redis::connect(node.port).unwrap();
        assert_eq!(redis.call(&["AUTH", &self.0]), Value::ok());
        redis
    }

    /// Returns a connection that has read the first reply to `command`.
    fn listen(&self, node: &Node, command: &str) -> Redis {
        let mut redis = self.connect(node);
        let reply = redis.query(command).unwrap();
        assert!(!matches!(reply, Value::Error(_)), "{command}: {reply:?}");
        redis
    }

    fn request(&self, node: &Node, method: &str, path: &str, body: Option<&[u8]>) -> Reply {
        node.request(method, path, &[("Authorization", &format!("Bearer {}", self.0))], body)
    }

    fn get(&self, node: &Node, path: &str) -> Reply {
        self.request(node, "GET", path, None)
    }

    fn watch(&self, node: &Node, query: &str) -> Result<EventStream, Reply> {
        EventStream::try_open(node.port, query, &[("Authorization", &format!("Bearer {}", self.0))]).unwrap()
    }
}

/// Sends `commands`, and returns the text of their replies.
fn ask(redis: &mut Redis, commands: &[&str]) -> String {
    Value::Array(redis.pipeline(commands)).text()
}

#[track_caller]
fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part} is missing: {text}");
    }
}

#[test]
fn a_token_starts_in_its_database_and_is_known_by_its_name() {
    let cluster = Cluster::start();
    let node = &cluster.server;
    let token = Token::issue(&cluster, "create pages --max-size 1MiB --evict");
    let mut admin = Redis::connect(node.port).unwrap();
    admin.pipeline(&["SET kept 1", "CONFIG SET slowlog-log-slower-than 0"]);

    let mut redis = Redis::connect(node.port).unwrap();
    redis.call(&["HELLO", "2", "AUTH", "anyone", &token.0]);
    assert_eq!(ask(&mut redis, &["SET a 1", "SELECT 0", "GET a", "ACL WHOAMI"]), "OK OK 1 pages/default");
    assert_eq!(token.get(node, "/kv/a").text(), "1");
    std::fs::write(cluster.env.path("cwd/token"), &token.0).unwrap();
    cluster.run(&["put", "b", "2", "--token-file", "token"]).assert_exit(0);
    assert_eq!(ask(&mut redis, &["KEYS *"]), "a b");

    assert_eq!(ask(&mut redis, &["CONFIG GET maxmemory*"]), "maxmemory 1048576 maxmemory-policy allkeys-lru");
    for command in ["INFO", "EVAL return(redis.call('info')) 0"] {
        let expected = ["maxmemory:1048576", "maxmemory_policy:allkeys-lru", "db0:keys=2,"];
        assert_contains(&ask(&mut redis, &[command]), &expected);
    }
    admin.query("GET kept").unwrap();
    redis.query("GET absent").unwrap();
    let info = ask(&mut redis, &["FLUSHALL", "INFO"]);
    assert_contains(
        &info,
        &["used_memory:0\r", "evicted_keys:0\r", "keyspace_hits:2\r", "keyspace_misses:1\r"],
    );
    wait_until("the list has the hit ratio", || {
        cluster.run(&["database", "list"]).text().contains("66%").then_some(())
    });
    assert_eq!(ask(&mut admin, &["GET kept", "CONFIG GET maxmemory"]), "1 maxmemory 0");

    assert_contains(&ask(&mut admin, &["CLIENT LIST"]), &["user=pages/default", "user=default"]);
    for path in ["/clients", "/slowlog", "/events", "/top"] {
        wait_until(path, || {
            redis.query("GET a").unwrap();
            node.get(path).text().contains("pages/default").then_some(())
        });
    }
    assert!(!node.log().contains(&token.0));
}

#[test]
#[ignore = "make test-all"]
fn channels_belong_to_the_database() {
    let cluster = Cluster::start();
    let gateway = cluster.gateway();
    let [shop, reader, other] = ["create shop", "token shop --name reader --read-only", "create other"]
        .map(|line| Token::issue(&cluster, line));
    let mut admin = Redis::connect(gateway.port).unwrap();
    admin.query("CONFIG SET notify-keyspace-events KEA").unwrap();
    shop.listen(gateway, "CONFIG SET notify-keyspace-events KA");
    let [mut channel, mut pattern, mut shard] = ["SUBSCRIBE c", "PSUBSCRIBE *", "SSUBSCRIBE c"]
        .map(|command| reader.listen(&cluster.server, command));

    let publish = |redis: &mut Redis, text: &str| {
        let counts = ask(
            redis,
            &[
                &format!("PUBLISH c {text}"),
                &format!("SPUBLISH c {text}"),
                "PUBSUB NUMSUB c",
                "PUBSUB NUMPAT",
                "PUBSUB CHANNELS",
            ],
        );
        let in_transaction = redis.transaction(&[format!("PUBLISH c {text}")]).text();
        redis.pipeline(&[format!("EVAL redis.call('publish','c','{text}') 0"), format!("SET {text} 1")]);
        format!("{counts}, {in_transaction}")
    };
    assert_eq!(publish(&mut admin, "foreign"), "0 0 c 0 0 , 0");
    assert_eq!(publish(&mut other.connect(gateway), "foreign"), "0 0 c 0 0 , 0");
    assert_eq!(publish(&mut shop.connect(gateway), "own"), "2 1 c 1 1 c, 2");

    assert_eq!(shard.read().unwrap().text(), "smessage c own");
    for _ in 0..3 {
        assert_eq!(channel.read().unwrap().text(), "message c own");
    }
    let mut matched = [(); 4].map(|()| pattern.read().unwrap().text());
    matched.sort();
    assert_eq!(matched[0], "pmessage * __keyspace@0__:own set");
    assert_eq!(matched[1..], ["pmessage * c own"; 3]);
}

#[test]
fn revoking_closes_every_kind_of_connection() {
    let cluster = Cluster::start();
    let node = &cluster.server;
    let [kept, revoked] =
        ["create shop", "token shop --name worker"].map(|line| Token::issue(&cluster, line));
    let mut connections =
        ["PING", "PING", "SUBSCRIBE c", "MONITOR"].map(|command| revoked.listen(node, command));
    connections[0].send(&encode_command(&["BLPOP", "jobs", "0"])).unwrap();
    let mut watch = revoked.watch(node, "").unwrap();
    for token in cluster.run(&["database", "token", "shop", "--json"]).json()["tokens"].as_array().unwrap() {
        assert_eq!(token["last_used_ms"].is_u64(), token["name"] == "worker", "{token}");
    }

    let mut survivor = kept.connect(node);
    cluster.run(&["database", "revoke", "shop", "worker"]).assert_exit(0);
    for mut redis in connections {
        if let Err(error) = redis.0.read_to_end(&mut Vec::new()) {
            assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
        }
    }
    wait_until("the watch ends", || watch.read().err());
    assert_eq!(ask(&mut survivor, &["LPUSH jobs 1", "LLEN jobs"]), "1 1");

    revoked.get(node, "/kv").assert_status(401);
    let replies =
        Redis::connect(node.port).unwrap().pipeline(&[&format!("AUTH default {}", revoked.0), "FLUSHALL"]);
    replies[0].assert_error("WRONGPASS");
    replies[1].assert_error("NOAUTH");
}

#[test]
#[ignore = "make test-all"]
fn node_that_reaches_no_master_keeps_an_old_token_from_the_next_owner() {
    let mut fleet = Fleet::split(1, 1, Links::Proxied);
    fleet.run(&["settings", "--rebalance", "off"]).assert_exit(0);
    fleet.add_group();
    let master = &fleet.masters[0];
    let stale = &fleet.members[1];
    let old = Token::of(fleet.run(&["database", "create", "old", "--group", "0", "--json"]));
    assert!(old.0.starts_with("catdb_"));
    let mut redis = old.listen(stale, "SET secret old");
    let mut watch = old.watch(stale, "values=true").unwrap();

    let net = fleet.net.as_ref().unwrap();
    net.set(master.port, stale.port, LinkState::Stalled);
    net.set(stale.port, master.port, LinkState::Stalled);
    fleet.run(&["database", "drop", "old", "--yes"]);
    let next = Token::of(fleet.run(&["database", "token", "16", "--name", "next", "--json"]));
    next.listen(&fleet.members[0], "SET secret private");

    for command in ["GET secret", "DEL secret"] {
        assert!(matches!(redis.query(command), Err(_) | Ok(Value::Error(_))), "{command}");
    }
    assert!(matches!(old.get(stale, "/kv/secret").status, 401 | 403));
    wait_until("the watch ends", || {
        let event = watch.read();
        assert!(!format!("{event:?}").contains("private"), "{event:?}");
        event.err()
    });
}

#[test]
fn the_next_owner_of_a_number_inherits_nothing() {
    let cluster = Cluster::start();
    let node = &cluster.server;
    let put_once = |token: &Token, value: &[u8]| {
        let headers = [("Authorization", &*format!("Bearer {}", token.0)), ("Catstore-Request-Id", "same")];
        node.request("PUT", "/kv/a", &headers, Some(value)).assert_status(201);
    };
    let old = Token::issue(&cluster, "token 7 --name app");
    let event_id = old.watch(node, "").unwrap().read().unwrap().id.unwrap();
    Redis::connect(node.port).unwrap().pipeline(&[
        "CONFIG SET slowlog-log-slower-than 0",
        "SELECT 7",
        "SET secret1 x",
    ]);
    put_once(&old, b"old");
    let mut redis = old.listen(node, "SET secret2 x");
    let digest = ask(&mut redis, &["SCRIPT LOAD return'secret'"]);
    let page = ask(&mut redis, &["SCAN 0 COUNT 1"]);
    cluster.run(&["database", "drop", "7", "--yes"]).assert_exit(0);

    let new = Token::issue(&cluster, "token 7 --name app");
    put_once(&new, b"new");
    let mut redis = new.connect(node);
    redis.call(&["EVALSHA", &digest, "0"]).assert_error("NOSCRIPT");
    redis.call(&["SCAN", page.split(' ').next().unwrap()]).assert_error("invalid cursor");
    new.get(node, &format!("/watch?since={event_id}")).assert_status(400);
    for path in ["/kv", "/slowlog", "/top", "/events"] {
        let text = new.get(node, path).assert_status(200).text();
        assert!(!text.contains("secret"), "{path}: {text}");
    }
}

#[test]
fn tokens_and_limits_need_no_master_even_after_a_restart() {
    let mut cluster = SplitCluster::start();
    let token = Token::of(cluster.run(&["database", "create", "shop", "--max-size", "1MiB", "--json"]));
    let revoked = Token::of(cluster.run(&["database", "token", "shop", "--name", "old", "--json"]));
    assert_eq!(ask(&mut token.connect(&cluster.master), &["SET a 1"]), "OK");
    cluster.run(&["database", "revoke", "shop", "old"]).assert_exit(0);
    cluster.master.kill();
    cluster.worker.kill_and_restart();

    let mut redis = token.connect(&cluster.worker);
    wait_until("the worker serves", || (ask(&mut redis, &["GET a"]) == "1").then_some(()));
    revoked.get(&cluster.worker, "/kv/a").assert_status(401);
    let value = "x".repeat(400_000);
    let replies = ["b", "c", "d", "e"].map(|key| redis.call(&["SET", key, &value]));
    assert_eq!(replies[0], Value::ok());
    replies[3].assert_error("OOM");
}
