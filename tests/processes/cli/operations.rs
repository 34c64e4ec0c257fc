//! Operational features of the command line: JSON logs, configuration through the environment, `stat`,
//! `status --check`, offline verification, token files, and the hints that commands print.

use catstore_harness::{Cluster, Fleet, SplitCluster, TestEnv, binary, free_port, run_command, wait_until};
use serde_json::Value;
use std::fs::{self, File};
use std::os::unix::fs::{PermissionsExt, symlink};

/// Parses a JSON log and checks that every line is a complete record.
#[track_caller]
fn json_records(log: &str) -> Vec<Value> {
    let parse = |line| {
        let record: Value = serde_json::from_str(line).unwrap_or_else(|_| panic!("not JSON: {line}"));
        assert!(["time", "level", "target", "message"].iter().all(|name| record[name].is_string()), "{line}");
        record
    };
    log.lines().map(parse).collect()
}

#[test]
fn json_logs_include_progress_messages_and_fatal_errors() {
    let cluster = Cluster::start();
    let mut clone = cluster.env.worker_with(&cluster.server, &["--clone", "0", "--log-format", "json"]);
    let duplicate = clone.spec.clone().port(free_port()).expect_failure();
    let fatal = json_records(&duplicate.stderr).pop().unwrap();
    assert!(fatal["level"] == "ERROR" && fatal["code"].is_string(), "{fatal}");
    assert!(fatal["message"].as_str().unwrap().contains("in use"), "{fatal}");
    clone.stop();
    assert!(!json_records(&clone.log()).is_empty());

    let usage = cluster.env.run(&["worker", "not-a-port", "--log-format", "json"]).assert_exit(2);
    assert_eq!(json_records(&usage.stderr)[0]["code"], "usage");
}

#[test]
#[ignore = "make test-all"]
fn node_options_are_read_from_the_environment() {
    let env = TestEnv::new();
    let master = env.master();
    let worker = |variables: &[(&str, &str)]| {
        let spec = env.node_spec("worker", free_port(), &[]).env("MASTER", &master.port.to_string());
        variables.iter().fold(spec, |spec, (name, value)| spec.env(name, value))
    };
    let first = worker(&[
        ("CATSTORE_MAX_VALUE", "1k"),
        ("CATSTORE_ALLOW_HOST", "a.example,b.example"),
        ("CATSTORE_INSECURE", "1"),
        // Variables that are empty or `false` count as unset, so this one does not require --replace.
        ("CATSTORE_ACCEPT_DATA_LOSS", "false"),
        ("CATSTORE_THREADS", ""),
    ])
    .spawn();
    first.put("A", [0; 1024]).assert_status(201);
    first.request("PUT", "/kv/B", &[], Some(&[0; 1025])).assert_problem(413, "value_too_large");
    let request = b"GET /kv/A HTTP/1.1\r\nHost: b.example\r\nConnection: close\r\n\r\n";
    first.send_raw(request).unwrap().assert_status(200);

    let _legacy = worker(&[("CLONE", "0")]).spawn();
    let _current = worker(&[("CATSTORE_CLONE", "0"), ("CLONE", "9")]).spawn();
    assert_eq!(env.status(&master)["groups"][0]["members"], serde_json::json!([0, 1, 2]));

    let rejected = worker(&[("CATSTORE_ACCEPT_DATA_LOSS", "true")]).expect_failure().assert_exit(2);
    assert!(rejected.stderr.contains("--replace"), "{}", rejected.stderr);
    assert!(env.run(&["worker", "--help"]).assert_exit(0).text().contains("CATSTORE_MAX_VALUE"));
}

#[test]
#[ignore = "make test-all"]
fn stat_reports_the_metadata_of_a_key() {
    let cluster = Cluster::start();
    let stat = |key| cluster.run(&["stat", key, "--json"]).assert_exit(0).json();
    cluster.run(&["set", "A", "happy", "--ttl", "1h"]).assert_exit(0);
    let small = stat("A");
    assert!(small["type"] == "string" && small["size"] == 5 && small["version"].is_u64(), "{small}");
    assert_eq!(small["content_type"], "text/plain; charset=utf-8");
    assert!(small["modified"].as_str().unwrap().ends_with('Z'), "{small}");
    assert!((3_500_000..=3_600_000).contains(&small["ttl_ms"].as_u64().unwrap()), "{small}");
    let forwarded = cluster.gateway().get("/kv/A").assert_status(200);
    assert!(forwarded.header("catstore-ttl-ms").is_some());

    let value = vec![0; 9 << 20];
    cluster.env.run_with_input(&cluster.server, &["put", "B", "-", "--ttl", "1h"], &value).assert_exit(0);
    let chunked = stat("B");
    assert!(chunked["size"] == value.len() && chunked["ttl_ms"].is_u64(), "{chunked}");

    cluster.run(&["put", "C", ""]).assert_exit(0);
    let text = cluster.run(&["stat", "C"]).assert_exit(0).text();
    assert!(text.contains("Size:         0 bytes\n") && text.contains("TTL:          none\n"), "{text}");
    assert_eq!(cluster.run(&["stat", "D", "--json"]).assert_exit(1).json()["type"], "not_found");
}

#[test]
#[ignore = "make test-all"]
fn status_check_tells_a_degraded_cluster_from_an_unavailable_one() {
    let mut group = Fleet::start(3, &[]);
    let first = group.members[0].address();
    let check = || group.env.run(&["status", "--check", "--json", "--master", &first]);
    wait_until("the check passes", || (check().code == 0).then_some(()));
    group.members[2].kill();
    wait_until("the group is degraded", || {
        let output = check();
        (output.json()["workers"][2]["alive"] == false && output.code == 7).then_some(())
    });
    group.members[1].kill();
    let failed = wait_until("the check fails", || Some(check()).filter(|output| output.code != 7));
    assert!(failed.stderr.contains("group 0 is unavailable"), "{}", failed.stderr);
    assert!(failed.assert_exit(3).json()["groups"].is_array());
    group.run(&["status"]).assert_exit(0);
}

#[test]
#[ignore = "make test-all"]
fn status_waits_for_the_first_heartbeats_after_a_master_restart() {
    let mut cluster = SplitCluster::start();
    cluster.worker.kill();
    cluster.master.kill();
    cluster.master.restart();
    let status = cluster.run(&["status", "--json"]).assert_exit(0).json();
    assert!(status["workers"][0]["alive"] == false && status["warming_up"] == false, "{status}");
}

#[test]
fn client_commands_explain_mistakes_in_the_node_address() {
    let cluster = Cluster::start();
    let stderr = cluster.run(&["get", "A", "--port", "3000"]).assert_exit(2).stderr;
    assert!(stderr.contains("use '--master HOST:PORT'"), "{stderr}");
    // An empty label makes the lookup fail without a DNS query.
    let stderr = cluster.run(&["get", "A", "--master", "no..such:3000"]).assert_exit(3).stderr;
    assert!(stderr.contains("cannot resolve no..such:3000"), "{stderr}");
}

#[test]
#[ignore = "make test-all"]
fn new_group_without_slots_explains_what_to_do() {
    let env = TestEnv::new();
    let group = Fleet::of(env.servers(3, &[]), env);
    let worker = group.env.worker(&group.members[0]);
    worker.wait_for_log("group 3 receives no slots until it has 3 voters");
    worker.wait_for_log("--clone 3");
    wait_until("status explains how to give the group slots", || {
        let text = group.run(&["status"]).text();
        (text.contains("--clone 3") && text.contains("rebalance --accept-fewer-copies")).then_some(())
    });
}

#[test]
fn clearing_a_replica_suggests_the_command_for_its_group() {
    let group = Fleet::start(2, &[]);
    let stderr = group.run(&["clear", "1", "--yes"]).assert_exit(4).stderr;
    assert!(stderr.contains("catstore clear 0") && !stderr.contains("/clear/"), "{stderr}");
}

#[test]
#[ignore = "make test-all"]
fn demo_prints_short_commands_and_no_internals() {
    let _ports = crate::DEMO_PORTS.lock();
    let env = TestEnv::new();
    symlink(binary(), env.path("cwd/catstore")).unwrap();
    let mut command = env.command("./catstore");
    command.args(["demo", "--exit"]);
    let output = run_command(command, &[]).assert_exit(0);
    let text = output.text() + &output.stderr;
    assert!(text.contains("$ catstore server") && text.contains("shop"), "{text}");
    assert!(["digest", "epoch", "slots"].iter().all(|word| !text.to_lowercase().contains(word)), "{text}");
}

#[test]
#[ignore = "make test-all"]
fn demo_prints_the_log_of_a_server_that_does_not_start() {
    let _ports = crate::DEMO_PORTS.lock();
    let env = TestEnv::new();
    let mut command = env.command("prlimit");
    command.args(["--nofile=14", binary(), "demo", "--exit"]);
    let output = run_command(command, &[]);
    assert_ne!(output.code, 0);
    assert!(output.stderr.contains("a server exited during startup"), "{output:?}");
    assert!(output.stderr.contains("Too many open files"), "{output:?}");
}

#[test]
fn settings_outlast_a_restart() {
    let env = TestEnv::new();
    let mut server = env.server(&[]);
    env.run_at(&server, &["settings", "--dead-after", "20m"]).assert_exit(0);
    let changed = env.run_at(&server, &["settings", "--rebalance", "off", "--json"]).assert_exit(0).json();
    assert!(changed["dead_after_ms"] == 20 * 60_000 && changed["rebalance"] == false, "{changed}");
    env.run_at(&server, &["settings", "--replicas", "9"]).assert_exit(2);

    server.stop();
    server.restart();
    assert_eq!(env.run_at(&server, &["settings", "--json"]).assert_exit(0).json(), changed);
}

#[test]
fn concurrent_changes_of_different_settings_all_take_effect() {
    let env = TestEnv::new();
    let server = env.server(&[]);
    let change = |body: String| {
        server.request(
            "POST",
            "/admin/settings",
            &[("Content-Type", "application/json")],
            Some(body.as_bytes()),
        )
    };
    for round in 1..=7 {
        let millis = round * 60_000;
        std::thread::scope(|scope| {
            scope.spawn(|| change(format!(r#"{{"replicas":{round}}}"#)).assert_status(200));
            scope.spawn(|| change(format!(r#"{{"dead_after_ms":{millis}}}"#)).assert_status(200));
        });
        for bad in [r#"{"replicas":8}"#, r#"{"replicas":1,"dead_after_ms":0}"#] {
            change(bad.to_owned()).assert_status(409);
        }
        let settings = change("{}".to_owned()).json();
        assert!(settings["replicas"] == round && settings["dead_after_ms"] == millis, "{settings}");
    }
}

#[test]
fn verb_after_an_option_is_not_taken_for_a_file() {
    let env = TestEnv::new();
    let stderr = env.run(&["backup", "--master", "1", "end"]).assert_exit(2).stderr;
    assert!(stderr.contains("put the options after `catstore backup end`"), "{stderr}");
}

#[test]
fn help_fits_on_two_screens() {
    let env = TestEnv::new();
    let help = env.run(&["--help"]).assert_exit(0).text();
    assert!(help.lines().count() <= 48, "{help}");
    assert!(help.lines().all(|line| line.chars().count() <= 80), "{help}");
    assert_eq!(env.run(&["-h"]).assert_exit(0).text(), help);
    assert_eq!(env.run(&["help"]).assert_exit(0).text(), help);
    assert_eq!(env.run(&[]).stderr, help);
}

#[test]
fn subcommands_and_man_pages_have_the_examples() {
    let env = TestEnv::new();
    let mut command = env.command(binary());
    command.args(["help", "server"]).env("COLUMNS", "80");
    let help = run_command(command, &[]).assert_exit(0).text();
    assert!(help.contains("  catstore server --peers alpha,beta,gamma\n"), "{help}");

    env.run(&["manual", "."]).assert_exit(0);
    let page = |name: &str| fs::read_to_string(env.path("cwd").join(name)).unwrap();
    assert!(page("catstore.1").contains("Exit codes:"));
    assert!(page("catstore-database-drop.1").contains("catstore database drop pages"));
}

#[test]
fn closed_worker_can_be_verified_but_not_taken_over() {
    let cluster = Cluster::start();
    cluster.run(&["put", "A", "happy"]).assert_exit(0);
    let verify =
        || cluster.run(&["verify", "--data", cluster.server.worker_dir().to_str().unwrap(), "--json"]);
    assert!(verify().stderr.contains("in use"));

    cluster.run(&["close", "0"]).assert_exit(0);
    assert_eq!(verify().assert_exit(0).json()["values"]["keys"], 1);
    let second = cluster.server.spec.clone().port(free_port()).expect_failure();
    assert!(second.stderr.contains("in use by process"), "{}", second.stderr);

    // Simulate a running verification by taking its lock.
    let verification = File::open(cluster.server.worker_dir()).unwrap();
    verification.try_lock_shared().unwrap();
    let rejected = cluster.run(&["open", "0"]);
    assert!(rejected.code != 0 && rejected.stderr.contains("verify --data"), "{}", rejected.stderr);
    cluster.server.get("/kv/A").assert_problem(503, "closed");
    verification.unlock().unwrap();

    cluster.run(&["open", "0"]).assert_exit(0);
    cluster.server.assert_value("A", "happy");
    assert!(verify().stderr.contains("in use"));
}

#[test]
fn client_token_files_are_private() {
    let env = TestEnv::new();
    let mut command = env.command("sh");
    command.args(["-c", "umask 022 && \"$0\" token --role read > redirected.token", binary()]);
    run_command(command, &[]).assert_exit(0);
    let write_token = || env.run(&["token", "--role", "write", "-o", "written.token"]);
    assert_eq!(write_token().assert_exit(0).text(), "");
    write_token().assert_exit(4);

    let tokens = fs::read_to_string(env.path("cwd/catstore-token")).unwrap();
    assert_eq!(tokens.lines().count(), 3, "the rejected command must not add a token");
    for name in ["redirected.token", "written.token"] {
        let path = env.path("cwd").join(name);
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600, "{name}");
        let line = fs::read_to_string(&path).unwrap();
        assert!(tokens.lines().any(|token| token == line.trim_end()), "{name}");
    }
}
