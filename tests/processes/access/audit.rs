//! Destructive requests and changes of the topology leave a line in the log.

use catstore_harness::tenants::{ADMIN, TenantCluster, WRITER};

#[test]
#[ignore = "make test-all"]
fn the_log_says_who_did_what_and_from_where() {
    let cluster = TenantCluster::start(1);
    let mut redis = WRITER.connect(cluster.gateway());
    let address = redis.0.get_ref().local_addr().unwrap();
    redis.pipeline(&["FLUSHALL", "SELECT 3", "MULTI", "FLUSHDB", "EXEC", "SET session/1 x"]);
    // This node forwards the script, and the other runs it.
    redis.call(&["EVAL", "redis.call(ARGV[1])", "0", "FLUSHDB"]);
    let kill = format!("CLIENT KILL {address}");
    let settings = "CONFIG SET notify-keyspace-events KEA slowlog-max-len 7";
    ADMIN.connect(cluster.gateway()).pipeline(&["CLIENT PAUSE 1 WRITE", &kill, settings]);
    for line in [
        "backup keys.tar",
        "delete --db 3 --prefix session/\nforged --yes",
        "clear --all --yes",
        "restore keys.tar",
        "rebalance",
        "close 0",
        "open 0",
    ] {
        let args: Vec<&str> = line.split(' ').chain(["--token-file", "tokens"]).collect();
        cluster.env.run_at(cluster.gateway(), &args).assert_exit(0);
    }
    let log = || cluster.gateway().log() + &cluster.servers[0].log();
    for (who, what) in [
        ("write token", &*format!("from {address}: FLUSHALL")),
        ("write token", "FLUSHDB of database 3"),
        ("write token", &*format!("from {address}: FLUSHDB or FLUSHALL in a script")),
        ("admin token", "CLIENT PAUSE 1 WRITE"),
        ("admin token", &*format!("CLIENT KILL of the client at {address}")),
        ("admin token", "CONFIG SET notify-keyspace-events"),
        ("admin token", "CONFIG SET slowlog-max-len 7"),
        ("admin token", "forged"),
        ("admin token", "clear group 0"),
        ("admin token", "restore from a backup of cluster"),
        ("admin token", "rebalance"),
        ("admin token", "close worker 0"),
        ("admin token", "reopened this worker"),
        ("the cluster", "joined at"),
    ] {
        let matches = |line: &str| ["audit", who, what].iter().all(|part| line.contains(part));
        catstore_harness::wait_until(what, || log().lines().any(matches).then_some(()));
    }
    assert!(!log().contains(ADMIN.secret) && !log().contains(WRITER.secret));
}
