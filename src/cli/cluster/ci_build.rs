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
use oarlock_client::wire::Metadata;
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

/// With `--ci`, fills in the options that the user omitted. `ordered` is the lock name if the
/// request is eligible for a build number.
///
/// Fails if a newer build of the same pipeline came first and the server cannot detect that,
/// because the lock tracks the numbers of another pipeline.
pub(crate) async fn complete(
    client: &Client,
    ordered: Option<&str>,
    owner: Option<&str>,
    options: &mut AcquireOptionArgs,
    metadata: &mut Vec<(String, String)>,
) -> Result<(), CliError> {
    if !options.ci {
        return Ok(());
    }
    // Jobs identify the builds of their pipeline by these entries.
    if options.build.is_none()
        && let Some((key, _)) = metadata.iter().find(|it| it.0 == BUILD_KEY || it.0 == PIPELINE_KEY)
    {
        return Err(CliError::usage(format!(
            "--ci sets the metadata key `{key}` itself; use another key, or pass the build \
             number with --build"
        )));
    }
    // Entries are prepended: for a duplicate key the later entry, which is the user's, wins.
    let mut add = |key: &str, text: Option<String>| {
        metadata.splice(..0, text.map(|text| (key.to_owned(), text)));
    };
    let job = ci_env::current();
    // Without an explicit owner, the link is already the owner.
    if owner.is_some() || from_env().is_some() {
        add("job", job.link());
    }
    if let Some(number) = options.build {
        add("reason", job.build().ok().and_then(|build| build.reason));
        add(BUILD_KEY, Some(number.to_string()));
        return Ok(());
    }
    let build = job.build().map_err(CliError::usage)?;
    add("reason", build.reason);
    add(BUILD_KEY, Some(build.number.to_string()));
    add(PIPELINE_KEY, build.pipeline.clone().ok());

    let Some(lock) = ordered else { return Ok(()) };
    let build = match build.pipeline {
        Ok(pipeline) => OrderedBuild { number: build.number, pipeline },
        Err(why) => {
            note(&escape_line(&format!(
                "oarlock: queuing for {lock} without a build number: {why}"
            )));
            return Ok(());
        }
    };
    let seen = SeenBuilds::read(client, lock).await;
    let Some(other) = seen.other_pipeline(&build.pipeline) else {
        options.build = Some(build.number);
        return Ok(());
    };
    if let (Some(newer), None) = (seen.newer_than(&build), &options.override_reason) {
        let mut failure = CliError::rejected(format!(
            "build {newer} of this pipeline was granted {lock} or is waiting for it, so older \
             builds are rejected; {ROLLBACK_ADVICE}"
        ));
        failure.extensions.newer_build = Some(newer);
        return Err(failure);
    }
    note(&escape_line(&format!(
        "oarlock: {lock} is ordered by the build numbers of \"{other}\", so this build queues \
         without replacing any other"
    )));
    Ok(())
}

/// Checks whether a `--ci` request that was rejected as superseded really has a newer build in its
/// own pipeline. A number given with `--build` is trusted without this check.
pub(crate) async fn is_outdated(client: &Client, lock: &str, metadata: &Metadata) -> bool {
    match build_of(metadata) {
        Some(own) => SeenBuilds::read(client, lock).await.newer_than(&own).is_some(),
        None => true,
    }
}

/// A build whose number can be compared with the others of its pipeline.
struct OrderedBuild {
    number: u64,
    pipeline: String,
}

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
        let reading = async {
            // The queue is read before the history, so that a build that is granted in between
            // appears in at least one of the responses.
            let Ok(now) = client.inspect_all(lock, false).await else { return };
            seen.newest = now.newest_build;
            seen.waiting.extend(now.lock.waiters.iter().filter_map(|it| build_of(&it.metadata)));
            seen.granted.extend(now.lock.holders.iter().filter_map(|it| build_of(&it.metadata)));
            let Ok(past) = client.history(lock, None, HISTORY_MAX).await else { return };
            seen.granted.extend(past.grants.iter().filter_map(|it| build_of(&it.metadata)));
        };
        let _ = timeout(LOOKUP_TIMEOUT, reading).await;
        seen
    }

    /// Returns the pipeline whose build numbers the lock tracks, unless it is `own`.
    fn other_pipeline(&self, own: &str) -> Option<&str> {
        let first = match self.newest {
            // The oldest grant with this number is the one that set it. Another pipeline may have
            // reached the same number since.
            Some(newest) => self.granted.iter().rfind(|it| it.number == newest),
            None => self.waiting.first(),
        };
        first.map(|it| it.pipeline.as_str()).filter(|pipeline| *pipeline != own)
    }

    /// Returns the highest build number of the same pipeline if it exceeds `own`. As on the server,
    /// only the latest grant is considered, because an override resets the sequence.
    fn newer_than(&self, own: &OrderedBuild) -> Option<u64> {
        let last = self.granted.iter().find(|it| it.pipeline == own.pipeline);
        let alike = self.waiting.iter().filter(|it| it.pipeline == own.pipeline).chain(last);
        alike.map(|it| it.number).max().filter(|newest| *newest > own.number)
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
