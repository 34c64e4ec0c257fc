//! A token for database 1 can neither use another database nor learn anything about it.

use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::tenants::{ADMIN, DATABASE_WRITER, TenantCluster, WRITER};
use catstore_harness::{Session, wait_until};

const FILL_OTHERS: [&str; 4] = ["SELECT 0", "SET hidden hidden", "SELECT 2", "SET hidden hidden"];

#[test]
fn other_databases_are_out_of_reach() {
    let cluster = TenantCluster::start(1);
    let mut owner = WRITER.connect(cluster.gateway());
    owner.pipeline(&FILL_OTHERS);
    for node in cluster.nodes() {
        let mut redis = DATABASE_WRITER.connect(node);
        let mut attempt = |commands: &[&str]| {
            for (command, reply) in commands.iter().zip(redis.pipeline(commands)) {
                let allowed = ["SELECT 0", "SET own 1", "FLUSHALL", "FLUSHDB ASYNC"].contains(command);
                assert!(reply.text().contains(if allowed { "OK" } else { "NOPERM" }), "{command}: {reply:?}");
            }
        };
        // After a failed `SELECT`, nothing reaches the previous database.
        attempt(&["SELECT 1", "GET own", "FLUSHDB", "SELECT 2", "SELECT 0"]);
        attempt(&["SET own 1", "MOVE own 2", "COPY own own DB 1"]);
        attempt(&["EVAL redis.call('select',2);return(redis.call('get','hidden')) 0"]);
        attempt(&[
            "EVAL redis.call('select',1);return(redis.call('keys','*')) 0",
            "FLUSHALL",
            "FLUSHDB ASYNC",
        ]);

        let request = |method, path: &str, body: Option<&str>| {
            DATABASE_WRITER.request(&mut Session::new(node.port), method, path, &[], body.map(str::as_bytes))
        };
        for path in ["/kv/hidden?db=2", "/kv/hidden?db=1", "/kv?prefix=h&db=2"] {
            request("GET", path, None).assert_status(403);
            request("DELETE", path, None).assert_status(403);
        }
        for path in ["/watch?db=2", "/clear/0", "/metrics", "/master", "/worker"] {
            request("GET", path, None).assert_status(403);
        }
        // The Rust client uses the numbers of the cluster, and stored keys.
        for path in
            ["/kv/hidden", "/kv/hidden?db=2", "/kv/%FF%DB%02hidden", "/kv?prefix=h", "/watch?prefix=%FF%DB"]
        {
            let headers = [("Catstore-Numbers", "cluster")];
            DATABASE_WRITER
                .request(&mut Session::new(node.port), "GET", path, &headers, None)
                .assert_status(403);
        }
        request("POST", "/batch?db=2", Some(r#"{"ops":[{"op":"delete","key":"hidden"}]}"#))
            .assert_status(403);
        request("POST", "/command?db=2", Some(r#"{"args":["FLUSHDB"]}"#)).assert_status(403);

        request("PUT", "/kv/own?db=0", Some("mine")).assert_status(201);
        assert_eq!(request("GET", "/kv", None).json()["keys"][0]["key"], "own");
        assert_eq!(request("POST", "/command", Some(r#"{"args":["GET","own"]}"#)).json()["reply"], "mine");
        assert_eq!(
            request("GET", "/session", None).json()["databases"],
            serde_json::json!([{"db": 0, "name": null, "keys": 1}])
        );
    }
    let left = owner.pipeline(&["KEYS *", "SELECT 0", "KEYS *"]);
    assert_eq!(Value::Array(left).text(), "hidden OK hidden");
}

#[test]
fn a_forbidden_select_aborts_its_transaction() {
    let cluster = TenantCluster::start(1);
    let mut redis = DATABASE_WRITER.connect(cluster.gateway());
    redis.pipeline(&["SET own 1", "MULTI", "SELECT 2", "FLUSHDB", "EXEC"]);
    assert_eq!(redis.query("GET own").unwrap().text(), "1");
    assert_eq!(
        DATABASE_WRITER.connect(cluster.gateway()).transaction(&["SELECT 0", "GET own"]).text(),
        "OK 1"
    );
}

/// Returns what the connection receives, up to the first message about the key `own`.
fn read_until_own(redis: &mut Redis) -> String {
    let mut text = String::new();
    while !text.contains("own") {
        text += &redis.read().unwrap().text();
    }
    text
}

#[test]
fn tools_show_only_what_the_token_may_read_and_no_password() {
    let cluster = TenantCluster::start(1);
    let node = &cluster.servers[0];
    let settings = ["CONFIG SET slowlog-log-slower-than 0", "CONFIG SET notify-keyspace-events KEA"];
    assert_eq!(ADMIN.connect(node).pipeline(&settings), [Value::ok(), Value::ok()]);
    DATABASE_WRITER.connect(node).query(settings[1]).unwrap();
    for (viewer, sees_all) in [(DATABASE_WRITER, false), (ADMIN, true)] {
        let mut streams = ["MONITOR", "PSUBSCRIBE *"].map(|command| {
            let mut redis = viewer.connect(node);
            redis.query(command).unwrap();
            redis
        });
        let mut own = DATABASE_WRITER.connect(node);
        let mut other = WRITER.connect(node);
        other.call(&["HELLO", "2", "AUTH", "default", WRITER.secret, "SETNAME", "hidden"]);
        wait_until("both keys are sampled", || {
            for command in FILL_OTHERS {
                other.query(command).unwrap();
                other.query("CLIENT SETNAME other").unwrap();
            }
            own.query("SET own 1").unwrap();
            let top = ADMIN.get(node, "/top").json()["keys"].to_string();
            (top.contains("hidden") && top.contains("own")).then_some(())
        });
        let mut redis = viewer.connect(node);
        let mut seen: Vec<String> = streams.iter_mut().map(read_until_own).collect();
        seen.push(redis.query("SLOWLOG GET -1").unwrap().text());
        seen.extend(["/top", "/slowlog?limit=1000"].map(|path| viewer.get(cluster.gateway(), path).text()));
        for text in seen {
            assert!(text.contains("own") && text.contains("hidden") == sees_all, "{text}");
            assert!(!text.contains("0123456789abcdef"), "{text}");
        }
        assert_eq!(redis.query("INFO ALL").unwrap().text().contains("db2:"), sees_all);
        assert_eq!(redis.query("CLIENT LIST").unwrap().text().contains("name=other"), sees_all);
        assert_eq!(viewer.get(node, "/clients").text().contains("other"), sees_all);
        redis.query("CLIENT KILL TYPE normal").unwrap();
        assert_eq!(other.query("PING").is_err(), sees_all);
    }
}
