//! Deleting keys by prefix through the HTTP API, the CLI and the client library.

use catstore_client::Client;
use catstore_client::api::slots::slot;
use catstore_client::error::ErrorCode;
use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::tenants::{ADMIN, DATABASE_WRITER, TenantCluster};
use catstore_harness::{Cluster, Node, Reply, Session, TestEnv, fill, listed_keys, slot_counts, wait_until};
use serde_json::json;

fn delete(node: &Node, query: &str) -> Reply {
    node.request("DELETE", &format!("/kv?{query}"), &[], None)
}

#[test]
#[ignore = "make test-all"]
fn only_matching_keys_are_deleted_across_all_groups_and_types() {
    let env = TestEnv::new();
    let first = env.server(&[]);
    let second = env.join_new_group(&first, &[]);
    wait_until("both groups own slots", || {
        (slot_counts(first.port) == (vec![(0, 8192), (1, 8192)], 0)).then_some(())
    });
    let mut redis = Redis::connect(first.port).unwrap();
    // Write more keys than fit in one page (10,000 keys).
    for batch in 0..22 {
        let commands: Vec<_> = (0..500).map(|index| format!("SET a/{batch:02}/{index:03} x")).collect();
        let (first_half, second_half): (Vec<_>, Vec<_>) =
            commands.into_iter().partition(|set| slot(&set.as_bytes()[4..12]) < 8192);
        assert_eq!(redis.pipeline(&[first_half, second_half].concat()), vec![Value::ok(); 500]);
    }
    redis.pipeline(&["HSET a/hash f v", "SET a x", "SET a0 x", "SELECT 1", "SET a/other-database x"]);
    first.put(b"a/\xff", vec![7; 3 << 20]).assert_status(201);

    for query in ["", "prefix=", "prefix=a&limit=0"] {
        delete(&first, query).assert_problem(400, "bad_request");
    }
    for header in [("If-Match", "*"), ("Catstore-Request-Id", "1")] {
        first.request("DELETE", "/kv?prefix=a", &[header], None).assert_problem(400, "bad_request");
    }
    let foreign = [("Origin", "http://evil.example")];
    first.request("DELETE", "/kv?prefix=a", &foreign, None).assert_problem(403, "forbidden");

    let page = delete(&first, "prefix=a/&after=a/00/000&limit=2").assert_status(200).json();
    assert_eq!(page, json!({"deleted": 2, "after": "a/00/002"}));
    assert_eq!(delete(&second, "prefix=a/").assert_status(200).json(), json!({"deleted": 11_000}));
    assert_eq!(delete(&first, "prefix=a/").assert_status(200).json(), json!({"deleted": 0}));
    assert_eq!(listed_keys(&first.get("/kv").json()), ["a", "a0"]);
    assert_eq!(redis.query("EXISTS a/other-database").unwrap(), Value::Integer(1));
}

#[test]
fn database_token_deletes_only_its_own_keys() {
    let cluster = TenantCluster::start(1);
    let gateway = cluster.gateway();
    for key in ["t", "t/1?db=1", "t0?db=2"] {
        ADMIN.put(gateway, &format!("/kv/{key}"), b"x").assert_status(201);
    }
    let delete = |path| DATABASE_WRITER.request(&mut Session::new(gateway.port), "DELETE", path, &[], None);
    delete("/kv?prefix=").assert_problem(400, "bad_request");
    delete("/kv?prefix=t&db=2").assert_problem(403, "forbidden");
    assert_eq!(delete("/kv?prefix=t").assert_status(200).json(), json!({"deleted": 1}));
    assert_eq!(listed_keys(&ADMIN.get(gateway, "/kv").json()), ["t"]);
}

#[test]
fn cli_requires_confirmation_and_library_counts_all_pages() {
    let cluster = Cluster::start();
    for key in ["a/1", "a/2\n", "b"] {
        cluster.server.put(key, "x").assert_status(201);
    }
    cluster.run(&["put", "a/other", "x", "--db", "1"]).assert_exit(0);
    let in_database = cluster.run(&["delete", "--prefix", "a/", "--db", "1", "--dry-run"]).assert_exit(0);
    assert_eq!(in_database.text(), "a/other\n");
    assert_eq!(
        cluster.run(&["delete", "--prefix", "a/", "--dry-run"]).assert_exit(0).text(),
        "a/1\na/2\\n\n"
    );
    for args in
        [&["--prefix", "a/"][..], &["--prefix", "", "--yes"], &["b", "--dry-run"], &["b", "--prefix", "a"]]
    {
        cluster.run(&[&["delete"], args].concat()).assert_exit(2);
    }
    assert_eq!(cluster.run(&["delete", "--prefix", "a/", "--yes"]).assert_exit(0).text(), "deleted 2 keys\n");

    fill(&cluster.server, 25, 1);
    let client = Client::connect(&cluster.server.address()).unwrap();
    assert_eq!(client.delete_prefix("").unwrap_err().code(), ErrorCode::BadRequest);
    assert_eq!(client.delete_prefix("{tag").unwrap(), 2500);
    assert_eq!(listed_keys(&cluster.server.get("/kv").json()), ["b"]);
}

#[test]
fn advice_for_an_empty_prefix_empties_only_that_database_of_that_cluster() {
    let [cluster, other] = [(); 2].map(|()| Cluster::start());
    let mut clients = [&cluster, &other].map(|cluster| Redis::connect(cluster.server.port).unwrap());
    for database in ["0", "3"] {
        clients
            .iter_mut()
            .for_each(|redis| drop(redis.pipeline(&["SELECT 0", "SET a 1", "SELECT 3", "SET a 1"])));
        let refused =
            other.run(&["delete", "--prefix", "", "--db", database, "--master", &cluster.server.address()]);
        let advice = refused.stderr.split('`').nth(1).expect(&refused.stderr);
        let mut shell = cluster.env.command("sh");
        shell
            .args(["-c", &format!("{} --yes", advice.replace("catstore ", "\"$0\" "))])
            .arg(catstore_harness::binary());
        shell.env("CATSTORE_MASTER", other.server.address());
        catstore_harness::run_command(shell, b"").assert_exit(0);
        let sizes = clients
            .each_mut()
            .map(|redis| Value::Array(redis.pipeline(&["SELECT 0", "DBSIZE", "SELECT 3", "DBSIZE"])).text());
        assert_eq!(sizes, [if database == "0" { "OK 0 OK 1" } else { "OK 1 OK 0" }, "OK 1 OK 1"]);
    }
}
