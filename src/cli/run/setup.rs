//! What `oarlock run` prepares before it asks for its lock, so that the command can begin at once and never runs
//! unguarded.

use std::time::Duration;

use futures_util::FutureExt;
use rustix::process::{Signal, getpid};
use tokio::time::sleep;

use crate::cli::Failure;
use crate::cli::run::children::Children;
use crate::cli::run::process_tree::{Family, adopt_orphans};
use crate::cli::run::terminal::Terminal;
use crate::cli::run::watchdog_ipc::GuardProcess;
use crate::cli::signals::{Signals, TO_PASS_ON, asks_to_end};

/// How long another process may take for something that needs no more than a few system calls.
pub(super) const MOMENT: Duration = Duration::from_millis(200);

pub(super) struct Ready {
    pub(super) signals: Signals,
    pub(super) terminal: Option<Terminal>,
    pub(super) children: Children,
    /// What this process adopts if its guard process is killed.
    pub(super) family: Family,
    pub(super) guard: GuardProcess,
}

impl Ready {
    pub(super) fn new() -> Result<Self, Failure> {
        // From here on no signal is missed.
        let signals = Signals::of(&TO_PASS_ON);
        let children = Children::new()
            .map_err(|error| Failure::node(format!("watch child processes: {error}")))?;
        let family = Family::from_now_on(getpid());
        adopt_orphans();
        let guard = GuardProcess::start()
            .map_err(|error| Failure::node(format!("start the guard process: {error}")))?;
        Ok(Self { signals, terminal: Terminal::open(), children, family, guard })
    }

    pub(super) fn is_terminal_closed(&self) -> bool {
        self.terminal.as_ref().is_some_and(Terminal::is_closed)
    }

    /// Fails if a signal came that ends this process before its command runs.
    pub(super) fn check(&mut self) -> Result<(), Failure> {
        while let Some(signal) = self.signals.next().now_or_never() {
            if interrupts(signal, self.terminal.as_ref()) {
                let text = "interrupted; the command did not run";
                return Err(Failure::exit(0, text).by_signal(signal));
            }
        }
        Ok(())
    }
}

/// The next signal that ends this process while its command does not run. Signals for a service have no effect then:
/// an instance that waits for its turn keeps its place.
pub(super) async fn interruption(signals: &mut Signals, terminal: Option<&Terminal>) -> Signal {
    loop {
        let signal = signals.next().await;
        if signal == Signal::HUP && terminal.is_some() {
            // It may come a moment before the terminal is closed.
            sleep(MOMENT).await;
        }
        if interrupts(signal, terminal) {
            return signal;
        }
    }
}

fn interrupts(signal: Signal, terminal: Option<&Terminal>) -> bool {
    asks_to_end(signal) && (signal != Signal::HUP || terminal.is_some_and(Terminal::is_closed))
}
