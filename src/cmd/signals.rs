//! Signals that end a command: one that goes on until Ctrl-C, and one that leaves something behind.

use crate::error::{Error, ErrorCode, Result};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::flag::{register, register_conditional_default};
use signal_hook::iterator::Signals;
use signal_hook::low_level::emulate_default_handler;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// A flag that SIGINT, SIGTERM and SIGHUP raise; a second signal ends the process at once.
pub fn shutdown_flag() -> Result<Arc<AtomicBool>> {
    let raised = Arc::new(AtomicBool::new(false));
    for signal in ending() {
        register_conditional_default(signal, raised.clone()).map_err(unwatched)?;
        register(signal, raised.clone()).map_err(unwatched)?;
    }
    Ok(raised)
}

/// Removes the file at `path` when a signal ends the process. It ends by that signal all the same, so that a shell ends its loop too.
pub fn remove_on_signal(path: &Path) -> Result<()> {
    let (path, mut signals) = (path.to_owned(), Signals::new(ending()).map_err(unwatched)?);
    let watcher = move || {
        if let Some(signal) = signals.forever().next() {
            // It may have got its name already.
            let _ = std::fs::remove_file(&path);
            // The first process of a container does not end by signals.
            if std::process::id() != 1 {
                let _ = emulate_default_handler(signal);
            }
            std::process::exit(128 + signal);
        }
    };
    std::thread::Builder::new().name("signals".to_owned()).spawn(watcher).map_err(unwatched)?;
    Ok(())
}

/// The signals that would end the process. One that whoever started it has it ignore (`nohup`; a script, for what it has run in the
/// background) stays ignored.
fn ending() -> impl Iterator<Item = i32> {
    let ignored = ignored(&std::fs::read_to_string("/proc/self/status").unwrap_or_default());
    [SIGINT, SIGTERM, SIGHUP].into_iter().filter(move |signal| ignored >> (signal - 1) & 1 == 0)
}

fn unwatched(error: io::Error) -> Error {
    Error::new(ErrorCode::Io, "signals cannot be watched").cause(error)
}

/// The signals that a process ignores, by what `/proc/PID/status` says of it: signal N is bit N - 1.
fn ignored(status: &str) -> u64 {
    let digits = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    digits.and_then(|digits| u64::from_str_radix(digits.trim(), 16).ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_ignored_stands_in_the_status() {
        assert_eq!(ignored("SigBlk:\t0000000000000002\nSigIgn:\t0000000000001001\nSigCgt:\t0\n"), 0x1001);
        assert_eq!(ignored("Name:\tcatstore\n"), 0);
    }
}
