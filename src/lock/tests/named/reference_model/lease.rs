//! A lease of the reference model.

use oarlock_core::command::Mode;
use oarlock_core::ids::{LeaseId, LockName};
use oarlock_core::named::{HolderId, ReleaseHolder};
use oarlock_core::time::LeaseTime;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Plain,
    Kept,
    Pinned,
    Inside,
    JoinOnly,
    Inherited,
    Bound,
    BoundToInside,
}

#[derive(Debug, Clone)]
pub(super) struct Lease {
    pub(super) id: LeaseId,
    pub(super) lock: LockName,
    pub(super) mode: Mode,
    pub(super) holder: Option<HolderId>,
    pub(super) kind: Kind,
    /// The lease of an enclosing command that held this lock when the request arrived.
    pub(super) enclosing: Option<LeaseId>,
    pub(super) requested_at: LeaseTime,
    pub(super) renewed_at: LeaseTime,
    pub(super) ttl_ms: Option<u64>,
    pub(super) max_ms: Option<u64>,
    pub(super) delay_ms: u64,
    pub(super) build: Option<u64>,
    pub(super) takes_over: bool,
    /// The first lease of the grant. `None` while the lease waits.
    pub(super) grant: Option<LeaseId>,
    /// The end of the TTL, or of the wait. A background waiter has none.
    pub(super) until: Option<LeaseTime>,
    pub(super) latest_end: Option<LeaseTime>,
    /// The end of the grace period, while the lease is detached or unclaimed.
    pub(super) grace_until: Option<LeaseTime>,
}

/// Returns the earliest deadline. `None` means no deadline.
pub(super) fn earliest<const N: usize>(deadlines: [Option<LeaseTime>; N]) -> Option<LeaseTime> {
    deadlines.into_iter().flatten().min()
}

impl Lease {
    /// Creates an exclusive lease that waits without a time limit.
    pub(super) fn new(id: LeaseId, lock: &LockName, kind: Kind, now: LeaseTime) -> Self {
        Self {
            id,
            lock: lock.clone(),
            mode: Mode::Exclusive,
            holder: None,
            kind,
            enclosing: None,
            requested_at: now,
            renewed_at: now,
            ttl_ms: None,
            max_ms: None,
            delay_ms: 0,
            build: None,
            takes_over: false,
            grant: None,
            until: None,
            latest_end: None,
            grace_until: None,
        }
    }

    pub(super) fn deadline(&self) -> Option<LeaseTime> {
        earliest([self.until, self.latest_end, self.grace_until])
    }

    pub(super) fn holds(&self) -> bool {
        self.grant.is_some()
    }

    pub(super) fn is_kept(&self) -> bool {
        matches!(self.kind, Kind::Kept | Kind::Pinned)
    }

    pub(super) fn is_inside(&self) -> bool {
        matches!(self.kind, Kind::Inside | Kind::JoinOnly | Kind::Inherited)
    }

    pub(super) fn is_running(&self) -> bool {
        self.is_inside() && self.holds()
    }

    pub(super) fn is_bound(&self) -> bool {
        matches!(self.kind, Kind::Bound | Kind::BoundToInside)
    }

    pub(super) fn is_of(&self, id: &HolderId) -> bool {
        self.holder.as_ref() == Some(id) && !self.is_bound()
    }

    pub(super) fn is_named_by(&self, release: &ReleaseHolder) -> bool {
        self.holder.as_ref() == Some(&release.holder)
            && release.lock.as_ref().is_none_or(|lock| *lock == self.lock)
    }

    pub(super) fn keeps_alive(&self) -> bool {
        self.is_inside() || (self.is_kept() && !self.holds() && self.until.is_some())
    }

    /// Returns whether this lease waits for the same lock as `newer`, with an older build.
    pub(super) fn is_superseded_by(&self, newer: &Self) -> bool {
        self.lock == newer.lock && !self.holds() && self.build.is_some() && self.build < newer.build
    }

    /// Moves a lease that has just been granted onto the grant of its anchor.
    pub(super) fn join(&mut self, anchor: &Self) {
        self.grant = anchor.grant;
        self.mode = anchor.mode;
        self.delay_ms = self.delay_ms.max(anchor.delay_ms);
        if self.kind == Kind::JoinOnly {
            self.kind = Kind::Inside;
        }
        if self.is_inside() {
            self.until = earliest([self.until, anchor.latest_end]);
            if !anchor.is_kept() {
                self.latest_end = earliest([self.latest_end, anchor.latest_end]);
            }
        }
    }
}
