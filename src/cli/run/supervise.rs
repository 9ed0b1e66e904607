//! Supervises the running command: forwards signals, handles job control, reacts to the loss of the
//! lock, and waits for the process tree to exit.

use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use oarlock_client::{LockGuard, Loss, Trust, since_boot};
use oarlock_platform::{ProcessHandle, platform};
use rustix::process::{Pid, Signal, WaitStatus, kill_current_process_group, kill_process_group};
use tokio::signal::unix::{self, SignalKind, signal};
use tokio::time::{sleep, timeout};

use crate::cli::CliError;
use crate::cli::run::process_tree::{POLL_INTERVAL, ProcessTree, warn_of_untracked_orphans};
use crate::cli::run::setup::{BRIEF_WAIT, RunSetup};
use crate::cli::run::terminal::Terminal;
use crate::cli::run::watchdog::{KILL_EVERY, PermissionWarning, sleep_until_optional};
use crate::cli::run::watchdog_ipc::{Deadlines, WatchdogCommand, WatchdogReport};
use crate::cli::run::{LOST, OnLost, RunArgs, log_line};
use crate::cli::signals::is_termination;

/// Time that the descendants of a signalled command get to exit before they are killed.
const LEFTOVER_TIMEOUT: Duration = Duration::from_secs(30);
/// Time after which the user is told that leftover processes delay the exit.
const LEFTOVER_WARNING_AFTER: Duration = Duration::from_secs(2);
/// Maximum margin between SIGKILL and the local lease deadline.
const KILL_BEFORE_MAX: Duration = Duration::from_secs(2);
/// The same for systems other than Linux, where killing the tree takes several runs of `ps`.
const SLOW_KILL_BEFORE_MAX: Duration = Duration::from_secs(5);

/// The cause of the command's exit: the command itself, a lost lock, or `--at-most`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ExitCause {
    ByItself,
    Lost,
    TooLong,
}

/// The exit status of the command and the circumstances of its exit.
#[derive(Debug, Clone, Copy)]
pub(super) struct CommandExit {
    pub(super) status: ExitStatus,
    pub(super) cause: ExitCause,
    /// The command was in the foreground, so signals from the keyboard reached it and not the
    /// process group of `oarlock run`.
    pub(super) had_terminal: bool,
    /// The command was told to stop for a reason other than a lost lock or `--at-most`.
    pub(super) was_signalled: bool,
    /// The command was stopped by `--give-way`.
    pub(super) gave_way: bool,
}

/// The state of `oarlock run` while its command is running.
#[expect(clippy::struct_excessive_bools, reason = "each is known apart from the others")]
pub(super) struct Supervisor<'a> {
    run: &'a RunArgs,
    pub(super) ready: RunSetup,
    stop_before: Duration,
    continues: unix::Signal,
    command: Pid,
    handle: Option<ProcessHandle>,
    /// The descendants of the watchdog or, once it has died, of this process.
    tree: ProcessTree,
    has_watchdog: bool,
    permission_warning: PermissionWarning,
    status: Option<ExitStatus>,
    /// The command and all its descendants have exited.
    is_tree_empty: bool,
    cause: ExitCause,
    is_reason_reported: bool,
    /// The termination signal that was sent to the whole tree.
    stop_signal: Option<Signal>,
    /// True if that signal was sent because of `--give-way`.
    gives_way: bool,
    /// True if the watchdog, and not this process, signals the tree.
    is_stopped_by_watchdog: bool,
    /// Time at which this process sends SIGKILL to the tree itself.
    kill_at: Option<Duration>,
    /// Time at which to report leftover processes.
    warn_at: Option<Duration>,
    /// Time at which to check again whether the terminal was closed.
    terminal_check_at: Option<Duration>,
}

impl<'a> Supervisor<'a> {
    /// Tells the watchdog to start the command, and waits for its process id.
    pub(super) async fn start(
        run: &'a RunArgs,
        stop_before: Duration,
        mut ready: RunSetup,
        lock: &LockGuard,
        variables: Vec<(OsString, OsString)>,
    ) -> Result<Self, CliError> {
        ready.check()?;
        let continues = signal(SignalKind::from_raw(Signal::CONT.as_raw()))
            .map_err(|error| CliError::node(format!("cannot install a signal handler: {error}")))?;
        if run.on_lost == OnLost::End
            && let Some(deadlines) = deadlines(lock.trust(), stop_before)
        {
            ready.guard.send_command(WatchdogCommand::Renewed(deadlines)).await;
        }
        if !lock.is_held() {
            let text = "the lock was lost before the command started; use a longer --ttl";
            return Err(CliError::exit(LOST, text));
        }
        let command = run.command.clone();
        ready.guard.send_command(WatchdogCommand::Start { command, variables }).await;
        let started = loop {
            match ready.guard.next().await {
                Some(WatchdogReport::Started(pid)) => break Pid::from_raw(pid),
                Some(WatchdogReport::NotStarted(code, text)) => {
                    return Err(CliError::exit(code, text));
                }
                Some(_) => {}
                None => break None,
            }
        };
        let Some(command) = started else {
            // The watchdog may have started the command without reporting it. The command must be
            // dead before the caller releases the lock.
            kill_orphans(&mut ready).await;
            let text = "the watchdog process was killed; the command was stopped or did not start";
            return Err(CliError::node(text));
        };
        Ok(Self {
            tree: ProcessTree::below(ready.guard.pid, ready.guard.pid),
            run,
            ready,
            stop_before,
            continues,
            command,
            handle: platform().open_process(command, None),
            has_watchdog: true,
            permission_warning: PermissionWarning::default(),
            status: None,
            is_tree_empty: false,
            cause: ExitCause::ByItself,
            is_reason_reported: false,
            stop_signal: None,
            gives_way: false,
            is_stopped_by_watchdog: false,
            kill_at: None,
            warn_at: None,
            terminal_check_at: None,
        })
    }

    /// Waits until the command has exited and, if it was signalled, its descendants too. Losing
    /// `freeze`, the freeze of a `--drain`, has the same effect as losing the lock.
    pub(super) async fn supervise(
        &mut self,
        lock: &LockGuard,
        freeze: Option<&LockGuard>,
    ) -> CommandExit {
        let mut renewals = lock.renewals();
        let mut lost = std::pin::pin!(first_loss(lock, freeze));
        let mut requests = lock.requests();
        let mut is_lost = false;
        let too_long_at = self.run.at_most.map(|span| since_boot().saturating_add(span));
        while !self.is_over() {
            tokio::select! {
                // Watchdog reports have priority, because they reveal whether an exit was caused by
                // the lease deadline.
                biased;
                report = self.ready.guard.next(), if self.has_watchdog => match report {
                    Some(WatchdogReport::Paused(signal)) => self.on_pause(signal).await,
                    Some(report) => self.on_report(&report),
                    None => self.on_watchdog_exit(lock).await,
                },
                child = self.ready.children.next() => self.on_child_event(child),
                signal = self.ready.signals.next() => self.forward_signal(signal).await,
                Some(trust) = renewals.next(), if self.run.on_lost == OnLost::End => {
                    if let Some(deadlines) = deadlines(trust, self.stop_before) {
                        self.ready.guard.send_command(WatchdogCommand::Renewed(deadlines)).await;
                    }
                }
                Some(wanted) = requests.next(), if !is_lost => {
                    let give_way = &self.run.give_way;
                    let build = self.run.options.build;
                    let must_yield = give_way.report_waiter(&wanted, build, &names(lock));
                    if must_yield && self.stop_signal.is_none() {
                        self.gives_way = true;
                        self.terminate_tree(Signal::TERM).await;
                    }
                }
                (what, why) = &mut lost, if !is_lost => {
                    is_lost = true;
                    self.on_loss(&what, &why, lock).await;
                }
                () = sleep_until_optional(too_long_at), if self.cause == ExitCause::ByItself && self.stop_signal.is_none() => {
                    self.cause = ExitCause::TooLong;
                    log_line("the command exceeded --at-most; stopping it");
                    self.end_within(self.stop_before).await;
                }
                () = sleep_until_optional(self.kill_at) => self.kill_tree().await,
                () = sleep_until_optional(self.warn_at) => self.warn_of_leftovers(),
                () = sleep_until_optional(self.terminal_check_at) => {
                    self.terminal_check_at = None;
                    if self.ready.is_terminal_closed() {
                        self.terminate_tree(Signal::HUP).await;
                    }
                }
                () = sleep(POLL_INTERVAL), if !self.has_watchdog => self.poll_tree(),
            }
        }
        self.finish(lock).await
    }

    /// Reports why the command was stopped, takes the terminal back, and stops the watchdog.
    async fn finish(&mut self, lock: &LockGuard) -> CommandExit {
        self.report_reason(lock).await;
        if self.is_cut_off() {
            warn_of_untracked_orphans();
        }
        let had_terminal = self.return_terminal().await;
        self.ready.guard.send_command(WatchdogCommand::Done).await;
        let status = self.status.unwrap_or(ExitStatus::from_raw(UNKNOWN_STATUS));
        let was_signalled = self.stop_signal.is_some() && self.cause == ExitCause::ByItself;
        CommandExit {
            status,
            cause: self.cause,
            had_terminal,
            was_signalled,
            gave_way: self.gives_way,
        }
    }

    /// Returns true when there is nothing left to wait for. Background processes may outlive a
    /// command that exited normally, but not one that was told to stop or died of a signal.
    fn is_over(&self) -> bool {
        self.status.is_some() && (self.is_tree_empty || !self.is_cut_off())
    }

    /// Returns true if the command was told to stop or died of a signal.
    fn is_cut_off(&self) -> bool {
        self.stop_signal.is_some() || self.status.is_some_and(|status| status.signal().is_some())
    }

    fn on_report(&mut self, report: &WatchdogReport) {
        match *report {
            WatchdogReport::Ready
            | WatchdogReport::Started(_)
            | WatchdogReport::NotStarted(..)
            | WatchdogReport::TerminalReturned
            | WatchdogReport::Paused(_) => {}
            WatchdogReport::Stopping => {
                self.stop_signal = Some(Signal::TERM);
                self.is_stopped_by_watchdog = true;
                if self.cause == ExitCause::ByItself {
                    self.cause = ExitCause::Lost;
                }
            }
            WatchdogReport::Ended(status) => self.on_exit(ExitStatus::from_raw(status)),
            WatchdogReport::NoneLeft => self.is_tree_empty = true,
        }
    }

    /// Handles a reaped child. After the watchdog has died, the command is a child of this process,
    /// if the system lets it adopt orphans.
    fn on_child_event(&mut self, child: Option<(Pid, WaitStatus)>) {
        if let Some((pid, status)) = child
            && pid == self.command
            && !status.stopped()
        {
            self.on_exit(ExitStatus::from_raw(status.as_raw()));
        }
    }

    fn on_exit(&mut self, status: ExitStatus) {
        self.status = Some(status);
        if self.is_over() {
            return;
        }
        let named = status.signal().and_then(Signal::from_named_raw);
        let signal = named.filter(|it| is_termination(*it)).or(self.stop_signal);
        if !self.is_stopped_by_watchdog {
            self.permission_warning
                .warn_once(&self.tree.signal_rest(signal.unwrap_or(Signal::TERM)));
        }
        let now = since_boot();
        self.warn_at = Some(now + LEFTOVER_WARNING_AFTER);
        self.kill_at = Some(self.kill_at.unwrap_or(Duration::MAX).min(now + LEFTOVER_TIMEOUT));
    }

    /// Forwards a signal. Services use SIGHUP, SIGUSR1 and SIGUSR2 to reload or rotate logs, so
    /// these go only to the command. Termination signals, including the SIGHUP of a closed
    /// terminal, go to the whole tree.
    async fn forward_signal(&mut self, signal: Signal) {
        let is_for_all = is_termination(signal) && signal != Signal::HUP;
        if is_for_all || signal == Signal::HUP && self.ready.is_terminal_closed() {
            return self.terminate_tree(signal).await;
        }
        if signal == Signal::HUP && self.ready.terminal.is_some() {
            // SIGHUP can arrive slightly before the terminal is closed.
            self.terminal_check_at = Some(since_boot() + BRIEF_WAIT);
        }
        let sent = self.handle.as_ref().map(|command| command.send(signal));
        if sent == Some(Err(rustix::io::Errno::PERM)) {
            self.permission_warning.warn_once(&self.tree.names());
        }
    }

    /// Sends a termination signal to the whole tree.
    async fn terminate_tree(&mut self, signal: Signal) {
        self.stop_signal = Some(signal);

        // The signal can create orphans, which the watchdog must still wait for and kill.
        self.tree.track_members();
        let members = self.tree.tracked();
        if !members.is_empty() {
            self.ready.guard.send_command(WatchdogCommand::Track(members)).await;
        }
        self.permission_warning.warn_once(&self.tree.signal(signal));
    }

    /// Sends SIGKILL to the whole tree, and schedules the next attempt.
    async fn kill_tree(&mut self) {
        self.permission_warning.warn_once(&self.tree.kill());

        // The watchdog scans more often, so it may be waiting for an orphan that only it knows.
        if self.has_watchdog && !platform().can_adopt_orphans() {
            self.ready.guard.send_command(WatchdogCommand::Kill).await;
        }
        self.kill_at = Some(since_boot() + KILL_EVERY);
    }

    async fn end_within(&mut self, span: Duration) {
        let kill_at = since_boot() + span;
        if self.has_watchdog {
            self.stop_signal = Some(Signal::TERM);
            self.ready.guard.send_command(WatchdogCommand::End { kill_at }).await;
        } else {
            self.terminate_tree(Signal::TERM).await;
            self.kill_at = Some(self.kill_at.unwrap_or(Duration::MAX).min(kill_at));
        }
    }

    async fn on_loss(&mut self, what: &str, loss: &Loss, lock: &LockGuard) {
        self.is_reason_reported = true;
        let why = why(loss);
        if self.run.on_lost == OnLost::Warn {
            return log_line(&format!(
                "{what} was lost; the command continues (--on-lost warn): {why}"
            ));
        }
        log_line(&format!("{what} was lost; stopping the command: {why}"));
        if self.cause == ExitCause::ByItself {
            self.cause = ExitCause::Lost;
        }
        let deadlines = deadlines(lock.trust(), self.stop_before);
        let left = deadlines.map(|it| it.kill_at.saturating_sub(since_boot()));
        self.end_within(left.unwrap_or_default().min(self.stop_before)).await;
    }

    /// Reports the loss of the lock if the watchdog stopped the command before this process
    /// detected the loss.
    async fn report_reason(&mut self, lock: &LockGuard) {
        if self.cause != ExitCause::Lost || self.is_reason_reported {
            return;
        }
        let why = match timeout(BRIEF_WAIT, lock.lost()).await {
            Ok(loss) => why(&loss),
            Err(_) => {
                "`oarlock run` was suspended and could not renew the lease in time".to_owned()
            }
        };
        log_line(&format!("{}: the lock was lost; the command was stopped: {why}", names(lock)));
    }

    fn warn_of_leftovers(&mut self) {
        self.warn_at = None;
        let left = self.tree.names();
        if !left.is_empty() {
            let left = left.join(", ");
            log_line(&format!(
                "the command has exited; holding the lock until these processes exit too: {left}"
            ));
        }
    }

    /// Terminates the command after the watchdog has died. Otherwise nothing would stop the command
    /// if this process were killed too.
    async fn on_watchdog_exit(&mut self, lock: &LockGuard) {
        self.has_watchdog = false;
        self.is_stopped_by_watchdog = false;
        self.ready.tree.track(self.tree.tracked());
        std::mem::swap(&mut self.tree, &mut self.ready.tree);
        // A SIGKILL to the process group kills both, so the command may be exiting already.
        let command = async {
            while self.status.is_none() {
                let child = self.ready.children.next().await;
                self.on_child_event(child);
            }
        };
        if timeout(BRIEF_WAIT, command).await.is_err() {
            log_line("the watchdog process was killed; stopping the command");
            let trusted = deadlines(lock.trust(), self.stop_before).map(|it| it.kill_at);
            let left = trusted.map_or(self.stop_before, |at| at.saturating_sub(since_boot()));
            self.end_within(left.min(self.stop_before)).await;
        }
    }

    /// Checks whether the tree is empty. Polling is needed only without the watchdog's reports.
    fn poll_tree(&mut self) {
        if self.tree.is_empty() {
            self.is_tree_empty = true;
            // The watchdog may have reaped the command and died before reporting the status.
            self.status.get_or_insert(ExitStatus::from_raw(UNKNOWN_STATUS));
        }
    }

    /// Implements job control for a suspended command.
    ///
    /// If the command stopped because it needs the terminal and this process has it, the terminal
    /// is handed over. Otherwise this process suspends itself too, so that the parent shell regains
    /// control.
    async fn on_pause(&mut self, number: i32) {
        let known = [Signal::TSTP, Signal::TTIN, Signal::TTOU];
        let signal = known.into_iter().find(|signal| signal.as_raw() == number);
        let (Some(signal), Some(terminal)) = (signal, &self.ready.terminal) else { return };
        let mut wants_terminal = signal != Signal::TSTP;
        if !wants_terminal || !terminal.is_here() {
            wants_terminal |= self.return_terminal().await;
            // The kernel ignores this signal in an orphaned process group, which no shell could
            // resume.
            let _ = kill_current_process_group(signal);
            let _ = timeout(BRIEF_WAIT, self.continues.recv()).await;
        }
        if wants_terminal && let Some(terminal) = &self.ready.terminal {
            terminal.pass_to(self.ready.guard.pid);
        }
        let _ = kill_process_group(self.ready.guard.pid, Signal::CONT);
    }

    /// Takes the terminal back from the command's process group, and returns true if that group had
    /// it. The watchdog does this, because only a member of the foreground group can pass the
    /// terminal on.
    async fn return_terminal(&mut self) -> bool {
        let group = self.ready.guard.pid;
        let is_at = |terminal: &Terminal| terminal.is_at(group);
        if !self.has_watchdog || !self.ready.terminal.as_ref().is_some_and(is_at) {
            return false;
        }
        self.ready.guard.send_command(WatchdogCommand::ReturnTerminal).await;
        let returned = async {
            loop {
                match self.ready.guard.next().await {
                    Some(WatchdogReport::TerminalReturned) | None => return,
                    Some(report) => self.on_report(&report),
                }
            }
        };
        timeout(BRIEF_WAIT, returned).await.is_ok()
    }
}

/// Completes when the lock or the freeze is lost, with the subject for a message about it.
async fn first_loss(lock: &LockGuard, freeze: Option<&LockGuard>) -> (String, Loss) {
    let thawed = async {
        let freeze = freeze?;
        Some((format!("{}: the freeze", names(freeze)), freeze.lost().await))
    };
    tokio::select! {
        biased;
        loss = lock.lost() => (format!("{}: the lock", names(lock)), loss),
        Some(thawed) = thawed => thawed,
    }
}

/// Kills the processes that a dead watchdog left behind, and waits until all have exited.
async fn kill_orphans(ready: &mut RunSetup) {
    let mut permission_warning = PermissionWarning::default();
    let ended = async {
        while !ready.tree.is_empty() {
            permission_warning.warn_once(&ready.tree.kill());
            sleep(POLL_INTERVAL).await;
        }
    };
    ready.children.reap_during(ended).await;
    warn_of_untracked_orphans();
}

/// The raw wait status for exit code 1, used if the command's status is unknown.
const UNKNOWN_STATUS: i32 = 1 << 8;

/// Computes the times of SIGTERM and SIGKILL from the local lease deadline.
fn deadlines(trust: Trust, stop_before: Duration) -> Option<Deadlines> {
    let until = trust.until()?;
    let kill_before = if platform().is_linux() {
        (stop_before / 5).min(KILL_BEFORE_MAX)
    } else {
        (stop_before / 2).min(SLOW_KILL_BEFORE_MAX)
    };
    let before = |span| until.saturating_sub(span);
    Some(Deadlines { stop_at: before(stop_before), kill_at: before(kill_before) })
}

/// Describes the loss of a lock in terms of command-line flags.
fn why(loss: &Loss) -> String {
    match loss {
        Loss::MaxHoldOver => "the maximum hold time (--for or --max-hold) was reached".to_owned(),
        loss => loss.to_string(),
    }
}

pub(super) fn names(lock: &LockGuard) -> String {
    let names: Vec<&str> = lock.leases().iter().map(|lease| lease.lock.as_str()).collect();
    names.join(", ")
}
