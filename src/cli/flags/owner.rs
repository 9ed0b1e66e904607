//! The owner of locks and sessions whose user names none: the link to the job where a CI system sets one, else
//! `user@host:pid`.

use oarlock_core::ids::Owner;

use crate::cli::flags::checks::meant;

/// Variables that hold the whole link: GitLab, Jenkins, `CircleCI`, Buildkite, Drone.
const LINKS: [&str; 5] =
    ["CI_JOB_URL", "BUILD_URL", "CIRCLE_BUILD_URL", "BUILDKITE_BUILD_URL", "DRONE_BUILD_LINK"];

/// The default owner. It is valid, whatever the environment holds.
pub(crate) fn default_owner() -> String {
    let passwd = std::fs::read("/etc/passwd").unwrap_or_default();
    let process = || {
        let user = user_name(rustix::process::getuid().as_raw(), &String::from_utf8_lossy(&passwd));
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        format!("{user}@{host}:{}", std::process::id())
    };
    job_link(|name| std::env::var(name).ok())
        .or_else(|| Some(process()).filter(|owner| Owner::new(owner).is_ok()))
        .unwrap_or_else(|| format!("oarlock:{}", std::process::id()))
}

/// The link to the CI job that runs this process. An empty variable counts as not set.
fn job_link(variable: impl Fn(&str) -> Option<String>) -> Option<String> {
    let set = |name: &str| meant(&variable(name)?);
    let github = || {
        let server = set("GITHUB_SERVER_URL")?;
        let run = set("GITHUB_RUN_ID")?;
        Some(format!("{server}/{}/actions/runs/{run}", set("GITHUB_REPOSITORY")?))
    };
    let azure = || {
        let server = set("SYSTEM_TEAMFOUNDATIONCOLLECTIONURI")?;
        let build = set("BUILD_BUILDID")?;
        let server = server.trim_end_matches('/');
        let project = set("SYSTEM_TEAMPROJECT")?.replace(' ', "%20");
        Some(format!("{server}/{project}/_build/results?buildId={build}"))
    };
    let links = [github(), azure()].into_iter().chain(LINKS.iter().map(|name| set(name)));
    links.flatten().find(|link| Owner::new(link).is_ok())
}

/// The name of a user by the text of `/etc/passwd`. Variables such as `USER` name another user under sudo,
/// and none under cron and in containers.
fn user_name(uid: u32, passwd: &str) -> String {
    let uid = uid.to_string();
    let name = passwd.lines().find_map(|line| {
        let mut fields = line.split(':');
        let name = fields.next().filter(|name| !name.is_empty())?;
        (fields.nth(1) == Some(uid.as_str())).then(|| name.to_owned())
    });
    name.unwrap_or_else(|| format!("uid-{uid}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn link(variables: &[(&str, &str)]) -> Option<String> {
        job_link(|name| {
            let found = variables.iter().find(|(it, _)| *it == name);
            found.map(|(_, value)| (*value).to_owned())
        })
    }

    #[test]
    fn the_owner_in_a_ci_job_is_the_link_to_the_job() {
        let github = [
            ("GITHUB_SERVER_URL", "https://github.com"),
            ("GITHUB_REPOSITORY", "acme/shop"),
            ("GITHUB_RUN_ID", "17"),
        ];
        let expected = "https://github.com/acme/shop/actions/runs/17";
        assert_eq!(link(&github).as_deref(), Some(expected));
        let azure = [
            ("SYSTEM_TEAMFOUNDATIONCOLLECTIONURI", "https://dev.azure.com/acme/"),
            ("SYSTEM_TEAMPROJECT", "web shop"),
            ("BUILD_BUILDID", "17"),
        ];
        let expected = "https://dev.azure.com/acme/web%20shop/_build/results?buildId=17";
        assert_eq!(link(&azure).as_deref(), Some(expected));
        for name in LINKS {
            assert_eq!(link(&[(name, "https://ci/17\n")]).as_deref(), Some("https://ci/17"));
        }
    }

    #[test]
    fn a_link_that_is_empty_or_no_owner_is_passed_over() {
        let long = "x".repeat(257);
        let passed_over = [("CI_JOB_URL", ""), ("BUILD_URL", &long), ("CIRCLE_BUILD_URL", "a\nb")];
        assert_eq!(link(&passed_over), None);
        assert_eq!(link(&[("GITHUB_RUN_ID", "17"), ("GITHUB_REPOSITORY", "acme/shop")]), None);
        let next = [passed_over[0], ("DRONE_BUILD_LINK", "https://ci/17")];
        assert_eq!(link(&next).as_deref(), Some("https://ci/17"));
    }

    #[test]
    fn the_user_is_the_one_whose_process_this_is() {
        let passwd = "root:x:0:0:root:/:/bin/sh\n\nann:x:1000:1000:Ann,,,:/:/bin/sh\n";
        assert_eq!(user_name(1000, passwd), "ann");
        assert_eq!(user_name(0, passwd), "root");
        assert_eq!(user_name(10_001, passwd), "uid-10001");
    }
}
