//! Client-side caching and keyspace notifications, through every node and across failures.

use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::tenants::{ADMIN, BYSTANDER, TENANT_READER, TENANT_WRITER, TenantCluster};
use catstore_harness::{
    Cluster, Fleet, Node, Rng, SplitCluster, TestEnv, WAIT_TIMEOUT, slot_counts, wait_until,
};
use std::collections::HashMap;
use std::time::Instant;

const KEYS: u64 = 20;

fn bulk(text: &str) -> Value {
    Value::Bulk(text.into())
}

fn connect(node: &Node, commands: &[&str]) -> Redis {
    let mut client = Redis::connect(node.port).unwrap();
    for reply in client.pipeline(commands) {
        assert!(!matches!(reply, Value::Error(_)), "{reply:?}");
    }
    client
}

fn next_payload(subscriber: &mut Redis) -> Value {
    let Value::Array(mut message) = subscriber.read().unwrap() else { panic!("not a message") };
    message.pop().unwrap()
}

/// A client that keeps every value until it is invalidated.
struct Cache {
    reader: Redis,
    invalidations: Redis,
    values: HashMap<Vec<u8>, Value>,
}

impl Cache {
    fn connect(node: &Node) -> Cache {
        let mut invalidations = connect(node, &[]);
        let Value::Integer(id) = invalidations.query("CLIENT ID").unwrap() else { panic!() };
        invalidations.query("SUBSCRIBE __redis__:invalidate").unwrap();
        let reader = connect(node, &[&format!("CLIENT TRACKING ON REDIRECT {id}")]);
        Cache { reader, invalidations, values: HashMap::new() }
    }

    /// Returns `None` if the key cannot be read at the moment.
    fn get(&mut self, key: &str) -> Option<Value> {
        let mut payload = self.invalidations.query("PING").unwrap();
        while let Value::Array(message) = &payload
            && message[0] != bulk("pong")
        {
            match &message[2] {
                Value::Array(keys) => self.values.retain(|key, _| !keys.contains(&Value::Bulk(key.clone()))),
                _ => self.values.clear(),
            }
            payload = self.invalidations.read().unwrap();
        }
        if !self.values.contains_key(key.as_bytes()) {
            let value =
                Some(self.reader.call(&["GET", key])).filter(|value| !matches!(value, Value::Error(_)))?;
            self.values.insert(key.into(), value);
        }
        self.values.get(key.as_bytes()).cloned()
    }
}

/// Races writes with cached reads for as long as `is_done` says, and then expects every cache to catch up.
fn churn(writer: &Node, caches: &mut [Cache], mut is_done: impl FnMut(u64) -> bool) {
    let mut writer = connect(writer, &[]);
    let mut rng = Rng::from_env();
    let start = Instant::now();
    for _ in (0..).take_while(|step| !is_done(*step)) {
        assert!(start.elapsed() < WAIT_TIMEOUT, "timed out");
        let key = format!("key{}", rng.below(KEYS));
        let command = if rng.below(8) == 0 { "DEL" } else { "INCR" };
        writer.send(format!("{command} {key}\r\n").as_bytes()).unwrap();
        caches.iter_mut().for_each(|cache| drop(cache.get(&key)));
        writer.read().unwrap();
    }
    for key in (0..KEYS).map(|number| format!("key{number}")) {
        for cache in &mut *caches {
            wait_until("the cache is current", || {
                (cache.get(&key)? == writer.call(&["GET", &key])).then_some(())
            });
        }
    }
}

#[test]
#[ignore = "make test-all"]
fn no_cached_value_stays_stale_when_a_node_is_killed() {
    let mut group = Fleet::start(3, &[]);
    for offset in 0..2 {
        let victim = (group.wait_stable() + offset) % 3;
        let mut killed = group.members.remove(victim);
        let mut caches = [group.gateway(), &group.members[0], &group.members[1]].map(Cache::connect);
        churn(&group.members[0], &mut caches, |step| {
            if step == 100 {
                killed.kill();
            }
            step == 200
        });
        killed.restart();
        group.members.insert(victim, killed);
    }
}

#[test]
#[ignore = "make test-all"]
fn caches_need_no_master() {
    let mut cluster = SplitCluster::start();
    let clone = cluster.env.worker_with(&cluster.master, &["--clone", "0"]);
    let mut caches = [Cache::connect(&clone)];
    cluster.master.kill();
    churn(&cluster.worker, &mut caches, |step| step == 100);
}

#[test]
#[ignore = "make test-all"]
fn caches_and_subscribers_follow_keys_to_a_new_group() {
    let env = TestEnv::new();
    let cluster = Cluster::of(env.server(&[]), env);
    let replica = cluster.add_replica();
    let mut subscriber = connect(&replica, &["SUBSCRIBE __keyevent@0__:set"]);
    let mut client = connect(&cluster.server, &["CONFIG SET notify-keyspace-events E$", "FLUSHALL"]);
    let mut caches = [&replica, &cluster.server].map(Cache::connect);
    churn(&cluster.server, &mut caches, |step| step == 50);
    let second = cluster.add_group();
    churn(&cluster.server, &mut caches, |_| {
        slot_counts(cluster.server.port) == (vec![(0, 8192), (2, 8192)], 0)
    });
    churn(&second, &mut caches, |step| step == 100);
    for key in (0..KEYS).map(|number| format!("key{number}")) {
        assert_eq!(client.call(&["SET", &key, "1"]), Value::ok());
        assert_eq!(next_payload(&mut subscriber), bulk(&key));
    }
}

#[test]
#[ignore = "make test-all"]
fn caches_are_flushed_while_their_node_cannot_hear_of_changes() {
    let cluster = Cluster::start();
    let mut cache = Cache::connect(cluster.gateway());
    assert_eq!(cache.get("key"), Some(Value::Nil));
    cluster.server.signal(rustix::process::Signal::STOP);
    assert_eq!(next_payload(&mut cache.invalidations), Value::Nil);
}

#[test]
#[ignore = "make test-all"]
fn notifications_continue_after_a_failover() {
    let mut group = Fleet::start(3, &[]);
    let mut client = connect(group.gateway(), &["CONFIG SET notify-keyspace-events Ex"]);
    let leader = group.wait_stable();
    let nodes = [group.gateway(), &group.members[(leader + 1) % 3]];
    let mut subscribers = nodes.map(|node| connect(node, &["PSUBSCRIBE __keyevent@*__:expired"]));
    assert_eq!(client.query("SET session x PX 1000").unwrap(), Value::ok());
    group.members[leader].kill();
    subscribers.iter_mut().for_each(|subscriber| assert_eq!(next_payload(subscriber), bulk("session")));
}

#[test]
#[ignore = "make test-all"]
fn slow_patterns_delay_only_the_notifications_of_their_tenant() {
    let cluster = TenantCluster::start(1);
    let node = &cluster.servers[0];
    let mut admin = ADMIN.connect(node);
    for token in [BYSTANDER, TENANT_WRITER] {
        assert_eq!(token.connect(node).query("CONFIG SET notify-keyspace-events KA").unwrap(), Value::ok());
    }
    let mut other = connect(node, &[&format!("AUTH {}", BYSTANDER.secret), "PSUBSCRIBE __key*"]);
    let mut slow = connect(node, &[&format!("AUTH {}", TENANT_READER.secret), "PSUBSCRIBE __key*:t/last"]);
    (0..20).for_each(|number| drop(slow.query(&format!("PSUBSCRIBE __key*{}b{number}", "a".repeat(240)))));
    // Matching these takes minutes.
    let pairs: String = (0..2000).map(|number| format!(" t/{number}{} v", "a".repeat(4000))).collect();
    admin.pipeline(&[&format!("MSET{pairs}"), "SET t/last 1", "SELECT 2", "SET b/key 1"]);
    assert_eq!(next_payload(&mut other), bulk("set"));
    assert_eq!(slow.query("PING").unwrap().text(), "pong ");
}

#[test]
fn database_token_hears_only_of_its_own_keys() {
    let cluster = TenantCluster::start(1);
    let node = &cluster.servers[0];
    let log_in = format!("AUTH {}", TENANT_READER.secret);
    let mut admin = ADMIN.connect(node);
    for token in [ADMIN, TENANT_WRITER] {
        assert_eq!(token.connect(node).query("CONFIG SET notify-keyspace-events KEA").unwrap(), Value::ok());
    }
    let mut by_event = connect(node, &[&log_in, "SUBSCRIBE __keyevent@0__:set"]);
    let mut by_key = connect(node, &[&log_in, "PSUBSCRIBE __keyspace@*"]);
    let mut invalidations = connect(node, &[&log_in]);
    let Value::Integer(id) = invalidations.query("CLIENT ID").unwrap() else { panic!() };
    invalidations.query("SUBSCRIBE __redis__:invalidate").unwrap();
    let mut tracker = connect(node, &[&log_in, &format!("CLIENT TRACKING ON BCAST REDIRECT {id}")]);

    admin.query(&format!("CLIENT TRACKING ON REDIRECT {id}")).unwrap().assert_error("does not exist");
    tracker.query("CONFIG SET notify-keyspace-events K").unwrap().assert_error("NOPERM");
    admin.pipeline(&["SELECT 2", "SET secret 1", "DEL secret", "PUBLISH __redis__:invalidate forged"]);
    admin.pipeline(&["SELECT 0", "SET t/own 1"]);
    assert_eq!(next_payload(&mut by_event), bulk("t/own"));
    let Value::Array(message) = by_key.read().unwrap() else { panic!() };
    assert_eq!(message[2], bulk("__keyspace@0__:t/own"));
    assert_eq!(next_payload(&mut invalidations), Value::Array(vec![bulk("t/own")]));

    // A pooled connection that changes its token stops getting the names of the previous one.
    invalidations.pipeline(&[
        "RESET",
        &format!("AUTH {}", BYSTANDER.secret),
        "SUBSCRIBE __redis__:invalidate",
    ]);
    admin.query("SET t/own 2").unwrap();
    assert_eq!(next_payload(&mut invalidations), Value::Nil);
}

#[test]
#[ignore = "make test-all"]
fn reads_that_block_or_follow_client_caching_in_a_transaction_are_invalidated() {
    let cluster = Cluster::start();
    let mut writer = connect(cluster.gateway(), &["XADD stream 1 f v"]);
    let mut cache = Cache::connect(&cluster.server);
    cache.reader.query("XREAD BLOCK 10 STREAMS stream 0").unwrap();
    writer.query("XADD stream 2 f v").unwrap();
    assert_eq!(next_payload(&mut cache.invalidations), Value::Array(vec![bulk("stream")]));

    let Value::Integer(id) = cache.reader.query("CLIENT GETREDIR").unwrap() else { panic!() };
    cache.reader.query(&format!("CLIENT TRACKING ON OPTIN REDIRECT {id}")).unwrap();
    cache.reader.transaction(&["CLIENT CACHING YES", "GET key"]);
    assert_eq!(next_payload(&mut cache.invalidations), Value::Nil);
}

#[test]
fn client_can_track_thousands_of_prefixes() {
    let cluster = catstore_harness::Cluster::start();
    let track = |count: usize| {
        let prefixes = String::from_iter((0..count).map(|number| format!(" PREFIX user:{number}:")));
        let mut redis = Redis::connect(cluster.server.port).unwrap();
        redis.query(&format!("CLIENT TRACKING ON BCAST{prefixes}")).unwrap()
    };
    assert_eq!(track(16_384), Value::ok());
    track(16_385).assert_error("16384");
}
