//! TLS for HTTP, Redis and node-to-node traffic. Invalid certificates are rejected with an error that states
//! the reason, and tokens, certificates and the CA can be rotated while the cluster serves requests.

use catstore_client::Client;
use catstore_client::tls::CaBundle;
use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::{CmdOutput, Node, Rng, TestEnv, binary, free_port, run_command, wait_until};
use rustix::process::Signal;
use rustls::{ClientConnection, StreamOwned};
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const TLS_ARGS: [&str; 8] = [
    "--tls-cert",
    "cat.pem",
    "--tls-key",
    "cat.key",
    "--ca",
    "catstore-ca.pem",
    "--token-file",
    "catstore-token",
];

/// Starts a master and a group of `workers` members, all with TLS. The master is the first node returned.
fn start_cluster(env: &TestEnv, workers: usize) -> Vec<Node> {
    env.run(&["token", "tls", "cat"]).assert_exit(0);
    let mut nodes = vec![env.start("master", &TLS_ARGS)];
    for _ in 0..workers {
        nodes.push(env.worker_with(&nodes[0], &[&TLS_ARGS[..], &["--clone", "0"]].concat()));
    }
    nodes
}

fn shell(env: &TestEnv, node: &Node, line: &str) -> CmdOutput {
    let mut command = env.command("sh");
    command.args(["-ec", line]).env("BIN", binary()).env("PORT", node.port.to_string());
    command.env("CATSTORE_MASTER", node.address()).env("CATSTORE_TOKEN_FILE", "catstore-token");
    run_command(command, &[])
}

#[test]
#[ignore = "make test-all"]
fn http_and_redis_require_tls() {
    if !catstore_harness::has_program("redis-cli") {
        return;
    }
    let env = TestEnv::new();
    let nodes = start_cluster(&env, 1);
    // Larger than the socket buffers, so that the TLS layer has to buffer output.
    let value = Rng::from_env().bytes(9 << 20);
    fs::write(env.path("cwd/film"), &value).expect("write the file");
    for node in &nodes {
        let run = |line: &str| shell(&env, node, line);
        run("$BIN put-file film film --ca catstore-ca.pem --master https://localhost:$PORT").assert_exit(0);
        let curl =
            "curl -f --cacert catstore-ca.pem -u :$(cat catstore-token) https://localhost:$PORT/kv/film";
        assert!(run(curl).assert_exit(0).stdout == value);
        let expiry = run("date +%s -d \"$(openssl x509 -in cat.pem -noout -enddate | cut -d= -f2)\"").text();
        let metrics = run(&curl.replace("kv/film", "metrics")).text();
        assert!(
            metrics.contains(&format!("catstore_certificate_expiry_timestamp_seconds {expiry}")),
            "{metrics}"
        );
        let redis = "redis-cli --tls --cacert catstore-ca.pem -a $(cat catstore-token) -p $PORT get film";
        assert!(run(redis).assert_exit(0).stdout.starts_with(&value));
        assert!(run("$BIN get film").assert_exit(4).stderr.contains("requires TLS"));
        let plain = Redis::connect(node.port).and_then(|mut redis| redis.query("PING"));
        assert!(matches!(plain, Ok(Value::Error(text)) if text.contains("requires TLS")));
        for (version, code) in [("1", 1), ("1_1", 1), ("1_2", 0), ("1_3", 0)] {
            let strict_flags =
                "-CAfile catstore-ca.pem -x509_strict -verify_return_error -cipher ALL:@SECLEVEL=0";
            let output =
                run(&format!("openssl s_client -connect 127.0.0.1:$PORT -tls{version} {strict_flags}"));
            assert_eq!(
                output.assert_exit(code).stderr.contains("SSL alert number"),
                code == 1,
                "the node must reject exactly the obsolete TLS versions"
            );
        }
    }
}

#[test]
#[ignore = "make test-all"]
fn abandoned_handshake_is_skipped() {
    let env = TestEnv::new();
    let master = &start_cluster(&env, 0)[0];
    let authorities = CaBundle::open(&env.path("cwd/catstore-ca.pem")).unwrap();
    let mut client = ClientConnection::new(authorities.client_config(), "cat".try_into().unwrap()).unwrap();
    master.signal(Signal::STOP);
    let mut socket = TcpStream::connect(master.address()).unwrap();
    client.write_tls(&mut socket).unwrap();
    socket.shutdown(Shutdown::Write).unwrap();
    master.signal(Signal::CONT);
    let reply = socket.read(&mut [0]);
    assert!(!matches!(reply, Ok(1)), "the node has answered a client that was gone");
}

#[test]
#[ignore = "make test-all"]
fn established_connections_and_other_nodes_do_not_wait_for_the_handshakes_of_clients() {
    let env = TestEnv::new();
    env.run(&["token", "tls", "cat"]).assert_exit(0);
    let master = env.start("master", &[&TLS_ARGS[..], &["--threads", "1"]].concat());
    let authorities = CaBundle::open(&env.path("cwd/catstore-ca.pem")).unwrap();
    let start_tls = |protocols: &[&[u8]]| {
        let mut config = Arc::unwrap_or_clone(authorities.client_config());
        config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
        ClientConnection::new(Arc::new(config), "cat".try_into().unwrap()).unwrap()
    };
    let connect = || TcpStream::connect(master.address()).unwrap();
    let mut hello = Vec::new();
    start_tls(&[]).write_tls(&mut hello).unwrap();
    let connected_at = Instant::now();
    let mut crowd: Vec<TcpStream> = (0..600).map(|_| connect()).collect();
    let mut node = connect();
    let mut established = StreamOwned::new(start_tls(&[]), connect());
    established.write_all(b"PING\r\n").unwrap();
    assert!(established.read(&mut [0; 100]).unwrap() > 0);

    // When the master resumes, the crowd is ahead of the two others.
    master.signal(Signal::STOP);
    crowd.iter_mut().for_each(|client| client.write_all(&hello).unwrap());
    established.write_all(b"PING\r\n").unwrap();
    start_tls(&[catstore::internals::rpc::ALPN_PROTOCOL]).write_tls(&mut node).unwrap();
    master.signal(Signal::CONT);
    assert!(established.read(&mut [0; 100]).unwrap() > 0);
    node.read_exact(&mut [0]).unwrap();

    master.signal(Signal::STOP);
    let answered = crowd.iter().filter(|client| rustix::io::ioctl_fionread(client).unwrap() > 0).count();
    assert!(answered < crowd.len() * 9 / 10, "{answered} handshakes came first");
    master.signal(Signal::CONT);
    for client in &mut crowd {
        // On a busy machine, the last clients can miss the master's time limit for a handshake.
        let result = client.read_exact(&mut [0]);
        assert!(result.is_ok() || connected_at.elapsed() >= Duration::from_secs(10), "{result:?}");
    }
}

#[test]
#[ignore = "make test-all"]
fn invalid_certificate_is_rejected_with_a_descriptive_error() {
    let env = TestEnv::new();
    let master = &start_cluster(&env, 0)[0];
    let assert_rejected = |node: &Node, line: &str, reason: &str| {
        let stderr = shell(&env, node, line).assert_exit(3).stderr;
        assert!(stderr.contains(reason), "{stderr}");
    };
    let other = "mkdir other; $BIN token tls cat --file other/token; $BIN put A x --ca other/catstore-ca.pem";
    assert_rejected(master, other, "another authority");
    assert_rejected(master, "faketime -f +900d $BIN put A x --ca catstore-ca.pem", "has expired");
    assert_rejected(
        master,
        "$BIN put A x --ca catstore-ca.pem --master [::ffff:127.0.0.1]:$PORT",
        "wrong name",
    );
    assert_rejected(&env.master(), "$BIN put A x --ca catstore-ca.pem", "does not speak TLS");
    let start = |args: &[&str]| env.node_spec("master", free_port(), args).expect_failure().stderr;
    assert!(start(&[&TLS_ARGS[..], &["--advertise", "dog"]].concat()).contains("wrong name"));
    assert!(start(&TLS_ARGS[..4]).contains("--ca"));
    assert!(
        start(&TLS_ARGS.map(|arg| if arg == "cat.key" { "other/cat.key" } else { arg })).contains("its key")
    );
}

#[test]
#[ignore = "make test-all"]
fn tokens_certificates_and_ca_rotate_under_load() {
    const NEW: &str = "new-token-0123456789";
    let _turn = catstore_harness::heavy_test();
    let env = TestEnv::new();
    let mut nodes = start_cluster(&env, 3);
    let read = |name: &str| fs::read_to_string(env.path("cwd").join(name)).expect("read the file");
    let old_token = read("catstore-token").trim().to_owned();
    let old_ca = read("catstore-ca.pem");
    let replace = |name: &str, text: &str| {
        fs::write(env.path("next"), text).expect("write the file");
        fs::rename(env.path("next"), env.path("cwd").join(name)).expect("rename the file");
    };
    let wait_for_reload = |name: &str, times: usize| {
        let has_reloaded = |node: &Node| node.log().matches(&format!("reloaded {name}")).count() >= times;
        wait_until("all nodes have reloaded the file", || nodes.iter().all(has_reloaded).then_some(()));
    };
    // curl does not retry. Each round opens new connections to all nodes, most of which forward the requests.
    let token = Mutex::new(old_token.clone());
    let channel = std::sync::mpsc::sync_channel(0);
    std::thread::scope(|scope| {
        let (round_tx, round_rx) = channel;
        let token = &token;
        let nodes = &nodes;
        let env = &env;
        scope.spawn(move || {
            while round_tx.try_send(()) != Err(std::sync::mpsc::TrySendError::Disconnected(())) {
                let urls: String =
                    nodes.iter().map(|node| format!(" 'https://{}/kv/[1-20]'", node.address())).collect();
                let token = token.lock().expect("token lock poisoned").clone();
                let curl =
                    "curl -sSZ --parallel-max 8 --fail-early --fail-with-body --cacert catstore-ca.pem";
                shell(env, &nodes[0], &format!("{curl} -u :{token} -X PUT -d x{urls}")).assert_exit(0);
            }
        });
        let wait_for_full_round = || (0..2).for_each(|_| round_rx.recv().expect("no request failed"));
        for (step, text) in
            [format!("{old_token}\nadmin {NEW}"), format!("admin {NEW}\n{old_token}"), format!("admin {NEW}")]
                .iter()
                .enumerate()
        {
            replace("catstore-token", text);
            wait_for_reload("catstore-token", step + 1);
            *token.lock().expect("token lock poisoned") = NEW.into();
            wait_for_full_round();
        }
        env.run(&["token", "tls", "cat"]).assert_exit(0);
        wait_for_reload("cat.pem", 1);
        shell(env, &nodes[0], "mkdir new; $BIN token tls cat --file new/token").assert_exit(0);
        replace("catstore-ca.pem", &(old_ca.clone() + &read("new/catstore-ca.pem")));
        wait_for_full_round();
        // The key and the certificate temporarily do not match.
        replace("cat.key", &read("new/cat.key"));
        wait_for_full_round();
        replace("cat.pem", &read("new/cat.pem"));
        wait_for_reload("cat.pem", 2);
        wait_for_full_round();
        replace("catstore-ca.pem", &read("new/catstore-ca.pem"));
        wait_for_full_round();
    });
    // The nodes that kept running must trust the restarted node when they reconnect to it.
    nodes[1].kill_and_restart();
    replace("old-ca.pem", &old_ca);
    let connect = |token: &str, ca: &str| {
        Client::builder(&nodes[0].address()).token(Some(token.into())).ca_file(Some(env.path(ca))).connect()
    };
    let client = connect(NEW, "cwd/catstore-ca.pem").expect("connect");
    let version = client.put("A", "happy").expect("the write succeeds").version;
    wait_until("the restarted worker has caught up", || {
        client.worker_report(0).ok().filter(|report| report.version >= version)
    });
    assert!(connect(&old_token, "cwd/catstore-ca.pem").is_err() && connect(NEW, "cwd/old-ca.pem").is_err());
}
