//! The implementation for Linux.

mod file_systems;
mod processes;
mod sockets;

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::net::SocketAddr;
use std::os::fd::BorrowedFd;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::SocketAddr as UnixAddress;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::{self, DumpableBehavior, Pid, Resource};
use rustix::time::{
    ClockId, Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, clock_gettime,
    timerfd_create, timerfd_settime,
};

use crate::{Clocks, PipeId, Platform, Process, ProcessHandle, SignalSet, Timer, Usage};

pub(crate) struct Linux;

impl Platform for Linux {
    fn is_linux(&self) -> bool {
        true
    }

    fn since_boot(&self) -> Duration {
        read_clock(ClockId::Boottime)
    }

    fn clocks(&self) -> Option<Clocks> {
        Some(Clocks {
            monotonic: read_clock(ClockId::Monotonic),
            raw: read_clock(ClockId::MonotonicRaw),
            boot: read_clock(ClockId::Boottime),
        })
    }

    fn precise_timer(&self) -> io::Result<Timer> {
        let mut timer =
            File::from(timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC)?);
        Ok(Box::new(move |duration| {
            let delay = Timespec::try_from(duration).map_err(io::Error::other)?;
            let one_shot = Itimerspec { it_interval: Timespec::default(), it_value: delay };
            timerfd_settime(&timer, TimerfdTimerFlags::empty(), &one_shot)?;

            // The read blocks until the timer expires.
            let mut expirations = [0; 8];
            timer.read_exact(&mut expirations)
        }))
    }

    fn processes(&self) -> Vec<Process> {
        processes::iter().collect()
    }

    fn can_list_processes(&self) -> bool {
        processes::iter().next().is_some()
    }

    fn may_hide_processes(&self) -> bool {
        processes::may_be_hidden()
    }

    fn is_waiting_for_child(&self, pid: Pid) -> bool {
        processes::is_waiting_for_child(pid)
    }

    fn pipe(&self, pid: Pid, descriptor: u8) -> Option<PipeId> {
        processes::pipe(pid, descriptor)
    }

    fn has_unread_input(&self, pid: Pid) -> bool {
        processes::has_unread_input(pid)
    }

    fn open_process(&self, pid: Pid, start: Option<&str>) -> Option<ProcessHandle> {
        processes::open(pid, start)
    }

    fn usage(&self, pid: Option<u32>) -> Option<Usage> {
        processes::usage(pid)
    }

    fn own_program(&self) -> io::Result<PathBuf> {
        // The kernel appends " (deleted)" to the path of a file that was replaced.
        let path = std::env::current_exe()?;
        Ok(if path.exists() { path } else { "/proc/self/exe".into() })
    }

    fn adopt_orphans(&self) {
        let _ = process::set_child_subreaper(Some(process::getpid()));
    }

    fn adopts_orphans(&self) -> bool {
        matches!(process::child_subreaper(), Ok(Some(_)))
    }

    fn set_process_name(&self, name: &str) {
        let _ = fs::write("/proc/self/comm", name);
    }

    fn ignored_signals(&self) -> SignalSet {
        processes::ignored_signals()
    }

    fn resume_at_parent_exit(&self) {
        let _ = process::set_parent_process_death_signal(Some(process::Signal::CONT));
    }

    fn user_name(&self) -> Option<String> {
        let passwd = fs::read("/etc/passwd").ok()?;
        find_user(process::getuid().as_raw(), &String::from_utf8_lossy(&passwd))
    }

    fn disable_core_dump(&self) {
        let _ = process::set_dumpable_behavior(DumpableBehavior::NotDumpable);
    }

    fn disable_huge_pages(&self) {
        // Older kernels do not support this call.
        let _ = rustix::thread::disable_transparent_huge_pages(true);
    }

    fn set_thread_niceness(&self, niceness: i32) -> io::Result<()> {
        Ok(process::setpriority_process(None, niceness)?)
    }

    fn add_thread_niceness(&self, increment: i32) -> io::Result<()> {
        process::nice(increment)?;
        Ok(())
    }

    fn open_files(&self) -> Option<u64> {
        Some(fs::read_dir("/proc/self/fd").ok()?.count() as u64)
    }

    fn open_files_max(&self) -> Option<u64> {
        process::getrlimit(Resource::Nofile).maximum
    }

    fn file_system(&self, path: &Path) -> io::Result<Option<&'static str>> {
        file_systems::name(path)
    }

    fn disable_copy_on_write(&self, dir: &Path) -> io::Result<()> {
        file_systems::disable_copy_on_write(dir)
    }

    fn set_tcp_user_timeout(&self, socket: BorrowedFd<'_>, timeout_ms: u32) -> io::Result<()> {
        Ok(rustix::net::sockopt::set_tcp_user_timeout(socket, timeout_ms)?)
    }

    fn socket_owner(&self, from: SocketAddr, to: SocketAddr) -> Option<u32> {
        sockets::owner(from, to)
    }

    fn listening_process(&self, address: SocketAddr, program: &str) -> Option<u32> {
        sockets::listening_process(address, program)
    }

    fn abstract_socket_address(&self, name: &[u8]) -> io::Result<UnixAddress> {
        UnixAddress::from_abstract_name(name)
    }
}

fn read_clock(clock: ClockId) -> Duration {
    Duration::try_from(clock_gettime(clock)).unwrap_or_default()
}

/// Looks up a user name in the contents of `/etc/passwd`.
fn find_user(uid: u32, passwd: &str) -> Option<String> {
    let uid = uid.to_string();
    for line in passwd.lines() {
        let fields: Vec<&str> = line.split(':').collect();
        if let [name, _password, line_uid, ..] = fields[..]
            && !name.is_empty()
            && line_uid == uid
        {
            return Some(name.to_owned());
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_name_is_looked_up_by_uid() {
        let passwd = "root:x:0:0:root:/:/bin/sh\n\nann:x:1000:1000:Ann,,,:/:/bin/sh\n";
        assert_eq!(find_user(1000, passwd).as_deref(), Some("ann"));
        assert_eq!(find_user(0, passwd).as_deref(), Some("root"));
        assert_eq!(find_user(10_001, passwd), None);
    }
}
