//! The target of a migration must not expire its copy of a key, because the TTL may have changed on the source
//! since the key was copied.

use catstore_client::api::slots::{HASH_SLOT_COUNT, slot};
use catstore_harness::fleet::worker_status;
use catstore_harness::redis_client::{Redis, Value, encode_command};
use catstore_harness::{Rng, TestEnv, slot_counts, wait_until};

/// Whichever half of the slots moves, it includes the slot of exactly one of these tags.
const TAGS: [&str; 2] = ["b", "a"];

#[test]
#[ignore = "make test-all"]
fn values_survive_ttl_changes_while_their_slots_are_copied() {
    assert_eq!(TAGS.map(|tag| slot(tag.as_bytes()) < HASH_SLOT_COUNT / 2), [true, false]);
    let env = TestEnv::new();
    let source = env.server(&[]);
    source.stop_rebalancing();
    source.set_move_rate(1_000_000);
    let target = env.join_new_group(&source, &[]);
    let mut redis = Redis::connect(source.port).unwrap();
    let mut rng = Rng::new(1);
    let chunked = rng.bytes((1 << 20) + 1000);
    let filler = rng.bytes(512 << 10);
    let keys = |name: &str| TAGS.map(|tag| format!("{{{tag}}}{name}"));
    let mut run_for_each_tag = |command: &str, name: &str, argument: &[u8]| {
        keys(name).map(|key| {
            let args = [command.as_bytes(), key.as_bytes(), argument];
            redis.send(&encode_command(&args[..if argument.is_empty() { 2 } else { 3 }])).unwrap();
            redis.read().unwrap()
        })
    };
    let ok = [Value::Simple("OK".into()), Value::Simple("OK".into())];
    let changed = [Value::Integer(1), Value::Integer(1)];

    // Keys are copied in order, so the filler keys prolong the migration until the copied TTLs have expired.
    for number in 0..34 {
        assert_eq!(run_for_each_tag("SET", &format!("~filler{number}"), &filler), ok);
    }
    let names = ["expired", "extended", "overwritten", "persisted"];
    for name in names {
        assert_eq!(run_for_each_tag("SET", name, &chunked), ok);
    }
    wait_until("the second group can take slots", || {
        let plan = env.run_at(&source, &["rebalance", "--dry-run"]);
        plan.text().contains("8192 slots").then_some(())
    });
    for name in names {
        assert_eq!(run_for_each_tag("EXPIRE", name, b"16"), changed);
    }
    env.run_at(&source, &["rebalance", "--no-wait"]).assert_exit(0);
    wait_until("the target has the keys with their TTLs", || {
        (worker_status(&target)["bytes"].as_u64()? > 4 << 20).then_some(())
    });
    assert_eq!(run_for_each_tag("PERSIST", "persisted", b""), changed);
    assert_eq!(run_for_each_tag("EXPIRE", "extended", b"3600"), changed);
    assert_eq!(run_for_each_tag("SET", "overwritten", b"short"), ok);
    wait_until("the migration is finished", || {
        (slot_counts(source.port) == (vec![(0, 8192), (1, 8192)], 0)).then_some(())
    });

    // The imported key that did expire is removed, and so are all unreferenced chunks.
    wait_until("garbage collection has finished on the target", || {
        let status = worker_status(&target);
        (status["keys"] == 34 + 3 && status["unreferenced_bytes"] == 0).then_some(())
    });
    for key in keys("persisted").into_iter().chain(keys("extended")) {
        source.assert_value(key, &chunked);
    }
    for key in keys("overwritten") {
        source.assert_value(key, "short");
    }
}
