//! Operating system resources: memory limits, and thread helpers that tolerate a failure to spawn.

use crate::error::{Error, ErrorCode, Result};
use parking_lot::Mutex;
use std::fs;
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::thread::Builder;

/// The memory limit at which budgets reach their full size. Below this limit, they are scaled down proportionally.
const FULL_BUDGET_MEMORY: u64 = 2 << 30;
/// The number of CPUs above which a node runs more tasks at a time.
const BASE_CPUS: usize = 4;
/// The memory limit to assume if it cannot be determined.
const FALLBACK_MEMORY_LIMIT: u64 = 512 << 20;
/// The row cache defaults to the memory limit divided by this. The rest is left for the page cache and for
/// other nodes on the same machine.
const ROW_CACHE_DIVISOR: u64 = 8;
/// Upper bound on the default row cache size. A larger cache slows down shutdown, which frees it row by row,
/// and blocks other threads for longer when its hash table grows.
const MAX_DEFAULT_ROW_CACHE_SIZE: u64 = 4 << 30;

type Task = Box<dyn FnOnce() + Send>;

/// Tasks whose thread could not be spawned yet, with the thread name.
static PENDING_SPAWNS: Mutex<Vec<(String, Task)>> = Mutex::new(Vec::new());

/// The memory available to this process, in bytes: the smaller of physical memory and any cgroup limit.
static MEMORY_LIMIT: LazyLock<u64> = LazyLock::new(|| {
    let read = |path: &Path| fs::read_to_string(path).ok();
    let physical = read(Path::new("/proc/meminfo")).and_then(|text| parse_mem_total(&text));
    let cgroups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    physical.into_iter().chain(cgroup_limits(&cgroups, read)).min().unwrap_or(FALLBACK_MEMORY_LIMIT)
});

/// Returns the default size of the row cache, in bytes: an eighth of the memory limit, up to 4 GiB.
pub fn default_row_cache_size() -> usize {
    usize::try_from((*MEMORY_LIMIT / ROW_CACHE_DIVISOR).min(MAX_DEFAULT_ROW_CACHE_SIZE)).unwrap_or(usize::MAX)
}

/// Returns the memory that this process may use, in bytes.
pub fn memory_limit() -> usize {
    usize::try_from(*MEMORY_LIMIT).unwrap_or(usize::MAX)
}

/// Scales a memory budget of `full` bytes down proportionally if less than 2 GiB of memory is available.
pub fn scale_to_memory(full: usize) -> usize {
    scale_budget(full, *MEMORY_LIMIT)
}

/// Scales a number of concurrent tasks. `base` suits a node with up to four CPUs and 2 GiB of memory. The result grows
/// with the CPUs as far as the memory grows with them, and shrinks with less memory.
pub fn scale_to_machine(base: usize) -> usize {
    scale_tasks(base, cpu_count(), *MEMORY_LIMIT)
}

fn scale_tasks(base: usize, cpus: usize, memory: u64) -> usize {
    let by_cpus = base * cpus.max(BASE_CPUS) / BASE_CPUS;
    let by_memory = memory.saturating_mul(base as u64) / FULL_BUDGET_MEMORY;
    by_memory.min(by_cpus as u64) as usize
}

/// Returns the number of CPUs that this process may use, given its affinity and any cgroup quota.
pub fn cpu_count() -> usize {
    static CPUS: LazyLock<usize> =
        LazyLock::new(|| std::thread::available_parallelism().map_or(1, usize::from));
    *CPUS
}

fn scale_budget(full: usize, memory: u64) -> usize {
    (full as u64 * memory.min(FULL_BUDGET_MEMORY) / FULL_BUDGET_MEMORY) as usize
}

/// Keeps the system's allocator, which LevelDB uses, from holding on to large buffers. By default, it raises both of these
/// limits to the largest buffer that was freed, and then keeps that much in each of eight arenas per CPU. See mallopt(3).
pub fn configure_allocator() {
    #[cfg(target_env = "gnu")]
    for parameter in [libc::M_MMAP_THRESHOLD, libc::M_TRIM_THRESHOLD] {
        // SAFETY: the function has no preconditions.
        unsafe { libc::mallopt(parameter, 2 << 20) };
    }
}

/// Returns unused memory to the operating system. The allocators keep what a thread has freed for that thread, so the
/// peaks of work that runs on different threads would otherwise add up. Takes milliseconds.
pub fn release_free_memory() {
    #[cfg(feature = "jemalloc")]
    // SAFETY: this command takes no arguments. 4096 stands for all arenas; see jemalloc(3).
    unsafe {
        use std::ptr::null_mut;
        tikv_jemalloc_sys::mallctl(c"arena.4096.purge".as_ptr(), null_mut(), null_mut(), null_mut(), 0);
    }
    // LevelDB always uses the system's allocator.
    #[cfg(target_env = "gnu")]
    // SAFETY: the function has no preconditions, and is thread-safe.
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Lowers the CPU priority of the calling thread and of any threads it spawns, so that background work yields
/// to request handling. An unprivileged process cannot undo this.
pub fn lower_thread_priority() {
    /// Nice values range from -20 (highest priority) to 19 (lowest).
    const NICE: i32 = 10;
    // On Linux, the nice value is per thread. Failing to set it is harmless.
    if let Err(error) = rustix::process::setpriority_process(None, NICE) {
        log::debug!("cannot lower the priority of a background thread: {error}");
    }
}

/// Runs `task` on a new thread. If the thread cannot be spawned, the task is queued for
/// [`retry_pending_spawns`].
pub fn spawn(name: &str, task: impl FnOnce() + Send + 'static) {
    spawn_or_queue(name.to_owned(), Box::new(task));
}

/// Tries again to start the tasks that [`spawn`] had to queue.
pub fn retry_pending_spawns() {
    let pending = std::mem::take(&mut *PENDING_SPAWNS.lock());
    pending.into_iter().for_each(|(name, task)| spawn_or_queue(name, task));
}

fn spawn_or_queue(name: String, task: Task) {
    // A failed spawn drops its closure, so keep a second handle to the task.
    let task = Arc::new(Mutex::new(Some(task)));
    let shared = Arc::clone(&task);
    let take = |task: &Mutex<Option<Task>>| task.lock().take();
    let spawned = Builder::new().name(name.clone()).spawn(move || take(&shared).map(|task| task()));
    if let Err(error) = spawned {
        log::debug!("cannot spawn thread {name}, will retry: {error}");
        PENDING_SPAWNS.lock().extend(take(&task).map(|task| (name, task)));
    }
}

/// Parses `MemTotal` from `/proc/meminfo` and returns it in bytes. See proc_meminfo(5).
fn parse_mem_total(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()?.checked_mul(1024)
}

/// Returns the memory limits, in bytes, of the cgroups listed in `/proc/self/cgroup` and of their ancestors.
///
/// cgroup v2 uses `memory.max` and `memory.high`, and v1 uses `memory.limit_in_bytes`. Inside a container,
/// the process's own cgroup may be mounted as the root. See cgroups(7).
fn cgroup_limits(cgroups: &str, read: impl Fn(&Path) -> Option<String>) -> Vec<u64> {
    let mut limits = Vec::new();
    for line in cgroups.lines() {
        let mut parts = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (parts.next(), parts.next()) else { continue };
        let (root, files): (_, &[&str]) = match controllers {
            "" => ("/sys/fs/cgroup", &["memory.max", "memory.high"]),
            _ if controllers.split(',').any(|controller| controller == "memory") => {
                ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"])
            }
            _ => continue,
        };
        for cgroup in Path::new(path.trim_start_matches('/')).ancestors() {
            for file in files {
                // An unlimited cgroup reports `max`, which fails to parse and is skipped.
                let limit = read(&Path::new(root).join(cgroup).join(file));
                limits.extend(limit.and_then(|limit| limit.trim().parse::<u64>().ok()));
            }
        }
    }
    limits
}

/// Returns a number from the operating system's random source.
///
/// # Errors
///
/// [`ErrorCode::Io`] if the random source is unavailable.
pub fn random_u64() -> Result<u64> {
    getrandom::u64()
        .map_err(|cause| Error::new(ErrorCode::Io, format!("cannot generate random bytes: {cause}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashMap;

    const GIB: u64 = 1 << 30;

    #[test]
    fn budgets_scale_with_available_memory() {
        let budgets = [128 << 20, GIB, 2 * GIB, 1 << 50].map(|memory| scale_budget(256 << 20, memory));
        assert_eq!(budgets, [16 << 20, 128 << 20, 256 << 20, 256 << 20]);
    }

    #[test]
    fn tasks_scale_with_the_scarcer_of_cpus_and_memory() {
        let machines = [(64, GIB), (1, 64 * GIB), (4, 2 * GIB), (64, 8 * GIB), (64, 256 * GIB)];
        assert_eq!(machines.map(|(cpus, memory)| scale_tasks(4, cpus, memory)), [2, 4, 4, 16, 64]);
    }

    #[test]
    fn mem_total_is_parsed() {
        let text = "MemTotal:       24683812 kB\nMemFree:        19926380 kB\n";
        assert_eq!(parse_mem_total(text), Some(24_683_812 * 1024));
        for text in ["", "MemTotal: x kB", "MemTotal: 5", "MemTotal: 99999999999999999999 kB"] {
            assert_eq!(parse_mem_total(text), None, "{text}");
        }
        assert!(default_row_cache_size() > 0);
    }

    #[test]
    fn cgroup_limits_include_ancestors() {
        let limits_for = |cgroups: &str, files: &[(&str, &str)]| {
            let files: HashMap<&Path, &str> =
                files.iter().map(|(path, text)| (Path::new(*path), *text)).collect();
            cgroup_limits(cgroups, |path| files.get(path).map(|text| (*text).to_owned()))
        };
        let v2 = [
            ("/sys/fs/cgroup/a.slice/b/memory.max", "max\n"),
            ("/sys/fs/cgroup/a.slice/b/memory.high", "900\n"),
            ("/sys/fs/cgroup/a.slice/memory.max", "1000\n"),
        ];
        assert_eq!(limits_for("0::/a.slice/b\n", &v2), [900, 1000]);
        assert_eq!(
            limits_for("0::/\n", &[("/sys/fs/cgroup/memory.max", "2000\n")]),
            [2000],
            "cgroup mounted as the root"
        );
        let v1 = [
            ("/sys/fs/cgroup/memory/c/memory.limit_in_bytes", "3000\n"),
            ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712\n"),
        ];
        assert_eq!(limits_for("5:cpu:/c\n4:memory:/c\n0::/c\n", &v1), [3000, 9_223_372_036_854_771_712]);
        for cgroups in ["", "malformed", "0:", "0::", "4:memory"] {
            assert_eq!(limits_for(cgroups, &v1), [] as [u64; 0], "{cgroups}");
        }
    }
}
