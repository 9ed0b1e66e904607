//! Checks permissions and limits before `oarlock freeze --apply` changes anything.
//!
//! Each entry of the file is a separate request, so a rejection in the middle would leave the file
//! partially applied. These checks predict such rejections. The nodes still decide each request,
//! and can reject it if another client uses up a limit in the meantime.

use oarlock_client::wire::{Usage, WhoAmI};
use oarlock_client::{Client, ClientError};
use oarlock_service::accounts::Resource;
use oarlock_service::auth::permission::{Action, Permission, Scope, allow};

use crate::cli::CliError;
use crate::cli::commands::freezes::file::FileEntry;
use crate::cli::commands::freezes::pacing::paced;
use crate::cli::flags::warning::warn;

/// Fails if the cluster would reject a change. `scopes` has the holder and the name of each freeze
/// that is created, updated or lifted, and `added` the entries that do not exist yet.
pub(super) async fn check(
    client: &Client,
    scopes: &[(&String, &String)],
    added: &[&FileEntry],
) -> Result<(), CliError> {
    let caller = paced(|| client.credential()).await?;
    check_permissions(&caller, scopes)?;
    if added.is_empty() {
        return Ok(());
    }
    let usage = match paced(|| client.usage()).await {
        Ok(usage) => usage,
        Err(ClientError::Refused(problem)) if problem.status == 404 => {
            warn("limits were not checked, because the cluster's release does not report usage");
            return Ok(());
        }
        Err(error) => return Err(error.into()),
    };
    let plans = added.iter().filter(|entry| entry.is_plan()).count();
    check_limit(&usage, &caller, Resource::ScheduledFreezes, plans)?;
    // An `until_lifted` entry is a freeze, which is stored as a lock of a dedicated named holder.
    [Resource::Freezes, Resource::Locks, Resource::Sessions]
        .into_iter()
        .try_for_each(|resource| check_limit(&usage, &caller, resource, added.len() - plans))
}

fn check_permissions(caller: &WhoAmI, scopes: &[(&String, &String)]) -> Result<(), CliError> {
    // Without access control there is no identity, and earlier releases report no permissions.
    let (Some(identity), [_, ..]) = (&caller.name, caller.rights.as_slice()) else {
        return Ok(());
    };
    let rights: Vec<Permission> = caller.rights.iter().filter_map(|it| it.parse().ok()).collect();
    let is_denied = |name: &str| {
        !allow(&rights, Action::Acquire, Scope::Prefix(if name == "/" { "" } else { name }))
    };
    let missing = scopes.iter().filter(|(_, name)| is_denied(name));
    let denied: Vec<String> =
        missing.map(|(holder, name)| format!("`{name}` ({holder})")).collect();
    if denied.is_empty() {
        return Ok(());
    }
    Err(CliError::usage(format!(
        "`{identity}` lacks the permission acquire for {}; nothing was changed",
        denied.join(", ")
    )))
}

/// Fails if the caller cannot take `needed` further units of a resource.
fn check_limit(
    usage: &Usage,
    caller: &WhoAmI,
    resource: Resource,
    needed: usize,
) -> Result<(), CliError> {
    let label = resource.label();
    let identity = usage.identities.iter().find(|it| Some(&it.name) == caller.name.as_ref());
    let own = identity.and_then(|it| it.usage.get(label)).and_then(|it| it.available);
    let shared = usage.limits.get(label).map(|it| it.limit.saturating_sub(it.used));
    match own.or(shared) {
        Some(available) if usize::try_from(available).is_ok_and(|it| it < needed) => {
            Err(CliError::rejected(format!(
                "the file needs {needed} more {}, but quotas and limits allow {available}; nothing \
                 was changed. New entries are created before removed ones are lifted, and `oarlock \
                 usage` shows what is in use",
                label.replace('_', " ")
            )))
        }
        Some(_) | None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn shop(rights: &[&str]) -> WhoAmI {
        serde_json::from_value(json!({ "name": "shop", "rights": rights })).expect("a caller")
    }

    #[test]
    fn each_scope_needs_the_acquire_permission() {
        let is_allowed = |rights: &[&str], name: &str| {
            check_permissions(&shop(rights), &[(&String::new(), &name.to_owned())]).is_ok()
        };
        assert!(is_allowed(&["acquire:shop/"], "shop/") && is_allowed(&["acquire"], "/"));
        for name in ["/", "shop", "shpo/a"] {
            assert!(!is_allowed(&["acquire:shop/", "inspect", "force"], name), "{name}");
        }
    }

    #[test]
    fn limit_of_cluster_applies_to_caller_without_identity() {
        let own = json!({ "freezes": { "used": 1, "available": 2, "rejected": 0 } });
        let usage = json!({
            "identities": [{ "name": "shop", "usage": own }],
            "limits": { "freezes": { "used": 5, "limit": 10 } },
            "unreachable": [],
        });
        let usage: Usage = serde_json::from_value(usage).expect("usage");
        for (caller, available) in [(shop(&[]), 2), (WhoAmI::default(), 5)] {
            assert!(check_limit(&usage, &caller, Resource::Freezes, available).is_ok());
            assert!(check_limit(&usage, &caller, Resource::Freezes, available + 1).is_err());
        }
    }
}
