//! Reads the settings of identities from the replicated state.

use crate::identity::auth::identity::{self, IdentitySettings};
use crate::replicator::Replicator;

/// Returns all identities with stored settings in the local state, ordered by name.
pub(crate) fn all_identities(replicator: &dyn Replicator) -> Vec<(String, IdentitySettings)> {
    // Parse outside the lock, because no entry can be applied while it is held.
    let records: Vec<_> = replicator.with_machine(|machine| {
        let records = machine.cluster_records(identity::RECORDS);
        records.map(|(key, record)| (key.clone(), record.value.clone())).collect()
    });

    let mut identities = Vec::new();
    for (key, value) in &records {
        if let Some(name) = key.as_str().strip_prefix(identity::RECORDS)
            && let Some(settings) = IdentitySettings::decode(value.as_bytes())
        {
            identities.push((name.to_owned(), settings));
        }
    }
    identities
}
