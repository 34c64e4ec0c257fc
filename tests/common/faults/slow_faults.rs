//! Makes nodes slow without stopping them: their disks, their share of a CPU, or everything for a moment.

use crate::{Node, NodeSpec, TestEnv, run_command, sleep_ms};
use rustix::process::Signal;
use std::fs;
use std::path::PathBuf;

const FLAG_VARIABLE: &str = "SLOW_FSYNC_FLAG";
/// The period of a CPU quota in microseconds. It is the default of Linux and Kubernetes.
const QUOTA_PERIOD_US: u64 = 100_000;

/// Prepares a node for [`set_sync_delay`].
pub fn with_slowable_disk(env: &TestEnv, spec: NodeSpec) -> NodeSpec {
    let library = env.path("slow_fsync.so");
    if !library.exists() {
        let mut compile = env.command("cc");
        compile.args(["-shared", "-fPIC", "-xc", "-", "-o"]).arg(&library);
        run_command(compile, include_bytes!("slow_fsync.c")).assert_exit(0);
    }
    let flag = env.path(format!("sync-delay-{}", spec.port));
    spec.env("LD_PRELOAD", library.to_str().unwrap()).env(FLAG_VARIABLE, flag.to_str().unwrap())
}

/// Delays every sync of `node` by `milliseconds`, also after a restart.
pub fn set_sync_delay(node: &Node, milliseconds: u64) {
    write_flag(node, &milliseconds.to_string());
}

/// Makes every sync of `node` fail with an I/O error, until the next [`set_sync_delay`].
pub fn break_disk(node: &Node) {
    write_flag(node, "-1");
}

fn write_flag(node: &Node, text: &str) {
    let variable = node.spec.env_vars.iter().find(|(name, _)| name == FLAG_VARIABLE);
    let flag = PathBuf::from(&variable.expect("the node has a slowable disk").1);
    let next = flag.with_extension("next");
    fs::write(&next, text).unwrap();
    fs::rename(next, flag).unwrap();
}

/// Limits `node` to `percent` of one CPU, or lifts the limit. Does nothing unless the node runs in a cgroup.
pub fn set_cpu_quota(node: &Node, percent: Option<u64>) {
    let Some(procs_file) = &node.spec.cgroup_procs else { return };
    let quota = percent.map(|percent| (QUOTA_PERIOD_US * percent / 100).to_string());
    let v2_file = procs_file.with_file_name("cpu.max");
    let written = if v2_file.exists() {
        fs::write(v2_file, quota.as_deref().unwrap_or("max"))
    } else {
        fs::write(procs_file.with_file_name("cpu.cfs_quota_us"), quota.as_deref().unwrap_or("-1"))
    };
    written.expect("set the CPU quota");
}

/// Suspends `node` for `milliseconds`.
pub fn pause(node: &Node, milliseconds: u64) {
    node.signal(Signal::STOP);
    sleep_ms(milliseconds);
    node.signal(Signal::CONT);
}
