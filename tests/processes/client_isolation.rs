//! Whatever a client holds on a node is accounted for, and leaves room for other clients.

use crate::common::redis_client::{Redis, Value, encode_command};
use crate::common::tenants::{ADMIN, READER, TenantCluster, Token};
use crate::common::{Node, peak_resident};

const MIB: usize = 1 << 20;

/// Opens an authenticated Redis connection, unless the node rejects it.
fn log_in(node: &Node, token: Token) -> Option<Redis> {
    let mut redis = Redis::connect(node.port).unwrap();
    (redis.call(&["AUTH", token.secret]) == Value::ok()).then_some(redis)
}

#[test]
fn replies_are_counted_while_later_commands_wait() {
    let cluster = TenantCluster::start(1);
    let worker = &cluster.workers[0];
    ADMIN.put(worker, "/kv/big", &vec![b'x'; 15 * MIB]).assert_status(201);
    let get = encode_command(&["GET", "big"]);
    for separator in [&["UNWATCH"][..], &["DBSIZE"]] {
        let mut clients: Vec<_> = (0..80).map(|_| log_in(worker, READER).unwrap()).collect();
        for client in &mut clients {
            client.send(&[get.clone(), encode_command(separator)].concat().repeat(2)).unwrap();
        }
        for client in &clients {
            // Replies have started to arrive, or the connection was closed.
            let _ = client.0.get_ref().peek(&mut [0]);
        }
        let peak = peak_resident(worker.pid()) >> 20;
        assert!(peak < 700, "{separator:?}: {peak} MiB");
    }
}
