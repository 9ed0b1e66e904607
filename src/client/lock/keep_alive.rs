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
use tokio::time::{Instant, sleep_until as sleep_until_instant};

use crate::acquire::cleanup::CleanupGuard;
use crate::client::Client;
use crate::clock::{ms, since_boot, sleep_until};
use crate::error::{ClientError, force_reason};
use crate::lease_deadline::Trust;
use crate::wire::{Problem, Wanted};

/// Renewal interval for a lock without a TTL, which serves only to detect a force-release.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum time between two renewals or renewal attempts.
const PAUSE_MIN: Duration = Duration::from_millis(5);
/// Minimum renewal interval for which renewals are aligned; see [`align_renewal`].
const STEP_MIN: Duration = Duration::from_millis(200);
/// Maximum time between two attempts of one renewal. Without it, a lease with a TTL of a day would
/// stay unrenewed for half an hour after an outage.
const HEDGE_DELAY_MAX: Duration = Duration::from_millis(2_500);
/// Maximum concurrent attempts of one renewal.
const ATTEMPTS_MAX: usize = 4;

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
}

impl Loss {
    /// The operator's reason, if the lock was force-released.
    pub fn force_reason(&self) -> Option<&str> {
        let Self::Ended(problem) = self else { return None };
        force_reason(problem)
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
        }
    }
}

impl std::error::Error for Loss {}

/// The channel for the result of the release, and a guard that marks the release as in progress.
pub(crate) type ReleaseRequest = (oneshot::Sender<Result<(), ClientError>>, CleanupGuard);

/// Maximum head start of the keep-alive task over the fallback timer. The task's report is
/// preferred because it has the precise reason.
const REPORT_MAX: Duration = Duration::from_millis(100);

/// The state that the client's keep-alive task publishes to a lock guard: the local lease deadline,
/// whether the lock was lost, and whether another client is waiting for it.
#[derive(Debug, Clone)]
pub(crate) struct GuardState {
    pub(crate) trust: Trust,
    /// Time at which the locks are treated as lost even without a report from the task, whose
    /// runtime may be busy.
    pub(crate) assume_lost_at: Option<Duration>,
    pub(crate) loss: Option<Loss>,
    /// A competing request for one of the locks.
    pub(crate) wanted: Option<Wanted>,
}

/// Result of a renewal: the new local deadline, and a competing request if there is one.
pub(crate) type AfterRenewal = (Trust, Option<Wanted>);

impl GuardState {
    fn new(trust: Trust, wanted: Option<Wanted>, plan: RenewalPlan) -> Self {
        let assume_lost_at = |(lost_at, until): (Duration, Duration)| {
            lost_at + (until.saturating_sub(lost_at) / 8).min(REPORT_MAX)
        };
        Self {
            trust,
            assume_lost_at: plan.lost_at.zip(trust.until()).map(assume_lost_at),
            loss: None,
            wanted,
        }
    }
}

/// The client's background task that renews the leases of a lock guard while the application holds
/// it. It notifies the guard if the lock is lost.
pub(crate) struct KeepAlive {
    client: Client,
    lease_ids: Arc<[String]>,
    stop_before: Option<Duration>,
    plan: RenewalPlan,
    state: watch::Sender<GuardState>,
}

/// The schedule of the keep-alive task's next lease renewal, in time since boot: when to send it,
/// and when to report the lock as lost if it has not succeeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct RenewalPlan {
    begin_at: Duration,
    /// The lock is reported as lost at this time unless the renewal has succeeded.
    lost_at: Option<Duration>,
    /// Time between `lost_at` and the local deadline.
    notice: Duration,
}

impl RenewalPlan {
    /// By default the renewal starts after a third of the TTL, and has another third to succeed.
    ///
    /// The notice is at least `before`, that of the previous plan. Renewals do not extend a maximum
    /// hold time, so a notice computed as a fraction of the remaining time would shrink to zero.
    fn new(now: Duration, trust: Trust, stop_before: Option<Duration>, before: Duration) -> Self {
        let Some(until) = trust.until() else {
            return Self { begin_at: now + POLL_INTERVAL, lost_at: None, notice: before };
        };
        let left = until.saturating_sub(now);
        let notice = stop_before.unwrap_or(left / 3).min(left / 2).max(before);
        let lost_at = until.saturating_sub(notice);
        let begin_at = now + (lost_at.saturating_sub(now) / 2).max(PAUSE_MIN);
        Self { begin_at, lost_at: Some(lost_at), notice }
    }

    /// The time between two attempts of the renewal: 25 % of the time that it has to succeed.
    fn hedge_delay(self) -> Duration {
        let time = self.lost_at.unwrap_or(Duration::MAX).saturating_sub(self.begin_at);
        (time / 4).clamp(PAUSE_MIN, HEDGE_DELAY_MAX)
    }
}

/// Whether a renewal extended the deadline by less than half the elapsed time, which indicates that
/// the maximum hold time caps it.
fn is_capped(before: Trust, after: Trust, since_before: Duration) -> bool {
    let moved = before.until().zip(after.until()).map(|(one, other)| other.saturating_sub(one));
    moved.is_some_and(|moved| moved < since_before / 2)
}

/// Rounds `begin_at` down to a grid that all of the client's locks with this TTL share. Aligned
/// renewals are batched into the same packets, log entries and fsyncs. `phase` is random per
/// client, so that different clients do not align.
fn align_renewal(now: Duration, begin_at: Duration, phase: Duration) -> Duration {
    let span_ms = ms(begin_at.saturating_sub(now));
    // The intervals of equal locks differ by a few milliseconds, so keep only the five most
    // significant bits.
    let rest = u64::MAX.checked_shr(span_ms.leading_zeros() + 5).unwrap_or_default();
    let step_ms = span_ms & !rest;
    match ms(begin_at.saturating_add(phase)).checked_rem(step_ms) {
        Some(behind) if step_ms >= ms(STEP_MIN) => {
            begin_at.saturating_sub(Duration::from_millis(behind)).max(now)
        }
        Some(_) | None => begin_at,
    }
}

impl KeepAlive {
    /// Creates the task for held locks, and a receiver for its state.
    pub(crate) fn new(
        client: Client,
        lease_ids: Arc<[String]>,
        trust: Trust,
        stop_before: Option<Duration>,
    ) -> (Self, watch::Receiver<GuardState>) {
        let plan = RenewalPlan::new(since_boot(), trust, stop_before, Duration::ZERO);
        let (state, receiver) = watch::channel(GuardState::new(trust, None, plan));
        (Self { client, lease_ids, stop_before, plan, state }, receiver)
    }

    /// Renews until the guard is released or dropped, and then releases the locks. `tokens` are
    /// their fencing tokens.
    pub(crate) async fn run(self, tokens: Vec<u64>, mut end: oneshot::Receiver<ReleaseRequest>) {
        let until_lost = async {
            tokio::select! {
                biased;
                loss = self.until_revoked(&tokens) => loss,
                loss = self.renew_until_lost() => loss,
            }
        };
        let reply = tokio::select! {
            biased;
            reply = &mut end => {
                self.lose(Loss::Released);
                reply
            }
            loss = until_lost => {
                self.lose(loss);
                // Do not release yet: the lease may still protect work that is stopping.
                end.await
            }
        };
        let released = release_all(&self.client, &self.lease_ids).await;
        if let Ok((reply, _returned)) = reply {
            let _ = reply.send(released);
        }
    }

    fn lose(&self, loss: Loss) {
        self.state.send_modify(|state| state.loss = Some(loss));
    }

    /// Completes when a test cluster reports the force release of one of these grants.
    async fn until_revoked(&self, tokens: &[u64]) -> Loss {
        if let Some(mut revocations) = self.client.revocations.clone() {
            loop {
                let found =
                    tokens.iter().find_map(|token| revocations.borrow().get(token).cloned());
                if let Some(problem) = found {
                    return Loss::Ended(Box::new(problem));
                }
                if revocations.changed().await.is_err() {
                    break;
                }
            }
        }
        std::future::pending().await
    }

    async fn renew_until_lost(&self) -> Loss {
        let mut plan = self.plan;
        let mut trust = self.state.borrow().trust;
        let mut moved_at = since_boot();
        // Set when renewals succeed but no longer extend the deadline.
        let mut is_last = false;
        loop {
            sleep_until(align_renewal(
                since_boot(),
                plan.begin_at,
                self.client.nodes.renewal_phase,
            ))
            .await;
            let began = since_boot();
            let (renewed, wanted) = match self.renewed(plan, is_last).await {
                Ok(renewed) => renewed,
                Err(loss) => return loss,
            };
            let now = since_boot();
            // Discount the latency, so that a slow response is not mistaken for a capped deadline.
            let slow = 2 * now.saturating_sub(began);
            let since = began.saturating_sub(moved_at).saturating_sub(slow);
            is_last = is_capped(trust, renewed, since);
            plan = RenewalPlan::new(now, renewed, self.stop_before, plan.notice);
            if !is_last {
                trust = renewed;
                moved_at = now;
            }
            self.state.send_replace(GuardState::new(renewed, wanted, plan));
        }
    }

    /// Performs one renewal. Attempts overlap, so an unresponsive one does not delay the next.
    async fn renewed(&self, plan: RenewalPlan, is_last: bool) -> Result<AfterRenewal, Loss> {
        let hedge_delay = plan.hedge_delay();
        let mut tries = JoinSet::new();
        let mut next = Instant::now();
        let mut reason = "no node responded".to_owned();
        let credentials = &self.client.nodes.credentials;
        loop {
            tokio::select! {
                biased;
                () = sleep_until(plan.lost_at.unwrap_or(Duration::MAX)) => {
                    return Err(if is_last { Loss::MaxHoldOver } else { Loss::NotRenewed(reason) });
                }
                Some(result) = tries.join_next() => match result {
                    Ok(Ok(renewed)) => return Ok(renewed),
                    Ok(Err(ClientError::Refused(problem))) if is_end(&problem.kind) => {
                        return Err(Loss::Ended(problem));
                    }
                    Ok(Err(error)) if error.is_certificate_rejected() && !credentials.can_change() => {
                        return Err(Loss::NotRenewed(error.to_string()));
                    }
                    Ok(Err(error)) => {
                        reason = error.to_string();
                        next = next.min(Instant::now() + (hedge_delay / 4).max(PAUSE_MIN));
                    }
                    Err(error) => reason = error.to_string(),
                },
                () = sleep_until_instant(next), if tries.len() < ATTEMPTS_MAX => {
                    tries.spawn(renew_all(self.client.clone(), Arc::clone(&self.lease_ids)));
                    next = Instant::now() + hedge_delay;
                }
            }
        }
    }
}

/// Whether a rejected renewal means that the lease has ended. Other rejections may be transient,
/// such as that of a token that is about to be replaced. A rejected client certificate is handled
/// separately.
fn is_end(kind: &str) -> bool {
    ["lease-gone", "lease-unknown", "session-gone", "session-unknown"].contains(&kind)
}

/// Renews leases concurrently. Returns their earliest local deadline, and a competing request if
/// there is one.
pub(crate) async fn renew_all(
    client: Client,
    lease_ids: Arc<[String]>,
) -> Result<AfterRenewal, ClientError> {
    if let [lease_id] = &*lease_ids {
        let (renewed, trust) = client.renew_wanted(lease_id).await?;
        return Ok((trust, renewed.wanted));
    }
    let mut renewals = JoinSet::new();
    for lease_id in lease_ids.iter() {
        let client = client.clone();
        let lease_id = lease_id.clone();
        renewals.spawn(async move { client.renew_wanted(&lease_id).await });
    }
    let mut all: Option<Trust> = None;
    let mut wanted = None;
    while let Some(result) = renewals.join_next().await {
        let (renewed, trust) =
            result.map_err(|error| ClientError::Unknown(error.to_string()))??;
        all = Some(all.map_or(trust, |all| all.earlier_of(trust)));
        // Responses arrive in any order, so choose by rank to keep the result stable.
        let rank = |it: &Wanted| (it.waiting_build, it.wanted_by.owner.clone());
        wanted = wanted.into_iter().chain(renewed.wanted).max_by_key(rank);
    }
    all.map(|all| (all, wanted))
        .ok_or_else(|| ClientError::Protocol("the guard has no lease to renew".to_owned()))
}

/// Releases all leases concurrently, and returns the first error.
pub(crate) async fn release_all(client: &Client, lease_ids: &[String]) -> Result<(), ClientError> {
    let mut tasks = JoinSet::new();
    for lease_id in lease_ids {
        let client = client.clone();
        let lease_id = lease_id.clone();
        tasks.spawn(async move { client.release(&lease_id).await });
    }
    let mut all = Ok(());
    while let Some(released) = tasks.join_next().await {
        let released = released.map_err(|error| ClientError::Unknown(error.to_string()));
        all = all.and(released.and_then(|released| released.map(|_| ())));
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::Lease;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn trust(ttl_ms: Option<u64>) -> Trust {
        let lease = serde_json::json!({ "lease_id": "0", "lock": "a", "mode": "exclusive",
            "owner": "me", "token": 7, "ttl_ms": ttl_ms, "remaining_ms": ttl_ms, "waited_ms": 0 });
        let lease: Lease = serde_json::from_value(lease).expect("a lease");
        Trust::of_grant(ms(0), &lease)
    }

    fn plan(ttl_ms: Option<u64>, stop_before: Option<Duration>) -> RenewalPlan {
        RenewalPlan::new(ms(0), trust(ttl_ms), stop_before, ms(0))
    }

    #[test]
    fn renewal_starts_at_one_third_and_fails_at_two_thirds_of_ttl() {
        // A TTL of 30 s gives a local deadline of 29.65 s.
        let RenewalPlan { begin_at, lost_at, .. } = plan(Some(30_000), None);
        assert!((ms(9_800)..ms(10_000)).contains(&begin_at), "{begin_at:?}");
        assert!(lost_at.is_some_and(|it| (ms(19_700)..ms(20_000)).contains(&it)), "{lost_at:?}");
    }

    #[test]
    fn stop_before_advances_renewal_and_is_capped_at_half() {
        let RenewalPlan { begin_at, lost_at, .. } = plan(Some(30_000), Some(ms(14_000)));
        assert_eq!((begin_at, lost_at), (ms(7_825), Some(ms(15_650))));
        assert_eq!(plan(Some(30_000), Some(ms(60_000))).lost_at, Some(ms(14_825)));
    }

    #[test]
    fn renewal_with_long_ttl_is_retried_within_seconds() {
        for ttl_ms in [None, Some(3_600_000), Some(86_400_000)] {
            assert_eq!(plan(ttl_ms, None).hedge_delay(), ms(2_500), "{ttl_ms:?}");
        }
        assert!(plan(Some(3_000), None).hedge_delay() < ms(250));
    }

    #[test]
    fn renewals_with_equal_ttl_are_aligned() {
        let phase = ms(123_456_789);
        let mut moments = std::collections::BTreeSet::new();
        for taken_at in (0..10_000).step_by(7) {
            let (mut now, span) = (ms(1_000_000 + taken_at), ms(9_870 + taken_at % 20));
            for nth in 0..5 {
                let renewed_at = align_renewal(now, now + span, phase);
                assert!(renewed_at <= now + span, "none is later than alone");
                assert!(nth == 0 || renewed_at > now + span * 9 / 10, "and few are much earlier");
                now = renewed_at;
            }
            moments.insert(now);
        }
        assert!(moments.len() <= 2, "{moments:?}");
        assert_eq!(align_renewal(ms(5), ms(105), phase), ms(105), "short ones go alone");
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
        let wanted = RenewalPlan { begin_at: POLL_INTERVAL, lost_at: None, notice: ms(0) };
        assert_eq!(plan(None, None), wanted);
    }

    #[test]
    fn loss_notice_does_not_shrink_near_max_hold() {
        let trust = trust(Some(35_000));
        let first = RenewalPlan::new(ms(5_000), trust, None, ms(0));
        let last = RenewalPlan::new(ms(20_000), trust, None, first.notice);
        assert_eq!(last.lost_at, first.lost_at);
    }
}
