//! Sets up signal handling and the watchdog before the locks are requested, so that the command can
//! start immediately after the grant and never runs unsupervised.

use std::time::Duration;

use futures_util::FutureExt;
use oarlock_platform::platform;
use rustix::process::{Signal, getpid};
use tokio::time::sleep;

use crate::cli::CliError;
use crate::cli::run::children::Children;
use crate::cli::run::log_line;
use crate::cli::run::process_tree::{EarlierProcesses, ProcessTree};
use crate::cli::run::terminal::Terminal;
use crate::cli::run::watchdog_ipc::WatchdogProcess;
use crate::cli::signals::{FORWARDED_SIGNALS, Signals, is_termination};

/// Time allowed for another process to perform a few system calls.
pub(super) const BRIEF_WAIT: Duration = Duration::from_millis(200);

/// The signal handlers, terminal and watchdog process that `oarlock run` prepares before it
/// requests its locks, so that the command can start under supervision immediately after the grant.
pub(super) struct RunSetup {
    pub(super) signals: Signals,
    pub(super) terminal: Option<Terminal>,
    pub(super) children: Children,
    /// The processes that this process adopts if the watchdog is killed.
    pub(super) tree: ProcessTree,
    pub(super) watchdog: WatchdogProcess,
}

impl RunSetup {
    /// Prepares the supervision of a command. This starts the watchdog, a second process that
    /// spawns the command and stops it if this process dies or the lease runs out.
    pub(super) fn new() -> Result<Self, CliError> {
        // Register the handlers first, so that no later signal is missed.
        let signals = Signals::register(&FORWARDED_SIGNALS);
        let children = Children::new()
            .map_err(|error| CliError::node(format!("cannot monitor child processes: {error}")))?;

        // If the watchdog is killed, this process has to find and stop the command.
        platform().adopt_orphans();

        // Children that this process already has, as after an `exec` by a shell, do not belong to
        // the command. An empty list means that listing failed.
        let earlier_processes = EarlierProcesses::scan();
        if earlier_processes.listed.is_empty() {
            if !platform().is_linux() {
                return Err(CliError::node(
                    "cannot list processes with /bin/ps, so the command could not be supervised",
                ));
            }
            log_line(
                "cannot list processes, so one that leaves the command's process group keeps \
                 running if the lock is lost; mount a /proc that shows this PID namespace",
            );
        }

        let watchdog = WatchdogProcess::start().map_err(|error| {
            CliError::node(format!("cannot start the watchdog process: {error}"))
        })?;
        // The tree is rooted at this process. The watchdog leads the command's process group.
        let tree = ProcessTree::below(getpid(), watchdog.pid).excluding(&earlier_processes);
        Ok(Self { signals, terminal: Terminal::open(), children, tree, watchdog })
    }

    pub(super) fn is_terminal_closed(&self) -> bool {
        self.terminal.as_ref().is_some_and(Terminal::is_closed)
    }

    /// Fails if a termination signal has arrived before the start of the command.
    pub(super) fn check_interrupted(&mut self) -> Result<(), CliError> {
        while let Some(signal) = self.signals.next().now_or_never() {
            if requests_termination(signal, self.terminal.as_ref()) {
                return Err(interrupted_error(signal));
            }
        }
        Ok(())
    }
}

/// Waits for a signal that terminates `oarlock run` while no command is running. Reload signals
/// such as SIGUSR1 are ignored, so that a standby keeps its queue position. SIGHUP terminates only
/// if the terminal was closed.
pub(super) async fn interruption(signals: &mut Signals, terminal: Option<&Terminal>) -> Signal {
    loop {
        let signal = signals.next().await;
        if signal == Signal::HUP && terminal.is_some() {
            // SIGHUP can arrive slightly before the terminal is closed.
            sleep(BRIEF_WAIT).await;
        }
        if requests_termination(signal, terminal) {
            return signal;
        }
    }
}

/// Whether a signal asks `oarlock run` and its command to terminate. Services use SIGHUP to reload,
/// so it counts only if the terminal was closed.
pub(super) fn requests_termination(signal: Signal, terminal: Option<&Terminal>) -> bool {
    if signal == Signal::HUP {
        return terminal.is_some_and(Terminal::is_closed);
    }
    is_termination(signal)
}

/// Returns the error for a signal that arrived before the command started.
pub(super) fn interrupted_error(signal: Signal) -> CliError {
    CliError::interrupted("interrupted; the command did not run").by_signal(signal)
}
