//! Finds and signals all descendants of a process, across process groups and sessions.
//!
//! Signalling a process group is not enough, because a command can start processes in new groups or
//! daemonize them. The tree is therefore derived from the parents in the system's process table.
//!
//! A process whose parent exits would drop out of that tree. On Linux, the root adopts it. On other
//! systems, each scan recognizes such an orphan if an earlier scan saw it in the tree, or if it is
//! in the process group of the command or of a member. That misses a daemon which left the group
//! and lost its parent between two scans, so [`warn_of_untracked_orphans`] tells the user.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use oarlock_platform::{Process, platform};
use rustix::io::{Errno, Result};
use rustix::process::{
    Pid, Signal, kill_process, kill_process_group, test_kill_process, test_kill_process_group,
};

use crate::cli::run::log_line;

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
/// Interval for polling a tree whose exit is not reported by SIGCHLD.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Processes by their id and [start time](Process::start).
pub(super) type MemberIds = BTreeSet<(i32, String)>;

/// Processes that cannot be signalled because they belong to another user, each as `name (pid)`.
pub(super) type ForeignProcesses = Vec<String>;

/// All descendants of a root process, excluding the root itself.
pub(super) struct ProcessTree {
    root: Pid,
    /// The process group in which the command starts. The watchdog leads it.
    command_group: Pid,
    /// The members at the latest scan. Empty on a system that adopts orphans.
    tracked: MemberIds,
    /// Unrelated children of the root. They and their descendants are not part of the tree.
    excluded: BTreeSet<i32>,
    /// Process groups that have received the most recent signal.
    reached: BTreeSet<i32>,
    /// Process groups whose leader has received the most recent signal and forwards it.
    led: BTreeSet<i32>,
}

impl ProcessTree {
    pub(super) fn below(root: Pid, command_group: Pid) -> Self {
        Self {
            root,
            command_group,
            tracked: MemberIds::new(),
            excluded: BTreeSet::new(),
            reached: BTreeSet::new(),
            led: BTreeSet::new(),
        }
    }

    /// Excludes the children that the root has among `processes`.
    pub(super) fn excluding(self, processes: &[Process]) -> Self {
        let children = processes.iter().filter(|process| process.parent == self.root.as_raw_pid());
        Self { excluded: children.map(Process::id).collect(), ..self }
    }

    /// Returns the members at the latest scan, if the system cannot adopt orphans.
    pub(super) fn tracked(&self) -> MemberIds {
        self.tracked.clone()
    }

    /// Adds members that another scan has found, so that they remain members as orphans.
    pub(super) fn track(&mut self, members: MemberIds) {
        self.tracked.extend(members);
    }

    /// Records the current members, so that they remain members if their parents exit. Does nothing
    /// on a system that adopts orphans.
    pub(super) fn track_members(&mut self) {
        if !platform().can_adopt_orphans() {
            self.scan();
        }
    }

    /// Lists all processes of the system, with the orphans of this tree attached to it. The list is
    /// empty if the system cannot provide one.
    fn scan(&mut self) -> Vec<Process> {
        let mut all = platform().processes();
        if !platform().can_adopt_orphans() && !all.is_empty() {
            self.attach_orphans(&mut all);
        }
        all
    }

    /// Changes the parent of each recognized orphan to the leader of its process group if that is a
    /// member, and to the root otherwise. Then records the members for the next scan.
    fn attach_orphans(&mut self, all: &mut [Process]) {
        // An attached orphan can lead a process group with further orphans.
        for _ in 0..ROUNDS_MAX {
            let members: BTreeSet<i32> =
                self.members(all, |_| true).into_iter().map(Process::id).collect();
            let is_detached = |process: &&Process| {
                let belongs = process.group == self.command_group.as_raw_pid()
                    || members.contains(&process.group)
                    || self.tracked.contains(&member_id(process));
                belongs && process.pid != self.root && !members.contains(&process.id())
            };
            let detached: BTreeSet<i32> = all.iter().filter(is_detached).map(Process::id).collect();
            if detached.is_empty() {
                break;
            }

            for process in all.iter_mut() {
                if detached.contains(&process.id()) && !detached.contains(&process.parent) {
                    let has_leader = members.contains(&process.group);
                    process.parent =
                        if has_leader { process.group } else { self.root.as_raw_pid() };
                }
            }
        }
        self.tracked = self.members(all, |_| true).into_iter().map(member_id).collect();
    }

    /// Returns the descendants in breadth-first order, so parents precede their children. Skips
    /// subtrees whose root fails `enters`.
    fn members<'a>(&self, all: &'a [Process], enters: fn(&Process) -> bool) -> Vec<&'a Process> {
        let mut children: BTreeMap<i32, Vec<&Process>> = BTreeMap::new();
        for process in all {
            children.entry(process.parent).or_default().push(process);
        }
        let is_ours =
            |process: &&Process| !self.excluded.contains(&process.id()) && enters(process);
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
    pub(super) fn names(&mut self) -> Vec<String> {
        let all = self.scan();
        let members = self.members(&all, |_| true).into_iter().filter(|member| !member.is_dead);
        members.map(name).collect()
    }

    /// Returns true if all descendants have exited.
    pub(super) fn is_empty(&mut self) -> bool {
        let all = self.scan();
        if all.is_empty() && !platform().can_adopt_orphans() {
            // A failed scan must not release the lock while the command runs.
            return test_kill_process_group(self.command_group).is_err();
        }
        self.members(&all, |_| true).iter().all(|member| member.is_dead)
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
        let all = self.scan();
        if all.is_empty() {
            let _ = send_to_group(self.command_group, signal);
        }
        let mut foreign = ForeignProcesses::new();
        let tree: BTreeSet<i32> =
            self.members(&all, |_| true).into_iter().map(Process::id).collect();
        let is_shared = |group: i32| {
            let mut members = all.iter().filter(|process| process.group == group);
            members.any(|process| process.pid != self.root && !tree.contains(&process.id()))
        };
        for member in self.members(&all, |process| process.name != WATCHDOG_NAME) {
            let group = member.group;
            let leader = all
                .iter()
                .find(|process| process.id() == group && process.name == SIGNAL_FORWARDER);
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
            // macOS also denies a signal to a group whose members have all just exited.
            let is_denied =
                sent == Err(Errno::PERM) && test_kill_process(member.pid) == Err(Errno::PERM);
            if is_denied && !member.is_dead {
                foreign.push(name(member));
            }
        }
        foreign
    }

    /// Sends SIGKILL to all descendants. They are all stopped first, so that none can fork, or
    /// observe the death of another and proceed to its next step.
    pub(super) fn kill(&mut self) -> ForeignProcesses {
        let mut stopped = Vec::new();
        let mut known = BTreeSet::new();
        let mut is_confirmed = false;
        for _ in 0..ROUNDS_MAX {
            let all = self.scan();
            if all.is_empty() {
                let _ = kill_process_group(self.command_group, Signal::KILL);
            }
            let members = self.members(&all, |_| true).into_iter();
            let new: Vec<_> = members.filter(|member| known.insert(member_id(member))).collect();
            // A scan misses a process whose parent exits during that scan, so two consecutive scans
            // must find nothing new.
            if new.is_empty() && std::mem::replace(&mut is_confirmed, true) {
                break;
            }
            is_confirmed = new.is_empty();
            for process in new.into_iter().filter(|process| !process.is_dead) {
                if let Some(handle) = platform().open_process(process.pid, Some(&process.start)) {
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

/// Warns that a command which was stopped may have left daemons that no scan could find.
pub(super) fn warn_of_untracked_orphans() {
    if !platform().can_adopt_orphans() {
        log_line(
            "if the command started a daemon, it may still be running; only on Linux can `oarlock \
             run` find a process that has left its parent and its process group",
        );
    }
}

fn member_id(process: &Process) -> (i32, String) {
    (process.id(), process.start.clone())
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

    const ROOT: i32 = 10;

    fn tree() -> ProcessTree {
        let root = Pid::from_raw(ROOT).expect("an id");
        ProcessTree::below(root, root)
    }

    /// Creates a process table from rows of id, parent and process group.
    fn table(rows: &[(i32, i32, i32)]) -> Vec<Process> {
        let process = |&(id, parent, group)| Process {
            pid: Pid::from_raw(id).expect("an id"),
            name: "sh".to_owned(),
            is_dead: false,
            parent,
            group,
            start: "noon".to_owned(),
        };
        rows.iter().map(process).collect()
    }

    fn member_ids(tree: &ProcessTree, all: &[Process]) -> Vec<i32> {
        tree.members(all, |_| true).into_iter().map(Process::id).collect()
    }

    fn members_with_orphans(tree: &mut ProcessTree, mut all: Vec<Process>) -> Vec<i32> {
        tree.attach_orphans(&mut all);
        member_ids(tree, &all)
    }

    #[test]
    fn process_tree_lists_parents_first_and_skips_excluded() {
        let earlier = table(&[(6, ROOT, 6)]);
        let all = table(&[(2, 4, 2), (3, ROOT, 3), (4, 3, 3), (5, 9, 5), (6, ROOT, 6), (7, 6, 6)]);
        assert_eq!(member_ids(&tree().excluding(&earlier), &all), [3, 4, 2]);
    }

    #[test]
    fn orphans_are_found_by_process_group() {
        // 20 is an orphan in the command's group. Its child 21 leads the group of the orphan 22.
        // 30 is a daemon, which cannot be told from a process of another program.
        let all = table(&[(ROOT, 1, ROOT), (22, 1, 21), (21, 20, 21), (20, 1, ROOT), (30, 1, 30)]);
        assert_eq!(members_with_orphans(&mut tree(), all), [20, 21, 22]);
    }

    #[test]
    fn member_of_earlier_scan_stays_member_as_orphan() {
        let mut tree = tree();
        let connected = table(&[(20, ROOT, ROOT), (21, 20, 21), (22, 21, 22)]);
        assert_eq!(members_with_orphans(&mut tree, connected), [20, 21, 22]);

        let orphaned = table(&[(22, 21, 22), (21, 1, 21)]);
        assert_eq!(members_with_orphans(&mut tree, orphaned), [21, 22]);
    }

    #[test]
    fn process_that_reuses_id_of_member_is_no_member() {
        let mut tree = tree();
        assert_eq!(members_with_orphans(&mut tree, table(&[(21, ROOT, 21)])), [21]);

        let mut reused = table(&[(21, 1, 21)]);
        reused[0].start = "evening".to_owned();
        assert!(members_with_orphans(&mut tree, reused).is_empty());
    }
}
