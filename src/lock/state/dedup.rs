//! Gives a repeated request one effect (P7): remembers request ids, lease ids and session ids, and
//! how the leases and sessions ended.
//!
//! Ended leases and sessions are kept in two logs of chunks; each chunk is a row. *Answers* had a
//! request id. None is forgotten before its time; when too many are kept, new request ids are
//! rejected. *Recent ends* had none. They only let a late renewal learn how its lease ended, so the
//! oldest ones make room.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::state::chunked_log::ChunkedLog;
use crate::state::dirty_rows::DirtyRows;
use crate::state::lease::earlier;
use crate::state::row_key::RowKey;
use crate::state::tombstone_index::{LogKind, TombstoneIndex, TombstonePos};
use crate::types::acquire_options::FreezeBypass;
use crate::types::command::named::{AcquireExtended, HolderAction, HolderId, LeaseKind};
use crate::types::command::{
    Acquire, AcquireMany, AcquireWithOptions, HandOver, LeaseLifetime, Mode, OpenSession,
};
use crate::types::ids::{LeaseId, Metadata, RequestId, SessionId, Subject};
use crate::types::limits::{Limits, count};
use crate::types::outcome::{EndReason, LeaseEnd};
use crate::types::time::{LeaseTime, MaxHold, MinHold};

/// How a lease or session ended, and the request that had created it. Persisted in chunks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tombstone {
    pub(crate) request_id: Option<RequestId>,
    pub(crate) fingerprint: u64,
    pub(crate) end: TombstoneKind,
}

/// What ended. Persisted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum TombstoneKind {
    Lease(LeaseEnd),
    Session {
        session_id: SessionId,
        how: EndReason,
        ended_at: LeaseTime,
    },
    /// An operation by name, since level 7.
    Holder(Box<HolderResult>),
}

/// The result of an operation by name. Persisted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HolderResult {
    /// The key in the table. No lease has this id.
    pub(crate) id: LeaseId,
    pub(crate) applied_at: LeaseTime,
    /// As in `Outcome::HolderReleased`; empty for a renewal.
    pub(crate) ended: Vec<LeaseEnd>,
    pub(crate) running: u64,
}

impl Tombstone {
    pub(crate) fn subject(&self) -> Subject {
        match &self.end {
            TombstoneKind::Lease(ended) => Subject::Lease(ended.lease_id),
            TombstoneKind::Session { session_id, .. } => Subject::Session(*session_id),
            TombstoneKind::Holder(result) => Subject::Lease(result.id),
        }
    }

    pub(crate) fn ended_at(&self) -> LeaseTime {
        match &self.end {
            TombstoneKind::Lease(ended) => ended.ended_at,
            TombstoneKind::Session { ended_at, .. } => *ended_at,
            TombstoneKind::Holder(result) => result.applied_at,
        }
    }
}

impl LogKind {
    pub(crate) fn row_key(self, chunk: u64) -> RowKey {
        match self {
            Self::Answers => RowKey::Answers(chunk),
            Self::Recent => RowKey::Recent(chunk),
        }
    }
}

/// Ends in the order in which they happened.
pub(crate) type TombstoneLog = ChunkedLog<Tombstone>;

impl TombstoneLog {
    /// Until when the oldest chunk is kept.
    fn kept_until(&self, kept_ms: u64) -> Option<LeaseTime> {
        let newest = self.kept.front().and_then(|chunk| chunk.last());
        newest.map(|tombstone| tombstone.ended_at().plus_ms(kept_ms))
    }
}

/// All known request ids, and all remembered ends.
#[derive(Debug, Clone, Default)]
pub(crate) struct DedupTable {
    pub(crate) answers: TombstoneLog,
    pub(crate) recent: TombstoneLog,
    /// Request ids of live and remembered leases and sessions.
    pub(crate) requests: BTreeMap<RequestId, Subject>,
    pub(crate) ended: TombstoneIndex,
}

impl DedupTable {
    pub(crate) fn log(&self, kind: LogKind) -> &TombstoneLog {
        match kind {
            LogKind::Answers => &self.answers,
            LogKind::Recent => &self.recent,
        }
    }

    pub(crate) fn log_mut(&mut self, kind: LogKind) -> &mut TombstoneLog {
        match kind {
            LogKind::Answers => &mut self.answers,
            LogKind::Recent => &mut self.recent,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.answers.len == 0 && self.recent.len == 0
    }

    /// Whether there is no room for another request id. Live request ids count, because each
    /// becomes an answer when its lease or session ends.
    pub(crate) fn is_full(&self, limits: &Limits) -> bool {
        self.requests.len() >= limits.answers_max
    }

    pub(crate) fn request_count(&self) -> usize {
        self.requests.len()
    }

    pub(crate) fn by_request(&self, request_id: Option<RequestId>) -> Option<Subject> {
        self.requests.get(&request_id?).copied()
    }

    /// Records the request id of a new lease or session.
    pub(crate) fn begin(&mut self, request_id: Option<RequestId>, subject: Subject) {
        if let Some(request_id) = request_id {
            self.requests.insert(request_id, subject);
        }
    }

    pub(crate) fn tombstone(&self, subject: Subject) -> Option<&Tombstone> {
        let at = |tombstone_pos: TombstonePos| {
            self.log(tombstone_pos.kind)
                .chunk(tombstone_pos.chunk)?
                .get(usize::from(tombstone_pos.offset))
        };
        self.ended
            .candidates(subject)
            .filter_map(at)
            .find(|tombstone| tombstone.subject() == subject)
    }

    /// How the lease ended, if that is remembered.
    pub(crate) fn lease_end(&self, lease_id: LeaseId) -> Option<&LeaseEnd> {
        let TombstoneKind::Lease(ended) = &self.tombstone(Subject::Lease(lease_id))?.end else {
            return None;
        };
        Some(ended)
    }

    /// How the session ended, if that is remembered.
    pub(crate) fn session_end(&self, session_id: SessionId) -> Option<EndReason> {
        let tombstone = self.tombstone(Subject::Session(session_id))?;
        let TombstoneKind::Session { how, .. } = tombstone.end else { return None };
        Some(how)
    }

    /// Remembers an end. Its request id stays known.
    pub(crate) fn insert_tombstone(
        &mut self,
        tombstone: Tombstone,
        limits: &Limits,
        dirty: &mut DirtyRows,
    ) {
        let kind = if tombstone.request_id.is_some() { LogKind::Answers } else { LogKind::Recent };
        while kind == LogKind::Recent && self.recent.len >= limits.recent_ends_max.max(1) {
            self.evict_chunk(kind, dirty);
        }
        let subject = tombstone.subject();
        let row_key = |chunk| kind.row_key(chunk);
        let log = self.log_mut(kind);
        let (chunk, offset) = log.push(tombstone, limits.answers_per_chunk, row_key, dirty);
        self.ended.insert(subject, TombstonePos { kind, chunk, offset });
    }

    /// The first moment at which [`Self::forget`] has something to do.
    pub(crate) fn next_eviction_at(&self, limits: &Limits) -> Option<LeaseTime> {
        let until = |log: &TombstoneLog| log.kept_until(limits.answer_kept_ms);
        let first = earlier(until(&self.answers), until(&self.recent));
        first.map(|LeaseTime(until)| LeaseTime(until.saturating_add(1)))
    }

    /// Forgets at most `chunks` chunks whose latest end is old enough.
    pub(crate) fn forget(
        &mut self,
        clock: LeaseTime,
        chunks: usize,
        limits: &Limits,
        dirty: &mut DirtyRows,
    ) {
        let mut budget = chunks;
        let is_old = |log: &TombstoneLog| {
            log.kept_until(limits.answer_kept_ms).is_some_and(|until| until < clock)
        };
        for kind in [LogKind::Answers, LogKind::Recent] {
            while budget > 0 && is_old(self.log(kind)) {
                self.evict_chunk(kind, dirty);
                budget = budget.saturating_sub(1);
            }
        }
    }

    fn evict_chunk(&mut self, kind: LogKind, dirty: &mut DirtyRows) {
        let chunk = self.log(kind).first;
        let answers = self.log_mut(kind).pop(|chunk| kind.row_key(chunk), dirty);
        for (tombstone, offset) in answers.iter().flatten().zip(0..) {
            self.ended.remove(tombstone.subject(), TombstonePos { kind, chunk, offset });
            if let Some(request_id) = tombstone.request_id {
                self.requests.remove(&request_id);
            }
        }
    }
}

/// FNV-1a hash over a canonical form: each field as its length or a tag, then its bytes. It
/// separates a repeat from a mistake. It need not resist attacks: a client can only collide with
/// its own request.
struct Fingerprint(u64);

const PRIME: u64 = 0x0100_0000_01b3;

/// The factor by which this many zero bytes multiply the hash.
const PRIME_POWERS: [u64; 9] = {
    let mut powers = [1_u64; 9];
    let mut count = 1;
    while count < powers.len() {
        powers[count] = powers[count - 1].wrapping_mul(PRIME);
        count += 1;
    }
    powers
};

impl Fingerprint {
    fn new(kind: u8) -> Self {
        let mut print = Self(0xcbf2_9ce4_8422_2325);
        print.bytes(&[kind]);
        print
    }

    fn bytes(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(PRIME);
        }
    }

    /// Hashes the eight bytes of a number. High bytes of zero only multiply the hash, so they take
    /// one step together.
    fn number(&mut self, number: u64) {
        let mut left = number;
        let mut zeros = 8_usize;
        while left > 0 {
            self.0 = (self.0 ^ (left & 0xff)).wrapping_mul(PRIME);
            left >>= 8;
            zeros = zeros.saturating_sub(1);
        }
        self.0 = self.0.wrapping_mul(PRIME_POWERS.get(zeros).copied().unwrap_or(1));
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

    fn term(&mut self, term: LeaseLifetime) {
        match term {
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
}

/// Equal for two acquires that ask for the same. Ignores ids and the wait.
pub(crate) fn acquire_fingerprint(acquire: &Acquire) -> u64 {
    let mut print = Fingerprint::new(1);
    print.text(acquire.name.as_str());
    print.text(acquire.owner.as_str());
    print.mode(acquire.mode);
    print.term(acquire.term);
    print.number(acquire.grace.ms());
    print.number(acquire.lock_delay.ms());
    print.metadata(&acquire.metadata);
    print.0
}

/// Equal for two requests for the same locks in the same order.
pub(crate) fn many_fingerprint(many: &AcquireMany) -> u64 {
    let mut print = Fingerprint::new(3);
    for claim in &many.claims {
        print.text(claim.name.as_str());
        print.mode(claim.mode);
        print.number(claim.lock_delay.ms());
    }
    print.text(many.owner.as_str());
    print.term(many.term);
    print.number(many.grace.ms());
    print.metadata(&many.metadata);
    print.0
}

/// Equal for two requests for the same locks with the same terms. Ignores how long a freeze lasts:
/// if its client names the end by the wall clock, a repeat lasts for less.
pub(crate) fn fingerprint_with(without_terms: u64, asked: &AcquireWithOptions) -> u64 {
    let mut print = Fingerprint(without_terms);
    let terms = &asked.terms;
    let max_hold = if asked.is_freeze() { None } else { terms.max_hold };
    print.number(max_hold.map_or(0, MaxHold::ms));
    print.number(terms.min_hold.map_or(0, MinHold::ms));
    print.number(terms.build.map_or(0, |build| build.saturating_add(1)));
    print.bytes(&[terms.priority.number(), u8::from(terms.is_any)]);
    match terms.passes.as_deref() {
        None => print.bytes(&[0]),
        Some(FreezeBypass::Under(lease_id)) => {
            print.bytes(&[1]);
            print.bytes(&lease_id.0.to_le_bytes());
        }
        Some(FreezeBypass::All(reason)) => {
            print.bytes(&[2]);
            print.text(reason.as_str());
        }
    }
    for name in &terms.except {
        print.text(name.as_str());
    }
    print.0
}

/// Equal for two requests of the same holder. One for kept leases may change all but its locks.
pub(crate) fn fingerprint_of_named(without_holder: u64, with: &AcquireExtended) -> u64 {
    let mut print = Fingerprint::new(5);
    if let Some(holder) = &with.holder {
        print.holder(&holder.id);
    }
    if let Some(count) = with.any_count {
        print.bytes(&[count]);
    }
    if matches!(with.holder.as_ref().map(|holder| &holder.kind), Some(LeaseKind::Kept { .. })) {
        with.asked.request.claims.iter().for_each(|claim| print.text(claim.name.as_str()));
    } else {
        print.number(without_holder);
        print.bytes(&[u8::from(with.take_over.is_some())]);
    }
    print.0
}

/// Equal for two operations of the same kind on the same holder and lock.
pub(crate) fn holder_fingerprint(action: &HolderAction) -> u64 {
    let (kind, holder, lock) = match action {
        HolderAction::Renew(it) => (6, &it.holder, &it.lock),
        HolderAction::Release(it) => (7, &it.holder, &it.lock),
        HolderAction::ReleaseAbandoned(it) => (8, &it.holder, &it.lock),
    };
    let mut print = Fingerprint::new(kind);
    print.holder(holder);
    print.text(lock.as_ref().map_or("", |name| name.as_str()));
    print.0
}

/// Equal for two hand-overs of the same lease to the same owner and holder.
pub(crate) fn hand_over_fingerprint(hand_over: &HandOver, holder: Option<&HolderId>) -> u64 {
    let mut print = Fingerprint::new(4);
    if let Some(holder) = holder {
        print.holder(holder);
    }
    print.bytes(&hand_over.lease_id.0.to_le_bytes());
    print.text(hand_over.owner.as_str());
    print.term(hand_over.term);
    print.metadata(&hand_over.metadata);
    print.0
}

/// Equal for two requests that open the same session. Ignores ids.
pub(crate) fn session_fingerprint(open: &OpenSession) -> u64 {
    let mut print = Fingerprint::new(2);
    print.text(open.owner.as_str());
    print.number(open.ttl.ms());
    print.metadata(&open.metadata);
    print.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fingerprint_of_number_equals_that_of_its_bytes() {
        for number in [0, 1, 0xff, 0x100, 0x0001_0000_0001, u64::MAX, 60_000, 1 << 56] {
            let (mut short, mut long) = (Fingerprint::new(7), Fingerprint::new(7));
            short.number(number);
            long.bytes(&number.to_le_bytes());
            assert_eq!(short.0, long.0, "{number:x}");
        }
    }
}
