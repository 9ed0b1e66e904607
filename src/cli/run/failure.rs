//! Ends the leases of a command that has not succeeded, with one failure report.
//!
//! A release would lose two protections. A command that was stopped may have left work running,
//! such as a statement in a database, so its lock-delay has to apply. With `--on-failure keep`, the
//! lock has to stay held until a person releases it. The cluster does both when it applies the
//! report.
//!
//! A report that fails is never followed by a release, which would count as a success. The leases are
//! left to expire, which starts their lock-delay.

use std::os::unix::process::ExitStatusExt;
use std::time::Duration;

use oarlock_client::wire::{FailedLeaseStatus, FailureResponse, Lease, WorkResult};
use oarlock_client::{Client, ClientError, LockGuard};
use tokio::time::timeout_at;

use crate::cli::cluster::LINEARIZABLE;
use crate::cli::flags::holder::{self, quoted};
use crate::cli::output::time_format::span;
use crate::cli::run::finish::{
    LockLoss, as_loss, describe_expiry, describe_failed_keep, release_deadline,
};
use crate::cli::run::log_line;
use crate::cli::run::retry::Retrier;
use crate::cli::run::state_machine::{CommandExit, ExitCause, StopRequest};
use crate::cli::run::supervise::lock_names;

/// The highest signal number of any supported system. A shell whose child is killed by signal N
/// exits with 128 + N.
const SIGNAL_MAX: i32 = 64;

/// How the work under a lock has ended without success.
pub(super) struct Failure {
    pub(super) result: WorkResult,
    reason: String,
    /// The locks stay held until a person releases them.
    pub(super) keeps_lock: bool,
}

impl Failure {
    /// Returns the failure of a command, or `None` if it has succeeded.
    pub(super) fn of_command(exit: CommandExit, keeps_lock: bool) -> Option<Self> {
        let code = exit.status.code().unwrap_or(1);
        let mut result = WorkResult::Stopped;
        let reason = match (exit.cause, exit.request, exit.status.signal()) {
            // The exit code of a command that was asked to stop may be that of a signal handler.
            (_, Some(StopRequest::GaveWay), _) => "the command gave way to a waiter".to_owned(),
            (ExitCause::TooLong, ..) => "the command exceeded --at-most".to_owned(),
            (_, Some(StopRequest::Canceled), _) => "the command was told to terminate".to_owned(),
            // The command is stopped before its lease ends, so a lock that counts as lost can often
            // still be kept. The cluster decides that.
            (ExitCause::Lost, ..) => "a lock or the freeze of the command was lost".to_owned(),
            (_, Some(StopRequest::WatchdogKilled), _) => {
                "the watchdog of the command was killed".to_owned()
            }
            (_, _, Some(signal)) => format!("the command was killed by signal {signal}"),
            (_, None, None) if code == 0 => return None,
            _ if code == 0 => "Ctrl-C interrupted the command before its work was done".to_owned(),
            // Ctrl-C is no cancellation: the command may continue, as `psql` does, and fail later.
            (_, request, None) => {
                if request.is_none() && !(1..=SIGNAL_MAX).contains(&(code - 128)) {
                    result = WorkResult::Failed;
                }
                format!("the command failed with exit code {code}")
            }
        };
        Some(Self { result, reason, keeps_lock })
    }

    /// Returns the failure of work that was interrupted, and whose locks are not kept.
    pub(super) fn stopped(reason: impl Into<String>) -> Self {
        Self { result: WorkResult::Stopped, reason: reason.into(), keeps_lock: false }
    }

    /// Releases the locks or, with `keeps_lock`, leaves them held until a person releases them.
    /// Returns the loss if the cluster says that a lock had already ended, and otherwise `None`.
    /// `lock_delay` is the value of `--lock-delay`.
    pub(super) async fn report(
        &self,
        client: &Client,
        lock: LockGuard,
        lock_delay: Option<Duration>,
        holder_name: Option<&str>,
        retrier: &mut Retrier<'_>,
    ) -> LockLoss {
        let is_stopped = self.result == WorkResult::Stopped;
        let lock_delay = lock_delay.filter(|delay| is_stopped && !delay.is_zero());
        let send = async || lock.report_failure(self.result, &self.reason, self.keeps_lock).await;

        // The report is retried if it keeps the lock, or starts a lock-delay on a lock that is
        // still held (the expiry of a lost lock starts the delay anyway). Otherwise it gets only as
        // much time as a release. A lost lock is not renewed, so its retries end with its lease.
        let deadline = release_deadline(&lock);
        let result = if self.keeps_lock || (lock_delay.is_some() && lock.is_held()) {
            retrier.retry(&lock, send).await
        } else {
            let timed_out = || Err(ClientError::Unknown("the request timed out".into()));
            timeout_at(deadline, send()).await.unwrap_or_else(|_| timed_out())
        };
        let error = match result {
            Ok(response) => {
                // The cluster has applied any lock-delay that the command has from its named
                // holder's grant. The response omits it, so it is looked up only to tell the user.
                let may_inherit_delay = is_stopped && holder_name.is_some() && !self.keeps_lock;
                if may_inherit_delay && lock_delay.is_none() {
                    let _ = timeout_at(deadline, self.log_inherited_delays(client, &lock)).await;
                }
                return self.log_results(lock.leases(), response, lock_delay);
            }
            Err(error) => error,
        };

        // A lost lock has already been reported, so it is mentioned only if it was to be kept.
        if self.keeps_lock || lock.is_held() {
            log_line(&self.describe_unconfirmed(&lock, &error));
        }
        lock.stop_renewing();
        None
    }

    /// Tells the user about a lock-delay that the command has from `oarlock acquire --lock-delay`. The
    /// response to the report does not mention it.
    async fn log_inherited_delays(&self, client: &Client, lock: &LockGuard) {
        for lease in lock.leases() {
            if let Ok(inspected) = client.inspect(&lease.lock, LINEARIZABLE).await
                && let Some(delay_ms) = inspected.lock_delay_ms.filter(|delay_ms| *delay_ms > 0)
            {
                self.log_delay(&lease.lock, Duration::from_secs(delay_ms.div_ceil(1_000)));
            }
        }
    }

    fn log_delay(&self, name: &str, delay: Duration) {
        log_line(&format!("{name} is in lock-delay for {}, because {}", span(delay), self.reason));
    }

    /// Tells the user about each lock that stays unavailable, or that could not be kept locked as
    /// requested. Returns the first rejection which shows that a lock had already been lost.
    fn log_results(
        &self,
        leases: &[Lease],
        response: FailureResponse,
        lock_delay: Option<Duration>,
    ) -> LockLoss {
        let reason = &self.reason;
        let mut first_loss = None;
        for (lease, result) in leases.iter().zip(response.leases) {
            let name = &lease.lock;
            if result.status == FailedLeaseStatus::Kept {
                let release = release_command(name);
                log_line(&format!(
                    "{name} stays locked, because {reason}; fix it with `oarlock run --repair`, or release it: {release}"
                ));
            } else if let Some(problem) = result.problem {
                let error = ClientError::Refused(Box::new(problem));
                if self.keeps_lock {
                    log_line(&format!("cannot keep {name} locked: {error}"));
                }
                first_loss = first_loss.or(as_loss(error));
            } else if self.keeps_lock {
                log_line(&format!("cannot keep {name} locked: it had already been released"));
            } else if let Some(delay) = lock_delay {
                self.log_delay(name, delay);
            }
        }
        first_loss
    }

    /// Describes what happens to the locks after a report that no node has confirmed.
    fn describe_unconfirmed(&self, lock: &LockGuard, error: &ClientError) -> String {
        let names = lock_names(lock);
        if self.keeps_lock {
            return describe_failed_keep(lock, &names, error);
        }

        let expiry = describe_expiry(lock);
        format!(
            "{names} is not released, because the failure was not recorded; it {expiry}: {error}"
        )
    }
}

/// Returns the command that releases a kept lock. A release under a holder name leaves the lock
/// alone, so the command must not inherit a name if it is pasted into the same shell.
pub(super) fn release_command(lock: &str) -> String {
    let command = format!("oarlock release {}", quoted(lock));
    if std::env::var_os(holder::VARIABLE).is_some_and(|name| !name.is_empty()) {
        return format!("env -u {} {command}", holder::VARIABLE);
    }
    command
}

#[cfg(test)]
mod tests {
    use std::process::ExitStatus;

    use super::*;

    fn exit_with(raw_status: i32) -> CommandExit {
        CommandExit {
            status: ExitStatus::from_raw(raw_status),
            cause: ExitCause::ByItself,
            request: None,
        }
    }

    /// Returns the result under `--on-failure keep`, and whether the lock is kept.
    fn classify(exit: CommandExit) -> Option<(WorkResult, bool)> {
        let failure = Failure::of_command(exit, true)?;
        Some((failure.result, failure.keeps_lock))
    }

    #[test]
    fn only_exit_code_of_signal_counts_as_stopped() {
        assert_eq!(classify(exit_with(0)), None);
        for code in [1, 124, 128, 193, 255] {
            assert_eq!(classify(exit_with(code << 8)), Some((WorkResult::Failed, true)), "{code}");
        }
        for code in [129, 137, 143, 192] {
            assert_eq!(classify(exit_with(code << 8)), Some((WorkResult::Stopped, true)), "{code}");
        }
        assert_eq!(classify(exit_with(9)), Some((WorkResult::Stopped, true)));
    }

    #[test]
    fn signalled_command_is_stopped_despite_exit_code_0() {
        for (cause, request) in [
            (ExitCause::TooLong, None),
            (ExitCause::TooLong, Some(StopRequest::Canceled)),
            (ExitCause::Lost, None),
            (ExitCause::Lost, Some(StopRequest::Canceled)),
            (ExitCause::ByItself, Some(StopRequest::Interrupted(2))),
            (ExitCause::ByItself, Some(StopRequest::WatchdogKilled)),
            (ExitCause::ByItself, Some(StopRequest::Canceled)),
        ] {
            let exit = CommandExit { cause, request, ..exit_with(0) };
            assert_eq!(classify(exit), Some((WorkResult::Stopped, true)), "{exit:?}");
        }
    }

    #[test]
    fn any_failure_after_ctrl_c_is_stop_that_keeps_lock() {
        for status in [2, 130 << 8, 1 << 8] {
            let exit =
                CommandExit { request: Some(StopRequest::Interrupted(2)), ..exit_with(status) };
            assert_eq!(classify(exit), Some((WorkResult::Stopped, true)), "{status}");
        }
    }
}
