//! Standard error of a node. Its reader may stop reading (a container's runtime, a terminal held by Ctrl-S), and then a write
//! blocks. So lines go through a bounded queue to a thread that does nothing else; what finds it full is dropped and counted.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, Write};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::{Duration, Instant};

/// So many lines wait at most.
const MOST: usize = 1024;
/// The last lines of a process have so long.
const LAST: Duration = Duration::from_millis(100);

static QUEUE: OnceLock<SyncSender<Vec<u8>>> = OnceLock::new();
static WAITING: AtomicU64 = AtomicU64::new(0);
static DROPPED: AtomicU64 = AtomicU64::new(0);

/// From now on nobody waits for the reader of standard error: neither logs, nor [`write()`], nor panics.
///
/// Errors: the thread cannot be started.
pub fn init_non_blocking() -> io::Result<()> {
    let (queue, lines) = sync_channel::<Vec<u8>>(MOST);
    std::thread::Builder::new().name("log".to_owned()).spawn(move || {
        for line in lines {
            // A reader that is gone is no reason to stop.
            let _ = io::stderr().write_all(&line);
            WAITING.fetch_sub(1, Ordering::Relaxed);
        }
    })?;
    // A process has one node.
    let _ = QUEUE.set(queue);
    std::panic::set_hook(Box::new(|panic| {
        let thread = std::thread::current();
        let trace = Backtrace::capture();
        let trace =
            if trace.status() == BacktraceStatus::Captured { format!("{trace}\n") } else { String::new() };
        write(format!("thread {} {panic}\n{trace}", thread.name().unwrap_or("without a name")));
        flush();
    }));
    Ok(())
}

/// Writes `text`, which ends its line, to standard error; of a node that runs, in its turn.
pub fn write(text: impl Into<Vec<u8>>) {
    let Some(queue) = QUEUE.get() else {
        // Nobody may be there to read it.
        let _ = io::stderr().write_all(&text.into());
        return;
    };
    let dropped = DROPPED.swap(0, Ordering::Relaxed);
    let mut line = text.into();
    if dropped > 0 {
        let notice = format!("{dropped} lines are missing here: nobody read the log for a while\n");
        line.splice(..0, notice.into_bytes());
    }
    WAITING.fetch_add(1, Ordering::Relaxed);
    if queue.try_send(line).is_err() {
        WAITING.fetch_sub(1, Ordering::Relaxed);
        DROPPED.fetch_add(dropped + 1, Ordering::Relaxed);
    }
}

/// Waits a moment until everything is written.
pub fn flush() {
    let end = Instant::now() + LAST;
    while WAITING.load(Ordering::Relaxed) > 0 && Instant::now() < end {
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// [`write()`] for a logger, which hands over whole lines.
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
