//! The controlling terminal, and job control for a command in a separate process group.

use std::fs::File;
use std::time::Duration;

use nix::sys::signal::{SIGTTOU, SigSet};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process_group};
use rustix::termios::{tcgetpgrp, tcsetpgrp};
use tokio::time::sleep;

/// Time allowed for another process to perform a few system calls.
pub(super) const BRIEF_WAIT: Duration = Duration::from_millis(200);
/// The signals by which a terminal suspends a process: Ctrl-Z, and a read or write from the
/// background.
pub(super) const SUSPENDING_SIGNALS: [Signal; 3] = [Signal::TSTP, Signal::TTIN, Signal::TTOU];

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
    /// Returns `None` without a terminal, or if the job's group is outside this container.
    /// `supervisor` is the process id of `oarlock run`.
    pub(super) fn new(supervisor: Pid, command_group: Pid) -> Option<Self> {
        let job_group = Pid::from_raw(process_group(supervisor)?)?;
        Some(Self { terminal: Terminal::open()?, job_group, command_group })
    }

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
    let group = nix::unistd::getpgid(Some(nix::unistd::Pid::from_raw(pid.as_raw_pid())));
    group.ok().map(nix::unistd::Pid::as_raw)
}
