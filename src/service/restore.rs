//! Adjusts the system records of a restored state. Credentials and scheduled freezes are carried
//! over to the new cluster; the records of the old members are not.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use oarlock_core::acquire_options::FreezeBypass;
use oarlock_core::command::{Acquire, Claim, Claims, LeaseLifetime, Mode};
use oarlock_core::ids::{
    LeaseId, LockName, Metadata, Owner, RecordKey, RecordValue, ValidationError,
};
use oarlock_core::machine::Machine;
use oarlock_core::time::{LeaseTime, LockDelay};

use crate::identity::auth::credential::{Credential, RECORDS};
use crate::schedule;

/// Whether a restore keeps the access tokens and certificate permissions of the backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AccessChoice {
    Keep,
    Drop,
}

/// A summary of the credentials and scheduled freezes in a restored state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RestoredRecords {
    /// Each credential with its remaining lifetime in milliseconds, which is 0 if it has expired.
    pub credentials: Vec<(Credential, Option<u64>)>,
    /// The number of scheduled freezes. All of them are kept.
    pub plans: usize,
    /// Whether the new cluster rejects anonymous clients.
    pub is_closed: bool,
}

/// Keeps or drops the credentials of a restored state that was backed up `age_ms` ago.
///
/// The lease clock resumes at the time of the backup, which would revive credentials that have
/// expired since. Each expiry is therefore made earlier by the age of the backup.
pub fn carry_over(machine: &mut Machine, choice: AccessChoice, age_ms: u64) -> RestoredRecords {
    let now = machine.now();
    let records: Vec<(RecordKey, RecordValue)> = machine
        .cluster_records(RECORDS)
        .map(|(key, record)| (key.clone(), record.value.clone()))
        .collect();

    let was_closed = !records.is_empty();
    let mut credentials = Vec::new();
    for (key, value) in records {
        // A dropped credential is still listed in the summary.
        if choice == AccessChoice::Drop {
            machine.amend_record(&key, None);
        }

        // A record that this binary cannot decode can be neither adjusted nor listed.
        let Some(mut credential) = Credential::decode(key.as_str(), value.as_bytes()) else {
            continue;
        };

        if let Some(expires_at) = &mut credential.expires_at {
            let backup_age_us = age_ms.saturating_mul(1_000);
            *expires_at = LeaseTime(expires_at.0.saturating_sub(backup_age_us));

            // Cannot exceed the size limit: the expiry only got smaller.
            if choice == AccessChoice::Keep
                && let Ok(adjusted) = RecordValue::new(credential.encode().as_bytes())
            {
                machine.amend_record(&key, Some(&adjusted));
            }
        }

        let left_ms = credential.expires_at.map(|expires_at| expires_at.ms_since(now));
        credentials.push((credential, left_ms));
    }

    if choice == AccessChoice::Drop && was_closed {
        close_to_anonymous_clients(machine);
    }

    let schedule_count = machine.cluster_records(&schedule::key_of("")).count();
    RestoredRecords { credentials, plans: schedule_count, is_closed: was_closed }
}

/// The reason of the freeze with which a restored cluster starts.
const FREEZE_REASON: &str = "this cluster was restored, and lacks the locks that were granted after \
    its backup; make sure that their jobs have ended, and then run `oarlock thaw --restore`";

/// The metadata key by which clients recognize that freeze.
pub const RESTORE_KEY: &str = "oarlock.restore";

/// Freezes all locks of a restored state. A job that has acquired its lock after the backup keeps
/// working until it notices the loss, and only the operator can tell when all have stopped.
pub fn freeze_all_locks(machine: &mut Machine, lease_id: LeaseId, wall_ms: u64) {
    let build = || -> Result<Acquire, ValidationError> {
        let name = LockName::new("/")?.of_freeze();
        let claim = Claim { lease_id, name, mode: Mode::Shared, lock_delay: LockDelay::NONE };
        let metadata =
            Metadata::default().with("reason", FREEZE_REASON)?.with(RESTORE_KEY, "true")?;
        let owner = Owner::new("oarlock restore")?;
        Ok(Acquire { metadata, ..Acquire::new(Claims::One(claim), owner, LeaseLifetime::Forever) })
    };
    machine.amend_freeze(&build().expect("the constants are valid"), wall_ms);
}

/// Whether a request asks to bypass all freezes. The freeze of a restore does not allow that: the
/// lock looks free, although a job from the old cluster may still be working under it.
pub(crate) fn is_override(request: &Acquire) -> bool {
    let bypass = request.options().and_then(|options| options.bypass.as_deref());
    matches!(bypass, Some(FreezeBypass::All(_)))
}

/// Whether the freeze of a restore has not been lifted yet.
pub(crate) fn is_frozen_by_restore(machine: &Machine) -> bool {
    machine.freezes("/").iter().any(|freeze| freeze.holder.metadata.get(RESTORE_KEY).is_some())
}

/// Makes a restored cluster reject anonymous clients, although it has no credential.
///
/// Any record among the credentials enables authentication, also one that authenticates nobody.
pub fn close_to_anonymous_clients(machine: &mut Machine) {
    put_record(machine, &format!("{RECORDS}closed"), b"restored");
}

fn put_record(machine: &mut Machine, key: &str, value: &[u8]) {
    // Cannot fail: the keys and values of this module are far below their size limits.
    if let Ok(key) = RecordKey::new(key)
        && let Ok(value) = RecordValue::new(value)
    {
        machine.amend_record(&key, Some(&value));
    }
}

/// Prefix of the records that name the clusters which a restore has replaced. They are under
/// `KEPT_RECORDS`, so a chain of restores remembers all of its predecessors.
const REPLACED: &str = "keep/replaced/";

/// Records that the restored cluster replaces `cluster_id`. Nodes of that cluster exit when they
/// connect to the restored one.
pub fn record_replaced_cluster(machine: &mut Machine, cluster_id: u128) {
    put_record(machine, &format!("{REPLACED}{cluster_id:032x}"), b"restored");
}

/// Makes a restored cluster a drill, which stops no other cluster.
pub fn forget_replaced_clusters(machine: &mut Machine) {
    let keys: Vec<RecordKey> =
        machine.cluster_records(REPLACED).map(|(key, _)| key.clone()).collect();
    for key in keys {
        machine.amend_record(&key, None);
    }
}

/// Returns the ids of the clusters that this one has replaced.
pub fn replaced_clusters(machine: &Machine) -> BTreeSet<u128> {
    machine
        .cluster_records(REPLACED)
        .filter_map(|(key, _)| key.as_str().strip_prefix(REPLACED))
        .filter_map(|digits| u128::from_str_radix(digits, 16).ok())
        .collect()
}

/// Returns the hexadecimal ids of the last `count_max` replaced clusters, the latest first.
pub(crate) fn latest_replaced_clusters(machine: &Machine, count_max: usize) -> Vec<&str> {
    let mut records: Vec<_> = machine.cluster_records(REPLACED).collect();
    records.sort_by_key(|(_, record)| Reverse(record.revision));
    records.truncate(count_max);
    records.into_iter().filter_map(|(key, _)| key.as_str().strip_prefix(REPLACED)).collect()
}

#[cfg(test)]
mod tests {
    use oarlock_core::command::{Command, Entry, LEVEL, Operation, RecordPrecondition};
    use oarlock_core::ids::Token;

    use super::*;
    use crate::identity::auth::access_token::AccessToken;
    use crate::identity::auth::credential::tests::credential;
    use crate::identity::auth::index::CredentialIndex;

    /// Returns a state restored at 100 s, whose credentials expire at 50 s, 110 s, 200 s and never.
    fn restored() -> Machine {
        let put = |(end_s, number): (Option<u64>, u128)| {
            let expires_at = end_s.map(|seconds| LeaseTime(seconds * 1_000_000));
            let key = AccessToken::new((number << 64) | number, 2);
            let kept =
                Credential { expires_at, ..credential(&key, &number.to_string(), &["admin"]) };
            let key = RecordKey::new(&kept.record()).expect("the key is valid");
            let value = RecordValue::new(kept.encode().as_bytes()).ok();
            (
                LeaseTime(100_000_000),
                Command::from(Operation::PutRecord {
                    key,
                    value,
                    precondition: RecordPrecondition::Absent,
                }),
            )
        };
        let commands =
            [Some(50), Some(110), Some(200), None].into_iter().zip(1..).map(put).collect();
        let mut machine = Machine::new();
        machine.apply(&Entry { level: LEVEL, wall_ms: 0, commands }).expect("the level is known");
        machine.restored(Token(0)).expect("there are tokens");
        machine
    }

    fn valid(machine: &Machine) -> Vec<String> {
        let records = machine.cluster_records(RECORDS);
        let index = CredentialIndex::read(
            records.map(|(key, record)| (key.as_str(), record.value.as_bytes())),
        );
        let valid = index.all().filter(|credential| !credential.is_expired(machine.now()));
        let mut names: Vec<String> = valid.map(|credential| credential.name.clone()).collect();
        names.sort();
        names
    }

    #[test]
    fn credential_expired_since_backup_stays_expired() {
        let mut machine = restored();
        let carried = carry_over(&mut machine, AccessChoice::Keep, 30_000);
        let mut left: Vec<_> = carried.credentials.iter().map(|(_, left_ms)| *left_ms).collect();
        left.sort();
        assert_eq!(left, [None, Some(0), Some(0), Some(70_000)]);
        assert_eq!(valid(&machine), ["3", "4"]);
        machine.check().expect("every invariant holds");
    }

    #[test]
    fn replaced_clusters_survive_another_restore_but_not_a_drill() {
        let mut machine = restored();
        record_replaced_cluster(&mut machine, 7);
        machine.restored(Token(0)).expect("there are tokens");
        record_replaced_cluster(&mut machine, u128::MAX);
        assert_eq!(replaced_clusters(&machine), [7, u128::MAX].into());
        assert_eq!(latest_replaced_clusters(&machine, 1), ["f".repeat(32)]);
        machine.check().expect("every invariant holds");
        forget_replaced_clusters(&mut machine);
        assert_eq!(replaced_clusters(&machine), [].into());
    }

    #[test]
    fn dropped_credentials_are_reported_and_leave_the_cluster_closed() {
        let mut machine = restored();
        assert_eq!(carry_over(&mut machine, AccessChoice::Drop, 0).credentials.len(), 4);
        let records = machine.cluster_records(RECORDS);
        let index = CredentialIndex::read(
            records.map(|(key, record)| (key.as_str(), record.value.as_bytes())),
        );
        assert_eq!(index.all().count(), 0);
        assert!(!index.is_empty(), "an empty index disables authentication");
    }
}
