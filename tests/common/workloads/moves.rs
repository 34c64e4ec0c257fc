//! Moves databases from group to group, and checks that every node still reaches them.

use crate::fleet::try_get;
use crate::redis_client::{Redis, Value};
use crate::{Node, TestEnv, sleep_ms, wait_until};
use catstore_client::api::ClusterView;
use catstore_client::api::slots::database_slots;

/// Moves `database` to `group`, and waits until each of `nodes` knows that. Repeats the command until it has had its
/// effect, because it fails while the masters have no leader.
pub fn move_database(env: &TestEnv, masters: &str, nodes: &[&Node], database: u8, group: u32) {
    let knows = |node: &&Node| {
        let view = try_get(node.port, "/cluster").map(|reply| serde_json::from_slice(&reply.body));
        view.and_then(Result::ok).is_some_and(|view: ClusterView| {
            let has_arrived = database_slots(database).difference(&view.slots.slots_of(group)).is_empty();
            has_arrived && view.migrations.is_empty()
        })
    };
    wait_until(&format!("database {database} is in group {group}"), || {
        let set = ["database", "set", &database.to_string(), "--group", &group.to_string()];
        env.run(&[&set[..], &["--yes", "--no-wait", "--master", masters]].concat());
        sleep_ms(500);
        nodes.iter().all(knows).then_some(())
    });
}

/// Asserts that `node` serves `database` at the first try: a transaction on keys in distant slots, a count
/// and a listing.
#[track_caller]
pub fn assert_reaches(node: &Node, database: u8) {
    let mut redis = Redis::connect(node.port).unwrap();
    let select = format!("SELECT {database}");
    for command in [&select, "MULTI", "INCR {a}reached", "INCR {b}reached", "EXEC", "DBSIZE", "KEYS *reached"]
    {
        let reply = redis.query(command).unwrap();
        assert!(
            !matches!(reply, Value::Error(_)),
            "{}, database {database}: {command}: {reply:?}",
            node.ready_line
        );
    }
}
