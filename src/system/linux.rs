//! What is specific to Linux.

use rustix::fs::{Advice, FallocateFlags};
use rustix::io::ReadWriteFlags;
use rustix::process::{Resource, Signal};
use rustix::time::ClockId;
use std::fs::{self, File};
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU64;
use std::os::fd::{AsFd, AsRawFd as _};
use std::path::{Path, PathBuf};

/// A monotonic clock that keeps running while the machine is suspended.
pub const LEASE_CLOCK: ClockId = ClockId::Boottime;
/// A monotonic clock that is cheap to read, and may advance only every few milliseconds.
pub const COARSE_CLOCK: ClockId = ClockId::MonotonicCoarse;
/// Lists the open file descriptors of this process.
pub const DESCRIPTOR_DIR: &str = "/proc/self/fd";

pub(super) fn memory_limit() -> Option<u64> {
    let read = |path: &Path| fs::read_to_string(path).ok();
    let physical = read(Path::new("/proc/meminfo")).and_then(|text| parse_mem_total(&text));
    let cgroups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    physical.into_iter().chain(cgroup_limits(&cgroups, read)).min()
}

pub(super) fn cpu_quota_percent() -> Option<u32> {
    let read = |path: &Path| fs::read_to_string(path).ok();
    let cgroups = read(Path::new("/proc/self/cgroup"))?;
    cgroup_dirs(&cgroups, "cpu").iter().filter_map(|dir| cgroup_cpu_quota(dir, read)).min()
}

/// Returns the resident memory of this process in bytes, if the system reports it.
pub fn resident_bytes() -> Option<u64> {
    memory_status("VmRSS:")
}

/// Returns the peak resident memory of this process in bytes, if the system reports it.
pub fn peak_resident_bytes() -> Option<u64> {
    memory_status("VmHWM:")
}

fn memory_status(field: &str) -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix(field))?;
    let kilobytes: u64 = line.trim().trim_end_matches("kB").trim().parse().ok()?;
    Some(kilobytes * 1024)
}

/// Returns an ID that changes when the machine boots, or an empty string if there is none.
pub fn boot_id() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned()
}

/// Returns a path that leads to the running executable, even if an upgrade has replaced or deleted its file.
pub fn own_executable() -> PathBuf {
    "/proc/self/exe".into()
}

/// Returns the path of an open file, without symbolic links.
pub fn path_of(file: &File) -> io::Result<PathBuf> {
    fs::read_link(format!("{DESCRIPTOR_DIR}/{}", file.as_raw_fd()))
}

/// Returns the user ID of the local process that has connected from `client` to `port`, while it keeps its socket open.
pub fn user_of_client(client: SocketAddr, port: u16) -> Option<u32> {
    // The tables print an address as words of four bytes, each in the byte order of the machine.
    let print = |octets: &[u8]| {
        let words = octets.as_chunks().0.iter().map(|word| format!("{:08X}", u32::from_ne_bytes(*word)));
        format!("{}:{:04X}", words.collect::<String>(), client.port())
    };
    let tables = match client.ip().to_canonical() {
        IpAddr::V4(ip) => vec![("tcp", print(&ip.octets())), ("tcp6", print(&ip.to_ipv6_mapped().octets()))],
        IpAddr::V6(ip) => vec![("tcp6", print(&ip.octets()))],
    };
    let port = format!(":{port:04X}");
    let mut users = Vec::new();
    for (table, address) in tables {
        for row in fs::read_to_string(format!("/proc/self/net/{table}")).unwrap_or_default().lines() {
            if let [_, local, remote, _, _, _, _, user, _, inode, ..] =
                row.split_whitespace().collect::<Vec<_>>()[..]
                && local == address
                && remote.ends_with(&port)
            {
                // A socket that has been closed has no inode, and is listed as root's.
                users.push(user.parse().ok().take_if(|_| inode != "0"));
            }
        }
    }
    if let [user] = users[..] { user } else { None }
}

pub fn is_in_proc(file: &File) -> io::Result<bool> {
    Ok(rustix::fs::fstatfs(file)?.f_type == rustix::fs::PROC_SUPER_MAGIC)
}

/// Reads only what is in the page cache. See `RWF_NOWAIT` in preadv2(2).
pub fn read_without_waiting(file: impl AsFd, bytes: &mut [u8], offset: u64) -> rustix::io::Result<usize> {
    rustix::io::preadv2(file, &mut [IoSliceMut::new(bytes)], offset, ReadWriteFlags::NOWAIT)
}

/// Starts loading a range into the page cache. This is only a hint.
pub fn prefetch(file: &File, offset: u64, length: u64) {
    let _ = rustix::fs::fadvise(file, offset, NonZeroU64::new(length), Advice::WillNeed);
}

/// Reserves space without changing the size of the file. Any real problem makes the writes fail later.
pub fn preallocate(file: &File, length: u64) {
    let _ = rustix::fs::fallocate(file, FallocateFlags::KEEP_SIZE, 0, length);
}

/// Makes a connection fail if its peer acknowledges nothing for this long.
pub fn set_user_timeout(socket: impl AsFd, millis: u32) -> io::Result<()> {
    Ok(rustix::net::sockopt::set_tcp_user_timeout(socket, millis)?)
}

/// Arranges for this process to receive SIGTERM when its parent exits.
pub fn exit_with_parent() -> io::Result<()> {
    Ok(rustix::process::set_parent_process_death_signal(Some(Signal::TERM))?)
}

/// Names this process, limits its memory, and makes the kernel kill it first if the machine has none left.
pub fn confine_helper(name: &str, memory_bytes: u64) -> io::Result<()> {
    let _ = fs::write("/proc/self/oom_score_adj", "1000");
    let _ = fs::write("/proc/self/comm", name);
    super::lower_limit(Resource::Data, memory_bytes)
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

/// Parses `MemTotal` from `/proc/meminfo` and returns it in bytes. See proc_meminfo(5).
fn parse_mem_total(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()?.checked_mul(1024)
}

/// Returns the directories that may hold the settings of `controller`: those of the cgroups listed in
/// `/proc/self/cgroup`, and of their ancestors. Inside a container, the process's own cgroup may be mounted
/// as the root. See cgroups(7).
fn cgroup_dirs(cgroups: &str, controller: &str) -> Vec<PathBuf> {
    let mut dirs = Vec::new();
    for line in cgroups.lines() {
        let mut parts = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (parts.next(), parts.next()) else { continue };
        let mut root = PathBuf::from("/sys/fs/cgroup");
        // cgroup v1 has a hierarchy for each controller. v2 has a single one, which lists none.
        if controllers.split(',').any(|listed| listed == controller) {
            root.push(controller);
        } else if !controllers.is_empty() {
            continue;
        }
        dirs.extend(Path::new(path.trim_start_matches('/')).ancestors().map(|cgroup| root.join(cgroup)));
    }
    dirs
}

/// Returns the memory limits of the `cgroups` and their ancestors, in bytes.
fn cgroup_limits(cgroups: &str, read: impl Fn(&Path) -> Option<String>) -> Vec<u64> {
    let mut limits = Vec::new();
    for dir in cgroup_dirs(cgroups, "memory") {
        for file in ["memory.max", "memory.high", "memory.limit_in_bytes"] {
            // An unlimited cgroup reports `max`, which fails to parse and is skipped.
            limits.extend(read(&dir.join(file)).and_then(|limit| limit.trim().parse::<u64>().ok()));
        }
    }
    limits
}

/// Returns the CPU quota of the cgroup in `dir`, in percent of one CPU. Without one, v2 reports `max` and v1
/// reports -1.
fn cgroup_cpu_quota(dir: &Path, read: impl Fn(&Path) -> Option<String>) -> Option<u32> {
    let read_v1 = || Some(read(&dir.join("cpu.cfs_quota_us"))? + &read(&dir.join("cpu.cfs_period_us"))?);
    let text = read(&dir.join("cpu.max")).or_else(read_v1)?;
    let mut numbers = text.split_whitespace().map(|number| number.parse::<u64>().ok());
    let quota_us = numbers.next()??;
    let period_us = numbers.next()??;
    quota_us.saturating_mul(100).checked_div(period_us)?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_has_a_user_only_while_its_socket_is_open() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let stream = std::net::TcpStream::connect(server).unwrap();
        let (_accepted, client) = listener.accept().unwrap();
        assert_eq!(user_of_client(client, server.port()), Some(rustix::process::geteuid().as_raw()));
        assert_eq!(user_of_client(client, server.port() ^ 1), None);
        drop(stream);
        assert_eq!(user_of_client(client, server.port()), None);
    }
    use std::collections::HashMap;

    #[test]
    fn mem_total_is_parsed() {
        let text = "MemTotal:       24683812 kB\nMemFree:        19926380 kB\n";
        assert_eq!(parse_mem_total(text), Some(24_683_812 * 1024));
        for text in ["", "MemTotal: x kB", "MemTotal: 5", "MemTotal: 99999999999999999999 kB"] {
            assert_eq!(parse_mem_total(text), None, "{text}");
        }
        assert!(memory_limit() > Some(0));
    }

    #[test]
    fn cpu_quotas_are_parsed() {
        let quota = |files: &[(&str, &str)]| {
            let read = |path: &Path| Some(files.iter().find(|(name, _)| path.ends_with(name))?.1.to_owned());
            cgroup_cpu_quota(Path::new("/"), read)
        };
        assert_eq!(quota(&[("cpu.max", "150000 100000\n")]), Some(150));
        assert_eq!(quota(&[("cpu.max", "max 100000\n")]), None);
        assert_eq!(quota(&[("cpu.cfs_quota_us", "5000\n"), ("cpu.cfs_period_us", "100000\n")]), Some(5));
        assert_eq!(quota(&[("cpu.cfs_quota_us", "-1\n"), ("cpu.cfs_period_us", "100000\n")]), None);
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
