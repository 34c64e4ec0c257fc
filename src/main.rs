//! The `catstore` binary.

/// jemalloc is faster than the system allocator for many small buffers shared between threads, and it returns
/// memory to the OS. It also does not place large buffers 16 bytes into a page, an offset at which some CPUs
/// copy data from files and sockets five times more slowly.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> std::process::ExitCode {
    catstore::main()
}
