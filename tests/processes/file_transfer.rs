//! "My video does not come back as I sent it." Files of awkward sizes, in and out by curl and by the commands, through
//! a leader, a member that does not lead, a worker of another group and the master; in parts, and after interruptions.

use crate::common::group::stored_bytes;
use crate::common::test_env::TestEnv;
use crate::common::{BINARY, CmdOutput, Group, Rng, counter, run_command, wait_until};
use std::path::PathBuf;
use std::process::Stdio;

/// Whoever takes a value reads so much of it at first.
const SHORT: usize = 64 << 10;
const PART: usize = 1 << 20;

/// A file of `length` random bytes.
fn file(home: &TestEnv, name: &str, length: usize) -> PathBuf {
    let path = home.path(name);
    std::fs::write(&path, Rng::from_env().bytes(length)).expect("a file");
    path
}

fn curl(home: &TestEnv, arguments: &[&str]) -> CmdOutput {
    let mut command = home.command("curl");
    command.args(["--silent", "--show-error", "--fail"]).args(arguments);
    run_command(command, b"").assert_exit(0)
}

#[test]
fn every_size_goes_in_and_out_through_every_door() {
    let group = Group::start(2, &[]);
    let home = &group.env;
    let lone = home.worker(&group.master);
    let mut nodes = group.nodes();
    nodes.push(("another group".to_owned(), &lone));
    for (name, node) in nodes {
        for size in [1, SHORT, SHORT + 1, PART, 3 * PART + 5] {
            let (sent, got) = (file(home, "sent", size), home.path("got"));
            let (sent_text, got_text) = (sent.display().to_string(), got.display().to_string());
            let sent = std::fs::read(&sent).unwrap();
            let url = format!("http://127.0.0.1:{}/kv/film", node.port);
            for by in ["length", "chunks", "command"] {
                match by {
                    "length" => drop(curl(home, &["-T", &sent_text, &url])),
                    "chunks" => {
                        drop(curl(home, &["-H", "Transfer-Encoding: chunked", "-T", &sent_text, &url]))
                    }
                    _ => drop(home.run_at(node, &["put-file", "film", &sent_text]).assert_exit(0)),
                }
                home.run_at(node, &["get", "film", "-o", &got_text]).assert_exit(0);
                assert!(std::fs::read(&got).unwrap() == sent, "{size} bytes by {by} through {name}");
            }
            // The rest of a download that broke off.
            std::fs::write(&got, &sent[..size / 2]).unwrap();
            curl(home, &["-C", "-", "-o", &got_text, &url]);
            assert!(std::fs::read(&got).unwrap() == sent, "{size} bytes in two pieces through {name}");
        }
        for (from, to) in [(PART - 1, PART), (PART, 2 * PART + 5), (3 * PART + 4, 3 * PART + 4)] {
            let range = format!("bytes={from}-{to}");
            let part = node.request("GET", "/kv/film", &[("Range", &range)], None).assert_status(206);
            assert!(
                part.body == std::fs::read(home.path("sent")).unwrap()[from..=to],
                "{range} through {name}"
            );
        }
    }
}

#[test]
fn an_interrupted_put_file_goes_on_where_it_was() {
    // Alone, it receives nothing but what is sent here.
    let group = Group::start(1, &[]);
    let (home, node) = (&group.env, &group.workers[0]);
    let sent = file(home, "long", 64 * PART + 3);
    let text = sent.display().to_string();
    // It is killed in the middle, as soon as something has come.
    let mut command = home.command(BINARY);
    command.args(["put-file", "long", &text]).env("CATSTORE_MASTER", group.master.port.to_string());
    let mut upload = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    wait_until("some parts are there", || (stored_bytes(node) >= 6 * PART).then_some(()));
    upload.kill().unwrap();
    upload.wait().unwrap();
    assert_eq!(node.value("long"), None, "nothing of it is to be seen");
    let received =
        || counter(&node.get("/metrics").assert_status(200).text(), "catstore_body_bytes_total") as usize;
    let before = received();
    home.run_at(node, &["put-file", "long", &text, "--resume"]).assert_exit(0);
    let again = received() - before;
    assert!(again < 63 * PART, "{again} bytes were sent again");
    node.assert_value("long", std::fs::read(&sent).unwrap());
}
