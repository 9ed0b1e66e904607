//! `oarlock run --probe` without a command: holds the lock for a program beside it, which asks `/leader`.
//!
//! Nothing ends that program when the lock is lost. It has to ask again before each piece of work.

use std::time::Duration;

use oarlock_client::since_boot;

use crate::cli::Failure;
use crate::cli::cluster::caller::Caller;
use crate::cli::cluster::diagnosis;
use crate::cli::cluster::global_args::Target;
use crate::cli::run::acquire::Asking;
use crate::cli::run::finish::release;
use crate::cli::run::probe::Probe;
use crate::cli::run::setup::interruption;
use crate::cli::run::supervise::names;
use crate::cli::run::{Run, say};
use crate::cli::signals::{Signals, TO_PASS_ON};

/// Stands for the lock, and again after each loss, until a signal or a refusal ends that.
pub(super) async fn stand(
    target: &Target,
    run: &Run,
    caller: Caller,
    stop_before: Duration,
    probe: &Probe,
) -> Failure {
    let client = target.client();
    let mut signals = Signals::of(&TO_PASS_ON);
    loop {
        let until = since_boot().saturating_add(run.wait);
        let mut asking = Asking {
            client: &client,
            until,
            stop_before,
            signals: &mut signals,
            terminal: None,
            probe,
        };
        let taking = diagnosis::explained(target, Box::pin(run.take(caller.clone(), &mut asking)));
        let lock = match taking.await {
            Ok((lock, _)) => lock,
            Err(failure) => return run.not_taken(&client, failure).await,
        };
        say(&format!("{}: this instance leads, with token {}", names(&lock), lock.token()));
        let signal = tokio::select! {
            signal = interruption(&mut signals, None) => Some(signal),
            loss = lock.lost() => {
                say(&format!("{}: the lock is lost, and this instance stands again: {loss}", names(&lock)));
                None
            }
            never = probe.lead(&lock) => match never {},
        };
        probe.leave();
        release(lock).await;
        if let Some(signal) = signal {
            return Failure::status(0).by_signal(signal);
        }
    }
}
