//! The `catstore` binary.

/// jemalloc is faster than the system allocator for many small buffers shared between threads, and it returns
/// memory to the OS. It also does not place large buffers 16 bytes into a page, an offset at which some CPUs
/// copy data from files and sockets five times more slowly.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Makes jemalloc trim each thread's cache once per MiB of allocations instead of every 64 KiB. See jemalloc(3).
// SAFETY: jemalloc defines this symbol weakly, as a pointer to a C string, so that programs can override it.
#[cfg(feature = "jemalloc")]
#[unsafe(export_name = "_rjem_malloc_conf")]
static ALLOCATOR_OPTIONS: &[u8; 29] = b"tcache_gc_incr_bytes:1048576\0";

fn main() -> std::process::ExitCode {
    catstore::main()
}
