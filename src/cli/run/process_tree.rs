//! The processes below one: everything that a command started, in whatever process group or session it is.
//!
//! [`adopt_orphans`] keeps them below this process: a process that loses its parent becomes a child of this one.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::fd::OwnedFd;

use rustix::io::{Errno, Result};
use rustix::process::{Pid, Signal, getpgid, kill_process, kill_process_group};

/// The name of a guard process, which is not that of the program: `killall -9 oarlock` spares it, and it ends the
/// commands.
pub(super) const GUARD_NAME: &str = "run-guard";
/// Programs that lead a process group of their own and pass signals on to it. Terraform and others take a second
/// signal for the order to end without saving their work.
const PASSES_ON: &str = "timeout";
/// How often to look for processes that were started while others were stopped. More rounds would serve only a
/// command that starts processes without end, and the next call finds the rest.
const ROUNDS_MAX: usize = 50;

/// Makes this process the parent of all orphans below it. Elsewhere than on Linux they leave the family.
pub(super) fn adopt_orphans() {
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_child_subreaper(Some(rustix::process::getpid()));
}

/// A process as `/proc` shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Process {
    pid: Pid,
    name: String,
    is_dead: bool,
    parent: i32,
    group: i32,
    /// In clock ticks since boot. Tells a process from a later one with the same id.
    begun: u64,
}

impl Process {
    /// Reads `pid (name) state parent group …`, where the name may hold anything.
    fn parse(stat: &str) -> Option<Self> {
        let (head, rest) = stat.rsplit_once(')')?;
        let (pid, name) = head.split_once(" (")?;
        let fields: Vec<&str> = rest.split_ascii_whitespace().collect();
        Some(Self {
            pid: Pid::from_raw(pid.parse().ok()?)?,
            name: name.to_owned(),
            // A process lives on without its first thread.
            is_dead: ["Z", "X"].contains(fields.first()?) && ["0", "1"].contains(fields.get(17)?),
            parent: fields.get(1)?.parse().ok()?,
            group: fields.get(2)?.parse().ok()?,
            begun: fields.get(19)?.parse().ok()?,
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

/// The process group of a process, unless it is outside of this container.
pub(super) fn group_of(pid: Pid) -> Option<Pid> {
    match Process::read(&pid.as_raw_pid().to_string()) {
        Some(process) => Pid::from_raw(process.group),
        None => getpgid(Some(pid)).ok(),
    }
}

/// All processes, or none where the system has no `/proc`.
fn processes() -> Vec<Process> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| Process::read(entry.file_name().to_str()?)).collect()
}

/// One process, whatever later gets its id.
pub(super) enum Handle {
    #[cfg(target_os = "linux")]
    File(OwnedFd),
    /// For kernels without the call, and when there are too many open files.
    Id(Pid),
}

impl Handle {
    /// `None` if the process is gone.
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

/// Processes that belong to other users, so that this one cannot signal them: `name (id)` of each.
pub(super) type OutOfReach = Vec<String>;

/// The processes below one, without that one.
pub(super) struct Family {
    root: Pid,
    /// Children of the root that belong to others, with what they start.
    strangers: BTreeSet<i32>,
    /// Process groups that got the last signal.
    reached: BTreeSet<i32>,
    /// Groups whose leader got it, and passes it on.
    led: BTreeSet<i32>,
}

impl Family {
    pub(super) fn below(root: Pid) -> Self {
        let (strangers, reached, led) = Default::default();
        Self { root, strangers, reached, led }
    }

    /// The family that the process has from now on: present children belong to others.
    pub(super) fn from_now_on(root: Pid) -> Self {
        let root_id = root.as_raw_pid();
        let children = processes().into_iter().filter(|it| it.parent == root_id);
        Self { strangers: children.map(|it| it.id()).collect(), ..Self::below(root) }
    }

    /// Parents stand before their children.
    fn members<'a>(&self, all: &'a [Process], enters: fn(&Process) -> bool) -> Vec<&'a Process> {
        let mut children: BTreeMap<i32, Vec<&Process>> = BTreeMap::new();
        for process in all {
            children.entry(process.parent).or_default().push(process);
        }
        let is_ours = |it: &&Process| !self.strangers.contains(&it.id()) && enters(it);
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

    /// `name (id)` of each that runs.
    pub(super) fn names(&self) -> Vec<String> {
        let all = processes();
        let members = self.members(&all, |_| true).into_iter().filter(|it| !it.is_dead);
        members.map(name).collect()
    }

    /// Sends a signal to all.
    pub(super) fn signal(&mut self, signal: Signal) -> OutOfReach {
        self.reached.clear();
        self.led.clear();
        self.signal_rest(signal)
    }

    /// Sends a signal to those that the last one did not reach. What a process starts on a signal, such as to clean
    /// up, is in its group and gets none.
    ///
    /// A group gets a signal at once, so that none of its members starts another one meanwhile. Another `oarlock run`
    /// passes signals on itself.
    pub(super) fn signal_rest(&mut self, signal: Signal) -> OutOfReach {
        let all = processes();
        if all.is_empty() {
            let _ = send_to_group(self.root, signal);
        }
        let mut out_of_reach = OutOfReach::new();
        let family: BTreeSet<i32> = self.members(&all, |_| true).iter().map(|it| it.id()).collect();
        let is_shared = |group: i32| {
            let mut members = all.iter().filter(|it| it.group == group);
            members.any(|it| it.pid != self.root && !family.contains(&it.id()))
        };
        for member in self.members(&all, |it| it.name != GUARD_NAME) {
            let group = member.group;
            let leader = all.iter().find(|it| it.id() == group && it.name == PASSES_ON);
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
                out_of_reach.push(name(member));
            }
        }
        out_of_reach
    }

    /// Sends SIGKILL to all. They are stopped first, so that none starts another one, or sees the end of another and
    /// goes on with its next step.
    pub(super) fn kill(&self) -> OutOfReach {
        let mut stopped = Vec::new();
        let mut known = BTreeSet::new();
        let mut is_confirmed = false;
        for _ in 0..ROUNDS_MAX {
            let all = processes();
            if all.is_empty() {
                let _ = kill_process_group(self.root, Signal::KILL);
            }
            let members = self.members(&all, |_| true).into_iter();
            let new: Vec<_> = members.filter(|it| known.insert((it.id(), it.begun))).collect();
            // A process whose parent ends while the others are read belongs to none in that round.
            if new.is_empty() && std::mem::replace(&mut is_confirmed, true) {
                break;
            }
            is_confirmed = new.is_empty();
            for process in new.into_iter().filter(|it| !it.is_dead) {
                let Some(handle) = Handle::open(process.pid) else { continue };
                // The id may have passed on to another process before the handle was there.
                let now = Process::read(&process.id().to_string());
                if now.is_some_and(|now| now.begun == process.begun) {
                    // The SIGKILL below reports a failure.
                    let _ = handle.send(Signal::STOP);
                    stopped.push((name(process), handle));
                }
            }
        }
        // Children first: the kernel continues the stopped processes of a group that loses its last parent.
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

/// Sends a signal. A stopped process sees it once it goes on.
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
    fn a_process_is_read_whatever_its_name_holds() {
        let read = process(9, 8, "a) S (b");
        assert_eq!((read.id(), read.name.as_str(), read.parent), (9, "a) S (b", 8));
        assert_eq!((read.group, read.begun, read.is_dead), (7, 55, false));
        assert_eq!(Process::parse("9 (a"), None);
        let zombie = |threads: &str| {
            let stat = format!("9 (a) Z 8 7 7 0 -1 0 0 0 0 0 0 0 0 0 20 0 {threads} 0 55 0 0");
            Process::parse(&stat).expect("a process").is_dead
        };
        assert!(zombie("1") && !zombie("2"), "a process lives on without its first thread");
    }

    #[test]
    fn the_family_is_all_below_the_root_parents_first_without_strangers() {
        let all = [(2, 4), (3, 1), (4, 3), (5, 9), (6, 1), (7, 6), (1, 0)]
            .map(|(pid, parent)| process(pid, parent, "a"));
        let mut family = Family::below(Pid::INIT);
        family.strangers.insert(6);
        let members: Vec<i32> = family.members(&all, |_| true).iter().map(|it| it.id()).collect();
        assert_eq!(members, [3, 4, 2]);
    }
}
