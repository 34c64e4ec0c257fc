//! A database that is spread over two groups tears no command, and reorders no pipeline.

use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::{TestEnv, slot_counts, wait_until};

const KEYS: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];
const ROUNDS: u32 = 30;

#[test]
fn writes_across_groups_are_refused_or_ordered_and_reads_see_one_moment() {
    let env = TestEnv::new();
    let master = env.master();
    let workers = [env.worker(&master), env.worker(&master)];
    wait_until("database 0 is spread", || {
        let (counts, migrations) = slot_counts(workers[0].port);
        (counts.len() == 2 && migrations == 0).then_some(())
    });
    let [mut writer, mut reader] = workers.each_ref().map(|worker| Redis::connect(worker.port).unwrap());
    let keys = KEYS.join(" ");

    writer.query(&format!("MSET {} 1", KEYS.join(" 1 "))).unwrap().assert_error("CROSSSLOT");
    assert_eq!(reader.query(&format!("EXISTS {keys}")).unwrap(), Value::Integer(0));
    writer.pipeline(&KEYS.map(|key| format!("SET {key} 0")));
    writer.query(&format!("DEL {keys}")).unwrap().assert_error("CROSSSLOT");
    assert_eq!(reader.query(&format!("EXISTS {keys} missing a")).unwrap(), Value::Integer(9));

    // No key is ever ahead of one that the pipeline sets before it.
    std::thread::scope(|scope| {
        let writing = scope.spawn(|| {
            for round in 1..=ROUNDS {
                let replies = writer.pipeline(&KEYS.map(|key| format!("SET {key} {round}")));
                assert_eq!(replies, vec![Value::ok(); KEYS.len()]);
            }
        });
        while !writing.is_finished() {
            let text = reader.query(&format!("MGET {keys} missing")).unwrap().text();
            let rounds: Vec<u32> = text.split_whitespace().map(|round| round.parse().expect(&text)).collect();
            assert!(rounds.iter().rev().is_sorted() && rounds[0] <= rounds[KEYS.len() - 1] + 1, "{text}");
        }
    });

    env.run_at(&master, &["put", "x/1", "v"]).assert_exit(0);
    writer.pipeline(&KEYS.map(|key| format!("SET x/{key} 0")));
    env.run_at(&master, &["delete", "--prefix", "x/", "--yes"]).assert_exit(0);
    assert_eq!(reader.query("DBSIZE").unwrap(), Value::Integer(8));
}
