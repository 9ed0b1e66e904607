//! Logs when `oarlock run` cannot renew its lock.
//!
//! The guard retries a renewal silently until it gives the lock up. Without this warning, the first
//! sign of an outage in the job's log would be the SIGTERM.

use std::future::pending;
use std::time::Duration;

use oarlock_client::{Client, LockGuard, since_boot};
use tokio::time::sleep;

use crate::cli::output::time_format::span;
use crate::cli::run::log_line;
use crate::cli::run::supervise::lock_names;

/// A renewal that takes less time than this is not reported as failed.
const TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// Logs the first failed renewal of each outage, and the end of the outage.
pub(super) async fn report_failures(client: &Client, lock: &LockGuard, stop_before: Duration) -> ! {
    let mut renewals = lock.renewals();
    let mut is_outage_reported = false;
    loop {
        tokio::select! {
            biased;
            renewal = renewals.next() => {
                // The renewals end when the lock is lost, which the caller reports.
                if renewal.is_none() {
                    pending::<!>().await;
                }
                if is_outage_reported {
                    is_outage_reported = false;
                    log_line(&format!("{}: the lock was renewed", lock_names(lock)));
                }
            }
            Some(message) = diagnose_overdue(client, lock, stop_before), if !is_outage_reported => {
                is_outage_reported = true;
                log_line(&message);
            }
        }
    }
}

/// Waits until the guard's next renewal is overdue, and describes why renewing fails. Returns
/// `None` for a lease that needs no renewals.
async fn diagnose_overdue(
    client: &Client,
    lock: &LockGuard,
    stop_before: Duration,
) -> Option<String> {
    // The guard gives the lock up `stop_before` ahead of the lease's deadline. A lease without a
    // deadline needs no renewals.
    let lost_at = lock.trust().until()?.saturating_sub(stop_before);

    // The guard starts to renew after half of the time until `lost_at`, and gets one more eighth to
    // succeed. If it does, the caller drops this future.
    let eighth = lost_at.saturating_sub(since_boot()) / 8;
    sleep(5 * eighth).await;

    // Without an error, the renewal may only be slow.
    if lock.renewal_error().is_none() {
        sleep(eighth.max(TIMEOUT_MIN)).await;
    }
    let silence = || client.quorum_hint().unwrap_or("the request timed out").to_owned();
    let reason = lock.renewal_error().unwrap_or_else(silence);

    let names = lock_names(lock);
    let time_left = span(lost_at.saturating_sub(since_boot()));
    Some(format!("{names}: cannot renew the lock, retrying for another {time_left}: {reason}"))
}
