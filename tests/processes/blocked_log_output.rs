//! "The log collector hung, and the store with it." Standard output and standard error are pipes that are full, and
//! nobody reads them.

use crate::common::{ChildGuard, NodeSpec, Session, TestEnv, free_port, wait_until, wait_up_to};
use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use rustix::process::{Pid, Signal, kill_process};
use std::io::{PipeReader, Write, pipe};
use std::time::Duration;

/// A node whose output nobody reads.
struct Unread {
    child: ChildGuard,
    _log: PipeReader,
    port: u16,
}

impl Unread {
    fn start(launch: &NodeSpec) -> Unread {
        let (log, mut end) = pipe().expect("a pipe");
        let flags = fcntl_getfl(&end).expect("its flags");
        fcntl_setfl(&end, flags | OFlags::NONBLOCK).expect("a pipe that does not wait");
        while end.write(&[b'\n'; 512]).is_ok() {}
        fcntl_setfl(&end, flags).expect("a pipe that waits");
        let mut command = launch.command();
        command.stdout(end.try_clone().expect("the same pipe")).stderr(end);
        let child = ChildGuard(command.spawn().expect("a node"));
        let node = Unread { child, _log: log, port: launch.port };
        wait_until("it serves", || (node.status("/health")? == 200).then_some(()));
        node
    }

    fn status(&self, path: &str) -> Option<u16> {
        Session::new(self.port).send("GET", path, &[], None).ok().map(|reply| reply.status)
    }
}

#[test]
fn a_log_that_nobody_reads_stops_nobody() {
    let home = TestEnv::new();
    let master = home.master();
    let launch = home.node_spec("worker", free_port(), &["--master", &master.port.to_string()]);
    let mut worker = Unread::start(&launch);
    // Nor does a terminal that is closed.
    kill_process(Pid::from_child(&worker.child.0), Signal::HUP).expect("a signal");
    master.put("A", "happy");
    // Now there is something to log.
    let clone = home.worker_with(&master, &["--clone", "0"]);
    master.put("A", "happier");
    clone.assert_value("A", "happier");
    assert_eq!(worker.status("/health"), Some(200));

    kill_process(Pid::from_child(&worker.child.0), Signal::TERM).expect("a signal");
    // 5 seconds are promised; the rest is for a loaded machine.
    let ended =
        wait_up_to(Duration::from_secs(10), "it ends", || worker.child.0.try_wait().expect("its state"));
    assert!(ended.success(), "{ended}");
}
