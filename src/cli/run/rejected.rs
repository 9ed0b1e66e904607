//! The exit code of `oarlock run` when it does not get its locks.

use oarlock_client::Client;
use oarlock_client::stream::Cause;

use crate::cli::CliError;
use crate::cli::cluster::ci_build;
use crate::cli::output::rejection::{NOT_DONE, RETRY_LATER, UNKNOWN, is_kept};
use crate::cli::run::{HELD, IfHeld, LOST, NO_CLUSTER, NOT_ALLOWED, RunArgs, SUPERSEDED, skip};

/// The explanation for a superseded `--ci` job that fails instead of being skipped.
const UNKNOWN_PIPELINE: &str = "--ci skips a job only for a newer build of the same pipeline, and found none. If another \
     pipeline uses this lock, rerun the job. If the access token lacks the `inspect` permission, \
     grant it or add --if-superseded skip";

impl RunArgs {
    /// Maps an acquire error to an exit code of `run`. These codes differ from those of other
    /// commands, so that scripts can distinguish them from typical exit codes of the child command.
    pub(super) async fn exit_without_lock(&self, client: &Client, failure: CliError) -> CliError {
        if self.if_held == IfHeld::Skip
            && let Some(problem) = failure.problem.as_deref()
            && ["lock-held", "wait-timeout"].contains(&problem.kind.as_str())
            && !is_kept(problem)
        {
            // While a lock is frozen or in its lock-delay, no other machine does the job.
            let is_closed = problem.why.as_ref().is_some_and(|why| why.cause == Cause::LockDelay);
            if !is_closed
                || failure.extensions.in_shortest_hold
                || skip::is_in_minimum_hold(client, problem).await
            {
                return skip::skipped(&skip::held_by(client, problem).await);
            }
        }
        if failure.kind() == Some("superseded") {
            let metadata = self.metadata.iter().cloned().collect();
            if let (true, None, [lock]) = (self.options.ci, self.if_superseded, &self.names[..])
                && !ci_build::is_outdated(client, lock, &metadata).await
            {
                let text = format!("{}\n{UNKNOWN_PIPELINE}", failure.message);
                return CliError { exit_code: SUPERSEDED, ..failure.with_message(text) };
            }
            return self.superseded(client, failure).await;
        }
        let exit_code = match (failure.kind(), failure.exit_code) {
            (Some("forbidden" | "unauthenticated"), _) => NOT_ALLOWED,
            (Some("not-held"), _) => LOST,
            (_, RETRY_LATER) => HELD,
            (_, NOT_DONE | UNKNOWN) => NO_CLUSTER,
            (_, code) => code,
        };
        CliError { exit_code, ..failure }
    }

    /// Fails or skips a build that a newer one has replaced.
    pub(super) async fn superseded(&self, client: &Client, failure: CliError) -> CliError {
        let default = if self.options.ci { IfHeld::Skip } else { IfHeld::Fail };
        if self.if_superseded.unwrap_or(default) == IfHeld::Fail {
            return CliError { exit_code: SUPERSEDED, ..failure };
        }
        skip::skipped(&match (self.names.first(), failure.extensions.newer_build) {
            (Some(lock), Some(build)) => skip::superseded_by(client, lock, build).await,
            _ => failure.message,
        })
    }
}
