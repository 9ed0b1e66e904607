//! The task that renews locks, notices their loss in time, and releases them at the end.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until as sleep_until_instant};

use crate::client::Client;
use crate::error::ClientError;
use crate::returns::Return;
use crate::time::{Trust, ms, since_boot, sleep_until};
use crate::wire::{Problem, Wanted};

/// How often a lock without expiry is asked about, to notice that an operator took it away.
const LOOK_EVERY: Duration = Duration::from_secs(10);
/// Shortest time between two renewals, or two tries of one.
const PAUSE_MIN: Duration = Duration::from_millis(5);
/// Shortest time between two renewals of a lock that keeps step with others.
const STEP_MIN: Duration = Duration::from_millis(200);
/// Tries of one renewal that may wait for an answer at the same time.
const TRIES_MAX: usize = 4;

/// Why a lock is no longer held.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum Loss {
    /// The cluster ended the lease; `how` of the problem says how, such as `forced` or `expired`.
    Ended(Box<Problem>),
    /// No node confirmed a renewal in time. The text says what they answered.
    NotRenewed(String),
    /// The longest hold that the program asked for ends, and no renewal changes that.
    MaxHoldOver,
    /// This program released the lock, or dropped its guard.
    Released,
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ended(problem) => f.write_str(&problem.detail),
            Self::NotRenewed(why) => write!(f, "no renewal was confirmed in time: {why}"),
            Self::MaxHoldOver => f.write_str("its max_hold is over"),
            Self::Released => f.write_str("the lock was released"),
        }
    }
}

impl std::error::Error for Loss {}

/// Where a keeper sends the result of the release. Until then the locks count as being given back.
pub(crate) type Reply = (oneshot::Sender<Result<(), ClientError>>, Return);

/// Longest time that the keeper has to report a loss itself. It knows the reason.
const REPORT_MAX: Duration = Duration::from_millis(100);

/// What is known of the locks.
#[derive(Debug, Clone)]
pub(crate) struct GuardState {
    pub(crate) trust: Trust,
    /// When the locks are lost without a report of the keeper, whose runtime may be busy.
    pub(crate) over_at: Option<Duration>,
    pub(crate) loss: Option<Loss>,
    /// Who waits for one of the locks.
    pub(crate) wanted: Option<Wanted>,
}

/// How long locks may be trusted after a renewal, and who waits for one of them.
pub(crate) type AfterRenewal = (Trust, Option<Wanted>);

impl GuardState {
    fn new(trust: Trust, wanted: Option<Wanted>, plan: RenewalPlan) -> Self {
        let over_at = |(lost_at, until): (Duration, Duration)| {
            lost_at + (until.saturating_sub(lost_at) / 8).min(REPORT_MAX)
        };
        Self { trust, over_at: plan.lost_at.zip(trust.until()).map(over_at), loss: None, wanted }
    }
}

pub(crate) struct Keeper {
    client: Client,
    lease_ids: Arc<[String]>,
    stop_before: Option<Duration>,
    plan: RenewalPlan,
    state: watch::Sender<GuardState>,
}

/// Moments of one renewal, on the clock since boot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct RenewalPlan {
    begin_at: Duration,
    /// When the lock counts as lost without a renewal.
    lost_at: Option<Duration>,
    /// How long that is before the end of the trust.
    notice: Duration,
}

impl RenewalPlan {
    /// With the defaults the renewal begins after a third of the TTL, and has another third to succeed.
    ///
    /// The notice is at least that of the plan before. No renewal moves the end of a longest hold, and a part of what is
    /// left would shrink to nothing.
    fn new(now: Duration, trust: Trust, stop_before: Option<Duration>, before: Duration) -> Self {
        let Some(until) = trust.until() else {
            return Self { begin_at: now + LOOK_EVERY, lost_at: None, notice: before };
        };
        let left = until.saturating_sub(now);
        let notice = stop_before.unwrap_or(left / 3).min(left / 2).max(before);
        let lost_at = until.saturating_sub(notice);
        let begin_at = now + (lost_at.saturating_sub(now) / 2).max(PAUSE_MIN);
        Self { begin_at, lost_at: Some(lost_at), notice }
    }
}

/// Whether a renewal moved the end of the trust by much less than the time since the one before.
fn is_capped(before: Trust, after: Trust, since_before: Duration) -> bool {
    let moved = before.until().zip(after.until()).map(|(one, other)| other.saturating_sub(one));
    moved.is_some_and(|moved| moved < since_before / 2)
}

/// The last moment until `begin_at` at which a program renews all its locks with that TTL. Their renewals then share
/// packets, log entries and syncs. `phase` differs from program to program.
fn in_step(now: Duration, begin_at: Duration, phase: Duration) -> Duration {
    let span_ms = ms(begin_at.saturating_sub(now));
    // The spans of equal locks differ by some milliseconds, so only their first five bits count.
    let rest = u64::MAX.checked_shr(span_ms.leading_zeros() + 5).unwrap_or_default();
    let step_ms = span_ms & !rest;
    match ms(begin_at.saturating_add(phase)).checked_rem(step_ms) {
        Some(behind) if step_ms >= ms(STEP_MIN) => {
            begin_at.saturating_sub(Duration::from_millis(behind)).max(now)
        }
        Some(_) | None => begin_at,
    }
}

impl Keeper {
    /// Returns a keeper of locks that are held, and the receiver of its state.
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

    /// Renews until the guard ends, and then releases.
    pub(crate) async fn run(self, mut end: oneshot::Receiver<Reply>) {
        let reply = tokio::select! {
            biased;
            reply = &mut end => {
                self.lose(Loss::Released);
                reply
            }
            loss = self.renew_until_lost() => {
                self.lose(loss);
                // The lease may live on for the time that work has to stop.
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

    async fn renew_until_lost(&self) -> Loss {
        let mut plan = self.plan;
        let mut trust = self.state.borrow().trust;
        let mut moved_at = since_boot();
        // Renewals succeed and move the end of the trust no more.
        let mut is_last = false;
        loop {
            sleep_until(in_step(since_boot(), plan.begin_at, self.client.nodes.phase)).await;
            let began = since_boot();
            let (renewed, wanted) = match self.renewed(plan, is_last).await {
                Ok(renewed) => renewed,
                Err(loss) => return loss,
            };
            let now = since_boot();
            // A slow answer says nothing about the end.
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

    /// Renews once. A try that stays without an answer does not hold up the next one.
    async fn renewed(&self, plan: RenewalPlan, is_last: bool) -> Result<AfterRenewal, Loss> {
        let time = plan.lost_at.map(|lost_at| lost_at.saturating_sub(plan.begin_at));
        let stagger = (time.unwrap_or(LOOK_EVERY) / 4).max(PAUSE_MIN);
        let mut tries = JoinSet::new();
        let mut next = Instant::now();
        let mut why = "no node answered".to_owned();
        let credentials = &self.client.nodes.credentials;
        loop {
            tokio::select! {
                biased;
                () = sleep_until(plan.lost_at.unwrap_or(Duration::MAX)) => {
                    return Err(if is_last { Loss::MaxHoldOver } else { Loss::NotRenewed(why) });
                }
                Some(answer) = tries.join_next() => match answer {
                    Ok(Ok(renewed)) => return Ok(renewed),
                    Ok(Err(ClientError::Refused(problem))) if is_end(&problem.kind) => {
                        return Err(Loss::Ended(problem));
                    }
                    Ok(Err(error)) if error.is_uncertified() && !credentials.can_change() => {
                        return Err(Loss::NotRenewed(error.to_string()));
                    }
                    Ok(Err(error)) => {
                        why = error.to_string();
                        next = next.min(Instant::now() + (stagger / 4).max(PAUSE_MIN));
                    }
                    Err(error) => why = error.to_string(),
                },
                () = sleep_until_instant(next), if tries.len() < TRIES_MAX => {
                    tries.spawn(renew_all(self.client.clone(), Arc::clone(&self.lease_ids)));
                    next = Instant::now() + stagger;
                }
            }
        }
    }
}

/// Whether a refused renewal means that the lease is over. Other refusals, such as a token that an administrator
/// is about to replace, may pass; that of the client's certificate does not, and is handled apart.
fn is_end(kind: &str) -> bool {
    ["lease-gone", "lease-unknown", "session-gone", "session-unknown"].contains(&kind)
}

/// Renews leases side by side, and says how long all of them may be trusted, and who waits for one.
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
    while let Some(answer) = renewals.join_next().await {
        let (renewed, trust) =
            answer.map_err(|error| ClientError::Unknown(error.to_string()))??;
        all = Some(all.map_or(trust, |all| all.or_sooner(trust)));
        // The answers come in any order.
        let rank = |it: &Wanted| (it.waiting_build, it.wanted_by.owner.clone());
        wanted = wanted.into_iter().chain(renewed.wanted).max_by_key(rank);
    }
    all.map(|all| (all, wanted))
        .ok_or_else(|| ClientError::Protocol("there is no lease to renew".to_owned()))
}

/// Releases all leases side by side, and returns the first failure.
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
    fn a_renewal_begins_at_a_third_and_gives_up_at_two_thirds_of_the_ttl() {
        // The trust in 30 s is 29.65 s.
        let RenewalPlan { begin_at, lost_at, .. } = plan(Some(30_000), None);
        assert!((ms(9_800)..ms(10_000)).contains(&begin_at), "{begin_at:?}");
        assert!(lost_at.is_some_and(|it| (ms(19_700)..ms(20_000)).contains(&it)), "{lost_at:?}");
    }

    #[test]
    fn more_time_to_stop_makes_renewals_more_frequent_and_is_at_most_half() {
        let RenewalPlan { begin_at, lost_at, .. } = plan(Some(30_000), Some(ms(14_000)));
        assert_eq!((begin_at, lost_at), (ms(7_825), Some(ms(15_650))));
        assert_eq!(plan(Some(30_000), Some(ms(60_000))).lost_at, Some(ms(14_825)));
    }

    #[test]
    fn locks_with_one_ttl_are_renewed_at_the_same_moments() {
        let phase = ms(123_456_789);
        let mut moments = std::collections::BTreeSet::new();
        for taken_at in (0..10_000).step_by(7) {
            let (mut now, span) = (ms(1_000_000 + taken_at), ms(9_870 + taken_at % 20));
            for nth in 0..5 {
                let renewed_at = in_step(now, now + span, phase);
                assert!(renewed_at <= now + span, "none is later than alone");
                assert!(nth == 0 || renewed_at > now + span * 9 / 10, "and few are much earlier");
                now = renewed_at;
            }
            moments.insert(now);
        }
        assert!(moments.len() <= 2, "{moments:?}");
        assert_eq!(in_step(ms(5), ms(105), phase), ms(105), "short ones go alone");
    }

    #[test]
    fn a_renewal_that_moves_no_end_is_told_from_a_slow_one() {
        let until = |at| Trust::new(ms(at), 0, Some(30_000));
        assert!(is_capped(until(0), until(0), ms(100)) && is_capped(until(0), until(40), ms(100)));
        assert!(!is_capped(until(0), until(9_000), ms(10_000)));
        assert!(!is_capped(trust(None), trust(None), ms(100)));
    }

    #[test]
    fn a_lock_without_expiry_is_looked_at_and_never_lost_by_time() {
        let wanted = RenewalPlan { begin_at: LOOK_EVERY, lost_at: None, notice: ms(0) };
        assert_eq!(plan(None, None), wanted);
    }

    #[test]
    fn the_notice_does_not_shrink_before_the_end_of_a_longest_hold() {
        let trust = trust(Some(35_000));
        let first = RenewalPlan::new(ms(5_000), trust, None, ms(0));
        let last = RenewalPlan::new(ms(20_000), trust, None, first.notice);
        assert_eq!(last.lost_at, first.lost_at);
    }
}
