//! Signal handling for client commands: graceful shutdown and removal of temporary files.

use crate::error::{Error, ErrorCode, Result};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::flag::{register, register_conditional_default};
use signal_hook::iterator::Signals;
use signal_hook::low_level::emulate_default_handler;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// Returns a flag that is set by SIGINT, SIGTERM or SIGHUP. A second signal terminates the process
/// immediately.
pub fn shutdown_flag() -> Result<Arc<AtomicBool>> {
    let raised = Arc::new(AtomicBool::new(false));
    for signal in termination_signals() {
        register_conditional_default(signal, raised.clone()).map_err(handler_error)?;
        register(signal, raised.clone()).map_err(handler_error)?;
    }
    Ok(raised)
}

/// Removes the file or the directory at `path` when a termination signal arrives. The signal is then
/// re-raised, so that a calling shell sees it and stops its loop or script.
pub fn remove_on_signal(path: &Path) -> Result<()> {
    let path = path.to_owned();
    exit_after(move || {
        // The file may already have been renamed.
        let _ = std::fs::remove_file(&path).or_else(|_| std::fs::remove_dir_all(&path));
    })
}

/// Lets a termination signal end a command that may wait for a long time, even if it is the first process of
/// a container.
pub fn exit_on_signal() -> Result<()> {
    exit_after(|| {})
}

fn exit_after(clean_up: impl FnOnce() + Send + 'static) -> Result<()> {
    let mut signals = Signals::new(termination_signals()).map_err(handler_error)?;
    let watcher = move || {
        if let Some(signal) = signals.forever().next() {
            clean_up();
            // Default signal actions do not apply to PID 1, such as the first process in a container.
            if std::process::id() != 1 {
                let _ = emulate_default_handler(signal);
            }
            std::process::exit(128 + signal);
        }
    };
    std::thread::Builder::new().name("signals".to_owned()).spawn(watcher).map_err(handler_error)?;
    Ok(())
}

/// Returns the termination signals to handle. Signals that the parent set to be ignored (`nohup`, background
/// jobs in scripts) stay ignored.
fn termination_signals() -> impl Iterator<Item = i32> {
    [SIGINT, SIGTERM, SIGHUP].into_iter().filter(|signal| !crate::system::is_signal_ignored(*signal))
}

fn handler_error(error: io::Error) -> Error {
    Error::new(ErrorCode::Io, "cannot install signal handlers").cause(error)
}
