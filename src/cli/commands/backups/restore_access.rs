//! Reports what a restore did with the old cluster's credentials and scheduled freezes.

use std::collections::BTreeMap;

use oarlock_service::auth::credential::AuthMethod;
use oarlock_service::restore::{AccessChoice, RestoredRecords};
use serde::Serialize;

/// Maximum number of names in one message. `--output json` lists all.
const NAMES_MAX: usize = 20;

/// The part of the `oarlock restore` report that lists the credentials and counts the scheduled
/// freezes of the old cluster.
#[derive(Debug, Serialize)]
pub(super) struct RestoredAccess {
    /// True if the unexpired credentials remain valid in the new cluster.
    access_kept: bool,
    credentials: Vec<RestoredCredential>,
    planned_freezes: usize,
}

/// An access token or certificate name that `oarlock restore` found in the backup, as listed in its
/// report for the operator to review. It contains no secret.
#[derive(Debug, Serialize)]
struct RestoredCredential {
    token_id: String,
    name: String,
    certificate: bool,
    rights: Vec<String>,
    /// 0 if the credential has expired.
    expires_in_ms: Option<u64>,
}

impl RestoredAccess {
    pub(super) fn new(choice: AccessChoice, carried: RestoredRecords) -> Self {
        let credentials = carried.credentials.into_iter().map(|(it, left_ms)| RestoredCredential {
            certificate: it.proof == AuthMethod::Certificate,
            rights: it.rights.iter().map(ToString::to_string).collect(),
            token_id: it.id,
            name: it.name,
            expires_in_ms: left_ms,
        });
        Self {
            access_kept: choice == AccessChoice::Keep,
            credentials: credentials.collect(),
            planned_freezes: carried.plans,
        }
    }

    /// Returns the messages for the operator, one per line. `is_auth_required` is the node's
    /// setting.
    pub(super) fn notes(&self, is_auth_required: bool) -> Vec<String> {
        let (expired, valid): (Vec<_>, Vec<_>) =
            self.credentials.iter().partition(|it| it.expires_in_ms == Some(0));
        let mut notes = Vec::new();
        if !valid.is_empty() && self.access_kept {
            notes.push(format!("credentials kept: {}", names(&valid)));
            notes.push(
                "warning: access tokens that were revoked after this state was written are valid \
                 again, and newer ones are missing. A backup's age is taken from its file, so \
                 copying the file can also revive expired tokens. Check `oarlock tokens list`, or \
                 restore with --drop-access"
                    .to_owned(),
            );
        } else if !valid.is_empty() {
            notes.push(format!(
                "credentials dropped; these clients need new ones: {}",
                names(&valid)
            ));
        }
        if !expired.is_empty() {
            notes.push(format!("credentials expired: {}", names(&expired)));
        }
        let is_admin = |it: &&RestoredCredential| it.rights.iter().any(|right| right == "admin");
        let has_admin = self.access_kept && valid.iter().any(is_admin);
        if !self.credentials.is_empty() && !has_admin {
            notes.push(
                "the cluster has no administrator; run `oarlock tokens init` after it has started"
                    .to_owned(),
            );
            if !self.access_kept && !is_auth_required {
                notes.push(
                    "warning: until then the cluster is OPEN to every client, because \
                     auth_required is not set; to keep the credentials, remove `restore/` from the \
                     data directory and restore again with --keep-access"
                        .to_owned(),
                );
            }
        }
        if self.planned_freezes > 0 {
            let count = self.planned_freezes;
            notes
                .push(format!("scheduled freezes kept: {count}; list them with `oarlock freezes`"));
        }
        notes.push("the membership is taken from the configuration; join tokens of the old cluster are no \
             longer valid".to_owned());
        notes
    }
}

/// Lists the distinct names of the credentials.
fn names(credentials: &[&RestoredCredential]) -> String {
    let mut counts: BTreeMap<(&str, bool), usize> = BTreeMap::new();
    for credential in credentials {
        *counts.entry((credential.name.as_str(), credential.certificate)).or_default() += 1;
    }
    let each = counts.iter().take(NAMES_MAX).map(|((name, is_certificate), count)| {
        match (is_certificate, count) {
            (true, _) => format!("{name} (certificate)"),
            (false, 1) => (*name).to_owned(),
            (false, count) => format!("{name} ({count} tokens)"),
        }
    });
    let named = each.collect::<Vec<_>>().join(", ");
    match counts.len().saturating_sub(NAMES_MAX) {
        0 => named,
        more => format!("{named}, and {more} more names"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn notes(access_kept: bool, is_auth_required: bool) -> String {
        let credential = |name: &str, right: &str, expires_in_ms| RestoredCredential {
            token_id: String::new(),
            name: name.to_owned(),
            certificate: name == "web",
            rights: vec![right.to_owned()],
            expires_in_ms,
        };
        let credentials = vec![
            credential("root", "admin", None),
            credential("ci", "acquire", Some(5)),
            credential("ci", "acquire", None),
            credential("web", "acquire", None),
            credential("old", "admin", Some(0)),
        ];
        let access = RestoredAccess { access_kept, credentials, planned_freezes: 2 };
        access.notes(is_auth_required).join("\n")
    }

    #[test]
    fn restore_reports_retained_and_dropped_credentials() {
        let names = "ci (2 tokens), root, web (certificate)\n";
        let kept = notes(true, false);
        assert!(kept.starts_with(&format!("credentials kept: {names}")), "{kept}");
        assert!(kept.contains("revoked") && kept.contains("credentials expired: old\n"), "{kept}");
        assert!(kept.contains("freezes kept: 2") && !kept.contains("tokens init"), "{kept}");
        let dropped = notes(false, true);
        assert!(dropped.contains(&format!("need new ones: {names}")), "{dropped}");
        assert!(dropped.contains("tokens init") && !dropped.contains("every client"), "{dropped}");
        assert!(notes(false, false).contains("with --keep-access"));
    }
}
