//! The tokens of `shop` reach `shop/N` as number N.

use super::{Token, ask, assert_contains};
use catstore_harness::background::Background;
use catstore_harness::redis_client::{Redis, Value, start_redis_server};
use catstore_harness::{Cluster, CmdOutput, binary, wait_until};

#[track_caller]
fn run(cluster: &Cluster, line: &str) -> CmdOutput {
    cluster.run(&line.split(' ').collect::<Vec<_>>()).assert_exit(0)
}

const FILL: [&str; 6] = ["SELECT 5", "SET key five", "SELECT 1", "SET key one", "SELECT 0", "SET key zero"];
const READ: [&str; 6] = ["SELECT 5", "GET key", "SELECT 1", "GET key", "SELECT 0", "GET key"];
const FILLED: &str = "OK five OK one OK zero";

#[test]
fn each_number_has_its_own_keys_and_policy() {
    let cluster = Cluster::start();
    let node = &cluster.server;
    let shop = Token::issue(&cluster, "create shop");
    let mut redis = shop.listen(node, "SET job 1");

    // A library carries on after the error, and must not flush the queue.
    for reply in redis.pipeline(&["SELECT 1", "FLUSHDB", "GET job", "EVAL return 0"]) {
        reply.assert_error("`catstore database create shop/1`");
    }
    run(&cluster, "database create shop/1 --max-size 1MiB --evict=volatile-lru");
    assert_eq!(
        ask(&mut redis, &["SET page 1", "CONFIG GET maxmemory-policy"]),
        "OK maxmemory-policy volatile-lru"
    );
    assert_eq!(shop.get(node, "/kv/page?db=1").text(), "1");
    assert_eq!(run(&cluster, "get page --db shop/1").text(), "1");
    let reports = ask(&mut redis, &["CONFIG GET databases", "INFO keyspace", "CLIENT INFO"]);
    assert_contains(&reports, &["databases 2", "db0:keys=1,", "db1:keys=1,", " db=1 "]);
    assert_eq!(ask(&mut redis, &["FLUSHDB", "DBSIZE", "SELECT 0", "MOVE job 1", "SELECT 1"]), "OK 0 OK 1 OK");

    // The number of a dropped sub-database passes to another application.
    run(&cluster, "database drop shop/1 --yes");
    run(&cluster, "put job secret --db 17");
    assert!(matches!(redis.query("GET job"), Err(_) | Ok(Value::Error(_))));

    run(&cluster, "database create shop/2");
    run(&cluster, "put page 2 --db shop/2");
    run(&cluster, "database set shop --name store");
    assert_eq!(run(&cluster, "get page --db store/2").text(), "2");
    run(&cluster, "database drop store --yes");
    assert!(!run(&cluster, "database list").text().contains("store"));
    assert_eq!(ask(&mut Redis::connect(node.port).unwrap(), &["INFO keyspace"]).matches(":keys=").count(), 1);
}

#[test]
fn connections_that_are_older_than_a_number_get_its_invalidations_and_events() {
    let cluster = Cluster::start();
    let node = &cluster.server;
    let shop = Token::issue(&cluster, "create shop");
    let mut writer = shop.listen(node, "CONFIG SET notify-keyspace-events E$");
    let mut events = shop.listen(node, "PSUBSCRIBE __keyevent@*");
    let mut invalidations = shop.listen(node, "PING");
    let id = invalidations.query("CLIENT ID").unwrap().text();
    invalidations.query("SUBSCRIBE __redis__:invalidate").unwrap();
    let mut reader = shop.listen(node, &format!("CLIENT TRACKING ON REDIRECT {id}"));

    run(&cluster, "database create shop/1");
    writer.pipeline(&["SELECT 1", "SET page 1"]);
    assert_eq!(events.read().unwrap().text(), "pmessage __keyevent@* __keyevent@1__:set page");
    assert_eq!(ask(&mut reader, &["SELECT 1", "GET page"]), "OK 1");
    writer.query("SET page 2").unwrap();
    assert_contains(&invalidations.read().unwrap().text(), &["__redis__:invalidate"]);
}

#[test]
#[ignore = "make test-all"]
fn flush_of_everything_happens_once_while_another_database_moves() {
    let cluster = Cluster::start();
    let node = &cluster.server;
    let _groups = ["b", "c"].map(|group| cluster.env.join(node, &["--group", group]));
    // With a token for any database, a client without one could not flush them all.
    run(&cluster, "database set 1 --name shop --group b");
    run(&cluster, "database set 2 --name mover");
    let mut application = Redis::connect(node.port).unwrap();
    application.query("SELECT 1").unwrap();
    let mut admin = Redis::connect(node.port).unwrap();
    std::thread::scope(|scope| {
        let moves = scope.spawn(|| {
            for group in ["b", "c", "b", "c", "b", "c"] {
                run(&cluster, &format!("database set mover --group {group}"));
            }
        });
        while !moves.is_finished() {
            application.query("INCR n").unwrap();
            let resets = std::thread::scope(|scope| {
                let flush = scope.spawn(|| admin.query("FLUSHALL").unwrap());
                let mut resets = 0;
                while !flush.is_finished() {
                    resets += usize::from(application.query("INCR n").unwrap().text() == "1");
                }
                assert_eq!(flush.join().unwrap(), Value::ok());
                resets
            });
            assert!(resets <= 1, "one flush has reset the counter {resets} times");
        }
    });
}

#[test]
#[ignore = "make test-all"]
fn numbers_and_notifications_move_together() {
    let cluster = Cluster::start();
    let mut other = cluster.env.join(&cluster.server, &["--group", "b"]);
    let shop = Token::issue(&cluster, "create shop --group 0");
    run(&cluster, "database create shop/1");
    let mut redis = shop.listen(&cluster.server, "CONFIG SET notify-keyspace-events Eg");
    let mut subscriber = shop.listen(&cluster.server, "PSUBSCRIBE __keyevent@*");
    run(&cluster, "database set shop --group b");
    run(&cluster, "database create shop/5");

    redis.pipeline(&FILL);
    assert_eq!(
        redis.transaction(&["COPY key copy DB 5", "SELECT 1", "FLUSHDB", "GET key"]).text(),
        "1 OK OK "
    );
    assert_eq!(subscriber.read().unwrap().text(), "pmessage __keyevent@* __keyevent@5__:copy_to copy");
    for name in ["shop", "shop/1", "shop/5"] {
        let database = cluster.server.get(&format!("/databases/{name}")).json()["database"].take();
        assert_eq!(database["groups"][0], other.index(), "{name}");
    }
    other.kill_and_restart();
    wait_until("the group serves", || {
        (ask(&mut shop.connect(&other), &READ) == "OK five OK  OK zero").then_some(())
    });
}

#[test]
#[ignore = "make test-all"]
fn redis_with_several_numbers_moves_in_and_out_as_one() {
    if !catstore_harness::has_program("redis-server") {
        return;
    }
    let cluster = Cluster::start();
    let node = &cluster.server;
    let (_source, port) =
        start_redis_server(&cluster.env, "redis-server", &["--repl-diskless-sync-delay", "0"]);
    let mut source = Redis::connect(port).unwrap();
    source.pipeline(&FILL.map(|command| command.replace("key ", "key old-")));
    let shop = Token::issue(&cluster, "create shop");
    let mut command = cluster.env.command(binary());
    let url = format!("redis://127.0.0.1:{port}");
    command.args(["import", &url, "--follow", "--into-db", "shop", "--master", &node.address()]);
    let mut import = Background::start(command);
    import.wait_for(&["in step"]);
    source.pipeline(&["FLUSHALL", "SET key moved", "MOVE key 5"]);
    source.pipeline(&FILL);
    run(&cluster, &format!("import cut-over {url}"));
    import.assert_exit(0);
    assert_eq!(ask(&mut shop.connect(node), &READ), FILLED);

    run(&cluster, "export shop.rdb --db shop");
    let (_target, port) = start_redis_server(&cluster.env, "redis-server", &["--dbfilename", "shop.rdb"]);
    assert_eq!(ask(&mut Redis::connect(port).unwrap(), &READ), FILLED);

    run(&cluster, "backup all.tar");
    for (name, line) in [("imported", "import shop.rdb"), ("restored", "restore all.tar --db shop")] {
        let token = Token::issue(&cluster, &format!("create {name}"));
        run(&cluster, &format!("{line} --into-db {name}"));
        assert_eq!(ask(&mut token.connect(node), &READ), FILLED, "{line}");
    }
    let new = Cluster::start();
    run(&new, &format!("restore {}", cluster.env.path("cwd/all.tar").display()));
    assert_eq!(ask(&mut shop.connect(&new.server), &READ), FILLED);
}

#[test]
#[ignore = "make test-all"]
fn import_that_starts_over_for_a_new_number_keeps_its_copy_meanwhile() {
    if !catstore_harness::has_program("redis-server") {
        return;
    }
    let cluster = Cluster::start();
    let (_source, port) =
        start_redis_server(&cluster.env, "redis-server", &["--repl-diskless-sync-delay", "0"]);
    let mut source = Redis::connect(port).unwrap();
    source.query("SET key old").unwrap();
    let shop = Token::issue(&cluster, "create shop");
    let url = format!("redis://127.0.0.1:{port}");
    let follow = |options: &[&str]| {
        let mut command = cluster.env.command(binary());
        command.args(["import", &url, "--follow", "--into-db", "shop"]);
        command.args(["--master", &cluster.server.address()]).args(options);
        Background::start(command)
    };
    let mut import = follow(&[]);
    import.wait_for(&["in step"]);
    source.pipeline(&FILL);
    assert_contains(&import.assert_exit(4), &["--start-over"]);

    // The source refuses the snapshot, so the import fails after it has locked the new numbers.
    source.query("ACL SETUSER default -psync -sync").unwrap();
    follow(&["--start-over"]).wait_for(&["refuses PSYNC"]);
    assert_eq!(ask(&mut shop.connect(&cluster.server), &["GET key"]), "old");

    source.query("ACL SETUSER default +@all").unwrap();
    import = follow(&["--start-over"]);
    import.wait_for(&["in step"]);
    run(&cluster, &format!("import cut-over {url}"));
    import.assert_exit(0);
    assert_eq!(ask(&mut shop.connect(&cluster.server), &READ), FILLED);
}
