//! Sets up signal handling and the watchdog before the locks are requested, so that the command can
//! start immediately after the grant and never runs unsupervised.

use std::ffi::OsString;
use std::io;

use oarlock_platform::platform;
use rustix::process::Signal;
use tokio::time::sleep;

use crate::cli::CliError;
use crate::cli::run::children::Children;
use crate::cli::run::ipc::HelperProcess;
use crate::cli::run::log_line;
use crate::cli::run::member::{WATCHDOG_NAME, WITNESS_NAME};
use crate::cli::run::process_tree::EarlierProcesses;
use crate::cli::run::terminal::{BRIEF_WAIT, Placement, Terminal};
use crate::cli::signals::{FORWARDED_SIGNALS, Signals, is_termination};

/// The signal handlers, terminal and watchdog process that `oarlock run` prepares before it
/// requests its locks, so that the command can start under supervision immediately after the grant.
pub(super) struct RunSetup {
    pub(super) signals: Signals,
    pub(super) terminal: Option<Terminal>,
    pub(super) children: Children,
    pub(super) earlier_processes: EarlierProcesses,
    pub(super) placement: Placement,
    pub(super) watchdog: HelperProcess,
    /// Exists only while the command shares the process group of this process.
    pub(super) witness: Option<HelperProcess>,
}

impl RunSetup {
    /// Prepares the supervision of a command, and starts the watchdog.
    pub(super) fn new(command: &[OsString]) -> Result<Self, CliError> {
        // Register the handlers first, so that no later signal is missed.
        let signals = Signals::register(&FORWARDED_SIGNALS);
        let children = Children::new()
            .map_err(|error| CliError::node(format!("cannot monitor child processes: {error}")))?;

        // If the watchdog is killed, this process has to find and stop the command.
        platform().adopt_orphans();

        // Children that this process already has, as after an `exec` by a shell, do not belong to
        // the command.
        let earlier_processes = EarlierProcesses::scan();
        if !earlier_processes.can_be_listed {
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

        let terminal = Terminal::open();
        let can_find_descendants = platform().adopts_orphans() && earlier_processes.is_complete();
        let placement = Placement::choose(command, terminal.is_some(), can_find_descendants);
        let shares_group = placement == Placement::Shared;
        let start = |name| HelperProcess::start(name, shares_group, io::stdin());
        let watchdog = start(WATCHDOG_NAME)?;
        let witness = shares_group.then(|| start(WITNESS_NAME)).transpose()?;
        Ok(Self { signals, terminal, children, earlier_processes, placement, watchdog, witness })
    }

    pub(super) async fn check_interrupted(&mut self) -> Result<(), CliError> {
        check_interrupted(&mut self.signals, self.terminal.as_ref()).await
    }
}

/// Fails if a termination signal has arrived before the start of the command.
pub(super) async fn check_interrupted(
    signals: &mut Signals,
    terminal: Option<&Terminal>,
) -> Result<(), CliError> {
    while let Some(signal) = signals.pending().await {
        if requests_termination(signal, terminal).await {
            return Err(interrupted_error(signal));
        }
    }
    Ok(())
}

/// Waits for a signal that terminates `oarlock run` while no command is running. Reload signals
/// such as SIGUSR1 are ignored, so that a standby keeps its queue position.
pub(super) async fn interruption(signals: &mut Signals, terminal: Option<&Terminal>) -> Signal {
    loop {
        let signal = signals.next().await;
        if requests_termination(signal, terminal).await {
            return signal;
        }
    }
}

async fn requests_termination(signal: Signal, terminal: Option<&Terminal>) -> bool {
    if signal == Signal::HUP { is_hang_up(signal, terminal).await } else { is_termination(signal) }
}

/// Whether a signal announces a closed terminal. Any other SIGHUP asks a service to reload.
pub(super) async fn is_hang_up(signal: Signal, terminal: Option<&Terminal>) -> bool {
    let (Signal::HUP, Some(terminal)) = (signal, terminal) else { return false };

    // SIGHUP can arrive slightly before the terminal is closed.
    sleep(BRIEF_WAIT).await;
    terminal.is_closed()
}

/// Returns the error for a signal that arrived before the command started.
pub(super) fn interrupted_error(signal: Signal) -> CliError {
    CliError::interrupted("interrupted; the command did not run").by_signal(signal)
}
