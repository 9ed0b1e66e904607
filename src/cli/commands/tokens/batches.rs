//! Sends a change of any number of identities, although a request body is limited to 64 KiB.
//!
//! A node checks each request as a whole, but one of several requests could fail after the others
//! have been applied. All requests are therefore sent as a dry run first.

use std::collections::BTreeSet;

use oarlock_client::Client;
use oarlock_client::wire::{
    IdentitiesChanged, IdentitiesRequest, IdentitySettings, IssuerChanged, IssuerRequest,
};

use crate::cli::CliError;

/// Maximum size of the entries of one request, which leaves some space for its other fields.
const BATCH_BYTES_MAX: usize = 60 * 1024;

/// The change of one identity.
pub(in crate::cli::commands) enum IdentityUpdate {
    Set(IdentitySettings),
    Remove(String),
}

impl IdentityUpdate {
    fn json_bytes(&self) -> usize {
        match self {
            Self::Set(identity) => serde_json::to_vec(identity).map_or(0, |json| json.len()) + 1,
            Self::Remove(name) => name.len() + "\"\",".len(),
        }
    }

    fn concerns_admin(&self, admins: &BTreeSet<String>) -> bool {
        match self {
            Self::Set(identity) => {
                admins.contains(&identity.name) || identity.rights.as_deref().is_some_and(has_admin)
            }
            Self::Remove(name) => admins.contains(name),
        }
    }
}

fn has_admin(rights: &[String]) -> bool {
    rights.iter().any(|right| right == "admin")
}

/// The changes that the cluster has made or would make, ordered by name.
#[derive(Default)]
pub(in crate::cli::commands) struct AccessChanges {
    pub(super) issuers: Vec<IssuerChanged>,
    pub(super) identities: IdentitiesChanged,
}

/// Applies the issuers and then the updates, or only checks them.
pub(in crate::cli::commands) async fn send(
    client: &Client,
    mut issuers: Vec<IssuerRequest>,
    updates: Vec<IdentityUpdate>,
    dry_run: bool,
) -> Result<AccessChanges, CliError> {
    let tokens = client.tokens().await?.tokens.into_iter();
    let admins = tokens.filter(|it| has_admin(&it.rights)).map(|it| it.name).collect();
    let mut requests = split(updates, &admins);
    let checked = send_all(client, &mut issuers, &mut requests, true).await?;
    if dry_run {
        return Ok(checked);
    }
    send_all(client, &mut issuers, &mut requests, false).await.map_err(|failure| {
        let advice = "some identities may have been changed, so run the command again";
        let text = format!("{}; {advice}", failure.text);
        failure.with_message(text)
    })
}

async fn send_all(
    client: &Client,
    issuers: &mut [IssuerRequest],
    requests: &mut [IdentitiesRequest],
    dry_run: bool,
) -> Result<AccessChanges, CliError> {
    let mut all = AccessChanges::default();
    for issuer in &mut *issuers {
        issuer.dry_run = dry_run;
        let mut changed = client.put_issuer(issuer).await?;
        all.identities.warnings.append(&mut changed.warnings);
        all.issuers.extend((changed.action != "none").then_some(changed));
    }
    for request in requests {
        request.dry_run = dry_run;
        request.planned_issuers = all.issuers.iter().map(|it| it.name.clone()).collect();
        let changed = client.change_identities(request).await?;
        all.identities.changes.extend(changed.changes);
        all.identities.warnings.extend(changed.warnings);
    }
    all.identities.changes.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(all)
}

/// Packs the updates into requests. All present and future administrators go into the last one, so
/// that the node can check that one remains, and the caller keeps its permission until the end.
fn split(mut updates: Vec<IdentityUpdate>, admins: &BTreeSet<String>) -> Vec<IdentitiesRequest> {
    updates.sort_by_key(|update| !update.concerns_admin(admins));
    let mut requests = Vec::new();
    let mut bytes_left = 0;
    for update in updates {
        let bytes = update.json_bytes();
        if bytes > bytes_left {
            requests.insert(0, IdentitiesRequest::default());
            bytes_left = BATCH_BYTES_MAX;
        }
        bytes_left = bytes_left.saturating_sub(bytes);
        match update {
            IdentityUpdate::Set(identity) => requests[0].identities.push(identity),
            IdentityUpdate::Remove(name) => requests[0].remove.push(name),
        }
    }
    requests
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_fit_body_limit_and_administrators_come_last() {
        let set = |name: String, right: String| {
            let mut identity = IdentitySettings::default();
            (identity.name, identity.rights) = (name, Some(vec![right]));
            IdentityUpdate::Set(identity)
        };
        let team = |at| set(format!("team{at}"), format!("acquire:{}/", "a".repeat(400)));
        let mut updates = vec![IdentityUpdate::Remove("old".to_owned())];
        updates.extend((0..300).map(team));
        updates.push(set("new".to_owned(), "admin".to_owned()));
        let requests = split(updates, &BTreeSet::from(["old".to_owned()]));
        let size = |it| serde_json::to_vec(it).expect("JSON").len();
        assert!(requests.len() == 3 && requests.iter().all(|it| size(it) < 64 * 1024));
        assert_eq!(requests.iter().map(|it| it.identities.len()).sum::<usize>(), 301);
        assert_eq!((&*requests[2].remove[0], &*requests[2].identities[0].name), ("old", "new"));
    }
}
