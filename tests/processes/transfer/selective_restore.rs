//! `catstore restore --prefix --db --if-absent` on a cluster that is in use.

use catstore_client::Client;
use catstore_harness::collections::{assert_same_keys, create_samples};
use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::workload::keys_with_prefix;
use catstore_harness::{ChildGuard, Cluster, binary, wait_until};
use std::io::Write as _;
use std::process::Stdio;

const SESSIONS: usize = 5000;

fn run(cluster: &Cluster, line: &str, exit_code: i32) -> String {
    cluster.run(&line.split(' ').collect::<Vec<_>>()).assert_exit(exit_code).text()
}

#[test]
#[ignore = "make test-all"]
fn deleted_sessions_return_and_no_other_key_changes() {
    let cluster = Cluster::start();
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    redis.pipeline(&["SET session/elsewhere old", "SELECT 1", "RPUSH jobs finished", "SET lock held"]);
    let sessions: Vec<String> = (0..SESSIONS).map(|number| format!("session/{number:04}")).collect();
    redis.query(&format!("MSET {} old", sessions.join(" old "))).unwrap();
    run(&cluster, "backup keys.tgz", 0);
    redis.pipeline(&["LPOP jobs", "RPUSH jobs newer", "DEL lock"]);
    run(&cluster, "delete session/elsewhere", 0);
    run(&cluster, "delete --db 1 --prefix session/ --yes", 0);
    let client = Client::connect(&cluster.server.address()).unwrap();
    let others = || {
        let keys =
            |database| client.database(database).unwrap().scan("").map(Result::unwrap).collect::<Vec<_>>();
        let mut application = keys(1);
        application.retain(|listed| !listed.key.0.starts_with(b"session/"));
        (keys(0), application)
    };
    let before = others();

    // The writer and the restore race for each key. Whichever creates it must prevail.
    let mut expected = vec![Value::Bulk("old".into()); SESSIONS];
    let mut created = 0;
    let mut log_in = |turn: usize| {
        let number = turn * 1009 % SESSIONS;
        if redis.call(&["SETNX", &sessions[number], "new"]) == Value::Integer(1) {
            expected[number] = Value::Bulk("new".into());
            created += 1;
        }
    };
    log_in(0);
    let summary = std::thread::scope(|scope| {
        let restore =
            scope.spawn(|| run(&cluster, "restore keys.tgz --db 1 --prefix session/ --if-absent", 0));
        (1..SESSIONS / 2).take_while(|_| !restore.is_finished()).for_each(log_in);
        restore.join().unwrap()
    });
    let restored = SESSIONS - created;
    assert_eq!(
        summary,
        format!("keys.tgz: restored {restored} keys; skipped {created} existing, 3 not selected\n")
    );
    assert!(redis.query(&format!("MGET {}", sessions.join(" "))).unwrap() == Value::Array(expected));

    // Without --if-absent, the selected keys are replaced.
    run(&cluster, "restore keys.tgz --prefix session/0000 --yes", 0);
    assert_eq!(run(&cluster, "get session/0000 --db 1", 0), "old");
    assert!(run(&cluster, "restore keys.tgz --db 0 --dry-run", 0).ends_with("; 1 selected\n"));
    run(&cluster, "restore keys.tgz --prefix sessions/", 1);
    run(&cluster, "restore keys.tgz --db 2 --dry-run", 1);
    run(&cluster, "restore keys.tgz --prefix=", 2);
    assert_eq!(others(), before);

    run(&cluster, "restore keys.tgz --prefix jobs --into old/ --if-absent", 0);
    assert_eq!(run(&cluster, "get old/jobs --db 1", 0), "finished\n");
}

#[test]
#[ignore = "make test-all"]
fn if_absent_restores_every_type_once() {
    let source = Cluster::start();
    let target = Cluster::start();
    let [mut original, mut copy] =
        [&source, &target].map(|cluster| Redis::connect(cluster.server.port).unwrap());
    let keys = create_samples(&mut original);
    source.server.put("film", vec![7; 2 << 20]);
    let archive = source.run(&["backup"]).assert_exit(0).stdout;
    let count = keys.len() + 1;
    for summary in [format!("restored {count} keys"), format!("restored 0 keys; skipped {count} existing")] {
        let output = target.env.run_with_input(&target.server, &["restore", "--if-absent"], &archive);
        assert_eq!(output.assert_exit(0).text(), format!("standard input: {summary}\n"));
        assert_eq!(copy.query("DBSIZE").unwrap(), Value::Integer(count as i64));
    }
    assert_same_keys(&mut original, &mut copy, &keys);
}

#[test]
#[ignore = "make test-all"]
fn key_that_is_created_while_its_backup_is_staged_is_kept() {
    let cluster = Cluster::start();
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    let push = format!("RPUSH queue{}", format!(" {:01000}", 0).repeat(100));
    (0..40).for_each(|_| drop(redis.query(&push).unwrap()));
    let archive = cluster.run(&["backup"]).assert_exit(0).stdout;
    redis.query("DEL queue").unwrap();

    let mut command = cluster.env.command(binary());
    command.args(["restore", "--if-absent", "--master", &cluster.server.address()]);
    let ChildGuard(restore) =
        &mut ChildGuard(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap());
    let mut input = restore.stdin.take().unwrap();
    let (start, end) = archive.split_at(archive.len() * 3 / 4);
    input.write_all(start).unwrap();
    wait_until("the staging key exists", || (redis.query("DBSIZE").ok()? == Value::Integer(1)).then_some(()));
    assert_eq!(redis.query("RPUSH queue newer").unwrap(), Value::Integer(1));
    input.write_all(end).unwrap();
    drop(input);
    assert!(wait_until("the restore has ended", || restore.try_wait().unwrap()).success());
    let summary = std::io::read_to_string(restore.stdout.take().unwrap()).unwrap();
    assert_eq!(summary, "standard input: restored 0 keys; skipped 1 existing\n");
    assert_eq!(run(&cluster, "get queue", 0), "newer\n");
    assert_eq!(keys_with_prefix("", cluster.server.port).len(), 1);
}
