//! A flush leaves its keys on disk for a while. No moment of a backup may have too many or too few of them.

use super::{Repository, moment};
use catstore_harness::Cluster;
use catstore_harness::redis_client::Redis;

const FILL: &str = "EVAL for\ti=1,20000\tdo\tredis.call('set',i,ARGV[1])end 0";
const READ: [&str; 4] = ["DBSIZE", "MGET 1 2 20000", "SELECT 1", "GET other"];

fn contents(cluster: &Cluster, token: &str) -> String {
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    redis.call(&["AUTH", token]);
    redis.pipeline(&READ).iter().map(|reply| reply.text()).collect::<Vec<_>>().join(",")
}

#[test]
#[ignore = "make test-all"]
fn moments_around_a_flush_are_exact_and_undo_reverts_it() {
    let cluster = Cluster::start();
    let created = cluster.run(&["database", "create", "shop", "--json"]).assert_exit(0).json();
    let token = created["token"].as_str().unwrap();
    cluster.run(&["database", "create", "shop/1"]).assert_exit(0);
    let repository = Repository::directory(&cluster.env);
    let _archiver = repository.follow(&cluster.server.address(), &[]);
    repository.catch_up();
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    redis.pipeline(&[
        &format!("AUTH {token}"),
        "SELECT 1",
        "SET other kept",
        "SELECT 0",
        &format!("{FILL} old"),
    ]);

    let before = moment();
    redis.transaction(&["SET 1 torn", "FLUSHDB", "SET 2 new"]);
    let archive = cluster.env.path("during-the-sweep.tar").display().to_string();
    cluster.run(&["backup", &archive]).assert_exit(0);
    let after = moment();
    repository.catch_up();

    let old = "20000,old old old,OK,kept";
    let new = "1, new ,OK,kept";
    for (source, expected) in [
        (&[&repository.location, "--at", &before][..], old),
        (&[&repository.location, "--at", &after], new),
        (&[&archive], new),
    ] {
        let target = Cluster::start();
        target.run(&[&["restore"], source].concat()).assert_exit(0);
        assert_eq!(contents(&target, token), expected, "{source:?}");
    }
    cluster.run(&["undo", "--db", "shop", "--from", &before, "--to", &after, "--yes"]).assert_exit(0);
    assert_eq!(contents(&cluster, token), old);
    cluster.run(&["verify"]).assert_exit(0);
}
