//! The rules that the credentials of workloads must follow, however they are created or changed.

use std::collections::{BTreeMap, BTreeSet};

use crate::access::credential_cache::Credentials;
use crate::auth::credential::Credential;
use crate::auth::permission::{Action, Scope};

/// Checks the state that results if the credentials in `written` are stored and those in `revoked`
/// are deleted. The issuers in `assumed_issuers` count as existing.
pub(super) fn check_workloads(
    stored: &Credentials,
    written: &[Credential],
    revoked: &[String],
    assumed_issuers: &[String],
) -> Result<(), String> {
    let touched: BTreeSet<&String> = written.iter().map(|it| &it.id).chain(revoked).collect();
    let mut new_audiences = BTreeMap::new();
    for credential in written {
        let Some(conditions) = credential.jwt_conditions() else { continue };
        let name = &credential.name;
        // Whoever controls the issuer can sign any JWT, and must not control the cluster too.
        if credential.may(Action::Admin, Scope::Any) {
            return Err(format!(
                "`{name}` cannot have the `admin` permission, because it authenticates with a JWT; \
                 use another identity with an access token or a certificate"
            ));
        }
        let issuer = &conditions.issuer;
        if !stored.issuers.contains_key(issuer) && !assumed_issuers.contains(issuer) {
            return Err(format!(
                "`{name}` refers to the unknown issuer `{issuer}`; add it with `oarlock issuers add`"
            ));
        }
        let audience = &conditions.audience;
        let kept = stored.index.find_by_audience(audience).filter(|it| !touched.contains(&it.id));
        if let Some(other) = new_audiences.insert(audience, name).or(kept.map(|it| &it.name)) {
            return Err(format!(
                "`{name}` and `{other}` would both have the audience `{audience}`; each credential \
                 needs its own, because the audience selects the credential"
            ));
        }
    }
    Ok(())
}
