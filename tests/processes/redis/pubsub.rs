//! Pub/sub across nodes, in transactions, and with failing nodes and subscribers.

use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::tenants::{BYSTANDER, TENANT_READER, TENANT_WRITER, TenantCluster};
use catstore_harness::{Cluster, Fleet, Node, wait_until};
use rustix::process::Signal;
use std::time::{Duration, Instant};

/// How long a publisher waits for a node that does not reply.
const PEER_TIMEOUT: Duration = Duration::from_millis(700);

fn bulk(text: &str) -> Value {
    Value::Bulk(text.into())
}

fn connect(node: &Node) -> Redis {
    Redis::connect(node.port).unwrap()
}

fn subscribe(node: &Node, command: &str) -> Redis {
    let mut client = connect(node);
    assert!(matches!(client.query(command).unwrap(), Value::Array(_)));
    client
}

fn next_payload(subscriber: &mut Redis) -> Value {
    let Value::Array(mut message) = subscriber.read().unwrap() else { panic!("not a message") };
    message.pop().unwrap()
}

#[test]
fn messages_reach_every_node_in_order_and_only_after_the_commit() {
    let group = Fleet::start(3, &[]);
    let nodes: Vec<&Node> = group.named_nodes().into_iter().map(|(_, node)| node).collect();
    let mut subscribers: Vec<Redis> = nodes.iter().map(|node| subscribe(node, "SUBSCRIBE news")).collect();
    subscribers.push(subscribe(group.gateway(), "PSUBSCRIBE n*s"));
    for node in nodes {
        let mut publisher = connect(node);
        let commands: Vec<String> = (0..300).map(|number| format!("PUBLISH news {number}")).collect();
        assert_eq!(publisher.pipeline(&commands), vec![Value::Integer(5); 300]);
        let replies = publisher.pipeline(&["PUBSUB NUMSUB news", "PUBSUB CHANNELS n*", "PUBSUB NUMPAT"]);
        let subscriptions = Value::Array(vec![bulk("news"), Value::Integer(4)]);
        assert_eq!(replies, [subscriptions, Value::Array(vec![bulk("news")]), Value::Integer(1)]);

        publisher.pipeline(&["WATCH key", "INCR key"]);
        assert_eq!(publisher.transaction(&["PUBLISH news aborted"]), Value::Nil);
        let too_large = format!("PUBLISH {} message", "x".repeat(2000));
        publisher.transaction(&["PUBLISH news aborted", &too_large]).assert_error("limited to 1024 bytes");
        let replies = publisher.transaction(&["SET key 1", "PUBLISH news committed"]);
        assert_eq!(replies, Value::Array(vec![Value::ok(), Value::Integer(5)]));
        for subscriber in &mut subscribers {
            (0..300).for_each(|number| assert_eq!(next_payload(subscriber), bulk(&number.to_string())));
            assert_eq!(next_payload(subscriber), bulk("committed"));
        }
    }
    subscribers[0].query("GET key").unwrap().assert_error("allowed in this context");
    assert_eq!(subscribers[0].pipeline(&["RESET", "GET key"])[1], bulk("1"));
}

/// Returns the next payload, or `None` if the connection is closed.
fn next_or_closed(subscriber: &mut Redis) -> Option<Value> {
    let Value::Array(mut message) = subscriber.read().ok()? else { panic!("not a message") };
    message.pop()
}

#[test]
#[ignore = "make test-all"]
fn subscriber_is_disconnected_exactly_if_its_message_ends_with_another_server() {
    let mut fleet = Fleet::start(3, &[]);
    let leader = fleet.wait_stable();
    let [source, stalled] = fleet.followers(leader)[..] else { panic!("there are two followers") };
    let mut subscriber = subscribe(&fleet.members[stalled], "SUBSCRIBE news");

    // Neither a restart nor a crash matters if the subscriber has everything.
    for end in [Node::stop, Node::kill] {
        connect(&fleet.members[source]).query("PUBLISH news before").unwrap();
        end(&mut fleet.members[source]);
        fleet.members[source].restart();
        fleet.wait_stable();
        catstore_harness::sleep_ms(1000);
        connect(&fleet.members[source]).query("PUBLISH news after").unwrap();
        assert_eq!([(); 2].map(|()| next_payload(&mut subscriber)), [bulk("before"), bulk("after")]);
    }

    // The first message may still reach the socket of the stalled server.
    fleet.members[stalled].signal(Signal::STOP);
    for payload in ["first", "second"] {
        let reply = connect(&fleet.members[source]).query(&format!("PUBLISH news {payload}")).unwrap();
        assert_eq!(reply, Value::Integer(0));
    }
    fleet.members[source].kill();
    fleet.members[stalled].signal(Signal::CONT);
    let mut publisher = connect(&fleet.members[leader]);
    let deadline = Instant::now() + Duration::from_secs(30);
    while next_after_a_ping(&mut publisher, &mut subscriber).is_some() {
        assert!(Instant::now() < deadline, "the subscriber misses a message, and stays connected");
    }
}

fn next_after_a_ping(publisher: &mut Redis, subscriber: &mut Redis) -> Option<Value> {
    catstore_harness::sleep_ms(50);
    publisher.query("PUBLISH news ping").unwrap();
    next_or_closed(subscriber)
}

#[test]
#[ignore = "make test-all"]
fn subscriber_to_notifications_is_disconnected_while_its_watch_cannot_start() {
    let cluster = Cluster::start();
    let mut second = cluster.add_group();
    catstore_harness::moves::move_database(&cluster.env, &cluster.server.address(), &[&cluster.server], 1, 1);
    let mut client = connect(&cluster.server);
    assert_eq!(client.query("CONFIG SET notify-keyspace-events KA").unwrap(), Value::ok());
    second.kill();

    let mut of_all = subscribe(&cluster.server, "PSUBSCRIBE __key*");
    let mut of_the_healthy = subscribe(&cluster.server, "PSUBSCRIBE __keyspace@0__:*");
    of_all.0.get_ref().set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    client.query("SET a 1").unwrap();
    let end = std::iter::repeat_with(|| of_all.read()).find_map(Result::err).unwrap();
    assert_eq!(end.kind(), std::io::ErrorKind::UnexpectedEof);
    client.query("DEL a").unwrap();
    assert_eq!([(); 2].map(|()| next_payload(&mut of_the_healthy)), [bulk("set"), bulk("del")]);
}

/// Returns the CPU time, in clock ticks, that the network threads of `node` have used, and that all threads have.
fn cpu_ticks(node: &Node) -> (u64, u64) {
    let read = |path: std::path::PathBuf| {
        let status = std::fs::read_to_string(path.join("stat")).unwrap_or_default();
        let fields = status.rsplit_once(") ").unwrap_or_default().1.split(' ');
        (status.contains("(actix-"), fields.skip(11).take(2).flat_map(str::parse::<u64>).sum::<u64>())
    };
    let process = std::path::Path::new("/proc").join(node.pid().to_string());
    let threads = std::fs::read_dir(process.join("task")).unwrap().map(|entry| read(entry.unwrap().path()));
    (threads.filter(|(is_network, _)| *is_network).map(|(_, ticks)| ticks).sum(), read(process).1)
}

#[test]
#[ignore = "make test-all"]
fn expensive_patterns_are_not_matched_on_network_threads() {
    let cluster = Cluster::start();
    let channel = |number: usize| format!("{}{number}", "a".repeat(1000));
    let pattern = |number: usize| format!("*[{}]{number}", "b".repeat(240));
    let _idle: Vec<Redis> = (0..10)
        .flat_map(|number| {
            [format!("SUBSCRIBE {}", channel(100 + number)), format!("PSUBSCRIBE {}", pattern(number))]
        })
        .map(|command| subscribe(&cluster.server, &command))
        .collect();
    let mut subscriber = subscribe(&cluster.server, "PSUBSCRIBE *");
    let publish: Vec<String> =
        (0..10).map(|number| format!("PUBLISH {} {number}", channel(number))).collect();
    let list = vec![format!("PUBSUB CHANNELS {}", pattern(0)); 10];
    for node in [&cluster.server, cluster.gateway()] {
        for commands in [&publish, &list] {
            let before = cpu_ticks(&cluster.server);
            connect(node).pipeline(commands);
            let after = cpu_ticks(&cluster.server);
            assert!(2 * (after.0 - before.0) <= after.1 - before.1, "{before:?} {after:?}");
        }
        (0..10).for_each(|number| assert_eq!(next_payload(&mut subscriber), bulk(&number.to_string())));
    }
}

#[test]
#[ignore = "make test-all"]
fn failed_node_does_not_slow_publishers_and_receives_messages_after_restart() {
    let mut group = Fleet::start(3, &[]);
    for signal in [Signal::KILL, Signal::STOP] {
        let leader = group.wait_stable();
        let mut subscriber = subscribe(&group.members[(leader + 1) % 3], "SUBSCRIBE news");
        let mut publisher = connect(group.gateway());
        group.members[leader].signal(signal);
        let mut timeouts = 0;
        for number in 0..200 {
            let started = Instant::now();
            assert_eq!(publisher.query(&format!("PUBLISH news {number}")).unwrap(), Value::Integer(1));
            timeouts += usize::from(started.elapsed() >= PEER_TIMEOUT);
            assert!(timeouts < 10, "{signal:?}: the publisher keeps waiting for the failed node");
            assert_eq!(next_payload(&mut subscriber), bulk(&number.to_string()));
        }

        group.members[leader].kill_and_restart();
        let mut returned = subscribe(&group.members[leader], "SUBSCRIBE other");
        publisher.query("PUBLISH other first").unwrap();
        assert_eq!(next_payload(&mut returned), bulk("first"));
        wait_until("the node is counted again", || {
            (publisher.query("PUBLISH other again").unwrap() == Value::Integer(1)).then_some(())
        });
    }
}

#[test]
#[ignore = "make test-all"]
fn slow_subscriber_is_disconnected() {
    let cluster = Cluster::start();
    let [mut slow, mut fast] = [(); 2].map(|()| subscribe(&cluster.server, "SUBSCRIBE news"));
    let mut publisher = connect(cluster.gateway());
    let payload = "x".repeat(1 << 20);
    for _ in 0..64 {
        publisher.call(&["PUBLISH", "news", &payload]);
        assert!(next_payload(&mut fast) == bulk(&payload));
    }
    let subscriptions = Value::Array(vec![bulk("news"), Value::Integer(1)]);
    assert_eq!(publisher.query("PUBSUB NUMSUB news").unwrap(), subscriptions);
    assert!(std::iter::from_fn(|| slow.read().ok()).count() < 32);
}

#[test]
fn tokens_apply_to_channels_and_patterns() {
    let cluster = TenantCluster::start(1);
    let [mut reader, mut writer, mut bystander] = [TENANT_READER, TENANT_WRITER, BYSTANDER].map(|token| {
        let mut client = connect(cluster.gateway());
        assert_eq!(client.call(&["AUTH", token.secret]), Value::ok());
        client
    });
    reader.query("PUBLISH t/a x").unwrap().assert_error("NOPERM");
    bystander.query("SUBSCRIBE t/a").unwrap();
    reader.query("PSUBSCRIBE t/*").unwrap();
    let replies = writer.pipeline(&["PUBSUB CHANNELS", "PUBLISH t/a x"]);
    assert_eq!(replies, [Value::Array(Vec::new()), Value::Integer(1)]);
    assert_eq!(next_payload(&mut reader), bulk("x"));
}

#[test]
fn notifications_keep_their_order_across_the_numbers_of_an_application() {
    let cluster = catstore_harness::Cluster::start();
    let created = cluster.run(&["database", "create", "shop", "--json"]).assert_exit(0).json();
    cluster.run(&["database", "create", "shop/1"]).assert_exit(0);
    let [mut writer, mut subscriber] = [(); 2].map(|()| Redis::connect(cluster.server.port).unwrap());
    let login = format!("AUTH {}", created["token"].as_str().unwrap());
    writer.pipeline(&[&login, "CONFIG SET notify-keyspace-events E$"]);
    subscriber.pipeline(&[&login, "PSUBSCRIBE __keyevent*"]);
    writer.transaction(&Vec::from_iter(
        (0..20).flat_map(|step| [format!("SELECT {}", step % 2), format!("SET {step} x")]),
    ));
    for step in 0..20 {
        assert_eq!(
            subscriber.read().unwrap().text(),
            format!("pmessage __keyevent* __keyevent@{}__:set {step}", step % 2)
        );
    }
}
