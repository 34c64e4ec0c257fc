//! What the system gives to a process, and what to do where it gives little: memory and threads.

use crate::error::{Error, ErrorCode, Result};
use parking_lot::Mutex;
use std::fs;
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::thread::{self, Builder};

/// With so much memory every budget has its full size; with less each has as much less.
const PLENTY: u64 = 2 << 30;
/// Where nobody knows how much there is.
const UNKNOWN: u64 = 512 << 20;
/// Of the memory, rows may take this part: several nodes share a machine, and the system's cache of tables is needed too.
const ROWS: u64 = 8;
/// At most so much. A node that is stopped gives all of it back row by row, and others wait for a table of rows that grows.
const MOST_ROWS: u64 = 4 << 30;

type Work = Box<dyn FnOnce() + Send>;

/// Threads that the system could not make, by their names.
static LATER: Mutex<Vec<(String, Work)>> = Mutex::new(Vec::new());

/// The memory that this process may have, in bytes: what the machine has, or what a control group leaves it.
static MEMORY: LazyLock<u64> = LazyLock::new(|| {
    let read = |path: &Path| fs::read_to_string(path).ok();
    let machine = read(Path::new("/proc/meminfo")).and_then(|text| total(&text));
    let groups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    machine.into_iter().chain(limits(&groups, read)).min().unwrap_or(UNKNOWN)
});

/// Bytes for rows that were read or written lately.
pub fn default_row_cache_size() -> usize {
    usize::try_from((*MEMORY / ROWS).min(MOST_ROWS)).unwrap_or(usize::MAX)
}

/// The memory that this process may use, in bytes.
pub fn memory_limit() -> usize {
    usize::try_from(*MEMORY).unwrap_or(usize::MAX)
}

/// How large a budget of memory is here that is `full` where there is plenty.
pub fn scale_to_memory(full: usize) -> usize {
    part(full, *MEMORY)
}

fn part(full: usize, memory: u64) -> usize {
    (full as u64 * memory.min(PLENTY) / PLENTY) as usize
}

/// This thread, and those that it starts, get the processor where threads that serve do not want it.
#[cfg(feature = "server")]
pub fn lower_thread_priority() {
    /// Of 40 steps of niceness; the system lets nobody take them back.
    const NICE: i32 = 10;
    // On Linux a niceness belongs to a thread. Where it cannot be set, the work is done all the same.
    if let Err(error) = rustix::process::setpriority_process(None, NICE) {
        log::debug!("a thread in the background keeps its priority: {error}");
    }
}

/// Does `work` on a thread of its own, as soon as the system can make one: [`catch_up`] tries again.
pub fn spawn(name: &str, work: impl FnOnce() + Send + 'static) {
    begin(name.to_owned(), Box::new(work));
}

/// Starts the threads that could not be made before.
pub fn retry_pending_spawns() {
    let later = std::mem::take(&mut *LATER.lock());
    later.into_iter().for_each(|(name, work)| begin(name, work));
}

fn begin(name: String, work: Work) {
    // A thread that is not made drops what it was given.
    let work = Arc::new(Mutex::new(Some(work)));
    let given = Arc::clone(&work);
    let take = |work: &Mutex<Option<Work>>| work.lock().take();
    let spawned = Builder::new().name(name.clone()).spawn(move || take(&given).map(|work| work()));
    if let Err(error) = spawned {
        log::debug!("the thread {name} has to wait: {error}");
        LATER.lock().extend(take(&work).map(|work| (name, work)));
    }
}

/// Does `work` for all `items` at once, each on a thread of its own, or one after the other as far as the system makes none.
pub fn parallel_map<T: Sync, R: Send>(items: &[T], work: impl Fn(&T) -> Result<R> + Sync) -> Vec<Result<R>> {
    parallel_map_while(items, work, || ())
}

/// As [`at_once`], and does something else `meanwhile`.
pub fn parallel_map_while<T: Sync, R: Send>(
    items: &[T],
    work: impl Fn(&T) -> Result<R> + Sync,
    meanwhile: impl FnOnce(),
) -> Vec<Result<R>> {
    let work = &work;
    thread::scope(|scope| {
        let begin = |item| Builder::new().spawn_scoped(scope, move || work(item)).map_err(|_| item);
        let begun: Vec<_> = items.iter().map(begin).collect();
        meanwhile();
        let lost = |_| Err(Error::new(ErrorCode::StorageFailure, "a thread panicked"));
        let end = |thread: std::result::Result<thread::ScopedJoinHandle<'_, Result<R>>, &T>| match thread {
            Ok(thread) => thread.join().unwrap_or_else(lost),
            Err(item) => work(item),
        };
        begun.into_iter().map(end).collect()
    })
}

/// The line `MemTotal` of `/proc/meminfo` (proc_meminfo(5)), in bytes.
fn total(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()?.checked_mul(1024)
}

/// What the control groups of `/proc/self/cgroup` (cgroups(7)) and those around them let this process have, in bytes: of version 2
/// in `memory.max` and `memory.high`, of version 1 in `memory.limit_in_bytes`. A container may see its own group as the outermost one.
fn limits(groups: &str, read: impl Fn(&Path) -> Option<String>) -> Vec<u64> {
    let mut limits = Vec::new();
    for line in groups.lines() {
        let mut parts = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (parts.next(), parts.next()) else { continue };
        let (root, files): (_, &[&str]) = match controllers {
            "" => ("/sys/fs/cgroup", &["memory.max", "memory.high"]),
            _ if controllers.split(',').any(|one| one == "memory") => {
                ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"])
            }
            _ => continue,
        };
        for group in Path::new(path.trim_start_matches('/')).ancestors() {
            for file in files {
                // A group without a limit says `max`.
                let limit = read(&Path::new(root).join(group).join(file));
                limits.extend(limit.and_then(|limit| limit.trim().parse::<u64>().ok()));
            }
        }
    }
    limits
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashMap;

    const GIB: u64 = 1 << 30;

    #[test]
    fn budgets_shrink_with_the_memory() {
        let budgets = [128 << 20, GIB, 2 * GIB, 1 << 50].map(|memory| part(256 << 20, memory));
        assert_eq!(budgets, [16 << 20, 128 << 20, 256 << 20, 256 << 20]);
    }

    #[test]
    fn all_is_done_at_once_and_in_order() {
        let half = |number: &u32| match number % 2 {
            0 => Ok(number / 2),
            _ => Err(Error::new(ErrorCode::BadRequest, "odd")),
        };
        let done = parallel_map(&[2, 3, 8], half).into_iter().map(Result::ok).collect::<Vec<_>>();
        assert_eq!(done, [Some(1), None, Some(4)]);
    }

    #[test]
    fn the_machines_memory() {
        let text = "MemTotal:       24683812 kB\nMemFree:        19926380 kB\n";
        assert_eq!(total(text), Some(24_683_812 * 1024));
        for text in ["", "MemTotal: x kB", "MemTotal: 5", "MemTotal: 99999999999999999999 kB"] {
            assert_eq!(total(text), None, "{text}");
        }
        assert!(default_row_cache_size() > 0);
    }

    #[test]
    fn limits_of_groups_and_of_those_around_them() {
        let seen = |groups: &str, files: &[(&str, &str)]| {
            let files: HashMap<&Path, &str> =
                files.iter().map(|(path, text)| (Path::new(*path), *text)).collect();
            limits(groups, |path| files.get(path).map(|text| (*text).to_owned()))
        };
        let second = [
            ("/sys/fs/cgroup/a.slice/b/memory.max", "max\n"),
            ("/sys/fs/cgroup/a.slice/b/memory.high", "900\n"),
            ("/sys/fs/cgroup/a.slice/memory.max", "1000\n"),
        ];
        assert_eq!(seen("0::/a.slice/b\n", &second), [900, 1000]);
        assert_eq!(seen("0::/\n", &[("/sys/fs/cgroup/memory.max", "2000\n")]), [2000], "a container's own");
        let first = [
            ("/sys/fs/cgroup/memory/c/memory.limit_in_bytes", "3000\n"),
            ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712\n"),
        ];
        assert_eq!(seen("5:cpu:/c\n4:memory:/c\n0::/c\n", &first), [3000, 9_223_372_036_854_771_712]);
        for groups in ["", "nonsense", "0:", "0::", "4:memory"] {
            assert_eq!(seen(groups, &first), [] as [u64; 0], "{groups}");
        }
    }
}
