//! An interrupted command is terminated by the signal instead of exiting with status 0, so that a script does not
//! continue as if the operation had finished.

use catstore_harness::{ChildGuard, Node, TestEnv, binary};
use rustix::process::{Pid, Signal, kill_process};
use std::os::unix::process::ExitStatusExt;
use std::process::Stdio;

/// Starts a long-running command, sends it `signal`, and asserts that the signal terminates it.
fn assert_terminated_by_signal(env: &TestEnv, master: &Node, args: &[&str], signal: Signal) {
    let mut command = env.command(binary());
    command.args(args).env("CATSTORE_MASTER", master.port.to_string());
    let child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    let mut child = ChildGuard(child);
    std::thread::sleep(std::time::Duration::from_secs(1));
    assert!(child.0.try_wait().unwrap().is_none(), "{args:?} exited before the signal");
    kill_process(Pid::from_child(&child.0), signal).unwrap();
    let status = child.0.wait().unwrap();
    assert_eq!(status.signal(), Some(signal.as_raw()), "{args:?}: {status}");
}

#[test]
#[ignore = "make test-all"]
fn interrupted_commands_do_not_report_success() {
    let env = TestEnv::new();
    let first = env.server(&[]);
    first.stop_rebalancing();
    first.set_move_rate(1);
    let second = env.join_new_group(&first, &[]);
    for number in 0..100 {
        first.put(format!("key {number}"), [b'x'; 1000]);
    }
    // At one byte per second, the migration cannot finish during the test.
    assert_terminated_by_signal(&env, &first, &["rebalance"], Signal::INT);
    assert_terminated_by_signal(&env, &first, &["drain", "--group", "0"], Signal::TERM);
    second.signal(Signal::STOP);
    assert_terminated_by_signal(&env, &first, &["verify", "1"], Signal::INT);
    second.signal(Signal::CONT);
}
