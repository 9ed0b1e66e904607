//! Permissions: an action, and the prefix of the lock names on which it is allowed.

use std::fmt;
use std::str::FromStr;

use oarlock_core::limits;

/// All users of the Redis protocol are given these prefixes, whatever their team.
pub const SHARED_PREFIXES: [&str; 2] = ["redis/scripts/", "redis/parts/"];

/// The class of operations that a credential's permission allows, such as `acquire` in
/// `acquire:ci/`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Action {
    /// Acquire, renew, release and hand over locks; open and renew sessions; write values.
    Acquire,
    /// Read locks, histories, values, events, the cluster status and metrics.
    Inspect,
    /// Force-release the locks of other clients.
    Force,
    /// Manage members, leadership, backups and tokens. Takes no prefix.
    Admin,
    /// Download backups. Takes no prefix.
    Backup,
}

impl Action {
    /// Every action.
    pub const ALL: [Self; 5] =
        [Self::Acquire, Self::Inspect, Self::Force, Self::Admin, Self::Backup];

    /// The text form.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Acquire => "acquire",
            Self::Inspect => "inspect",
            Self::Force => "force",
            Self::Admin => "admin",
            Self::Backup => "backup",
        }
    }

    fn parse(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|action| action.as_str() == text)
    }

    /// Whether a permission for this action allows `requested`. `admin` implies `backup`, because
    /// older releases have no separate action for backups.
    fn implies(self, requested: Self) -> bool {
        self == requested || (self == Self::Admin && requested == Self::Backup)
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Allows one action on all lock names under a prefix. The text form is `action:prefix`, or just
/// `action` for all names.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Permission {
    pub verb: Action,
    pub prefix: String,
}

impl Permission {
    /// Returns the permissions that allow everything. `backup` is omitted: `admin` implies it, and
    /// older releases cannot parse it.
    pub fn all() -> Vec<Self> {
        let actions = [Action::Acquire, Action::Inspect, Action::Force, Action::Admin];
        actions.map(|action| Self { verb: action, prefix: String::new() }).into()
    }

    /// Parses a permission for a new credential, and rejects prefixes that no lock name can match.
    /// Stored records are parsed without this check.
    pub fn for_new(text: &str) -> Result<Self, InvalidPermissionError> {
        let permission: Self = text.parse()?;
        let Self { verb: action, prefix } = &permission;

        if let Some(without_wildcard) = prefix.strip_suffix('*') {
            return Err(InvalidPermissionError(format!(
                "a permission applies to every name that starts with its prefix; write \
                 `{action}:{without_wildcard}` without `*`"
            )));
        }

        // The text after the last slash is only the start of a segment, so it may be empty or `.`.
        if let Some((complete_segments, _)) = prefix.rsplit_once('/')
            && complete_segments.split('/').any(|segment| matches!(segment, "" | "." | ".."))
        {
            return Err(InvalidPermissionError(format!(
                "no lock name can start with {prefix:?}: a segment between slashes cannot be \
                 empty, `.` or `..`"
            )));
        }
        Ok(permission)
    }

    /// Splits a list such as `acquire:a/,inspect:a/`. A prefix may contain commas, so the text is
    /// split only where a valid permission follows the comma.
    pub fn split_list(text: &str) -> Vec<&str> {
        let mut permissions = Vec::new();
        let mut start = 0;
        for (comma, _) in text.match_indices(',') {
            let after_comma = text[comma + 1..].trim_start();
            let next_word = after_comma.split([':', ',']).next().unwrap_or_default();
            if Action::parse(next_word).is_some() {
                permissions.push(text[start..comma].trim_start());
                start = comma + 1;
            }
        }

        permissions.push(text[start..].trim_start());
        permissions
    }

    /// Whether some lock name is within the prefixes of both permissions, which suggests that they
    /// belong to the same team.
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        if SHARED_PREFIXES.contains(&self.prefix.as_str()) && self.prefix == other.prefix {
            return false;
        }

        self.prefix.starts_with(&other.prefix) || other.prefix.starts_with(&self.prefix)
    }
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { verb: action, prefix } = self;
        if prefix.is_empty() { write!(f, "{action}") } else { write!(f, "{action}:{prefix}") }
    }
}

/// A user-facing message that explains why a string is not a valid permission.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvalidPermissionError(pub String);

impl FromStr for Permission {
    type Err = InvalidPermissionError;

    fn from_str(text: &str) -> Result<Self, InvalidPermissionError> {
        let (action_name, prefix) = text.split_once(':').unwrap_or((text, ""));
        let Some(action) = Action::parse(action_name) else {
            let excerpt: String = text.chars().take(40).collect();
            return Err(InvalidPermissionError(format!(
                "a permission must be acquire, inspect or force, optionally followed by \
                 `:PREFIX`, or backup or admin; got {excerpt:?}"
            )));
        };

        // These two apply to the whole cluster, and not to certain locks.
        if matches!(action, Action::Admin | Action::Backup) && !prefix.is_empty() {
            return Err(InvalidPermissionError(format!(
                "the {action} permission does not take a prefix"
            )));
        }
        // No lock name could start with such a prefix.
        if prefix.len() > limits::NAME_BYTES_MAX || prefix.chars().any(char::is_control) {
            return Err(InvalidPermissionError(format!(
                "a prefix must be at most {} bytes long, without control characters",
                limits::NAME_BYTES_MAX
            )));
        }
        Ok(Self { verb: action, prefix: prefix.to_owned() })
    }
}

/// The lock name or prefix that a request affects. Authorization checks that one of the caller's
/// permissions covers it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope<'a> {
    /// One name.
    Name(&'a str),
    /// All names with this prefix.
    Prefix(&'a str),
    /// No particular lock: the request has no lock name, or carries an id that only its owner
    /// knows.
    Any,
}

/// Whether any of the permissions allows the action on the scope. `admin` implies `backup`.
pub fn allow(permissions: &[Permission], action: Action, scope: Scope<'_>) -> bool {
    let mut for_action = permissions.iter().filter(|permission| permission.verb.implies(action));
    for_action.any(|permission| match scope {
        Scope::Name(text) | Scope::Prefix(text) => text.starts_with(&permission.prefix),
        Scope::Any => true,
    })
}

/// Parses permissions, and skips those that this release does not know.
pub fn parse_permissions(rights: &[String]) -> Vec<Permission> {
    rights.iter().filter_map(|right| right.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_is_split_only_before_an_action() {
        assert_eq!(
            Permission::split_list("acquire:a/, inspect:a/,admin"),
            ["acquire:a/", "inspect:a/", "admin"]
        );
        assert_eq!(Permission::split_list("acquire:a,b/"), ["acquire:a,b/"]);
    }

    fn rights(texts: &[&str]) -> Vec<Permission> {
        texts.iter().map(|text| text.parse().expect("the right parses")).collect()
    }

    #[test]
    fn permission_round_trips_through_text() {
        for text in ["acquire:team-a/", "inspect", "force:a:b", "admin", "backup"] {
            assert_eq!(text.parse::<Permission>().expect("the right parses").to_string(), text);
        }
        for bad in ["", "own", "Acquire:a", "admin:a", "backup:a", "acquire:\n", " acquire"] {
            assert!(bad.parse::<Permission>().is_err(), "{bad:?}");
        }
    }

    #[test]
    fn new_permission_rejects_unmatchable_prefix() {
        for good in ["acquire:ci/", "acquire:ci", "inspect:a/b.", "force", "acquire:.ci", "admin"] {
            assert_eq!(Permission::for_new(good), good.parse(), "{good}");
        }
        for bad in [
            "acquire:ci/*",
            "acquire:*",
            "inspect:/ci",
            "acquire:ci//x",
            "acquire:/",
            "force:a/../",
        ] {
            assert!(bad.parse::<Permission>().is_ok(), "a record may have {bad}");
            assert!(Permission::for_new(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn permission_covers_only_names_under_its_prefix() {
        let all = rights(&["acquire:team-a/", "inspect:team-a/jobs", "inspect:b"]);
        let may = |verb, scope| allow(&all, verb, scope);
        assert!(may(Action::Acquire, Scope::Name("team-a/x")));
        assert!(!may(Action::Acquire, Scope::Name("team-a")), "shorter than the prefix");
        assert!(!may(Action::Acquire, Scope::Name("team-b/x")));
        assert!(!may(Action::Acquire, Scope::Name("x/team-a/")), "the beginning, not a part");
        assert!(!may(Action::Force, Scope::Name("team-a/x")), "another verb");
        assert!(may(Action::Inspect, Scope::Prefix("team-a/jobs/")));
        assert!(!may(Action::Inspect, Scope::Prefix("team-a/")), "wider than what was given");
        assert!(!may(Action::Inspect, Scope::Prefix("")));
        assert!(may(Action::Inspect, Scope::Any) && !may(Action::Admin, Scope::Any));
        assert!(Action::ALL.iter().all(|verb| allow(&Permission::all(), *verb, Scope::Prefix(""))));
        assert!(!allow(&rights(&["backup"]), Action::Admin, Scope::Any));
    }
}
