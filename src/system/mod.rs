//! The operating system: memory limits, thread helpers that tolerate a failure to spawn, and all that differs
//! between Linux and macOS. The second is supported for development only, and does without what merely makes
//! a node faster.

mod deployment;
#[cfg(target_os = "linux")]
mod linux;
#[cfg(target_os = "macos")]
mod macos;
pub mod service_manager;
pub mod settings;

pub use deployment::Deployment;
#[cfg(target_os = "linux")]
use linux as platform;
#[cfg(target_os = "macos")]
use macos as platform;
pub use platform::{
    COARSE_CLOCK, DESCRIPTOR_DIR, LEASE_CLOCK, boot_id, confine_helper, exit_with_parent, is_in_proc,
    lower_thread_priority, own_executable, path_of, peak_resident_bytes, preallocate, prefetch,
    read_without_waiting, resident_bytes, set_user_timeout, user_of_client,
};
use rustix::time::{ClockId, clock_gettime};
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use crate::error::{Error, ErrorCode, Result};
use parking_lot::Mutex;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::io;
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
static MEMORY_LIMIT: LazyLock<u64> =
    LazyLock::new(|| platform::memory_limit().unwrap_or(FALLBACK_MEMORY_LIMIT));

/// How well a process has been served by its CPUs in the last few seconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct CpuHealth {
    /// The share of the time for which it has waited for a CPU, in percent.
    pub waiting: u32,
    /// The CPU time that it has used, in percent of one CPU.
    pub used: u32,
    /// The most that it may use, in the same unit.
    pub limit: u32,
}

impl CpuHealth {
    /// Returns whether it waits for so long that every round trip suffers.
    pub fn is_starved(&self) -> bool {
        self.waiting >= crate::api::MIN_STARVED_PERCENT
    }

    /// Returns whether it is starved, and waits several times as long as `other`.
    pub fn is_starved_beside(&self, other: &CpuHealth) -> bool {
        self.is_starved() && self.waiting >= 4 * other.waiting
    }
}

/// Returns the default size of the row cache, in bytes: an eighth of the memory limit, up to 4 GiB.
pub fn default_row_cache_size() -> usize {
    usize::try_from((*MEMORY_LIMIT / ROW_CACHE_DIVISOR).min(MAX_DEFAULT_ROW_CACHE_SIZE)).unwrap_or(usize::MAX)
}

/// Returns the memory that this process may use, in bytes.
pub fn memory_limit() -> usize {
    usize::try_from(*MEMORY_LIMIT).unwrap_or(usize::MAX)
}

/// Returns the number of file descriptors that this process may use.
pub fn open_file_limit() -> usize {
    getrlimit(Resource::Nofile).current.map_or(usize::MAX, |files| files as usize)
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

/// Returns the CPU time that this process may use at present, in percent of one CPU.
pub fn cpu_limit_percent() -> u32 {
    let of_cpus = 100 * std::thread::available_parallelism().map_or(1, usize::from) as u32;
    platform::cpu_quota_percent().map_or(of_cpus, |quota| quota.min(of_cpus))
}

/// Returns the CPU time that all threads of this process have used.
pub fn process_cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default()
}

fn scale_budget(full: usize, memory: u64) -> usize {
    (full as u64 * memory.min(FULL_BUDGET_MEMORY) / FULL_BUDGET_MEMORY) as usize
}

/// Keeps the system's allocator, which LevelDB uses, from holding on to large buffers. By default, it raises
/// both of these limits to the largest buffer that was freed, and then keeps that much in each of eight
/// arenas per CPU. See mallopt(3).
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

/// Lowers both limits of `resource` to at most `limit`.
pub fn lower_limit(resource: Resource, limit: u64) -> io::Result<()> {
    let limit = Some(getrlimit(resource).maximum.map_or(limit, |maximum| maximum.min(limit)));
    Ok(setrlimit(resource, Rlimit { current: limit, maximum: limit })?)
}

/// Keeps other users out of every file and directory that this process creates from now on, also through a library.
pub fn keep_new_files_private() {
    rustix::process::umask(rustix::fs::Mode::RWXG | rustix::fs::Mode::RWXO);
}

pub fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Returns the CPU time of this process in user mode and in the kernel, in seconds.
pub fn cpu_seconds() -> Option<[f64; 2]> {
    // SAFETY: the structure consists of integers, and is valid for the call.
    let usage = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        (libc::getrusage(libc::RUSAGE_SELF, &mut usage) == 0).then_some(usage)?
    };
    Some([usage.ru_utime, usage.ru_stime].map(|time| time.tv_sec as f64 + time.tv_usec as f64 / 1e6))
}

pub fn is_signal_ignored(signal: i32) -> bool {
    // SAFETY: zeros are a valid action, and without a new one the call changes nothing.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(signal, std::ptr::null(), &mut action) == 0 && action.sa_sigaction == libc::SIG_IGN
    }
}

/// Returns a name for the file system that contains `file`. It is the same in all processes and containers of this
/// machine until it reboots, and differs between machines.
pub fn volume_id(file: &Metadata) -> String {
    static BOOT_ID: LazyLock<String> = LazyLock::new(boot_id);
    format!("{}:{}", *BOOT_ID, file.dev())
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
}
