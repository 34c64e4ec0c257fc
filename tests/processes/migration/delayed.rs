//! A migration whose target is paused must not make any key expire early.

use catstore_harness::fleet::worker_status;
use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::{TestEnv, sleep_ms, slot_counts, wait_until};
use rustix::process::Signal;
use std::time::Instant;

#[test]
#[ignore = "make test-all"]
fn paused_target_does_not_shorten_ttls() {
    const TTL_MS: i64 = 600_000;
    let env = TestEnv::new();
    let source = env.server(&[]);
    source.stop_rebalancing();
    source.set_move_rate(1_000_000);
    let target = env.join_new_group(&source, &[]);
    let mut redis = Redis::connect(source.port).unwrap();
    // Keys are copied in order, so the filler keys come last. Only one hash tag's slot is migrated.
    let tags = ["{a}", "{b}"];
    let filler = "v".repeat(512 << 10);
    let began = Instant::now();
    for tag in tags {
        assert_eq!(redis.query(&format!("SET {tag}key 1 PX {TTL_MS}")).unwrap(), Value::ok());
        for number in 0..8 {
            assert_eq!(redis.call(&["SET", &format!("{tag}~{number}"), &filler]), Value::ok());
        }
    }
    wait_until("the second group can take slots", || {
        env.run_at(&source, &["rebalance", "--dry-run"]).text().contains("8192 slots").then_some(())
    });
    env.run_at(&source, &["rebalance", "--no-wait"]).assert_exit(0);
    wait_until("the copy has begun", || (worker_status(&target)["keys"].as_u64()? > 0).then_some(()));
    target.signal(Signal::STOP);
    sleep_ms(4500);
    target.signal(Signal::CONT);
    wait_until("the migration is finished", || {
        (slot_counts(source.port) == (vec![(0, 8192), (1, 8192)], 0)).then_some(())
    });

    for tag in tags {
        let reply = redis.query(&format!("PTTL {tag}key")).unwrap();
        let at_least = TTL_MS - began.elapsed().as_millis() as i64 - 100;
        assert!(matches!(reply, Value::Integer(ttl) if ttl >= at_least), "{tag}: {reply:?} < {at_least}");
    }
}
