//! Any one server may fail behind one address: a server forwards or hangs up, and says whether it leads a database.

use catstore_harness::net::LinkState;
use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::slow_faults::{break_disk, set_sync_delay};
use catstore_harness::{Fleet, Links, Node, wait_until};

/// Creates a database, and returns its token.
fn create_database(fleet: &Fleet, name: &str) -> String {
    let created = fleet.run(&["database", "create", name, "--json"]).assert_exit(0).json();
    created["token"].as_str().unwrap().to_owned()
}

fn log_in(node: &Node, token: &str) -> Redis {
    let mut client = Redis::connect(node.port).unwrap();
    assert_eq!(client.call(&["AUTH", token]), Value::ok());
    client
}

/// Asserts that clients of `node` cannot tell it from a healthy server, even with a token that is newer than
/// its trouble.
fn assert_forwards(fleet: &Fleet, node: &Node, database: &str) {
    let token = create_database(fleet, database);
    let mut client = log_in(node, &token);
    let mut subscriber = log_in(node, &token);
    subscriber.query("SUBSCRIBE news").unwrap();
    for (command, expected) in [
        ("PING", "PONG"),
        ("ROLE", "master"),
        ("INFO persistence", "loading:0"),
        ("RPUSH jobs first", "1"),
        ("DBSIZE", "1"),
        ("SCAN 0", "jobs"),
        ("BLPOP jobs 0", "first"),
        ("EVAL return(redis.call('PUBLISH','news','hello')) 0", ""),
    ] {
        let reply = client.query(command).unwrap();
        assert!(!matches!(reply, Value::Error(_)) && reply.text().contains(expected), "{command}: {reply:?}");
    }
    assert!(subscriber.read().unwrap().text().contains("hello"));
    node.put(database, "forwarded");
    node.get("/readyz").assert_status(503);
}

#[test]
fn follower_with_a_broken_disk_keeps_serving_its_clients() {
    let fleet = Fleet::start_slowable(Links::Direct, Vec::new());
    let follower = &fleet.members[fleet.followers(fleet.leader())[0]];
    let mut client = Redis::connect(follower.port).unwrap();
    break_disk(follower);
    let mut count = 0;
    wait_until("the replica has stopped", || {
        let has_stopped = follower.log().contains("the store stopped");
        count += 1;
        assert_eq!(client.call(&["INCR", "count"]), Value::Integer(count));
        has_stopped.then_some(())
    });
    assert_forwards(&fleet, follower, "shop");
}

#[test]
#[ignore = "make test-all"]
fn leader_with_a_broken_disk_hangs_up_on_a_write_in_doubt_and_then_forwards() {
    let fleet = Fleet::start_slowable(Links::Direct, Vec::new());
    let leader = &fleet.members[fleet.leader()];
    break_disk(leader);
    let mut acknowledged = 0;
    wait_until("a write succeeds after the replica has stopped", || {
        let has_stopped = leader.log().contains("the store stopped");
        let reply = Redis::connect(leader.port).unwrap().query("INCR count").ok()?;
        let Value::Integer(count) = reply else { panic!("{reply:?}") };
        assert!(count > acknowledged);
        acknowledged = count;
        has_stopped.then_some(())
    });
    assert_forwards(&fleet, leader, "shop");
}

#[test]
#[ignore = "make test-all"]
fn closed_server_forwards() {
    let fleet = Fleet::start(3, &[]);
    let leader = fleet.leader();
    fleet.run(&["close", &leader.to_string()]).assert_exit(0);
    assert_forwards(&fleet, &fleet.members[leader], "shop");
}

#[test]
#[ignore = "make test-all"]
fn server_that_is_cut_off_hangs_up_and_never_replies_with_an_error() {
    let fleet = Fleet::start_proxied();
    let net = fleet.net.as_ref().unwrap();
    for index in [fleet.followers(fleet.leader())[0], fleet.leader()] {
        let node = &fleet.members[index];
        let mut writer = Redis::connect(node.port).unwrap();
        let mut waiter = Redis::connect(node.port).unwrap();
        waiter.send(b"BLPOP jobs 0\r\n").unwrap();
        for other in fleet.member_ports().into_iter().filter(|port| *port != node.port) {
            net.set(node.port, other, LinkState::Stalled);
            net.set(other, node.port, LinkState::Stalled);
        }
        for reply in [writer.query("INCR count"), waiter.read()] {
            assert!(reply.is_err(), "{reply:?}");
        }
        wait_until("even a local command ends the connection", || {
            Redis::connect(node.port).unwrap().query("ECHO hello").err()
        });
        node.get("/livez").assert_status(200);
        fleet.heal();
        wait_until("it serves again", || Redis::connect(node.port).unwrap().query("INCR count").ok());
        fleet.wait_stable();
    }
}

#[test]
#[ignore = "make test-all"]
fn server_that_cannot_reach_the_group_of_a_database_hangs_up_on_its_clients() {
    let mut fleet = Fleet::start(1, &[]);
    let mut other = fleet.env.join_new_group(&fleet.members[0], &[]);
    let group = other.index().to_string();
    let token = create_database(&fleet, "shop");
    fleet.run(&["database", "set", "shop", "--group", &group]).assert_exit(0);
    let mut application = log_in(&fleet.members[0], &token);
    let mut admin = Redis::connect(fleet.members[0].port).unwrap();
    other.kill();
    assert!(application.query("GET cart").is_err());

    // A client that may use other groups keeps its connection.
    admin.pipeline(&["SELECT 16", "GET cart"])[1].assert_error("LOADING");
    fleet.assert_running();
}

#[test]
#[ignore = "make test-all"]
fn server_whose_disk_hangs_does_not_keep_a_revoked_token() {
    let fleet = Fleet::start_slowable(Links::Direct, Vec::new());
    let tokens = ["shop", "blog"].map(|name| create_database(&fleet, name));
    // The worst case: the first revocation is sent to the server whose disk hangs, and has to be repeated elsewhere.
    let leader = wait_until("the masters have a leader", || fleet.master_leader());
    let broken = &fleet.members[leader];
    let healthy = &fleet.members[fleet.followers(leader)[0]];
    break_disk(broken);
    wait_until("the replica has stopped", || {
        healthy.request("PUT", "/kv/key", &[], Some(b"value"));
        broken.log().contains("the store stopped").then_some(())
    });

    // The first revocation blocks the heartbeats, so the server never hears of the second.
    set_sync_delay(broken, 1_000_000);
    for name in ["shop", "blog"] {
        fleet.env.run_at(healthy, &["database", "revoke", name, "default"]).assert_exit(0);
    }
    for token in tokens {
        wait_until("the token is refused", || {
            let bearer = format!("Bearer {token}");
            let status = broken.request("PUT", "/kv/cart", &[("Authorization", &bearer)], Some(b"x")).status;
            let reply = Redis::connect(broken.port).unwrap().query(&format!("AUTH {token}"));
            (status >= 400 && reply.ok() != Some(Value::ok())).then_some(())
        });
    }
}

#[test]
#[ignore = "make test-all"]
fn only_the_leader_is_preferred_and_the_others_stay_ready_during_an_election() {
    let mut fleet = Fleet::start(3, &[]);
    create_database(&fleet, "shop");
    let leader = fleet.leader();
    let followers = fleet.followers(leader);
    fleet.members[leader].get("/readyz?leads=shop").assert_status(200);
    let refusal = fleet.members[followers[0]].get("/readyz?leads=shop").assert_status(503).text();
    fleet.members[leader].get("/readyz?leads=shoe").assert_status(200);
    assert_eq!(fleet.members[followers[0]].get("/readyz?leads=shoe").assert_status(503).text(), refusal);

    fleet.members[leader].kill();
    wait_until("another server leads the database", || {
        let mut survivors = followers.iter().map(|index| &fleet.members[*index]);
        survivors.clone().for_each(|node| drop(node.get("/readyz").assert_status(200)));
        survivors.find(|node| node.get("/readyz?leads=shop").status == 200)
    });
}

#[test]
#[ignore = "make test-all"]
fn printed_url_has_the_shared_address_or_comes_with_a_warning() {
    let mut fleet = Fleet::start(3, &[]);
    let given = format!("localhost:{}", fleet.members[2].port);
    for (name, address) in [("shop", fleet.members[1].address()), ("blog", given)] {
        let created = fleet.env.run(&["database", "create", name, "--master", &address]).assert_exit(0);
        assert!(created.text().contains(&format!("@{address}")), "{}", created.text());
        assert!(created.stderr.contains(&format!("{address} is one server")), "{}", created.stderr);
    }

    for server in &mut fleet.members {
        server.spec = server.spec.clone().with_option("--shared-address", "cats:7");
        server.kill_and_restart();
    }
    let created = fleet.run(&["database", "create", "wiki"]).assert_exit(0);
    assert!(
        created.text().contains("@cats:7") && !created.stderr.contains("one server"),
        "{}",
        created.stderr
    );
}
