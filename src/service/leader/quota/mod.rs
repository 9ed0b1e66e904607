//! Charges a command to its caller's account, and rejects it if that identity has reached a quota or
//! its share of a replicated resource. [`accounts`](crate::identity::accounts) explains the rules.
//!
//! The state machine counts the usage, so it survives a leader change. It also enforces the quotas
//! on locks, sessions and values exactly. The leader checks these too before it proposes, so that a
//! client above its quota cannot fill the log with retries, and it alone checks everything else.

pub(super) mod chunked_writes;
mod freeze_reserve;
pub(super) mod state_writes;

use std::sync::Arc;

use oarlock_core::command::{Account, Command};
use oarlock_core::ids::AccountId;
use oarlock_core::outcome::{Outcome, Rejection};
use oarlock_core::query::account_usage::AccountUsage;
use oarlock_core::query::exceeded_resource::QuotaResource;
use oarlock_core::query::utilization::{LimitUsage, Utilization};

use crate::access::caller::Identity;
use crate::identity::accounts::account::digest;
use crate::identity::accounts::{Charge, Resource};
use crate::leader::LeaderService;
use crate::leader::latched_txn::txn_of;
use crate::rpc::command_info::CommandInfo;
use crate::rpc::error::ServiceError;

/// The identity that pays for a command, and its account in the state machine.
pub(super) struct Payer {
    identity: Arc<Identity>,
    account: Account,
}

/// Whether a command is proposed on its own, or together with others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Grouping {
    Single,
    Batched,
}

/// What the leader counts for a command until it is applied.
#[derive(Default)]
pub(super) struct Receipt {
    /// The payload bytes and the freeze of the command. The state does not include them yet, and many
    /// concurrent commands could otherwise exceed a quota together.
    _in_flight: [Charge; 2],
    has_new_request_id: bool,
}

/// What a command adds to the usage of one resource, and what that is checked against.
struct Increase {
    resource: Resource,
    amount: u64,
    /// What the identity already uses according to the state, without its commands in flight.
    account_used: u64,
    /// The usage of all identities and the cluster-wide limit, which determine the share.
    cluster_usage: LimitUsage,
    /// The multiple of the identity's quota that applies. It is 1, except for [`state_writes`].
    quota_factor: u32,
}

impl LeaderService {
    /// Returns the error that a command would get now, according to the local state.
    pub(crate) fn quota_error(
        &self,
        credential_id: &str,
        command: &Command,
    ) -> Option<ServiceError> {
        // A caller that is not charged has no quota to exceed.
        let Payer { identity, account } = self.payer(Some(credential_id))?;

        // The checks count their rejections, but no request is rejected here.
        let meters = Arc::new(identity.account.scratch_copy());
        let identity = Identity::with_account(Arc::clone(&identity.credential), meters, None);
        let payer = Payer { identity: Arc::new(identity), account };
        self.charge(&payer, command, Grouping::Single).err()
    }

    /// Returns the account to which the leases of a credential are charged. Anonymous callers and
    /// the break-glass token have none.
    pub(crate) fn account_of(&self, credential_id: Option<&str>) -> Option<AccountId> {
        Some(self.access.identity(credential_id?)?.account.id())
    }

    /// Returns who pays for the commands of a credential, or `None` if they are not charged.
    pub(super) fn payer(&self, credential_id: Option<&str>) -> Option<Payer> {
        // Anonymous callers and the break-glass token have no stored identity.
        let identity = self.access.identity(credential_id?)?;
        let leases_max = identity.quota(Resource::Locks);
        let sessions_max = identity.quota(Resource::Sessions);
        let has_quota = leases_max.is_some() || sessions_max.is_some();

        // The account belongs to the identity. Below feature level 7, a token with a quota had an
        // account of its own, and whatever was charged to that still counts towards the quota.
        let token_usage = if has_quota {
            let token_account = digest(&identity.credential.id);
            self.replicator.with_machine(|machine| machine.account_usage(token_account))
        } else {
            AccountUsage::default()
        };
        let account = Account {
            id: identity.account.id(),
            leases_max: leases_max.map(|quota| remaining(quota, token_usage.locks)),
            sessions_max: sessions_max.map(|quota| remaining(quota, token_usage.sessions)),
        };
        Some(Payer { identity, account })
    }

    /// Checks a command against the local state, and returns a copy that is charged to the payer.
    /// The receipt counts what the command adds to the usage until the state includes it.
    ///
    /// For a transaction in a batch, the quota on locks is left to the state machine, because the
    /// transactions before it may release locks.
    pub(super) fn charge(
        &self,
        payer: &Payer,
        command: &Command,
        grouping: Grouping,
    ) -> Result<(Command, Receipt), ServiceError> {
        let quota_factor = self.quota_factor(payer.account.id, command);
        let leases_max = payer.account.leases_max.map(|quota| quota.saturating_mul(quota_factor));

        // A command that creates nothing, such as a release, gets no account and is never rejected.
        // Its request id still occupies the deduplication table, so it is counted.
        let charged = command.clone().charged_to(Account { leases_max, ..payer.account });
        let Some(account) = &charged.account else {
            let has_new_request_id = self.has_new_request_id(command);
            return Ok((charged, Receipt { has_new_request_id, ..Receipt::default() }));
        };

        let has_quota = payer.account.leases_max.is_some() || payer.account.sessions_max.is_some();
        let is_batched_txn = grouping == Grouping::Batched && txn_of(command).is_some();
        if has_quota && !is_batched_txn {
            let exceeded_quota = self
                .replicator
                .with_machine(|machine| machine.exceeded_quota(&charged.operation, account));
            if let Some(limit) = exceeded_quota {
                return Err(self.over_quota(payer, command, limit));
            }
        }

        let receipt = self.check_demand(&payer.identity, command, account.id, quota_factor)?;
        Ok((charged, receipt))
    }

    /// Whether a command has a request id that is not in the deduplication table yet.
    fn has_new_request_id(&self, command: &Command) -> bool {
        let Some(request_id) = command.operation.request_id() else { return false };
        !self.replicator.with_machine(|machine| machine.is_duplicate_request(request_id))
    }

    /// Checks what a command would add against the identity's shares, and against the quotas that the
    /// state machine does not know.
    ///
    /// `quota_factor` multiplies the payload quota.
    fn check_demand(
        &self,
        identity: &Identity,
        command: &Command,
        account: AccountId,
        quota_factor: u32,
    ) -> Result<Receipt, ServiceError> {
        let (demand, usage, cluster) = self.replicator.with_machine(|machine| {
            let demand = machine.demand(&command.operation, account);
            (demand, machine.account_usage(account), machine.fills())
        });
        // A retry creates nothing, and its client needs the result of the original request.
        let Some(demand) = demand else { return Ok(Receipt::default()) };

        check_stored_shares(identity, &usage, &demand, &cluster)?;

        // Waiting requests and live request ids are not counted by account. Each belongs to a lease
        // or a session, so the number of those is an upper bound.
        let live_count = usage.locks + usage.sessions;
        if CommandInfo::of(command).queueing.is_some() {
            identity.check_share(Resource::Waiting, live_count, 1, self.calls_waiting())?;
        }
        let has_new_request_id = command.operation.request_id().is_some();
        if has_new_request_id {
            let used = live_count + identity.account.used(Resource::RequestIds);
            identity.check_share(Resource::RequestIds, used, 1, cluster.request_ids)?;
        }

        // Payload bytes and freezes stay reserved until the command is applied. Otherwise
        // concurrent commands could exceed a quota together.
        let bytes = Increase {
            resource: Resource::PayloadBytes,
            amount: demand.payload_bytes,
            account_used: usage.payload_bytes,
            cluster_usage: cluster.payload_bytes,
            quota_factor,
        };
        let payload = match self.reserve_chunked_write(identity, command, &bytes)? {
            Some(charge) => charge,
            None => reserve(identity, &bytes)?,
        };

        // Only a command that creates a freeze has a limit.
        let freeze = match self.limit_of_new_freeze(Some(&identity.credential.id), command) {
            Some(cluster_usage) => {
                let one_freeze = Increase {
                    resource: Resource::Freezes,
                    amount: 1,
                    account_used: usage.freezes,
                    cluster_usage,
                    quota_factor: 1,
                };
                reserve(identity, &one_freeze)?
            }
            None => Charge::default(),
        };
        Ok(Receipt { _in_flight: [payload, freeze], has_new_request_id })
    }

    /// Finishes the accounting of an applied command. Converts the state machine's over-quota
    /// rejection into the error that the client receives.
    pub(super) fn settle(
        &self,
        payer: &Payer,
        command: &Command,
        receipt: Receipt,
        outcome: Outcome,
    ) -> Result<Outcome, ServiceError> {
        // Even a rejected command has cost a log entry. `None` is the quota: the use is only
        // measured, and not limited.
        payer.identity.account.spend(Resource::Writes, 1, None);
        if let Outcome::Rejected(Rejection::OverQuota { limit }) = outcome {
            return Err(self.over_quota(payer, command, limit));
        }

        // A rejected request leaves no entry in the deduplication table, unless it waited first.
        let is_recorded = match &outcome {
            Outcome::Rejected(rejection) => matches!(rejection, Rejection::LeaseGone(_)),
            _ => true,
        };
        if receipt.has_new_request_id && is_recorded {
            payer.identity.account.spend(Resource::RequestIds, 1, None);
        }

        // The receipt counted the command's payload bytes and freeze while they were in flight. The
        // state includes them now.
        drop(receipt);
        Ok(outcome)
    }

    /// Returns the error for a command that exceeds `limit`, one of the state machine's quotas.
    fn over_quota(&self, payer: &Payer, command: &Command, limit: u64) -> ServiceError {
        let exceeded = self.replicator.with_machine(|machine| {
            machine.exceeded_resource(&command.operation, &payer.account, limit)
        });
        let resource = match exceeded {
            QuotaResource::Sessions => Resource::Sessions,
            QuotaResource::Locks => Resource::Locks,
            QuotaResource::Values => Resource::Values,
        };

        // `limit` may be reduced by what the token's own account uses, so report the whole quota.
        let quota = payer.identity.quota(resource);
        payer.identity.over_quota(resource, quota.unwrap_or_default())
    }
}

/// Returns what is left of a quota after `used`.
fn remaining(quota: u32, used: u64) -> u32 {
    quota.saturating_sub(u32::try_from(used).unwrap_or(quota))
}

/// Checks the identity's shares of the resources whose quotas the state machine enforces.
fn check_stored_shares(
    identity: &Identity,
    usage: &AccountUsage,
    demand: &AccountUsage,
    cluster: &Utilization,
) -> Result<(), ServiceError> {
    for (resource, used, amount, cluster_usage) in [
        (Resource::Locks, usage.locks, demand.locks, cluster.leases),
        (Resource::Sessions, usage.sessions, demand.sessions, cluster.sessions),
        (Resource::Values, usage.values, demand.values, cluster.values),
    ] {
        // An identity that is above its share may still send commands that add nothing.
        if amount > 0 {
            identity.check_share(resource, used, amount, cluster_usage)?;
        }
    }
    Ok(())
}

/// Reserves an increase if it fits into the identity's quota and its share of the cluster-wide
/// limit, together with the identity's other commands in flight.
fn reserve(identity: &Identity, increase: &Increase) -> Result<Charge, ServiceError> {
    let Increase { resource, amount, account_used, mut cluster_usage, quota_factor } = *increase;

    // An identity that is above its limits may still send commands that add nothing.
    if amount == 0 {
        return Ok(Charge::default());
    }

    // Reserve before the check, so that a concurrent command sees this one. A rejection drops
    // `charge`, which undoes the reservation.
    let (charge, reserved_before) = identity.account.hold(resource, amount);
    let used = account_used + reserved_before;
    cluster_usage.used += reserved_before;

    if let Some(quota) = identity.quota(resource)
        && used.saturating_add(amount) > u64::from(quota) * u64::from(quota_factor)
    {
        return Err(identity.over_quota(resource, quota));
    }
    identity.check_share(resource, used, amount, cluster_usage)?;
    Ok(charge)
}
