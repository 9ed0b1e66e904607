//! The waits that end without a grant: what was in their way, and which of them are retained.

use oarlock_core::command::Mode;
use oarlock_core::ids::{LeaseId, LockName, Metadata, Reason, Token};
use oarlock_core::outcome::EndReason;
use oarlock_core::past_wait::{Blocker, BlockerKind, PastWait};

use super::ReferenceModel;
use super::archive::{Entry, victim_with_share};
use super::lease::Lease;

impl ReferenceModel {
    /// Records the waits of a request when the first of its leases has ended.
    pub(super) fn record_waits(
        &mut self,
        ended: &Lease,
        end_reason: EndReason,
        reason: Option<&Reason>,
    ) -> Vec<PastWait> {
        let find = |id: LeaseId| if id == ended.id { Some(ended) } else { self.find(id) };
        let leases: Option<Vec<&Lease>> =
            ended.with_waiting_group().into_iter().map(find).collect();
        let Some(leases) = leases else {
            return Vec::new();
        };

        let mut waits = Vec::new();
        for lease in &leases {
            let own_first =
                [lease].into_iter().chain(&leases).map(|it| self.obstacles_of_waiter(it));
            let ahead = leases.iter().map(|it| Vec::from_iter(self.waiter_ahead(it)));
            let waited_ms = self.clock.ms_since(lease.requested_at) + lease.options.earlier_wait_ms;
            waits.push(PastWait {
                name: lease.name.clone(),
                owner: lease.owner.clone(),
                metadata: lease.metadata.clone(),
                build: lease.options.build,
                has_other_locks: leases.len() > 1,
                waited_ms,
                elapsed_ms: waited_ms,
                requests: 1,
                ended_at: self.clock,
                ended_wall_ms: self.wall_ms,
                end_reason,
                reason: reason.cloned(),
                blockers: own_first.chain(ahead).find(|it| !it.is_empty()).unwrap_or_default(),
                omitted: 0,
            });
        }

        if self.level >= 10 {
            for wait in &waits {
                self.store_wait(wait.clone());
            }
        }
        waits
    }

    fn obstacles_of_waiter(&self, waiter: &Lease) -> Vec<Blocker> {
        let name = &waiter.name;
        let held_by = |kind, lease: &Lease| {
            let holder = self.describe_holder(lease);
            let (owner, token) = (Some(holder.owner), Some(holder.token));
            let since_wall_ms = Some(holder.since_wall_ms);
            Blocker {
                kind,
                name: name.clone(),
                owner,
                metadata: holder.metadata,
                token,
                since_wall_ms,
            }
        };

        let mut blockers = Vec::new();
        if let Some(id) = self.blocking_freezes(name, &waiter.options).first() {
            let freeze = self.lease(*id);
            blockers.push(held_by(BlockerKind::Freeze(freeze.name.clone()), freeze));
        }
        if self.is_closed(name) {
            blockers.push(self.closure_of(name));
        }

        let holders = self.grants_of(name);
        if let Some(oldest) = holders.first()
            && (holders.len() >= self.limits.holders_max || !self.is_compatible(name, waiter.mode))
            && (waiter.acting_holder().is_none()
                || waiter.acting_holder() != oldest.acting_holder())
        {
            blockers
                .push(held_by(BlockerKind::Holder { others: holders.len() as u64 - 1 }, oldest));
        }
        blockers
    }

    fn closure_of(&self, name: &LockName) -> Blocker {
        let losses = [EndReason::Expired, EndReason::SessionExpired, EndReason::Forced];
        let last = self.all_grants().into_iter().find(|grant| {
            let Some(end) = &grant.end else { return false };
            Some(grant.token) == self.lock(name).last_token
                && (grant.mode == Mode::Exclusive || losses.contains(&end.end_reason))
        });

        let is_min_hold = self.is_in_min_hold(name);
        Blocker {
            kind: if is_min_hold { BlockerKind::MinHold } else { BlockerKind::LockDelay },
            name: name.clone(),
            owner: last.as_ref().map(|grant| grant.owner.clone()),
            token: last.as_ref().map(|grant| grant.token),
            since_wall_ms: last.as_ref().map(|grant| grant.granted_wall_ms),
            metadata: last.map_or_default(|grant| grant.metadata),
        }
    }

    fn waiter_ahead(&self, waiter: &Lease) -> Option<Blocker> {
        let first = *self.queue_of(&waiter.name).first()?;
        (first.waiting().ticket < waiter.waiting().ticket).then(|| Blocker {
            kind: BlockerKind::Waiter,
            name: waiter.name.clone(),
            owner: Some(first.owner.clone()),
            metadata: first.metadata.clone(),
            token: None,
            since_wall_ms: None,
        })
    }

    fn store_wait(&mut self, mut wait: PastWait) {
        let mut row = self.waits.remove(&wait.name).unwrap_or_default();
        if let Some(index) = row.iter().rposition(|earlier| is_continued_by(earlier, &wait)) {
            self.reach("continued a wait");
            let earlier = row.remove(index);
            let later_ms = wait.ended_at.ms_since(earlier.ended_at);
            wait.waited_ms = (earlier.waited_ms + later_ms.min(wait.waited_ms)).max(wait.waited_ms);
            wait.elapsed_ms = wait.elapsed_ms.max(earlier.elapsed_ms + later_ms);
            wait.requests = earlier.requests + 1;
            wait.omitted = earlier.omitted;
        }
        let name = wait.name.clone();
        row.push(wait);

        while row.len() > 1 && (row.len() > self.limits.waits_per_lock_max || bytes(&row) > 65_536)
        {
            self.reach("evicted a wait");
            let index = (0..row.len() - 1).min_by_key(|index| retention(&row[*index]));
            let index = index.expect("the row has two waits");
            let evicted = row.remove(index);
            row[index].omitted += evicted.omitted + evicted.requests;
        }
        self.waits.insert(name, row);

        while self.waits.values().map(|row| bytes(row)).sum::<usize>() > self.limits.waits_bytes_max
        {
            self.reach("evicted the waits of a lock");
            let entries = self.waits.iter().map(|(name, row)| {
                let age = Token(row.iter().map(retention).max().expect("no row is empty"));
                Entry { name, size: bytes(row), age }
            });
            let share = self.limits.waits_bytes_max / 4;
            let name = victim_with_share(&entries.collect::<Vec<_>>(), "", share).name.clone();
            self.waits.remove(&name);
        }
    }

    /// Returns the retained waits of a lock, the latest first.
    pub(crate) fn waits_of(&self, name: &LockName) -> Vec<PastWait> {
        self.waits.get(name).into_iter().flatten().rev().cloned().collect()
    }
}

fn is_continued_by(earlier: &PastWait, wait: &PastWait) -> bool {
    let parties = |wait: &PastWait| {
        let blockers = wait.blockers.iter().map(|it| (it.name.clone(), it.owner.clone()));
        (wait.owner.clone(), wait.metadata.clone(), wait.build, blockers.collect::<Vec<_>>())
    };
    earlier.reason.is_none()
        && parties(earlier) == parties(wait)
        && wait.ended_at.ms_since(earlier.ended_at) <= wait.waited_ms + 60_000
}

fn retention(wait: &PastWait) -> u64 {
    wait.ended_at.0 / 1_000 + (1_000 * wait.waited_ms).min(259_200_000)
}

/// Returns what a row counts: its texts, 192 bytes, and 160 for each wait and each blocker.
fn bytes(row: &[PastWait]) -> usize {
    let of_metadata = |metadata: &Metadata| -> usize {
        metadata.entries().map(|(key, text)| key.len() + text.len()).sum()
    };

    let mut bytes = 192;
    for wait in row {
        bytes += 160 + wait.name.as_str().len() + wait.owner.as_str().len();
        bytes +=
            of_metadata(&wait.metadata) + wait.reason.as_ref().map_or(0, |it| it.as_str().len());
        for blocker in &wait.blockers {
            bytes += 160 + blocker.name.as_str().len() + of_metadata(&blocker.metadata);
            bytes += blocker.owner.as_ref().map_or(0, |owner| owner.as_str().len());
            if let BlockerKind::Freeze(name) = &blocker.kind {
                bytes += name.as_str().len();
            }
        }
    }
    bytes
}
