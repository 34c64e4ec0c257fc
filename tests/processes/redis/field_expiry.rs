//! The TTLs of hash fields survive migrations and backups, and their end reaches subscribers and caches.

use catstore_harness::fake_clock::FakeClock;
use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::{Cluster, TestEnv, free_port, slot_counts, wait_until};

#[test]
#[ignore = "make test-all"]
fn ttls_survive_a_migration_to_another_clock_and_a_backup() {
    let env = TestEnv::new();
    let Some(clock) = FakeClock::new(&env) else { return };
    // The group clock does not follow the wall clock back, and so is an hour ahead of the next group's.
    clock.set_offset("+1h");
    let cluster = Cluster::of(clock.apply_to(env.node_spec("server", free_port(), &[])).spawn(), env);
    let mut client = Redis::connect(cluster.server.port).unwrap();
    client.query("SET first 1").unwrap();
    clock.set_offset("+0");
    client.query("SET first 2").unwrap();
    let keys: Vec<String> = (0..20).map(|number| format!("hash{number}")).collect();
    for key in &keys {
        client.pipeline(&[format!("HSET {key} kept 1"), format!("HSETEX {key} EX 1000 FIELDS 1 late 1")]);
    }
    let check = |client: &mut Redis| {
        for key in &keys {
            let ttls = client.query(&format!("HTTL {key} FIELDS 2 kept late")).unwrap().text();
            let ttl: u64 = ttls.strip_prefix("-1 ").and_then(|ttl| ttl.parse().ok()).expect(&ttls);
            assert!((880..=1000).contains(&ttl), "{key}: {ttl}");
        }
    };
    let _second = cluster.add_group();
    wait_until("the slots are balanced", || {
        (slot_counts(cluster.server.port) == (vec![(0, 8192), (1, 8192)], 0)).then_some(())
    });
    check(&mut client);
    let archive = cluster.env.path("keys.tar");
    cluster.run(&["backup", archive.to_str().unwrap()]).assert_exit(0);
    client.query("FLUSHALL").unwrap();
    cluster.run(&["restore", archive.to_str().unwrap()]).assert_exit(0);
    check(&mut client);
    let items = cluster.server.get("/kv/hash0").json()["items"].clone();
    assert!(items[0]["expires_at_ms"].is_null() && items[1]["expires_at_ms"].is_u64(), "{items}");
    cluster.run(&["verify"]).assert_exit(0);
}

#[test]
#[ignore = "make test-all"]
fn expiry_notifies_subscribers_and_invalidates_caches() {
    let cluster = Cluster::start();
    let [mut client, mut events, mut cache] =
        [(); 3].map(|()| Redis::connect(cluster.gateway().port).unwrap());
    let id = cache.query("CLIENT ID").unwrap().text();
    cache.query("SUBSCRIBE __redis__:invalidate").unwrap();
    events.query("SUBSCRIBE __keyspace@0__:h").unwrap();
    client.pipeline(&["CONFIG SET notify-keyspace-events KA", &format!("CLIENT TRACKING ON REDIRECT {id}")]);
    client.pipeline(&["HSETEX h PX 1000 FIELDS 1 a 1", "HSETEX h PX 8000 FIELDS 1 b 1", "HGETALL h"]);
    assert_eq!(cache.read().unwrap().text(), "message __redis__:invalidate h");
    let names = [(); 7].map(|()| events.read().unwrap().text().replace("message __keyspace@0__:h ", ""));
    assert_eq!(names.join(" "), "hset hexpire hset hexpire hexpired hexpired del");
    assert_eq!(client.query("DBSIZE").unwrap(), Value::Integer(0));
}
