//! Everything that depends on the operating system.
//!
//! Installations need Linux. `meridian dev`, a gateway or mirror beside etcd, and the commands also compile for
//! macOS. `cargo xtask lint tidy` keeps Linux's interfaces out of the product's other modules.

use std::{
    fs, io,
    net::UdpSocket,
    os::{fd::AsFd, unix::fs::MetadataExt},
    path::{Path, PathBuf},
    time::Duration,
};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Whether this system can run a machine of an installation.
pub const IS_LINUX: bool = cfg!(target_os = "linux");

/// macOS reports no hard limit of open files, but may refuse a soft limit above its `OPEN_MAX`.
const MACOS_OPEN_FILES_MAX: u64 = 10_240;

/// The memory of this process, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProcessMemory {
    /// In RAM.
    pub resident: u64,
    /// The size of the address space.
    pub mapped: u64,
}

/// The memory of this machine, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct MachineMemory {
    /// All RAM.
    pub total: u64,
    /// What programs can still use without swapping.
    pub available: u64,
}

/// Returns this machine's name.
pub fn host_name() -> String {
    let system = rustix::system::uname();
    system.nodename().to_string_lossy().into_owned()
}

/// Returns a path that starts this program. On Linux, that works even after an upgrade has replaced the file.
///
/// # Errors
/// If the system does not report the path.
pub fn own_program() -> io::Result<PathBuf> {
    if IS_LINUX {
        Ok("/proc/self/exe".into())
    } else {
        std::env::current_exe()
    }
}

/// Returns the id of this thread's network namespace, or 0 if the system has none.
pub fn network_namespace() -> u64 {
    fs::metadata("/proc/thread-self/ns/net").map_or(0, |file| file.ino())
}

/// Returns the memory of this process, on Linux.
pub fn process_memory() -> Option<ProcessMemory> {
    let [resident, mapped] = read_sizes("/proc/self/status", ["VmRSS:", "VmSize:"]);
    Some(ProcessMemory {
        resident: resident?,
        mapped: mapped?,
    })
}

/// Returns the memory of this machine, on Linux.
pub fn machine_memory() -> Option<MachineMemory> {
    let [total, available] = read_sizes("/proc/meminfo", ["MemTotal:", "MemAvailable:"]);
    Some(MachineMemory {
        total: total?,
        available: available?,
    })
}

/// Returns how many bytes this process may use, on Linux: the machine's RAM, or less if a cgroup says so.
pub fn memory_limit() -> Option<u64> {
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let limit = cgroup_memory_limit(Path::new("/sys/fs/cgroup"), &groups);
    limit
        .into_iter()
        .chain(machine_memory().map(|memory| memory.total))
        .min()
}

/// Returns the lowest limit of the cgroups in `groups`, which has lines such as `0::/system.slice/a.service`, and of
/// their ancestors. A container sees its own cgroup at `root`, whatever its path is.
fn cgroup_memory_limit(root: &Path, groups: &str) -> Option<u64> {
    let mut files = Vec::new();
    for line in groups.lines() {
        let (mount, names, group) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => ("", &["memory.max", "memory.high"][..], group),
            [_, "memory", group] => ("memory", &["memory.limit_in_bytes"][..], group),
            _ => continue,
        };
        for ancestor in Path::new(group.trim_start_matches('/')).ancestors() {
            files.extend(
                names
                    .iter()
                    .map(|name| root.join(mount).join(ancestor).join(name)),
            );
        }
    }
    // Without a limit, a file says "max".
    let read = |file| fs::read_to_string(file).ok()?.trim().parse().ok();
    files.into_iter().filter_map(read).min()
}

/// Turns off transparent huge pages for this process and its children. With them, every partly used 2 MiB of the heap
/// is resident, which more than doubles the memory of a node.
pub fn disable_huge_pages() {
    system::disable_huge_pages();
}

/// Returns the number of open file descriptors, and its limit.
pub fn file_descriptors() -> Option<(usize, u64)> {
    let list = if IS_LINUX { "/proc/self/fd" } else { "/dev/fd" };
    let open = fs::read_dir(list).ok()?.count();
    Some((open, getrlimit(Resource::Nofile).current?))
}

/// Raises the limit of open files as far as allowed. Returns the limit, or `None` if there is none.
pub fn raise_open_files_limit() -> Option<u64> {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let raise_to = |current| setrlimit(Resource::Nofile, Rlimit { current, maximum });
    if raise_to(maximum).is_err() && current.is_some_and(|limit| limit < MACOS_OPEN_FILES_MAX) {
        // On failure the old limit stays.
        let _ = raise_to(Some(MACOS_OPEN_FILES_MAX));
    }
    getrlimit(Resource::Nofile).current
}

/// Makes this thread, and those that it starts, run as another user without supplementary groups.
///
/// # Errors
/// If the process is not root's, or the system is not Linux.
pub fn switch_user(user: u32, group: u32) -> io::Result<()> {
    system::switch_user(user, group)
}

/// Makes the kernel kill this process when its parent ends.
///
/// # Errors
/// If the system is not Linux.
pub fn end_with_parent() -> io::Result<()> {
    system::end_with_parent()
}

/// Returns the kernel's MTU for the path of a connected socket, in bytes.
///
/// # Errors
/// If the socket is not connected, or the system is not Linux.
pub fn path_mtu(socket: &UdpSocket) -> io::Result<u32> {
    system::path_mtu(socket)
}

/// Makes the kernel close the connections that `listener` accepts if their peer takes no data for `timeout`.
///
/// # Errors
/// If the system is not Linux.
pub fn set_send_timeout(listener: &impl AsFd, timeout: Duration) -> io::Result<()> {
    system::set_send_timeout(listener, timeout)
}

/// Makes writes to a TCP `socket` wait while the kernel has more than `bytes` that it has not sent.
///
/// # Errors
/// If the system is not Linux.
pub fn limit_unsent_bytes(socket: &impl AsFd, bytes: u32) -> io::Result<()> {
    system::limit_unsent_bytes(socket, bytes)
}

/// Reads sizes from a file with lines such as `VmRSS: 1024 kB`.
fn read_sizes<const N: usize>(file: &str, fields: [&str; N]) -> [Option<u64>; N] {
    let text = fs::read_to_string(file).unwrap_or_default();
    fields.map(|field| {
        let line = text.lines().find_map(|line| line.strip_prefix(field))?;
        Some(line.split_whitespace().next()?.parse::<u64>().ok()? * 1024)
    })
}

#[cfg(target_os = "linux")]
mod system {
    use std::{io, net::UdpSocket, os::fd::AsFd, time::Duration};

    use rustix::{
        net::sockopt,
        process::{Gid, Signal, Uid, set_parent_process_death_signal},
        thread,
    };

    pub(super) fn switch_user(user: u32, group: u32) -> io::Result<()> {
        thread::set_thread_groups(&[])?;
        thread::set_thread_gid(Gid::from_raw(group))?;
        Ok(thread::set_thread_uid(Uid::from_raw(user))?)
    }

    pub(super) fn disable_huge_pages() {
        // A sandbox may forbid this, which costs only memory.
        let _ = thread::disable_transparent_huge_pages(true);
    }

    pub(super) fn end_with_parent() -> io::Result<()> {
        Ok(set_parent_process_death_signal(Some(Signal::KILL))?)
    }

    pub(super) fn path_mtu(socket: &UdpSocket) -> io::Result<u32> {
        if socket.peer_addr()?.is_ipv4() {
            Ok(sockopt::ip_mtu(socket)?)
        } else {
            Ok(sockopt::ipv6_mtu(socket)?)
        }
    }

    pub(super) fn limit_unsent_bytes(socket: &impl AsFd, bytes: u32) -> io::Result<()> {
        socket2::SockRef::from(socket).set_tcp_notsent_lowat(bytes)
    }

    pub(super) fn set_send_timeout(listener: &impl AsFd, timeout: Duration) -> io::Result<()> {
        let millis = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
        Ok(sockopt::set_tcp_user_timeout(listener, millis)?)
    }
}

#[cfg(not(target_os = "linux"))]
mod system {
    use std::{io, net::UdpSocket, os::fd::AsFd, time::Duration};

    pub(super) fn switch_user(_: u32, _: u32) -> io::Result<()> {
        Err(needs_linux())
    }

    pub(super) fn disable_huge_pages() {}

    pub(super) fn end_with_parent() -> io::Result<()> {
        Err(needs_linux())
    }

    pub(super) fn path_mtu(_: &UdpSocket) -> io::Result<u32> {
        Err(needs_linux())
    }

    pub(super) fn limit_unsent_bytes(_: &impl AsFd, _: u32) -> io::Result<()> {
        Err(needs_linux())
    }

    pub(super) fn set_send_timeout(_: &impl AsFd, _: Duration) -> io::Result<()> {
        Err(needs_linux())
    }

    fn needs_linux() -> io::Error {
        io::Error::new(io::ErrorKind::Unsupported, "this needs Linux")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lowest_memory_limit_of_the_cgroups_applies() {
        let root = tempfile::tempdir().unwrap();
        for (file, limit) in [
            ("memory.max", "max"),
            ("pods/memory.max", "3000"),
            ("pods/a/memory.max", "4000"),
            ("pods/b/memory.max", "max"),
            ("pods/b/memory.high", "2000"),
            ("memory/memory.limit_in_bytes", "1000"),
        ] {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{limit}\n")).unwrap();
        }
        for (groups, limit) in [
            ("0::/", None),
            ("0::/pods/a", Some(3000)),
            ("0::/pods/b", Some(2000)),
            ("5:cpu:/pods/a\n4:memory:/docker/hidden\n0::/", Some(1000)),
        ] {
            assert_eq!(cgroup_memory_limit(root.path(), groups), limit, "{groups}");
        }
    }
}
