//! Supervises the running command: forwards signals, handles job control, reacts to the loss of the
//! lock, and waits for the process tree to exit.

use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use oarlock_client::wire::Wanted;
use oarlock_client::{LockGuard, Loss, Trust, since_boot};
use oarlock_platform::{ProcessHandle, platform};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitStatus, getpid};
use tokio::time::{sleep, timeout};

use crate::cli::CliError;
use crate::cli::run::process_tree::{POLL_INTERVAL, ProcessTree, warn_of_untracked_orphans};
use crate::cli::run::setup::{BRIEF_WAIT, RunSetup, requests_termination};
use crate::cli::run::terminal::JobControl;
use crate::cli::run::watchdog::{KILL_INTERVAL, PermissionWarning, sleep_until_optional};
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
/// The raw wait status for exit code 1, used if the command's status is unknown.
const UNKNOWN_STATUS: i32 = 1 << 8;

/// The cause of the command's exit: the command itself, a lost lock, or `--at-most`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ExitCause {
    ByItself,
    Lost,
    TooLong,
}

/// The exit status of the command and the circumstances of its exit.
#[derive(Debug, Clone, Copy)]
#[expect(clippy::struct_excessive_bools, reason = "the circumstances can coincide")]
pub(super) struct CommandExit {
    pub(super) status: ExitStatus,
    pub(super) cause: ExitCause,
    /// The command was in the foreground, so signals from the keyboard reached it and not the
    /// process group of `oarlock run`.
    pub(super) had_terminal: bool,
    /// The command was told to stop for a reason other than a lost lock or `--at-most`.
    pub(super) was_signalled: bool,
    /// A termination signal from outside was forwarded to the command, whatever `cause` says.
    pub(super) was_canceled: bool,
    /// The command got Ctrl-C while it had the terminal, and has not exited with 0.
    pub(super) was_interrupted: bool,
    /// The command was stopped by `--give-way`.
    pub(super) gave_way: bool,
}

/// The state of `oarlock run` while its command is running.
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent of each other")]
pub(super) struct Supervisor<'a> {
    args: &'a RunArgs,
    pub(super) setup: RunSetup,
    stop_before: Duration,
    job_control: Option<JobControl>,
    command_pid: Pid,
    /// `None` if the command had already exited when the watchdog reported its start.
    command_handle: Option<ProcessHandle>,
    /// The descendants of the watchdog or, once it has died, of this process.
    tree: ProcessTree,
    has_watchdog: bool,
    permission_warning: PermissionWarning,
    /// `None` until the command has exited.
    exit_status: Option<ExitStatus>,
    /// The command and all its descendants have exited.
    is_tree_empty: bool,
    cause: ExitCause,
    /// The user has been told that the lock or the freeze was lost.
    is_loss_reported: bool,
    /// The termination signal that was sent to the whole tree.
    stop_signal: Option<Signal>,
    /// True if that signal was sent because of `--give-way`.
    gives_way: bool,
    /// True if a termination signal from outside was forwarded.
    is_canceled: bool,
    /// True if the command got Ctrl-C while it had the terminal.
    is_interrupted: bool,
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
    /// Tells the watchdog to start the command, and waits for its process id. The watchdog is a
    /// second process, which stops the command by the lease deadline even if this process is killed
    /// or suspended. `stop_before` is how long before that deadline the command gets SIGTERM.
    pub(super) async fn start(
        args: &'a RunArgs,
        stop_before: Duration,
        mut setup: RunSetup,
        lock: &LockGuard,
        variables: Vec<(OsString, OsString)>,
    ) -> Result<Self, CliError> {
        // A termination signal that has already arrived prevents the start.
        setup.check_interrupted()?;

        // The deadlines precede the start, so that the command never runs without them. With
        // `--on-lost warn`, the command may outlive its lock, and the watchdog gets none. A lease
        // that never expires has none either. `Renewed` also carries the first deadlines.
        if args.on_lost == OnLost::End
            && let Some(deadlines) = deadlines(lock.trust(), stop_before)
        {
            setup.watchdog.send_command(WatchdogCommand::Renewed(deadlines)).await;
        }
        if !lock.is_held() {
            let message = "the lock was lost before the command started; use a longer --ttl";
            return Err(CliError::exit(LOST, message));
        }

        let command_pid = start_command(&mut setup, args.command.clone(), variables).await?;
        Ok(Self {
            // The watchdog is the root of the tree, and also leads the command's process group.
            tree: ProcessTree::below(setup.watchdog.pid, setup.watchdog.pid),
            job_control: JobControl::new(getpid(), setup.watchdog.pid),
            args,
            setup,
            stop_before,
            command_pid,
            // `None`: there is no start time from a process scan to check the id against.
            command_handle: platform().open_process(command_pid, None),
            has_watchdog: true,
            permission_warning: PermissionWarning::default(),
            exit_status: None,
            is_tree_empty: false,
            cause: ExitCause::ByItself,
            is_loss_reported: false,
            stop_signal: None,
            // Set when `--give-way` stops the command, so that a waiter gets the lock.
            gives_way: false,
            is_canceled: false,
            is_interrupted: false,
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
        let mut next_loss = std::pin::pin!(first_loss(lock, freeze));
        let mut waiters = lock.requests();
        let too_long_at = self.args.at_most.map(|at_most| since_boot().saturating_add(at_most));

        while !self.is_finished() {
            // `cause` stays `ByItself` until a loss or `--at-most` stops the command. After either,
            // a SIGKILL is already scheduled, so the time limit no longer matters.
            let has_time_limit = self.cause == ExitCause::ByItself;

            // Only one loss is handled, and waiters no longer matter after it. Once the watchdog
            // has died, nothing reports the exit of the remaining processes, so they are polled.
            tokio::select! {
                // Watchdog reports have priority, because they reveal whether an exit was caused by
                // the lease deadline.
                biased;
                report = self.setup.watchdog.next(), if self.has_watchdog => match report {
                    Some(WatchdogReport::Paused) => self.on_pause().await,
                    Some(WatchdogReport::HungUp) => self.on_hang_up().await,
                    Some(report) => self.on_report(&report),
                    None => self.on_watchdog_exit(lock).await,
                },
                child = self.setup.children.next() => self.on_child_event(child),
                signal = self.setup.signals.next() => self.forward_signal(signal).await,

                // Events of the lock. With `--on-lost warn`, the watchdog enforces no deadline.
                Some(local_deadline) = renewals.next(), if self.args.on_lost == OnLost::End => {
                    self.on_renewal(local_deadline).await;
                }
                Some(wanted) = waiters.next(), if !self.is_loss_reported => {
                    self.on_waiter(&wanted, lock).await;
                }
                (subject, loss) = &mut next_loss, if !self.is_loss_reported => {
                    self.on_loss(&subject, &loss, lock).await;
                }

                // Timers. The terminal is checked shortly after a SIGHUP, which asks for a reload
                // unless the terminal turns out to have been closed.
                () = sleep_until_optional(too_long_at), if has_time_limit => self.on_too_long().await,
                () = sleep_until_optional(self.kill_at) => self.kill_tree().await,
                () = sleep_until_optional(self.warn_at) => self.warn_of_leftovers(),
                () = sleep_until_optional(self.terminal_check_at) => self.check_terminal().await,
                () = sleep(POLL_INTERVAL), if !self.has_watchdog => self.poll_tree(),
            }
        }
        self.finish(lock).await
    }

    /// Reports why the command was stopped, takes the terminal back, and stops the watchdog.
    async fn finish(&mut self, lock: &LockGuard) -> CommandExit {
        self.report_late_loss(lock).await;
        if self.is_cut_off() {
            warn_of_untracked_orphans();
        }

        let had_terminal = self.job_control.as_ref().is_some_and(JobControl::command_has_terminal);
        if let Some(job_control) = &self.job_control {
            job_control.return_terminal();
        }
        self.setup.watchdog.send_command(WatchdogCommand::Done).await;

        CommandExit {
            status: self.exit_status.unwrap_or(ExitStatus::from_raw(UNKNOWN_STATUS)),
            cause: self.cause,
            had_terminal,
            was_signalled: self.stop_signal.is_some() && self.cause == ExitCause::ByItself,
            was_canceled: self.is_canceled,
            was_interrupted: self.is_interrupted,
            gave_way: self.gives_way,
        }
    }

    /// Returns true when there is nothing left to wait for. Background processes may outlive a
    /// command that exited normally, but not one that was told to stop or died of a signal.
    fn is_finished(&self) -> bool {
        self.exit_status.is_some() && (self.is_tree_empty || !self.is_cut_off())
    }

    /// Returns true if the command was told to stop or died of a signal.
    fn is_cut_off(&self) -> bool {
        let died_of_signal = self.exit_status.is_some_and(|status| status.signal().is_some());
        self.stop_signal.is_some() || self.is_interrupted || died_of_signal
    }

    /// Records a report of the watchdog, the process that is the command's parent and stops it when
    /// the lease deadline is near.
    fn on_report(&mut self, report: &WatchdogReport) {
        match *report {
            WatchdogReport::Stopping => {
                self.stop_signal = Some(Signal::TERM);
                self.is_stopped_by_watchdog = true;

                // This process sets `cause` before it asks for a stop. If that is still the initial
                // `ByItself`, the watchdog has acted because the lease deadline is near.
                if self.cause == ExitCause::ByItself {
                    self.cause = ExitCause::Lost;
                }
            }
            WatchdogReport::Interrupted => {
                // The terminal has sent Ctrl-C or Ctrl-\ to the command's whole process group. That
                // group is skipped when leftover processes are signalled after the exit.
                self.is_interrupted = true;
                self.tree.record_signal_to_command_group();
            }
            WatchdogReport::Ended(status) => self.on_exit(ExitStatus::from_raw(status)),
            WatchdogReport::NoneLeft => self.is_tree_empty = true,

            // These matter only to the functions that wait for them.
            WatchdogReport::Ready
            | WatchdogReport::Started(_)
            | WatchdogReport::NotStarted(..)
            | WatchdogReport::HungUp
            | WatchdogReport::Paused => {}
        }
    }

    /// Handles a reaped child. After the watchdog has died, the command is a child of this process,
    /// if the system lets it adopt orphans.
    fn on_child_event(&mut self, child: Option<(Pid, WaitStatus)>) {
        if let Some((pid, status)) = child
            && pid == self.command_pid
        {
            self.on_exit(ExitStatus::from_raw(status.as_raw()));
        }
    }

    /// Records the exit of the command. If it was cut off, also stops its remaining descendants,
    /// which must not continue its work after the lock is released.
    fn on_exit(&mut self, status: ExitStatus) {
        self.exit_status = Some(status);
        // A command that handles Ctrl-C and exits with 0 has succeeded, as in a shell.
        self.is_interrupted &= !status.success();
        if self.is_finished() {
            return;
        }

        // A watchdog that is stopping the tree signals the remaining processes itself.
        if !self.is_stopped_by_watchdog {
            // They get the signal that terminated the command, unless it was one of a crash.
            let signal = match status.signal().and_then(Signal::from_named_raw) {
                Some(signal) if is_termination(signal) => signal,
                Some(_) | None => self.stop_signal.unwrap_or(Signal::TERM),
            };
            self.permission_warning.warn_once(&self.tree.signal_remaining(signal));
        }

        let now = since_boot();
        self.warn_at = Some(now + LEFTOVER_WARNING_AFTER);
        self.schedule_kill(now + LEFTOVER_TIMEOUT);
    }

    /// Passes the extended lease deadline on to the watchdog.
    async fn on_renewal(&mut self, trust: Trust) {
        if let Some(deadlines) = deadlines(trust, self.stop_before) {
            self.setup.watchdog.send_command(WatchdogCommand::Renewed(deadlines)).await;
        }
    }

    /// Reports a client that waits for the lock, and stops the command if `--give-way` applies.
    async fn on_waiter(&mut self, wanted: &Wanted, lock: &LockGuard) {
        let own_build = self.args.options.build;
        let must_yield = self.args.give_way.report_waiter(wanted, own_build, &lock_names(lock));

        // A command that is already stopping needs no second signal.
        if must_yield && self.stop_signal.is_none() {
            self.gives_way = true;
            self.terminate_tree(Signal::TERM).await;
        }
    }

    async fn on_too_long(&mut self) {
        self.cause = ExitCause::TooLong;
        log_line("the command exceeded --at-most; stopping it");

        // A command that is already stopping gets no second signal, on which Terraform would exit
        // without saving its state.
        if self.stop_signal.is_some() {
            self.schedule_kill(since_boot() + self.stop_before);
        } else {
            self.stop_within(self.stop_before).await;
        }
    }

    /// Forwards a signal. Services use SIGHUP, SIGUSR1 and SIGUSR2 to reload or rotate logs, so
    /// these go only to the command. Termination signals, including the SIGHUP of a closed
    /// terminal, go to the whole tree.
    async fn forward_signal(&mut self, signal: Signal) {
        if requests_termination(signal, self.setup.terminal.as_ref()) {
            self.is_canceled = true;
            self.terminate_tree(signal).await;
            return;
        }

        // SIGHUP can arrive slightly before the terminal is closed.
        if signal == Signal::HUP && self.setup.terminal.is_some() {
            self.terminal_check_at = Some(since_boot() + BRIEF_WAIT);
        }

        if let Some(command) = &self.command_handle
            && command.send(signal) == Err(Errno::PERM)
        {
            self.permission_warning.warn_once(&self.tree.names());
        }
    }

    /// Handles a SIGHUP to the command's group. A terminal that closes signals only its foreground
    /// group, so this process gets no signal if the command has the terminal.
    async fn on_hang_up(&mut self) {
        // After a cancellation, the signal may be the one that this process has forwarded.
        if self.is_canceled || self.setup.terminal.is_none() {
            return;
        }

        // SIGHUP can arrive slightly before the terminal is closed. The wait is here, because the
        // next report may be the command's exit, which must count as a cancellation.
        sleep(BRIEF_WAIT).await;
        self.check_terminal().await;
    }

    /// Terminates the tree if the recent SIGHUP turns out to have come from a closing terminal.
    async fn check_terminal(&mut self) {
        self.terminal_check_at = None;
        if self.setup.is_terminal_closed() {
            self.is_canceled = true;
            self.terminate_tree(Signal::HUP).await;
        }
    }

    /// Sends a termination signal to the whole tree.
    async fn terminate_tree(&mut self, signal: Signal) {
        self.stop_signal = Some(signal);

        // The signal can create orphans, which the watchdog must still wait for and kill.
        self.tree.track_members();
        let members = self.tree.tracked();
        if !members.is_empty() {
            self.setup.watchdog.send_command(WatchdogCommand::Track(members)).await;
        }

        self.permission_warning.warn_once(&self.tree.signal(signal));
    }

    /// Sends SIGKILL to the whole tree, and schedules the next attempt.
    async fn kill_tree(&mut self) {
        self.permission_warning.warn_once(&self.tree.kill());

        // The watchdog scans more often, so it may be waiting for an orphan that only it knows.
        if self.has_watchdog && !platform().adopts_orphans() {
            self.setup.watchdog.send_command(WatchdogCommand::Kill).await;
        }
        self.kill_at = Some(since_boot() + KILL_INTERVAL);
    }

    /// Schedules a SIGKILL by this process, unless an earlier one is already scheduled.
    fn schedule_kill(&mut self, kill_at: Duration) {
        if self.kill_at.is_none_or(|scheduled_at| kill_at < scheduled_at) {
            self.kill_at = Some(kill_at);
        }
    }

    /// Has the tree get SIGTERM now, and SIGKILL after `grace`.
    async fn stop_within(&mut self, grace: Duration) {
        let kill_at = since_boot() + grace;

        // The watchdog is preferred, because it sends SIGKILL even if this process is suspended.
        if self.has_watchdog {
            self.stop_signal = Some(Signal::TERM);
            self.setup.watchdog.send_command(WatchdogCommand::End { kill_at }).await;
        } else {
            self.terminate_tree(Signal::TERM).await;
            self.schedule_kill(kill_at);
        }
    }

    /// Returns the time until the lease deadline requires SIGKILL, or `None` without a deadline.
    fn time_until_kill(&self, lock: &LockGuard) -> Option<Duration> {
        let deadlines = deadlines(lock.trust(), self.stop_before)?;
        Some(deadlines.kill_at.saturating_sub(since_boot()))
    }

    /// Handles the loss of the lock or the freeze. `subject` says which, for the message.
    async fn on_loss(&mut self, subject: &str, loss: &Loss, lock: &LockGuard) {
        self.is_loss_reported = true;
        let reason = describe_loss(loss);
        if self.args.on_lost == OnLost::Warn {
            log_line(&format!(
                "{subject} was lost; the command continues (--on-lost warn): {reason}"
            ));
            return;
        }

        // If `--at-most` came first, it still determines the exit code.
        log_line(&format!("{subject} was lost; stopping the command: {reason}"));
        if self.cause == ExitCause::ByItself {
            self.cause = ExitCause::Lost;
        }

        // The command gets `--stop-before` to clean up, but must be dead by the lease deadline.
        let time_left = self.time_until_kill(lock).unwrap_or_default();
        self.stop_within(time_left.min(self.stop_before)).await;
    }

    /// Reports the loss of the lock if the watchdog stopped the command before this process
    /// detected the loss.
    async fn report_late_loss(&mut self, lock: &LockGuard) {
        if self.cause != ExitCause::Lost || self.is_loss_reported {
            return;
        }

        // If the lock still appears to be held, a renewal succeeded, but too late for the watchdog.
        let reason = match timeout(BRIEF_WAIT, lock.lost()).await {
            Ok(loss) => describe_loss(&loss),
            Err(_) => {
                "`oarlock run` was suspended and could not renew the lease in time".to_owned()
            }
        };
        let names = lock_names(lock);
        log_line(&format!("{names}: the lock was lost; the command was stopped: {reason}"));
    }

    fn warn_of_leftovers(&mut self) {
        self.warn_at = None;
        let leftovers = self.tree.names();
        if !leftovers.is_empty() {
            log_line(&format!(
                "the command has exited; holding the lock until these processes exit too: {}",
                leftovers.join(", ")
            ));
        }
    }

    /// Terminates the command after the watchdog has died. Otherwise nothing would stop the command
    /// if this process were killed too.
    async fn on_watchdog_exit(&mut self, lock: &LockGuard) {
        self.has_watchdog = false;
        // If the watchdog was stopping the processes, this process has to take that over.
        self.is_stopped_by_watchdog = false;

        // `self.tree` is rooted at the watchdog, whose descendants are orphans. Continue with
        // `setup.tree`, which is rooted at this process, and tell it the members known so far.
        self.setup.tree.track(self.tree.tracked());
        std::mem::swap(&mut self.tree, &mut self.setup.tree);

        // A SIGKILL to the process group kills both the watchdog and the command, so the command
        // may be exiting already. The handling of its exit then deals with its descendants.
        let command_exit = async {
            while self.exit_status.is_none() {
                let child = self.setup.children.next().await;
                self.on_child_event(child);
            }
        };
        if timeout(BRIEF_WAIT, command_exit).await.is_ok() {
            return;
        }

        log_line("the watchdog process was killed; stopping the command");
        // The command gets `--stop-before` to clean up, but must be dead by the lease deadline.
        let time_left = self.time_until_kill(lock).unwrap_or(self.stop_before);
        self.stop_within(time_left.min(self.stop_before)).await;
    }

    /// Checks whether the tree is empty. Polling is needed only without the watchdog's reports.
    fn poll_tree(&mut self) {
        if self.tree.is_empty() {
            self.is_tree_empty = true;
            // The watchdog may have reaped the command and died before reporting the status.
            self.exit_status.get_or_insert(ExitStatus::from_raw(UNKNOWN_STATUS));
        }
    }

    /// Resumes a command that its terminal has suspended. If the watchdog has suspended this process
    /// too, the shell has resumed it by now.
    async fn on_pause(&mut self) {
        let Some(job_control) = &self.job_control else { return };
        job_control.lend_terminal();
        // `su` suspends itself once it sees that its child is suspended.
        sleep(BRIEF_WAIT).await;
        job_control.resume_command();
    }
}

/// Has the watchdog spawn the command, and returns its process id. After an error, the command is
/// not running.
async fn start_command(
    setup: &mut RunSetup,
    command: Vec<OsString>,
    variables: Vec<(OsString, OsString)>,
) -> Result<Pid, CliError> {
    setup.watchdog.send_command(WatchdogCommand::Start { command, variables }).await;
    let command_pid = loop {
        match setup.watchdog.next().await {
            Some(WatchdogReport::Started(pid)) => break Pid::from_raw(pid),
            Some(WatchdogReport::NotStarted(exit_code, message)) => {
                return Err(CliError::exit(exit_code, message));
            }
            // Earlier reports, such as `Ready`, have not been read yet.
            Some(_) => {}
            // The reports end when the watchdog dies.
            None => break None,
        }
    };
    if let Some(command_pid) = command_pid {
        return Ok(command_pid);
    }

    // The watchdog may have started the command without reporting it. The command must be dead
    // before the caller releases the lock.
    kill_orphans(setup).await;
    Err(CliError::node("the watchdog process was killed; the command was stopped or did not start"))
}

/// Completes when the lock or the freeze is lost, with the subject for a message about it.
async fn first_loss(lock: &LockGuard, freeze: Option<&LockGuard>) -> (String, Loss) {
    let freeze_loss = async {
        match freeze {
            Some(freeze) => (format!("{}: the freeze", lock_names(freeze)), freeze.lost().await),
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        biased;
        loss = lock.lost() => (format!("{}: the lock", lock_names(lock)), loss),
        (subject, loss) = freeze_loss => (subject, loss),
    }
}

/// Kills the processes that a dead watchdog left behind, and waits until all have exited.
async fn kill_orphans(setup: &mut RunSetup) {
    let mut permission_warning = PermissionWarning::default();
    let kill_all = async {
        while !setup.tree.is_empty() {
            permission_warning.warn_once(&setup.tree.kill());
            sleep(POLL_INTERVAL).await;
        }
    };
    setup.children.reap_during(kill_all).await;
    warn_of_untracked_orphans();
}

/// Computes the times of SIGTERM and SIGKILL from the local lease deadline. Returns `None` for a
/// lease that never expires.
fn deadlines(trust: Trust, stop_before: Duration) -> Option<Deadlines> {
    let lease_deadline = trust.until()?;

    // Killing a tree takes time, and has to be complete at the deadline.
    let kill_before = if platform().is_linux() {
        (stop_before / 5).min(KILL_BEFORE_MAX)
    } else {
        (stop_before / 2).min(SLOW_KILL_BEFORE_MAX)
    };
    Some(Deadlines {
        stop_at: lease_deadline.saturating_sub(stop_before),
        kill_at: lease_deadline.saturating_sub(kill_before),
    })
}

/// Describes the loss of a lock in terms of command-line flags.
fn describe_loss(loss: &Loss) -> String {
    match loss {
        Loss::MaxHoldOver => "the maximum hold time (--for or --max-hold) was reached".to_owned(),
        loss => loss.to_string(),
    }
}

/// Returns the names of the guard's locks, separated by commas.
pub(super) fn lock_names(lock: &LockGuard) -> String {
    let names: Vec<&str> = lock.leases().iter().map(|lease| lease.lock.as_str()).collect();
    names.join(", ")
}
