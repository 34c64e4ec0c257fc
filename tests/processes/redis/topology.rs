//! What clients learn about the topology. The handshakes were recorded from StackExchange.Redis 2.13 and 3.1,
//! Jedis 5.2 and Lettuce 6.5, with their default options.

use catstore_harness::redis_client::{Redis, Value, encode_command};
use catstore_harness::{Fleet, Node, wait_until};

/// It is followed by an `ECHO` of the client's ID.
const DOTNET: &str = "CLIENT SETNAME host;CLIENT SETINFO lib-name SE.Redis;CLIENT ID;CONFIG GET slave-read-only;\
    CONFIG GET databases;SENTINEL MASTERS;INFO replication;INFO server;CLUSTER NODES";
const JEDIS: &str = "CLIENT SETINFO LIB-NAME jedis;CLIENT SETINFO LIB-VER 5.2.0";
/// With `MasterReplica`, which finds the other servers. The real client asks for RESP3.
const LETTUCE: &str = "HELLO 2;CLIENT SETINFO lib-name Lettuce;INFO replication;ROLE";

fn greet(node: &Node, handshake: &str) -> (Redis, Vec<Value>) {
    let mut redis = Redis::connect(node.port).unwrap();
    let replies = redis.pipeline(&handshake.split(';').collect::<Vec<_>>());
    (redis, replies)
}

#[test]
#[ignore = "make test-all"]
fn the_main_port_is_a_standalone_master_whatever_a_client_asks() {
    let group = Fleet::start(3, &[]);
    group.wait_stable();
    for (index, node) in group.members.iter().enumerate() {
        // This client writes only to a master, and to all that `CLUSTER NODES` lists in turn.
        let (_, replies) = greet(node, &format!("{DOTNET};ECHO {index:016}"));
        let [.., databases, sentinel, replication, server, nodes, _] = &replies[..] else { unreachable!() };
        assert_eq!(databases.text(), "databases 255");
        sentinel.assert_error("unknown command");
        assert!(replication.text().contains("role:master\r\nconnected_slaves:0"), "{}", replication.text());
        assert!(server.text().contains("redis_mode:standalone"));
        nodes.assert_error("cluster support disabled");

        assert_eq!(greet(node, JEDIS).1, [Value::ok(), Value::ok()]);

        let expected = ["mode standalone role master", "role:master\r\nconnected_slaves:0", "master "];
        wait_until("HELLO, INFO and ROLE show a master", || {
            let (_, replies) = greet(node, LETTUCE);
            [0, 2, 3].iter().zip(expected).all(|(at, text)| replies[*at].text().contains(text)).then_some(())
        });

        // JuiceFS and rueidis switch to cluster mode unless their probe fails.
        for reply in greet(node, "CLUSTER INFO;CLUSTER SLOTS;READONLY").1 {
            reply.assert_error("cluster support disabled");
        }
    }
}

#[test]
#[ignore = "make test-all"]
fn wait_counts_the_followers_that_have_the_write() {
    let mut group = Fleet::start(3, &[]);
    let leader = group.wait_stable();
    let follower = (leader + 1) % 3;
    let absent = (leader + 2) % 3;
    let run = |node: &Node, commands: &str| Value::Array(greet(node, commands).1).text();
    for node in &group.members {
        assert_eq!(run(node, "SET a 1;WAIT 2 0;WAITAOF 1 2 0;WAIT 9 0"), "OK 2 1 2 2");
    }

    group.members[absent].kill();
    for index in [leader, follower] {
        let node = &group.members[index];
        assert_eq!(run(node, "SET a 2;WAIT 1 0;WAIT 2 50"), "OK 1 1");
        assert_eq!(run(node, "MULTI;WAIT 2 0;EXEC"), "OK QUEUED 1");
    }
    let (mut waiting, _) = greet(&group.members[follower], "SET a 3");
    waiting.send(&encode_command(&["WAIT", "2", "0"])).unwrap();
    group.members[absent].restart();
    assert_eq!(waiting.read().unwrap(), Value::Integer(2));
}

/// Sends the handshake of a .NET client, each command on its own. Returns the connection, and whether it
/// leads to a master.
fn connect_dotnet(port: u16, id: usize) -> Option<(Redis, bool)> {
    let mut redis = Redis::connect(port).ok()?;
    let handshake = format!("{DOTNET};ECHO {id:016}");
    for command in handshake.split(';') {
        redis.send(&encode_command(&command.split(' ').collect::<Vec<_>>())).ok()?;
    }
    let replies: Vec<Value> = handshake.split(';').map(|_| redis.read().ok()).collect::<Option<_>>()?;
    let is_master = replies[6].text().contains("role:master");
    // Otherwise the client would send the writes that it had queued for this server.
    assert!(is_master || replies[3].text() == "slave-read-only yes", "{replies:?}");
    Some((redis, is_master))
}

/// Replaces the closed connections of a client, all at once. Returns the server that it writes to.
fn reconnect(group: &Fleet, id: usize, connections: &mut [Option<(Redis, bool)>; 3]) -> Option<usize> {
    std::thread::scope(|scope| {
        for (connection, port) in connections.iter_mut().zip(group.members.iter().map(|server| server.port)) {
            if connection.as_mut().is_none_or(|(redis, _)| redis.query("ECHO heartbeat").is_err()) {
                scope.spawn(move || *connection = connect_dotnet(port, id));
            }
        }
    });
    let masters: Vec<usize> = (0..3).filter(|at| matches!(connections[*at], Some((_, true)))).collect();
    assert!(masters.len() <= 1, "client {id} spreads its commands over the servers {masters:?}");
    masters.first().copied()
}

#[test]
#[ignore = "make test-all"]
fn a_client_with_several_addresses_has_one_master_while_servers_fail_and_return() {
    let mut group = Fleet::start(3, &[]);
    let mut clients: [[Option<(Redis, bool)>; 3]; 10] = Default::default();
    let mut masters = |group: &Fleet, running: usize| -> Vec<usize> {
        let settle = |(id, connections): (usize, &mut [_; 3])| {
            wait_until("the client has a master, and its spares", || {
                let master = reconnect(group, id, connections)?;
                let connected = connections.iter().flatten().count();
                (connected == running).then_some(master)
            })
        };
        clients.iter_mut().enumerate().map(settle).collect()
    };
    for _ in 0..3 {
        group.wait_stable();
        let before = masters(&group, 3);
        group.members[before[0]].kill();
        let after = masters(&group, 2);
        assert!(before.iter().zip(&after).all(|(old, new)| old == new || *old == before[0]));
        group.members[before[0]].restart();
        assert_eq!(masters(&group, 3), after);
    }
}

#[test]
#[ignore = "make test-all"]
fn an_abandoned_connection_does_not_keep_a_client_from_writing() {
    let group = Fleet::start(3, &[]);
    group.wait_stable();
    let (mut abandoned, _) = connect_dotnet(group.members[0].port, 1).unwrap();
    wait_until("the connection has been busy for 6 s", || {
        let line = abandoned.query("CLIENT INFO").unwrap().text();
        (0..6).all(|seconds| !line.contains(&format!(" age={seconds} "))).then_some(())
    });
    // A load balancer takes the client to another server.
    wait_until("the client sees a master", || {
        connect_dotnet(group.members[1].port, 1).filter(|(_, is_master)| *is_master)
    });
    wait_until("the first connection is closed", || abandoned.query("PING").err());
}
