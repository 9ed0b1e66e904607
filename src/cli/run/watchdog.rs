//! The watchdog process (`oarlock run-guard`), which is the parent of the command.
//!
//! `oarlock run` can be killed or suspended, and then cannot stop its command when the lease
//! expires. The watchdog enforces the deadline independently: it terminates the whole process tree
//! if `oarlock run` exits or fails to extend the deadline in time. On Linux, it adopts orphans so
//! that none escapes.
//!
//! The watchdog leads the command's process group, which allows it to hand the terminal back.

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
use crate::cli::run::terminal::Terminal;
use crate::cli::run::watchdog_ipc::{
    Deadlines, IpcChannel, WatchdogCommand, WatchdogReport, to_wrapper,
};
use crate::cli::run::{log_line, program};

/// Interval at which SIGKILL is resent while processes remain.
pub(super) const KILL_EVERY: Duration = Duration::from_millis(250);
/// The highest number of a standard signal.
const SIGNAL_MAX: i32 = 31;

/// The state of the watchdog process that `oarlock run` starts as the parent of the user's command.
/// It terminates the command and its descendants if `oarlock run` dies or stops extending the lease
/// deadline, so that the command never outlives its lock.
struct Watchdog {
    wrapper: IpcChannel,
    wrapper_group: Option<Pid>,
    /// The command's stdin, held until the command starts.
    input: Option<OwnedFd>,
    tree: ProcessTree,
    command: Option<Pid>,
    deadlines: Option<Deadlines>,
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
pub(super) struct PermissionWarning(bool);

impl PermissionWarning {
    /// Prints the warning the first time that `processes` is not empty.
    pub(super) fn warn_once(&mut self, processes: &ForeignProcesses) {
        if processes.is_empty() || std::mem::replace(&mut self.0, true) {
            return;
        }
        log_line(&format!(
            "THE COMMAND IS STILL RUNNING: `oarlock run` has no permission to stop {} or its \
             children, which belong to another user; use `sudo oarlock run …` instead",
            processes.join(", ")
        ));
    }
}

/// The entry point of the watchdog process.
pub(in crate::cli) async fn run_watchdog() -> Result<(), CliError> {
    let failed = |error: io::Error| {
        CliError::usage(format!("this command is internal to `oarlock run`: {error}"))
    };
    survive_signals();
    platform().adopt_orphans();
    platform().set_process_name(WATCHDOG_NAME);
    let mut children = Children::new().map_err(failed)?;
    let (wrapper, input) = to_wrapper().map_err(failed)?;
    let mut watchdog = Watchdog {
        wrapper,
        wrapper_group: getppid().and_then(|parent| platform().process_group(parent)),
        input: Some(input),
        tree: ProcessTree::below(getpid(), getpid()),
        command: None,
        deadlines: None,
        is_stopping: false,
        is_orphaned: false,
        is_tree_empty: false,
        poll_at: None,
        permission_warning: PermissionWarning::default(),
    };
    watchdog.wrapper.send(&WatchdogReport::Ready).await;
    while watchdog.next(&mut children).await.is_continue() {}
    Ok(())
}

impl Watchdog {
    /// Handles the next event. Messages from `oarlock run` have priority over the timers, so that a
    /// pending renewal or stop request is seen before a deadline fires.
    async fn next(&mut self, children: &mut Children) -> ControlFlow<()> {
        let (stop_at, kill_at) = self.deadlines.map(|it| (it.stop_at, it.kill_at)).unzip();
        tokio::select! {
            biased;
            order = self.wrapper.next(), if !self.is_orphaned => return self.on_command(order).await,
            () = sleep_until_optional(stop_at), if !self.is_stopping => self.stop().await,
            () = sleep_until_optional(kill_at), if !self.is_tree_empty => self.kill(),
            child = children.next() => return self.on_child_event(child).await,
            () = sleep_until_optional(self.poll_at) => return self.poll_tree().await,
        }
        ControlFlow::Continue(())
    }

    async fn on_command(&mut self, order: Option<WatchdogCommand>) -> ControlFlow<()> {
        match order {
            Some(WatchdogCommand::Start { command, variables }) => {
                self.start(&command, variables).await;
            }
            // After SIGTERM has been sent, a renewal no longer extends the deadline.
            Some(WatchdogCommand::Renewed(new)) => {
                if !self.is_stopping {
                    self.deadlines = Some(new);
                }
            }
            Some(WatchdogCommand::End { kill_at }) => self.end(kill_at).await,
            Some(WatchdogCommand::Track(members)) => self.tree.track(members),
            Some(WatchdogCommand::Kill) => self.permission_warning.warn_once(&self.tree.kill()),
            Some(WatchdogCommand::ReturnTerminal) => {
                self.return_terminal();
                self.wrapper.send(&WatchdogReport::TerminalReturned).await;
            }
            Some(WatchdogCommand::Done) => return ControlFlow::Break(()),
            None => {
                self.is_orphaned = true;
                let is_needed = self.command.is_some() && !self.is_tree_empty;
                // Without deadlines, as with `--on-lost warn`, the command may outlive its lock.
                let (true, Some(deadlines)) = (is_needed, self.deadlines) else {
                    return ControlFlow::Break(());
                };
                self.end(deadlines.kill_at).await;
            }
        }
        ControlFlow::Continue(())
    }

    async fn start(&mut self, command: &[OsString], variables: Vec<(OsString, OsString)>) {
        let Some(input) = self.input.take() else { return };
        let report = match program::spawn(command, variables, input) {
            Ok(pid) => {
                self.command = Some(pid);
                WatchdogReport::Started(pid.as_raw_pid())
            }
            Err(failure) => WatchdogReport::NotStarted(failure.exit_code, failure.message),
        };
        self.wrapper.send(&report).await;
    }

    async fn end(&mut self, kill_at: Duration) {
        let kill_at = self.deadlines.map_or(kill_at, |known| known.kill_at.min(kill_at));
        self.deadlines = Some(Deadlines { stop_at: since_boot(), kill_at });
        if !self.is_stopping {
            self.stop().await;
        }
    }

    async fn stop(&mut self) {
        self.is_stopping = true;
        self.wrapper.send(&WatchdogReport::Stopping).await;
        self.permission_warning.warn_once(&self.tree.signal(Signal::TERM));
    }

    fn kill(&mut self) {
        self.return_terminal();
        self.permission_warning.warn_once(&self.tree.kill());
        let again = since_boot() + KILL_EVERY;
        self.deadlines = self.deadlines.map(|it| Deadlines { kill_at: again, ..it });
    }

    async fn on_child_event(&mut self, child: Option<(Pid, WaitStatus)>) -> ControlFlow<()> {
        match child {
            None if platform().can_adopt_orphans() => return self.on_empty_tree().await,
            None => self.poll_at = Some(since_boot() + POLL_INTERVAL),
            Some((pid, status)) if Some(pid) == self.command => {
                if let Some(signal) = status.stopping_signal() {
                    self.wrapper.send(&WatchdogReport::Paused(signal)).await;
                    return ControlFlow::Continue(());
                }
                // `oarlock run` may respond with a signal that creates further orphans.
                self.tree.track_members();
                self.wrapper.send(&WatchdogReport::Ended(status.as_raw())).await;
                if self.is_stopping {
                    self.tree.signal_rest(Signal::TERM);
                }
            }
            Some(_adopted) => {}
        }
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
        if self.is_orphaned {
            warn_of_untracked_orphans();
            return ControlFlow::Break(());
        }
        self.is_tree_empty = true;
        self.wrapper.send(&WatchdogReport::NoneLeft).await;
        ControlFlow::Continue(())
    }

    fn return_terminal(&self) {
        if let (Some(terminal), Some(group)) = (Terminal::open(), self.wrapper_group) {
            terminal.pass_to(group);
        }
    }
}

/// Completes at the given time since boot, or never if it is `None`.
pub(super) async fn sleep_until_optional(at: Option<Duration>) {
    match at {
        Some(at) => sleep_until(at).await,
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
