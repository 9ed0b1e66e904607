//! Fingerprints, which distinguish a retry from a different request that reuses its id (P7).
//!
//! A fingerprint is a hash of a request's content, without the fields that may differ in a retry.
//! It is persisted in leases, sessions and tombstones, and a retry may be applied by a later
//! release than its original. The fingerprint of a request must therefore never change. Each
//! encoding of an acquire has its own, so a retry must use the encoding of the original. Those are
//! in [`acquire`](super::acquire).

use crate::types::command::named::{HolderId, ReleaseHolder, RenewHolder};
use crate::types::command::{HandOver, LeaseLifetime, Mode, OpenSession, ReleaseKept};
use crate::types::ids::{AccountId, LockName, Metadata};
use crate::types::limits::count;

/// The first byte that is hashed, which keeps different kinds of requests apart.
#[derive(Clone, Copy)]
pub(super) enum RequestKind {
    PlainAcquire = 1,
    OpenSession = 2,
    ListAcquire = 3,
    HandOver = 4,
    ExtendedAcquire = 5,
    RenewHolder = 6,
    ReleaseHolder = 7,
    ReleaseAbandoned = 8,
    ReleaseKept = 9,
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
        hasher.finish()
    }
}

impl OpenSession {
    /// Ignores the ids.
    pub(crate) fn fingerprint(&self) -> u64 {
        let mut hasher = Fingerprint::new(RequestKind::OpenSession);
        hasher.text(self.owner.as_str());
        hasher.number(self.ttl.ms());
        hasher.metadata(&self.metadata);
        hasher.finish()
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

impl ReleaseKept {
    pub(crate) fn fingerprint(&self) -> u64 {
        let mut hasher = Fingerprint::new(RequestKind::ReleaseKept);
        hasher.identity(self.identity);
        hasher.text(self.name.as_str());
        hasher.finish()
    }
}

fn of_operation_by_name(kind: RequestKind, holder: &HolderId, lock: Option<&LockName>) -> u64 {
    let mut hasher = Fingerprint::new(kind);
    hasher.holder(holder);
    hasher.text(lock.map_or("", LockName::as_str));
    hasher.finish()
}

/// An FNV-1a hash. Each field is hashed as its length or a tag, followed by its bytes. The hash
/// need not resist attacks, because a client can only collide with its own request.
pub(super) struct Fingerprint(u64);

const PRIME: u64 = 0x0100_0000_01b3;

impl Fingerprint {
    pub(super) fn new(kind: RequestKind) -> Self {
        let mut hasher = Self(0xcbf2_9ce4_8422_2325);
        hasher.bytes(&[kind as u8]);
        hasher
    }

    pub(super) fn finish(self) -> u64 {
        self.0
    }

    pub(super) fn bytes(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(PRIME);
        }
    }

    pub(super) fn number(&mut self, number: u64) {
        self.bytes(&number.to_le_bytes());
    }

    pub(super) fn text(&mut self, text: &str) {
        self.number(count(text.len()));
        self.bytes(text.as_bytes());
    }

    pub(super) fn mode(&mut self, mode: Mode) {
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

    pub(super) fn lifetime(&mut self, lifetime: LeaseLifetime) {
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

    fn identity(&mut self, identity: Option<AccountId>) {
        self.bytes(&identity.map_or(0, |identity| identity.0).to_le_bytes());
    }

    pub(super) fn holder(&mut self, id: &HolderId) {
        self.identity(id.identity);
        self.text(id.name.as_str());
    }

    pub(super) fn metadata(&mut self, metadata: &Metadata) {
        for (key, value) in metadata.entries() {
            self.text(key);
            self.text(value);
        }
    }
}
