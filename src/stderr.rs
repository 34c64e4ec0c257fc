//! Non-blocking standard error.
//!
//! Writing to standard error blocks if its reader stalls, for example a container runtime or a terminal
//! paused with Ctrl-S. To keep a node responsive, lines go through a bounded queue to a dedicated thread.
//! Lines that do not fit in the queue are dropped and counted.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, Write};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::{Duration, Instant};

const MAX_QUEUED_LINES: usize = 1024;
/// How long [`flush`] waits for the queue to drain.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(100);

static QUEUE: OnceLock<SyncSender<Vec<u8>>> = OnceLock::new();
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
        write(format!("thread {} {panic}\n{trace}", thread.name().unwrap_or("<unnamed>")));
        flush();
    }));
    Ok(())
}

/// Writes `text`, which must end with a newline, to standard error. After [`init_non_blocking`], the text is
/// queued, or dropped if the queue is full.
pub fn write(text: impl Into<Vec<u8>>) {
    let Some(queue) = QUEUE.get() else {
        // There is nowhere to report a failure to write to standard error.
        let _ = io::stderr().write_all(&text.into());
        return;
    };
    let dropped = DROPPED_LINES.swap(0, Ordering::Relaxed);
    let mut line = text.into();
    if dropped > 0 {
        let notice = format!("dropped {dropped} log lines because standard error was blocked\n");
        line.splice(..0, notice.into_bytes());
    }
    QUEUED_LINES.fetch_add(1, Ordering::Relaxed);
    if queue.try_send(line).is_err() {
        QUEUED_LINES.fetch_sub(1, Ordering::Relaxed);
        DROPPED_LINES.fetch_add(dropped + 1, Ordering::Relaxed);
    }
}

/// Waits up to 100 ms for queued lines to be written.
pub fn flush() {
    let deadline = Instant::now() + FLUSH_TIMEOUT;
    while QUEUED_LINES.load(Ordering::Relaxed) > 0 && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Adapts [`write()`] to the [`Write`] trait for loggers. Each call must pass complete lines.
pub struct NonBlockingWriter;

impl Write for NonBlockingWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        write(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
