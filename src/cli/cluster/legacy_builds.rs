//! The fallback of `--ci` for a cluster below feature level 8.
//!
//! Such a cluster rejects the request field `pipeline`, and compares all build numbers that a lock
//! receives. The CLI then infers from the metadata in the queue and the history whose numbers the
//! lock stores. If they are those of another pipeline, it sends no number, and the request only
//! queues. A job is skipped only for a build that is known to be of its own pipeline.
//!
//! A request keeps its form while it waits, because its retries must be identical. One that has
//! fallen back is thus valid on old and new nodes, also after the upgrade. The numbers that it
//! stores have no pipeline, so the order of each pipeline starts anew at feature level 8.

use oarlock_client::Client;
use oarlock_client::wire::{Lock, Metadata};

use crate::cli::cluster::LINEARIZABLE;
use crate::cli::cluster::ci_build::PIPELINE_KEY;
use crate::cli::cluster::legacy::{self, RequestForm};
use crate::cli::cluster::lock_request::LockRequest;
use crate::cli::output::escape::escape_line;
use crate::cli::output::owners::BUILD_KEY;
use crate::cli::output::rejection::ROLLBACK_ADVICE;
use crate::cli::{CliError, note};

/// Number of past grants that are searched for builds.
const HISTORY_MAX: u32 = 200;

/// The explanation for a superseded `--ci` job that fails instead of being skipped.
pub(crate) const UNKNOWN_PIPELINE: &str = "--ci skips a job only for a newer build of the same pipeline, and found none. If another \
     pipeline uses this lock, rerun the job. If the access token lacks the `inspect` permission, \
     grant it or add --if-superseded skip";

/// Like [`legacy::with_fallback`], for a request that may name a pipeline. If the cluster may be
/// too old for that, `send` is called again with a request that has none.
pub(crate) async fn with_fallback<T>(
    client: &Client,
    request: &LockRequest,
    mut send: impl AsyncFnMut(&Client, &LockRequest, RequestForm) -> Result<T, CliError>,
) -> Result<T, CliError> {
    let mut request = request.clone();
    if let Some((lock, build)) = ordered_build(&request) {
        match send(&client.without_upgrade_wait(), &request, RequestForm::Current).await {
            Err(error) if error.may_be_unsupported() => {}
            result => return result,
        }

        request.options.build = number_to_send(client, &request, lock, &build).await?;
        request.options.pipeline = None;
    }

    // Old nodes do not report their feature level, so only another attempt shows whether it is 7.
    legacy::with_fallback(client, async |sender, form| send(sender, &request, form).await).await
}

/// Returns the lock and the build of a request that names a pipeline. The build is read from the
/// metadata, like those with which it is compared. The request field can have a longer name.
fn ordered_build(request: &LockRequest) -> Option<(&str, OrderedBuild)> {
    match (&request.options.pipeline, request.names.first()) {
        (Some(_), Some(lock)) => Some((lock.as_str(), build_of(&request.metadata)?)),
        _ => None,
    }
}

/// Returns the number of `build`, unless the lock tracks the numbers of another pipeline. In that
/// case, fails if a newer build of its own pipeline came first. With `None`, the caller queues
/// without a build number.
async fn number_to_send(
    client: &Client,
    request: &LockRequest,
    lock: &str,
    build: &OrderedBuild,
) -> Result<Option<u64>, CliError> {
    // `--held` only joins the holder's existing grant and adds none to the history, so nobody could
    // tell whose number it has stored.
    if request.must_be_held {
        note(&escape_line(&format!(
            "oarlock: queuing for {lock} without a build number: --held is ordered only at \
             feature level 8"
        )));
        return Ok(None);
    }

    let seen = SeenBuilds::read(client, lock).await;
    let Some(other_pipeline) = seen.other_pipeline(&build.pipeline) else {
        return Ok(Some(build.number));
    };

    // The server cannot reject a request without a number, so the build order is checked here.
    // `--override` is the user's way to run an older build on purpose.
    if request.options.override_reason.is_none()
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
    Ok(None)
}

/// Checks whether a request that was superseded after its fallback really has a newer build in its
/// own pipeline.
pub(crate) async fn is_outdated(client: &Client, request: &LockRequest) -> bool {
    // A number given with `--build` has no pipeline, and is trusted without this check.
    let Some((lock, build)) = ordered_build(request) else { return true };
    SeenBuilds::read(client, lock).await.newer_than(&build).is_some()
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
    /// Reads as much as the cluster returns. Errors are ignored, because the caller may lack the
    /// `inspect` permission, and the acquire request reports an unreachable cluster.
    async fn read(client: &Client, lock: &str) -> Self {
        let mut seen = Self::default();

        // The queue is read before the history, so that a build that is granted in between appears
        // in at least one of the responses.
        let Ok(inspected) = client.inspect_all(lock, LINEARIZABLE).await else { return seen };
        let Lock { waiters, holders, .. } = &inspected.lock;
        seen.newest = inspected.newest_build;
        seen.waiting.extend(waiters.iter().filter_map(|waiter| build_of(&waiter.metadata)));
        seen.granted.extend(holders.iter().filter_map(|holder| build_of(&holder.metadata)));

        let Ok(history) = client.history(lock, None, HISTORY_MAX).await else { return seen };
        seen.granted.extend(history.grants.iter().filter_map(|grant| build_of(&grant.metadata)));
        seen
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
