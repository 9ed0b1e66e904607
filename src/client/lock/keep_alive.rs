//! The keep-alive task, which renews a guard's leases, detects their loss and releases them.
//!
//! The application needs time to stop its work before another client can acquire the lock. The task
//! therefore reports a loss some time (the notice) before the local deadline, and starts each
//! renewal halfway to that point. After a loss it does not release until the guard is released or
//! dropped, because the work may still be running.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use oarlock_text::escape::escape_line;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::acquire::cleanup::CleanupGuard;
use crate::call::{Call, RESEND_INTERVAL};
use crate::client::Client;
use crate::clock::{ms, since_boot, sleep_until};
use crate::error::ClientError;
use crate::lease_deadline::Trust;
use crate::wire::{FailureRequest, Lease, Problem, Wanted, WorkResult};

/// Renewal interval for a lock without a TTL, which serves only to detect a force-release.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum time between two renewals or renewal attempts.
const INTERVAL_MIN: Duration = Duration::from_millis(5);
/// Minimum renewal interval for which renewals are aligned; see [`align_renewal`].
const ALIGNED_INTERVAL_MIN: Duration = Duration::from_millis(200);
/// Minimum number of resend intervals in the time that a renewal has to succeed. With six, an attempt
/// follows in time after an outage of a quarter of the TTL.
const RESENDS_MIN: u32 = 6;

/// The reason why the application no longer holds a lock, as its lock guard reports it.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum Loss {
    /// The cluster ended the lease. The problem's `how` field gives the cause, such as `forced` or
    /// `expired`.
    Ended(Box<Problem>),
    /// No node confirmed a renewal in time. Contains the last error.
    NotRenewed(String),
    /// The requested maximum hold time is about to elapse, and renewals cannot extend it.
    MaxHoldOver,
    /// The application released the lock or dropped its guard.
    Released,
    /// The application has reported a failure, or has stopped the renewals without a release.
    RenewalsStopped,
}

impl Loss {
    /// The operator's reason, if the lock was force-released.
    pub fn force_reason(&self) -> Option<&str> {
        let Self::Ended(problem) = self else { return None };
        problem.force_reason()
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ended(problem) => f.write_str(&escape_line(&problem.detail)),
            Self::NotRenewed(reason) => {
                write!(f, "the lease could not be renewed in time: {reason}")
            }
            Self::MaxHoldOver => f.write_str("the maximum hold time (max_hold) is about to elapse"),
            Self::Released => f.write_str("the lock was released"),
            Self::RenewalsStopped => f.write_str("the application no longer renews the lock"),
        }
    }
}

impl std::error::Error for Loss {}

/// A guard's request that its keep-alive task release the locks.
pub(crate) struct ReleaseRequest {
    /// The reason of the failure report that takes the place of the release, if the work has failed.
    pub(crate) failure: Option<&'static str>,
    pub(crate) result_sender: oneshot::Sender<Result<(), ClientError>>,
    /// Counts the release as pending, so that a program can wait for it with
    /// [`Client::given_back`] before it exits.
    pub(crate) cleanup_guard: CleanupGuard,
}

/// Maximum head start of the keep-alive task over the fallback timer. The task's report is
/// preferred because it has the precise reason.
const REPORT_HEAD_START_MAX: Duration = Duration::from_millis(100);

/// Time for which a release that no node has received is retried. Leases do not age without a
/// quorum, so their TTL is no bound.
const RELEASE_RETRY_MAX: Duration = Duration::from_hours(24);

/// Whether a release that arrives long after its guard has ended can do harm.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LateRelease {
    /// No other acquire can return the guard's leases.
    Harmless,
    /// A later acquire may return the same leases, and a late release would end that use.
    Harmful,
}

/// The state that the client's keep-alive task publishes to a lock guard: the local lease deadline,
/// whether the lock was lost, and whether another client is waiting for it.
#[derive(Debug, Clone)]
pub(crate) struct GuardState {
    pub(crate) lease_deadline: Trust,
    /// Time at which the locks are treated as lost even without a report from the task, whose
    /// runtime may be busy.
    pub(crate) assume_lost_at: Option<Duration>,
    /// Whether renewals succeed but no longer extend the deadline, because the lease has a maximum
    /// hold time.
    pub(crate) is_at_max_hold: bool,
    pub(crate) loss: Option<Loss>,
    /// The last error since the last successful renewal.
    pub(crate) renewal_error: Option<String>,
    /// Another client's request for one of the locks.
    pub(crate) competing_request: Option<Wanted>,
}

/// Result of a renewal: the new local deadline, and a competing request if there is one.
pub(crate) type Renewed = (Trust, Option<Wanted>);

impl GuardState {
    fn new(lease_deadline: Trust, competing_request: Option<Wanted>, plan: RenewalPlan) -> Self {
        // The task reports a loss at `lost_at`. Give it a head start over the timer, but leave most
        // of the notice to the application. A lease without expiry is never lost by time.
        let mut assume_lost_at = None;
        if let Some(lost_at) = plan.lost_at
            && let Some(until) = lease_deadline.until()
        {
            let head_start = (until.saturating_sub(lost_at) / 8).min(REPORT_HEAD_START_MAX);
            assume_lost_at = Some(lost_at + head_start);
        }

        Self {
            lease_deadline,
            assume_lost_at,
            is_at_max_hold: false,
            loss: None,
            renewal_error: None,
            competing_request,
        }
    }

    /// Whether the locks count as lost by now, even without a report from the task.
    pub(crate) fn is_overdue(&self) -> bool {
        self.assume_lost_at.is_some_and(|assume_lost_at| since_boot() >= assume_lost_at)
    }

    /// The loss to report when the time for a renewal has run out, whichever timer notices it.
    /// At the maximum hold time, `reason` is irrelevant, because no renewal would have helped.
    pub(crate) fn loss_by_timeout(&self, reason: String) -> Loss {
        if self.is_at_max_hold { Loss::MaxHoldOver } else { Loss::NotRenewed(reason) }
    }
}

/// The client's background task that renews the leases of a lock guard while the application holds
/// it. It notifies the guard if the lock is lost.
pub(crate) struct KeepAlive {
    client: Client,
    lease_ids: Arc<[String]>,
    stop_before: Option<Duration>,
    first_plan: RenewalPlan,
    state: watch::Sender<GuardState>,
}

/// The schedule of the keep-alive task's next lease renewal, in time since boot: when to send it,
/// and when to report the lock as lost if it has not succeeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct RenewalPlan {
    renew_at: Duration,
    /// The lock is reported as lost at this time unless the renewal has succeeded.
    lost_at: Option<Duration>,
    /// Time between `lost_at` and the local deadline.
    notice: Duration,
}

impl RenewalPlan {
    /// Plans when to renew a lease, and when to report it as lost. The notice is the time between
    /// that report and the deadline, in which the work can stop; `stop_before` is the notice that
    /// the application asked for.
    ///
    /// The renewal starts after a third of the TTL at most. By default, it has another third to succeed.
    ///
    /// The times count from the request that yielded the deadline, so a slow response does not
    /// shorten the time that the next renewal has.
    ///
    /// The notice is at least that of the previous plan. Renewals do not extend a maximum hold
    /// time, so a notice computed as a fraction of the remaining time would shrink to zero.
    fn new(
        lease_deadline: Trust,
        stop_before: Option<Duration>,
        previous_notice: Duration,
    ) -> Self {
        let start = lease_deadline.counted_from;

        // A lease without expiry is renewed only to detect a force release.
        let Some(until) = lease_deadline.until() else {
            return Self {
                renew_at: start + POLL_INTERVAL,
                lost_at: None,
                notice: previous_notice,
            };
        };

        // A notice of more than half would leave too little time for the renewal.
        let remaining = until.saturating_sub(start);
        let notice = stop_before.unwrap_or(remaining / 3).min(remaining / 2).max(previous_notice);
        let lost_at = until.saturating_sub(notice);

        let interval = (lost_at.saturating_sub(start) / 2).min(remaining / 3);
        let renew_at = start + interval.max(INTERVAL_MIN);
        Self { renew_at, lost_at: Some(lost_at), notice }
    }

    /// The time between two attempts of the renewal at one node.
    fn resend_interval(self) -> Duration {
        let time_to_succeed = self.lost_at.unwrap_or(Duration::MAX).saturating_sub(self.renew_at);
        (time_to_succeed / RESENDS_MIN).clamp(INTERVAL_MIN, RESEND_INTERVAL)
    }
}

/// Whether a guard with this deadline would report the loss of its locks immediately.
pub(crate) fn counts_as_lost(lease_deadline: Trust, stop_before: Option<Duration>) -> bool {
    let plan = RenewalPlan::new(lease_deadline, stop_before, Duration::ZERO);
    plan.lost_at.is_some_and(|lost_at| since_boot() >= lost_at)
}

/// Whether a renewal extended the deadline by less than half the elapsed time, which indicates that
/// the maximum hold time caps it.
fn is_capped(old_deadline: Trust, new_deadline: Trust, elapsed: Duration) -> bool {
    let (Some(old_until), Some(new_until)) = (old_deadline.until(), new_deadline.until()) else {
        return false;
    };
    new_until.saturating_sub(old_until) < elapsed / 2
}

/// Rounds `renew_at` down to a grid that all of the client's locks with this TTL share. Aligned
/// renewals are batched into the same packets, log entries and fsyncs. `phase` is random per
/// client, so that different clients do not align.
fn align_renewal(now: Duration, renew_at: Duration, phase: Duration) -> Duration {
    // The step of the grid is the renewal interval. The intervals of equal locks differ by a few
    // milliseconds, so keep only the five most significant bits.
    let interval_ms = ms(renew_at.saturating_sub(now));
    let low_bits = u64::MAX.checked_shr(interval_ms.leading_zeros() + 5).unwrap_or_default();
    let step_ms = interval_ms & !low_bits;
    if step_ms < ms(ALIGNED_INTERVAL_MIN) {
        return renew_at;
    }

    // Only round down, because a later renewal would have less time to succeed.
    let past_grid_ms = ms(renew_at.saturating_add(phase)) % step_ms;
    renew_at.saturating_sub(Duration::from_millis(past_grid_ms)).max(now)
}

impl KeepAlive {
    /// Creates the task for held locks, and a receiver for its state.
    pub(crate) fn new(
        client: Client,
        lease_ids: Arc<[String]>,
        lease_deadline: Trust,
        stop_before: Option<Duration>,
    ) -> (Self, watch::Receiver<GuardState>) {
        let first_plan = RenewalPlan::new(lease_deadline, stop_before, Duration::ZERO);
        let (state, receiver) = watch::channel(GuardState::new(lease_deadline, None, first_plan));
        (Self { client, lease_ids, stop_before, first_plan, state }, receiver)
    }

    /// Renews until the guard requests a release, and then releases the locks. If the guard closes
    /// the channel instead, they stay as they are. `tokens` are their fencing tokens.
    pub(crate) async fn run(
        self,
        tokens: Vec<u64>,
        late_release: LateRelease,
        mut release_receiver: oneshot::Receiver<ReleaseRequest>,
    ) {
        // A real cluster does not notify a holder, so a failed renewal reveals the loss.
        let until_lost = async {
            tokio::select! {
                biased;
                loss = self.until_revoked(&tokens) => loss,
                loss = self.renew_until_lost() => loss,
            }
        };
        let release_request = tokio::select! {
            biased;
            release_request = &mut release_receiver => {
                // Other tasks may still work under the lock, so tell them before it becomes free.
                let is_released = release_request.is_ok();
                self.report_loss(if is_released { Loss::Released } else { Loss::RenewalsStopped });
                release_request
            }
            loss = until_lost => {
                self.report_loss(loss);
                // Do not release yet: the lease may still protect work that is stopping.
                release_receiver.await
            }
        };

        let Ok(ReleaseRequest { failure, result_sender, cleanup_guard }) = release_request else {
            return;
        };
        let result = release_or_report(&self.client, &self.lease_ids, failure).await;
        let must_retry = is_undelivered(&result) && late_release == LateRelease::Harmless;

        // A guard that was dropped does not wait for the result, and no exit waits for the retries.
        let _ = result_sender.send(result);
        drop(cleanup_guard);
        if must_retry {
            let _ = timeout(RELEASE_RETRY_MAX, Box::pin(self.retry_release(failure))).await;
        }
    }

    /// Repeats a release until a node responds. The lock would otherwise stay held for the rest of
    /// its TTL after the outage.
    async fn retry_release(&self, failure: Option<&str>) {
        loop {
            sleep(RESEND_INTERVAL).await;
            // Thousands of guards may end during one outage.
            let _permit = self.client.nodes.request_budget.cleanups.acquire().await;
            if !is_undelivered(&release_or_report(&self.client, &self.lease_ids, failure).await) {
                return;
            }
        }
    }

    fn report_loss(&self, loss: Loss) {
        self.state.send_modify(|state| state.loss = Some(loss));
    }

    /// Completes when a test cluster reports the force release of one of these grants.
    async fn until_revoked(&self, tokens: &[u64]) -> Loss {
        // Only the clients of a test cluster have this channel.
        let Some(mut revocations) = self.client.revocations.clone() else {
            return std::future::pending().await;
        };

        loop {
            let problem = tokens.iter().find_map(|token| revocations.borrow().get(token).cloned());
            if let Some(problem) = problem {
                return Loss::Ended(Box::new(problem));
            }

            // The test cluster has been dropped, and revokes nothing any more.
            if revocations.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Renews the leases on schedule, and publishes each new deadline, until a renewal fails.
    async fn renew_until_lost(&self) -> Loss {
        let mut plan = self.first_plan;
        // The last deadline that a renewal has extended, and the time of that renewal.
        let mut extended_deadline = self.state.borrow().lease_deadline;
        let mut extended_at = since_boot();

        loop {
            let phase = self.client.nodes.renewal_phase;
            let start = self.state.borrow().lease_deadline.counted_from;
            sleep_until(align_renewal(start, plan.renew_at, phase)).await;

            let sent_at = since_boot();
            let (lease_deadline, competing_request) = match self.renew(plan).await {
                Ok(renewed) => renewed,
                Err(loss) => return loss,
            };
            let now = since_boot();

            // A maximum hold time caps the deadline. Without a cap, it advances by about the time
            // between two renewals. Discount the latency, so that a slow response is not mistaken
            // for a cap. `is_capped` requires an advance of half of `elapsed`, so the factor 2
            // lowers that threshold by the full latency.
            let latency = now.saturating_sub(sent_at);
            let elapsed = sent_at.saturating_sub(extended_at).saturating_sub(2 * latency);
            let is_at_max_hold = is_capped(extended_deadline, lease_deadline, elapsed);
            if !is_at_max_hold {
                extended_deadline = lease_deadline;
                extended_at = now;
            }

            // Passing the notice on keeps it from shrinking as a capped deadline approaches.
            plan = RenewalPlan::new(lease_deadline, self.stop_before, plan.notice);
            let state = GuardState::new(lease_deadline, competing_request, plan);
            self.state.send_replace(GuardState { is_at_max_hold, ..state });
        }
    }

    /// Performs one renewal. The lock is lost if that has not succeeded by `plan.lost_at`.
    async fn renew(&self, plan: RenewalPlan) -> Result<Renewed, Loss> {
        let client = &self.client;
        // The times are measured since boot, so zero sends the first attempt immediately.
        let mut send_at = Duration::ZERO;

        loop {
            let renewal = async {
                sleep_until(send_at).await;
                // While a request gets no response, the client resends it on new connections.
                let mut call = client.call();
                call.resend_interval = plan.resend_interval();
                // Space the retries, so that an error that returns at once causes no busy loop.
                send_at = since_boot() + call.resend_interval / 2;
                Box::pin(renew_all(client, &call, &self.lease_ids)).await
            };
            let result = tokio::select! {
                // The deadline goes first. After a process pause, the guard may already have
                // reported the loss, and a late response must not undo that.
                biased;
                () = sleep_until(plan.lost_at.unwrap_or(Duration::MAX)) => {
                    let state = self.state.borrow();
                    let reason = state.renewal_error.clone().unwrap_or_else(|| describe_silence(client));
                    return Err(state.loss_by_timeout(reason));
                }
                result = renewal => result,
            };

            let error = match result {
                Ok(renewed) => return Ok(renewed),
                Err(ClientError::Refused(problem)) if has_lease_ended(&problem) => {
                    return Err(Loss::Ended(problem));
                }
                // The lease may still be held after any other error, so retry until `lost_at`.
                Err(error) => error,
            };

            // This wakes no receiver, because each change counts as a renewal.
            self.state.send_if_modified(|state| {
                state.renewal_error = Some(error.to_string());
                false
            });

            // Without a source for another certificate, every retry would fail too.
            if error.is_certificate_rejected() && !client.nodes.credentials.can_change() {
                return Err(Loss::NotRenewed(error.to_string()));
            }
        }
    }
}

/// Whether a release has got no response, but a later one may.
fn is_undelivered(result: &Result<(), ClientError>) -> bool {
    result.as_ref().is_err_and(|error| error.is_outage() && !error.is_cluster_replaced())
}

/// Says why a renewal that is still in progress has had no final response.
fn describe_silence(client: &Client) -> String {
    let hint = client.quorum_hint().unwrap_or("no node responded");
    match client.foreign_cluster_hint() {
        // A slow rejection counts as silence too, so only a node's own report is worth adding.
        Some(foreign) if client.has_no_leader() => format!("{hint}; at another address, {foreign}"),
        Some(foreign) => foreign,
        None => hint.to_owned(),
    }
}

/// Whether a rejected renewal means that the lease has ended. Other rejections may be transient,
/// such as that of a token that is about to be replaced. A rejected client certificate is handled
/// separately.
fn has_lease_ended(problem: &Problem) -> bool {
    matches!(
        problem.kind.as_str(),
        "lease-gone" | "lease-unknown" | "session-gone" | "session-unknown"
    )
}

pub(crate) fn lease_ids_of(leases: &[Lease]) -> Arc<[String]> {
    leases.iter().map(|lease| lease.lease_id.clone()).collect()
}

/// Renews leases concurrently. Returns their earliest local deadline and, if other requests wait
/// for these locks, one competing request.
pub(crate) async fn renew_all(
    client: &Client,
    call: &Call,
    lease_ids: &[String],
) -> Result<Renewed, ClientError> {
    // Most guards have one lease, which needs no further task.
    if let [lease_id] = lease_ids {
        return client.renew_with_details(&call.follow_up(), lease_id).await;
    }

    let mut renewals = JoinSet::new();
    for lease_id in lease_ids {
        let (client, call, lease_id) = (client.clone(), call.follow_up(), lease_id.clone());
        renewals.spawn(async move { client.renew_with_details(&call, &lease_id).await });
    }

    // The guard needs all of its locks, so the first error fails the whole renewal.
    let mut deadlines = Vec::new();
    let mut competing_requests = Vec::new();
    while let Some(joined) = renewals.join_next().await {
        let result = joined.map_err(|error| ClientError::Unknown(error.to_string().into()))?;
        let (lease_deadline, competing_request) = result?;
        deadlines.push(lease_deadline);
        competing_requests.extend(competing_request);
    }

    let Some(earliest_deadline) = deadlines.into_iter().reduce(Trust::earlier_of) else {
        return Err(ClientError::Protocol("the guard has no lease to renew".to_owned()));
    };

    // `waiting_build` is the highest build number among the deployments that wait for a lock.
    // Report the highest of all locks, so that the holder can give way to any newer build.
    // Responses arrive in any order, so the owner breaks ties to keep the result stable.
    let competing_request = competing_requests
        .into_iter()
        .max_by_key(|request| (request.waiting_build, request.wanted_by.owner.clone()));
    Ok((earliest_deadline, competing_request))
}

/// Releases the leases. With the reason of a `failure`, the cluster records the work as failed.
pub(crate) async fn release_or_report(
    client: &Client,
    lease_ids: &[String],
    failure: Option<&str>,
) -> Result<(), ClientError> {
    let Some(reason) = failure else { return release_all(client, lease_ids).await };
    let report = FailureRequest::new(lease_ids.to_vec(), WorkResult::Failed, reason);
    client.report_failure(&report).await.map(drop)
}

/// Releases all leases concurrently, and returns the first error.
pub(crate) async fn release_all(client: &Client, lease_ids: &[String]) -> Result<(), ClientError> {
    let mut releases = JoinSet::new();
    for lease_id in lease_ids {
        let client = client.clone();
        let lease_id = lease_id.clone();
        releases.spawn(async move { client.release(&lease_id).await });
    }

    // Continue after an error, because dropping the set would cancel the other releases.
    let mut result = Ok(());
    while let Some(joined) = releases.join_next().await {
        let error = match joined {
            Ok(Ok(_released)) => continue,
            Ok(Err(error)) => error,
            Err(join_error) => ClientError::Unknown(join_error.to_string().into()),
        };
        if result.is_ok() {
            result = Err(error);
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn trust(ttl_ms: Option<u64>) -> Trust {
        let lease = serde_json::json!({ "lease_id": "0", "lock": "a", "mode": "exclusive",
            "owner": "me", "token": 7, "ttl_ms": ttl_ms, "remaining_ms": ttl_ms, "waited_ms": 0 });
        let lease: Lease = serde_json::from_value(lease).expect("the JSON fits the type");
        Trust::of_grant(ms(0), &lease)
    }

    fn plan(ttl_ms: Option<u64>, stop_before: Option<Duration>) -> RenewalPlan {
        RenewalPlan::new(trust(ttl_ms), stop_before, ms(0))
    }

    #[test]
    fn renewal_starts_at_one_third_and_fails_at_two_thirds_of_ttl() {
        // A TTL of 30 s gives a local deadline of 29.65 s.
        let RenewalPlan { renew_at, lost_at, .. } = plan(Some(30_000), None);
        assert!((ms(9_800)..ms(10_000)).contains(&renew_at), "{renew_at:?}");
        assert!(lost_at.is_some_and(|at| (ms(19_700)..ms(20_000)).contains(&at)), "{lost_at:?}");
    }

    #[test]
    fn grant_counts_as_lost_once_only_the_notice_is_left() {
        let sent_ago = |elapsed: Duration| {
            let trust = Trust::new(since_boot().saturating_sub(elapsed), 0, Some(3_000));
            (counts_as_lost(trust, None), counts_as_lost(trust, Some(ms(1_400))))
        };
        assert_eq!(sent_ago(ms(2_300)), (true, true));
        assert!(sent_ago(ms(1_600)).1);
        assert!(!counts_as_lost(Trust::new(since_boot(), 0, Some(3_600_000)), None));
        assert!(!counts_as_lost(trust(None), None));
    }

    #[test]
    fn stop_before_advances_renewal_and_is_capped_at_half() {
        let RenewalPlan { renew_at, lost_at, .. } = plan(Some(30_000), Some(ms(14_000)));
        assert_eq!((renew_at, lost_at), (ms(7_825), Some(ms(15_650))));
        assert_eq!(plan(Some(30_000), Some(ms(60_000))).lost_at, Some(ms(14_825)));
    }

    #[test]
    fn short_notice_does_not_postpone_renewal() {
        assert_eq!(plan(Some(30_000), Some(ms(100))).renew_at, plan(Some(30_000), None).renew_at);
    }

    #[test]
    fn renewal_is_resent_in_time_after_outage_of_quarter_ttl() {
        for ttl_ms in [None, Some(30_000), Some(86_400_000)] {
            assert_eq!(plan(ttl_ms, None).resend_interval(), ms(1_000), "{ttl_ms:?}");
        }
        for ttl_ms in [1_000, 3_000, 15_000, 30_000] {
            let plan = plan(Some(ttl_ms), None);
            let resent_by = plan.renew_at + ms(ttl_ms / 4) + plan.resend_interval();
            assert!(Some(resent_by) < plan.lost_at, "{plan:?}");
        }
    }

    #[test]
    fn renewals_with_equal_ttl_are_aligned() {
        let phase = ms(123_456_789);
        let mut moments = std::collections::BTreeSet::new();
        for taken_at in (0..10_000).step_by(7) {
            let (mut now, span) = (ms(1_000_000 + taken_at), ms(9_870 + taken_at % 20));
            for nth in 0..5 {
                let renewed_at = align_renewal(now, now + span, phase);
                assert!(renewed_at <= now + span, "alignment never delays a renewal");
                assert!(
                    nth == 0 || renewed_at > now + span * 9 / 10,
                    "only the first renewal moves far"
                );
                now = renewed_at;
            }
            moments.insert(now);
        }
        assert!(moments.len() <= 2, "{moments:?}");
        assert_eq!(
            align_renewal(ms(5), ms(105), phase),
            ms(105),
            "a short interval is not aligned"
        );
    }

    #[test]
    fn capped_renewal_is_distinguished_from_slow_renewal() {
        let until = |at| Trust::new(ms(at), 0, Some(30_000));
        assert!(is_capped(until(0), until(0), ms(100)) && is_capped(until(0), until(40), ms(100)));
        assert!(!is_capped(until(0), until(9_000), ms(10_000)));
        assert!(!is_capped(trust(None), trust(None), ms(100)));
    }

    #[test]
    fn lock_without_ttl_is_polled_and_never_times_out() {
        let wanted = RenewalPlan { renew_at: POLL_INTERVAL, lost_at: None, notice: ms(0) };
        assert_eq!(plan(None, None), wanted);
    }

    #[test]
    fn loss_notice_does_not_shrink_near_max_hold() {
        let first = RenewalPlan::new(Trust::new(ms(5_000), 0, Some(30_000)), None, ms(0));
        let capped = Trust::new(ms(19_850), 0, Some(15_000));
        let last = RenewalPlan::new(capped, None, first.notice);
        assert_eq!(last.lost_at, first.lost_at);
    }
}
