//! Reads the state of processes from `/proc`; see `proc(5)`.

use std::fs;
use std::time::Duration;

use procfs::FromRead as _;
use procfs::process::Stat;
use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags, StatxFlags, makedev, statx};
use rustix::io::{Errno, ioctl_fionread};
use rustix::process::{Pid, PidfdFlags, pidfd_open};

use crate::{PipeId, Process, ProcessHandle, SignalSet, Usage};

/// Length of a clock tick in `/proc/PID/stat`, the same on every Linux machine.
const TICK_MS: u64 = 10;

pub(super) fn iter() -> impl Iterator<Item = Process> {
    // A `/proc` of another PID namespace has other ids, so signals would miss their processes.
    let own_entry = fs::read_link("/proc/self").unwrap_or_default();
    let is_own_namespace = own_entry.to_str() == Some(&std::process::id().to_string());

    let directory = fs::read_dir("/proc").ok().filter(|_| is_own_namespace);
    let entries = directory.into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?));
    pids.filter_map(read)
}

pub(super) fn may_be_hidden() -> bool {
    // Without the list of mounts, nothing proves that all processes are shown.
    let Ok(mounts) = fs::read("/proc/self/mounts") else { return true };

    // The kernel lists this option only if it hides anything. procfs would fail for the whole list
    // if the path of any mount were not UTF-8.
    String::from_utf8_lossy(&mounts)
        .lines()
        .any(|mount| mount.contains(" /proc proc ") && mount.contains("hidepid="))
}

fn read(pid: Pid) -> Option<Process> {
    process_of(Stat::from_file(format!("/proc/{pid}/stat")).ok()?)
}

pub(super) fn is_waiting_for_child(pid: Pid) -> bool {
    // The file names the kernel function in which the main thread sleeps.
    fs::read(format!("/proc/{pid}/wchan")).is_ok_and(|function| function == b"do_wait")
}

pub(super) fn pipe(pid: Pid, descriptor: u8) -> Option<PipeId> {
    // Without this flag, a file on an unresponsive NFS server would block the call.
    let flags = AtFlags::STATX_DONT_SYNC;
    let path = format!("/proc/{pid}/fd/{descriptor}");
    let file = statx(CWD, path, flags, StatxFlags::TYPE | StatxFlags::INO).ok()?;

    let is_pipe = FileType::from_raw_mode(file.stx_mode.into()) == FileType::Fifo;
    is_pipe.then(|| (makedev(file.stx_dev_major, file.stx_dev_minor), file.stx_ino))
}

pub(super) fn has_unread_input(pid: Pid) -> bool {
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let input = rustix::fs::open(format!("/proc/{pid}/fd/0"), flags, Mode::empty());
    input.and_then(ioctl_fionread).is_ok_and(|bytes| bytes > 0)
}

pub(super) fn open(pid: Pid, start: Option<&str>) -> Option<ProcessHandle> {
    let handle = match pidfd_open(pid, PidfdFlags::empty()) {
        Ok(file) => ProcessHandle::File(file, pid),
        Err(Errno::SRCH) => return None,
        Err(_) => ProcessHandle::Id(pid),
    };

    // The process id may have been reused before the handle was opened.
    if let Some(start) = start
        && read(pid)?.start != start
    {
        return None;
    }
    Some(handle)
}

pub(super) fn usage(pid: Option<u32>) -> Option<Usage> {
    let process = pid.map_or_else(|| "self".to_owned(), |pid| pid.to_string());
    let stat = Stat::from_file(format!("/proc/{process}/stat")).ok()?;
    Some(Usage {
        cpu_time: Duration::from_millis((stat.utime + stat.stime) * TICK_MS),
        resident_bytes: stat.rss * procfs::page_size(),
        virtual_bytes: stat.vsize,
        threads: stat.num_threads.cast_unsigned(),
    })
}

pub(super) fn ignored_signals() -> SignalSet {
    Stat::from_file("/proc/self/stat").map_or_default(|stat| SignalSet(stat.sigignore))
}

fn process_of(stat: Stat) -> Option<Process> {
    Some(Process {
        pid: Pid::from_raw(stat.pid)?,
        // A process whose main thread has exited shows as a zombie while its other threads still run.
        is_dead: matches!(stat.state, 'Z' | 'X') && stat.num_threads <= 1,
        is_stopped: stat.state == 'T',
        is_starting: matches!(stat.state, 'R' | 'D') && stat.utime + stat.stime == 0,
        ignored_signals: SignalSet(stat.sigignore),
        caught_signals: SignalSet(stat.sigcatch),
        parent: stat.ppid,
        group: stat.pgrp,
        start: stat.starttime.to_string(),
        started_at: Some(Duration::from_millis(stat.starttime * TICK_MS)),
        name: stat.comm,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process(state: char, cpu_ticks: u32, threads: u32) -> Process {
        let line = format!(
            "9 (a) S (b) {state} 8 7 7 0 -1 0 0 0 0 0 {cpu_ticks} 0 0 0 20 0 {threads} 0 55 0 0 0 0 0 \
             0 0 0 0 0 6 65536 0 0 0"
        );
        let stat = Stat::from_read(line.as_bytes()).expect("the process entry parses");
        process_of(stat).expect("the process has an id")
    }

    #[test]
    fn process_shows_its_family_start_and_signals() {
        let process = process('S', 0, 1);
        assert_eq!((process.id(), process.name.as_str(), process.parent), (9, "a) S (b", 8));
        assert_eq!((process.group, process.started_at), (7, Some(Duration::from_millis(550))));
        assert_eq!([1, 2, 3].map(|it| process.ignored_signals.contains(it)), [false, true, true]);
        assert!(process.caught_signals.contains(17));
    }

    #[test]
    fn busy_process_is_starting_until_it_has_used_a_tick() {
        assert!(process('R', 0, 1).is_starting && !process('R', 1, 1).is_starting);
    }

    #[test]
    fn zombie_with_running_threads_is_not_dead() {
        assert!(process('Z', 0, 1).is_dead && !process('Z', 0, 2).is_dead);
    }

    #[test]
    fn reused_process_id_gives_no_handle() {
        let own = read(rustix::process::getpid()).expect("this process is listed");
        assert!(open(own.pid, Some(&own.start)).is_some());
        assert!(open(own.pid, Some("another start")).is_none());
    }
}
