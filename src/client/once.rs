//! A job that one of several programs does in each period.

use std::time::Duration;

use crate::client::Client;
use crate::error::{AcquireError, ClientError};
use crate::guard::LockGuard;
use crate::lock::TTL;
use crate::owner;
use crate::time::ms;
use crate::wire::{AcquireManyRequest, Cause, ClaimRequest, Terms, TtlMs, WithTerms};

impl Client {
    /// Returns a lock to the first program that asks in a period, and `None` to the others: the job runs, or is done.
    ///
    /// The lock stays closed for nine tenths of `every` after its grant, however short the job is, and for as long as the
    /// job runs. The last tenth keeps a timer that drifts from missing its next tick. A frozen lock is an error, because
    /// no program does the job then.
    ///
    /// ```no_run
    /// # async fn clean_up(token: u64) {}
    /// # async fn example(client: oarlock_client::Client) -> Result<(), oarlock_client::ClientError> {
    /// if let Some(lock) = client.once("cron/cleanup", std::time::Duration::from_secs(600)).await? {
    ///     clean_up(lock.token()).await;
    ///     lock.release().await?;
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
            ttl_ms: TtlMs::Ms(ms(TTL)),
            ..AcquireManyRequest::default()
        };
        owner::sign(&mut request, false, &self.options.identity);
        let terms = Terms { min_hold_ms: Some(ms(shortest_hold(every))), ..Terms::default() };
        match self.acquire_locks(WithTerms { request, terms }, |_| {}).await {
            Ok((granted, trust)) => self.keep(granted.leases, trust, None).await.map(Some),
            Err(failed) if is_done_by_another(&failed) => Ok(None),
            Err(failed) => Err(failed.error),
        }
    }
}

/// The shortest hold with which a job runs once in each period of this length, as [`Client::once`] sets it.
pub fn shortest_hold(every: Duration) -> Duration {
    every / 10 * 9
}

/// A lock that is closed because its holder was lost says nothing about the job.
fn is_done_by_another(failed: &AcquireError) -> bool {
    let ClientError::Refused(problem) = &failed.error else { return false };
    let is_closed = problem.why.as_ref().is_some_and(|why| why.cause == Cause::LockDelay);
    problem.kind == "lock-held" && (!is_closed || failed.extensions.in_shortest_hold)
}
