//! A node without a token file, whose databases have tokens.

use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::{Cluster, Node, wait_until};

/// Creates a database with one key, and returns a client with its token.
fn application(cluster: &Cluster, name: &str) -> Redis {
    let url = cluster.run(&["database", "create", name]).assert_exit(0).text();
    let token = url.split([':', '@']).find(|part| part.starts_with("catdb_")).unwrap();
    let mut redis = connect(&cluster.server);
    assert_eq!(redis.call(&["AUTH", token]), Value::ok());
    assert_eq!(redis.call(&["SET", "order", "paid"]), Value::ok());
    redis
}

fn connect(node: &Node) -> Redis {
    Redis::connect(node.port).unwrap()
}

#[test]
fn unknown_credentials_are_refused_once_a_database_has_a_token() {
    let cluster = Cluster::start();
    let server = &cluster.server;
    let mut early = connect(server);
    assert_eq!(early.call(&["AUTH", "default", "old-password"]), Value::ok());
    application(&cluster, "shop");

    for login in ["AUTH default old-password", "AUTH old-password", "HELLO 3 AUTH default old-password"] {
        let replies = connect(server).pipeline(&[login, "SET astray 1"]);
        replies[0].assert_error("WRONGPASS");
        replies[1].assert_error("NOAUTH");
    }
    for login in ["AUTH default two halves", "HELLO 2 AUTH token", "HELLO 4 AUTH default token"] {
        connect(server).pipeline(&[login, "SET astray 1"])[1].assert_error("NOAUTH");
    }
    wait_until("the earlier login ends", || {
        (early.query("SET early 1").ok() != Some(Value::ok())).then_some(())
    });
    for header in ["Bearer old-password", "old-password", "Basic dXNlcjo="] {
        server.request("PUT", "/kv/astray", &[("Authorization", header)], Some(b"1")).assert_status(401);
    }
    assert_eq!(server.value("astray"), None);
}

#[test]
fn client_without_a_token_empties_a_database_only_by_naming_it() {
    let cluster = Cluster::start();
    let server = &cluster.server;
    let [mut shop, mut blog] = ["shop", "blog"].map(|name| application(&cluster, name));
    server.put("plain", "1");

    connect(server).call(&["FLUSHALL"]).assert_error("NOPERM");
    connect(server)
        .call(&["EVAL", "return redis.call('flushall')", "0"])
        .assert_error("cannot empty them all");
    connect(server).transaction(&["FLUSHALL"]);
    connect(server).transaction(&["SET plain 2", "FLUSHALL"]);
    server.request("POST", "/clear/0", &[], None).assert_status(403);
    server.request("POST", "/flush", &[], None).assert_status(400);
    assert!(cluster.run(&["clear", "--all", "--yes"]).assert_exit(4).stderr.contains("clear --db"));
    cluster.run(&["clear", "--db", "shop"]).assert_exit(2);
    assert_eq!([shop.call(&["DBSIZE"]).text(), blog.call(&["DBSIZE"]).text()], ["1", "1"]);

    cluster.run(&["clear", "--db", "shop", "--yes"]).assert_exit(0);
    assert_eq!([shop.call(&["DBSIZE"]).text(), blog.call(&["DBSIZE"]).text()], ["0", "1"]);
    assert_eq!(blog.call(&["FLUSHALL"]), Value::ok());
    assert!(server.value("plain").is_some());
}

#[test]
fn readiness_does_not_show_whether_a_database_exists() {
    let cluster = Cluster::start();
    application(&cluster, "shop");
    for name in ["shop", "other", "shop/1", "not%20a%20name"] {
        cluster.server.get(&format!("/readyz?leads={name}")).assert_status(200);
    }
}
