//! What clients learn about the topology. The handshakes were recorded from StackExchange.Redis 2.13 and 3.1, Jedis 5.2 and
//! Lettuce 6.5, with their default options.

use catstore_harness::group::Group;
use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::{Node, wait_until};

const DOTNET: &str = "CLIENT SETNAME host;CLIENT SETINFO lib-name SE.Redis;CLIENT ID;CONFIG GET slave-read-only;\
    CONFIG GET databases;SENTINEL MASTERS;INFO replication;INFO server;CLUSTER NODES;ECHO tracer";
const JEDIS: &str = "CLIENT SETINFO LIB-NAME jedis;CLIENT SETINFO LIB-VER 5.2.0";
/// With `MasterReplica`, which finds the other servers. The real client asks for RESP3.
const LETTUCE: &str = "HELLO 2;CLIENT SETINFO lib-name Lettuce;INFO replication;ROLE";

fn greet(node: &Node, handshake: &str) -> (Redis, Vec<Value>) {
    let mut redis = Redis::connect(node.port).unwrap();
    let replies = redis.pipeline(&handshake.split(';').collect::<Vec<_>>());
    (redis, replies)
}

#[test]
fn each_handshake_shows_a_topology_that_redis_could_have() {
    let group = Group::start(3, &[]);
    let leader = group.wait_stable();
    let leader_port = group.servers[leader].port;
    for (index, node) in group.servers.iter().enumerate() {
        // This client writes only to a master, and to all that `CLUSTER NODES` lists in turn.
        let (_, replies) = greet(node, DOTNET);
        let [.., databases, sentinel, replication, server, nodes, _] = &replies[..] else { unreachable!() };
        assert_eq!(databases.text(), "databases 16");
        sentinel.assert_error("unknown command");
        assert!(replication.text().contains("role:master\r\nconnected_slaves:0"), "{}", replication.text());
        assert!(server.text().contains("redis_mode:standalone"));
        nodes.assert_error("cluster support disabled");

        assert_eq!(greet(node, JEDIS).1, [Value::ok(), Value::ok()]);

        let expected = match index == leader {
            true => ["role master".to_owned(), "connected_slaves:2".into(), "master ".into()],
            false => [
                "role replica".into(),
                format!("master_port:{leader_port}"),
                format!("slave 127.0.0.1 {leader_port}"),
            ],
        };
        wait_until("HELLO, INFO and ROLE name the leader", || {
            let (_, replies) = greet(node, LETTUCE);
            [0, 2, 3].iter().zip(&expected).all(|(at, text)| replies[*at].text().contains(text)).then_some(())
        });

        let (_, replies) = greet(node, "CLUSTER NODES;INFO server");
        assert_eq!(replies[0].text().matches("master").count(), 1);
        assert!(replies[1].text().contains("redis_mode:cluster"));
    }
}

#[test]
fn a_client_that_needs_a_master_learns_of_a_lost_server_and_keeps_its_own() {
    let mut group = Group::start(3, &[]);
    let leader = group.wait_stable();
    let [mut spare, mut used] = [(); 2].map(|()| greet(&group.servers[(leader + 1) % 3], DOTNET).0);
    assert_eq!(used.query("SET key value").unwrap(), Value::ok());
    group.servers[leader].kill();
    wait_until("the spare connection is closed", || {
        assert!(used.query("INFO replication").unwrap().text().contains("role:master"));
        spare.query("ECHO heartbeat").err()
    });
    assert_eq!(used.query("GET key").unwrap().text(), "value");
}
