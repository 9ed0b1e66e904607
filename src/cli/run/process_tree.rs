//! Finds and signals all descendants of a process, across process groups and sessions.
//!
//! Signalling a process group is not enough, because a command can start processes in new groups or
//! daemonize them. The tree is therefore derived from the parents in the system's process table.
//!
//! A process whose parent exits would drop out of that tree. On Linux, the root adopts it. Where
//! it cannot, each scan recognizes such an orphan if an earlier scan saw it in the tree, or if it is
//! in the process group of the command or of a member. That misses a daemon which left the group
//! and lost its parent between two scans, so the user gets a warning.
//!
//! A scan can also fail, or omit processes. If the command has a separate process group, that group
//! is then signalled as a whole, whether the scan shows its members or not.
//!
//! SIGTERM goes from the top down, as `sigterm` explains. The other termination signals go to whole
//! process groups, like those of a terminal. So does the SIGTERM of a stop where orphans are not
//! adopted, because a process that is not signalled at once may never be found again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use oarlock_platform::{PipeId, Process, platform};
use rustix::io::{Errno, Result};
use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, getpid, kill_process_group, test_kill_process,
    test_kill_process_group, waitid,
};
use serde::{Deserialize, Serialize};

use crate::cli::run::member::{MemberIds, behind_timeout, is_helper, member_id};
use crate::cli::run::sigterm::Sigterm;
use crate::cli::run::state_machine::{Groups, Reach};
use crate::cli::run::terminal::CommandGroup;
use crate::cli::run::work::{Work, session_of};

/// Maximum number of scans for processes that were forked while others were being stopped. Only a
/// command that forks endlessly needs more, and the next call finds the remainder.
const ROUNDS_MAX: usize = 50;

/// Processes that cannot be signalled because they belong to another user, each as `name (pid)`.
pub(super) type ForeignProcesses = Vec<String>;

/// The processes that exist before the command starts.
pub(super) struct EarlierProcesses {
    pub(super) can_be_listed: bool,
    /// Only the children of this process matter, so the list is empty if it has none.
    listed: Vec<Process>,
    has_children: bool,
}

impl EarlierProcesses {
    pub(super) fn scan() -> Self {
        // On a host with hundreds of processes, listing them would cost more than the rest of a run.
        let has_children = has_child(WaitId::All);
        let listed = if has_children { platform().processes() } else { Vec::new() };
        let can_be_listed = !listed.is_empty() || platform().can_list_processes();
        Self { can_be_listed, listed, has_children }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.can_be_listed && !platform().may_hide_processes()
    }
}

/// What the command inherits from `oarlock run`.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Inheritance {
    session: i32,
    /// The stdin, if it is a pipe.
    input: Option<PipeId>,
}

impl Inheritance {
    pub(super) fn of_this_process() -> Self {
        let session = session_of(getpid()).unwrap_or_default();
        Self { session, input: platform().pipe(getpid(), 0) }
    }
}

/// All descendants of a root process, excluding the root itself.
pub(super) struct ProcessTree {
    root: Pid,
    command_group: CommandGroup,
    /// The members at the latest scan. Empty on a system that adopts orphans.
    tracked: MemberIds,
    /// Unrelated children of the root. They and their descendants are not part of the tree.
    excluded: BTreeSet<i32>,
    /// Whether the root had children before the command, including those that no scan shows.
    had_children: bool,
    /// The watchdog of this run, if the root is `oarlock run`, which acts only after its death.
    own_watchdog: Option<Pid>,
    /// Process groups that have received the most recent signal.
    signalled_groups: BTreeSet<i32>,
    work: Work,
    sigterm: Sigterm,
    /// SIGTERM is on its way from the top down, so each new orphan has to get it.
    is_terminating: bool,
}

impl ProcessTree {
    pub(super) fn below(
        root: Pid,
        command: Pid,
        command_group: CommandGroup,
        inheritance: Inheritance,
    ) -> Self {
        Self {
            root,
            command_group,
            tracked: MemberIds::new(),
            excluded: BTreeSet::new(),
            had_children: false,
            own_watchdog: None,
            signalled_groups: BTreeSet::new(),
            work: Work::new(inheritance.session, command),
            sigterm: Sigterm::new(root, command, inheritance.input),
            is_terminating: false,
        }
    }

    /// Excludes the children that the root had before the command.
    pub(super) fn excluding(self, earlier: &EarlierProcesses) -> Self {
        let root = self.root.as_raw_pid();
        let children = earlier.listed.iter().filter(|process| process.parent == root);
        let excluded = children.map(Process::id).collect();
        Self { excluded, had_children: earlier.has_children, ..self }
    }

    /// Lets signals reach the processes below `watchdog`. It can still be their parent, and appear
    /// to be alive, for a moment after it was killed.
    pub(super) fn replacing(self, watchdog: Pid) -> Self {
        Self { own_watchdog: Some(watchdog), ..self }
    }

    /// Records the current members, so that they remain members if their parents exit. Does nothing
    /// on a system that adopts orphans.
    pub(super) fn track_members(&mut self) {
        if !platform().adopts_orphans() {
            self.scan();
        }
    }

    /// Lists all processes of the system, with the orphans of this tree attached to it. The list is
    /// empty if the system cannot provide one.
    fn scan(&mut self) -> Vec<Process> {
        let mut processes = platform().processes();

        // A failed scan must not erase the tracked members.
        if !platform().adopts_orphans() && !processes.is_empty() {
            self.attach_orphans(&mut processes);
        }
        processes
    }

    /// Changes the parent of each recognized orphan to the leader of its process group if that is a
    /// member, and to the root otherwise. Then records the members for the next scan. An orphan is
    /// a descendant whose parent has exited. On a system where the root cannot adopt it, it would
    /// otherwise drop out of the tree.
    fn attach_orphans(&mut self, processes: &mut [Process]) {
        // An attached orphan can lead a process group with further orphans. The limit keeps the
        // loop finite.
        for _ in 0..ROUNDS_MAX {
            let member_pids = self.member_pids(processes);
            let detached_pids: BTreeSet<i32> = processes
                .iter()
                .filter(|process| self.is_detached(process, &member_pids))
                .map(Process::id)
                .collect();
            if detached_pids.is_empty() {
                break;
            }

            // The child of a detached process keeps its parent, and is attached together with it.
            for process in processes.iter_mut() {
                let is_orphan = detached_pids.contains(&process.id())
                    && !detached_pids.contains(&process.parent);
                if is_orphan {
                    let is_leader_in_tree = member_pids.contains(&process.group);
                    process.parent =
                        if is_leader_in_tree { process.group } else { self.root.as_raw_pid() };
                }
            }
        }

        self.tracked = self.members(processes).into_iter().map(member_id).collect();
    }

    /// Whether a process belongs to the tree, although its parents no longer lead to the root.
    fn is_detached(&self, process: &Process, member_pids: &BTreeSet<i32>) -> bool {
        if process.pid == self.root || member_pids.contains(&process.id()) {
            return false;
        }

        // The id of a process group is the id of its leader.
        matches!(self.command_group, CommandGroup::Separate(group) if group.as_raw_pid() == process.group)
            || member_pids.contains(&process.group)
            || self.tracked.contains(&member_id(process))
    }

    /// Returns the descendants in breadth-first order, so parents precede their children.
    fn members<'a>(&self, processes: &'a [Process]) -> Vec<&'a Process> {
        self.members_except(processes, |_| false)
    }

    fn member_pids(&self, processes: &[Process]) -> BTreeSet<i32> {
        self.members(processes).into_iter().map(Process::id).collect()
    }

    /// Returns the descendants of the root, parents first. Omits each process that `is_skipped`,
    /// and the root's unrelated children in `excluded`, together with their descendants.
    fn members_except<'a>(
        &self,
        processes: &'a [Process],
        is_skipped: impl Fn(&Process) -> bool,
    ) -> Vec<&'a Process> {
        let mut children_by_parent: BTreeMap<i32, Vec<&Process>> = BTreeMap::new();
        for process in processes {
            if !self.excluded.contains(&process.id()) && !is_skipped(process) {
                children_by_parent.entry(process.parent).or_default().push(process);
            }
        }

        // The result is also the queue of the search. Each list of children is taken only once, so
        // the search ends even if the table contains a cycle.
        let mut members = children_by_parent.remove(&self.root.as_raw_pid()).unwrap_or_default();
        let mut next_index = 0;
        while let Some(parent) = members.get(next_index) {
            members.extend(children_by_parent.remove(&parent.id()).unwrap_or_default());
            next_index += 1;
        }
        members
    }

    /// Whether a process is a descendant.
    pub(super) fn contains(&mut self, pid: i32) -> bool {
        let processes = self.scan();
        self.member_pids(&processes).contains(&pid)
    }

    /// Returns the descendants within `reach`, parents first.
    fn work_in<'a>(&mut self, processes: &'a [Process], reach: Reach) -> Vec<&'a Process> {
        let members = self.members(processes);
        self.work.select(members, reach)
    }

    /// Returns `name (pid)` for each live descendant within `reach`.
    pub(super) fn names(&mut self, reach: Reach) -> Vec<String> {
        let processes = self.scan();
        let work = self.work_in(&processes, reach);
        work.into_iter().filter(|process| !process.is_dead).map(describe).collect()
    }

    /// Returns true if all descendants within `reach` have exited.
    pub(super) fn is_empty(&mut self, reach: Reach) -> bool {
        // A scan misses the child of a process that forks and exits during that scan.
        (0..2).all(|_| {
            let processes = self.scan();
            !self.may_hide_work(&processes, reach)
                && self.work_in(&processes, reach).iter().all(|process| process.is_dead)
        })
    }

    /// Whether an incomplete scan may have omitted a descendant within `reach`.
    fn may_hide_work(&self, processes: &[Process], reach: Reach) -> bool {
        if is_complete(processes) {
            return false;
        }

        // Services are children too, so only the command's group says anything about the work.
        if reach != Reach::Tree && (platform().adopts_orphans() || !processes.is_empty()) {
            let group = self.hidden_group(processes);
            return group.is_some_and(|group| has_child(WaitId::Pgid(Some(group))));
        }

        // An earlier child may wait for this process to exit, as `tee` in `> >(tee log)` does.
        let has_related_children = !self.had_children && has_child(WaitId::All);
        let is_group_empty = matches!(self.command_group,
            CommandGroup::Separate(group) if test_kill_process_group(group).is_err());
        has_related_children || !is_group_empty
    }

    /// Returns the command's separate group if a scan is incomplete, and shows none of its members.
    fn hidden_group(&self, processes: &[Process]) -> Option<Pid> {
        let CommandGroup::Separate(group) = self.command_group else { return None };
        let is_shown = self.in_command_group(processes).any(|member| !member.is_dead);
        (!is_shown && !is_complete(processes)).then_some(group)
    }

    fn in_command_group<'a>(
        &self,
        processes: &'a [Process],
    ) -> impl Iterator<Item = &'a Process> + use<'a> {
        let group = self.command_group.id();
        self.members(processes).into_iter().filter(move |member| member.group == group)
    }

    /// Records the processes that Ctrl-C or Ctrl-\ has interrupted. Those that have got the key may
    /// be cleaning up, and get no SIGTERM in addition.
    pub(super) fn record_key(&mut self, seen_at: Duration) {
        let processes = self.scan();
        self.work.record_key(seen_at, &self.members(&processes));
        self.signalled_groups.insert(self.command_group.id());

        for member in self.in_command_group(&processes) {
            // A script starts its background jobs with the keys ignored. SIGQUIT does not show that,
            // because bash always ignores it, and Go never does.
            let is_background_job = member.ignored_signals.contains(Signal::INT.as_raw());
            if self.work.is_interrupted(member) && !is_background_job {
                self.sigterm.told.insert(member_id(member));
            }
        }
    }

    /// Records that another process has sent SIGTERM to the command's group.
    pub(super) fn record_group_sigterm(&mut self) {
        let processes = self.scan();
        self.signalled_groups.insert(self.command_group.id());
        self.sigterm.told.extend(self.in_command_group(&processes).map(member_id));
    }

    /// Records that `timeout` has expired. It has sent SIGTERM to the group that it led, and exited.
    pub(super) fn record_timeout(&mut self) {
        let processes = self.scan();
        let is_live = |id| processes.iter().any(|process| process.id() == id && !process.is_dead);
        let mut members = self.members(&processes);
        members.retain(|member| member.group != self.command_group.id() && !is_live(member.group));
        self.sigterm.told.extend(members.into_iter().map(member_id));
    }

    /// Records that a watchdog, which has died since, may have sent SIGTERM to any descendant.
    pub(super) fn record_earlier_sigterm(&mut self) {
        self.record_group_sigterm();
        let processes = self.scan();
        self.sigterm.told.extend(self.members(&processes).into_iter().map(member_id));
        self.is_terminating = true;
    }

    /// Whether [`Self::terminate_orphans`] has to be called until the work has ended.
    pub(super) fn is_terminating(&self) -> bool {
        self.is_terminating
    }

    /// See [`Sigterm::has_found_work`].
    pub(super) fn has_found_work(&self) -> bool {
        self.sigterm.has_found_work
    }

    /// Sends a termination signal to the descendants in `groups`. A process that is started in
    /// response to a signal, for example to clean up, is in an already signalled group or has a
    /// live parent, so `Remaining` spares it.
    pub(super) fn signal(
        &mut self,
        signal: Signal,
        groups: Groups,
        reach: Reach,
    ) -> ForeignProcesses {
        let is_top_down = signal == Signal::TERM
            && (platform().adopts_orphans() || reach != Reach::Tree || self.is_terminating);
        if groups != Groups::Remaining {
            self.signalled_groups.clear();
        }

        if is_top_down {
            self.is_terminating = true;
            if groups != Groups::Remaining {
                self.sigterm.told.clear();
            }
            if groups == Groups::Others {
                self.record_group_sigterm();
            }
            return self.terminate_orphans(reach);
        }

        if groups == Groups::Others {
            self.signalled_groups.insert(self.command_group.id());
        }
        // A command that has just started is about to fork, and one scan would miss its children.
        self.scan();
        let processes = self.scan();
        self.signal_groups(&processes, signal)
    }

    /// Sends SIGTERM to the command and to the orphans within `reach`, unless they have had it.
    pub(super) fn terminate_orphans(&mut self, reach: Reach) -> ForeignProcesses {
        let processes = self.scan();
        if let Some(group) = self.signal_hidden_group(&processes, Signal::TERM) {
            // The scan can show the children of a hidden process, although not as members.
            let reached = processes.iter().filter(|process| process.group == group.as_raw_pid());
            self.sigterm.told.extend(reached.map(member_id));
        }

        let work = self.work_in(&processes, reach);
        let due = self.sigterm.take_due(&work);
        let foreign = send_to_each(due.iter().copied(), Signal::TERM);
        if !due.is_empty() {
            resume(&work);
        }

        let work_pids: BTreeSet<i32> = work.iter().map(|process| process.id()).collect();
        let mut services = self.members(&processes);
        services.retain(|member| !work_pids.contains(&member.id()));
        for reader in self.sigterm.readers_of(&services, &work) {
            self.work.add_service(reader);
        }
        foreign
    }

    /// See [`Sigterm::stop_sparing_idle_readers`].
    pub(super) fn stop_sparing_idle_readers(&mut self, reach: Reach) {
        let processes = self.scan();
        let work = self.work_in(&processes, reach);
        self.sigterm.stop_sparing_idle_readers(&work);
    }

    /// Signals the [hidden group](Self::hidden_group) once. Returns it if this call has done so.
    fn signal_hidden_group(&mut self, processes: &[Process], signal: Signal) -> Option<Pid> {
        let group = self.hidden_group(processes)?;
        self.signalled_groups.insert(group.as_raw_pid()).then(|| {
            let _ = kill_process_group(group, signal);
            // Nothing shows whether a hidden process is suspended.
            let _ = kill_process_group(group, Signal::CONT);
            group
        })
    }

    /// Signals the descendants in the scan `processes` whose group is not in `signalled_groups` yet.
    fn signal_groups(&mut self, processes: &[Process], signal: Signal) -> ForeignProcesses {
        self.signal_hidden_group(processes, signal);
        let mut members = self.members_except(processes, |process| self.is_nested_helper(process));
        members.retain(|member| !self.signalled_groups.contains(&member.group));

        let is_forwarder = |member: &Process| {
            member.id() == member.group && behind_timeout(member, &members).pid != member.pid
        };
        let forwarded_groups: BTreeSet<i32> = members
            .iter()
            .filter(|member| is_forwarder(member))
            .map(|member| member.group)
            .collect();

        // A signal to a whole group would also reach the processes in it that are not descendants.
        // The root of the tree survives it, unless it shares the command's group.
        let member_pids = self.member_pids(processes);
        let outsiders =
            processes.iter().filter(|it| it.pid != self.root && !member_pids.contains(&it.id()));
        let mut mixed_groups: BTreeSet<i32> = outsiders.map(|process| process.group).collect();
        mixed_groups.extend(&forwarded_groups);
        if let CommandGroup::Shared(group) = self.command_group {
            mixed_groups.insert(group);
        }

        let mut foreign = ForeignProcesses::new();
        for &member in &members {
            let is_first_of_group = self.signalled_groups.insert(member.group);

            // In the group of `timeout`, SIGTERM is for the others, and any other signal for it alone.
            let is_for_others = signal == Signal::TERM;
            if forwarded_groups.contains(&member.group) && is_forwarder(member) == is_for_others {
                continue;
            }

            let result = match Pid::from_raw(member.group) {
                // The group is signalled atomically, so that no member can fork in between.
                Some(group) if !mixed_groups.contains(&member.group) => {
                    if is_first_of_group {
                        kill_process_group(group, signal)
                    } else {
                        Ok(())
                    }
                }
                Some(_) | None => send_if_same(member, signal),
            };

            // macOS also denies a signal to a group whose members have all just exited, so the
            // denial is confirmed for the member itself.
            let is_denied =
                result == Err(Errno::PERM) && test_kill_process(member.pid) == Err(Errno::PERM);
            if is_denied && !member.is_dead {
                foreign.push(describe(member));
            }
        }
        resume(&members);
        foreign
    }

    /// Sends SIGKILL to all descendants within `reach`. They are all stopped first, so that none can
    /// fork, or observe the death of another and proceed to its next step.
    pub(super) fn kill(&mut self, reach: Reach) -> ForeignProcesses {
        let stopped = self.stop_all(reach);
        // Children come first, because the kernel resumes a process group that becomes orphaned.
        let foreign = send_to_each(stopped.iter().rev(), Signal::KILL);

        // A scan can fail, or omit processes that `/proc` hides (`hidepid`). Those can be reached
        // only through their groups. The command's group comes last, because the watchdog is in it.
        if !is_complete(&self.scan()) {
            for leader in stopped.iter().filter(|member| member.group == member.id()) {
                let _ = kill_process_group(leader.pid, Signal::KILL);
            }
            if let CommandGroup::Separate(group) = self.command_group {
                let _ = kill_process_group(group, Signal::KILL);
            }
        }
        foreign
    }

    /// Sends SIGSTOP to all live descendants within `reach`, including those that are forked
    /// meanwhile. Returns them, with parents before their children. Only SIGKILL may follow, because
    /// `runuser` suspends itself if it sees a stopped child, and nobody would resume it.
    fn stop_all(&mut self, reach: Reach) -> Vec<Process> {
        let mut stopped = Vec::new();
        let mut seen = MemberIds::new();
        let mut unchanged_scans = 0;
        // A stopped process cannot fork, so the scans soon find nothing new.
        for _ in 0..ROUNDS_MAX {
            let processes = self.scan();
            let mut new_members = self.work_in(&processes, reach);
            new_members.retain(|member| seen.insert(member_id(member)));

            // A scan misses a process whose parent exits during that scan, so two consecutive scans
            // must find nothing new.
            unchanged_scans = if new_members.is_empty() { unchanged_scans + 1 } else { 0 };
            if unchanged_scans == 2 {
                break;
            }

            for member in new_members.into_iter().filter(|member| !member.is_dead) {
                // If this fails, so does the signal that follows, which reports it.
                let _ = send_if_same(member, Signal::STOP);
                stopped.push(member.clone());
            }
        }
        stopped
    }

    /// Whether a process is a helper of a nested `oarlock run`. That run forwards a signal itself, so
    /// the subtree of its watchdog would get the signal twice, and its witness would suppress the
    /// forwarding.
    fn is_nested_helper(&self, process: &Process) -> bool {
        self.own_watchdog != Some(process.pid) && is_helper(process)
    }
}

/// Whether a scan shows all processes.
fn is_complete(processes: &[Process]) -> bool {
    !processes.is_empty() && !platform().may_hide_processes()
}

/// Whether this process has such a child, even one that no scan shows.
fn has_child(child: WaitId<'_>) -> bool {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    waitid(child, options).is_ok()
}

fn describe(process: &Process) -> String {
    format!("{} ({})", process.name, process.id())
}

/// Signals a process, unless it has exited since the scan. The handle is not kept for the next signal,
/// because a tree can have more members than this process may open files.
fn send_if_same(process: &Process, signal: Signal) -> Result<()> {
    let handle = platform().open_process(process.pid, Some(&process.start));
    handle.ok_or(Errno::SRCH)?.send(signal)
}

fn send_to_each<'a>(
    processes: impl Iterator<Item = &'a Process>,
    signal: Signal,
) -> ForeignProcesses {
    let is_denied = |process: &&Process| send_if_same(process, signal) == Err(Errno::PERM);
    processes.filter(is_denied).map(describe).collect()
}

/// Resumes the suspended members, which could otherwise not handle a signal. Children come first,
/// because `su` suspends itself if it sees a stopped child.
fn resume(members: &[&Process]) {
    send_to_each(members.iter().rev().copied().filter(|member| member.is_stopped), Signal::CONT);
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::{CommandExt, ExitStatusExt};
    use std::process::Command;

    use oarlock_platform::SignalSet;
    use rustix::process::kill_process;

    use super::*;
    use crate::cli::run::member::WATCHDOG_NAME;

    const ROOT: i32 = 10;

    fn tree() -> ProcessTree {
        let root = Pid::from_raw(ROOT).expect("the PID is positive");
        ProcessTree::below(root, root, CommandGroup::Separate(root), Inheritance::of_this_process())
    }

    /// Creates a process table from rows of id, parent and process group.
    fn table(rows: &[(i32, i32, i32)]) -> Vec<Process> {
        let process = |&(id, parent, group)| Process {
            pid: Pid::from_raw(id).expect("the PID is positive"),
            name: "sh".to_owned(),
            is_dead: false,
            is_stopped: false,
            is_starting: false,
            ignored_signals: SignalSet::default(),
            caught_signals: SignalSet::default(),
            started_at: None,
            parent,
            group,
            start: "noon".to_owned(),
        };
        rows.iter().map(process).collect()
    }

    fn member_ids(tree: &ProcessTree, all: &[Process]) -> Vec<i32> {
        tree.members(all).into_iter().map(Process::id).collect()
    }

    fn members_with_orphans(tree: &mut ProcessTree, mut all: Vec<Process>) -> Vec<i32> {
        tree.attach_orphans(&mut all);
        member_ids(tree, &all)
    }

    #[test]
    fn process_tree_lists_parents_first_and_skips_excluded() {
        let earlier = table(&[(6, ROOT, 6)]);
        let all = table(&[(2, 4, 2), (3, ROOT, 3), (4, 3, 3), (5, 9, 5), (6, ROOT, 6), (7, 6, 6)]);
        let earlier = EarlierProcesses { can_be_listed: true, listed: earlier, has_children: true };
        assert_eq!(member_ids(&tree().excluding(&earlier), &all), [3, 4, 2]);
    }

    #[test]
    fn signal_skips_only_watchdog_of_nested_run() {
        let mut all = table(&[(20, ROOT, 20), (21, 20, 20), (22, 21, 22), (23, 22, 22)]);
        all[0].name = WATCHDOG_NAME.to_owned();
        all[2].name = WATCHDOG_NAME.to_owned();

        let tree = tree().replacing(all[0].pid);
        let reached = tree.members_except(&all, |process| tree.is_nested_helper(process));
        assert_eq!(reached.into_iter().map(Process::id).collect::<Vec<_>>(), [20, 21]);
    }

    #[test]
    fn group_is_signalled_once_after_failed_scans() {
        let mut child =
            Command::new("sleep").arg("60").process_group(0).spawn().expect("sleep starts");
        let group = Pid::from_child(&child);
        let inheritance = Inheritance::of_this_process();
        let mut tree = ProcessTree::below(group, group, CommandGroup::Separate(group), inheritance);

        // The first signal is harmless, and a second one would kill the child.
        tree.signal_groups(&[], Signal::CONT);
        tree.signal_groups(&[], Signal::KILL);
        kill_process(group, Signal::USR2).expect("the signal is sent");
        assert_eq!(child.wait().expect("the process exits").signal(), Some(Signal::USR2.as_raw()));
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
        assert_eq!(members_with_orphans(&mut tree, reused), [] as [i32; 0]);
    }
}
