//! The watchdog process (`oarlock run-guard`), which is the parent of the command.
//!
//! `oarlock run` can be killed or suspended, and then cannot stop its command when the lease
//! expires. The watchdog therefore runs the state machine, and terminates the whole process tree if
//! `oarlock run` exits or fails to extend the deadline in time. On Linux, it adopts orphans so that
//! none escapes.
//!
//! If the command has a separate process group, the watchdog is in it, and reports the signals that
//! the terminal sends to it. If the command shares the group of `oarlock run`, the watchdog leaves
//! that group, so that neither Ctrl-Z nor `kill -9 %1` reaches it.

use std::io;

use oarlock_client::since_boot;
use oarlock_platform::platform;
use rustix::process::{Signal, getpid, getppid, kill_process_group, setpgid, setsid};
use tokio::signal::unix::{SignalKind, signal};

use crate::cli::run::children::Children;
use crate::cli::run::executor::Executor;
use crate::cli::run::ipc::{IpcChannel, Start, WatchdogReport, connect_to_supervisor};
use crate::cli::run::process_tree::{ProcessTree, WATCHDOG_NAME};
use crate::cli::run::program;
use crate::cli::run::state_machine::{Event, RunState};
use crate::cli::run::terminal::{CommandGroup, JobControl, Placement, SUSPENDING_SIGNALS};
use crate::cli::signals::{Signals, TERMINATION_SIGNALS};

/// The highest number of a standard signal.
const SIGNAL_MAX: i32 = 31;

/// The watchdog while the command runs.
struct Watchdog {
    /// The channel to `oarlock run`.
    supervisor: IpcChannel,
    children: Children,
    group_signals: Signals,
    job_control: Option<JobControl>,
    executor: Executor,
}

/// The entry point of the watchdog process.
pub(in crate::cli) async fn run_watchdog() -> io::Result<()> {
    let mut group_signals =
        Signals::register(&[TERMINATION_SIGNALS.as_slice(), &SUSPENDING_SIGNALS].concat());
    survive_signals();
    platform().adopt_orphans();
    platform().set_process_name(WATCHDOG_NAME);
    let children = Children::new()?;
    let (mut supervisor, stdin) = connect_to_supervisor()?;

    // `oarlock run` closes the channel if it does not get its locks.
    let Some(start) = supervisor.next::<Start>().await else { return Ok(()) };
    let is_shared = start.placement == Placement::Shared;
    // The command would miss a signal that its group has already received.
    while let Some(signal) = group_signals.pending().await {
        if is_shared && matches!(signal, Signal::INT | Signal::QUIT | Signal::TERM) {
            return Ok(());
        }
    }

    let job_control_of = |group: CommandGroup| group.job_control(getppid()?);
    if start.placement == Placement::Foreground
        && let Some(job_control) = job_control_of(CommandGroup::Separate(getpid()))
    {
        job_control.lend_terminal();
    }

    let command_pid = match program::spawn(&start, stdin) {
        Ok(pid) => pid,
        Err(error) => {
            supervisor.send(&WatchdogReport::NotStarted(error.exit_code, error.message)).await;
            return Ok(());
        }
    };

    let group = CommandGroup::of(start.placement, getpid(), command_pid);
    let job_control = job_control_of(group);
    // The watchdog leaves the session too. As a parent in another group of the same session, it would
    // make the kernel honour Ctrl-Z even where no shell can resume the job, as under `ssh -t`.
    if is_shared && setsid().is_err() {
        setpgid(None, None)?;
    }
    if start.placement == Placement::Leader
        && let Some(job_control) = &job_control
    {
        // This fails only if the command has already left its group.
        let _ = setpgid(None, Some(command_pid));
        job_control.lend_terminal();
        let _ = kill_process_group(command_pid, Signal::CONT);
    }
    supervisor.send(&WatchdogReport::Started(command_pid.as_raw_pid())).await;

    let executor = Executor::new(ProcessTree::below(getpid(), group), command_pid);
    let watchdog = Watchdog { supervisor, children, group_signals, job_control, executor };
    watchdog.watch(start.state).await;
    Ok(())
}

impl Watchdog {
    async fn watch(mut self, mut state: RunState) {
        let mut has_supervisor = true;
        while state.exit().is_none() {
            // A pending renewal must be seen before its deadline fires, and an interrupt must be
            // reported before the exit that it causes.
            let event = tokio::select! {
                biased;
                event = self.supervisor.next(), if has_supervisor => {
                    has_supervisor = event.is_some();
                    event.unwrap_or(Event::SupervisorDied)
                }
                signal = self.group_signals.next() => {
                    self.on_group_signal(signal).await;
                    continue;
                }
                event = self.executor.next_event(&mut self.children, state.wake_at()) => event,
            };

            // The report precedes the actions, because SIGKILL may end this process too.
            let actions = state.step(since_boot(), event);
            self.supervisor.send(&WatchdogReport::State(state)).await;
            for action in actions {
                self.executor.perform(action);
            }
        }

        if !has_supervisor && let Some(job_control) = &self.job_control {
            job_control.return_terminal();
        }
    }

    /// Reports a signal that the command's whole group has received. The command's status does not
    /// show it if the command handles the signal, as `su` and `terraform` do.
    async fn on_group_signal(&mut self, signal: Signal) {
        let Some(job_control) = &self.job_control else { return };
        if SUSPENDING_SIGNALS.contains(&signal) {
            job_control.suspend_job(signal);
            self.supervisor.send(&WatchdogReport::Suspended).await;
        } else if signal == Signal::HUP
            || (signal != Signal::TERM && job_control.command_has_terminal())
        {
            // The keyboard signals only the foreground group.
            self.supervisor.send(&WatchdogReport::Signalled(signal.as_raw())).await;
        }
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
