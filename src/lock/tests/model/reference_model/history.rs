//! The history of grants: those that are held, the ring of ended grants, and the archive.

use std::cmp::Reverse;

use oarlock_core::command::Mode;
use oarlock_core::history::{HistoryPage, PastEnd, PastGrant};
use oarlock_core::ids::{LockName, Metadata, Reason, Token};
use oarlock_core::outcome::EndReason;

use super::ReferenceModel;
use super::lease::Lease;

impl ReferenceModel {
    fn history_entry(&self, lease: &Lease, end: Option<PastEnd>) -> PastGrant {
        let mut notes = Vec::new();
        if let Some(build) = lease.options.build {
            notes.push(("oarlock.build", build.to_string()));
        }
        let has_expired = end.as_ref().is_some_and(|end| end.end_reason == EndReason::Expired);
        if has_expired && lease.latest_end().is_some_and(|end| end <= self.clock) {
            notes.push(("oarlock.max_hold", "over".to_owned()));
        }

        // From level 6 on, the notes are added to the metadata, as far as it has capacity.
        let mut metadata = lease.metadata.clone();
        if self.level >= 6 {
            for (key, text) in notes {
                metadata = metadata.with(key, &text).unwrap_or(metadata);
            }
        }

        let held = lease.held();
        PastGrant {
            name: lease.name.clone(),
            token: held.token,
            owner: lease.owner.clone(),
            mode: lease.mode,
            metadata,
            granted_wall_ms: held.granted_wall_ms,
            waited_ms: held.granted_at.ms_since(lease.requested_at) + lease.options.earlier_wait_ms,
            held_ms: self.clock.ms_since(held.granted_at),
            end,
        }
    }

    /// Records an ended grant. From level 6 on, each exception of a freeze is an entry too.
    pub(super) fn add_to_history(
        &mut self,
        lease: &Lease,
        end_reason: EndReason,
        reason: Option<Reason>,
    ) {
        let reason = reason.map(Box::new);
        let grant =
            self.history_entry(lease, Some(PastEnd { end_reason, wall_ms: self.wall_ms, reason }));
        self.push_to_ring(grant.clone());
        if self.level < 6 {
            return;
        }

        for exception in &lease.options.except {
            self.push_to_ring(PastGrant {
                name: exception.of_freeze(),
                mode: Mode::Exclusive,
                metadata: Metadata::default(),
                ..grant.clone()
            });
        }
    }

    fn push_to_ring(&mut self, grant: PastGrant) {
        if self.history.iter().flatten().count() >= self.limits.history_max {
            self.archive_oldest(&grant);
        }

        // From level 8 on, each grant beyond the limit of bytes evicts one more chunk.
        let bytes = bytes_of(self.history.iter().flatten().chain([&grant]));
        if self.level >= 8 && bytes > self.limits.history_bytes_max && !self.history.is_empty() {
            self.reach("history exceeded its bytes");
            self.archive_oldest(&grant);
        }

        match self.history.last_mut() {
            Some(chunk) if chunk.len() < self.limits.tombstones_per_chunk => chunk.push(grant),
            _ => self.history.push(vec![grant]),
        }
    }

    /// Returns the held and the stored ended grants of all locks, latest first.
    pub(crate) fn all_grants(&self) -> Vec<PastGrant> {
        let held = self.locks.keys().flat_map(|name| self.grants_of(name));
        let archived = self.archive.iter().flat_map(|lock| &lock.grants);
        let ended = self.history.iter().flatten().chain(archived).cloned();

        let mut all: Vec<PastGrant> =
            held.map(|lease| self.history_entry(lease, None)).chain(ended).collect();
        all.retain(|grant| grant.name.frozen().is_none() || grant.mode == Mode::Shared);
        all.sort_by_key(|grant| Reverse(grant.token));
        all
    }
}

/// Returns what grants count towards the limits of bytes: their texts, and 128 bytes each.
pub(super) fn bytes_of<'a>(grants: impl IntoIterator<Item = &'a PastGrant>) -> usize {
    let mut bytes = 0;
    for grant in grants {
        let mut texts = vec![grant.name.as_str(), grant.owner.as_str()];
        texts.extend(grant.metadata.entries().flat_map(|(key, text)| [key, text]));
        texts.extend(grant.end.as_ref().and_then(|end| end.reason.as_deref()).map(Reason::as_str));
        bytes += 128 + texts.concat().len();
    }
    bytes
}

/// Selects one page of a lock's history from the result of [`ReferenceModel::all_grants`].
pub(crate) fn history_page(
    all_grants: &[PastGrant],
    name: &LockName,
    before: Option<Token>,
    limit: usize,
) -> HistoryPage {
    let mut grants: Vec<PastGrant> = all_grants
        .iter()
        .filter(|grant| grant.name == *name && before.is_none_or(|before| grant.token < before))
        .cloned()
        .collect();
    let next = (grants.len() > limit).then(|| grants[limit - 1].token);
    grants.truncate(limit);
    HistoryPage { grants, next }
}
