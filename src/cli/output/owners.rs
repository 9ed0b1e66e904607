//! Abbreviates owners for tables. The default owner of a CI job is its URL, which would take up
//! half of a line.

use oarlock_client::wire::{HOLDER_KEY, Metadata, RUN_KEY, SUBJECT_KEY};
use percent_encoding::percent_decode_str;

use crate::cli::output::escape::escape_line;

/// The metadata key under which `--ci` stores the build number.
pub(crate) const BUILD_KEY: &str = "build";

/// Returns a short display name: the holder name if there is one, a form such as `acme/shop #41`
/// for a job link, and otherwise the owner without its process id.
pub(crate) fn short_name(owner: &str, metadata: &Metadata) -> String {
    if let Some(name) = metadata.get(HOLDER_KEY) {
        return name.clone();
    }
    let Some((project, link_number)) = parse_job_link(owner) else {
        return without_process_id(owner).to_owned();
    };

    // The number in a link can be a long internal id, so the build number of `--ci` is preferred.
    let number = match metadata.get(BUILD_KEY) {
        Some(build_number) => build_number.as_str(),
        None => link_number,
    };

    // Decoding can produce control characters.
    escape_line(&format!("{} #{number}", percent_decode_str(&project).decode_utf8_lossy()))
}

/// Returns the subject and run that nodes have verified for a workload, or an empty string.
pub(crate) fn workload(metadata: &Metadata) -> String {
    let values = [SUBJECT_KEY, RUN_KEY].into_iter().filter_map(|key| metadata.get(key));
    values.map(String::as_str).collect::<Vec<_>>().join(", ")
}

/// Strips the process id from a default owner of the form `user@host:pid`.
fn without_process_id(owner: &str) -> &str {
    if let Some((user_and_host, pid)) = owner.rsplit_once(':')
        && user_and_host.contains('@')
        && pid.parse::<u32>().is_ok()
    {
        return user_and_host;
    }
    owner
}

/// Extracts the project and the run number from a CI job link. Returns `None` for any other text.
fn parse_job_link(link: &str) -> Option<(String, &str)> {
    let host_and_path = link.strip_prefix("https://").or_else(|| link.strip_prefix("http://"))?;
    let segments: Vec<&str> =
        host_and_path.split('/').skip(1).filter(|segment| !segment.is_empty()).collect();

    let (project, number) = match segments.as_slice() {
        // GitHub and Forgejo, GitLab, Buildkite.
        [project @ .., "actions", "runs", number]
        | [project @ .., "-", "jobs" | "pipelines", number]
        | [project @ .., "builds", number] => (project.to_vec(), *number),
        // Azure DevOps.
        [.., project, "_build", query] => (vec![*project], query.strip_prefix("results?buildId=")?),
        // Jenkins, where each name follows a `job`: `job/shop/job/main/17`.
        [path @ .., number] if path.contains(&"job") => {
            let names = path.iter().skip_while(|segment| **segment != "job").skip(1).step_by(2);
            (names.copied().collect(), *number)
        }
        // CircleCI, Drone.
        [project @ .., number] => (project.to_vec(), *number),
        [] => return None,
    };

    // The last patterns also match links that have nothing to do with a job.
    if project.is_empty() || number.parse::<u64>().is_err() {
        return None;
    }

    // The result is a short label, such as `acme/shop`, so outer groups are omitted.
    let last_two_segments = &project[project.len().saturating_sub(2)..];
    Some((last_two_segments.join("/"), number))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_link_is_shortened_to_project_and_number() {
        for (owner, expected) in [
            ("https://github.com/acme/shop/actions/runs/17", "acme/shop #17"),
            ("https://gitlab.com/acme/web/shop/-/jobs/17", "web/shop #17"),
            ("https://buildkite.com/acme/shop/builds/17", "acme/shop #17"),
            ("https://dev.azure.com/acme/web%20shop/_build/results?buildId=17", "web shop #17"),
            ("http://ci:8080/jenkins/job/shop/job/main/17/", "shop/main #17"),
            ("https://circleci.com/gh/acme/shop/17", "acme/shop #17"),
            ("https://wiki/outage", "https://wiki/outage"),
            ("anna@vm:17", "anna@vm"),
            ("db:5432", "db:5432"),
        ] {
            assert_eq!(short_name(owner, &Metadata::new()), expected);
        }
        let with = |key: &str| {
            let metadata = Metadata::from([(key.to_owned(), "41".to_owned())]);
            short_name("https://github.com/acme/shop/actions/runs/9823412345", &metadata)
        };
        assert_eq!([with(BUILD_KEY), with(HOLDER_KEY)], ["acme/shop #41", "41"]);
    }
}
