//! Watches over the command: signals, the terminal, the loss of the lock, the end.

use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use oarlock_client::{LockGuard, Loss, Trust, since_boot};
use rustix::process::{Pid, Signal, WaitStatus, kill_current_process_group, kill_process_group};
use tokio::signal::unix::{self, SignalKind, signal};
use tokio::time::{sleep, timeout};

use crate::cli::Failure;
use crate::cli::run::process_tree::{Family, Handle};
use crate::cli::run::setup::{MOMENT, Ready};
use crate::cli::run::terminal::Terminal;
use crate::cli::run::watchdog::{KILL_EVERY, ReachWarning, moment};
use crate::cli::run::watchdog_ipc::{Deadlines, GuardReport, Order};
use crate::cli::run::{LOST, OnLost, Run, say};
use crate::cli::signals::asks_to_end;

/// How long the processes that a command leaves behind have, if a signal ended it.
const REST_DEADLINE: Duration = Duration::from_secs(30);
/// When to say that they hold up the end.
const REST_WARNING_AFTER: Duration = Duration::from_secs(2);
/// Longest time between SIGKILL and the end of the trust in the lock.
const KILL_BEFORE_MAX: Duration = Duration::from_secs(2);
/// How often to look for processes of a command whose guard process is gone.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// Why the command ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ending {
    ByItself,
    Lost,
    TooLong,
}

/// How the command ended.
#[derive(Debug, Clone, Copy)]
pub(super) struct CommandEnd {
    pub(super) status: ExitStatus,
    pub(super) ending: Ending,
    /// The keys of the terminal sent their signals to the command, and not to the group of this process.
    pub(super) had_terminal: bool,
    /// A signal asked the command to end, and not the end of its lock or time.
    pub(super) was_asked: bool,
    /// That was for another client.
    pub(super) gave_way: bool,
}

/// A command that runs.
#[expect(clippy::struct_excessive_bools, reason = "each is known apart from the others")]
pub(super) struct Job<'a> {
    run: &'a Run,
    pub(super) ready: Ready,
    stop_before: Duration,
    continues: unix::Signal,
    command: Pid,
    handle: Option<Handle>,
    /// What there is below the guard process, or below this one once that is gone.
    family: Family,
    is_guarded: bool,
    beyond_reach: ReachWarning,
    status: Option<ExitStatus>,
    /// Nothing that the command started is left.
    is_last: bool,
    ending: Ending,
    is_reason_reported: bool,
    /// What asked the whole family to end.
    asked_by: Option<Signal>,
    /// Whether that is for another client.
    gives_way: bool,
    /// The guard process sends the signals.
    is_asked_by_guard: bool,
    /// When this process kills the family itself.
    kill_at: Option<Duration>,
    /// When to say what holds up the end.
    warn_at: Option<Duration>,
    /// When to look again whether a terminal was closed.
    look_at: Option<Duration>,
}

impl<'a> Job<'a> {
    /// Lets the guard process start the command.
    pub(super) async fn start(
        run: &'a Run,
        stop_before: Duration,
        mut ready: Ready,
        lock: &LockGuard,
        variables: Vec<(OsString, OsString)>,
    ) -> Result<Self, Failure> {
        ready.check()?;
        let continues = signal(SignalKind::from_raw(Signal::CONT.as_raw()))
            .map_err(|error| Failure::node(format!("watch the command: {error}")))?;
        if run.on_lost == OnLost::End
            && let Some(deadlines) = deadlines(lock.trust(), stop_before)
        {
            ready.guard.order(Order::Renewed(deadlines)).await;
        }
        if !lock.is_held() {
            let text = "the lock was lost before the command began; try a longer --ttl";
            return Err(Failure::exit(LOST, text));
        }
        let command = run.command.clone();
        ready.guard.order(Order::Start { command, variables }).await;
        let started = loop {
            match ready.guard.next().await {
                Some(GuardReport::Started(pid)) => break Pid::from_raw(pid),
                Some(GuardReport::NotStarted(code, text)) => return Err(Failure::exit(code, text)),
                Some(_) => {}
                None => break None,
            }
        };
        let Some(command) = started else {
            // The guard process may have started the command without reporting it. The caller releases the lock next.
            kill_orphans(&mut ready).await;
            let text = "the guard process was killed, and the command was ended or did not begin";
            return Err(Failure::node(text));
        };
        Ok(Self {
            family: Family::below(ready.guard.pid),
            run,
            ready,
            stop_before,
            continues,
            command,
            handle: Handle::open(command),
            is_guarded: true,
            beyond_reach: ReachWarning::default(),
            status: None,
            is_last: false,
            ending: Ending::ByItself,
            is_reason_reported: false,
            asked_by: None,
            gives_way: false,
            is_asked_by_guard: false,
            kill_at: None,
            warn_at: None,
            look_at: None,
        })
    }

    /// Waits for the end of the command, and of what it leaves behind if it was asked to end.
    /// Losing `freeze`, the freeze of a `--drain`, has the same effect as losing the lock.
    pub(super) async fn supervise(
        &mut self,
        lock: &LockGuard,
        freeze: Option<&LockGuard>,
    ) -> CommandEnd {
        let mut renewals = lock.renewals();
        let mut lost = std::pin::pin!(first_loss(lock, freeze));
        let mut requests = lock.requests();
        let mut is_lost = false;
        let too_long_at = self.run.at_most.map(|span| since_boot().saturating_add(span));
        while !self.is_over() {
            tokio::select! {
                // The reports of the guard process come first: one says whether the command was asked to end.
                biased;
                report = self.ready.guard.next(), if self.is_guarded => match report {
                    Some(GuardReport::Paused(signal)) => self.heed_pause(signal).await,
                    Some(report) => self.heed_report(&report),
                    None => self.heed_missing_guard(lock).await,
                },
                child = self.ready.children.next() => self.heed_child(child),
                signal = self.ready.signals.next() => self.pass_on(signal),
                Some(trust) = renewals.next(), if self.run.on_lost == OnLost::End => {
                    if let Some(deadlines) = deadlines(trust, self.stop_before) {
                        self.ready.guard.order(Order::Renewed(deadlines)).await;
                    }
                }
                Some(wanted) = requests.next(), if !is_lost => {
                    let others = &self.run.others;
                    let build = self.run.terms.build;
                    if others.heed(&wanted, build, &names(lock)) && self.asked_by.is_none() {
                        self.gives_way = true;
                        self.ask(Signal::TERM);
                    }
                }
                (what, why) = &mut lost, if !is_lost => {
                    is_lost = true;
                    self.heed_loss(&what, &why, lock).await;
                }
                () = moment(too_long_at), if self.ending == Ending::ByItself && self.asked_by.is_none() => {
                    self.ending = Ending::TooLong;
                    say("the command runs for longer than --at-most, and is ended");
                    self.end_within(self.stop_before).await;
                }
                () = moment(self.kill_at) => {
                    self.beyond_reach.warn_once(&self.family.kill());
                    self.kill_at = Some(since_boot() + KILL_EVERY);
                }
                () = moment(self.warn_at) => self.warn_of_rest(),
                () = moment(self.look_at) => {
                    self.look_at = None;
                    if self.ready.is_terminal_closed() {
                        self.ask(Signal::HUP);
                    }
                }
                () = sleep(LOOK_EVERY), if !self.is_guarded => self.look(),
            }
        }
        self.report_reason(lock).await;
        let had_terminal = self.return_terminal().await;
        self.ready.guard.order(Order::Done).await;
        let status = self.status.unwrap_or(ExitStatus::from_raw(UNKNOWN_STATUS));
        let was_asked = self.asked_by.is_some() && self.ending == Ending::ByItself;
        CommandEnd {
            status,
            ending: self.ending,
            had_terminal,
            was_asked,
            gave_way: self.gives_way,
        }
    }

    /// What a command leaves behind lives on, unless the command was asked to end or died of a signal.
    fn is_over(&self) -> bool {
        let is_cut_off = |status: ExitStatus| status.signal().is_some() || self.asked_by.is_some();
        self.status.is_some_and(|status| self.is_last || !is_cut_off(status))
    }

    fn heed_report(&mut self, report: &GuardReport) {
        match *report {
            GuardReport::Ready
            | GuardReport::Started(_)
            | GuardReport::NotStarted(..)
            | GuardReport::TerminalReturned
            | GuardReport::Paused(_) => {}
            GuardReport::Stopping => {
                self.asked_by = Some(Signal::TERM);
                self.is_asked_by_guard = true;
                if self.ending == Ending::ByItself {
                    self.ending = Ending::Lost;
                }
            }
            GuardReport::Ended(status) => self.heed_end(ExitStatus::from_raw(status)),
            GuardReport::NoneLeft => self.is_last = true,
        }
    }

    /// Without the guard process the command is a child of this one.
    fn heed_child(&mut self, child: Option<(Pid, WaitStatus)>) {
        if let Some((pid, status)) = child
            && pid == self.command
            && !status.stopped()
        {
            self.heed_end(ExitStatus::from_raw(status.as_raw()));
        }
    }

    fn heed_end(&mut self, status: ExitStatus) {
        self.status = Some(status);
        if self.is_over() {
            return;
        }
        let named = status.signal().and_then(Signal::from_named_raw);
        let signal = named.filter(|it| asks_to_end(*it)).or(self.asked_by);
        if !self.is_asked_by_guard {
            self.beyond_reach.warn_once(&self.family.signal_rest(signal.unwrap_or(Signal::TERM)));
        }
        let now = since_boot();
        self.warn_at = Some(now + REST_WARNING_AFTER);
        self.kill_at = Some(self.kill_at.unwrap_or(Duration::MAX).min(now + REST_DEADLINE));
    }

    /// SIGHUP, SIGUSR1 and SIGUSR2 make a service reload or rotate its logs, so they are for the command alone. The
    /// SIGHUP of a closed terminal is for all.
    fn pass_on(&mut self, signal: Signal) {
        let is_for_all = asks_to_end(signal) && signal != Signal::HUP;
        if is_for_all || signal == Signal::HUP && self.ready.is_terminal_closed() {
            return self.ask(signal);
        }
        if signal == Signal::HUP && self.ready.terminal.is_some() {
            // It may come a moment before the terminal is closed.
            self.look_at = Some(since_boot() + MOMENT);
        }
        let sent = self.handle.as_ref().map(|command| command.send(signal));
        if sent == Some(Err(rustix::io::Errno::PERM)) {
            self.beyond_reach.warn_once(&self.family.names());
        }
    }

    /// Asks the whole family to end.
    fn ask(&mut self, signal: Signal) {
        self.asked_by = Some(signal);
        self.beyond_reach.warn_once(&self.family.signal(signal));
    }

    async fn end_within(&mut self, span: Duration) {
        let kill_at = since_boot() + span;
        if self.is_guarded {
            self.asked_by = Some(Signal::TERM);
            self.ready.guard.order(Order::End { kill_at }).await;
        } else {
            self.ask(Signal::TERM);
            self.kill_at = Some(self.kill_at.unwrap_or(Duration::MAX).min(kill_at));
        }
    }

    async fn heed_loss(&mut self, what: &str, loss: &Loss, lock: &LockGuard) {
        self.is_reason_reported = true;
        let why = why(loss);
        if self.run.on_lost == OnLost::Warn {
            return say(&format!("{what} is lost, and the command runs on: {why}"));
        }
        say(&format!("{what} is lost, and the command is ended: {why}"));
        if self.ending == Ending::ByItself {
            self.ending = Ending::Lost;
        }
        let deadlines = deadlines(lock.trust(), self.stop_before);
        let left = deadlines.map(|it| it.kill_at.saturating_sub(since_boot()));
        self.end_within(left.unwrap_or_default().min(self.stop_before)).await;
    }

    /// The guard process may end the command before this one knows why.
    async fn report_reason(&mut self, lock: &LockGuard) {
        if self.ending != Ending::Lost || self.is_reason_reported {
            return;
        }
        let why = match timeout(MOMENT, lock.lost()).await {
            Ok(loss) => why(&loss),
            Err(_) => "`oarlock run` was suspended, and did not renew it in time".to_owned(),
        };
        say(&format!("{}: the lock was lost, and the command was ended: {why}", names(lock)));
    }

    fn warn_of_rest(&mut self) {
        self.warn_at = None;
        let left = self.family.names();
        if !left.is_empty() {
            let left = left.join(", ");
            say(&format!("the command has ended; the lock is kept until these have, too: {left}"));
        }
    }

    /// Without the guard process the command must not go on: nothing would end it with this process.
    async fn heed_missing_guard(&mut self, lock: &LockGuard) {
        self.is_guarded = false;
        self.is_asked_by_guard = false;
        std::mem::swap(&mut self.family, &mut self.ready.family);
        // SIGKILL to the group ends both.
        let command = async {
            while self.status.is_none() {
                let child = self.ready.children.next().await;
                self.heed_child(child);
            }
        };
        if timeout(MOMENT, command).await.is_err() {
            say("the guard process was killed, and the command is ended");
            let trusted = deadlines(lock.trust(), self.stop_before).map(|it| it.kill_at);
            let left = trusted.map_or(self.stop_before, |at| at.saturating_sub(since_boot()));
            self.end_within(left.min(self.stop_before)).await;
        }
    }

    /// Looks whether the family has ended, for which the guard process has no need.
    fn look(&mut self) {
        if self.family.names().is_empty() {
            self.is_last = true;
            // The guard process took the status with it.
            self.status.get_or_insert(ExitStatus::from_raw(UNKNOWN_STATUS));
        }
    }

    /// Does what a shell does when a job stops: one that wants the terminal gets it, if this process has it. In all
    /// other cases this process stops as well, so that the shell above it takes over.
    async fn heed_pause(&mut self, number: i32) {
        let known = [Signal::TSTP, Signal::TTIN, Signal::TTOU];
        let signal = known.into_iter().find(|signal| signal.as_raw() == number);
        let (Some(signal), Some(terminal)) = (signal, &self.ready.terminal) else { return };
        let mut wants_terminal = signal != Signal::TSTP;
        if !wants_terminal || !terminal.is_here() {
            wants_terminal |= self.return_terminal().await;
            // The kernel ignores it where no shell could continue this process.
            let _ = kill_current_process_group(signal);
            let _ = timeout(MOMENT, self.continues.recv()).await;
        }
        if wants_terminal && let Some(terminal) = &self.ready.terminal {
            terminal.pass_to(self.ready.guard.pid);
        }
        let _ = kill_process_group(self.ready.guard.pid, Signal::CONT);
    }

    /// Gets the terminal back. Only a process of the group that has it can pass it on. Whether the command had it.
    async fn return_terminal(&mut self) -> bool {
        let group = self.ready.guard.pid;
        let is_at = |terminal: &Terminal| terminal.is_at(group);
        if !self.is_guarded || !self.ready.terminal.as_ref().is_some_and(is_at) {
            return false;
        }
        self.ready.guard.order(Order::ReturnTerminal).await;
        let returned = async {
            loop {
                match self.ready.guard.next().await {
                    Some(GuardReport::TerminalReturned) | None => return,
                    Some(report) => self.heed_report(&report),
                }
            }
        };
        timeout(MOMENT, returned).await.is_ok()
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

/// Kills the processes that a dead guard process left behind, and waits until all have ended.
async fn kill_orphans(ready: &mut Ready) {
    let mut beyond_reach = ReachWarning::default();
    let ended = async {
        while !ready.family.names().is_empty() {
            beyond_reach.warn_once(&ready.family.kill());
            sleep(LOOK_EVERY).await;
        }
    };
    ready.children.beside(ended).await;
}

/// Exit code 1, for a command whose status is not known.
const UNKNOWN_STATUS: i32 = 1 << 8;

/// When a command has to end if the lock is not renewed again.
fn deadlines(trust: Trust, stop_before: Duration) -> Option<Deadlines> {
    let until = trust.until()?;
    let kill_before = (stop_before / 5).min(KILL_BEFORE_MAX);
    let before = |span| until.saturating_sub(span);
    Some(Deadlines { stop_at: before(stop_before), kill_at: before(kill_before) })
}

/// Why the lock is lost, in the words of the command line.
fn why(loss: &Loss) -> String {
    match loss {
        Loss::MaxHoldOver => "--max-hold is over".to_owned(),
        loss => loss.to_string(),
    }
}

pub(super) fn names(lock: &LockGuard) -> String {
    let names: Vec<&str> = lock.leases().iter().map(|lease| lease.lock.as_str()).collect();
    names.join(", ")
}
