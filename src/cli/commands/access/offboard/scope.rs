//! The prefixes that `oarlock offboard` clears, and the identities that belong to them.

use std::collections::{BTreeMap, BTreeSet};

use oarlock_client::wire::WhoAmI;
use oarlock_client::{Client, ClientError};
use oarlock_service::auth::permission::{self, Action, Permission, allow};
use oarlock_text::name_validation;

use crate::cli::CliError;
use crate::cli::flags::parsers::freeze_scope;

pub(super) const TERRAFORM_STATES: &str = "terraform-state/";
/// The prefixes that other protocols put before the names that their clients choose.
const NAMESPACES: [&str; 6] =
    ["", "terraform/", TERRAFORM_STATES, "tracker/", "lockgate/", "werf/"];
/// All users of the Redis protocol have permissions on these prefixes.
const COMMON_PREFIXES: [&str; 2] = ["redis/scripts/", "redis/parts/"];

/// Identities that are not revoked, each with its permissions that reach into the prefixes.
pub(super) type KeptIdentities = BTreeMap<String, BTreeSet<String>>;

/// Parses a prefix and adds the trailing slash, so that `shop` never includes `shopping/`.
pub(super) fn prefix(given: &str) -> Result<String, String> {
    let trimmed = given.trim();
    let name = trimmed.strip_suffix('/').unwrap_or(trimmed);
    if name.is_empty() {
        return Err("this would remove all locks; name a prefix such as `shop/`".to_owned());
    }
    if name.contains(['*', '?', ',']) {
        return Err("wildcards and lists are not supported; pass each prefix as an argument of \
                    its own, such as `shop/ redis/3/`"
            .to_owned());
    }
    name_validation::check(name)?;
    let prefix = freeze_scope(&format!("{name}/"))?;
    // `redis/` covers the common prefixes, and `terraform/` the locks of all teams.
    let is_common = |it: &&str| it.starts_with(&prefix) || prefix.starts_with(it);
    if NAMESPACES.contains(&prefix.as_str()) || COMMON_PREFIXES.iter().any(is_common) {
        return Err(format!(
            "all users of a protocol share `{prefix}`; name the prefix of one team, such as \
             `shop/` or `redis/3/`"
        ));
    }
    Ok(prefix)
}

/// The given prefixes in every namespace. None of them starts with another.
pub(super) struct Scope(Vec<String>);

impl Scope {
    pub(super) fn new(given: &[String]) -> Self {
        let in_namespaces = |prefix: &String| {
            let is_qualified = prefix.starts_with("redis/")
                || NAMESPACES[1..].iter().any(|namespace| prefix.starts_with(namespace));
            let namespaces = if is_qualified { &NAMESPACES[..1] } else { &NAMESPACES };
            namespaces.iter().map(|namespace| format!("{namespace}{prefix}")).collect::<Vec<_>>()
        };
        let mut prefixes: Vec<String> = given.iter().flat_map(in_namespaces).collect();
        prefixes.sort();
        prefixes.dedup_by(|later, earlier| later.starts_with(earlier.as_str()));
        Self(prefixes)
    }

    pub(super) fn prefixes(&self) -> &[String] {
        &self.0
    }

    /// Rejects a caller that could remove only a part. Deleting a value requires `acquire`.
    pub(super) fn check_permissions(&self, caller: &WhoAmI) -> Result<(), CliError> {
        let Some(name) = &caller.name else { return Ok(()) };
        let rights = parse(&caller.rights);
        let mut missing = Vec::new();
        if !allow(&rights, Action::Admin, permission::Scope::Any) {
            missing.push("`admin`".to_owned());
        }
        for action in [Action::Acquire, Action::Inspect, Action::Force] {
            let is_denied = |it: &&String| !allow(&rights, action, permission::Scope::Prefix(it));
            let denied: Vec<&str> = self.0.iter().filter(is_denied).map(String::as_str).collect();
            if !denied.is_empty() {
                missing.push(format!("`{action}` on {}", denied.join(" ")));
            }
        }
        if missing.is_empty() {
            return Ok(());
        }
        Err(CliError::usage(format!(
            "`{name}` lacks permissions that offboarding requires: {}; nothing was changed",
            missing.join(", ")
        )))
    }

    /// Returns the identities to revoke, and those other than the caller that keep access.
    pub(super) async fn identities(
        &self,
        client: &Client,
        caller: &WhoAmI,
    ) -> Result<(Vec<String>, KeptIdentities), ClientError> {
        let tokens = client.tokens().await?.tokens.into_iter().map(|it| (it.name, it.rights));
        let identities = client.identities().await?.identities.into_iter();
        let stored = identities.map(|it| (it.name, it.rights.unwrap_or_default()));
        let mut all: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (name, rights) in tokens.chain(stored) {
            all.entry(name).or_default().extend(rights);
        }
        all.retain(|name, _| caller.name.as_ref() != Some(name));
        let mut own = Vec::new();
        let mut kept = KeptIdentities::new();
        for (name, rights) in all {
            if self.owns(&rights) {
                own.push(name);
            } else {
                let reaching = parse(&rights).into_iter().filter(|it| self.is_reached_by(it));
                kept.insert(name, reaching.map(|it| it.to_string()).collect());
            }
        }
        kept.retain(|_, rights| !rights.is_empty());
        Ok((own, kept))
    }

    fn contains(&self, permission: &Permission) -> bool {
        self.0.iter().any(|prefix| permission.prefix.starts_with(prefix))
    }

    /// Whether an identity with these permissions has no purpose outside the prefixes. A permission
    /// that this release cannot parse may be one.
    fn owns(&self, rights: &[String]) -> bool {
        let parsed = parse(rights);
        let is_common = |it: &Permission| COMMON_PREFIXES.contains(&it.prefix.as_str());
        parsed.len() == rights.len()
            && parsed.iter().any(|it| self.contains(it))
            && parsed.iter().all(|it| self.contains(it) || is_common(it))
    }

    /// Whether a permission is for the prefixes, or is wider and allows creating locks under them.
    fn is_reached_by(&self, permission: &Permission) -> bool {
        let is_wider = self.0.iter().any(|prefix| prefix.starts_with(&permission.prefix));
        self.contains(permission) || (is_wider && permission.verb == Action::Acquire)
    }
}

fn parse(rights: &[String]) -> Vec<Permission> {
    rights.iter().filter_map(|right| right.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_gets_slash_and_never_covers_other_teams() {
        assert_eq!(prefix("shop").as_deref(), Ok("shop/"));
        assert_eq!(prefix("redis/3/").as_deref(), Ok("redis/3/"));
        let shared = ["redis", "redis/parts/", "redis/parts/7", "terraform/", "terraform-state"];
        for wrong in ["", " ", "/", "//", "/shop", "shop/*", "*", "a/,b/", "a\u{200b}"] {
            assert!(prefix(wrong).is_err(), "{wrong:?}");
        }
        assert!(shared.iter().all(|it| prefix(it).is_err()));
    }

    #[test]
    fn identity_is_owned_only_if_all_permissions_are_within_scope() {
        let scope = Scope::new(&["shop/", "shop/eu/", "redis/3/"].map(String::from));
        assert_eq!(scope.prefixes().len(), 7);
        let owns =
            |rights: &str| scope.owns(&rights.split(' ').map(String::from).collect::<Vec<_>>());
        assert!(owns("acquire:shop/eu/ force:terraform/shop/"));
        assert!(owns("acquire:redis/3/ acquire:redis/scripts/ acquire:redis/parts/"));
        for rights in [
            "acquire:shop",
            "acquire:shopping/",
            "acquire:redis/30/",
            "acquire:redis/scripts/",
            "acquire:shop/ inspect",
            "acquire:shop/ admin",
            "acquire:shop/ future",
        ] {
            assert!(!owns(rights), "{rights}");
        }
    }
}
