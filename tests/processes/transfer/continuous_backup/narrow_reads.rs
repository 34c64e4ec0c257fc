//! A command that concerns a few keys reads only their parts of a base, and gets the same result as from all parts.

use super::{Repository, moment};
use catstore_harness::collections::{assert_same_keys, create_samples};
use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::tmpfs::Tmpfs;
use catstore_harness::{Cluster, Rng, list_files, run_command};
use std::fs;

fn connect(cluster: &Cluster, database: u8) -> Redis {
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    redis.query(&format!("SELECT {database}")).unwrap();
    redis
}

/// Adds `count` keys of 500 KB that sort among the samples.
fn add_ballast(redis: &mut Redis, count: usize) {
    let mut rng = Rng::new(1);
    for number in 0..count {
        let key = format!("m:{number:03}");
        assert_eq!(redis.call(&[b"SET", key.as_bytes(), &rng.bytes(500_000)]), Value::ok());
    }
}

#[test]
#[ignore = "make test-all"]
fn each_key_is_restored_alone_whatever_has_happened_since_the_base() {
    let cluster = Cluster::start_with(&["--command-timeout", "60s"]);
    let [mut redis, mut other, mut copy] = [1, 2, 3].map(|database| connect(&cluster, database));
    let mut keys = create_samples(&mut redis);
    let large = Rng::new(2).bytes(2_500_000);
    redis.call(&[&b"SET"[..], b"film", &large]);
    redis.call(&[&b"HSET"[..], b"films", b"old", &large]);
    other.call(&[&b"SET"[..], b"guest", &large[..5000]]);
    add_ballast(&mut redis, 20);
    let repository = Repository::directory(&cluster.env);
    let _archiver = repository.follow(&cluster.server.address(), &[]);
    repository.catch_up();

    redis.call(&[&b"HSET"[..], b"films", b"new", &large]);
    redis.call(&[&b"SET"[..], b"new-film", &large]);
    other.query("MOVE guest 1").unwrap();
    let replies = redis.pipeline(&[
        "HSET large-hash f1 changed",
        "HEXPIRE large-hash 5000 FIELDS 1 f2",
        "LSET large-list 1000 changed",
        "COPY large-hash copied-hash",
        "COPY film copied-film",
        "SUNIONSTORE new-set large-set set",
        "RENAME large-zset renamed-zset",
        "RENAME m:000 renamed-string",
        "EXPIRE m:001 3600",
    ]);
    assert_eq!(replies.iter().find(|reply| matches!(reply, Value::Error(_))), None);
    keys.extend(["film", "films", "new-film", "guest", "copied-hash", "copied-film", "new-set"]);
    keys.extend(["renamed-zset", "renamed-string", "m:001"]);
    keys.retain(|key| *key != "large-zset");
    repository.catch_up();

    let master = cluster.server.address();
    for key in &keys {
        let options = ["--master", &master, "--db", "1", "--into-db", "3", "--key", key, "--yes"];
        repository.restore(&options).assert_exit(0);
    }
    assert_same_keys(&mut redis, &mut copy, &keys);
}

#[test]
#[ignore = "make test-all"]
fn undo_of_one_key_needs_neither_the_other_parts_nor_room_for_them() {
    let cluster = Cluster::start_with(&["--command-timeout", "60s"]);
    let Some(scratch) = Tmpfs::mount(cluster.env.path("scratch"), "size=20m") else { return };
    let mut redis = connect(&cluster, 1);
    add_ballast(&mut redis, 80);
    let fields: Vec<String> = (0..1000).map(|number| format!("f{number} {number}")).collect();
    redis.query(&format!("HSET user {}", fields.join(" "))).unwrap();
    let repository = Repository::directory(&cluster.env);
    let _archiver = repository.follow(&cluster.server.address(), &[]);
    repository.catch_up();
    let from = moment();
    redis.query("HSET user f7 spoiled").unwrap();
    let to = moment();
    repository.catch_up();

    // The sizes stay, so only a download would notice.
    let is_middle = |name: &str| ("000001"..="000004").contains(&name) && name.len() == 6;
    let mut parts = list_files(&cluster.env.path("repository"));
    parts.retain(|path| is_middle(path.file_name().unwrap().to_str().unwrap()));
    assert_eq!(parts.len(), 4);
    for path in parts {
        fs::write(&path, vec![0; path.metadata().unwrap().len() as usize]).unwrap();
    }

    let run = |arguments: &[&str]| {
        let mut command = repository.command(arguments);
        command.args(["--master", &cluster.server.address(), "--db", "1"]).env("TMPDIR", &scratch.path);
        run_command(command, b"")
    };
    assert!(run(&["history", "--key", "user"]).assert_exit(0).text().contains("spoiled"));
    run(&["undo", "--from", &from, "--to", &to, "--yes"]).assert_exit(0);
    assert_eq!(redis.query("HGET user f7").unwrap().text(), "7");
    let refused = run(&["restore", &repository.location, "--yes"]);
    assert!(refused.code != 0 && refused.stderr.contains("needs at least"), "{refused:?}");
}
