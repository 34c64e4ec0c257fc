//! A node keeps serving and shuts down cleanly when its standard output and standard error are a full pipe,
//! as happens when a log collector hangs.

use catstore_harness::{ChildGuard, NodeSpec, Session, TestEnv, free_port, wait_until};
use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use rustix::process::{Pid, Signal, kill_process};
use std::io::{PipeReader, Write, pipe};

/// A node whose output goes to a full pipe that is never read.
struct BlockedNode {
    child: ChildGuard,
    _reader: PipeReader,
    port: u16,
}

impl BlockedNode {
    fn start(spec: &NodeSpec) -> BlockedNode {
        let (reader, mut writer) = pipe().unwrap();
        let flags = fcntl_getfl(&writer).unwrap();
        fcntl_setfl(&writer, flags | OFlags::NONBLOCK).unwrap();
        while writer.write(&[b'\n'; 512]).is_ok() {}
        fcntl_setfl(&writer, flags).unwrap();
        let mut command = spec.command();
        command.stdout(writer.try_clone().unwrap()).stderr(writer);
        let child = ChildGuard(command.spawn().unwrap());
        let node = BlockedNode { child, _reader: reader, port: spec.port };
        wait_until("the node is healthy", || (node.status("/health")? == 200).then_some(()));
        node
    }

    fn status(&self, path: &str) -> Option<u16> {
        Session::new(self.port).send("GET", path, &[], None).ok().map(|reply| reply.status)
    }
}

#[test]
fn full_output_pipe_does_not_block_a_node() {
    let env = TestEnv::new();
    let master = env.master();
    let spec = env.node_spec("worker", free_port(), &["--master", &master.port.to_string()]);
    let mut worker = BlockedNode::start(&spec);
    // SIGHUP from a closed terminal must not stop the node either.
    kill_process(Pid::from_child(&worker.child.0), Signal::HUP).unwrap();
    master.put("A", "happy");
    // Adding a clone makes the worker write to its log.
    let clone = env.worker_with(&master, &["--clone", "0"]);
    master.put("A", "happier");
    clone.assert_value("A", "happier");
    assert_eq!(worker.status("/health"), Some(200));

    kill_process(Pid::from_child(&worker.child.0), Signal::TERM).unwrap();
    // Shutdown must take at most 5 seconds; allow extra time for a loaded machine.
    let status = wait_until("the worker exits", || worker.child.0.try_wait().unwrap());
    assert!(status.success(), "{status}");
}
