//! One planned freeze, and what the leader has to do for it at a moment. Pure, so that a test can live through years.

use oarlock_core::acquire_options::AcquireOptions;
use oarlock_core::command::{AcquireMany, AcquireWithOptions, Claim, Command, LeaseLifetime, Mode};
use oarlock_core::ids::{LeaseId, LockName, Metadata, Owner};
use oarlock_core::limits::MAX_HOLD_MS_MAX;
use oarlock_core::named::HOLDER_KEY;
use oarlock_core::time::{Grace, LockDelay, MaxHold, Wait};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::rpc::messages::Secret;
use crate::schedule::calendar::{Recurrence, Window};

/// How long a plan is kept whose window passed without a freeze.
const MISSED_KEPT_MS: u64 = 30 * 24 * 60 * 60 * 1000;

/// How long a freeze may be late before it counts as missing: the clocks of the nodes differ.
const LATE_MS: u64 = 30_000;

/// The window of a plan whose windows a node cannot tell, as when it lacks the time zone. Better frozen than open.
const UNKNOWN: Window = Window { from_ms: 0, until_ms: u64::MAX };

/// A freeze that begins by itself. Persisted as the text of a record, so fields are only added, with a default.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduledFreeze {
    /// Names the plan; not a secret.
    pub id: String,
    /// The lock, or with a slash at its end the prefix, that it freezes.
    pub covers: LockName,
    pub owner: Owner,
    /// It has the reason.
    pub metadata: Metadata,
    pub except: Vec<LockName>,
    pub when: Schedule,
    /// The name of the identity that made the plan, and may remove it.
    #[serde(default)]
    pub(crate) maker: Option<String>,
    /// The lease ids of the freezes are made from this: a client that knew them could lift the freezes.
    pub(crate) secret: Secret,
    /// The window that was frozen last. It is not frozen again: an operator may have lifted the freeze.
    pub(crate) last: Option<Window>,
    /// The freezes of the plan that this one has replaced. They end once this plan has frozen what is due.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) replaced: Vec<LeaseId>,
}

/// When a plan freezes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Schedule {
    Once(Window),
    /// As people write it, with the name of a time zone.
    Weekly {
        every: String,
        zone: String,
    },
}

/// Whether a plan has a freeze in force now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScheduleStatus {
    /// The next window has not begun.
    Pending,
    Active,
    /// The freeze was lifted, and stays so until the next window.
    Lifted,
    /// The freeze should be in force, and never was.
    Missing,
}

/// What the leader has to do for a plan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SchedulerStep {
    Begin(Window),
    End(LeaseId),
    /// The plan is over for good.
    Forget,
}

impl ScheduledFreeze {
    /// Whether the identity with this name made the plan. Without access control neither has a name.
    pub fn is_made_by(&self, identity: Option<&str>) -> bool {
        self.maker.as_deref() == identity
    }

    /// The windows that are not over at that time, those of the next days at least.
    pub fn windows(&self, now_ms: u64) -> Vec<Window> {
        match &self.when {
            Schedule::Once(window) => {
                Some(*window).filter(|window| window.until_ms > now_ms).into_iter().collect()
            }
            Schedule::Weekly { every, zone } => Recurrence::read(every, zone)
                .map_or_else(|_| vec![UNKNOWN], |recurrence| recurrence.after(now_ms)),
        }
    }

    /// Why this node cannot tell the windows, if it cannot. It read them when the plan was made, but another node may know
    /// fewer time zones.
    pub fn unreadable(&self) -> Option<String> {
        let Schedule::Weekly { every, zone } = &self.when else { return None };
        Recurrence::read(every, zone).err()
    }

    /// The window that a leader freezes if it cannot tell another one.
    fn unknown(&self) -> Option<Window> {
        matches!(self.when, Schedule::Weekly { .. }).then_some(UNKNOWN)
    }

    /// Whether its freeze is in force.
    pub(crate) fn status(&self, now_ms: u64, is_held: impl Fn(LeaseId) -> bool) -> ScheduleStatus {
        let now = self.windows(now_ms).first().copied().filter(|window| window.has(now_ms));
        if self.last.into_iter().chain(now).any(|window| is_held(self.lease_id(window))) {
            return ScheduleStatus::Active;
        }
        match now {
            Some(_) if self.last == now => ScheduleStatus::Lifted,
            Some(window) if window.from_ms.saturating_add(LATE_MS) <= now_ms => {
                ScheduleStatus::Missing
            }
            Some(_) | None => ScheduleStatus::Pending,
        }
    }

    /// When a window begins or ends next.
    pub(crate) fn next_change(&self, now_ms: u64) -> Option<u64> {
        let windows = self.windows(now_ms);
        let edges = windows.iter().flat_map(|window| [window.from_ms, window.until_ms]);
        edges.filter(|at_ms| *at_ms > now_ms).min()
    }

    /// What has to be done at that time by the clock of the leader, which may be wrong: an earlier leader with another
    /// clock may have begun the window already, or ended it.
    pub(crate) fn step(
        &self,
        now_ms: u64,
        is_held: impl Fn(LeaseId) -> bool,
    ) -> Option<SchedulerStep> {
        let replaced = self.replaced.iter().copied().find(|lease_id| is_held(*lease_id));
        match self.own_step(now_ms, is_held) {
            step @ (None | Some(SchedulerStep::Forget)) => {
                replaced.map(SchedulerStep::End).or(step)
            }
            step => step,
        }
    }

    fn own_step(&self, now_ms: u64, is_held: impl Fn(LeaseId) -> bool) -> Option<SchedulerStep> {
        let once = if let Schedule::Once(window) = self.when { Some(window) } else { None };
        // An earlier leader may have been lost between the freeze and the record of it.
        let mut frozen = self.last.or(once).into_iter().chain(self.unknown());
        let in_force = frozen.find(|window| is_held(self.lease_id(*window)));
        let windows = self.windows(now_ms);
        // An earlier leader may have frozen it because it could not tell when.
        let is_past =
            |last: &Window| last.until_ms <= now_ms || *last == UNKNOWN && !windows.contains(last);
        if let Some(last) = in_force.filter(is_past) {
            return Some(SchedulerStep::End(self.lease_id(last)));
        }
        // One that never began may seem over only by a wrong clock.
        let kept_ms = if self.last.is_some() { 0 } else { MISSED_KEPT_MS };
        let is_over = once.is_some_and(|once| once.until_ms.saturating_add(kept_ms) <= now_ms);
        if is_over && in_force.is_none() {
            return Some(SchedulerStep::Forget);
        }
        let now = windows.first().copied().filter(|window| window.has(now_ms))?;
        let is_begun = self.last == Some(now) || in_force.is_some();
        (!is_begun).then_some(SchedulerStep::Begin(now))
    }

    /// The freeze of one window. Its lease id is always the same, so that two leaders make one freeze.
    pub(crate) fn freeze(&self, window: Window, now_ms: u64) -> Option<Command> {
        let rest_ms = window.until_ms.saturating_sub(now_ms).min(MAX_HOLD_MS_MAX);
        let rest = MaxHold::new(rest_ms).ok()?;
        let claim = Claim {
            lease_id: self.lease_id(window),
            name: self.covers.of_freeze(),
            mode: Mode::Shared,
            lock_delay: LockDelay::NONE,
        };
        let request = AcquireMany {
            claims: vec![claim],
            owner: self.owner.clone(),
            term: LeaseLifetime::Forever,
            wait: Wait::NONE,
            grace: Grace::NONE,
            request_id: None,
            metadata: self.metadata.clone(),
        };
        let terms = AcquireOptions {
            max_hold: Some(rest),
            except: self.except.clone(),
            ..AcquireOptions::default()
        };
        Some(Command::AcquireWithOptions(Box::new(AcquireWithOptions { request, terms })))
    }

    /// The plan once that window was frozen.
    pub(crate) fn begun(mut self, window: Window) -> Self {
        self.last = Some(window);
        self
    }

    /// The leases of all freezes of this plan that may be in force at that time.
    pub(crate) fn lease_ids(&self, now_ms: u64) -> Vec<LeaseId> {
        let once = if let Schedule::Once(window) = self.when { Some(window) } else { None };
        let known = self.last.into_iter().chain(once).chain(self.unknown());
        let own = known.chain(self.windows(now_ms)).map(|window| self.lease_id(window));
        own.chain(self.replaced.iter().copied()).collect()
    }

    /// The name of the holder that made the plan, if it used one.
    pub(crate) fn holder(&self) -> Option<&str> {
        self.metadata.entries().find(|(key, _)| *key == HOLDER_KEY).map(|(_, name)| name)
    }

    /// Whether the same identity made both plans under the same name, and for the same locks.
    pub(crate) fn replaces(&self, other: &Self) -> bool {
        self.holder().is_some()
            && self.holder() == other.holder()
            && self.maker == other.maker
            && self.covers == other.covers
    }

    /// Whether both would make the same freezes.
    pub(crate) fn is_equivalent(&self, other: &Self) -> bool {
        self.is_same_request(other)
            && self.metadata == other.metadata
            && self.except == other.except
    }

    /// The plan under the id of the one that it replaces. A window that was lifted stays lifted if both plans have it.
    pub(crate) fn replacing(
        self,
        former: &Self,
        now_ms: u64,
        is_held: impl Fn(LeaseId) -> bool,
    ) -> Self {
        let is_lifted = former.status(now_ms, &is_held) == ScheduleStatus::Lifted;
        let last = former.last.filter(|last| is_lifted && self.windows(now_ms).contains(last));
        let mut replaced = former.lease_ids(now_ms);
        replaced.sort_unstable();
        replaced.dedup();
        replaced.retain(|lease_id| is_held(*lease_id));
        Self { id: former.id.clone(), last, replaced, ..self }
    }

    /// Whether both come from one request.
    pub(crate) fn is_same_request(&self, other: &Self) -> bool {
        let what = |it: &Self| (it.covers.clone(), it.owner.clone(), it.when.clone());
        what(self) == what(other)
    }

    fn lease_id(&self, window: Window) -> LeaseId {
        let mut hash = Sha256::new();
        hash.update(self.secret.0.to_be_bytes());
        hash.update(window.from_ms.to_be_bytes());
        let bytes: [u8; 32] = hash.finalize().into();
        let half = bytes.first_chunk().copied().unwrap_or_default();
        LeaseId(u128::from_be_bytes(half))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::btree_map::Entry;
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;

    const MINUTE_MS: u64 = 60_000;
    const HOUR_MS: u64 = 60 * MINUTE_MS;
    const YEAR_MS: u64 = 365 * 24 * HOUR_MS;
    /// 2026-01-01.
    const BEGIN_MS: u64 = 1_767_225_600_000;
    /// Longest time without a leader.
    const OUTAGE_MS_MAX: u64 = 20 * MINUTE_MS;

    /// Numbers from a seed.
    struct Rng(u64);

    impl Rng {
        fn below(&mut self, limit: u64) -> u64 {
            self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (self.0 >> 33) % limit
        }
    }

    /// What the log knows: the freezes in force with the time of their end, and how long each one was.
    #[derive(Default)]
    struct Log {
        held: BTreeMap<LeaseId, u64>,
        spans: Vec<(LeaseId, u64, u64)>,
    }

    impl Log {
        fn end(&mut self, lease_id: LeaseId, at: u64) {
            self.held.remove(&lease_id).expect("it is in force");
            let span = self.spans.iter_mut().rfind(|(id, ..)| *id == lease_id);
            span.expect("it began").2 = at;
        }
    }

    fn plan(every: &str, zone: &str) -> ScheduledFreeze {
        let when = Schedule::Weekly { every: every.to_owned(), zone: zone.to_owned() };
        ScheduledFreeze {
            id: "a".to_owned(),
            covers: LockName::new("prod/").expect("a name"),
            owner: Owner::new("anna").expect("an owner"),
            metadata: Metadata::default(),
            except: Vec::new(),
            when,
            secret: Secret(7),
            maker: None,
            last: None,
            replaced: Vec::new(),
        }
    }

    #[test]
    fn a_later_leader_ends_the_freeze_of_a_replaced_plan_after_it_began_the_new_one() {
        let former = plan("daily 23:00 to 06:00", "UTC");
        let old = former.lease_id(former.windows(BEGIN_MS)[0]);
        let new = ScheduledFreeze { secret: Secret(8), ..plan("daily 22:00 to 07:00", "UTC") };
        let stored = new.replacing(&former, BEGIN_MS, |id| id == old);
        let window = stored.windows(BEGIN_MS)[0];
        assert_eq!(stored.step(BEGIN_MS, |id| id == old), Some(SchedulerStep::Begin(window)));
        assert_eq!(stored.step(BEGIN_MS, |_| false), Some(SchedulerStep::Begin(window)));
        let text = serde_json::to_string(&stored.begun(window)).expect("JSON");
        let begun: ScheduledFreeze = serde_json::from_str(&text).expect("a plan");
        assert_eq!(begun.step(BEGIN_MS, |id| id == old), Some(SchedulerStep::End(old)));
        assert!(begun.lease_ids(BEGIN_MS).contains(&old), "a removal lifts it, too");
    }

    /// Lets leaders come and go for a year, whose clocks may be wrong by an hour, and returns what was frozen.
    fn a_year_of(mut plan: ScheduledFreeze, chance: &mut Rng) -> (ScheduledFreeze, Log) {
        let mut log = Log::default();
        let mut wrong_ms = HOUR_MS;
        let mut now = BEGIN_MS;
        while now < BEGIN_MS + YEAR_MS {
            if chance.below(100) == 0 {
                // One hour behind, right, or one hour ahead.
                wrong_ms = chance.below(3) * HOUR_MS;
                let outage = chance.below(OUTAGE_MS_MAX);
                now += outage;
                log.held.values_mut().for_each(|ends_at| *ends_at += outage);
            }
            let over = log.held.iter().filter(|(_, ends_at)| **ends_at <= now);
            let over: Vec<_> = over.map(|(lease_id, ends_at)| (*lease_id, *ends_at)).collect();
            for (lease_id, ends_at) in over {
                log.end(lease_id, ends_at);
            }
            let shown = now + wrong_ms - HOUR_MS;
            match plan.step(shown, |lease_id| log.held.contains_key(&lease_id)) {
                None => {}
                Some(SchedulerStep::End(lease_id)) => log.end(lease_id, now),
                Some(SchedulerStep::Forget) => panic!("it comes again"),
                Some(SchedulerStep::Begin(window)) => {
                    let lease_id = plan.lease_id(window);
                    // The log knows a freeze by its lease id, and refuses a second one.
                    if let Entry::Vacant(free) = log.held.entry(lease_id) {
                        free.insert(now + window.until_ms - shown);
                        log.spans.push((lease_id, now, u64::MAX));
                    }
                    // A leader may be lost between the freeze and this record.
                    if chance.below(4) > 0 {
                        plan = plan.begun(window);
                    }
                }
            }
            now += (1 + chance.below(29)) * MINUTE_MS;
        }
        (plan, log)
    }

    #[test]
    fn each_window_of_a_year_is_frozen_once_whoever_leads() {
        for (seed, every, zone) in [
            (1, "fri 17:00 to mon 08:00", "Europe/Berlin"),
            (2, "mon-fri 18:00 to 07:00", "America/New_York"),
            (3, "sat 22:30 to sun 02:30", "America/Santiago"),
            (4, "sun 01:00 to 05:00", "Australia/Lord_Howe"),
            (5, "daily 12:00 to 15:30", "Asia/Kolkata"),
        ] {
            let (plan, log) = a_year_of(plan(every, zone), &mut Rng(seed));
            let mut windows: BTreeMap<LeaseId, Window> = BTreeMap::new();
            for day in 1..364 {
                let expected = plan.windows(BEGIN_MS + day * 24 * HOUR_MS);
                let expected = expected.into_iter().filter(|it| {
                    it.from_ms > BEGIN_MS + 2 * HOUR_MS
                        && it.until_ms < BEGIN_MS + YEAR_MS - 2 * HOUR_MS
                });
                windows.extend(expected.map(|window| (plan.lease_id(window), window)));
            }
            assert!(windows.len() >= 51, "{every} {zone}: {}", windows.len());
            let frozen: BTreeSet<LeaseId> =
                log.spans.iter().map(|(lease_id, ..)| *lease_id).collect();
            assert_eq!(frozen.len(), log.spans.len(), "{every} {zone}: a window was frozen twice");
            let off_max = HOUR_MS + 3 * OUTAGE_MS_MAX;
            for (lease_id, Window { from_ms, until_ms }) in windows {
                let span = log.spans.iter().find(|(frozen, ..)| *frozen == lease_id);
                let (_, from, until) =
                    span.unwrap_or_else(|| panic!("{every} {zone}: {from_ms} was missed"));
                assert!(from.abs_diff(from_ms) <= off_max, "{every} {zone}: {from} for {from_ms}");
                assert!(
                    until.abs_diff(until_ms) <= off_max,
                    "{every} {zone}: {until} for {until_ms}"
                );
            }
        }
    }

    #[test]
    fn a_plan_for_one_window_is_forgotten_after_it() {
        let window = Window { from_ms: BEGIN_MS, until_ms: BEGIN_MS + HOUR_MS };
        let plan = ScheduledFreeze { when: Schedule::Once(window), ..plan("", "") };
        assert_eq!(plan.step(BEGIN_MS - 1, |_| false), None);
        assert_eq!(plan.step(BEGIN_MS, |_| false), Some(SchedulerStep::Begin(window)));
        let begun = plan.begun(window);
        assert_eq!(begun.step(BEGIN_MS, |_| false), None, "an operator lifted it");
        assert_eq!(
            begun.step(window.until_ms, |_| true),
            Some(SchedulerStep::End(begun.lease_id(window)))
        );
        assert_eq!(begun.step(window.until_ms, |_| false), Some(SchedulerStep::Forget));
    }
    #[test]
    fn what_a_node_cannot_read_stays_frozen_until_another_one_can() {
        let window = Window { from_ms: BEGIN_MS, until_ms: BEGIN_MS + HOUR_MS };
        let now = BEGIN_MS + 10 * HOUR_MS;
        let unreadable = plan("daily 00:00 to 01:00", "Moon/Tycho");
        assert!(unreadable.unreadable().expect("a reason").contains("Moon/Tycho"));
        assert_eq!(unreadable.step(now, |_| false), Some(SchedulerStep::Begin(UNKNOWN)));
        assert!(unreadable.freeze(UNKNOWN, now).is_some());
        assert_eq!(unreadable.status(now, |_| false), ScheduleStatus::Missing);
        let begun = unreadable.begun(UNKNOWN);
        assert_eq!(begun.step(now, |_| true), None);
        assert_eq!(begun.status(now, |_| true), ScheduleStatus::Active);
        let read = ScheduledFreeze { when: plan("daily 00:00 to 01:00", "UTC").when, ..begun };
        assert_eq!(read.step(now, |_| true), Some(SchedulerStep::End(read.lease_id(UNKNOWN))));
        assert_eq!(read.step(window.from_ms, |_| false), Some(SchedulerStep::Begin(window)));
    }

    #[test]
    fn a_freeze_that_never_began_is_missing_and_one_that_was_lifted_is_not() {
        let plan = plan("daily 00:00 to 01:00", "UTC");
        let window = Window { from_ms: BEGIN_MS, until_ms: BEGIN_MS + HOUR_MS };
        assert_eq!(plan.status(BEGIN_MS - 1, |_| false), ScheduleStatus::Pending);
        assert_eq!(
            plan.status(BEGIN_MS, |_| false),
            ScheduleStatus::Pending,
            "a clock may be ahead"
        );
        assert_eq!(plan.status(BEGIN_MS + LATE_MS, |_| false), ScheduleStatus::Missing);
        assert_eq!(plan.status(BEGIN_MS, |_| true), ScheduleStatus::Active);
        assert_eq!(
            plan.begun(window).status(BEGIN_MS + LATE_MS, |_| false),
            ScheduleStatus::Lifted
        );
    }
}
