//! The counterparts of the functions in `linux.rs`, which documents them.

use rustix::io::Errno;
use rustix::time::ClockId;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;

/// Unlike on Linux, this one counts the time asleep.
pub const LEASE_CLOCK: ClockId = ClockId::Monotonic;
pub const COARSE_CLOCK: ClockId = ClockId::Monotonic;
pub const DESCRIPTOR_DIR: &str = "/dev/fd";

pub(super) fn memory_limit() -> Option<u64> {
    // SAFETY: the function has no preconditions.
    let sizes = [libc::_SC_PHYS_PAGES, libc::_SC_PAGESIZE].map(|name| unsafe { libc::sysconf(name) });
    u64::try_from(sizes[0]).ok()?.checked_mul(sizes[1].try_into().ok()?)
}

pub(super) fn cpu_quota_percent() -> Option<u32> {
    None
}

pub fn resident_bytes() -> Option<u64> {
    None
}

pub fn peak_resident_bytes() -> Option<u64> {
    None
}

pub fn boot_id() -> String {
    String::new()
}

/// After an upgrade, this is the new executable.
pub fn own_executable() -> PathBuf {
    std::env::current_exe().unwrap_or_else(|_| "catstore".into())
}

pub fn path_of(file: &File) -> io::Result<PathBuf> {
    Ok(OsString::from_vec(rustix::fs::getpath(file)?.into_bytes()).into())
}

pub fn user_of_client(_client: std::net::SocketAddr, _port: u16) -> Option<u32> {
    None
}

pub fn is_in_proc(_: &File) -> io::Result<bool> {
    Ok(false)
}

pub fn read_without_waiting(_: impl AsFd, _: &mut [u8], _: u64) -> rustix::io::Result<usize> {
    Err(Errno::NOSYS)
}

pub fn prefetch(_: &File, _: u64, _: u64) {}

pub fn preallocate(_: &File, _: u64) {}

pub fn set_user_timeout(_: impl AsFd, _: u32) -> io::Result<()> {
    Ok(())
}

pub fn exit_with_parent() -> io::Result<()> {
    Ok(())
}

/// A limit on memory would have to cover the shared libraries, which take gigabytes of address space.
pub fn confine_helper(_: &str, _: u64) -> io::Result<()> {
    Ok(())
}

/// A nice value would apply to the whole process.
pub fn lower_thread_priority() {}
