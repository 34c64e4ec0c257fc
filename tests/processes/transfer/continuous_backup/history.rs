//! `catstore history` counts what clients did, and describes each change of a key.

use super::{Repository, format, now};
use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::{TestEnv, wait_until};
use serde_json::json;

#[test]
#[ignore = "make test-all"]
fn history_shows_writes_through_links_a_migration_and_a_flush() {
    let env = TestEnv::new();
    let patient = ["--command-timeout", "60s"];
    let server = env.server(&patient);
    let other = env.join_new_group(&server, &patient);
    assert!(env.run_at(&server, &["history"]).assert_exit(2).stderr.contains("no continuous backup"));
    env.run_at(&server, &["database", "set", "1", "--group", "0", "--yes"]).assert_exit(0);
    env.run_at(&server, &["database", "set", "2", "--group", "0", "--yes"]).assert_exit(0);
    let repository = Repository::directory(&env);
    let _archiver = repository.follow(&server.address(), &[]);
    repository.catch_up();

    let mut redis = Redis::connect(server.port).unwrap();
    let run = |redis: &mut Redis, commands: &str| {
        for command in commands.split("; ") {
            assert!(!matches!(redis.query(command).unwrap(), Value::Error(_)), "{command}");
        }
    };
    // The large value reaches database 1 through two links.
    run(&mut redis, &format!("SELECT 2; SET draft {}; RENAME draft user:7; MOVE user:7 1", "x".repeat(1000)));
    run(&mut redis, "SELECT 1; APPEND user:7 y; MULTI; DEL user:7; HSET user:7 email a age 1; EXEC");
    run(&mut redis, "MULTI; SET session:1 a; PEXPIRE session:1 1; EXEC; HPEXPIRE user:7 1 FIELDS 1 age");
    wait_until("the session is removed", || {
        (redis.query("DBSIZE").unwrap() == Value::Integer(1)).then_some(())
    });
    let group = other.get("/worker").json()["group"].to_string();
    env.run_at(&server, &["database", "set", "1", "--group", &group, "--yes"]).assert_exit(0);
    run(&mut redis, "HSET user:7 email b; RPUSH any a c; LINSERT any AFTER a b; DEL any");
    run(
        &mut redis,
        "ZADD any 1 m; ZINCRBY any 2 m; DEL any; XADD any 1-1 f v; XGROUP CREATE any g 0; DEL any",
    );
    run(&mut redis, "EVAL for\ti=1,3000\tdo\tredis.call('sadd',KEYS[1],i)end 1 any; SREM any 77; FLUSHALL");
    let end = format(now() + 2);
    repository.catch_up();

    let history = |options: &[&str]| {
        env.run_at(&server, &[&["history", "--db", "1", "--to", &end], options].concat()).assert_exit(0)
    };
    let chart = history(&["--json"]).json();
    assert_eq!(chart["total"], json!({"created": 6, "changed": 8, "deleted": 5}));
    assert_eq!(
        chart["prefixes"][1],
        json!({"database": 1, "prefix": "user:", "created": 1, "changed": 4, "deleted": 0})
    );
    assert!(history(&["--prefix", "user:"]).text().contains("a flush removed 2 keys"));

    let user = history(&["--key", "user:7", "--json"]).json();
    let changes = user["changes"].as_array().unwrap();
    let events: Vec<_> = changes.iter().map(|change| change["event"].as_str().unwrap()).collect();
    assert_eq!(events, ["created", "changed", "replaced", "changed", "fields expired", "changed", "flushed"]);
    assert_eq!(changes[1]["details"], json!([format!("from byte 984: \"{0}\" -> \"{0}y\"", "x".repeat(16))]));
    assert_eq!(changes[5]["details"], json!(["email: \"a\" -> \"b\""]));
    let any = history(&["--key", "any"]).text();
    for line in
        ["+ \"b\" at 1", "m: 1 -> 3", "+ 1-1: f=\"v\"", "+ group g: at 0-0", "- \"77\"", "catstore undo"]
    {
        assert!(any.contains(line), "{line} is not in {any}");
    }
    assert!(env.run_at(&server, &["history", "--to", "1d ago"]).stderr.contains("no chain"));
}
