//! The guard process: it starts the command, adopts the orphans below it, and ends all of them when `oarlock run` does
//! not put that off in time or is gone.
//!
//! It leads the process group of the command, so that it can pass the terminal back.

use std::ffi::OsString;
use std::io;
use std::ops::ControlFlow;
use std::os::fd::OwnedFd;
use std::time::Duration;

use oarlock_client::{since_boot, sleep_until};
use rustix::process::{Pid, Signal, WaitStatus, getpid, getppid};
use tokio::signal::unix::{SignalKind, signal};

use crate::cli::Failure;
use crate::cli::run::children::Children;
use crate::cli::run::process_tree::{Family, GUARD_NAME, OutOfReach, adopt_orphans, group_of};
use crate::cli::run::terminal::Terminal;
use crate::cli::run::watchdog_ipc::{Deadlines, GuardReport, Link, Order, to_wrapper};
use crate::cli::run::{program, say};
use crate::cli::signals::ignored;

/// Time between two rounds of SIGKILL, while processes are left.
pub(super) const KILL_EVERY: Duration = Duration::from_millis(250);
/// The highest number of a standard signal.
const SIGNAL_MAX: i32 = 31;

struct Guard {
    wrapper: Link,
    wrapper_group: Option<Pid>,
    /// The standard input of the command, until it starts.
    input: Option<OwnedFd>,
    family: Family,
    command: Option<Pid>,
    deadlines: Option<Deadlines>,
    is_stopping: bool,
    /// `oarlock run` is gone.
    is_alone: bool,
    /// Nothing that the command started is left.
    is_last: bool,
    beyond_reach: ReachWarning,
}

/// Whether the user was warned of processes that belong to other users.
#[derive(Default)]
pub(super) struct ReachWarning(bool);

impl ReachWarning {
    /// Says once that such processes cannot be signalled.
    pub(super) fn warn_once(&mut self, processes: &OutOfReach) {
        if processes.is_empty() || std::mem::replace(&mut self.0, true) {
            return;
        }
        say(&format!(
            "THE COMMAND WORKS ON: {} and what it starts belong to another user, and `oarlock run` has no \
             right to end them; write `sudo oarlock run …` instead",
            processes.join(", ")
        ));
    }
}

/// Runs the guard process.
pub(in crate::cli) async fn guard() -> Result<(), Failure> {
    let failed = |error: io::Error| Failure::usage(format!("`oarlock run` starts this: {error}"));
    outlive_signals();
    adopt_orphans();
    // If this fails, the process keeps its name.
    let _ = std::fs::write("/proc/self/comm", GUARD_NAME);
    let mut children = Children::new().map_err(failed)?;
    let (wrapper, input) = to_wrapper().map_err(failed)?;
    let mut guard = Guard {
        wrapper,
        wrapper_group: getppid().and_then(group_of),
        input: Some(input),
        family: Family::below(getpid()),
        command: None,
        deadlines: None,
        is_stopping: false,
        is_alone: false,
        is_last: false,
        beyond_reach: ReachWarning::default(),
    };
    guard.wrapper.send(&GuardReport::Ready).await;
    while guard.next(&mut children).await.is_continue() {}
    Ok(())
}

impl Guard {
    /// Waits for the next event. An order to end the command comes before its deadline, and a renewal before that of
    /// the lock.
    async fn next(&mut self, children: &mut Children) -> ControlFlow<()> {
        let (stop_at, kill_at) = self.deadlines.map(|it| (it.stop_at, it.kill_at)).unzip();
        tokio::select! {
            biased;
            order = self.wrapper.next(), if !self.is_alone => return self.heed(order).await,
            () = moment(stop_at), if !self.is_stopping => self.stop().await,
            () = moment(kill_at), if !self.is_last => self.kill(),
            child = children.next() => return self.heed_child(child).await,
        }
        ControlFlow::Continue(())
    }

    async fn heed(&mut self, order: Option<Order>) -> ControlFlow<()> {
        match order {
            Some(Order::Start { command, variables }) => self.start(&command, variables).await,
            // Once the command was asked to end, no renewal gives it more time.
            Some(Order::Renewed(new)) => {
                if !self.is_stopping {
                    self.deadlines = Some(new);
                }
            }
            Some(Order::End { kill_at }) => self.end(kill_at).await,
            Some(Order::ReturnTerminal) => {
                self.return_terminal();
                self.wrapper.send(&GuardReport::TerminalReturned).await;
            }
            Some(Order::Done) => return ControlFlow::Break(()),
            None => {
                self.is_alone = true;
                let is_needed = self.command.is_some() && !self.is_last;
                // Without deadlines the command runs on when its lock is lost.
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
                GuardReport::Started(pid.as_raw_pid())
            }
            Err(failure) => GuardReport::NotStarted(failure.code, failure.text),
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
        self.wrapper.send(&GuardReport::Stopping).await;
        self.beyond_reach.warn_once(&self.family.signal(Signal::TERM));
    }

    fn kill(&mut self) {
        self.return_terminal();
        self.beyond_reach.warn_once(&self.family.kill());
        let again = since_boot() + KILL_EVERY;
        self.deadlines = self.deadlines.map(|it| Deadlines { kill_at: again, ..it });
    }

    async fn heed_child(&mut self, child: Option<(Pid, WaitStatus)>) -> ControlFlow<()> {
        match child {
            None if self.is_alone => return ControlFlow::Break(()),
            None => {
                self.is_last = true;
                self.wrapper.send(&GuardReport::NoneLeft).await;
            }
            Some((pid, status)) if Some(pid) == self.command => {
                if let Some(signal) = status.stopping_signal() {
                    self.wrapper.send(&GuardReport::Paused(signal)).await;
                    return ControlFlow::Continue(());
                }
                self.wrapper.send(&GuardReport::Ended(status.as_raw())).await;
                if self.is_stopping {
                    self.family.signal_rest(Signal::TERM);
                }
            }
            Some(_adopted) => {}
        }
        ControlFlow::Continue(())
    }

    fn return_terminal(&self) {
        if let (Some(terminal), Some(group)) = (Terminal::open(), self.wrapper_group) {
            terminal.pass_to(group);
        }
    }
}

/// Completes at a time since boot, or never.
pub(super) async fn moment(at: Option<Duration>) {
    match at {
        Some(at) => sleep_until(at).await,
        None => std::future::pending().await,
    }
}

/// Signals to the group are for the command. A handler that does nothing keeps them from ending this process. The command
/// inherits which ones are ignored.
fn outlive_signals() {
    let ignored = ignored();
    for number in (1..=SIGNAL_MAX).filter(|number| !ignored.contains(*number)) {
        // The handler stays when the stream is dropped. Some signals cannot have one.
        drop(signal(SignalKind::from_raw(number)));
    }
}
