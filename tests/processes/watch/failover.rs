//! Watchers receive every change once and in order, and end up with the store's contents, while nodes are
//! killed and slots migrate. See `catstore_harness::watch_workload` for the checks.

use catstore_harness::watch_workload::WatchWorkload;
use catstore_harness::{Fleet, TestEnv, WAIT_TIMEOUT, fill, sleep_ms, slot_counts, wait_until};

#[test]
#[ignore = "make test-all"]
fn watchers_survive_crashes_of_leaders_and_of_their_own_node() {
    let mut fleet = Fleet::start(3, &[]);
    let ports = fleet.ports();
    let mut workload = WatchWorkload::start(&ports);
    workload.wait_for_progress(30);
    // Each of these watchers knows only one node, so it must wait for that node to restart.
    ports.iter().for_each(|port| workload.add_watcher(&[*port], usize::MAX));
    workload.add_watcher(&ports, 7);
    for _ in 0..2 {
        let leader = fleet.leader();
        fleet.members[leader].kill();
        workload.add_watcher(&ports, 50);
        fleet.wait_for_writes(&[ports[(leader + 1) % 3]]);
        fleet.members[leader].restart();
        workload.wait_for_progress(30);
    }
    fleet.nodes().for_each(|node| node.kill());
    std::thread::scope(|scope| fleet.nodes().for_each(|node| drop(scope.spawn(|| node.restart()))));
    workload.wait_for_progress(30);
    workload.finish_and_check(ports[0]);
}

#[test]
#[ignore = "make test-all"]
fn watchers_survive_adding_and_draining_a_group() {
    let env = TestEnv::new();
    let first = env.server(&[]);
    first.set_move_rate(300_000);
    fill(&first, 10, 300);
    // A third node, which takes no part in the migrations.
    let master = env.start("master", &["--join", &first.address()]);
    let ports = [master.port, first.port];
    let mut workload = WatchWorkload::start(&ports);
    workload.wait_for_progress(50);
    workload.add_watcher(&ports, 11);

    let mut second = env.join_new_group(&first, &[]);
    workload.add_watcher(&[second.port, first.port], usize::MAX);
    wait_for_slots(&mut workload, &ports, &[(0, 8192), (1, 8192)]);
    env.run_at(&first, &["drain", "--group", "1", "--no-wait"]).assert_exit(0);
    wait_for_slots(&mut workload, &ports, &[(0, 16384)]);
    assert_eq!(second.wait(WAIT_TIMEOUT), 0, "{}", second.log());

    workload.wait_for_progress(50);
    workload.finish_and_check(first.port);
}

/// Waits until the slot counts equal `expected`, starting watchers at different stages of the migrations.
fn wait_for_slots(workload: &mut WatchWorkload, ports: &[u16], expected: &[(u64, u64)]) {
    let mut stages = Vec::new();
    wait_until(&format!("the slot counts are {expected:?}"), || {
        let stage = slot_counts(ports[0]);
        if !stages.contains(&stage) && stages.len() < 4 {
            workload.add_watcher(ports, 100);
            stages.push(stage.clone());
        }
        (stage == (expected.to_vec(), 0)).then_some(())
    });
    workload.wait_for_progress(50);
}

#[test]
#[ignore = "make test-all"]
fn watchers_survive_leader_crashes_during_a_migration() {
    let mut cluster = Fleet::start_rebalancing();
    cluster.members[0].set_move_rate(150_000);
    fill(&cluster.members[0], 10, 500);
    let mut workload = WatchWorkload::start(&cluster.ports());
    workload.wait_for_progress(30);
    cluster.add_second_group();
    let ports = cluster.ports();
    wait_until("a migration has started", || {
        cluster.slot_counts().filter(|counts| counts.1 + counts.2 as u64 > 0)
    });
    let mut turn = 0;
    wait_until("the slots are balanced despite the failures", || {
        if turn >= 2 && cluster.slot_counts() == Some((8192, 8192, 0)) {
            return Some(());
        }
        if turn < 4 && cluster.restart_leader(turn % 2, 300) {
            workload.add_watcher(&ports[turn..], 40);
            turn += 1;
        }
        sleep_ms(700);
        None
    });
    workload.wait_for_progress(30);
    workload.finish_and_check(ports[0]);
    cluster.assert_running();
}
