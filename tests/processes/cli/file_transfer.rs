//! Files round-trip intact through curl and the CLI, via a leader, a follower, a worker of another group and
//! a server outside the group. Covers sizes around the chunk boundaries, range requests and resumed transfers.

use catstore_harness::fleet::stored_bytes;
use catstore_harness::test_env::TestEnv;
use catstore_harness::{CmdOutput, Fleet, Rng, binary, counter, run_command, wait_until};
use std::path::PathBuf;
use std::process::Stdio;

/// How much of a value a node reads before it decides how to handle the rest.
const INITIAL_READ_SIZE: usize = 64 << 10;
const CHUNK_SIZE: usize = 1 << 20;

/// Creates a file of `length` random bytes.
fn random_file(env: &TestEnv, name: &str, length: usize) -> PathBuf {
    let path = env.path(name);
    std::fs::write(&path, Rng::from_env().bytes(length)).expect("write the file");
    path
}

fn curl(env: &TestEnv, arguments: &[&str]) -> CmdOutput {
    let mut command = env.command("curl");
    command.args(["--silent", "--show-error", "--fail"]).args(arguments);
    run_command(command, b"").assert_exit(0)
}

#[test]
#[ignore = "make test-all"]
fn files_of_all_sizes_round_trip_through_every_node() {
    let group = Fleet::start(2, &[]);
    let env = &group.env;
    for (name, node) in group.named_nodes() {
        for size in [1, INITIAL_READ_SIZE, INITIAL_READ_SIZE + 1, CHUNK_SIZE, 3 * CHUNK_SIZE + 5] {
            let sent = random_file(env, "sent", size);
            let received = env.path("got");
            let sent_path = sent.display().to_string();
            let received_path = received.display().to_string();
            let sent = std::fs::read(&sent).unwrap();
            let url = format!("http://127.0.0.1:{}/kv/film", node.port);
            for method in ["length", "chunks", "command"] {
                match method {
                    "length" => drop(curl(env, &["-T", &sent_path, &url])),
                    "chunks" => {
                        drop(curl(env, &["-H", "Transfer-Encoding: chunked", "-T", &sent_path, &url]))
                    }
                    _ => drop(env.run_at(node, &["put-file", "film", &sent_path]).assert_exit(0)),
                }
                env.run_at(node, &["get", "film", "-o", &received_path]).assert_exit(0);
                assert!(
                    std::fs::read(&received).unwrap() == sent,
                    "{size} bytes uploaded via {method} through {name}"
                );
            }
            // Resume an interrupted download.
            std::fs::write(&received, &sent[..size / 2]).unwrap();
            curl(env, &["-C", "-", "-o", &received_path, &url]);
            assert!(
                std::fs::read(&received).unwrap() == sent,
                "{size} bytes, resumed download through {name}"
            );
        }
        for (from, to) in [
            (CHUNK_SIZE - 1, CHUNK_SIZE),
            (CHUNK_SIZE, 2 * CHUNK_SIZE + 5),
            (3 * CHUNK_SIZE + 4, 3 * CHUNK_SIZE + 4),
        ] {
            let range = format!("bytes={from}-{to}");
            let reply = node.request("GET", "/kv/film", &[("Range", &range)], None).assert_status(206);
            assert!(
                reply.body == std::fs::read(env.path("sent")).unwrap()[from..=to],
                "{range} through {name}"
            );
        }
    }
}

#[test]
#[ignore = "make test-all"]
fn interrupted_put_file_resumes() {
    // With a single worker, the byte counter includes no traffic from other replicas.
    let group = Fleet::start(1, &[]);
    let env = &group.env;
    let node = &group.members[0];
    let sent = random_file(env, "long", 96 * CHUNK_SIZE + 3);
    let sent_path = sent.display().to_string();
    // An upload resumes at the first missing chunk. Chunks arrive out of order within a window of 16, so once 26 are
    // stored, the first 10 are among them.
    let mut command = env.command(binary());
    command.args(["put-file", "long", &sent_path]).env("CATSTORE_MASTER", group.master_list());
    let mut upload = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    wait_until("26 chunks are stored", || (stored_bytes(node) >= 26 * CHUNK_SIZE).then_some(()));
    upload.kill().unwrap();
    upload.wait().unwrap();
    assert_eq!(node.value("long"), None, "an incomplete upload must not be visible");
    let received = || {
        counter(&node.get("/metrics").assert_status(200).text(), "catstore_request_body_bytes_total") as usize
    };
    let before = received();
    env.run_at(node, &["put-file", "long", &sent_path]).assert_exit(0);
    let resent = received() - before;
    assert!(resent < 96 * CHUNK_SIZE, "{resent} bytes were sent again");
    node.assert_value("long", std::fs::read(&sent).unwrap());
}
