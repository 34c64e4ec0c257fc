//! Commands that run until they are stopped.

use crate::test_env::CapturedPipe;
use crate::{ChildGuard, wait_up_to};
use rustix::process::{Pid, Signal, kill_process};
use std::process::{Command, Stdio};
use std::time::Duration;

/// How long a background process may take for a step.
pub const PATIENCE: Duration = Duration::from_secs(600);

/// A process that runs while the test does other things.
pub struct Background {
    pub process: ChildGuard,
    pub output: CapturedPipe,
}

impl Background {
    pub fn start(mut command: Command) -> Background {
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
        Background { output: CapturedPipe::from(child.stderr.take().unwrap()), process: ChildGuard(child) }
    }

    /// Waits until the output has all of `texts`, in this order.
    pub fn wait_for(&mut self, texts: &[&str]) {
        wait_up_to(PATIENCE, &format!("the process prints {texts:?}"), || {
            let has_exited = self.process.0.try_wait().unwrap().is_some();
            let output = self.output.text();
            let rest = texts.iter().try_fold(&output[..], |rest, text| Some(rest.split_once(text)?.1));
            assert!(rest.is_some() || !has_exited, "{}", String::from_utf8_lossy(&self.output.join()));
            rest.map(drop)
        });
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process.0), signal).unwrap();
    }

    /// Returns its standard error.
    pub fn assert_exit(mut self, code: i32) -> String {
        let status = wait_up_to(PATIENCE, "the process exits", || self.process.0.try_wait().unwrap());
        let output = String::from_utf8_lossy(&self.output.join()).into_owned();
        assert_eq!(status.code(), Some(code), "{output}");
        output
    }
}
