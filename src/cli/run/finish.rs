//! What `oarlock run` does after its command: it keeps the lock for `--at-least`, releases it, and says how all ended.

use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use oarlock_client::wire::Problem;
use oarlock_client::{Client, ClientError, LockGuard, since_boot, sleep_until};
use rustix::process::{Signal, kill_current_process_group};
use tokio::time::timeout;

use crate::cli::Failure;
use crate::cli::output::time_format::span_ms;
use crate::cli::run::setup::interruption;
use crate::cli::run::supervise::{CommandEnd, Ending, names};
use crate::cli::run::terminal::Terminal;
use crate::cli::run::{LOST, OnLost, TOO_LONG, say};
use crate::cli::signals::{Signals, asks_to_end, exit_code};

/// How long a cluster that does not answer holds up the exit.
const DEADLINE: Duration = Duration::from_secs(5);
/// Time for an answer about a lock that is nearly over.
const DEADLINE_MIN: Duration = Duration::from_secs(1);

/// What the end of a command has to say about its lock.
pub(super) type Gone = Option<Box<Problem>>;

/// Keeps the lock until that time since boot, or until a signal or an operator ends that, and releases it. Returns how
/// the lock ended if that was before the end of the command.
pub(super) async fn give_back(
    client: &Client,
    lock: LockGuard,
    keep_until: Duration,
    signals: &mut Signals,
    terminal: Option<&Terminal>,
) -> Gone {
    if since_boot() >= keep_until {
        return release(lock).await;
    }
    let gone = end_of(client, &lock).await;
    if gone.is_none() {
        tokio::select! {
            () = sleep_until(keep_until) => {}
            _ = interruption(signals, terminal) => {}
            _ = lock.lost() => {}
        }
    }
    if release(lock).await.is_some() && gone.is_none() {
        say("the lock ended before --at-least was over, and after the command");
    }
    gone
}

/// Asks the cluster whether the lock is held.
async fn end_of(client: &Client, lock: &LockGuard) -> Gone {
    for lease in lock.leases() {
        if let Ok(Err(error)) = timeout(DEADLINE, client.renew(&lease.lease_id)).await
            && let Some(gone) = as_end(error)
        {
            return Some(gone);
        }
    }
    None
}

/// Gives the locks back. Returns how they ended if that was before.
pub(super) async fn release(lock: LockGuard) -> Gone {
    let left = lock.trust().left().unwrap_or(DEADLINE);
    let is_held = lock.is_held();
    let names = names(&lock);
    let why = match timeout(left.clamp(DEADLINE_MIN, DEADLINE), lock.release()).await {
        Ok(Ok(())) => return None,
        Ok(Err(error)) => {
            let why = error.to_string();
            if let Some(gone) = as_end(error) {
                // A command may hand its lock over.
                return Some(gone).filter(|gone| gone.how.as_deref() != Some("handed-over"));
            }
            format!(": {why}")
        }
        Err(_) => String::new(),
    };
    if is_held {
        let left = span_ms(left.as_secs() * 1_000 + 1_000);
        say(&format!("no node confirmed the release; {names} is free within {left}{why}"));
    }
    None
}

pub(super) fn as_end(error: ClientError) -> Gone {
    match error {
        ClientError::Refused(problem)
            if ["lease-gone", "lease-unknown"].contains(&problem.kind.as_str()) =>
        {
            Some(problem)
        }
        _ => None,
    }
}

/// Says how the command and its lock ended, where the status of the command does not show it.
pub(super) fn result(ended: CommandEnd, gone: Gone, names: &str, on_lost: OnLost) -> Failure {
    if let (Some(gone), Ending::ByItself) = (gone, ended.ending) {
        let why = &gone.detail;
        let text = format!("{names}: the lock was lost before the command had ended: {why}");
        if on_lost == OnLost::End {
            return Failure::exit(LOST, text).with_result();
        }
        say(&text);
    }
    match ended.ending {
        Ending::ByItself => of_status(ended.status, ended.had_terminal),
        Ending::Lost => Failure::status(LOST),
        Ending::TooLong => Failure::status(TOO_LONG),
    }
}

/// Ends this process as the command ended.
fn of_status(status: ExitStatus, had_terminal: bool) -> Failure {
    let Some(number) = status.signal() else {
        let code = status.code().and_then(|code| u8::try_from(code).ok());
        return Failure::status(code.unwrap_or(1));
    };
    match Signal::from_named_raw(number) {
        Some(signal) if asks_to_end(signal) => {
            if had_terminal && matches!(signal, Signal::INT | Signal::QUIT) {
                // The script around this process would have got the key, too.
                let _ = kill_current_process_group(signal);
            }
            Failure::status(0).by_signal(signal)
        }
        Some(signal) => {
            if signal != Signal::PIPE {
                say(&format!("signal {number} ended the command"));
            }
            Failure::status(exit_code(signal))
        }
        None => Failure::status(u8::try_from(128 + number).unwrap_or(1)),
    }
}
