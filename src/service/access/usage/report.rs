//! Usage and quotas by identity, for `oarlock usage` and the metrics.
//!
//! A report starts from the local state, which has the replicated resources and the quotas. The
//! [`MeterReading`]s of one or all nodes then add what each node counts by itself.

use std::collections::{BTreeMap, BTreeSet};

use oarlock_core::ids::AccountId;
use oarlock_core::machine::Machine;
use oarlock_core::query::account_usage::AccountUsage;
use oarlock_core::query::utilization::{LimitUsage, Utilization};

use super::limits;
use crate::access::Access;
use crate::access::stored_identities::all_identities;
use crate::identity::accounts::account::digest;
use crate::identity::accounts::{MeterReading, Resource, share_left};
use crate::identity::auth::credential::{Credential, Quotas};
use crate::identity::auth::index::CredentialIndex;
use crate::identity::auth::permission::{Action, Scope};
use crate::replicator::Replicator;

/// The entry for everything that is charged to identities that no longer have a credential. The
/// state stores only a hash of their names. This is not a valid name of an identity.
pub const REVOKED: &str = "(revoked)";

/// One identity's usage of one resource.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ResourceUsage {
    pub used: u64,
    pub quota: Option<u32>,
    /// For a replicated resource, the further amount that the quota and the share allow.
    pub available: Option<u64>,
    pub rejected: u64,
    pub rejected_total: u64,
}

/// The usage of each resource by each identity.
#[derive(Debug, Clone, Default)]
pub struct UsageReport {
    pub identities: BTreeMap<String, BTreeMap<Resource, ResourceUsage>>,
    /// The limit of each replicated resource, for a caller without the `force` permission.
    pub limits: BTreeMap<Resource, LimitUsage>,
}

/// What the report needs to know about one identity.
#[derive(Default)]
struct KnownIdentity<'a> {
    credentials: Vec<&'a Credential>,
    /// The quotas of its credentials or, if it has none, of its stored settings.
    quotas: Vec<Quotas>,
}

impl UsageReport {
    /// Reads the replicated usage of one identity, or of all, from the local state.
    pub(crate) fn of_state(access: &Access, only_name: Option<&str>) -> Self {
        let replicator = access.replicator.as_ref();
        let credentials = access.credentials.current();
        let identities = known_identities(replicator, &credentials.index, only_name);

        let schedule_count = access.schedules().count();
        let utilization = replicator.with_machine(Machine::fills);
        // Some capacity for freezes is reserved, so the limits are higher with the `force`
        // permission.
        let has_force = true;
        let limits_with_force =
            replicated_limits(replicator, &utilization, schedule_count, has_force);
        // Without access control, every caller may force.
        let everyone_has_force = !access.credentials.is_required();
        let limits =
            replicated_limits(replicator, &utilization, schedule_count, everyone_has_force);
        let mut report = Self { identities: BTreeMap::new(), limits };

        // The state machine knows an account only by a hash: of the identity's name or, below
        // feature level 7, of a credential's id. Each identity therefore claims its accounts.
        let mut unclaimed_ids: BTreeSet<AccountId> =
            replicator.with_machine(|machine| machine.account_ids().collect());
        for (name, identity) in &identities {
            let account_ids = identity.account_ids(name).filter(|id| unclaimed_ids.remove(id));
            let mut usage = total_usage(replicator, account_ids);

            // Schedules are opaque records to the state machine, so no account counts them.
            let own_schedules = access.schedules().count_made_by(name);
            usage.entry(Resource::ScheduledFreezes).or_default().used = own_schedules as u64;

            let limits = if identity.has_force() { &limits_with_force } else { &report.limits };
            identity.add_limits(&mut usage, limits);
            report.identities.insert(name.clone(), usage);
        }

        // If all identities are listed, the remaining accounts belong to revoked ones.
        if only_name.is_none() && !unclaimed_ids.is_empty() {
            let usage = total_usage(replicator, unclaimed_ids.into_iter());
            report.identities.insert(REVOKED.to_owned(), usage);
        }
        report
    }

    /// Adds the readings of one node. Quotas apply to each node separately, so the report shows the
    /// highest usage of any node.
    pub(crate) fn add(&mut self, readings: &[MeterReading]) {
        for reading in readings {
            // A node can have the account of an identity that is not in the local state.
            let Some(identity) = self.identities.get_mut(&reading.identity) else { continue };

            let usage = identity.entry(reading.resource).or_default();
            usage.used = usage.used.max(reading.used);
            usage.rejected += reading.rejected;
            usage.rejected_total += reading.rejected_total;
        }
    }
}

impl KnownIdentity<'_> {
    /// Returns the ids under which the state machine may count the usage of this identity.
    fn account_ids(&self, name: &str) -> impl Iterator<Item = AccountId> {
        // Below level 7, each token had an account of its own.
        let token_accounts = self.credentials.iter().map(|credential| digest(&credential.id));
        token_accounts.chain([digest(name)])
    }

    fn has_force(&self) -> bool {
        self.credentials.iter().any(|credential| credential.may(Action::Force, Scope::Any))
    }

    /// Returns the most generous quota among the identity's credentials.
    fn highest_quota(&self, resource: Resource) -> Option<u32> {
        let mut highest = None;
        for quotas in &self.quotas {
            // One credential without a quota leaves the identity unlimited.
            let quota = quotas.of(resource)?;
            highest = highest.max(Some(quota));
        }
        highest
    }

    /// Fills in the quota and the available amount of each resource.
    fn add_limits(
        &self,
        usage_by_resource: &mut BTreeMap<Resource, ResourceUsage>,
        limits: &BTreeMap<Resource, LimitUsage>,
    ) {
        for (resource, usage) in usage_by_resource {
            usage.quota = self.highest_quota(*resource);

            // These get no available amount. Build numbers are evicted instead of rejected at their
            // limit, and only the leader counts an identity's request ids.
            if matches!(resource, Resource::Builds | Resource::RequestIds) {
                continue;
            }
            // Only replicated resources have a cluster-wide limit.
            let Some(shared) = limits.get(resource) else { continue };

            // An identity is limited both by its share of the cluster-wide limit and by its own
            // quota.
            let mut available = share_left(usage.used, *shared);
            if let Some(quota) = usage.quota {
                available = available.min(u64::from(quota).saturating_sub(usage.used));
            }
            usage.available = Some(available);
        }
    }
}

/// Returns all identities that have a credential or stored settings.
///
/// `only_name` restricts the result to the caller's own identity. The caller has authenticated with
/// a credential of that identity, so the stored settings need not be searched.
fn known_identities<'a>(
    replicator: &dyn Replicator,
    index: &'a CredentialIndex,
    only_name: Option<&str>,
) -> BTreeMap<String, KnownIdentity<'a>> {
    let mut identities: BTreeMap<String, KnownIdentity<'a>> = BTreeMap::new();
    for credential in index.all() {
        if only_name.is_none_or(|name| name == credential.name) {
            let identity = identities.entry(credential.name.clone()).or_default();
            identity.credentials.push(credential);
            identity.quotas.push(credential.quotas);
        }
    }

    // Add the identities that have settings but no credential. The others already have a copy of
    // their settings in each credential.
    if only_name.is_none() {
        for (name, settings) in all_identities(replicator) {
            let quotas = vec![settings.quotas];
            identities.entry(name).or_insert(KnownIdentity { credentials: Vec::new(), quotas });
        }
    }
    identities
}

/// Returns the limit of each replicated resource, for a caller with or without `force`.
fn replicated_limits(
    replicator: &dyn Replicator,
    utilization: &Utilization,
    schedule_count: usize,
    has_force: bool,
) -> BTreeMap<Resource, LimitUsage> {
    let mut by_resource = BTreeMap::from([
        (Resource::Freezes, limits::freezes(replicator, has_force)),
        (Resource::ScheduledFreezes, limits::schedules(schedule_count, has_force)),
    ]);
    for resource in Resource::ALL {
        if let Some(limit) = limits::of_state(resource, utilization) {
            by_resource.insert(resource, limit);
        }
    }
    by_resource
}

/// Adds up what the state machine counts for these accounts. The result lists every resource.
fn total_usage(
    replicator: &dyn Replicator,
    account_ids: impl Iterator<Item = AccountId>,
) -> BTreeMap<Resource, ResourceUsage> {
    let accounts: Vec<AccountUsage> = account_ids
        .map(|id| replicator.with_machine(|machine| machine.account_usage(id)))
        .collect();

    let mut totals = BTreeMap::new();
    for resource in Resource::ALL {
        let used = accounts.iter().filter_map(|account| limits::amount_in(resource, account)).sum();
        totals.insert(resource, ResourceUsage { used, ..ResourceUsage::default() });
    }
    totals
}

/// Returns what this node has counted for one identity, or for all. Zero readings are left out.
pub(crate) fn readings(access: &Access, only_name: Option<&str>) -> Vec<MeterReading> {
    let credentials = access.credentials.current();
    let mut readings = Vec::new();
    for account in credentials.accounts.values() {
        if only_name.is_some_and(|name| name != account.name()) {
            continue;
        }

        for resource in Resource::ALL {
            let used = account.used(resource);
            let (rejected, rejected_total) = account.rejections(resource);
            if used > 0 || rejected_total > 0 {
                let identity = account.name().to_owned();
                readings.push(MeterReading { identity, resource, used, rejected, rejected_total });
            }
        }
    }
    readings
}
