//! `--ci`: completes a request from the variables of its CI job.
//!
//! A lock compares all build numbers that it receives, but run 3 of one workflow is not older than
//! run 500 of another workflow or branch. Each request therefore names its pipeline in its
//! metadata, and is sent without a number in two cases: its number does not follow the commits
//! (see [`ci_env`]), or the lock stores a number of another pipeline. Such a request only queues.
//!
//! A job is skipped only for a build that is known to be of its own pipeline. If two pipelines
//! start at the same moment, one job may fail, but it never reports success without running.

use std::time::Duration;

use oarlock_client::Client;
use oarlock_client::wire::{Lock, Metadata};
use tokio::time::timeout;

use crate::cli::cluster::caller::from_env;
use crate::cli::cluster::ci_env;
use crate::cli::flags::acquire_options::AcquireOptionArgs;
use crate::cli::output::escape::escape_line;
use crate::cli::output::owners::BUILD_KEY;
use crate::cli::output::rejection::ROLLBACK_ADVICE;
use crate::cli::{CliError, note};

const PIPELINE_KEY: &str = "pipeline";
/// Number of past grants that are searched for builds.
const HISTORY_MAX: u32 = 200;
/// Maximum time that looking up other builds may delay a job.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// With `--ci`, fills in the options that the user omitted. `ordered_lock` is the lock name if the
/// request is eligible for a build number.
///
/// Fails if a newer build of the same pipeline came first and the server cannot detect that,
/// because the lock tracks the numbers of another pipeline.
pub(crate) async fn complete(
    client: &Client,
    ordered_lock: Option<&str>,
    owner: Option<&str>,
    options: &mut AcquireOptionArgs,
    metadata: &mut Vec<(String, String)>,
) -> Result<(), CliError> {
    if !options.ci {
        return Ok(());
    }

    // `--ci` records the build number and the pipeline in these entries, and other jobs read them
    // to find newer builds. With `--build`, the user controls the order, and may set them.
    let reserved_entry = metadata.iter().find(|(key, _)| key == BUILD_KEY || key == PIPELINE_KEY);
    if options.build.is_none()
        && let Some((key, _)) = reserved_entry
    {
        return Err(CliError::usage(format!(
            "--ci sets the metadata key `{key}` itself; use another key, or pass the build \
             number with --build"
        )));
    }

    // Link to the CI job, unless the owner is that link, which is the default without `--owner` or
    // `OARLOCK_OWNER`.
    let job = ci_env::current();
    if owner.is_some() || from_env().is_some() {
        add_default(metadata, "job", job.link());
    }

    // A number from `--build` is sent as it is, and needs no CI variables.
    if let Some(number) = options.build {
        if let Ok(build) = job.build() {
            add_default(metadata, "reason", build.reason);
        }
        add_default(metadata, BUILD_KEY, Some(number.to_string()));
        return Ok(());
    }

    let build = job.build().map_err(CliError::usage)?;
    add_default(metadata, "reason", build.reason);
    add_default(metadata, BUILD_KEY, Some(build.number.to_string()));
    add_default(metadata, PIPELINE_KEY, build.pipeline.clone().ok());

    // Only a request for a single exclusive lock is ordered by build. For other requests, the
    // number in the metadata is only informational.
    let Some(lock) = ordered_lock else { return Ok(()) };
    match build.pipeline {
        Ok(pipeline) => {
            let build = OrderedBuild { number: build.number, pipeline };
            set_build_number(client, lock, &build, options).await
        }
        // Without a pipeline whose numbers follow the commits, the number could displace newer
        // code.
        Err(reason) => {
            note(&escape_line(&format!(
                "oarlock: queuing for {lock} without a build number: {reason}"
            )));
            Ok(())
        }
    }
}

/// Adds a metadata entry if it has a value. It is prepended, because for a duplicate key the later
/// entry, which is the user's, wins.
fn add_default(metadata: &mut Vec<(String, String)>, key: &str, value: Option<String>) {
    if let Some(value) = value {
        metadata.insert(0, (key.to_owned(), value));
    }
}

/// Puts the number of `build` into `options`, unless the lock tracks the numbers of another
/// pipeline. In that case, fails if a newer build of its own pipeline came first.
async fn set_build_number(
    client: &Client,
    lock: &str,
    build: &OrderedBuild,
    options: &mut AcquireOptionArgs,
) -> Result<(), CliError> {
    // A lock compares all numbers that it receives, but run 3 of one pipeline is not older than run
    // 500 of another.
    let seen = SeenBuilds::read(client, lock).await;
    let Some(other_pipeline) = seen.other_pipeline(&build.pipeline) else {
        options.build = Some(build.number);
        return Ok(());
    };

    // The server cannot reject a request without a number, so the build order is checked here.
    // `--override` is the user's way to run an older build on purpose.
    if options.override_reason.is_none()
        && let Some(newer) = seen.newer_than(build)
    {
        let mut error = CliError::rejected(format!(
            "build {newer} of this pipeline was granted {lock} or is waiting for it, so older \
             builds are rejected; {ROLLBACK_ADVICE}"
        ));
        error.extensions.newer_build = Some(newer);
        return Err(error);
    }

    note(&escape_line(&format!(
        "oarlock: {lock} is ordered by the build numbers of \"{other_pipeline}\", so this build \
         queues without replacing any other"
    )));
    Ok(())
}

/// Checks whether a `--ci` request that was rejected as superseded really has a newer build in its
/// own pipeline.
pub(crate) async fn is_outdated(client: &Client, lock: &str, metadata: &Metadata) -> bool {
    // A number given with `--build` has no pipeline, and is trusted without this check.
    let Some(own_build) = build_of(metadata) else { return true };
    SeenBuilds::read(client, lock).await.newer_than(&own_build).is_some()
}

/// A build whose number can be compared with the others of its pipeline.
struct OrderedBuild {
    number: u64,
    pipeline: String,
}

/// Returns the build that `--ci` has recorded in the metadata of a request, if any.
fn build_of(metadata: &Metadata) -> Option<OrderedBuild> {
    let number = metadata.get(BUILD_KEY)?.parse().ok()?;
    Some(OrderedBuild { number, pipeline: metadata.get(PIPELINE_KEY)?.clone() })
}

/// The `--ci` builds that wait for a lock, hold it, or held it in the past.
#[derive(Default)]
struct SeenBuilds {
    /// The latest build number stored with the lock.
    newest: Option<u64>,
    waiting: Vec<OrderedBuild>,
    /// Most recent grant first.
    granted: Vec<OrderedBuild>,
}

impl SeenBuilds {
    /// Reads as much as the cluster returns within the timeout. Errors are ignored, because the
    /// acquire request that follows reports an unreachable cluster.
    async fn read(client: &Client, lock: &str) -> Self {
        let mut seen = Self::default();
        let _ = timeout(LOOKUP_TIMEOUT, seen.add_from_cluster(client, lock)).await;
        seen
    }

    async fn add_from_cluster(&mut self, client: &Client, lock: &str) {
        // The queue is read before the history, so that a build that is granted in between appears
        // in at least one of the responses.
        let Ok(inspected) = client.inspect_all(lock, false).await else { return };
        let Lock { waiters, holders, .. } = &inspected.lock;
        self.newest = inspected.newest_build;
        self.waiting.extend(waiters.iter().filter_map(|waiter| build_of(&waiter.metadata)));
        self.granted.extend(holders.iter().filter_map(|holder| build_of(&holder.metadata)));

        let Ok(history) = client.history(lock, None, HISTORY_MAX).await else { return };
        self.granted.extend(history.grants.iter().filter_map(|grant| build_of(&grant.metadata)));
    }

    /// Returns the pipeline whose build numbers the lock tracks, unless it is `own_pipeline` or
    /// unknown.
    fn other_pipeline(&self, own_pipeline: &str) -> Option<&str> {
        let tracked = match self.newest {
            // The oldest grant with this number is the one that set it. Another pipeline may have
            // reached the same number since.
            Some(newest) => self.granted.iter().rfind(|build| build.number == newest)?,
            // The lock stores no number yet, so the first waiter will set it.
            None => self.waiting.first()?,
        };
        if tracked.pipeline == own_pipeline { None } else { Some(&tracked.pipeline) }
    }

    /// Returns the highest build number of the same pipeline if it exceeds that of `own`.
    fn newer_than(&self, own: &OrderedBuild) -> Option<u64> {
        // As on the server, only the latest grant counts, because an override resets the sequence.
        let latest_grant = self.granted.iter().find(|build| build.pipeline == own.pipeline);
        let waiting = self.waiting.iter().filter(|build| build.pipeline == own.pipeline);

        let numbers = waiting.chain(latest_grant).map(|build| build.number);
        numbers.filter(|number| *number > own.number).max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build(pipeline: &str, number: u64) -> OrderedBuild {
        OrderedBuild { number, pipeline: pipeline.to_owned() }
    }

    #[test]
    fn tracked_pipeline_is_that_of_latest_build_or_first_waiter() {
        let mut seen = SeenBuilds {
            newest: Some(500),
            waiting: vec![build("hotfix", 4)],
            granted: vec![build("hotfix", 3), build("deploy", 500)],
        };
        assert_eq!(seen.other_pipeline("hotfix"), Some("deploy"));
        assert_eq!(seen.other_pipeline("deploy"), None);
        seen.newest = None;
        assert_eq!(seen.other_pipeline("deploy"), Some("hotfix"));
        assert_eq!(seen.newer_than(&build("hotfix", 3)), Some(4));
        assert_eq!(seen.newer_than(&build("hotfix", 4)), None);
    }

    #[test]
    fn builds_before_override_do_not_supersede() {
        let granted = vec![build("hotfix", 9), build("deploy", 2), build("deploy", 500)];
        let seen = SeenBuilds { granted, ..SeenBuilds::default() };
        assert_eq!(seen.newer_than(&build("deploy", 3)), None);
        assert_eq!(seen.newer_than(&build("deploy", 1)), Some(2));
    }
}
