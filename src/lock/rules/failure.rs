//! Failed work: its client reports the failure instead of releasing the leases.
//!
//! The report decides two things in one command, so that no other client gets the lock in between:
//!
//! - Work that was *stopped* may have left something running, such as a statement in a database.
//!   Its lock-delay applies, as if the lease had expired.
//! - The locks can be *kept*, so that the next job cannot use a half-migrated database. A
//!   kept lease keeps its id, its token and its account, so no quota or limit can prevent this.
//!   It loses everything that could end it: its TTL, its maximum hold time and its named holder.
//!
//! A client that dies sends no report. It can therefore mark its lease before the work starts, and
//! the lease is then kept if it expires, or if its named holder is released.
//!
//! The named holder loses a kept lock, so that its next job cannot join the grant, and its
//! release does not free the lock. Its commands that are already running continue beside the
//! kept lease, because stopping them could do the same damage as the failure.
//!
//! The mark is a separate command, because a job that dies while it waits has started nothing. An
//! entry of the report that does not fit into the lease's metadata is omitted: metadata is only
//! displayed, so its size must not fail the report.
//!
//! The history lists grants, not commands. The grant of a named holder with a persistent lease shows
//! the result of its last command that did not succeed, without the reason, even if a retry has
//! succeeded since. Another acquire of the persistent lease clears that result. If a kept lock is
//! released while a parallel command still runs, the history shows only the result of that command.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use crate::machine::{ApplyContext, Machine};
use crate::must_exist::MustExist;
use crate::rules::named::release_outcome;
use crate::state::lease::{Lease, LeaseState};
use crate::state::quota_usage::QuotaItem;
use crate::state::tables::LeaseEntry;
use crate::types::command::named::HolderId;
use crate::types::command::named::{HOLDER_KEY, HolderRole};
use crate::types::command::{
    Failure, KEPT_KEY, LeaseLifetime, RESULT_KEY, ReleaseKept, ReportFailure,
};
use crate::types::event::EventKind;
use crate::types::ids::{AccountId, LeaseId, LockName, Metadata, Reason, Token};
use crate::types::limits::{LOCKS_PER_ACQUIRE_MAX, METADATA_BYTES_MAX};

use crate::types::outcome::{CommandResult, EndReason, FailedLease, Grant, Outcome, Rejection};

impl Machine {
    /// Releases or keeps each lease of a report.
    pub(crate) fn report_failure(
        &mut self,
        report: &ReportFailure,
        ctx: &mut ApplyContext,
    ) -> CommandResult {
        if !(1..=LOCKS_PER_ACQUIRE_MAX).contains(&report.lease_ids.len()) {
            return Err(Rejection::ClaimsInvalid);
        }

        let mut results = Vec::with_capacity(report.lease_ids.len());
        for &lease_id in &report.lease_ids {
            let result = self.fail_lease(lease_id, report, ctx);
            results.push(result.unwrap_or_else(FailedLease::Rejected));
        }
        Ok(Outcome::FailureReported(results))
    }

    /// Applies a client's report that its work has failed to one lease: releases the lease, or
    /// keeps it held without expiry if the report asks for that. A rejection concerns only this
    /// lease, and the caller continues with the others of the report.
    fn fail_lease(
        &mut self,
        lease_id: LeaseId,
        report: &ReportFailure,
        ctx: &mut ApplyContext,
    ) -> Result<FailedLease, Rejection> {
        // Only a lease that was released makes this a retry. After any other end, the client has to
        // learn that it had lost the lock.
        let lease = match self.find_lease(lease_id) {
            Ok(lease) => lease,
            Err(Rejection::LeaseGone(ended)) if ended.end_reason == EndReason::Released => {
                return Ok(FailedLease::Released(ended));
            }
            Err(rejection) => return Err(rejection),
        };
        // No report releases a kept lease, and a retry does not restart its lock-delay.
        if lease.is_kept() {
            return self.kept_result(lease_id);
        }
        check_may_fail(lease, report.keeps_locks)?;

        if report.failure == Failure::Stopped {
            self.close_behind(lease_id, self.now().plus_ms(lease.lock_delay.ms()));
        }

        if report.keeps_locks {
            self.keep_after_failure(lease_id, report, ctx);
            return self.kept_result(lease_id);
        }

        if ctx.rules.records_failed_ticks()
            && let Some(lease) = self.live_lease(lease_id).cloned()
        {
            self.end_tick(&lease, EndReason::Failed);
        }
        self.record_result(lease_id, report.failure);
        let ended = self.end_request(lease_id, EndReason::Released, Some(&report.reason), ctx);
        ended.map(FailedLease::Released).ok_or(Rejection::LeaseUnknown)
    }

    /// Marks a lease to be kept if it is lost. The mark is a separate command, and no option of the
    /// acquire, because a job that dies while it waits has started nothing.
    pub(crate) fn keep_on_loss(&mut self, lease_id: LeaseId) -> CommandResult {
        let lease = self.find_lease(lease_id)?;
        if !lease.is_kept() {
            let keeps_locks = true;
            check_may_fail(lease, keeps_locks)?;
            self.rewrite_lease(lease_id, |lease| {
                lease.change_options(|options| options.keeps_on_loss = true);
            });
        }
        Ok(self.report_grant(lease_id, Outcome::Renewed))
    }

    /// Keeps a marked lease that would otherwise end, as its client would have requested.
    pub(crate) fn keep_lost_lease(&mut self, lease_id: LeaseId, ctx: &mut ApplyContext) {
        let Some(reason) = Reason::new("the job did not report its result").ok().must_exist()
        else {
            return;
        };
        let failure = Failure::Stopped;
        let report = ReportFailure { lease_ids: Vec::new(), failure, reason, keeps_locks: true };
        let result = self.fail_lease(lease_id, &report, ctx);
        debug_assert!(result.is_ok(), "a marked lease could not be kept");
    }

    /// Adds the result to the metadata of a lease, from which the history takes it. The history has
    /// only the last lease of a grant, so a command also marks the persistent lease that it has
    /// joined.
    fn record_result(&mut self, lease_id: LeaseId, failure: Failure) {
        let Some(lease) = self.live_lease(lease_id) else { return };
        let mut marked = alloc::vec![lease_id];
        if self.persistent_lease_beside(lease).is_some()
            && let Some(holder) = self.holder_of_lease(lease)
        {
            marked.extend(self.newest_persistent_lease(holder, &lease.name));
        }

        for marked_id in marked {
            self.rewrite_lease(marked_id, |lease| {
                lease.metadata = with_entry(&lease.metadata, RESULT_KEY, failure.as_str());
            });
        }
    }

    fn kept_result(&self, lease_id: LeaseId) -> Result<FailedLease, Rejection> {
        let grant = self.grant(lease_id).must_exist();
        grant.map(FailedLease::Kept).ok_or(Rejection::LeaseUnknown)
    }

    /// Turns a held lease into one that only a release ends.
    fn keep_after_failure(
        &mut self,
        lease_id: LeaseId,
        report: &ReportFailure,
        ctx: &mut ApplyContext,
    ) {
        // This comes first, because a lease that ends passes its maximum hold time on.
        self.leave_only_running_commands(lease_id, ctx);

        let Some(original) = self.live_lease(lease_id).cloned() else { return };
        self.edit_lease(lease_id, ctx, |lease| lease.keep_after_failure(report));

        // For its named holder and for a scheduled job, the lease has ended as by a hand-over.
        if let Some(link) = original.link() {
            self.record_holder_lease_end(link, &original, EndReason::HandedOver);
            self.end_stranded_joins(&original, ctx);
        }
        self.end_tick(&original, EndReason::HandedOver);
    }

    /// Ends the other leases of a named holder on the grant of `lease_id`, unless a command is
    /// running under them.
    fn leave_only_running_commands(&mut self, lease_id: LeaseId, ctx: &mut ApplyContext) {
        let Some(lease) = self.live_lease(lease_id) else { return };
        let others: Vec<LeaseId> = self.leases_beside(lease).filter(|id| *id != lease_id).collect();

        for other_id in others {
            let Some(other) = self.live_lease(other_id) else { continue };
            if other.is_kept() {
                continue;
            }

            if other.is_command_scoped() && other.is_claimed() {
                // With this role, the command no longer ties its holder to the grant or its mode.
                let role = HolderRole::Inherited { enclosing: None };
                self.rewrite_lease(other_id, |other| other.set_role(role));
            } else {
                self.end_lease(other_id, EndReason::HandedOver, None, ctx);
            }
        }
    }

    /// Returns the named holder whose commands are running under the grant of a kept lease.
    pub(crate) fn holder_beside(&self, kept: &LeaseEntry) -> Option<&HolderId> {
        self.leases_beside(kept).find_map(|id| self.live_lease(id)?.holder())
    }

    /// Returns all leases of the grant under which `lease` holds or has held its lock.
    fn leases_beside<'a>(&'a self, lease: &LeaseEntry) -> impl Iterator<Item = LeaseId> + use<'a> {
        let lock = self.locks().at(lease.lock).must_exist();
        let grant = lock.zip(lease.token()).and_then(|(lock, token)| {
            Some(self.leases_of_grant(token, self.table().holder(lock, token)?))
        });
        grant.into_iter().flatten()
    }

    /// Handles the end of a kept lease whose grant continues under other leases.
    pub(crate) fn leave_kept_grant(
        &mut self,
        lease_id: LeaseId,
        ended: &LeaseEntry,
        ctx: &mut ApplyContext,
    ) {
        let heir_id = self.leases_beside(ended).next().must_exist();
        if let Some(heir_id) = heir_id {
            self.pass_on_min_hold(ended, heir_id);
        }

        // The waiters of the named holder may now be able to join its running commands.
        if let Some(holder) = self.holder_beside(ended).cloned() {
            self.push_changed_holder(holder, ended.name.clone());
        }

        let event = EventKind::LeaseChanged { lease_id, name: ended.name.clone(), notice: None };
        self.emit_for_lock(ended.lock, &ended.name, event, ctx);
    }

    /// Releases the kept leases that an identity has on a lock, up to the limit of one command.
    /// A retry with the same request id ends nothing, and returns the result of the original.
    pub(crate) fn release_kept(
        &mut self,
        release: &ReleaseKept,
        ctx: &mut ApplyContext,
    ) -> CommandResult {
        let fingerprint = release.fingerprint();
        if let Some(original) = self.find_original_by_name(release.request_id, fingerprint)? {
            return self.result_of_release(original);
        }

        let leases: Vec<LeaseId> = self.leases_kept_by(release.identity, &release.name).collect();
        let outcome = release_outcome(self.end_all(&leases, |_| EndReason::Released, ctx), 0);
        self.record_holder_result(release.request_id, fingerprint, &outcome);
        Ok(outcome)
    }

    /// Returns the grants that a release by name would end.
    pub fn grants_kept_by(&self, identity: Option<AccountId>, name: &LockName) -> Vec<Grant> {
        self.leases_kept_by(identity, name).filter_map(|id| Some(*self.grant(id)?)).collect()
    }

    fn leases_kept_by(
        &self,
        identity: Option<AccountId>,
        name: &LockName,
    ) -> impl Iterator<Item = LeaseId> + use<'_> {
        let kept = self.table().kept_leases(name, Token(0)..=Token(u64::MAX));
        let own = kept.filter(move |id| self.charged_to(&QuotaItem::Lease(*id)) == identity);
        own.take(self.limits().forced_per_command_max.max(1))
    }

    /// Returns a kept lease of a grant, if it has one.
    pub(crate) fn kept_lease(&self, name: &LockName, token: Token) -> Option<&Lease> {
        let lease_id = self.table().kept_leases(name, token..=token).next()?;
        Some(self.live_lease(lease_id)?)
    }

    /// Returns the kept lease that shares the grant of a command-scoped lease.
    pub(crate) fn kept_lease_beside(&self, lease: &Lease) -> Option<&Lease> {
        if !lease.is_command_scoped() {
            return None;
        }
        self.kept_lease(&lease.name, lease.token()?)
    }
}

/// Rejects a report for a lease under which no client can have worked, or that cannot be kept.
fn check_may_fail(lease: &Lease, keeps_locks: bool) -> Result<(), Rejection> {
    // Clients never get the id of a lease with a payload, or of a placeholder.
    if lease.attached().is_some() || lease.is_placeholder() {
        return Err(Rejection::LeaseUnknown);
    }
    if !lease.is_claimed() {
        return Err(Rejection::LeaseWaiting);
    }

    // Only the lease of a running client can be kept. The others do not end with their work.
    let has_own_ttl = matches!(lease.lifetime, LeaseLifetime::Ttl(_));
    if keeps_locks && (!has_own_ttl || lease.name.frozen().is_some()) {
        return Err(Rejection::ClaimsInvalid);
    }
    Ok(())
}

impl Lease {
    /// Whether the lease is kept if it expires. The mark of a repair has no effect unless that lease
    /// has a TTL of its own.
    pub(crate) fn is_kept_on_loss(&self) -> bool {
        self.options().is_some_and(|options| options.keeps_on_loss)
            && matches!(self.lifetime, LeaseLifetime::Ttl(_))
    }

    /// Removes everything that could end a held lease, and shows the failure in its metadata.
    fn keep_after_failure(&mut self, report: &ReportFailure) {
        self.metadata = self.metadata_when_kept(report);
        self.lifetime = LeaseLifetime::Forever;
        if let LeaseState::Held(held) = &mut self.state {
            held.expires_at = None;
        }

        let extras = self.extras.get_or_insert_with(Box::default);
        extras.is_kept = true;
        extras.link = None;
        if let Some(options) = &mut extras.options {
            options.max_hold = None;
        }
    }

    /// Returns the metadata with which other clients see a kept lease.
    fn metadata_when_kept(&self, report: &ReportFailure) -> Metadata {
        let reason = match self.reason() {
            Some(original) => format!("{original}; {}", report.reason.as_str()),
            None => report.reason.as_str().into(),
        };

        let metadata = with_markers(&self.metadata.without(HOLDER_KEY), report.failure);
        with_entry(&metadata, "reason", &reason)
    }
}

/// Adds the two entries by which clients recognize a kept lease. Without them, a client would
/// skip its job in the belief that the holder is doing it. They therefore come first, and the
/// original entries get the remaining space: those of the nodes, and then the smallest.
fn with_markers(original: &Metadata, failure: Failure) -> Metadata {
    let bytes_of = |key: &str, value: &str| key.len().saturating_add(value.len());
    let markers = [(KEPT_KEY, "until it is released"), (RESULT_KEY, failure.as_str())];
    let mut others: Vec<(&str, &str)> =
        original.entries().filter(|&(key, _)| key != KEPT_KEY && key != RESULT_KEY).collect();
    others.sort_by_key(|&(key, value)| (!key.starts_with("oarlock."), bytes_of(key, value)));

    let mut entries: BTreeMap<String, String> = BTreeMap::new();
    let mut free_bytes = METADATA_BYTES_MAX;
    for (key, value) in markers.into_iter().chain(others) {
        if let Some(remaining_bytes) = free_bytes.checked_sub(bytes_of(key, value)) {
            free_bytes = remaining_bytes;
            entries.insert(key.into(), value.into());
        }
    }
    // The entries are within the limit, so this cannot fail.
    Metadata::try_from(entries).unwrap_or_default()
}

/// Adds an entry that is only displayed, if it fits. Its size must not fail the report.
fn with_entry(metadata: &Metadata, key: &str, value: &str) -> Metadata {
    metadata.with(key, value).unwrap_or_else(|_| metadata.clone())
}
