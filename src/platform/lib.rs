//! The operations that differ between Linux and other Unix systems.
//!
//! This crate is internal to oarlock. Its API may change in any release.
//!
//! Production nodes run only on Linux, but the command line, the Rust client and `oarlock dev` are
//! also used on macOS. No other crate may therefore read `/proc`, call a Linux-only function or
//! depend on the target system. They call [`platform`], which returns one of two implementations
//! of [`Platform`]:
//!
//! - `linux` uses `/proc` and the system calls of Linux.
//! - `posix`, the fallback, uses portable system calls. Where the only other source of an answer
//!   needs unsafe code, it runs `sh`, `id`, `ps` or `lsof`.
//!
//! The fallback also works on Linux, so that it is tested without a Mac. Test builds enable the
//! feature `test-switch`, with which `OARLOCK_TEST_PLATFORM=posix` selects the fallback.

#[cfg(target_os = "linux")]
mod linux;
#[cfg(any(not(target_os = "linux"), feature = "test-switch", test))]
mod posix;
mod process;
#[cfg(test)]
mod tests;

use std::io;
use std::net::SocketAddr;
use std::os::fd::BorrowedFd;
use std::os::unix::net::SocketAddr as UnixAddress;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::Pid;

pub use crate::process::{PipeId, Process, ProcessHandle, SignalSet, Usage};

/// Returns the implementation for this system.
#[cfg(target_os = "linux")]
pub fn platform() -> &'static dyn Platform {
    #[cfg(any(feature = "test-switch", test))]
    if posix::is_selected() {
        return &posix::Posix;
    }
    &linux::Linux
}

/// Returns the implementation for this system.
#[cfg(not(target_os = "linux"))]
pub fn platform() -> &'static dyn Platform {
    &posix::Posix
}

/// The interface to the operating system. Each method states what the fallback lacks, if anything.
pub trait Platform {
    /// Returns false for the fallback, on which a node is for development only.
    fn is_linux(&self) -> bool;

    // Clocks

    /// Returns the time since boot, including the time for which the host was suspended. Lease
    /// deadlines use it, because a lease also expires while its holder sleeps.
    fn since_boot(&self) -> Duration;

    /// Reads the clocks whose rates `oarlock doctor` compares. The fallback returns `None`.
    fn clocks(&self) -> Option<Clocks>;

    /// Creates a timer with a resolution below 1 ms. The fallback's timer can be later.
    fn precise_timer(&self) -> io::Result<Timer>;

    // Other processes

    /// Lists all processes. The list is empty if the system cannot provide one.
    fn processes(&self) -> Vec<Process>;

    /// Whether [`Self::processes`] returns any.
    fn can_list_processes(&self) -> bool {
        !self.processes().is_empty()
    }

    /// Whether [`Self::processes`] may omit some. On Linux, the mount option `hidepid` and systemd's
    /// `ProtectProc` hide those that this process may not trace, such as a program with a file capability.
    fn may_hide_processes(&self) -> bool;

    /// Whether a process is blocked until one of its children exits. The result is false if that
    /// is unknown, as for a process of another user, and always in the fallback.
    fn is_waiting_for_child(&self, pid: Pid) -> bool;

    /// Returns the pipe that a process has open as this file descriptor. The result is `None` for
    /// any other file, for a process of another user, and in the fallback.
    fn pipe(&self, pid: Pid, descriptor: u8) -> Option<PipeId>;

    /// Whether a process has yet to read data from the [pipe](Self::pipe) that is its stdin.
    fn has_unread_input(&self, pid: Pid) -> bool;

    /// Returns a handle for signals, or `None` if the process no longer exists. `start` is the
    /// expected [`Process::start`], in case the id was reused since the process was listed.
    ///
    /// The fallback cannot detect an exit or a reused id.
    fn open_process(&self, pid: Pid, start: Option<&str>) -> Option<ProcessHandle>;

    /// Returns the resource usage of a process, or of this process for `None`. The fallback returns
    /// `None`.
    fn usage(&self, pid: Option<u32>) -> Option<Usage>;

    // This process

    /// Returns a path that executes the binary of this process. On Linux, it does so even after an
    /// upgrade has replaced the file.
    fn own_program(&self) -> io::Result<PathBuf>;

    /// Asks the system to make this process the parent of each descendant whose own parent exits.
    /// The fallback cannot, and a seccomp filter or an emulator may deny it on Linux.
    fn adopt_orphans(&self);

    /// Returns true if [`Self::adopt_orphans`] has succeeded in this process. Otherwise an orphan
    /// becomes a child of process 1, and nothing shows where it came from.
    fn adopts_orphans(&self) -> bool;

    /// Sets the [`Process::name`] of this process. The fallback does nothing, because there the name is
    /// the first argument, which only the parent can choose.
    fn set_process_name(&self, name: &str);

    /// Returns the signals that this process ignores, as under `nohup`. The fallback checks only
    /// the signals for termination and job control, SIGUSR1 and SIGUSR2.
    fn ignored_signals(&self) -> SignalSet;

    /// Makes the kernel resume this process if it is suspended when its parent exits. The fallback
    /// does nothing.
    fn resume_at_parent_exit(&self);

    /// Returns the name of the real user of this process, if the user has one.
    fn user_name(&self) -> Option<String>;

    /// Prevents a core dump of this process, if possible.
    fn disable_core_dump(&self);

    /// Disables transparent huge pages for this process and its children, if the system has them.
    fn disable_huge_pages(&self);

    /// Sets the niceness of the calling thread. The fallback does nothing, because there the
    /// niceness applies to the whole process.
    fn set_thread_niceness(&self, niceness: i32) -> io::Result<()>;

    /// Like [`Self::set_thread_niceness`], but adds to the current niceness.
    fn add_thread_niceness(&self, increment: i32) -> io::Result<()>;

    // Files

    /// Counts the open file descriptors of this process. The fallback returns `None`.
    fn open_files(&self) -> Option<u64>;

    /// Returns the highest limit on open files that this process can set. `None` means unlimited.
    fn open_files_max(&self) -> Option<u64>;

    /// Returns the type of the file system at `path`, such as `ext4`, if it is a known one. The
    /// fallback knows none.
    fn file_system(&self, path: &Path) -> io::Result<Option<&'static str>>;

    /// Disables copy-on-write for files that are later created in `dir`. Fails on file systems
    /// without such a flag, and in the fallback.
    fn disable_copy_on_write(&self, dir: &Path) -> io::Result<()>;

    // Sockets

    /// Sets the time after which a TCP connection fails if its data or keep-alive probes remain
    /// unacknowledged. The fallback does nothing, so the system's own limits apply.
    fn set_tcp_user_timeout(&self, socket: BorrowedFd<'_>, timeout_ms: u32) -> io::Result<()>;

    /// Returns the id of the user who owns the local TCP socket `from`, which is connected to `to`.
    /// Blocks while it scans all sockets. Unless it runs as root, the fallback finds only the
    /// sockets of its own user.
    fn socket_owner(&self, from: SocketAddr, to: SocketAddr) -> Option<u32>;

    /// Finds the process named `program` that listens at a local address. The fallback returns
    /// `None`.
    fn listening_process(&self, address: SocketAddr, program: &str) -> Option<u32>;

    /// Returns the address of a Unix socket in the abstract namespace. Fails in the fallback.
    fn abstract_socket_address(&self, name: &[u8]) -> io::Result<UnixAddress>;
}

/// One reading of the clocks that should all run at the same rate.
#[derive(Debug, Clone, Copy)]
pub struct Clocks {
    /// The clock with which a node times leases. NTP adjusts its rate.
    pub monotonic: Duration,
    /// The hardware's clock, without adjustments.
    pub raw: Duration,
    /// See [`Platform::since_boot`].
    pub boot: Duration,
}

/// A function that blocks the calling thread for the given time, which must not be zero.
pub type Timer = Box<dyn FnMut(Duration) -> io::Result<()>>;

/// Returns true if the local TCP socket `from`, which is connected to `to`, belongs to the user of
/// this process or to root. Blocks like [`Platform::socket_owner`].
///
/// A loopback address does not prove that the caller is trusted: it may be a proxy that forwards
/// remote requests. The socket owner distinguishes a proxy that runs as a separate user from the
/// node's own user.
pub fn is_own_socket(from: SocketAddr, to: SocketAddr) -> bool {
    const ROOT: u32 = 0;

    let canonical =
        |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
    let owner = platform().socket_owner(canonical(from), canonical(to));
    owner.is_some_and(|user| user == rustix::process::geteuid().as_raw() || user == ROOT)
}
