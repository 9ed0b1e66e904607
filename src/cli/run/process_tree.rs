//! Finds and signals all descendants of a process, across process groups and sessions.
//!
//! Signalling a process group is not enough, because a command can start processes in new groups or
//! daemonize them. The tree is therefore read from `/proc`. [`adopt_orphans`] keeps it connected: a
//! descendant whose parent exits is reparented to this process.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::fd::OwnedFd;

use rustix::io::{Errno, Result};
use rustix::process::{Pid, Signal, getpgid, kill_process, kill_process_group};

/// The process name of the watchdog. It differs from the binary's name, so that the watchdog
/// survives `killall -9 oarlock` and can terminate the command.
pub(super) const WATCHDOG_NAME: &str = "run-guard";
/// A program that leads its own process group and forwards signals to it. Only the leader is
/// signalled, because Terraform and others treat a second signal as a request to exit without
/// saving their state.
const SIGNAL_FORWARDER: &str = "timeout";
/// Maximum number of scans for processes that were forked while others were being stopped. Only a
/// command that forks endlessly needs more, and the next call finds the remainder.
const ROUNDS_MAX: usize = 50;

/// Makes this process a child subreaper. On systems other than Linux, orphans leave the tree.
pub(super) fn adopt_orphans() {
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_child_subreaper(Some(rustix::process::getpid()));
}

/// The fields of `/proc/PID/stat` that are needed to walk the tree.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Process {
    pid: Pid,
    name: String,
    is_dead: bool,
    parent: i32,
    group: i32,
    /// Start time in clock ticks since boot. Distinguishes the process from a later one that reuses
    /// its id.
    start_ticks: u64,
}

impl Process {
    /// Parses `pid (name) state parent group …`. The name may contain spaces and parentheses.
    fn parse(stat: &str) -> Option<Self> {
        let (head, rest) = stat.rsplit_once(')')?;
        let (pid, name) = head.split_once(" (")?;
        let fields: Vec<&str> = rest.split_ascii_whitespace().collect();
        Some(Self {
            pid: Pid::from_raw(pid.parse().ok()?)?,
            name: name.to_owned(),
            // A process whose main thread has exited shows as a zombie while its other threads
            // still run.
            is_dead: ["Z", "X"].contains(fields.first()?) && ["0", "1"].contains(fields.get(17)?),
            parent: fields.get(1)?.parse().ok()?,
            group: fields.get(2)?.parse().ok()?,
            start_ticks: fields.get(19)?.parse().ok()?,
        })
    }

    fn read(pid: &str) -> Option<Self> {
        let stat = fs::read(format!("/proc/{pid}/stat")).ok()?;
        Self::parse(&String::from_utf8_lossy(&stat))
    }

    fn id(&self) -> i32 {
        self.pid.as_raw_pid()
    }
}

/// Returns the process group of a process, or `None` if the group is outside this container.
pub(super) fn group_of(pid: Pid) -> Option<Pid> {
    match Process::read(&pid.as_raw_pid().to_string()) {
        Some(process) => Pid::from_raw(process.group),
        None => getpgid(Some(pid)).ok(),
    }
}

/// Lists all processes. The list is empty on a system without `/proc`.
fn processes() -> Vec<Process> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| Process::read(entry.file_name().to_str()?)).collect()
}

/// A reference to a process for sending signals. With a pidfd, it is safe against the reuse of
/// process ids.
pub(super) enum ProcessHandle {
    #[cfg(target_os = "linux")]
    File(OwnedFd),
    /// Fallback if the kernel has no `pidfd_open`, or no file descriptor is available.
    Id(Pid),
}

impl ProcessHandle {
    /// Returns `None` if the process no longer exists.
    pub(super) fn open(pid: Pid) -> Option<Self> {
        #[cfg(target_os = "linux")]
        match rustix::process::pidfd_open(pid, rustix::process::PidfdFlags::empty()) {
            Ok(file) => return Some(Self::File(file)),
            Err(Errno::SRCH) => return None,
            Err(_) => {}
        }
        Some(Self::Id(pid))
    }

    pub(super) fn send(&self, signal: Signal) -> Result<()> {
        match self {
            #[cfg(target_os = "linux")]
            Self::File(file) => rustix::process::pidfd_send_signal(file, signal),
            Self::Id(pid) => kill_process(*pid, signal),
        }
    }
}

/// Processes that cannot be signalled because they belong to another user, each as `name (pid)`.
pub(super) type ForeignProcesses = Vec<String>;

/// All descendants of a root process, excluding the root itself.
pub(super) struct ProcessTree {
    root: Pid,
    /// Unrelated children of the root. They and their descendants are not part of the tree.
    excluded: BTreeSet<i32>,
    /// Process groups that have received the most recent signal.
    reached: BTreeSet<i32>,
    /// Process groups whose leader has received the most recent signal and forwards it.
    led: BTreeSet<i32>,
}

impl ProcessTree {
    pub(super) fn below(root: Pid) -> Self {
        let (excluded, reached, led) = Default::default();
        Self { root, excluded, reached, led }
    }

    /// Creates a tree that excludes the current children of `root`.
    pub(super) fn from_now_on(root: Pid) -> Self {
        let root_id = root.as_raw_pid();
        let children = processes().into_iter().filter(|it| it.parent == root_id);
        Self { excluded: children.map(|it| it.id()).collect(), ..Self::below(root) }
    }

    /// Returns the descendants in breadth-first order, so parents precede their children. Skips
    /// subtrees whose root fails `enters`.
    fn members<'a>(&self, all: &'a [Process], enters: fn(&Process) -> bool) -> Vec<&'a Process> {
        let mut children: BTreeMap<i32, Vec<&Process>> = BTreeMap::new();
        for process in all {
            children.entry(process.parent).or_default().push(process);
        }
        let is_ours = |it: &&Process| !self.excluded.contains(&it.id()) && enters(it);
        let mut of = |parent: i32| children.remove(&parent).unwrap_or_default();
        let mut members: Vec<&Process> =
            of(self.root.as_raw_pid()).into_iter().filter(is_ours).collect();
        let mut next = 0;
        while let Some(parent) = members.get(next) {
            members.extend(of(parent.id()).into_iter().filter(is_ours));
            next += 1;
        }
        members
    }

    /// Returns `name (pid)` for each live descendant.
    pub(super) fn names(&self) -> Vec<String> {
        let all = processes();
        let members = self.members(&all, |_| true).into_iter().filter(|it| !it.is_dead);
        members.map(name).collect()
    }

    /// Sends a signal to all descendants.
    pub(super) fn signal(&mut self, signal: Signal) -> ForeignProcesses {
        self.reached.clear();
        self.led.clear();
        self.signal_rest(signal)
    }

    /// Sends a signal to the process groups that the most recent one did not reach. A process that
    /// is started in response to a signal, for example to clean up, is in an already signalled
    /// group and is spared.
    ///
    /// Where possible, a group is signalled atomically, so that no member can fork in between. The
    /// subtree of a nested `oarlock run` is skipped, because that process forwards the signal
    /// itself.
    pub(super) fn signal_rest(&mut self, signal: Signal) -> ForeignProcesses {
        let all = processes();
        if all.is_empty() {
            let _ = send_to_group(self.root, signal);
        }
        let mut foreign = ForeignProcesses::new();
        let tree: BTreeSet<i32> = self.members(&all, |_| true).iter().map(|it| it.id()).collect();
        let is_shared = |group: i32| {
            let mut members = all.iter().filter(|it| it.group == group);
            members.any(|it| it.pid != self.root && !tree.contains(&it.id()))
        };
        for member in self.members(&all, |it| it.name != WATCHDOG_NAME) {
            let group = member.group;
            let leader = all.iter().find(|it| it.id() == group && it.name == SIGNAL_FORWARDER);
            if self.reached.contains(&group) || (leader.is_some() && self.led.contains(&group)) {
                continue;
            }
            let sent = if let Some(leader) = leader {
                self.led.insert(group);
                send(leader.pid, signal)
            } else if is_shared(group) {
                send(member.pid, signal)
            } else {
                self.reached.insert(group);
                Pid::from_raw(group).map_or(Ok(()), |group| send_to_group(group, signal))
            };
            if sent == Err(Errno::PERM) && !member.is_dead {
                foreign.push(name(member));
            }
        }
        foreign
    }

    /// Sends SIGKILL to all descendants. They are all stopped first, so that none can fork, or
    /// observe the death of another and proceed to its next step.
    pub(super) fn kill(&self) -> ForeignProcesses {
        let mut stopped = Vec::new();
        let mut known = BTreeSet::new();
        let mut is_confirmed = false;
        for _ in 0..ROUNDS_MAX {
            let all = processes();
            if all.is_empty() {
                let _ = kill_process_group(self.root, Signal::KILL);
            }
            let members = self.members(&all, |_| true).into_iter();
            let new: Vec<_> =
                members.filter(|it| known.insert((it.id(), it.start_ticks))).collect();
            // A scan misses a process whose parent exits during that scan, so two consecutive scans
            // must find nothing new.
            if new.is_empty() && std::mem::replace(&mut is_confirmed, true) {
                break;
            }
            is_confirmed = new.is_empty();
            for process in new.into_iter().filter(|it| !it.is_dead) {
                let Some(handle) = ProcessHandle::open(process.pid) else { continue };
                // The process id may have been reused before the handle was opened.
                let now = Process::read(&process.id().to_string());
                if now.is_some_and(|now| now.start_ticks == process.start_ticks) {
                    // If this fails, so does the SIGKILL below, which reports it.
                    let _ = handle.send(Signal::STOP);
                    stopped.push((name(process), handle));
                }
            }
        }
        // Children are killed first, because the kernel resumes the stopped members of a process
        // group that becomes orphaned.
        let killed = stopped.into_iter().rev();
        killed
            .filter(|(_, handle)| handle.send(Signal::KILL) == Err(Errno::PERM))
            .map(|(name, _)| name)
            .collect()
    }
}

fn name(process: &Process) -> String {
    format!("{} ({})", process.name, process.id())
}

/// Sends a signal followed by SIGCONT, because a stopped process handles signals only after it
/// resumes.
fn send(pid: Pid, signal: Signal) -> Result<()> {
    kill_process(pid, signal).and_then(|()| kill_process(pid, Signal::CONT))
}

fn send_to_group(group: Pid, signal: Signal) -> Result<()> {
    kill_process_group(group, signal).and_then(|()| kill_process_group(group, Signal::CONT))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process(pid: i32, parent: i32, name: &str) -> Process {
        let stat = format!("{pid} ({name}) S {parent} 7 7 0 -1 0 0 0 0 0 0 0 0 0 20 0 1 0 55 0 0");
        Process::parse(&stat).expect("a process")
    }

    #[test]
    fn proc_stat_parses_with_any_process_name() {
        let read = process(9, 8, "a) S (b");
        assert_eq!((read.id(), read.name.as_str(), read.parent), (9, "a) S (b", 8));
        assert_eq!((read.group, read.start_ticks, read.is_dead), (7, 55, false));
        assert_eq!(Process::parse("9 (a"), None);
        let zombie = |threads: &str| {
            let stat = format!("9 (a) Z 8 7 7 0 -1 0 0 0 0 0 0 0 0 0 20 0 {threads} 0 55 0 0");
            Process::parse(&stat).expect("a process").is_dead
        };
        assert!(zombie("1") && !zombie("2"), "a process lives on without its first thread");
    }

    #[test]
    fn process_tree_lists_parents_first_and_skips_excluded() {
        let all = [(2, 4), (3, 1), (4, 3), (5, 9), (6, 1), (7, 6), (1, 0)]
            .map(|(pid, parent)| process(pid, parent, "a"));
        let mut tree = ProcessTree::below(Pid::INIT);
        tree.excluded.insert(6);
        let members: Vec<i32> = tree.members(&all, |_| true).iter().map(|it| it.id()).collect();
        assert_eq!(members, [3, 4, 2]);
    }
}
