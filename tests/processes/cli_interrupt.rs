//! "I pressed Ctrl-C, and the script went on to `rm -r`." A command that waits and is interrupted is not done, and says so by how it
//! ends.

use crate::common::{BINARY, ChildGuard, Node, TestEnv};
use rustix::process::{Pid, Signal, kill_process};
use std::os::unix::process::ExitStatusExt;
use std::process::Stdio;

/// Runs a command that waits for ever, and interrupts it once it waits.
fn interrupted(home: &TestEnv, master: &Node, words: &[&str], signal: Signal) {
    let mut command = home.command(BINARY);
    command.args(words).env("CATSTORE_MASTER", master.port.to_string());
    let child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("the command");
    let mut child = ChildGuard(child);
    std::thread::sleep(std::time::Duration::from_secs(1));
    assert!(child.0.try_wait().expect("its state").is_none(), "{words:?} does not wait");
    kill_process(Pid::from_child(&child.0), signal).expect("a signal");
    let status = child.0.wait().expect("its end");
    assert_eq!(status.signal(), Some(signal.as_raw()), "{words:?}: {status}");
}

#[test]
fn what_is_interrupted_does_not_end_as_if_it_were_done() {
    let home = TestEnv::new();
    let master = home.start("master", &["--no-rebalance", "--move-rate", "1"]);
    let first = home.worker(&master);
    let second = home.worker(&master);
    for number in 0..100 {
        first.put(format!("key {number}"), [b'x'; 1000]);
    }
    // At a byte a second this takes a day.
    interrupted(&home, &master, &["rebalance"], Signal::INT);
    interrupted(&home, &master, &["drain", "--group", "0"], Signal::TERM);
    second.signal(Signal::STOP);
    interrupted(&home, &master, &["verify", "1"], Signal::INT);
    second.signal(Signal::CONT);
}
