//! "The script broke because the command said something else." Every subcommand: what it prints where, and the exit
//! codes that scripts rely on.

use crate::common::test_env::CapturedPipe;
use crate::common::{
    BINARY, ChildGuard, Cluster, CmdOutput, TestEnv, free_port, listed_keys, run_command, wait_until,
};
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::io::Write;
use std::process::Stdio;
use std::time::Duration;

/// Asserts a failure that a person can use: nothing on standard output, one line on standard error.
#[track_caller]
fn fails(outcome: CmdOutput, code: i32) -> String {
    let outcome = outcome.assert_exit(code);
    assert!(outcome.stdout.is_empty(), "a failure printed: {}", outcome.text());
    assert_eq!(outcome.stderr.trim_end().lines().count(), 1, "one line, please: {}", outcome.stderr);
    outcome.stderr
}

#[test]
fn every_command_does_what_scripts_rely_on() {
    let cluster = Cluster::start();
    keys_and_values(&cluster);
    files(&cluster);
    lists_and_clears(&cluster);
    on_a_terminal(&cluster);
    assert_eq!(fs::read_dir(cluster.env.path("here")).unwrap().count(), 0, "nothing is left there");
    for node in [&cluster.worker, &cluster.master] {
        assert!(!node.log().contains("a secret"), "values do not belong in logs");
    }
}

fn keys_and_values(cluster: &Cluster) {
    let run = |words: &[&str]| cluster.run(words);
    assert!(run(&["put", "A", "a secret"]).assert_exit(0).stdout.is_empty(), "put has nothing to print");
    assert_eq!(run(&["get", "A"]).assert_exit(0).stdout, b"a secret", "raw bytes, nothing added");
    assert_eq!(run(&["get", "A", "--stale"]).assert_exit(0).stdout, b"a secret");
    fails(run(&["get", "B"]), 1);
    fails(run(&["delete", "B"]), 1);
    let version = cluster.worker.get("/kv/A").version().to_string();
    fails(run(&["put", "A", "2", "--if-absent"]), 1);
    fails(run(&["put", "A", "2", "--if-version", "999999"]), 1);
    run(&["put", "A", "-5", "--if-version", &version]).assert_exit(0);
    assert_eq!(run(&["get", "A"]).assert_exit(0).stdout, b"-5");
    fails(run(&["delete", "A", "--if-version", &version]), 1);
    run(&["delete", "A"]).assert_exit(0);
    run(&["put", "T", "soon gone", "--ttl", "1s"]).assert_exit(0);
    wait_until("it expires", || (run(&["get", "T"]).code == 1).then_some(()));
    for key in ["with space", "a/b", "😀", "-", "--"] {
        run(&["put", "--", key, "value"]).assert_exit(0);
        assert_eq!(run(&["get", "--", key]).assert_exit(0).stdout, b"value", "{key}");
    }
    let bytes: Vec<u8> = (0..=255).cycle().take(100_000).collect();
    cluster.env.run_with_input(&cluster.master, &["put", "A", "-"], &bytes).assert_exit(0);
    assert_eq!(run(&["get", "A"]).assert_exit(0).stdout, bytes);
}

fn files(cluster: &Cluster) {
    let here = cluster.env.path("here");
    let (film, copy, part) = (here.join("film"), here.join("copy"), here.join(".copy.catstore-part"));
    let bytes: Vec<u8> = (0..3_000_000u32).flat_map(u32::to_le_bytes).collect();
    fs::write(&film, &bytes).unwrap();
    cluster.run(&["put-file", "film", "film"]).assert_exit(0);
    fails(cluster.run(&["put-file", "film", "absent"]), 2);
    // A failed get leaves the file that was there.
    fails(cluster.run(&["get", "absent", "-o", "film"]), 1);
    assert!(fs::read(&film).unwrap() == bytes);
    // One that was interrupted goes on from what came, unless that is something else.
    for came in [&bytes[..bytes.len() / 2], b"something else"] {
        fs::write(&part, came).unwrap();
        cluster.run(&["get", "film", "-o", "copy", "--resume"]).assert_exit(0);
        assert!(fs::read(&copy).unwrap() == bytes, "{} bytes were there", came.len());
    }
    fs::remove_file(film).and_then(|()| fs::remove_file(copy)).unwrap();
    // A pipe that is closed is no crash.
    let mut command = cluster.env.command("sh");
    let line = format!("{BINARY} get film | head -c 10 | wc -c");
    command.args(["-c", &line]).env("CATSTORE_MASTER", cluster.master.port.to_string());
    let outcome = run_command(command, &[]);
    assert_eq!((outcome.text().trim(), outcome.stderr.as_str()), ("10", ""));
}

fn lists_and_clears(cluster: &Cluster) {
    let run = |words: &[&str]| cluster.run(words).assert_exit(0);
    run(&["clear", "0", "--yes"]);
    let cats: Vec<String> = (0..30).map(|number| format!("cat/{number:02}")).collect();
    cats.iter().for_each(|cat| drop(cluster.worker.put(cat, "12345")));
    cluster.worker.put([0xff, 0], "binary");
    let lines = |words: &[&str]| run(words).text().lines().map(str::to_owned).collect::<Vec<_>>();
    assert_eq!(lines(&["list", "cat/", "--keys-only"]), cats);
    assert_eq!(lines(&["list", "cat/", "--keys-only", "--limit", "5", "--after", "cat/09"]), cats[10..15]);
    let page = run(&["list", "cat/", "--json"]).json();
    assert_eq!((listed_keys(&page), &page["keys"][0]["size"]), (cats, &5.into()), "{page}");
    assert!(!run(&["list"]).stdout.contains(&0xff), "raw bytes could drive a terminal");
    wait_until("the master knows of the keys", || {
        (cluster.env.status(&cluster.worker)["groups"][0]["keys"] == 31).then_some(())
    });
    run(&["clear", "--all", "--yes"]);
    assert!(run(&["list"]).stdout.is_empty());
    cluster.run(&["clear"]).assert_exit(2);
    assert_ne!(cluster.run(&["clear", "7", "--yes"]).code, 0);
}

/// There it talks to a person, and nothing that is stored can drive the terminal.
fn on_a_terminal(cluster: &Cluster) {
    let say = |line: &str| {
        let mut command = cluster.env.command("script");
        command.args(["-qec", &format!("{BINARY} {line}"), "/dev/null"]);
        command.env("CATSTORE_MASTER", cluster.master.port.to_string());
        run_command(command, &[])
    };
    let said = say("put A happy").assert_exit(0).text();
    assert!(said.contains("A: 5 bytes, version ") && said.contains("synced on 1 of 1"), "{said}");
    assert!(say("get A").assert_exit(0).text().contains("happy\r\n"), "a newline after text");
    cluster.worker.put("\x1b[2J", b"\x1b[2J\0\xff");
    for line in ["list", "get \"$(printf '\\033[2J')\""] {
        let said = say(line).text();
        assert!(!said.contains("\x1b[2J"), "{line}: {said:?}");
    }
}

#[test]
fn failures_have_codes() {
    let home = TestEnv::new();
    let port = free_port().to_string();
    for words in [&["get", "A"][..], &["put", "A", "b"], &["list"], &["status"], &["close", "0"]] {
        let said = fails(home.run(&[words, &["--master", &port]].concat()), 3);
        assert!(said.contains(&port), "{words:?} does not say whom it asked: {said}");
    }
    for words in [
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
        assert!(!home.run(words).assert_exit(2).stderr.is_empty(), "{words:?}");
    }
    for shell in ["bash", "zsh", "fish"] {
        assert!(home.run(&["completions", shell]).assert_exit(0).text().contains("put-file"), "{shell}");
    }
    assert!(home.run(&["--version"]).assert_exit(0).text().contains(env!("CARGO_PKG_VERSION")));
    // Before the first worker nobody holds keys, and that is said. Of a list of addresses one that answers is enough.
    let master = home.master();
    master.request("PUT", "/kv/A", &[], Some(b"x")).assert_problem(503, "no_worker");
    assert!(fails(home.run_at(&master, &["put", "A", "x"]), 3).contains("catstore worker"));
    let _worker = home.worker(&master);
    home.run(&["put", "A", "x", "--master", &format!("{port},http://localhost:{}", master.port)])
        .assert_exit(0);
}

#[test]
fn what_the_demo_prints_works_as_typed_and_it_leaves_nothing() {
    let home = TestEnv::new();
    let mut command = home.command(BINARY);
    command.args(["demo", "--workers", "3"]).stdout(Stdio::piped());
    let mut demo = ChildGuard(command.spawn().expect("the demo"));
    let said = CapturedPipe::from(demo.0.stdout.take().expect("its output"));
    let lines = wait_until("it says what to try", || {
        let text = said.text();
        let (_, lines) = text.split_once("In another terminal, try:\n")?;
        let lines = lines.lines().map_while(|line| line.strip_prefix("  ")).map(str::to_owned);
        text.contains("curl ").then(|| lines.collect::<Vec<_>>())
    });
    assert!(lines.len() > 4, "{lines:?}");
    for line in lines.iter().filter(|line| !line.contains("--watch")) {
        let mut shell = home.command("/bin/sh");
        shell.args(["-c", line]).env("PATH", "/usr/bin:/bin").current_dir(home.path("home"));
        let outcome = run_command(shell, &[]).assert_exit(0);
        assert!(!line.contains("get A") || outcome.text().starts_with("happy"), "{line}: {outcome:?}");
    }
    kill_process(Pid::from_child(&demo.0), Signal::INT).expect("a signal");
    assert!(demo.0.wait().expect("its end").success());
    for folder in ["tmp", "here", "data"] {
        assert_eq!(fs::read_dir(home.path(folder)).unwrap().count(), 0, "in {folder}");
    }
}

#[test]
fn bench_measures_and_leaves_nothing() {
    let cluster = Cluster::start();
    cluster.worker.put("A", "happy");
    let few = ["bench", "--json", "--seconds", "1", "--keys", "500", "--connections", "8"];
    let report = cluster.run(&few).assert_exit(0).json();
    for part in ["reads", "writes"] {
        let count = |name: &str| report[part][name].as_f64().unwrap();
        assert!(count("requests") > 0.0 && count("p50_ms") <= count("p99_ms"), "{report}");
    }
    // Ctrl-C ends it early.
    let version = || cluster.worker.get("/worker").json()["version"].as_u64();
    let before = version();
    let mut command = cluster.env.command(BINARY);
    command.args([
        "bench",
        "--seconds",
        "600",
        "--keys",
        "500",
        "--master",
        &cluster.master.port.to_string(),
    ]);
    let mut bench = ChildGuard(command.stdout(Stdio::null()).spawn().unwrap());
    wait_until("it measures", || (version()? > before? + 1000).then_some(()));
    kill_process(Pid::from_child(&bench.0), Signal::INT).unwrap();
    assert!(bench.0.wait().unwrap().success());
    assert_eq!(cluster.run(&["list", "--keys-only"]).assert_exit(0).text(), "A\n");
}

/// As a dump does before its next table.
#[test]
fn a_pipe_may_pause_for_longer_than_a_node_waits() {
    let cluster = Cluster::start();
    let dump = crate::common::Rng::new(7).bytes(3_000_000);
    let mut command = cluster.env.command(BINARY);
    command.args(["put", "dump", "-"]).env("CATSTORE_MASTER", cluster.master.port.to_string());
    let mut put = ChildGuard(command.stdin(Stdio::piped()).spawn().expect("put"));
    let mut pipe = put.0.stdin.take().expect("its input");
    pipe.write_all(&dump[..2_500_000]).expect("the beginning");
    // A node cuts a body off that pauses for 10 seconds.
    std::thread::sleep(Duration::from_secs(12));
    pipe.write_all(&dump[2_500_000..]).expect("the end");
    drop(pipe);
    assert!(put.0.wait().expect("its end").success());
    cluster.worker.assert_value("dump", dump);
}
