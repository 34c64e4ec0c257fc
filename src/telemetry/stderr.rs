//! Non-blocking standard error.
//!
//! Writing to standard error blocks if its reader stalls, for example a container runtime or a terminal
//! paused with Ctrl-S. To keep a node responsive, lines go through a bounded queue to a dedicated thread.
//! Lines that do not fit in the queue are dropped and counted.

use crate::backoff::Backoff;
use log::Level;
use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, Write};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

const MAX_QUEUED_LINES: usize = 1024;
/// How long [`flush`] waits for the queue to drain.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(100);

static QUEUE: OnceLock<SyncSender<Vec<u8>>> = OnceLock::new();
static FORMATTER: OnceLock<fn(Level, &str) -> String> = OnceLock::new();
static QUEUED_LINES: AtomicU64 = AtomicU64::new(0);
static DROPPED_LINES: AtomicU64 = AtomicU64::new(0);

/// Starts the writer thread and installs a panic hook. Afterwards, [`write()`], [`NonBlockingWriter`] and
/// panic messages no longer block on standard error.
///
/// # Errors
///
/// Returns an error if the thread cannot be spawned.
pub fn init_non_blocking() -> io::Result<()> {
    let (queue, lines) = sync_channel::<Vec<u8>>(MAX_QUEUED_LINES);
    std::thread::Builder::new().name("log".to_owned()).spawn(move || {
        for line in lines {
            // Keep draining the queue even if standard error is closed.
            let _ = io::stderr().write_all(&line);
            QUEUED_LINES.fetch_sub(1, Ordering::Relaxed);
        }
    })?;
    // A process runs a single node, so this is called only once.
    let _ = QUEUE.set(queue);
    std::panic::set_hook(Box::new(|panic| {
        let thread = std::thread::current();
        let trace = Backtrace::capture();
        let trace =
            if trace.status() == BacktraceStatus::Captured { format!("{trace}\n") } else { String::new() };
        let message = format!("thread {} {panic}\n{trace}", thread.name().unwrap_or("<unnamed>"));
        write_formatted(format_message(Level::Error, message.into_bytes()));
        flush();
    }));
    Ok(())
}

/// Sets a function that turns each message that bypasses the logger, such as a panic, into a complete log
/// line. Only the first call has an effect.
pub fn set_formatter(formatter: fn(Level, &str) -> String) {
    let _ = FORMATTER.set(formatter);
}

fn format_message(level: Level, text: Vec<u8>) -> Vec<u8> {
    match FORMATTER.get() {
        Some(formatter) => formatter(level, String::from_utf8_lossy(&text).trim_end()).into_bytes(),
        None => text,
    }
}

/// Writes `text`, which must end with a newline, to standard error. After [`init_non_blocking`], the text is
/// queued, or dropped if the queue is full.
pub fn write(text: impl Into<Vec<u8>>) {
    write_formatted(format_message(Level::Info, text.into()));
}

fn write_formatted(mut line: Vec<u8>) {
    let Some(queue) = QUEUE.get() else {
        // There is nowhere to report a failure to write to standard error.
        let _ = io::stderr().write_all(&line);
        return;
    };
    let dropped = DROPPED_LINES.swap(0, Ordering::Relaxed);
    if dropped > 0 {
        let notice = format!("dropped {dropped} log lines because standard error was blocked\n");
        line.splice(..0, format_message(Level::Warn, notice.into_bytes()));
    }
    QUEUED_LINES.fetch_add(1, Ordering::Relaxed);
    if queue.try_send(line).is_err() {
        QUEUED_LINES.fetch_sub(1, Ordering::Relaxed);
        DROPPED_LINES.fetch_add(dropped + 1, Ordering::Relaxed);
    }
}

/// Waits up to 100 ms for queued lines to be written.
pub fn flush() {
    Backoff::up_to(Duration::from_millis(2))
        .within(FLUSH_TIMEOUT)
        .wait_for(|| QUEUED_LINES.load(Ordering::Relaxed) == 0);
}

/// Like [`write()`], but for loggers. Each call must pass complete lines, which are not formatted again.
pub struct NonBlockingWriter;

impl Write for NonBlockingWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        write_formatted(line.to_vec());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
