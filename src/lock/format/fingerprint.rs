//! Fingerprints, which distinguish a retry from a different request that reuses its id (P7).
//!
//! A fingerprint is a hash of a request's content, without the fields that may differ in a retry.
//! It is persisted in leases, sessions and tombstones, and a retry may be applied by a later
//! release than its original. The fingerprint of a request must therefore never change. Each
//! encoding of an acquire has its own, so a retry must use the encoding of the original.

use crate::format::encoding::is_extended;
use crate::types::acquire_options::{AcquireOptions, FreezeBypass};
use crate::types::command::named::{HolderId, LeaseKind, ReleaseHolder, RenewHolder};
use crate::types::command::{
    Acquire, AcquireExtras, Claim, HandOver, LeaseLifetime, Mode, OpenSession,
};
use crate::types::ids::{LockName, Metadata};
use crate::types::limits::count;
use crate::types::time::{MaxHold, MinHold};

/// The first byte that is hashed, which keeps different kinds of requests apart.
#[derive(Clone, Copy)]
enum RequestKind {
    PlainAcquire = 1,
    OpenSession = 2,
    ListAcquire = 3,
    HandOver = 4,
    ExtendedAcquire = 5,
    RenewHolder = 6,
    ReleaseHolder = 7,
    ReleaseAbandoned = 8,
}

impl Acquire {
    /// Ignores the ids, the wait and the start time of a job, which may differ in a retry. The
    /// order of the locks is significant.
    pub(crate) fn fingerprint(&self) -> u64 {
        if let Some(claim) = self.plain_claim() {
            return of_plain_acquire(self, claim);
        }

        let mut hasher = Fingerprint::new(RequestKind::ListAcquire);
        for claim in self.claims() {
            hasher.text(claim.name.as_str());
            hasher.mode(claim.mode);
            hasher.number(claim.lock_delay.ms());
        }
        hasher.text(self.owner.as_str());
        hasher.lifetime(self.lifetime);
        hasher.number(self.grace.ms());
        hasher.metadata(&self.metadata);
        let Some(extras) = &self.extras else { return hasher.0 };

        hasher.options(&extras.options, self.is_freeze());
        if is_extended(extras) { of_extended_acquire(self, extras, hasher.0) } else { hasher.0 }
    }
}

fn of_plain_acquire(acquire: &Acquire, claim: &Claim) -> u64 {
    let mut hasher = Fingerprint::new(RequestKind::PlainAcquire);
    hasher.text(claim.name.as_str());
    hasher.text(acquire.owner.as_str());
    hasher.mode(claim.mode);
    hasher.lifetime(acquire.lifetime);
    hasher.number(acquire.grace.ms());
    hasher.number(claim.lock_delay.ms());
    hasher.metadata(&acquire.metadata);
    hasher.0
}

/// Extends `with_options`, the fingerprint that the request would have with only its options.
fn of_extended_acquire(acquire: &Acquire, extras: &AcquireExtras, with_options: u64) -> u64 {
    let AcquireExtras { holder, take_over, any_count, options: _, job_start: _, encoding: _ } =
        extras;
    let mut hasher = Fingerprint::new(RequestKind::ExtendedAcquire);
    if let Some(holder) = holder {
        hasher.holder(&holder.id);
    }
    if let Some(count) = any_count {
        hasher.bytes(&[*count]);
    }

    // A request for kept leases is identified by its holder and locks only, and may change
    // everything else.
    if holder.as_ref().is_some_and(|holder| matches!(holder.kind, LeaseKind::Kept { .. })) {
        for claim in acquire.claims() {
            hasher.text(claim.name.as_str());
        }
    } else {
        hasher.number(with_options);
        hasher.bytes(&[u8::from(take_over.is_some())]);
    }
    hasher.0
}

impl HandOver {
    /// Ignores the id of the new lease and the TTL of a named holder.
    pub(crate) fn fingerprint(&self) -> u64 {
        let mut hasher = Fingerprint::new(RequestKind::HandOver);
        if let Some(holder) = &self.holder {
            hasher.holder(&holder.id);
        }
        hasher.bytes(&self.lease_id.0.to_le_bytes());
        hasher.text(self.owner.as_str());
        hasher.lifetime(self.lifetime);
        hasher.metadata(&self.metadata);
        hasher.0
    }
}

impl OpenSession {
    /// Ignores the ids.
    pub(crate) fn fingerprint(&self) -> u64 {
        let mut hasher = Fingerprint::new(RequestKind::OpenSession);
        hasher.text(self.owner.as_str());
        hasher.number(self.ttl.ms());
        hasher.metadata(&self.metadata);
        hasher.0
    }
}

impl RenewHolder {
    /// Ignores the TTL.
    pub(crate) fn fingerprint(&self) -> u64 {
        of_operation_by_name(RequestKind::RenewHolder, &self.holder, self.lock.as_ref())
    }
}

impl ReleaseHolder {
    pub(crate) fn fingerprint(&self) -> u64 {
        let kind = if self.only_abandoned {
            RequestKind::ReleaseAbandoned
        } else {
            RequestKind::ReleaseHolder
        };
        of_operation_by_name(kind, &self.holder, self.lock.as_ref())
    }
}

fn of_operation_by_name(kind: RequestKind, holder: &HolderId, lock: Option<&LockName>) -> u64 {
    let mut hasher = Fingerprint::new(kind);
    hasher.holder(holder);
    hasher.text(lock.map_or("", LockName::as_str));
    hasher.0
}

/// An FNV-1a hash. Each field is hashed as its length or a tag, followed by its bytes. The hash
/// need not resist attacks, because a client can only collide with its own request.
struct Fingerprint(u64);

const PRIME: u64 = 0x0100_0000_01b3;

impl Fingerprint {
    fn new(kind: RequestKind) -> Self {
        let mut hasher = Self(0xcbf2_9ce4_8422_2325);
        hasher.bytes(&[kind as u8]);
        hasher
    }

    fn bytes(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(PRIME);
        }
    }

    fn number(&mut self, number: u64) {
        self.bytes(&number.to_le_bytes());
    }

    fn text(&mut self, text: &str) {
        self.number(count(text.len()));
        self.bytes(text.as_bytes());
    }

    fn mode(&mut self, mode: Mode) {
        match mode {
            Mode::Exclusive => self.bytes(&[0]),
            Mode::Shared => self.bytes(&[1]),
            Mode::Permits(permits) => {
                self.bytes(&[2]);
                self.number(u64::from(permits.count()));
                self.number(u64::from(permits.limit()));
            }
        }
    }

    fn lifetime(&mut self, lifetime: LeaseLifetime) {
        match lifetime {
            LeaseLifetime::Ttl(ttl) => {
                self.bytes(&[0]);
                self.number(ttl.ms());
            }
            LeaseLifetime::Forever => self.bytes(&[1]),
            LeaseLifetime::Session(session_id) => {
                self.bytes(&[2]);
                self.bytes(&session_id.0.to_le_bytes());
            }
        }
    }

    fn holder(&mut self, id: &HolderId) {
        self.bytes(&id.identity.map_or(0, |identity| identity.0).to_le_bytes());
        self.text(id.name.as_str());
    }

    fn metadata(&mut self, metadata: &Metadata) {
        for (key, value) in metadata.entries() {
            self.text(key);
            self.text(value);
        }
    }

    fn options(&mut self, options: &AcquireOptions, is_freeze: bool) {
        let AcquireOptions { max_hold, min_hold, build, priority, is_any, bypass, except } =
            options;

        // If the client specifies the end of a freeze as a wall-clock time, a retry has a shorter
        // duration.
        let max_hold = if is_freeze { None } else { *max_hold };
        self.number(max_hold.map_or(0, MaxHold::ms));
        self.number(min_hold.map_or(0, MinHold::ms));
        self.number(build.map_or(0, |build| build.saturating_add(1)));
        self.bytes(&[priority.number(), u8::from(*is_any)]);

        match bypass.as_deref() {
            None => self.bytes(&[0]),
            Some(FreezeBypass::Under(lease_id)) => {
                self.bytes(&[1]);
                self.bytes(&lease_id.0.to_le_bytes());
            }
            Some(FreezeBypass::All(reason)) => {
                self.bytes(&[2]);
                self.text(reason.as_str());
            }
        }
        for name in except {
            self.text(name.as_str());
        }
    }
}
