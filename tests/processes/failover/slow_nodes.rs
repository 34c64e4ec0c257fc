//! A node that is slow, or paused for a moment, delays requests but fails none.

use catstore_harness::cgroup::Cgroup;
use catstore_harness::net::LinkState;
use catstore_harness::probes::{Complaints, Probes};
use catstore_harness::redis_client::{Redis, Value, encode_command};
use catstore_harness::slow_faults::{pause, set_cpu_quota, set_sync_delay, with_slowable_disk};
use catstore_harness::{Fleet, Links, StopOnDrop, TestEnv, free_port, sleep_ms, slot_counts, wait_until};
use rustix::process::Signal;
use std::sync::atomic::{AtomicBool, Ordering};

#[test]
#[ignore = "make test-all"]
fn pauses_of_any_server_cause_no_error_and_lose_no_message() {
    let fleet = Fleet::start(3, &[]);
    let probes = Probes::start(&fleet.ports());
    for (distance_from_leader, milliseconds) in [(0, 5000), (1, 5000), (0, 900), (2, 900)] {
        pause(&fleet.members[(fleet.leader() + distance_from_leader) % 3], milliseconds);
        fleet.wait_for_catch_up();
        probes.wait_for_progress();
        // The next pause may hit the same server. Unless the others ask it in between, they see one long silence.
        sleep_ms(1500);
    }
    assert_eq!(probes.finish(), Complaints::default());
}

#[test]
#[ignore = "make test-all"]
fn slow_disks_cause_no_error_and_lose_no_message() {
    let fleet = Fleet::start_slowable(Links::Direct, Vec::new());
    let probes = Probes::start(&fleet.ports());
    let leader = fleet.leader();
    for slow in [fleet.followers(leader), vec![0, 1, 2], vec![leader]] {
        for (index, member) in fleet.members.iter().enumerate() {
            set_sync_delay(member, if slow.contains(&index) { 600 } else { 0 });
        }
        probes.wait_for_progress();
        probes.wait_for_progress();
    }
    wait_until("the leader has handed over", || fleet.try_leader().filter(|current| *current != leader));
    assert_eq!(probes.finish(), Complaints::default());
}

#[test]
#[ignore = "make test-all"]
fn leader_that_waits_for_a_cpu_hands_over() {
    let Some(cgroups) = (0..3).map(|_| Cgroup::new("cpu")).collect() else { return };
    let _turn = catstore_harness::heavy_test();
    let fleet = Fleet::start_slowable(Links::Direct, cgroups);
    let probes = Probes::start(&fleet.ports());
    let leader = fleet.leader();
    set_cpu_quota(&fleet.members[leader], Some(5));
    wait_until("the leader has handed over", || fleet.try_leader().filter(|current| *current != leader));
    set_cpu_quota(&fleet.members[leader], None);
    assert_eq!(probes.finish(), Complaints::default());
}

#[test]
#[ignore = "make test-all"]
fn stalled_server_is_asked_again_as_soon_as_it_is_back() {
    let fleet = Fleet::start(3, &[]);
    let followers = fleet.followers(fleet.leader());
    let stalled = &fleet.members[followers[0]];
    let mut asking = Redis::connect(fleet.members[followers[1]].port).unwrap();
    let mut subscriber = Redis::connect(stalled.port).unwrap();
    subscriber.query("SUBSCRIBE news").unwrap();
    stalled.signal(Signal::STOP);
    asking.query("PUBSUB NUMSUB news").unwrap();
    stalled.signal(Signal::CONT);
    let digest = Redis::connect(stalled.port).unwrap().call(&["SCRIPT", "LOAD", "return 7"]).text();
    assert_eq!(asking.call(&["EVALSHA", &digest, "0"]), Value::Integer(7));
    assert_eq!(asking.query("PUBSUB NUMSUB news").unwrap().text(), "news 1");
}

#[test]
#[ignore = "make test-all"]
fn subscriber_is_disconnected_at_the_first_message_that_its_node_has_missed() {
    const MESSAGES: usize = 120;
    let fleet = Fleet::start(3, &[]);
    let leader = fleet.leader();
    let stalled = &fleet.members[(leader + 1) % 3];
    let mut publisher = Redis::connect(fleet.members[leader].port).unwrap();
    let mut subscriber = Redis::connect(stalled.port).unwrap();
    subscriber.query("SUBSCRIBE news").unwrap();
    let message = |number: usize| format!("{number:500}").repeat(1000);
    stalled.signal(Signal::STOP);
    for number in 0..MESSAGES {
        assert_eq!(publisher.call(&["PUBLISH", "news", &message(number)]), Value::Integer(0));
    }
    stalled.signal(Signal::CONT);
    let mut received = 0;
    let error = loop {
        match subscriber.read() {
            Ok(reply) => {
                assert!(reply.text() == format!("message news {}", message(received)), "after {received}")
            }
            Err(error) => break error,
        }
        received += 1;
    };
    assert!(received < MESSAGES, "the messages should exceed the budget");
    assert_ne!(error.kind(), std::io::ErrorKind::WouldBlock, "the subscriber was not disconnected");
}

#[test]
#[ignore = "make test-all"]
fn thousands_of_clients_wait_for_an_election() {
    const CLIENTS: i64 = 2500;
    if !catstore_harness::allows_clients(CLIENTS as u64) {
        return;
    }
    let _turn = catstore_harness::heavy_test();
    let mut fleet = Fleet::start(3, &[]);
    let leader = fleet.leader();
    let connect = |_| {
        let mut client = Redis::connect(fleet.members[(leader + 1) % 3].port).unwrap();
        client.query("ECHO connected").unwrap();
        client
    };
    let mut clients: Vec<Redis> = (0..CLIENTS).map(connect).collect();
    fleet.members[leader].kill();
    clients.iter_mut().for_each(|client| client.send(&encode_command(&["INCR", "count"])).unwrap());
    let mut replies: Vec<Value> = clients.iter_mut().map(|client| client.read().unwrap()).collect();
    replies.sort();
    assert!(replies.iter().cloned().eq((1..=CLIENTS).map(Value::Integer)), "{:?}", replies[0]);
}

#[test]
#[ignore = "make test-all"]
fn status_check_fails_while_requests_keep_failing_although_every_node_is_healthy() {
    let mut fleet = Fleet::split(1, 1, Links::Proxied);
    fleet.add_group();
    let [master, near, far] = fleet.ports()[..] else { panic!("there are three nodes") };
    wait_until("the slots are balanced", || {
        (slot_counts(master) == (vec![(0, 8192), (1, 8192)], 0)).then_some(())
    });
    let check = || fleet.env.run_at(&fleet.masters[0], &["status", "--check"]);
    wait_until("the check succeeds", || (check().code == 0).then_some(()));
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&is_done);
        scope.spawn(|| {
            let mut client = Redis::connect(near).unwrap();
            while !is_done.load(Ordering::SeqCst) {
                client.pipeline(&["GET a", "GET b"]);
                sleep_ms(20);
            }
        });
        fleet.net.as_ref().unwrap().set(near, far, LinkState::Stalled);
        wait_until("the check fails and says why", || {
            let output = check();
            (output.code != 0 && output.stderr.contains("requests through worker 0 have failed"))
                .then_some(())
        });
        fleet.heal();
        wait_until("the check succeeds again", || (check().code == 0).then_some(()));
    });
}

#[test]
#[ignore = "make test-all"]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
fn requests_do_not_wait_for_the_deletion_of_files() {
    let env = TestEnv::new();
    let flag = env.path("hung-unlinks");
    let spec = env.node_spec("server", free_port(), &[]).env("HUNG_UNLINK_FLAG", flag.to_str().unwrap());
    let server = with_slowable_disk(&env, spec).spawn();
    let mut redis = Redis::connect(server.port).unwrap();
    std::fs::write(&flag, "").unwrap();

    // Enough writes cause a flush, after which LevelDB deletes its write-ahead log.
    let value = "v".repeat(4 << 20);
    wait_until("LevelDB deletes a file", || {
        assert_eq!(redis.call(&["SET", "large", &value]), Value::ok());
        let paths = std::fs::read_to_string(&flag).unwrap();
        paths.contains("/worker/state/").then_some(())
    });
    // No cache can answer a scan.
    assert_eq!(redis.call(&["KEYS", "absent*"]), Value::Array(Vec::new()));
    assert_eq!(redis.call(&["INCR", "visits"]), Value::Integer(1));
    std::fs::remove_file(&flag).unwrap();
}
