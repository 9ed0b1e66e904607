//! `oarlock run --probe` without a command: holds the lock on behalf of another process, which
//! polls `/leader`.
//!
//! That process is not terminated when the lock is lost, so it must check `/leader` before each
//! unit of work.
//!
//! A crashed application must not stay the leader while healthy replicas idle. The sidecar
//! therefore campaigns only while the readiness check passes. A standby leaves the queue at the
//! first failure. The leader waits for `--release-after`, because an application that is shutting
//! down also fails the check, and may still be finishing its work.

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use oarlock_client::{Client, LockGuard, since_boot};
use rustix::process::Signal;
use tokio_util::sync::CancellationToken;

use crate::cli::CliError;
use crate::cli::cluster::caller::Caller;
use crate::cli::cluster::diagnosis;
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::output::time_format::span;
use crate::cli::run::acquire::AcquireContext;
use crate::cli::run::finish::release;
use crate::cli::run::probe_server::Probe;
use crate::cli::run::readiness::ReadinessCheck;
use crate::cli::run::setup::interruption;
use crate::cli::run::supervise::names;
use crate::cli::run::{RunArgs, log_line, renewals};
use crate::cli::signals::{FORWARDED_SIGNALS, Signals};

/// Acquires the lock, and queues for it again after each loss, until a signal arrives or the
/// request is rejected.
pub(super) async fn campaign(
    globals: &GlobalArgs,
    run: &RunArgs,
    caller: Caller,
    stop_before: Duration,
    probe: &Probe,
) -> CliError {
    let client = globals.client();
    let readiness = &run.probe.readiness;
    let mut signals = Signals::register(&FORWARDED_SIGNALS);
    loop {
        probe.leave();
        tokio::select! {
            signal = interruption(&mut signals, None) => return CliError::status(0).by_signal(signal),
            () = wait_until_ready(readiness) => {}
        }
        let withdrawn = CancellationToken::new();
        let mut context = AcquireContext {
            client: &client,
            until: since_boot().saturating_add(run.wait),
            stop_before,
            signals: &mut signals,
            terminal: None,
            probe,
            withdrawn: &withdrawn,
        };
        let taking =
            diagnosis::with_diagnosis(globals, Box::pin(run.take(caller.clone(), &mut context)));
        let taken = tokio::select! {
            taken = taking => taken,
            never = withdraw_on_failure(readiness, &withdrawn) => match never {},
        };
        let lock = match taken {
            Ok((lock, _)) => lock,
            Err(failure) if withdrawn.is_cancelled() && failure.signal.is_none() => continue,
            Err(failure) => return run.exit_without_lock(&client, failure).await,
        };
        // The application may have failed since the last check.
        let signal = if readiness.passes().await {
            lead(&client, run, &lock, stop_before, probe, &mut signals).await
        } else {
            None
        };
        probe.leave();
        release(lock).await;
        if let Some(signal) = signal {
            return CliError::status(0).by_signal(signal);
        }
    }
}

async fn wait_until_ready(readiness: &ReadinessCheck) {
    if !readiness.passes().await {
        log_line("the application is not ready; this instance joins the queue once it is");
        readiness.until_passing().await;
    }
}

async fn withdraw_on_failure(
    readiness: &ReadinessCheck,
    withdrawn: &CancellationToken,
) -> Infallible {
    readiness.until_failing_for(Duration::ZERO).await;
    withdrawn.cancel();
    pending().await
}

/// Reports this instance as the leader until it has to release the lock. Returns the signal if that
/// was the cause.
async fn lead(
    client: &Client,
    run: &RunArgs,
    lock: &LockGuard,
    stop_before: Duration,
    probe: &Probe,
    signals: &mut Signals,
) -> Option<Signal> {
    let names = names(lock);
    log_line(&format!("{names}: this instance is the leader, with fencing token {}", lock.token()));
    let release_after = run.probe.release_after.unwrap_or(run.ttl);
    tokio::select! {
        signal = interruption(signals, None) => return Some(signal),
        loss = lock.lost() => {
            log_line(&format!("{names}: the lock was lost; rejoining the queue: {loss}"));
        }
        () = run.probe.readiness.until_failing_for(release_after) => {
            let time = span(release_after);
            log_line(&format!("{names}: the application has not been ready for {time}; releasing the lock"));
        }
        never = probe.lead(lock) => match never {},
        never = renewals::report_failures(client, lock, stop_before) => match never {},
    }
    None
}
