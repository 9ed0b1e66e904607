//! `--ci`: completes a request from the variables of its CI job.
//!
//! Run 3 of one workflow is not older than run 500 of another workflow or branch. A request
//! therefore names its pipeline with its number, and the server orders the builds of each pipeline.
//! A job whose number does not follow the commits (see [`ci_env`]) sends neither, and only queues.

use oarlock_client::wire::Mode;

use crate::cli::cluster::caller::from_env;
use crate::cli::cluster::ci_env;
use crate::cli::flags::acquire_options::AcquireOptionArgs;
use crate::cli::output::escape::escape_line;
use crate::cli::output::owners::BUILD_KEY;
use crate::cli::{CliError, note};

/// The metadata key under which `--ci` stores the pipeline.
const PIPELINE_KEY: &str = "pipeline";

/// With `--ci`, fills in the options that the user omitted from a request for the locks `names`.
pub(crate) fn complete(
    names: &[String],
    mode: Mode,
    owner: Option<&str>,
    options: &mut AcquireOptionArgs,
    metadata: &mut Vec<(String, String)>,
) -> Result<(), CliError> {
    if !options.ci {
        return Ok(());
    }

    // `--ci` records the build number and the pipeline in these entries. With `--build`, the user
    // controls the order, and may set them.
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
    if let Ok(pipeline) = &build.pipeline {
        add_default(metadata, PIPELINE_KEY, Some(pipeline.clone()));
    }

    // The server accepts a build number only for one exclusive lock. It rejects the number in a
    // request for any free lock of a pool (`--any`), even if the pool has only one name.
    let is_one_exclusive_lock =
        names.len() == 1 && options.any.is_none() && mode == Mode::Exclusive;
    let unordered_reason = match build.pipeline {
        Ok(pipeline) if is_one_exclusive_lock => {
            options.build = Some(build.number);
            options.pipeline = Some(pipeline);
            return Ok(());
        }
        Ok(_) => "only requests for a single exclusive lock are ordered".to_owned(),
        // Without a pipeline whose numbers follow the commits, the number could displace newer
        // code.
        Err(reason) => reason,
    };
    note(&escape_line(&format!(
        "oarlock: queuing for {} without a build number: {unordered_reason}",
        names.join(", ")
    )));
    Ok(())
}

/// Adds a metadata entry if it has a value. It is prepended, because for a duplicate key the later
/// entry, which is the user's, wins.
fn add_default(metadata: &mut Vec<(String, String)>, key: &str, value: Option<String>) {
    if let Some(value) = value {
        metadata.insert(0, (key.to_owned(), value));
    }
}
