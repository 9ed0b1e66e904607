//! Runs a scheduled job once per tick, although multiple hosts start it.

use std::future::pending;
use std::time::Duration;

use crate::client::Client;
use crate::clock::ms;
use crate::error::ClientError;
use crate::host::with_host;
use crate::lease_deadline::Trust;
use crate::lock::acquire_loop::{Acquire, AcquireLoopError};
use crate::lock::builder::TTL;
use crate::lock::default_owner;
use crate::lock::guard::LockGuard;
use crate::lock::keep_alive::LateRelease;
use crate::wire::{
    AcquireManyRequest, ClaimRequest, Lease, Once, Problem, Terms, TtlMs, WithTerms,
};

/// The longest TTL of a run. Half the period outlasts a short outage, but frees the lock of a dead
/// host for the next tick.
const TTL_MAX: Duration = Duration::from_mins(5);

impl Client {
    /// Returns the lock to the first program that starts a tick of this period. Returns `None` if
    /// this tick is running or has succeeded.
    ///
    /// The cluster decides which starts belong to one tick; `docs/guides/cron.md` says how late
    /// a start may be. The result is an error if no program does the job: the run of this tick has
    /// failed (`tick-failed`), or the lock is unavailable, as while the previous tick is running. To
    /// rerun a failed tick, take the lock with [`Client::lock`]; that does not count as a tick.
    ///
    /// Only [`LockGuard::release`] records the run as a success. Dropping the guard, as `?` or a
    /// panic does, reports a failure. If this future is dropped after the cluster has granted the
    /// lock, the lock is left to expire, and the tick fails then.
    ///
    /// ```no_run
    /// # async fn clean_up(token: u64) {}
    /// # async fn example(client: oarlock_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// if let Some(lock) = client.once("cron/cleanup", std::time::Duration::from_secs(600)).await? {
    ///     tokio::select! {
    ///         biased;
    ///         loss = lock.lost() => return Err(loss.into()),
    ///         () = clean_up(lock.token()) => lock.release().await?,
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn once(
        &self,
        name: impl Into<String>,
        every: Duration,
    ) -> Result<Option<LockGuard>, ClientError> {
        let mut request = AcquireManyRequest {
            locks: vec![ClaimRequest { name: name.into(), ..ClaimRequest::default() }],
            ttl_ms: TtlMs::Ms(ms((every / 2).clamp(TTL, TTL_MAX))),
            ..AcquireManyRequest::default()
        };

        // `false`: the request has no named holder, so the default owner is this process.
        default_owner::set_owner(&mut request, false, &self.options.identity);

        let options = Terms { once: Some(tick_of_now(every)), ..Terms::default() };

        // A tick never queues, so the callback for queue positions is empty.
        let mut on_queued = drop;
        let mut acquire = Acquire::new(self, WithTerms { request, terms: options }, &mut on_queued)
            .reporting_unused("the job did not start");
        match acquire.guard(|_| None, pending::<!>()).await {
            Ok(guard) => Ok(Some(guard.failing_on_drop())),
            Err(AcquireLoopError::Failed(ClientError::Refused(problem)))
                if is_tick_taken(&problem) =>
            {
                Ok(None)
            }
            // The grant has used up the tick.
            Err(AcquireLoopError::Unused(ClientError::Unknown(reason))) => {
                let advice = "to run this tick, acquire the lock without `once`";
                Err(ClientError::Unknown(reason.reword(|why| format!("{why}; {advice}"))))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Like [`Client::keep`], for the grant of a job. After a failure, the lock is left to expire,
    /// because a release would record a successful run. For the same reason, call
    /// [`LockGuard::stop_renewing`] if the job does not start.
    pub async fn keep_for_job(
        &self,
        leases: Vec<Lease>,
        trust: Trust,
        stop_before: Option<Duration>,
    ) -> Result<LockGuard, ClientError> {
        let trust = self.confirm_grant(&self.call(), &leases, trust, stop_before).await?;
        Ok(self.start_guard(leases, trust, stop_before, LateRelease::Harmless))
    }
}

/// The value of [`Terms::once`] for a job with this period that starts now. Retries of the request
/// must send the same value, so that a delay, such as that of a rate limit, does not move the start
/// to another tick.
pub fn tick_of_now(every: Duration) -> Once {
    Once::new(ms(every), with_host(|host| host.since_epoch()).map(ms))
}

/// Whether the rejection of a scheduled start means that its tick is running or has succeeded.
/// After any other rejection, no client does the job.
pub fn is_tick_taken(problem: &Problem) -> bool {
    problem.kind == "tick-done"
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::Tick;

    #[test]
    fn previous_run_or_minimum_hold_does_not_count_as_tick() {
        let mut held = Problem::new("lock-held", "t", 409, "d".to_owned());
        held.in_shortest_hold = true;
        held.tick = Some(Tick::default().into());
        assert!(!is_tick_taken(&held));
    }
}
