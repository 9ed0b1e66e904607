//! The controlling terminal, and the process group in which the command runs.
//!
//! Only the foreground process group may use a terminal, and a shell suspends and resumes whole
//! groups. The command therefore stays in the group of `oarlock run`, as under `flock`, so that the
//! kernel and the shell do the job control.
//!
//! That group also contains other programs, so it can never be signalled as a whole. Where the
//! command's descendants cannot all be found one by one, the command needs a separate group, and
//! [`JobControl`] connects that group to the shell's job.
//!
//! The shared group has the same effects as under `flock`. A signal to the group, such as the command's
//! own `kill 0`, also reaches a calling script. A program that suspends only itself, such as the REPL
//! of Node.js, needs a second Ctrl-Z. A descendant gets SIGINT twice if its parent forwards it too, as
//! `sudo` does.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::time::Duration;

use nix::sys::signal::{SIGTTOU, SigSet};
use nix::unistd::{self, getpgid, getpgrp, getpid};
use rustix::fs::{FileType, fstat};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process_group};
use rustix::termios::{tcgetpgrp, tcsetpgrp};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

/// Time allowed for another process to perform a few system calls.
pub(super) const BRIEF_WAIT: Duration = Duration::from_millis(200);
/// A program that leads its own process group and forwards signals to it. It gets no SIGTERM, but
/// exits with its child: GNU's version would signal that child twice and all its workers too, and
/// the version of uutils forwards only the first signal.
pub(super) const SIGNAL_FORWARDER: &str = "timeout";
/// The signals by which a terminal suspends a process: Ctrl-Z, and a read or write from the
/// background.
pub(super) const SUSPENDING_SIGNALS: [Signal; 3] = [Signal::TSTP, Signal::TTIN, Signal::TTOU];

/// The process group in which the command starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Placement {
    /// The group of `oarlock run`.
    Shared,
    /// The watchdog's group, which gets the terminal before the command starts.
    Foreground,
    /// The watchdog's group, which gets a terminal only when the command tries to use it.
    Background,
    /// A group that the command leads and the watchdog joins. It gets the terminal at once.
    Leader,
}

impl Placement {
    pub(super) fn choose(command: &[OsString], has_terminal: bool, may_share_group: bool) -> Self {
        // A separate group must not take the terminal from the other processes of the job: from a
        // caller such as `make -j`, which then leads the job, or from a pager in the pipeline.
        let is_piped = is_pipe(io::stdout()) || is_pipe(io::stderr());
        let may_take_terminal = has_terminal && getpgrp() == getpid() && !is_piped;

        // `timeout` makes itself a group leader. It keeps the terminal only as the first process of
        // a shell's job, and `oarlock run` has taken that place. With an option, it may not lead a
        // group (`--foreground`), or may kill a watchdog that has joined the group (`-s KILL`).
        let leaves_group = Path::new(&command[0]).ends_with(SIGNAL_FORWARDER);
        let has_options = command.get(1).is_some_and(|first| first.as_bytes().starts_with(b"-"));
        if may_take_terminal && leaves_group && !has_options {
            Self::Leader
        } else if has_terminal && may_share_group {
            Self::Shared
        } else if may_take_terminal && !leaves_group {
            Self::Foreground
        } else {
            Self::Background
        }
    }
}

/// Some shells connect a pipeline with sockets.
fn is_pipe(stream: impl AsFd) -> bool {
    let file_type = fstat(stream).map(|stat| FileType::from_raw_mode(stat.st_mode));
    matches!(file_type, Ok(FileType::Fifo | FileType::Socket))
}

/// The process group of a command that has started.
#[derive(Clone, Copy)]
pub(super) enum CommandGroup {
    /// A group with only the command's processes and the watchdog.
    Separate(Pid),
    /// The group of `oarlock run` and its caller. Its id is 0 if it is outside this container.
    Shared(i32),
}

impl CommandGroup {
    /// A shared group is that of the calling process.
    pub(super) fn of(placement: Placement, watchdog: Pid, command: Pid) -> Self {
        match placement {
            Placement::Shared => Self::Shared(getpgrp().as_raw()),
            Placement::Foreground | Placement::Background => Self::Separate(watchdog),
            Placement::Leader => Self::Separate(command),
        }
    }

    pub(super) fn id(self) -> i32 {
        match self {
            Self::Separate(group) => group.as_raw_pid(),
            Self::Shared(group) => group,
        }
    }

    /// Returns the job control that a separate group needs on a terminal. `supervisor` is the process
    /// id of `oarlock run`. A job whose group is outside this container cannot be controlled.
    pub(super) fn job_control(self, supervisor: Pid) -> Option<JobControl> {
        let Self::Separate(command_group) = self else { return None };
        let job_group = Pid::from_raw(process_group(supervisor)?)?;
        Some(JobControl { terminal: Terminal::open()?, job_group, command_group })
    }
}

/// The controlling terminal of this process. Only its foreground process group can read from it and
/// receives its signals.
pub(super) struct Terminal(File);

impl Terminal {
    /// Returns `None` if this process has no controlling terminal.
    pub(super) fn open() -> Option<Self> {
        File::options().read(true).write(true).open("/dev/tty").ok().map(Self)
    }

    /// Returns true if the terminal was closed or its session leader has exited.
    pub(super) fn is_closed(&self) -> bool {
        // `OPNOTSUPP` means that the foreground group is outside this container.
        tcgetpgrp(&self.0).is_err_and(|error| error != Errno::OPNOTSUPP)
    }

    fn is_foreground(&self, group: Pid) -> bool {
        tcgetpgrp(&self.0) == Ok(group)
    }

    /// Moves the group `to` to the foreground, if the group `from` is there.
    fn pass(&self, from: Pid, to: Pid) {
        // With SIGTTOU blocked, the kernel does not suspend a caller that is in the background.
        let suspension = SigSet::from(SIGTTOU);
        if self.is_foreground(from) && suspension.thread_block().is_ok() {
            let _ = tcsetpgrp(&self.0, to);
            let _ = suspension.thread_unblock();
        }
    }
}

/// Makes a command in a separate process group look like a part of the shell's job. The shell
/// knows only the group of `oarlock run`, so the terminal and suspensions have to be passed on.
pub(super) struct JobControl {
    terminal: Terminal,
    job_group: Pid,
    command_group: Pid,
}

impl JobControl {
    pub(super) fn command_has_terminal(&self) -> bool {
        self.terminal.is_foreground(self.command_group)
    }

    /// Suspends the job after `signal` has suspended the command, so that the shell regains
    /// control. A command that only needs the terminal, which the job has, is simply resumed.
    pub(super) fn suspend_job(&self, signal: Signal) {
        let is_available =
            self.terminal.is_foreground(self.job_group) || self.command_has_terminal();
        if signal == Signal::TSTP || !is_available {
            let _ = kill_process_group(self.job_group, signal);
        }
    }

    /// Gives the terminal to the command, if the job has it.
    pub(super) fn lend_terminal(&self) {
        self.terminal.pass(self.job_group, self.command_group);
    }

    /// Resumes a suspended command. If the job was suspended too, the shell has resumed it by now.
    pub(super) async fn resume_command(&self) {
        self.lend_terminal();
        // `su` suspends itself once it sees that its child is suspended.
        sleep(BRIEF_WAIT).await;
        let _ = kill_process_group(self.command_group, Signal::CONT);
    }

    /// Gives the terminal back to the job, if the command has it.
    pub(super) fn return_terminal(&self) {
        self.terminal.pass(self.command_group, self.job_group);
    }
}

/// Returns the process group of a process, which is 0 if the group is outside this container.
/// Returns `None` if the process does not exist.
pub(super) fn process_group(pid: Pid) -> Option<i32> {
    // The function of rustix cannot return 0.
    let group = getpgid(Some(unistd::Pid::from_raw(pid.as_raw_pid())));
    group.ok().map(unistd::Pid::as_raw)
}
