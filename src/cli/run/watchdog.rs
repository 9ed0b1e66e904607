//! The watchdog process (`oarlock run-guard`), which is the parent of the command.
//!
//! `oarlock run` can be killed or suspended, and then cannot stop its command when the lease
//! expires. The watchdog enforces the deadline independently: it terminates the whole process tree
//! if `oarlock run` exits or fails to extend the deadline in time. On Linux, it adopts orphans so
//! that none escapes.
//!
//! The watchdog leads the command's process group, which allows it to hand the terminal back. It
//! also receives the signals that the terminal sends to that group, and reports them.

use std::ffi::OsString;
use std::io;
use std::ops::ControlFlow;
use std::os::fd::OwnedFd;
use std::time::Duration;

use oarlock_client::{since_boot, sleep_until};
use oarlock_platform::platform;
use rustix::process::{Pid, Signal, WaitStatus, getpid, getppid};
use tokio::signal::unix::{SignalKind, signal};

use crate::cli::CliError;
use crate::cli::run::children::Children;
use crate::cli::run::process_tree::{
    ForeignProcesses, POLL_INTERVAL, ProcessTree, WATCHDOG_NAME, warn_of_untracked_orphans,
};
use crate::cli::run::terminal::{JobControl, SUSPENDING_SIGNALS};
use crate::cli::run::watchdog_ipc::{
    Deadlines, IpcChannel, WatchdogCommand, WatchdogReport, connect_to_supervisor,
};
use crate::cli::run::{log_line, program};
use crate::cli::signals::Signals;

/// Interval at which SIGKILL is resent while processes remain.
pub(super) const KILL_INTERVAL: Duration = Duration::from_millis(250);
/// The highest number of a standard signal.
const SIGNAL_MAX: i32 = 31;
/// The signals of a hang-up, of Ctrl-C, Ctrl-\ and Ctrl-Z, and of a read or write from the background.
const TERMINAL_SIGNALS: [Signal; 6] =
    [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TSTP, Signal::TTIN, Signal::TTOU];

/// The state of the watchdog process that `oarlock run` starts as the parent of the user's command.
/// It terminates the command and its descendants if `oarlock run` dies or stops extending the lease
/// deadline, so that the command never outlives its lock.
struct Watchdog {
    /// The channel to `oarlock run`.
    supervisor: IpcChannel,
    job_control: Option<JobControl>,
    /// The command's stdin, held until the command starts.
    command_stdin: Option<OwnedFd>,
    terminal_signals: Signals,
    tree: ProcessTree,
    command_pid: Option<Pid>,
    /// `None` while the command may run without a time limit, as with `--on-lost warn`.
    deadlines: Option<Deadlines>,
    /// The watchdog has sent SIGTERM to the tree.
    is_stopping: bool,
    /// `oarlock run` has exited.
    is_orphaned: bool,
    /// The command and all its descendants have exited.
    is_tree_empty: bool,
    /// Time of the next check for orphans that the system has not let this process adopt.
    poll_at: Option<Duration>,
    permission_warning: PermissionWarning,
}

/// Tracks whether the user has been warned about processes that cannot be signalled.
#[derive(Default)]
pub(super) struct PermissionWarning {
    is_printed: bool,
}

impl PermissionWarning {
    /// Prints the warning the first time that `processes` is not empty.
    pub(super) fn warn_once(&mut self, processes: &ForeignProcesses) {
        if processes.is_empty() || self.is_printed {
            return;
        }

        self.is_printed = true;
        log_line(&format!(
            "THE COMMAND IS STILL RUNNING: `oarlock run` has no permission to stop {} or its \
             children, which belong to another user; use `sudo oarlock run …` instead",
            processes.join(", ")
        ));
    }
}

/// The entry point of the watchdog process.
pub(in crate::cli) async fn run_watchdog() -> Result<(), CliError> {
    survive_signals();
    platform().adopt_orphans();
    platform().set_process_name(WATCHDOG_NAME);

    let mut children = Children::new().map_err(|error| startup_error(&error))?;
    let (supervisor, stdin) = connect_to_supervisor().map_err(|error| startup_error(&error))?;
    let mut watchdog = Watchdog {
        supervisor,
        job_control: getppid().and_then(|parent| JobControl::new(parent, getpid())),
        command_stdin: Some(stdin),
        terminal_signals: Signals::register(&TERMINAL_SIGNALS),
        tree: ProcessTree::below(getpid(), getpid()),
        command_pid: None,
        deadlines: None,
        is_stopping: false,
        is_orphaned: false,
        is_tree_empty: false,
        poll_at: None,
        permission_warning: PermissionWarning::default(),
    };

    watchdog.supervisor.send(&WatchdogReport::Ready).await;
    while watchdog.handle_next_event(&mut children).await.is_continue() {}
    Ok(())
}

/// The likely cause is a user who has started `oarlock run-guard` by hand, without a socket.
fn startup_error(error: &io::Error) -> CliError {
    CliError::usage(format!("this command is internal to `oarlock run`: {error}"))
}

impl Watchdog {
    /// Handles the next event, and returns `Break` if the watchdog should exit. Messages from
    /// `oarlock run` have priority over the timers, so that a pending renewal or stop request is
    /// seen before a deadline fires.
    async fn handle_next_event(&mut self, children: &mut Children) -> ControlFlow<()> {
        let stop_at = self.deadlines.map(|deadlines| deadlines.stop_at);
        let kill_at = self.deadlines.map(|deadlines| deadlines.kill_at);

        tokio::select! {
            biased;
            message = self.supervisor.next(), if !self.is_orphaned => match message {
                Some(message) => return self.on_message(message).await,
                None => return self.on_supervisor_exit().await,
            },
            () = sleep_until_optional(stop_at), if !self.is_stopping => self.terminate_tree().await,
            () = sleep_until_optional(kill_at), if !self.is_tree_empty => self.kill_tree(),
            // An interrupt must be reported before the exit that it causes.
            signal = self.terminal_signals.next() => self.on_terminal_signal(signal).await,
            child = children.next() => match child {
                Some((pid, status)) => self.on_child_event(pid, status).await,
                None => return self.on_last_child_reaped().await,
            },
            // On a system where the watchdog cannot adopt orphans, descendants can outlive its last
            // child. Their exit causes no child event, so the tree is then polled until it is
            // empty.
            () = sleep_until_optional(self.poll_at) => return self.poll_tree().await,
        }
        ControlFlow::Continue(())
    }

    async fn on_message(&mut self, message: WatchdogCommand) -> ControlFlow<()> {
        match message {
            WatchdogCommand::Start { command, variables } => self.start(&command, &variables).await,
            WatchdogCommand::Renewed(deadlines) => {
                // After SIGTERM has been sent, a renewal no longer extends the deadline.
                if !self.is_stopping {
                    self.deadlines = Some(deadlines);
                }
            }
            WatchdogCommand::End { kill_at } => self.stop_by(kill_at).await,
            WatchdogCommand::Track(members) => self.tree.track(members),
            WatchdogCommand::Kill => self.permission_warning.warn_once(&self.tree.kill()),
            WatchdogCommand::Done => return ControlFlow::Break(()),
        }
        ControlFlow::Continue(())
    }

    /// Stops the command after `oarlock run` has died, because nothing renews the lock any more.
    async fn on_supervisor_exit(&mut self) -> ControlFlow<()> {
        self.is_orphaned = true;

        // There is nothing to stop before the command has started, or after its tree has exited.
        if self.command_pid.is_none() || self.is_tree_empty {
            return ControlFlow::Break(());
        }
        // Without deadlines, as with `--on-lost warn`, the command may outlive its lock.
        let Some(deadlines) = self.deadlines else { return ControlFlow::Break(()) };

        self.stop_by(deadlines.kill_at).await;
        ControlFlow::Continue(())
    }

    async fn start(&mut self, command: &[OsString], variables: &[(OsString, OsString)]) {
        // A watchdog starts only one command.
        let Some(stdin) = self.command_stdin.take() else { return };

        let report = match program::spawn(command, variables, stdin) {
            Ok(pid) => {
                self.command_pid = Some(pid);
                WatchdogReport::Started(pid.as_raw_pid())
            }
            Err(error) => WatchdogReport::NotStarted(error.exit_code, error.message),
        };
        self.supervisor.send(&report).await;
    }

    /// Sends SIGTERM unless that was done before, and schedules SIGKILL no later than `kill_at`.
    async fn stop_by(&mut self, mut kill_at: Duration) {
        // A request to stop must not postpone the SIGKILL that the lease deadline requires.
        if let Some(deadlines) = self.deadlines {
            kill_at = kill_at.min(deadlines.kill_at);
        }
        self.deadlines = Some(Deadlines { stop_at: since_boot(), kill_at });

        if !self.is_stopping {
            self.terminate_tree().await;
        }
    }

    async fn terminate_tree(&mut self) {
        self.is_stopping = true;

        // The report precedes the signal, so that `oarlock run` knows the cause of the exit.
        self.supervisor.send(&WatchdogReport::Stopping).await;
        self.permission_warning.warn_once(&self.tree.signal(Signal::TERM));
    }

    /// Sends SIGKILL to the whole tree, and schedules the next attempt.
    fn kill_tree(&mut self) {
        if let Some(job_control) = &self.job_control {
            job_control.return_terminal();
        }
        self.permission_warning.warn_once(&self.tree.kill());

        if let Some(deadlines) = &mut self.deadlines {
            deadlines.kill_at = since_boot() + KILL_INTERVAL;
        }
    }

    /// Reports a signal that the command's whole group has received. The command's status does not
    /// show it if the command handles the signal, as `su` and `terraform` do.
    async fn on_terminal_signal(&mut self, signal: Signal) {
        let Some(job_control) = &self.job_control else { return };
        if SUSPENDING_SIGNALS.contains(&signal) {
            job_control.suspend_job(signal);
            self.supervisor.send(&WatchdogReport::Paused).await;
        } else if signal == Signal::HUP {
            self.supervisor.send(&WatchdogReport::HungUp).await;
        } else if job_control.command_has_terminal() {
            // The keyboard signals only the foreground group.
            self.supervisor.send(&WatchdogReport::Interrupted).await;
        }
    }

    /// Handles a child that has exited.
    async fn on_child_event(&mut self, pid: Pid, status: WaitStatus) {
        // An adopted orphan only had to be reaped.
        if Some(pid) != self.command_pid {
            return;
        }

        // `oarlock run` may respond with a signal that creates further orphans.
        self.tree.track_members();
        self.supervisor.send(&WatchdogReport::Ended(status.as_raw())).await;

        // The first SIGTERM did not reach newer process groups, nor those behind a forwarder.
        if self.is_stopping {
            self.tree.signal_remaining(Signal::TERM);
        }
    }

    async fn on_last_child_reaped(&mut self) -> ControlFlow<()> {
        // Where orphans are adopted, a process without children has no descendants either.
        if platform().adopts_orphans() {
            return self.on_empty_tree().await;
        }

        // Elsewhere orphans may remain, and their exit causes no SIGCHLD in this process.
        self.poll_at = Some(since_boot() + POLL_INTERVAL);
        ControlFlow::Continue(())
    }

    async fn poll_tree(&mut self) -> ControlFlow<()> {
        if self.tree.is_empty() {
            self.poll_at = None;
            return self.on_empty_tree().await;
        }
        self.poll_at = Some(since_boot() + POLL_INTERVAL);
        ControlFlow::Continue(())
    }

    async fn on_empty_tree(&mut self) -> ControlFlow<()> {
        // `oarlock run` is no longer there to print the warning and to send `Done`.
        if self.is_orphaned {
            warn_of_untracked_orphans();
            return ControlFlow::Break(());
        }

        self.is_tree_empty = true;
        self.supervisor.send(&WatchdogReport::NoneLeft).await;
        ControlFlow::Continue(())
    }
}

/// Completes at the given time since boot, or never if it is `None`.
pub(super) async fn sleep_until_optional(deadline: Option<Duration>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

/// Installs no-op handlers, so that signals sent to the process group affect only the command.
/// Signals that are already ignored stay ignored, and the command inherits that.
fn survive_signals() {
    let ignored = platform().ignored_signals();
    for number in (1..=SIGNAL_MAX).filter(|number| !ignored.contains(*number)) {
        // The handler stays installed after the stream is dropped. Some signals cannot be handled,
        // so errors are ignored.
        drop(signal(SignalKind::from_raw(number)));
    }
}
