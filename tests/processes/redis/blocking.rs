//! Blocking commands through every kind of node, and across failovers.

use catstore_harness::redis_client::{Redis, Value, encode_command};
use catstore_harness::{Cluster, Fleet, Node, PATIENT, TestEnv, counter, sleep_ms, slot_counts, wait_until};
use rustix::process::Signal;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

fn bulks(texts: &[&str]) -> Value {
    Value::Array(texts.iter().map(|text| Value::Bulk(text.as_bytes().into())).collect())
}

fn connect(node: &Node) -> Redis {
    Redis::connect(node.port).unwrap()
}

fn blocked_clients(node: &Node) -> usize {
    let Value::Bulk(info) = connect(node).query("INFO clients").unwrap() else { panic!("INFO failed") };
    let info = String::from_utf8(info).unwrap();
    info.lines().find_map(|line| line.strip_prefix("blocked_clients:")).unwrap().parse().unwrap()
}

/// Sends a blocking command on a new connection, and waits until it has reached the leader.
fn block(node: &Node, command: &str) -> Redis {
    let mut client = connect(node);
    let before = blocked_clients(node);
    let command = encode_command(&command.split(' ').collect::<Vec<_>>());
    client.send(&[encode_command(&["INCR", "{q}earlier"]), command].concat()).unwrap();
    assert!(
        matches!(client.read().unwrap(), Value::Integer(_)),
        "a blocked command must not delay earlier replies"
    );
    wait_until("the client is blocked", || (blocked_clients(node) > before).then_some(()));
    sleep_ms(100);
    client
}

#[test]
#[ignore = "make test-all"]
fn push_through_any_node_serves_waiters_in_order() {
    let group = Fleet::start(3, &[]);
    let leader = group.wait_stable();
    let follower = &group.members[(leader + 1) % 3];
    let leader = &group.members[leader];
    let mut producer = connect(follower);

    let gone = [group.gateway(), follower, leader].map(|node| block(node, "BLPOP queue 0"));
    let mut first = block(group.gateway(), "BLMOVE queue next LEFT RIGHT 0");
    let mut second = block(leader, "BLPOP other queue 0");
    let mut third = block(follower, "BLPOP queue 0");
    let mut chained = block(follower, "BRPOP next 0");
    let mut reader = block(group.gateway(), "XREAD BLOCK 0 STREAMS events $");
    drop(gone);
    // A key of another type is ignored, and a waiter keeps its queue position across several attempts.
    producer.query("SET other text").unwrap();
    let started = Instant::now();
    assert_eq!(producer.query("BZPOPMIN empty 6").unwrap(), Value::Nil);
    // An attempt waits for up to 5 seconds. The second one must wait only for the rest.
    assert!((6000..10_000).contains(&started.elapsed().as_millis()), "{:?}", started.elapsed());
    assert_eq!([group.gateway(), follower, leader].map(blocked_clients), [2, 2, 1]);

    let replies = producer.pipeline(&["RPUSH queue a b c d", "EXISTS next", "LRANGE queue 0 -1"]);
    assert_eq!(replies, [Value::Integer(4), Value::Integer(0), bulks(&["d"])]);
    assert_eq!(first.read().unwrap(), Value::Bulk("a".into()));
    assert_eq!(chained.read().unwrap(), bulks(&["next", "a"]));
    assert_eq!(second.read().unwrap(), bulks(&["queue", "b"]));
    assert_eq!(third.read().unwrap(), bulks(&["queue", "c"]));
    producer.query("XADD events 1-1 field value").unwrap();
    assert!(matches!(reader.read().unwrap(), Value::Array(_)));
}

#[test]
fn pipelined_pop_that_finds_nothing_holds_back_the_commands_behind_it() {
    check_pipelined_pops(&Cluster::start().server);
}

#[test]
#[ignore = "make test-all"]
fn pipelined_pops_share_commits_through_any_node() {
    let group = Fleet::start(3, &[]);
    let follower = &group.members[(group.wait_stable() + 1) % 3];
    for node in [follower, group.gateway()] {
        check_pipelined_pops(node);
        let mut redis = connect(node);
        redis.query(&format!("RPUSH jobs{}", " job".repeat(200))).unwrap();
        let before = counter(&follower.get("/metrics").text(), "catstore_raft_last_index");
        assert_eq!(redis.pipeline(&["BLPOP jobs 0"; 200]), vec![bulks(&["jobs", "job"]); 200]);
        let commits = counter(&follower.get("/metrics").text(), "catstore_raft_last_index") - before;
        assert!(commits < 50.0, "{commits}");
        redis.query("DEL after").unwrap();
    }
}

fn check_pipelined_pops(node: &Node) {
    let mut other = connect(node);
    let mut redis = connect(node);
    let commands = [
        "RPUSH queue a b",
        "BLPOP queue 0",
        "PING",
        "BRPOP queue 0",
        "BLPOP queue 0",
        "SET after 1",
        "BLPOP after 0",
        "BLPOP empty 0.05",
        "GET after",
    ];
    let encode = |command: &str| encode_command(&command.split(' ').collect::<Vec<_>>());
    redis.send(&commands.map(encode).concat()).unwrap();
    for expected in
        [Value::Integer(2), bulks(&["queue", "a"]), Value::Simple("PONG".into()), bulks(&["queue", "b"])]
    {
        assert_eq!(redis.read().unwrap(), expected);
    }
    wait_until("the client is blocked", || (blocked_clients(node) == 1).then_some(()));
    assert_eq!(other.query("EXISTS after").unwrap(), Value::Integer(0));
    assert!(other.query("CLIENT LIST").unwrap().text().contains("cmd=blpop"));

    other.query("RPUSH queue c").unwrap();
    assert_eq!([redis.read().unwrap(), redis.read().unwrap()], [bulks(&["queue", "c"]), Value::ok()]);
    redis.read().unwrap().assert_error("WRONGTYPE");
    assert_eq!([redis.read().unwrap(), redis.read().unwrap()], [Value::Nil, Value::Bulk("1".into())]);
}

#[test]
fn pause_holds_back_the_commands_behind_a_pipelined_pop() {
    let cluster = Cluster::start();
    let mut other = connect(&cluster.server);
    let mut redis = connect(&cluster.server);
    redis.send(b"BLPOP empty 0\r\nSET after 1\r\n").unwrap();
    wait_until("the client is blocked", || (blocked_clients(&cluster.server) == 1).then_some(()));
    other.query("CLIENT PAUSE 60000 WRITE").unwrap();
    let clients = other.query("CLIENT LIST").unwrap().text();
    let line = clients.lines().find(|line| line.contains("cmd=blpop")).unwrap();
    let id = line.split(['=', ' ']).nth(1).unwrap();
    assert_eq!(other.query(&format!("CLIENT UNBLOCK {id}")).unwrap(), Value::Integer(1));
    assert_eq!(redis.read().unwrap(), Value::Nil);
    assert_eq!(other.query("GET after").unwrap(), Value::Nil);
    other.query("CLIENT UNPAUSE").unwrap();
    assert_eq!(redis.read().unwrap(), Value::ok());
}

#[test]
fn flush_unblocks_consumer_group_reads_but_not_pops() {
    let cluster = Cluster::start();
    let mut redis = connect(&cluster.server);
    for flush in ["FLUSHALL", "FLUSHDB", "EVAL return(redis.call('flushdb')) 0"] {
        redis.query("XGROUP CREATE stream group $ MKSTREAM").unwrap();
        let mut pop = block(&cluster.server, "BLPOP list 0");
        let mut read = block(&cluster.server, "XREADGROUP GROUP group reader BLOCK 0 STREAMS stream >");
        assert_eq!(redis.query(flush).unwrap(), Value::ok());
        assert!(matches!(read.read().unwrap(), Value::Error(_)), "{flush}");
        redis.query("RPUSH list x").unwrap();
        assert_eq!(pop.read().unwrap(), bulks(&["list", "x"]));
    }
}

#[test]
#[ignore = "make test-all"]
fn failover_is_invisible_to_a_waiting_client() {
    let mut group = Fleet::start(3, &[]);
    for signal in [Signal::KILL, Signal::STOP, Signal::TERM] {
        let leader = group.wait_stable();
        let follower = &group.members[(leader + 1) % 3];
        let mut waiters = [group.gateway(), follower].map(|node| block(node, "BLPOP queue 0"));
        let mut reader = block(follower, "XREAD BLOCK 0 STREAMS events $");
        let mut timed = block(group.gateway(), "BLPOP empty 2");

        group.members[leader].signal(signal);
        let mut producer = connect(follower);
        wait_until("there is a new leader", || {
            (producer.query("SET a 1").unwrap() == Value::ok()).then_some(())
        });
        sleep_ms(if signal == Signal::TERM { 500 } else { 0 });
        producer.pipeline(&["XADD events * field value", "RPUSH queue job job"]);
        waiters.iter_mut().for_each(|waiter| assert_eq!(waiter.read().unwrap(), bulks(&["queue", "job"])));
        assert!(matches!(reader.read().unwrap(), Value::Array(_)), "{signal:?}");
        assert_eq!(timed.read().unwrap(), Value::Nil, "{signal:?}");
        group.members[leader].kill_and_restart();
    }
}

#[test]
#[ignore = "make test-all"]
fn elements_are_not_lost_or_duplicated_when_leaders_are_killed() {
    const JOBS_PER_PUSH: usize = 20;
    let mut group = Fleet::start(3, &[]);
    let gateway = group.env.join_new_group(&group.members[0], &PATIENT);
    let port = gateway.port;
    let stop = AtomicBool::new(false);
    let padding = "x".repeat(2000);
    let consume = || {
        let mut client = Redis::connect(port).unwrap();
        let mut jobs = Vec::new();
        loop {
            let was_stopped = stop.load(Ordering::Relaxed);
            match client.query("BLPOP queue 3").unwrap() {
                Value::Array(mut reply) => jobs.push(reply.remove(1)),
                Value::Nil if was_stopped => return jobs,
                reply => assert_eq!(reply, Value::Nil),
            }
        }
    };
    let produce = || {
        let mut client = Redis::connect(port).unwrap();
        let mut acknowledged = Vec::new();
        for round in (0..).take_while(|_| !stop.load(Ordering::Relaxed)) {
            let jobs: Vec<String> = (0..JOBS_PER_PUSH).map(|job| format!("{round}.{job}{padding}")).collect();
            if let Value::Integer(_) = client.query(&format!("RPUSH queue {}", jobs.join(" "))).unwrap() {
                acknowledged.extend(jobs);
            }
            sleep_ms(10);
        }
        acknowledged
    };
    let (acknowledged, popped) = std::thread::scope(|scope| {
        let producer = scope.spawn(produce);
        let consumers = [(); 8].map(|()| scope.spawn(consume));
        for _ in 0..4 {
            // Let each leader serve the clients. Back-to-back elections are one long outage to them, and a blocking
            // command fails if an outage lasts much longer than its timeout.
            group.wait_stable_under_load();
            sleep_ms(500);
            let leader = group.wait_stable_under_load();
            group.members[leader].kill_and_restart();
        }
        group.wait_stable_under_load();
        stop.store(true, Ordering::Relaxed);
        let acknowledged = producer.join().unwrap();
        let popped = consumers.into_iter().flat_map(|consumer| consumer.join().unwrap());
        (acknowledged, popped.chain(consume()).collect::<Vec<_>>())
    });
    let mut distinct = BTreeSet::new();
    for job in popped {
        let Value::Bulk(job) = job else { panic!("{job:?}") };
        assert!(distinct.insert(job), "a job was popped twice");
    }
    let lost = acknowledged.iter().filter(|job| !distinct.contains(job.as_bytes())).count();
    assert!(lost == 0 && acknowledged.len() > 100, "{lost} of {} jobs were lost", acknowledged.len());
}

#[test]
#[ignore = "make test-all"]
fn waiter_is_served_after_its_key_migrates() {
    let env = TestEnv::new();
    let first = env.server(&[]);
    // `a` moves to the second group, and `b` stays.
    let mut waiters = ["BLPOP a 0", "BLPOP b 0"].map(|command| block(&first, command));
    let second = env.join_new_group(&first, &[]);
    wait_until("both groups own slots", || {
        (slot_counts(first.port) == (vec![(0, 8192), (1, 8192)], 0)).then_some(())
    });
    connect(&second).pipeline(&["RPUSH a 1", "RPUSH b 2"]);
    assert_eq!(
        waiters.each_mut().map(|waiter| waiter.read().unwrap()),
        [bulks(&["a", "1"]), bulks(&["b", "2"])]
    );
}

#[test]
#[ignore = "make test-all"]
fn waiters_delay_neither_other_requests_nor_shutdown() {
    if !catstore_harness::allows_clients(2100) {
        return;
    }
    let _turn = catstore_harness::heavy_test();
    let mut cluster = Cluster::start();
    let mut waiters: Vec<Redis> = (0..2100).map(|_| connect(cluster.gateway())).collect();
    waiters.iter_mut().for_each(|waiter| waiter.send(&encode_command(&["BLPOP", "queue", "0"])).unwrap());
    wait_until("all clients are blocked", || {
        (blocked_clients(cluster.gateway()) == waiters.len()).then_some(())
    });
    let mut local = block(&cluster.server, "BLPOP queue 0");
    assert_eq!(connect(cluster.gateway()).query("SET key value").unwrap(), Value::ok());

    cluster.server.stop();
    assert!(!cluster.server.log().contains("timed out waiting for requests"));
    assert!(local.read().is_err());
    cluster.server.restart();
    connect(&cluster.server).query(&format!("RPUSH queue{}", " job".repeat(waiters.len()))).unwrap();
    waiters.iter_mut().for_each(|waiter| assert_eq!(waiter.read().unwrap(), bulks(&["queue", "job"])));
}

#[test]
fn pause_holds_writes_back_until_it_ends() {
    let cluster = Cluster::start();
    let [mut operator, mut patient, mut impatient] = [(); 3].map(|()| connect(&cluster.server));
    patient.pipeline(&["MULTI", "INCR n"]);
    assert_eq!(operator.query("CLIENT PAUSE 600000 WRITE").unwrap(), Value::ok());
    patient.send(b"EXEC\r\n").and(impatient.send(b"GET n\r\nINCR n\r\n")).unwrap();
    assert_eq!(impatient.read().unwrap(), Value::Nil);
    wait_until("both clients wait", || (blocked_clients(&cluster.server) == 2).then_some(()));
    drop(impatient);
    wait_until("one has given up", || (blocked_clients(&cluster.server) == 1).then_some(()));
    assert_eq!(operator.pipeline(&["GET n", "CLIENT UNPAUSE"]), [Value::Nil, Value::ok()]);
    assert_eq!(patient.read().unwrap(), Value::Array(vec![Value::Integer(1)]));
    assert_eq!(operator.pipeline(&["CLIENT PAUSE 50", "INCR n"]), [Value::ok(), Value::Integer(2)]);
}

#[test]
fn read_token_waits_for_large_entries_but_not_on_countless_streams() {
    use catstore_harness::tenants::{READER, TenantCluster, WRITER};
    let cluster = TenantCluster::start(1);
    let mut reader = READER.connect(&cluster.servers[0]);
    let value = "v".repeat(3 << 20);
    reader.send(&encode_command(&["XREAD", "BLOCK", "0", "STREAMS", "stream", "0"])).unwrap();
    WRITER.connect(&cluster.servers[0]).call(&["XADD", "stream", "1-1", "f", &value]);
    assert!(reader.read().unwrap().text() == format!("stream 1-1 f {value}"));
    let many = format!("XREAD BLOCK 0 STREAMS{}{}", " other".repeat(5000), " $".repeat(5000));
    reader.query(&many).unwrap().assert_error("too expensive for a read token");
}
