//! Libraries of functions: where they are stored, who may change them, their limits, and how they enter and
//! leave a cluster. The attacks in `scripts.rs` also run as libraries.

use catstore_harness::background::Background;
use catstore_harness::redis_client::{Redis, Value, start_redis_server};
use catstore_harness::tenants::{READER, TENANT_READER, TENANT_WRITER, TenantCluster, WRITER};
use catstore_harness::{Cluster, Node, TestEnv, binary, wait_until};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// Returns a library with one function, both of which have this name.
pub(super) fn library(name: &str, body: &str) -> String {
    format!("#!lua name={name}\nredis.register_function('{name}', function(KEYS, ARGV) {body}\nend)")
}

#[track_caller]
pub(super) fn load(redis: &mut Redis, name: &str, body: &str) {
    assert_eq!(redis.call(&["FUNCTION", "LOAD", "REPLACE", &library(name, body)]).text(), name);
}

fn connect(node: &Node) -> Redis {
    Redis::connect(node.port).unwrap()
}

fn log_in(node: &Node, token: &str) -> Redis {
    let mut redis = connect(node);
    assert_eq!(redis.call(&["AUTH", token]), Value::ok());
    redis
}

fn ask(redis: &mut Redis, command: &str) -> String {
    redis.query(command).unwrap().text()
}

/// Runs a subcommand of `catstore database`, and returns the token that it issues.
fn issue_token(cluster: &Cluster, args: &[&str]) -> String {
    let output = cluster.run(&[&["database"], args, &["--json"]].concat()).assert_exit(0);
    output.json()["token"].as_str().unwrap().to_owned()
}

const NOT_FOUND: &str = "ERR Function not found";
/// Flushes all databases, which needs the token of `shop` out of the way. Returns a new one.
fn flush_all(cluster: &Cluster, redis: &mut Redis) -> String {
    cluster.run(&["database", "revoke", "shop", "default"]).assert_exit(0);
    assert_eq!(ask(redis, "FLUSHALL"), "OK");
    issue_token(cluster, &["token", "shop", "--name", "successor"])
}

/// Calls in the lower and in the upper half of the slots.
const CALLS: [&str; 2] = ["FCALL f 1 b", "FCALL f 1 a"];

#[test]
#[ignore = "make test-all"]
fn libraries_follow_growth_and_the_drain_of_the_first_group() {
    let cluster = Cluster::start();
    let token = issue_token(&cluster, &["create", "shop"]);
    load(&mut log_in(&cluster.server, &token), "f", "return 'shop'");
    let mut redis = connect(&cluster.server);
    load(&mut redis, "f", "return 0");
    let mut second = cluster.add_group();

    // Each version can be called in every slot as soon as it is loaded, also while the slots move.
    let mut version = 0;
    std::thread::scope(|scope| {
        let rebalance = scope.spawn(|| cluster.run(&["rebalance"]).assert_exit(0));
        while !rebalance.is_finished() {
            version += 1;
            load(&mut redis, "f", &format!("return {version}"));
            assert_eq!(redis.pipeline(&CALLS), [Value::Integer(version), Value::Integer(version)]);
        }
    });

    let token = flush_all(&cluster, &mut redis);
    cluster.run(&["drain", "--group", "0"]).assert_exit(0);
    second.kill_and_restart();
    assert_eq!(ask(&mut connect(&second), "FCALL f 0"), version.to_string());
    assert_eq!(ask(&mut log_in(&second, &token), "FCALL f 0"), "shop");
}

#[test]
#[ignore = "make test-all"]
fn a_group_needs_no_other_and_receives_what_it_has_missed() {
    let env = TestEnv::new();
    let mut master = env.master();
    let mut first = env.worker(&master);
    let mut second = env.worker(&master);
    env.run_at(&master, &["rebalance"]).assert_exit(0);
    for node in [&first, &second] {
        wait_until("the node knows both groups", || {
            (catstore_harness::slot_counts(node.port).0.len() == 2).then_some(())
        });
    }
    master.kill();
    let mut redis = connect(&first);
    load(&mut redis, "f", "return 1");

    second.kill();
    load(&mut redis, "f", "return 1");
    // This waits for the second group, and its node fails meanwhile.
    let replace = ["FUNCTION", "LOAD", "REPLACE", &library("f", "return 2")];
    redis.send(&catstore_harness::redis_client::encode_command(&replace)).unwrap();
    wait_until("the first group has the change", || {
        (ask(&mut connect(&first), CALLS[0]) == "2").then_some(())
    });
    first.kill_and_restart();
    second.restart();
    wait_until("the second group has the change", || {
        (ask(&mut connect(&second), CALLS[1]) == "2").then_some(())
    });
    first.kill();
    assert_eq!(ask(&mut connect(&second), CALLS[1]), "2");
}

#[test]
fn the_libraries_of_a_database_are_its_own_and_are_dropped_with_it() {
    let cluster = Cluster::start();
    let mut admin = connect(&cluster.server);
    let mut shop = log_in(&cluster.server, &issue_token(&cluster, &["token", "7", "--name", "old"]));
    load(&mut admin, "f", "return 'cluster'");
    assert_eq!(ask(&mut shop, "FCALL f 0"), NOT_FOUND);
    assert_eq!(ask(&mut shop, "FUNCTION FLUSH"), "OK");
    load(&mut shop, "f", "return 'shop'");
    assert_eq!(admin.pipeline(&["SELECT 7", "FCALL f 0", "FUNCTION FLUSH"])[1].text(), "cluster");
    assert_eq!(shop.pipeline(&["FLUSHALL", "FCALL f 0"])[1].text(), "shop");

    cluster.run(&["database", "drop", "7", "--yes"]).assert_exit(0);
    let mut next = log_in(&cluster.server, &issue_token(&cluster, &["token", "7", "--name", "new"]));
    assert_eq!(ask(&mut next, "FUNCTION LIST"), "");
}

#[test]
fn a_read_token_calls_with_its_own_permissions_and_changes_nothing() {
    let cluster = TenantCluster::start(1);
    for (writer, reader) in [(WRITER, READER), (TENANT_WRITER, TENANT_READER)] {
        load(&mut writer.connect(cluster.gateway()), "f", "return redis.call('set', 'elsewhere', 1)");
        let mut redis = reader.connect(cluster.gateway());
        redis.call(&["FUNCTION", "LOAD", "REPLACE", &library("f", "")]).assert_error("NOPERM");
        for reply in
            redis.pipeline(&["FUNCTION DELETE f", "FUNCTION FLUSH", "FUNCTION RESTORE x", "FCALL f 0"])
        {
            reply.assert_error("NOPERM");
        }
    }
}

#[test]
fn a_library_that_exceeds_a_limit_changes_nothing() {
    let cluster = Cluster::start_with(&["--max-transaction-time", "60s"]);
    let mut redis = connect(&cluster.server);
    let padding = "-".repeat(250_000);
    for name in ["a", "b", "c", "d"] {
        load(&mut redis, name, &padding);
    }
    let before = redis.query("FUNCTION DUMP").unwrap();
    let register =
        "redis.register_function{function_name = 'f' .. i, description = text, callback = function() end}";
    for (body, error) in [
        ("while true do end".to_owned(), "FUNCTION LOAD timeout"),
        ("local text = ('x'):rep(1e9)".to_owned(), "memory"),
        (padding.repeat(5), "the library exceeds"),
        (format!("local i, text = 1 {register} {padding}"), "all libraries together"),
        (format!("local text = ('x'):rep(1e5) for i = 1, 20 do {register} end"), "all libraries together"),
    ] {
        redis.call(&["FUNCTION", "LOAD", &format!("#!lua name=e\n{body}")]).assert_error(error);
    }
    redis.transaction(&["FUNCTION FLUSH", "EVAL return('x'):rep(1e9) 0"]).assert_error("EXECABORT");
    assert!(redis.query("FUNCTION DUMP").unwrap() == before);
}

#[test]
fn an_aborted_call_leaves_no_trace_in_the_variables_of_its_library() {
    let cluster = Cluster::start();
    let mut redis = connect(&cluster.server);
    // The allocation exceeds the budget of the first attempt.
    let source = "#!lua name=lazy\nlocal cache redis.register_function('size', function() \
        if not cache then cache = {} cache.size = #('x'):rep(5e6) end return cache.size end)";
    assert_eq!(redis.call(&["FUNCTION", "LOAD", source]).text(), "lazy");
    assert_eq!(ask(&mut redis, "FCALL size 0"), "5000000");
}

#[test]
#[ignore = "make test-all"]
fn libraries_are_in_archives_and_repositories() {
    let cluster = Cluster::start();
    let token = issue_token(&cluster, &["create", "shop"]);
    load(&mut log_in(&cluster.server, &token), "f", "return 'shop'");
    let [archive, repository] =
        ["backup.tar", "repository"].map(|name| cluster.env.path(name).display().to_string());
    let mut command = cluster.env.command(binary());
    command.args(["backup", "--follow", &repository, "--master", &cluster.server.address()]);
    let _archiver = Background::start(command);
    let is_restorable = |args: &[&str]| {
        (cluster.run(&[&["restore", &repository, "--dry-run"], args].concat()).code == 0).then_some(())
    };
    wait_until("there is a base", || is_restorable(&[]));

    let mut redis = connect(&cluster.server);
    load(&mut redis, "f", "return 'cluster'");
    let token = flush_all(&cluster, &mut redis);
    wait_until("the repository has the new token", || {
        let records = catstore_harness::list_files(&cluster.env.path("repository/databases"));
        records
            .iter()
            .filter_map(|path| std::fs::read_to_string(path).ok())
            .find(|text| text.contains("successor"))
    });
    cluster.run(&["backup", &archive]).assert_exit(0);
    let moment = OffsetDateTime::now_utc().format(&Rfc3339).unwrap();
    wait_until("the moment is archived", || is_restorable(&["--at", &moment]));
    load(&mut redis, "f", "return 'later'");
    for selection in [&["--db", "shop"][..], &["--if-absent"]] {
        cluster.run(&[&["restore", &archive], selection].concat()).assert_exit(0);
        assert_eq!(ask(&mut redis, "FCALL f 0"), "later");
    }

    for restore in [&["restore", &archive][..], &["restore", &repository, "--at", &moment]] {
        let copy = Cluster::start();
        copy.run(restore).assert_exit(0);
        assert_eq!(ask(&mut connect(&copy.server), "FCALL f 0"), "cluster");
        assert_eq!(ask(&mut log_in(&copy.server, &token), "FCALL f 0"), "shop");
    }
}

#[test]
#[ignore = "make test-all"]
fn libraries_move_to_and_from_redis() {
    if !catstore_harness::has_program("redis-server") {
        return;
    }
    let cluster = Cluster::start();
    let mut shop = log_in(&cluster.server, &issue_token(&cluster, &["create", "shop"]));
    load(&mut shop, "f", "return 'shop'");
    let mut ours = connect(&cluster.server);
    load(&mut ours, "own", "return 'own'");
    let [dir, file] = ["", "dump.rdb"].map(|name| cluster.env.path(name).display().to_string());
    cluster.run(&["export", &file, "--db", "shop"]).assert_exit(0);
    assert_eq!(ask(&mut shop, "FUNCTION FLUSH"), "OK");
    cluster.run(&["import", &file, "--db", "0", "--into-db", "shop"]).assert_exit(0);
    assert_eq!([ask(&mut shop, "FCALL f 0"), ask(&mut ours, "FCALL f 0")], ["shop", NOT_FOUND]);

    // A database without tokens shares its libraries with other applications.
    load(&mut ours, "f", "return 'other'");
    cluster.run(&["import", &file, "--db", "0", "--into-db", "7"]).assert_exit(4);
    assert_eq!(ours.pipeline(&["FCALL f 0", "FUNCTION DELETE f"])[0].text(), "other");

    let options = ["--dir", &dir, "--repl-diskless-sync-delay", "0"];
    let (_server, port) = start_redis_server(&cluster.env, "redis-server", &options);
    let mut theirs = Redis::connect(port).unwrap();
    assert_eq!(ask(&mut theirs, "FUNCTION LIST WITHCODE"), ask(&mut shop, "FUNCTION LIST WITHCODE"));
    let mut command = cluster.env.command(binary());
    command.args([
        "import",
        &format!("redis://127.0.0.1:{port}"),
        "--follow",
        "--master",
        &cluster.server.address(),
    ]);
    let _import = Background::start(command);
    let mut expect = |reply: &str| wait_until(reply, || (ask(&mut ours, "FCALL f 0") == reply).then_some(()));
    expect("shop");
    load(&mut theirs, "f", "return 'replaced'");
    expect("replaced");
    connect(&cluster.server).query("FUNCTION FLUSH").unwrap().assert_error("locked");
    assert_eq!(ask(&mut theirs, "FUNCTION FLUSH"), "OK");
    expect(NOT_FOUND);
    let Value::Bulk(dump) = shop.query("FUNCTION DUMP").unwrap() else { panic!() };
    assert_eq!(theirs.call(&[&b"FUNCTION"[..], b"RESTORE", &dump]), Value::ok());
    expect("shop");
    assert_eq!(ask(&mut ours, "FCALL own 0"), "own");
}
