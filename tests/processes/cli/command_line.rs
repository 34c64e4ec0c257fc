//! The output and exit codes of the CLI subcommands, which scripts rely on.

use catstore_harness::background::Background;
use catstore_harness::redis_client::Redis;
use catstore_harness::test_env::CapturedPipe;
use catstore_harness::{
    ChildGuard, Cluster, CmdOutput, TestEnv, binary, free_port, listed_keys, run_command, wait_until,
};
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::io::Write;
use std::process::Stdio;
use std::time::Duration;

/// Asserts that the command exited with `code`, wrote nothing to stdout and printed a one-line error. Returns the
/// error message.
#[track_caller]
fn assert_failure(output: CmdOutput, code: i32) -> String {
    let output = output.assert_exit(code);
    assert!(output.stdout.is_empty(), "a failed command wrote to stdout: {}", output.text());
    assert_eq!(output.stderr.trim_end().lines().count(), 1, "expected one line: {}", output.stderr);
    output.stderr
}

#[test]
#[ignore = "make test-all"]
fn client_commands_have_stable_output_and_exit_codes() {
    let cluster = Cluster::start();
    check_key_commands(&cluster);
    check_databases(&cluster);
    check_file_commands(&cluster);
    check_list_and_clear(&cluster);
    check_terminal_output(&cluster);
    assert_eq!(fs::read_dir(cluster.env.path("cwd")).unwrap().count(), 0, "files were left behind");
    assert!(!cluster.server.log().contains("a secret"), "the log leaks a value");
}

fn check_key_commands(cluster: &Cluster) {
    let run = |args: &[&str]| cluster.run(args);
    assert!(run(&["put", "A", "a secret"]).assert_exit(0).stdout.is_empty(), "put wrote to stdout");
    assert_eq!(run(&["get", "A"]).assert_exit(0).stdout, b"a secret", "get must print the exact bytes");
    assert_eq!(run(&["get", "A", "--stale"]).assert_exit(0).stdout, b"a secret");
    assert_failure(run(&["get", "B"]), 1);
    assert_failure(run(&["delete", "B"]), 1);
    let version = cluster.server.get("/kv/A").version().to_string();
    assert_failure(run(&["put", "A", "2", "--if-absent"]), 1);
    assert_failure(run(&["put", "A", "2", "--if-version", "999999"]), 1);
    run(&["put", "A", "-5", "--if-version", &version]).assert_exit(0);
    assert_eq!(run(&["get", "A"]).assert_exit(0).stdout, b"-5");
    assert_failure(run(&["delete", "A", "--if-version", &version]), 1);
    run(&["delete", "A"]).assert_exit(0);
    run(&["put", "T", "soon gone", "--ttl", "1s"]).assert_exit(0);
    wait_until("the key expires", || (run(&["get", "T"]).code == 1).then_some(()));
    for key in ["with space", "a/b", "😀", "-", "--"] {
        run(&["put", "--", key, "value"]).assert_exit(0);
        assert_eq!(run(&["get", "--", key]).assert_exit(0).stdout, b"value", "{key}");
    }
    let bytes: Vec<u8> = (0..=255).cycle().take(100_000).collect();
    cluster.env.run_with_input(&cluster.server, &["put", "A", "-"], &bytes).assert_exit(0);
    assert_eq!(run(&["get", "A"]).assert_exit(0).stdout, bytes);
}

fn check_databases(cluster: &Cluster) {
    let run = |args: &[&str]| cluster.run(&[args, &["--db", "1"]].concat());
    run(&["put", "job1", "first"]).assert_exit(0);
    run(&["put", "job2", "second"]).assert_exit(0);
    assert_eq!(cluster.server.get("/kv/%FF%DB%01job1").text(), "first");
    assert_eq!(run(&["get", "job1"]).assert_exit(0).text(), "first");
    assert_failure(cluster.run(&["get", "job1"]), 1);
    assert_eq!(run(&["stat", "job1", "--json"]).assert_exit(0).json()["key"], "job1");
    assert_eq!(run(&["list", "--keys-only"]).assert_exit(0).text(), "job1\njob2\n");
    assert_eq!(run(&["list", "job", "--keys-only", "--after", "job1"]).assert_exit(0).text(), "job2\n");
    run(&["delete", "job1"]).assert_exit(0);
    run(&["delete", "job2"]).assert_exit(0);
    assert!(assert_failure(run(&["get", "job1"]), 1).contains("job1 does not exist in database 1"));
    assert_failure(run(&["put", "", "x"]), 2);
    assert!(assert_failure(cluster.run(&["list", "--db", "255"]), 2).contains("a number from 0 to 254"));
}

fn check_file_commands(cluster: &Cluster) {
    let cwd = cluster.env.path("cwd");
    let source = cwd.join("film");
    let copy = cwd.join("copy");
    let part = cwd.join(".copy.catstore-part");
    let bytes: Vec<u8> = (0..3_000_000u32).flat_map(u32::to_le_bytes).collect();
    fs::write(&source, &bytes).unwrap();
    cluster.run(&["put-file", "film", "film"]).assert_exit(0);
    assert_failure(cluster.run(&["put-file", "film", "absent"]), 2);
    // A failed get leaves an existing output file untouched.
    assert_failure(cluster.run(&["get", "absent", "-o", "film"]), 1);
    assert!(fs::read(&source).unwrap() == bytes);
    // `--resume` continues a partial download, or starts over if the partial file does not match the value.
    for downloaded in [&bytes[..bytes.len() / 2], b"something else"] {
        fs::write(&part, downloaded).unwrap();
        cluster.run(&["get", "film", "-o", "copy", "--resume"]).assert_exit(0);
        assert!(fs::read(&copy).unwrap() == bytes, "resumed from {} bytes", downloaded.len());
    }
    fs::remove_file(source).and_then(|()| fs::remove_file(copy)).unwrap();
    // A closed output pipe is not an error.
    let mut command = cluster.env.command("sh");
    let line = format!("{} get film | head -c 10 | wc -c", binary());
    command.args(["-c", &line]).env("CATSTORE_MASTER", cluster.server.port.to_string());
    let output = run_command(command, &[]);
    assert_eq!((output.text().trim(), output.stderr.as_str()), ("10", ""));
}

fn check_list_and_clear(cluster: &Cluster) {
    let run = |args: &[&str]| cluster.run(args).assert_exit(0);
    run(&["clear", "0", "--yes"]);
    let cats: Vec<String> = (0..30).map(|number| format!("cat/{number:02}")).collect();
    cats.iter().for_each(|cat| drop(cluster.server.put(cat, "12345")));
    cluster.server.put([0xff, 0], "binary");
    let lines = |args: &[&str]| run(args).text().lines().map(str::to_owned).collect::<Vec<_>>();
    assert_eq!(lines(&["list", "cat/", "--keys-only"]), cats);
    assert_eq!(lines(&["list", "cat/", "--keys-only", "--limit", "5", "--after", "cat/09"]), cats[10..15]);
    let page = run(&["list", "cat/", "--json"]).json();
    assert_eq!((listed_keys(&page), &page["keys"][0]["size"]), (cats, &5.into()), "{page}");
    assert!(!run(&["list"]).stdout.contains(&0xff), "binary keys must be escaped");
    wait_until("the master reports the key count", || {
        (cluster.env.status(&cluster.server)["groups"][0]["keys"] == 31).then_some(())
    });
    run(&["clear", "--all", "--yes"]);
    assert!(run(&["list"]).stdout.is_empty());
    cluster.run(&["clear"]).assert_exit(2);
    assert_ne!(cluster.run(&["clear", "7", "--yes"]).code, 0);
}

/// On a terminal, output is meant for humans and stored escape sequences are not passed through.
fn check_terminal_output(cluster: &Cluster) {
    let run_in_pty = |line: &str| {
        let mut command = cluster.env.command("script");
        command.args(["-qec", &format!("{} {line}", binary()), "/dev/null"]);
        command.env("CATSTORE_MASTER", cluster.server.port.to_string());
        run_command(command, &[])
    };
    let printed = run_in_pty("put A happy").assert_exit(0).text();
    assert!(
        printed.contains("A: 5 bytes, version ") && printed.contains("durable on at least 1 of 1 voters"),
        "{printed}"
    );
    assert!(run_in_pty("get A").assert_exit(0).text().contains("happy\r\n"), "text must end with a newline");
    cluster.server.put("\x1b[2J", b"\x1b[2J\0\xff");
    for line in ["list", "get \"$(printf '\\033[2J')\""] {
        let printed = run_in_pty(line).text();
        assert!(!printed.contains("\x1b[2J"), "{line}: {printed:?}");
    }
}

#[test]
#[ignore = "make test-all"]
fn usage_and_connection_errors_have_distinct_exit_codes() {
    let env = TestEnv::new();
    let port = free_port().to_string();
    for args in [&["get", "A"][..], &["put", "A", "b"], &["list"], &["status"], &["close", "0"]] {
        let printed = assert_failure(env.run(&[args, &["--master", &port]].concat()), 3);
        assert!(printed.contains(&port), "{args:?} does not name the address: {printed}");
    }
    for args in [
        &[][..],
        &["cat"],
        &["put", "A"],
        &["put", "A", "b", "--fly"],
        &["get", "A", "--master", "not an address"],
        &["worker", "3001", "--clone", "cat"],
        &["master", "99999"],
        &["master", "--recover", "3001", "--join", "3000"],
        &["bench", "--reads", "101"],
    ] {
        assert!(!env.run(args).assert_exit(2).stderr.is_empty(), "{args:?}");
    }
    fs::write(env.path("cwd/dump.rdb"), b"REDIS0010\xfa").unwrap();
    assert!(assert_failure(env.run(&["restore", "dump.rdb"]), 2).contains("catstore import"));
    for shell in ["bash", "zsh", "fish"] {
        assert!(env.run(&["completions", shell]).assert_exit(0).text().contains("put-file"), "{shell}");
    }
    assert!(env.run(&["--version"]).assert_exit(0).text().contains(env!("CARGO_PKG_VERSION")));
    // Without workers, the error suggests starting one. In an address list, one reachable node is enough.
    let master = env.master();
    master.request("PUT", "/kv/A", &[], Some(b"x")).assert_problem(503, "no_workers");
    assert!(assert_failure(env.run_at(&master, &["put", "A", "x"]), 3).contains("catstore worker"));
    let _worker = env.worker(&master);
    env.run(&["put", "A", "x", "--master", &format!("{port},http://localhost:{}", master.port)])
        .assert_exit(0);
}

#[test]
#[ignore = "make test-all"]
fn demo_prints_working_commands_and_cleans_up() {
    let _ports = crate::DEMO_PORTS.lock();
    let env = TestEnv::new();
    let mut command = env.command(binary());
    command.arg("demo").stdout(Stdio::piped());
    let mut demo = ChildGuard(command.spawn().unwrap());
    let printed = CapturedPipe::from(demo.0.stdout.take().unwrap());
    let lines = wait_until("the demo prints its example commands", || {
        let text = printed.text();
        let (_, lines) = text.split_once("In another terminal, try:\n")?;
        let (lines, _) = lines.split_once(" --watch")?;
        Some(lines.lines().filter_map(|line| line.strip_prefix("  ")).collect::<Vec<_>>().join("\n"))
    });
    let mut shell = env.command("/bin/sh");
    shell.args(["-ec", &lines]).env("PATH", "/usr/bin:/bin").current_dir(env.path("home"));
    let output = run_command(shell, &[]).assert_exit(0).text();
    for expected in ["string", "hash", "list", "set", "zset", "stream", "Felix", "product:", "happy", "safe"]
    {
        assert!(output.contains(expected), "no {expected} in:\n{output}");
    }
    wait_until("the killed server is back", || {
        (printed.text().matches("is ready").count() == 4).then_some(())
    });
    kill_process(Pid::from_child(&demo.0), Signal::INT).unwrap();
    assert!(demo.0.wait().unwrap().success());
    for dir in ["tmp", "cwd", "data"] {
        assert_eq!(fs::read_dir(env.path(dir)).unwrap().count(), 0, "files were left in {dir}");
    }
}

#[test]
#[ignore = "make test-all"]
fn bench_reports_latencies_and_removes_its_keys() {
    let cluster = Cluster::start();
    cluster.server.put("A", "happy");
    let args = ["bench", "--json", "--seconds", "1", "--keys", "500", "--connections", "8"];
    let report = cluster.run(&args).assert_exit(0).json();
    for part in ["reads", "writes"] {
        let stat = |name: &str| report[part][name].as_f64().unwrap();
        assert!(stat("requests") > 0.0 && stat("p50_ms") <= stat("p99_ms"), "{report}");
    }
    // Ctrl-C stops the benchmark early.
    let version = || cluster.server.get("/worker").json()["version"].as_u64();
    let before = version();
    let mut command = cluster.env.command(binary());
    command.args([
        "bench",
        "--seconds",
        "600",
        "--keys",
        "500",
        "--master",
        &cluster.server.port.to_string(),
    ]);
    let mut bench = ChildGuard(command.stdout(Stdio::null()).spawn().unwrap());
    wait_until("the benchmark is running", || (version()? > before? + 1000).then_some(()));
    kill_process(Pid::from_child(&bench.0), Signal::INT).unwrap();
    assert!(bench.0.wait().unwrap().success());
    assert_eq!(cluster.run(&["list", "--keys-only"]).assert_exit(0).text(), "A\n");
}

/// A producer such as a database dump may pause for longer than the node's request body timeout.
#[test]
#[ignore = "make test-all"]
fn put_from_a_pipe_tolerates_long_pauses() {
    let cluster = Cluster::start();
    let dump = catstore_harness::Rng::new(7).bytes(3_000_000);
    let mut command = cluster.env.command(binary());
    command.args(["put", "dump", "-"]).env("CATSTORE_MASTER", cluster.server.port.to_string());
    let mut put = ChildGuard(command.stdin(Stdio::piped()).spawn().unwrap());
    let mut pipe = put.0.stdin.take().unwrap();
    pipe.write_all(&dump[..2_500_000]).unwrap();
    // A node aborts a request whose body pauses for 10 seconds.
    std::thread::sleep(Duration::from_secs(12));
    pipe.write_all(&dump[2_500_000..]).unwrap();
    drop(pipe);
    assert!(put.0.wait().unwrap().success());
    cluster.server.assert_value("dump", dump);
}

#[test]
fn mistakes_of_the_first_hour_get_true_advice() {
    let env = TestEnv::new();
    assert!(env.run(&["rm", "A"]).assert_exit(2).stderr.contains("'delete'"));
    assert!(env.run(&["stauts"]).assert_exit(2).stderr.contains("'status'"));
    assert!(!env.run(&["mv"]).assert_exit(2).stderr.contains("similar"));
    assert_eq!(env.run(&["version"]).assert_exit(0).text(), env.run(&["--version"]).text());

    // Each port has its own default directory.
    let ports = [free_port(), free_port()].map(|port| port.to_string());
    let _servers =
        [(&ports[0], "creating cluster"), (&ports[1], "to use the earlier store")].map(|(port, line)| {
            let mut command = env.command(binary());
            command.args(["server", "--port", port]).env("XDG_DATA_HOME", env.path("share"));
            let mut server = Background::start(command);
            server.wait_for(&[line]);
            server
        });
    let run = |args: &[&str]| env.run(&[args, &["--master", &ports[0]]].concat());
    wait_until("the server is ready", || (run(&["put", "cat", "1"]).code == 0).then_some(()));
    assert!(run(&["list", "c*"]).assert_exit(0).stderr.contains("try the prefix c,"));

    // Every option that `CONFIG SET` names exists.
    let help = env.run(&["server", "--help"]).text() + &env.run(&["database", "set", "--help"]).text();
    let mut redis = Redis::connect(ports[0].parse().unwrap()).unwrap();
    for setting in [
        "maxmemory",
        "maxmemory-policy",
        "lua-time-limit",
        "requirepass",
        "bind",
        "dir",
        "proto-max-bulk-len",
    ] {
        let error = redis.call(&["CONFIG", "SET", setting, "1"]).text();
        let options: Vec<&str> = error.split(' ').filter(|word| word.starts_with("--")).collect();
        assert!(!options.is_empty() && options.iter().all(|option| help.contains(option)), "{error}");
    }
}
