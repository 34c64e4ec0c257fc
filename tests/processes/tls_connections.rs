//! "Somebody listens on the network, or stands in for a node." TLS for both protocols and between nodes; what is not right is refused
//! with a word that says why; and every secret can be changed while the cluster serves.

use crate::common::redis_client::{Redis, Value};
use crate::common::{BINARY, CmdOutput, Node, Rng, TestEnv, free_port, run_command, wait_until};
use catstore::client::Client;
use std::fs;
use std::sync::Mutex;

const NODE: [&str; 8] = [
    "--tls-cert",
    "cat.pem",
    "--tls-key",
    "cat.key",
    "--ca",
    "catstore-ca.pem",
    "--token-file",
    "catstore-token",
];

/// A master, and a group of so many workers.
fn cluster(home: &TestEnv, workers: usize) -> Vec<Node> {
    home.run(&["token", "--tls", "cat"]).assert_exit(0);
    let mut nodes = vec![home.start("master", &NODE)];
    for _ in 0..workers {
        nodes.push(home.worker_with(&nodes[0], &[&NODE[..], &["--clone", "0"]].concat()));
    }
    nodes
}

fn shell(home: &TestEnv, node: &Node, line: &str) -> CmdOutput {
    let mut command = home.command("sh");
    command.args(["-ec", line]).env("CAT", BINARY).env("PORT", node.port.to_string());
    command.env("CATSTORE_MASTER", node.address()).env("CATSTORE_TOKEN_FILE", "catstore-token");
    run_command(command, &[])
}

#[test]
fn both_protocols_speak_tls_and_nothing_else() {
    let home = TestEnv::new();
    let nodes = cluster(&home, 1);
    // Longer than what sockets hold, so that TLS has to keep some of it back.
    let value = Rng::from_env().bytes(9 << 20);
    fs::write(home.path("here/film"), &value).expect("a file");
    for node in &nodes {
        let run = |line: &str| shell(&home, node, line);
        run("$CAT put-file film film --ca catstore-ca.pem --master https://localhost:$PORT").assert_exit(0);
        let curl =
            "curl -f --cacert catstore-ca.pem -u :$(cat catstore-token) https://localhost:$PORT/kv/film";
        assert!(run(curl).assert_exit(0).stdout == value);
        let redis = "redis-cli --tls --cacert catstore-ca.pem -a $(cat catstore-token) -p $PORT get film";
        assert!(run(redis).assert_exit(0).stdout.starts_with(&value));
        assert!(run("$CAT get film").assert_exit(4).stderr.contains("only TLS"));
        let plain = Redis::connect(node.port).and_then(|mut redis| redis.query("PING"));
        assert!(matches!(plain, Ok(Value::Error(text)) if text.contains("only TLS")));
        for (version, code) in [("1", 1), ("1_1", 1), ("1_2", 0), ("1_3", 0)] {
            let strictly =
                "-CAfile catstore-ca.pem -x509_strict -verify_return_error -cipher ALL:@SECLEVEL=0";
            let said = run(&format!("openssl s_client -connect 127.0.0.1:$PORT -tls{version} {strictly}"));
            assert_eq!(
                said.assert_exit(code).stderr.contains("SSL alert number"),
                code == 1,
                "the node says no"
            );
        }
    }
}

#[test]
fn a_certificate_that_is_not_right_is_refused_with_the_reason() {
    let home = TestEnv::new();
    let master = &cluster(&home, 0)[0];
    let refused = |node: &Node, line: &str, word: &str| {
        let said = shell(&home, node, line).assert_exit(3).stderr;
        assert!(said.contains(word), "{said}");
    };
    let other = "mkdir other; $CAT token other/token --tls cat; $CAT put A x --ca other/catstore-ca.pem";
    refused(master, other, "another authority");
    refused(master, "faketime -f +900d $CAT put A x --ca catstore-ca.pem", "has expired");
    refused(master, "$CAT put A x --ca catstore-ca.pem --master [::ffff:127.0.0.1]:$PORT", "wrong name");
    refused(&home.master(), "$CAT put A x --ca catstore-ca.pem", "does not speak TLS");
    let start = |words: &[&str]| home.node_spec("master", free_port(), words).expect_failure().stderr;
    assert!(start(&[&NODE[..], &["--advertise", "dog"]].concat()).contains("wrong name"));
    assert!(start(&NODE[..4]).contains("--ca"));
    assert!(
        start(&NODE.map(|word| if word == "cat.key" { "other/cat.key" } else { word })).contains("its key")
    );
}

#[test]
fn tokens_certificates_and_the_authority_change_under_load() {
    const NEW: &str = "new-token-0123456789";
    let home = TestEnv::new();
    let mut nodes = cluster(&home, 3);
    let read = |name: &str| fs::read_to_string(home.path("here").join(name)).expect("a file");
    let (old, old_ca) = (read("catstore-token").trim().to_owned(), read("catstore-ca.pem"));
    let replace = |name: &str, text: &str| {
        fs::write(home.path("next"), text).expect("a file");
        fs::rename(home.path("next"), home.path("here").join(name)).expect("its name");
    };
    let reloaded = |name: &str, times: usize| {
        let has = |node: &Node| node.log().matches(&format!("reloaded {name}")).count() >= times;
        wait_until("all nodes have read it", || nodes.iter().all(has).then_some(()));
    };
    // curl repeats nothing. Each round is new connections, to all nodes, and most of these forward.
    let (token, stop) = (Mutex::new(old.clone()), std::sync::mpsc::sync_channel(0));
    std::thread::scope(|scope| {
        let ((round, rounds), token, nodes, home) = (stop, &token, &nodes, &home);
        scope.spawn(move || {
            while round.try_send(()) != Err(std::sync::mpsc::TrySendError::Disconnected(())) {
                let urls: String =
                    nodes.iter().map(|it| format!(" 'https://{}/kv/[1-20]'", it.address())).collect();
                let token = token.lock().expect("a token").clone();
                let curl =
                    "curl -sSZ --parallel-max 8 --fail-early --fail-with-body --cacert catstore-ca.pem";
                shell(home, &nodes[0], &format!("{curl} -u :{token} -X PUT -d x{urls}")).assert_exit(0);
            }
        });
        let a_whole_round = || (0..2).for_each(|_| rounds.recv().expect("no request failed"));
        for (step, text) in
            [format!("{old}\nadmin {NEW}"), format!("admin {NEW}\n{old}"), format!("admin {NEW}")]
                .iter()
                .enumerate()
        {
            replace("catstore-token", text);
            reloaded("catstore-token", step + 1);
            *token.lock().expect("a token") = NEW.into();
            a_whole_round();
        }
        home.run(&["token", "--tls", "cat"]).assert_exit(0);
        reloaded("cat.pem", 1);
        shell(home, &nodes[0], "mkdir new; $CAT token new/token --tls cat").assert_exit(0);
        replace("catstore-ca.pem", &(old_ca.clone() + &read("new/catstore-ca.pem")));
        a_whole_round();
        // For a while the key is not that of the certificate.
        replace("cat.key", &read("new/cat.key"));
        a_whole_round();
        replace("cat.pem", &read("new/cat.pem"));
        reloaded("cat.pem", 2);
        a_whole_round();
        replace("catstore-ca.pem", &read("new/catstore-ca.pem"));
        a_whole_round();
    });
    // Nodes that ran all the time make new connections to this one, and believe it.
    nodes[1].kill_and_restart();
    replace("old-ca.pem", &old_ca);
    let connect = |token: &str, ca: &str| {
        Client::builder(&nodes[0].address()).token(Some(token.into())).ca(Some(home.path(ca))).connect()
    };
    let client = connect(NEW, "here/catstore-ca.pem").expect("a client");
    let version = client.put("A", "happy").expect("a put").version;
    wait_until("it has caught up", || client.worker_report(0).ok().filter(|facts| facts.version >= version));
    assert!(connect(&old, "here/catstore-ca.pem").is_err() && connect(NEW, "here/old-ca.pem").is_err());
}
