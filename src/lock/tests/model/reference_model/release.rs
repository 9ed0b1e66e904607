//! Renewal, release and force release. Every lease ends through [`ReferenceModel::end_lease`].

use oarlock_core::command::{ForceTarget, Mode};
use oarlock_core::event::EventKind;
use oarlock_core::ids::{LeaseId, LockName, Reason, WaiterId};
use oarlock_core::outcome::{EndReason, LeaseEnd, Outcome};
use oarlock_core::time::{LeaseTime, LockDelay};

use super::dedup::{Ending, Tombstone};
use super::lease::{Kind, Lease};
use super::{CommandResult, ReferenceModel, earliest};

impl ReferenceModel {
    /// Renews and claims a lease, and renews its session or named holder. No deadline is shortened
    /// (P3).
    pub(super) fn renew(&mut self, id: LeaseId) -> CommandResult {
        let lease = self.held_lease(id)?;
        let session_id = lease.session_id();
        let expires_at = earliest([lease.expiry_after(self.clock), self.renewal_limit(lease)]);

        let now = self.clock;
        let held = self.lease_mut(id).held_mut();
        held.renewed_at = now;
        held.expires_at = held.expires_at.max(expires_at);
        self.claim_grant(id);

        if let Some(session_id) = session_id {
            self.renew_session(session_id)?;
        }
        self.record_use_of_name(id);
        Ok(Outcome::Renewed(Box::new(self.grant(id))))
    }

    pub(super) fn release(&mut self, id: LeaseId) -> CommandResult {
        let Some(lease) = self.find(id) else {
            return match self.lease_end(id) {
                Some(ended) if ended.end_reason == EndReason::Released => {
                    Ok(Outcome::Released(ended.clone()))
                }
                _ => Err(self.lease_gone(id)),
            };
        };

        // A client that has not received the grants of its group is cancelling the whole request.
        let mut others = Vec::new();
        if lease.is_unclaimed() && self.level >= 6 {
            others = self.group_of(id);
            others
                .retain(|other| *other != id && self.find(*other).is_some_and(Lease::is_unclaimed));
        }

        let ended = self.end_request(id, EndReason::Released, None);
        for other in others {
            self.end_request(other, EndReason::Released, None);
        }
        Ok(Outcome::Released(ended))
    }

    pub(super) fn force_release(
        &mut self,
        name: &LockName,
        target: ForceTarget,
        reason: &Reason,
        lock_delay: Option<LockDelay>,
    ) -> Outcome {
        // `replaces_delay`: the operator's delay replaces a running one, whatever its cause.
        let (revoked, replaces_delay) = match target {
            ForceTarget::Waiter(waiter) => return self.remove_waiter(name, waiter, reason),
            ForceTarget::All => (self.leases_to_revoke(name), self.level >= 2),
            ForceTarget::Token(token) => {
                let mut leases = self.leases_of_grant(token);
                leases.retain(|id| self.lease(*id).name == *name);
                let was_last_holder =
                    self.grants_of(name).is_empty() && self.lock(name).last_token == Some(token);
                (leases, was_last_holder && self.level >= 5)
            }
        };

        let chosen_until = lock_delay.map(|delay| self.clock.plus_ms(delay.ms()));
        Outcome::ForceReleased(self.revoke(name, &revoked, reason, chosen_until, replaces_delay))
    }

    /// Revokes the holders of a lock, which stays closed while they may be working.
    pub(super) fn revoke_all(&mut self, name: &LockName, reason: &Reason) {
        self.revoke(name, &self.leases_to_revoke(name), reason, None, false);
    }

    /// Returns one end for each revoked grant.
    fn revoke(
        &mut self,
        name: &LockName,
        leases: &[LeaseId],
        reason: &Reason,
        chosen_until: Option<LeaseTime>,
        replaces_delay: bool,
    ) -> Vec<LeaseEnd> {
        let in_use_until = leases.iter().map(|id| self.in_use_until(self.lease(*id))).max();
        let account = leases.iter().find_map(|id| self.lease(*id).account);

        let mut ended: Vec<LeaseEnd> =
            leases.iter().map(|id| self.end_lease(*id, EndReason::Forced, Some(reason))).collect();
        ended.dedup_by_key(|end| end.token);

        if replaces_delay && let Some(until) = chosen_until {
            self.set_reopen_time(name, until);
        }
        if let Some(in_use_until) = in_use_until {
            let account = if self.level >= 6 { account } else { None };
            self.start_lock_delay(name, chosen_until.unwrap_or(in_use_until), account);
            self.grant_waiters(name);
        }
        ended
    }

    /// Returns the held leases that one command may revoke, lowest token first. The leases of one
    /// grant are never split.
    pub(super) fn leases_to_revoke(&self, name: &LockName) -> Vec<LeaseId> {
        let mut leases = Vec::new();
        for grant in self.grants_of(name) {
            if self.level < 5 || leases.len() < self.limits.forced_per_command_max {
                leases.extend(self.leases_of_grant(grant.held().token));
            }
        }
        leases
    }

    fn remove_waiter(&mut self, name: &LockName, waiter: WaiterId, reason: &Reason) -> Outcome {
        let queue = self.queue_of(name);
        let Some(lease) = queue.iter().find(|lease| WaiterId::of(lease.id) == waiter) else {
            return Outcome::ForceReleased(Vec::new());
        };
        Outcome::ForceReleased(vec![self.end_request(lease.id, EndReason::Forced, Some(reason))])
    }

    /// Ends a lease, or its whole request if it waits, and grants the waiters that it blocked.
    pub(super) fn end_request(
        &mut self,
        id: LeaseId,
        how: EndReason,
        reason: Option<&Reason>,
    ) -> LeaseEnd {
        let leases = self.lease(id).with_waiting_group();
        let ended: Vec<LeaseEnd> =
            leases.iter().map(|id| self.end_lease(*id, how, reason)).collect();
        for end in &ended {
            self.grant_waiters(&end.name);
        }
        ended.into_iter().find(|end| end.lease_id == id).expect("the lease is in its own group")
    }

    /// Ends one lease. The caller grants the waiters of its lock.
    pub(super) fn end_lease(
        &mut self,
        id: LeaseId,
        end_reason: EndReason,
        reason: Option<&Reason>,
    ) -> LeaseEnd {
        let lease = self.lease(id).clone();
        self.leases.retain(|other| other.id != id);
        self.record_end_for_holder(&lease, end_reason);
        self.reach_if(lease.kind == Kind::Kept, "ended a kept lease");

        let token = lease.token();
        let grant_continues = token.is_some_and(|token| !self.leases_of_grant(token).is_empty());
        let placeholder_until = self.close_after(&lease, end_reason, grant_continues);

        let ended = LeaseEnd {
            lease_id: id,
            name: lease.name.clone(),
            token,
            end_reason,
            ended_at: self.clock,
        };
        self.add_tombstone(Tombstone {
            request_id: lease.request_id,
            content: lease.content.clone(),
            ending: Ending::Lease(ended.clone()),
            ended_at: self.clock,
        });

        if grant_continues && lease.kind == Kind::Kept {
            self.leave_kept_grant(&lease);
            return ended;
        }
        if grant_continues {
            self.leave_grant(&lease, end_reason);
            return ended;
        }

        self.announce_end(&lease, &ended, reason);
        if lease.holds() {
            self.record_end_of_tick(&lease, end_reason);
            self.end_stranded_joins(&lease);
        }
        if let Some(until) = placeholder_until {
            self.grant_placeholder(&lease, until);
        }
        ended
    }

    /// Emits the event for the end of a grant or a wait, and adds it to the history.
    fn announce_end(&mut self, lease: &Lease, ended: &LeaseEnd, reason: Option<&Reason>) {
        let mut reason = reason.cloned();
        let mut held_ms = 0;
        let mut waits = Vec::new();
        if lease.holds() {
            // A plain release would suggest that all work under the grant has finished.
            if ended.end_reason == EndReason::Released
                && reason.is_none()
                && lease.acting_holder().is_some()
                && lease.mode == Mode::Exclusive
                && self.lock_delay_until(&lease.name) > Some(self.clock)
            {
                reason =
                    Some(Reason::new("a command may still be running").expect("a valid reason"));
            }
            held_ms = self.clock.ms_since(lease.held().granted_at);
            self.add_to_history(lease, ended.end_reason, reason.clone());
        } else if !self.is_ending_spares {
            waits = self.record_waits(lease, ended.end_reason, reason.as_ref());
        }

        let event = EventKind::Ended {
            ended: ended.clone(),
            owner: lease.owner.clone(),
            metadata: lease.metadata.clone(),
            held_ms,
            reason,
            waits: waits.into(),
        };
        self.emit_for_lock(&lease.name, event);
    }
}
