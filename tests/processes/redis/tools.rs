//! The commands that report on a node and its clients.

use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::{Cluster, wait_until};

#[test]
#[ignore = "make test-all"]
fn statistics_count_what_was_sent() {
    let cluster = Cluster::start();
    for node in [&cluster.server, cluster.gateway()] {
        let mut redis = Redis::connect(node.port).unwrap();
        redis.pipeline(&["GET a", "CONFIG RESETSTAT"]);
        redis.pipeline(&["SET a 1", "GET a", "GET b", "GET", "MGET a b c", "LPUSH a x"]);
        redis.pipeline(&["GETEX a EX 100", "GETSET a 2", "GETDEL a", "GETDEL a"]);
        let info = redis.query("INFO ALL").unwrap().text();
        for (start, end) in [
            ("cmdstat_get:calls=2,", "rejected_calls=1,failed_calls=0"),
            ("cmdstat_lpush:calls=1,", "rejected_calls=0,failed_calls=1"),
            ("errorstat_WRONGTYPE", ":count=1"),
            ("keyspace_hits", ":5"),
            ("keyspace_misses", ":4"),
        ] {
            assert!(
                info.lines().any(|line| line.starts_with(start) && line.ends_with(end)),
                "{start}: {info}"
            );
        }
    }
}

#[test]
fn info_counts_expiry_and_subscriptions() {
    let cluster = Cluster::start();
    let [mut redis, mut subscriber] = [(); 2].map(|()| Redis::connect(cluster.server.port).unwrap());
    subscriber.pipeline(&["SUBSCRIBE a", "SUBSCRIBE b", "PSUBSCRIBE *"]);
    redis.pipeline(&["SET swept 1 PX 1", "SET replaced 1 PX 1"]);
    redis.pipeline(&["HSETEX h EX 1000 FIELDS 1 a 1", "COPY h plain", "HPERSIST plain FIELDS 1 a"]);
    wait_until("the key is replaced", || {
        (redis.query("SET replaced 2 NX").unwrap() == Value::ok()).then_some(())
    });
    wait_until("the other is removed", || {
        (redis.query("DBSIZE").unwrap() == Value::Integer(3)).then_some(())
    });
    let info = redis.query("INFO").unwrap().text();
    for field in
        ["expired_keys:2", "subexpiry=1", "pubsub_clients:1", "pubsub_channels:2", "pubsub_patterns:1"]
    {
        assert!(info.lines().any(|line| line.ends_with(field)), "{field}: {info}");
    }
}

#[test]
#[ignore = "make test-all"]
fn a_killed_waiter_takes_no_element() {
    let cluster = Cluster::start();
    for node in [&cluster.server, cluster.gateway()].repeat(20) {
        let [mut waiter, mut admin] = [(); 2].map(|()| Redis::connect(node.port).unwrap());
        let id = waiter.query("CLIENT ID").unwrap().text();
        waiter.send(b"BLPOP jobs 0\r\n").unwrap();
        wait_until("the client is listed as blocked", || {
            let line = admin.call(&["CLIENT", "LIST", "ID", &id]).text();
            (line.contains("flags=b") && line.contains("cmd=blpop")).then_some(())
        });
        assert_eq!(
            admin.pipeline(&[&format!("CLIENT KILL ID {id}"), "RPUSH jobs job"])[0],
            Value::Integer(1)
        );
        assert!(waiter.read().is_err());
        assert_eq!(admin.query("LPOP jobs").unwrap().text(), "job");
    }
}

#[test]
fn a_request_that_hits_a_limit_is_logged_whatever_the_threshold() {
    let cluster = Cluster::start_with(&["--max-transaction-time", "1s"]);
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    assert_eq!(redis.query("CONFIG SET slowlog-log-slower-than -1").unwrap(), Value::ok());
    redis.call(&["EVAL", "while true do end", "1", "spin"]);
    cluster.server.get(&format!("/put/{}/x", "k".repeat(20_000)));
    let log = cluster.run(&["slowlog", "--json"]).assert_exit(0).json();
    let [script, get] = &log["requests"].as_array().unwrap()[..] else { panic!("{log}") };
    assert!(script["key"] == "spin" && script["cause"] == "limit", "{log}");
    // The attempt on the replica thread, which ends after 100 ms, is the script's own work too.
    assert!(script["phases"]["evaluation_us"].as_u64() >= Some(1_100_000), "{log}");
    assert!(get["client"]["protocol"] == "http" && get["cause"] == "limit", "{log}");

    let long = "x".repeat(20_000);
    for commands in [
        "EVAL redis.call('setrange','a',2^40,1) 0",
        &format!("EVAL redis.call('incr','{long}') 0"),
        "LPUSH list x;MULTI;INCR list;SETRANGE a 1099511627776 1;EXEC",
        &format!("SUBSCRIBE {long}"),
        &format!("CLIENT SETNAME {long}"),
    ] {
        redis.query("SLOWLOG RESET").unwrap();
        let replies = redis.pipeline(&commands.split(';').collect::<Vec<_>>());
        assert_eq!(redis.query("SLOWLOG LEN").unwrap(), Value::Integer(1), "{replies:?}");
    }

    redis.query("SLOWLOG RESET").unwrap();
    let mut endless = Redis::connect(cluster.server.port).unwrap();
    endless.query("PING").and_then(|_| endless.send("x".repeat(70_000).as_bytes())).unwrap();
    wait_until("the endless line is logged", || {
        (redis.query("SLOWLOG LEN").unwrap() == Value::Integer(1)).then_some(())
    });
}

#[test]
#[ignore = "make test-all"]
fn a_script_can_pass_on_a_limit_but_cannot_imitate_one() {
    let cluster = Cluster::start();
    for node in [&cluster.server, cluster.gateway()] {
        let mut redis = Redis::connect(node.port).unwrap();
        redis.pipeline(&[
            "CONFIG SET slowlog-log-slower-than -1",
            "SET written 1",
            "DEL written",
            "SLOWLOG RESET",
        ]);
        for text in [
            "ERR rate limit exceeded",
            "ERR string exceeds maximum allowed size (proto-max-bulk-len)",
            "ERR this, which is a limit of catstore; nothing was written",
            "ERR outcome unknown: ask again",
            "OOM no room",
            "not enough memory",
            "stack overflow",
        ] {
            for ending in ["return redis.error_reply(ARGV[1])", "error(ARGV[1], 0)", "assert(false, ARGV[1])"]
            {
                let script = format!("redis.call('set', 'written', 1) {ending}");
                redis.call(&["EVAL", &script, "0", text]).assert_error(text);
                assert_eq!(redis.query("DEL written").unwrap(), Value::Integer(1), "{ending}: {text}");
                assert_eq!(redis.query("SLOWLOG LEN").unwrap(), Value::Integer(0), "{ending}: {text}");
            }
        }
        for script in ["redis.call('setrange', 'a', 2^40, 1)", "return redis.pcall('setrange', 'a', 2^40, 1)"]
        {
            redis.query("SLOWLOG RESET").unwrap();
            redis.call(&["EVAL", script, "0"]).assert_error("maximum allowed size");
            assert_eq!(redis.query("SLOWLOG LEN").unwrap(), Value::Integer(1), "{script}");
        }
    }
}

#[test]
fn the_slow_log_has_the_keys_of_request_bodies() {
    let cluster = Cluster::start();
    let mut redis = Redis::connect(cluster.server.port).unwrap();
    redis.pipeline(&["CONFIG SET slowlog-log-slower-than 0"]);
    let batch = br#"{"ops":[{"op":"put","key":"session","value":"x"}]}"#;
    let mut session = catstore_harness::Session::new(cluster.server.port);
    session.request("POST", "/batch?db=1", &[], Some(batch)).assert_status(200);
    cluster.run(&["backup", "keys.tar"]).assert_exit(0);
    cluster.run(&["restore", "keys.tar", "--db", "1", "--yes"]).assert_exit(0);
    let log = cluster.server.get("/slowlog").json();
    let has_key = |entry: &&serde_json::Value| entry["key"] == "session" && entry["db"] == 1;
    assert_eq!(log["requests"].as_array().unwrap().iter().filter(has_key).count(), 2, "{log}");

    // The CLI sends a key with the prefix of its database, which is not for people.
    cluster.run(&["put", "picture", "x", "--db", "1"]).assert_exit(0);
    let log = cluster.server.get("/slowlog").json();
    assert!(
        log["requests"].as_array().unwrap().iter().any(|entry| entry["arguments"][2] == "picture"),
        "{log}"
    );
}

#[test]
fn an_aborted_transaction_kills_nobody() {
    let cluster = Cluster::start();
    let [mut redis, mut other] = [(); 2].map(|()| Redis::connect(cluster.server.port).unwrap());
    redis.query("WATCH a").and_then(|_| other.query("SET a 1")).unwrap();
    assert_eq!(redis.transaction(&["CLIENT KILL TYPE normal"]), Value::Nil);
    other.query("PING").unwrap();
}

#[test]
fn clients_of_other_nodes_are_listed_unblocked_and_killed() {
    let env = catstore_harness::TestEnv::new();
    let master = env.master();
    let worker = env.worker(&master);
    let [mut here, mut there] = [&master, &worker].map(|node| Redis::connect(node.port).unwrap());
    let id = there.pipeline(&["CLIENT SETNAME far", "CLIENT ID"])[1].text();
    assert_eq!(here.query("CLIENT LIST").unwrap().text().matches("name=far ").count(), 1);
    there.send(b"BLPOP jobs 0\r\n").unwrap();
    let unblock = format!("CLIENT UNBLOCK {id}");
    catstore_harness::wait_until("it is unblocked", || {
        (here.query(&unblock).unwrap() == Value::Integer(1)).then_some(())
    });
    assert_eq!(there.read().unwrap(), Value::Nil);
    assert_eq!(here.query("CLIENT KILL TYPE normal").unwrap(), Value::Integer(1));
    assert!(there.query("PING").is_err());
}
