//! The repository knows what its operator meant, and a restore never guesses.

use super::{Repository, format, moment, now};
use catstore_harness::redis_client::Redis;
use catstore_harness::{Node, TestEnv, copy_dir, run_command, slot_counts, wait_until};
use rustix::process::Signal;
use std::fs;

/// Runs an archiver until it has caught up, and returns its output.
fn archive(repository: &Repository<'_>, node: &Node, options: &[&str]) -> String {
    let archiver = repository.follow(&node.address(), options);
    repository.catch_up();
    archiver.signal(Signal::TERM);
    archiver.assert_exit(0)
}

/// Runs the command with this position among those that `message` suggests.
fn follow_advice(repository: &Repository<'_>, message: &str, position: usize, node: &Node) {
    let advice = message.split('`').nth(2 * position + 1).expect(message).split_once("catstore ").unwrap().1;
    let mut command = repository.command(&advice.split(' ').collect::<Vec<_>>());
    command.args(["--master", &node.address(), "--yes"]);
    run_command(command, b"").assert_exit(0);
}

#[test]
#[ignore = "make test-all"]
fn restore_after_a_reset_names_the_command_that_brings_back_only_that_group() {
    let env = TestEnv::new();
    let master = env.master();
    let _healthy = env.worker(&master);
    let mut lost = env.worker(&master);
    wait_until("the slots are balanced", || {
        (slot_counts(master.port) == (vec![(0, 8192), (1, 8192)], 0)).then_some(())
    });
    let keys: Vec<String> = (0..20).map(|number| format!("key{number}")).collect();
    for key in &keys {
        master.put(key, "old");
    }
    let repository = Repository::directory(&env);
    let _archiver = repository.follow(&master.address(), &[]);
    repository.catch_up();

    lost.kill();
    wait_until("the worker is dead", || {
        (master.get("/master").json()["workers"][1]["alive"] == false).then_some(())
    });
    let _empty = env.worker_with(&master, &["--replace", "1", "--accept-data-loss"]);
    repository.catch_up();
    let (deleted, gone): (Vec<_>, Vec<_>) = keys.iter().partition(|key| master.value(key).is_some());
    assert!(!deleted.is_empty() && !gone.is_empty());
    Redis::connect(master.port).unwrap().query("FLUSHALL").unwrap();
    master.put(gone[0], "new");

    let refusal = repository.restore(&["--master", &master.address(), "--yes"]).assert_exit(4).stderr.clone();
    assert!(repository.list().text().contains("group 1 is on timeline 2, because it was reset"));
    follow_advice(&repository, &refusal, 0, &master);
    master.assert_value(gone[0], "new");
    gone[1..].iter().for_each(|key| master.assert_value(key, "old"));
    assert!(deleted.iter().all(|key| master.value(key).is_none()));
}

#[test]
#[ignore = "make test-all"]
fn promotion_needs_a_choice_only_if_the_backup_has_later_writes() {
    for is_behind in [false, true] {
        let env = TestEnv::new();
        let master = env.master();
        let mut voter = env.worker(&master);
        let mut survivor = env.worker_with(&master, &["--clone", "0"]);
        let repository = Repository::directory(&env);
        if is_behind {
            survivor.stop();
        }
        master.put("late", "value");
        archive(&repository, &master, &[]);
        if is_behind {
            voter.kill();
            survivor.restart();
        } else {
            let applied = |node: &Node| node.get("/worker").json()["applied"].as_u64();
            wait_until("the survivor has everything", || {
                (applied(&survivor) == applied(&voter)).then_some(())
            });
            voter.kill();
        }
        wait_until("the survivor is promoted", || {
            (env.run_at(&master, &["promote", "1", "--accept-data-loss"]).code == 0).then_some(())
        });
        if !is_behind {
            // Before the archiver has seen the promotion, the list must not suggest that nothing was lost.
            let early = env.run_at(&master, &["restore", "list"]).assert_exit(0);
            assert!(early.stderr.contains("has not caught up"), "{early:?}");
        }
        archive(&repository, &master, &[]);

        repository.restore(&["--dry-run"]).assert_exit(if is_behind { 4 } else { 0 });
        if is_behind {
            follow_advice(&repository, &repository.list().text(), 0, &master);
        }
        master.assert_value("late", "value");
    }
}

/// The survivor does not know the last archiver, so its promotion forks the repository.
#[test]
#[ignore = "make test-all"]
fn list_after_a_promotion_finds_the_lost_writes_in_another_branch() {
    for is_behind_its_branch in [false, true] {
        let env = TestEnv::new();
        let master = env.master();
        let mut voter = env.worker(&master);
        let mut survivor = env.worker_with(&master, &["--clone", "0"]);
        let repository = Repository::directory(&env);
        let archiver = repository.follow(&master.address(), &[]);
        repository.catch_up();
        if is_behind_its_branch {
            survivor.stop();
            master.put("earlier", "value");
        }
        archiver.signal(Signal::TERM);
        archiver.assert_exit(0);
        if !is_behind_its_branch {
            let applied = |node: &Node| node.get("/worker").json()["applied"].as_u64();
            wait_until("the survivor has everything", || {
                (applied(&survivor) == applied(&voter)).then_some(())
            });
            survivor.stop();
        }
        master.put("late", "value");
        archive(&repository, &master, &[]);
        voter.kill();
        survivor.restart();
        wait_until("the survivor is promoted", || {
            (env.run_at(&master, &["promote", "1", "--accept-data-loss"]).code == 0).then_some(())
        });

        let _archiver = repository.follow(&master.address(), &[]);
        let list = wait_until("the list shows the promotion", || {
            let list = env.run_at(&master, &["restore", "list"]).assert_exit(0).text();
            list.contains("timeline 2").then_some(list)
        });
        assert!(list.contains("may lack writes") && !list.contains("every archived write"), "{list}");
        assert!(master.value("late").is_none());
        follow_advice(&repository, &list, 0, &master);
        master.assert_value("late", "value");
    }
}

#[test]
#[ignore = "make test-all"]
fn clone_and_original_get_a_branch_each() {
    let env = TestEnv::new();
    let mut server = env.server(&[]);
    let repository = Repository::directory(&env);
    server.put("owner", "nobody");
    archive(&repository, &server, &[]);
    let common = format(repository.periods()[0][1]);
    server.stop();
    copy_dir(&server.spec.data, &env.path("snapshot"));
    // Each continues the archived log without a gap.
    let owners = ["production", "staging"];
    for owner in owners {
        fs::remove_dir_all(&server.spec.data).unwrap();
        copy_dir(&env.path("snapshot"), &server.spec.data);
        server.restart();
        server.put("owner", owner);
        archive(&repository, &server, &[]);
        server.stop();
    }

    let target = env.server(&[]);
    let refusal = repository.restore(&["--master", &target.address(), "--yes"]).assert_exit(4).stderr.clone();
    repository.restore(&["--at", &common, "--master", &target.address()]).assert_exit(0);
    target.assert_value("owner", "nobody");
    for (position, owner) in owners.iter().enumerate() {
        follow_advice(&repository, &refusal, position, &target);
        target.assert_value("owner", owner);
    }
}

#[test]
#[ignore = "make test-all"]
fn restored_cluster_continues_the_repository_with_its_retention() {
    let env = TestEnv::new();
    let old = env.server(&[]);
    let repository = Repository::directory(&env);
    old.put("key", "old");
    archive(&repository, &old, &["--keep", "90d"]);
    assert!(archive(&repository, &old, &[]).contains("keeping 90d"));
    let periods = repository.periods();
    wait_until("a moment is older than five seconds", || (now() > periods[0][0] + 5000).then_some(()));
    let refusal = repository.follow(&old.address(), &["--keep", "5s"]).assert_exit(2);
    assert!(refusal.contains("deletes the moments") && refusal.contains("--yes"), "{refusal}");
    drop(old);

    let new = env.server(&["--await-restore"]);
    let mut archiver = repository.follow(&new.address(), &[]);
    archiver.wait_for(&["waiting until"]);
    repository.restore(&["--master", &new.address()]).assert_exit(0);
    archiver.wait_for(&["keeping 90d"]);
    new.put("key", "new");
    repository.catch_up();
    assert_eq!(repository.periods()[..1], periods);
    repository.restore(&["--into", "latest/", "--master", &new.address()]).assert_exit(0);
    repository
        .restore(&["--at", &format(periods[0][1]), "--into", "earlier/", "--master", &new.address()])
        .assert_exit(0);
    new.assert_value("latest/key", "new");
    new.assert_value("earlier/key", "old");
}

#[test]
#[ignore = "make test-all"]
fn original_does_not_get_the_keys_of_a_drill_unasked() {
    let env = TestEnv::new();
    let original = env.server(&[]);
    let repository = Repository::directory(&env);
    original.put("owner", "production");
    archive(&repository, &original, &[]);
    let drill = env.server(&[]);
    repository.restore(&["--master", &drill.address()]).assert_exit(0);
    drill.put("owner", "drill");
    archive(&repository, &drill, &[]);

    repository.restore(&["--master", &original.address(), "--yes"]).assert_exit(4);
    original.assert_value("owner", "production");
}

#[test]
#[ignore = "make test-all"]
fn drill_leaves_the_original_its_last_chain() {
    let env = TestEnv::new();
    let [original, drill] = [(); 2].map(|()| env.server(&[]));
    let repository = Repository::directory(&env);
    archive(&repository, &original, &["--keep", "5s"]);
    repository.restore(&["--master", &drill.address()]).assert_exit(0);
    archive(&repository, &drill, &[]);
    original.put("owner", "production");
    let output = archive(&repository, &original, &[]);
    let branch = output.split_once("as branch ").unwrap().1.split(',').next().unwrap();

    // The drill goes on for longer than the retention, and expires a chain of its own.
    let stopped_at = now();
    wait_until("the drill has deleted a chain", || {
        let is_late = now() > stopped_at + 10_000;
        let mut archiver = repository.follow(&drill.address(), &["--new-base"]);
        archiver.wait_for(&["a chain starts"]);
        catstore_harness::sleep_ms(3000);
        (is_late && archiver.output.text().contains("expired chain")).then_some(())
    });
    repository.restore(&["--branch", branch, "--master", &drill.address(), "--yes"]).assert_exit(0);
    drill.assert_value("owner", "production");
}

#[test]
#[ignore = "make test-all"]
fn restore_asks_if_a_database_may_have_had_another_owner() {
    let env = TestEnv::new();
    let server = env.server(&[]);
    let repository = Repository::directory(&env);
    env.run_at(&server, &["database", "set", "1", "--name", "shop"]).assert_exit(0);
    archive(&repository, &server, &[]);
    env.run_at(&server, &["database", "drop", "shop", "--yes"]).assert_exit(0);
    Redis::connect(server.port).unwrap().pipeline(&["SELECT 1", "SET foreign 1"]);
    let at = moment();
    archive(&repository, &server, &[]);

    let output = env.run_at(&server, &["restore", "--at", &at, "--db", "shop", "--into-db", "2"]);
    assert!(output.code == 2 && output.stderr.contains("another application"), "{output:?}");
}

#[test]
#[ignore = "make test-all"]
fn restore_of_an_earlier_moment_keeps_a_revocation_and_undoes_a_drop() {
    let env = TestEnv::new();
    let old = env.server(&[]);
    let tokens = ["shop", "blog"].map(|name| {
        let url = env.run_at(&old, &["database", "create", name]).assert_exit(0).text();
        url.split([':', '@']).find(|part| part.starts_with("catdb_")).unwrap().to_owned()
    });
    let repository = Repository::directory(&env);
    let archiver = repository.follow(&old.address(), &[]);
    repository.catch_up();
    let before = moment();
    env.run_at(&old, &["database", "token", "shop", "--name", "second"]).assert_exit(0);
    env.run_at(&old, &["database", "revoke", "shop", "default"]).assert_exit(0);
    env.run_at(&old, &["database", "drop", "blog", "--yes"]).assert_exit(0);
    repository.catch_up();
    archiver.signal(Signal::TERM);
    archiver.assert_exit(0);
    drop(old);

    let new = env.server(&[]);
    let said = repository.restore(&["--at", &before, "--master", &new.address()]).assert_exit(0).stderr;
    assert!(said.contains("token default of database shop was revoked"), "{said}");
    let [shop, blog] = tokens.map(|token| Redis::connect(new.port).unwrap().call(&["AUTH", &token]));
    shop.assert_error("WRONGPASS");
    assert_eq!(blog.text(), "OK");

    // The successor revokes a token before its archiver has started.
    env.run_at(&new, &["database", "revoke", "blog", "default"]).assert_exit(0);
    archive(&repository, &new, &[]);
    let third = env.server(&[]);
    let said = repository.restore(&["--at", &before, "--master", &third.address()]).assert_exit(0).stderr;
    assert!(
        said.contains("token default of database blog was revoked") && !said.contains("enabled"),
        "{said}"
    );
}
