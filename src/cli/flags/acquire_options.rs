//! The flags for the options of an acquire: reason, build number, priority, pool, hold limits, and
//! bypassing a freeze.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use oarlock_core::limits;

use crate::cli::flags::duration;
use crate::cli::flags::parsers::lease_id;

// The acquire options that `oarlock acquire`, `oarlock run` and `oarlock why` share. `--ci` reads
// the reason and the build number from the CI environment.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Deployments")]
pub(crate) struct AcquireOptionArgs {
    /// Read the build number, job link and reason from the CI environment, and wait up to 1h.
    /// Supports GitHub, GitLab, Jenkins, Buildkite, Azure Pipelines, Forgejo and Gitea. Explicit
    /// options take precedence. Builds are ordered only for branch pushes and pull requests, within
    /// one pipeline, which is the series of builds of one workflow on one branch
    #[arg(long)]
    pub(crate) ci: bool,
    /// Reason for holding the lock, shown to blocked clients
    #[arg(long, value_name = "TEXT")]
    pub(crate) reason: Option<String>,
    /// Build number, such as `$GITHUB_RUN_NUMBER`. The request replaces waiting requests with a
    /// lower number, and later requests with a lower number are rejected
    #[arg(long, value_name = "N")]
    pub(crate) build: Option<u64>,
    /// The pipeline that numbers the builds. Only `--ci` sets it.
    #[arg(skip)]
    pub(crate) pipeline: Option<String>,
    /// Queue priority from 0 (the default) to 9. Higher priorities are granted first
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(..=i64::from(limits::PRIORITY_MAX)))]
    pub(crate) priority: Option<u8>,
    /// Treat the locks as a pool, and acquire the first one that is free. With a number, acquire
    /// that many atomically. If the lock names are numbers, write --any=N
    #[arg(long, value_name = "N", num_args = 0..=1, require_equals = true, default_missing_value = "1", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) any: Option<u64>,
    /// Maximum hold time: the cluster ends the lease this long after the grant, regardless of
    /// renewals. To limit the run time of a command, use `oarlock run --at-most`
    #[arg(long, value_name = "TIME", value_parser = duration::between(limits::MAX_HOLD_MS_MIN, limits::MAX_HOLD_MS_MAX))]
    pub(crate) max_hold: Option<Duration>,
    /// Minimum hold time: the lock or its permits stay unavailable until this long after the grant,
    /// even if you release earlier
    #[arg(long, value_name = "TIME", value_parser = duration::between(0, limits::MIN_HOLD_MS_MAX))]
    pub(crate) min_hold: Option<Duration>,
    /// Bypass the one freeze that has this lease ID, as printed by `oarlock freeze`
    #[arg(long, value_name = "LEASE", value_parser = lease_id, conflicts_with = "override_reason")]
    pub(crate) under: Option<String>,
    /// Bypass all freezes and the build order, and record this reason. Requires the `force`
    /// permission
    #[arg(long = "override", value_name = "REASON")]
    pub(crate) override_reason: Option<String>,
}

/// The default of `--wait` with `--ci`.
pub(crate) const CI_WAIT: &str = "1h";

/// Rewrites `--any 2` to `--any=2` before parsing.
///
/// A bare `--any` may precede a lock name, so clap cannot be allowed to consume the next word. A
/// number that is followed by another number, as in `--any 1 2 3`, remains a lock name.
pub(crate) fn join_any_count(mut arguments: Vec<OsString>) -> Vec<OsString> {
    // Arguments after `--` belong to the child command.
    let mut own_arguments = arguments.iter().take_while(|word| *word != "--");
    if let Some(index) = own_arguments.position(|word| word == "--any")
        && let Some(count) = number_at(&arguments, index + 1)
        && number_at(&arguments, index + 2).is_none()
    {
        arguments[index] = format!("--any={count}").into();
        arguments.remove(index + 1);
    }
    arguments
}

/// Returns the argument at `index` if it exists and is a number.
fn number_at(arguments: &[OsString], index: usize) -> Option<u64> {
    arguments.get(index)?.to_str()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn single_number_after_any_is_parsed_as_count() {
        let joined = |line: &str| join_any_count(line.split(' ').map(Into::into).collect());
        assert_eq!(joined("run a b c --any 2 -- x"), ["run", "a", "b", "c", "--any=2", "--", "x"]);
        assert_eq!(joined("run --any 2 a b"), ["run", "--any=2", "a", "b"]);
        for line in ["run --any a b", "run --any 1 2 3", "run a b --any", "run a -- x --any 2"] {
            assert_eq!(joined(line), line.split(' ').collect::<Vec<_>>());
        }
    }
}
