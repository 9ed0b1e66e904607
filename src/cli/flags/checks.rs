//! Arguments that are checked before anything is sent, so that the error names the argument.

use oarlock_core::ids::{LeaseId, LockName, SessionId};
use oarlock_text::text;

/// Reads the name of a lock. Nodes refuse names whose parts proxies would rewrite in a path.
pub(crate) fn lock_name(given: &str) -> Result<String, String> {
    if given.split('/').any(|part| matches!(part, "" | "." | "..")) {
        let text = "no part of a lock name, between slashes, is empty, `.` or `..`; to run a command, put `--` before it";
        return Err(text.to_owned());
    }
    LockName::new(given).map(|name| name.to_string()).map_err(|invalid| invalid.0)
}

/// Reads what a freeze covers: a lock, or with a slash at its end all below it.
pub(crate) fn covered(given: &str) -> Result<String, String> {
    match given.strip_suffix('/') {
        Some("") => Ok(given.to_owned()),
        Some(prefix) => lock_name(prefix).map(|prefix| format!("{prefix}/")),
        None => lock_name(given),
    }
}

/// Reads a lease id; the name of a lock in its place is a common mistake.
pub(crate) fn lease_id(given: &str) -> Result<String, String> {
    let id = text::value(given).to_lowercase();
    id.parse::<LeaseId>().map(|_| id).map_err(|_| {
        "a lease id has 32 hexadecimal digits, and `oarlock acquire` or `oarlock freeze` prints it; to take a lock from \
         its holder by name, use `oarlock force-release`"
            .to_owned()
    })
}

/// The value that a person meant by a text; none if it is empty.
pub(crate) fn meant(given: &str) -> Option<String> {
    Some(text::value(given).to_owned()).filter(|value| !value.is_empty())
}

/// Reads a session id.
pub(crate) fn session_id(given: &str) -> Result<String, String> {
    let id = text::value(given).to_lowercase();
    id.parse::<SessionId>().map(|_| id).map_err(|_| {
        "a session id has 32 hexadecimal digits, and `oarlock session open` prints it".to_owned()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_name_where_a_lease_id_belongs_points_to_the_lease_id() {
        let told = lease_id("deploy/prod").expect_err("a name");
        assert!(told.contains("`oarlock acquire`") && told.contains("force-release"), "{told}");
        let id = "0123456789abcdef0123456789abcdef";
        assert_eq!(lease_id(&format!(" {}\n", id.to_uppercase())).as_deref(), Ok(id));
        assert!(session_id("me").is_err() && session_id(id).is_ok());
    }

    #[test]
    fn names_that_no_node_takes_are_refused_and_others_stay_as_they_are() {
        for wrong in ["", "a//b", "/a", "a/", "a/../b", "a\nb", &"a".repeat(513)] {
            assert!(lock_name(wrong).is_err(), "{wrong:?}");
        }
        for right in ["fix#1482 ü", ".github/deploy"] {
            assert_eq!(lock_name(right).as_deref(), Ok(right));
        }
    }
}
