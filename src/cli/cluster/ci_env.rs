//! Reads the link, build number and commit of a CI job from its environment variables.
//!
//! Supports GitHub Actions, Forgejo, Gitea, GitLab, Buildkite, Azure DevOps and Jenkins. An empty
//! variable is treated as unset.
//!
//! A higher build number does not always mean newer code. A deployment that is triggered by a test
//! workflow gets its number when the tests finish, so a slow test of an old commit produces the
//! highest number. Numbers are therefore compared only for an allowlist of triggers per system.

use oarlock_core::ids::Owner;
use oarlock_core::limits::PIPELINE_BYTES_MAX;
use oarlock_crypto::sha256_hex;
use serde_json::Value;

use crate::cli::flags::parsers::trimmed_value;

/// Variables that contain the complete job link, for GitLab, Jenkins, `CircleCI`, Buildkite and
/// Drone.
const LINKS: [&str; 5] =
    ["CI_JOB_URL", "BUILD_URL", "CIRCLE_BUILD_URL", "BUILDKITE_BUILD_URL", "DRONE_BUILD_LINK"];
/// Maximum length of a commit title that is used as the reason. Every rejection quotes it.
const TITLE_CHARS_MAX: usize = 120;
/// Number of hexadecimal digits of the hash in a shortened pipeline name.
const HASH_DIGITS: usize = 32;
/// JSON pointers to the commit or pull request title in a workflow's event payload.
const EVENT_TITLES: [&str; 3] =
    ["/head_commit/message", "/pull_request/title", "/workflow_run/head_commit/message"];
/// The values of [`CiSystem::webhook_event`] for which builds are numbered in commit order.
const ORDERED_WEBHOOK_EVENTS: [&str; 3] = ["", "push", "pull_request"];

/// The names of the environment variables of one CI system.
struct CiSystem {
    name: &'static str,
    /// The run number. It increases with each pipeline run, and is unchanged when a job is rerun.
    number: &'static str,
    /// The variable that identifies what triggered the run.
    trigger: &'static str,
    /// The triggers for which the number is assigned in commit order. An empty string stands for
    /// an unset variable.
    ordered_triggers: &'static [&'static str],
    /// The variable with the GitHub event behind a webhook. It is unset for other Git hosts.
    webhook_event: Option<&'static str>,
    /// Together with the branch, these identify the runs whose numbers can be compared.
    pipeline: &'static [&'static str],
    branch: Option<&'static str>,
    /// The number of the pull request, where two pull requests can have the same branch name.
    pull_request: Option<&'static str>,
    /// The trigger of pull requests, the variable that tells them apart, and the prefix that its
    /// value must have for that.
    pull_request_id: Option<(&'static str, &'static str, &'static str)>,
    /// Optional variables whose values also separate pipelines.
    qualifiers: &'static [&'static str],
    /// Optional variables that separate pipelines with equal names, such as those of two servers.
    /// Each must have the same value on all runners.
    namespace: &'static [&'static str],
    /// The variable that indicates a tag build, and the prefix of its value in that case.
    tag: (&'static str, &'static str),
    title: Title,
    commit: &'static str,
}

/// Where a CI system provides the title of the change that a job builds. `--ci` reads it to
/// describe why the lock is held.
enum Title {
    InVariable(&'static str),
    /// In the JSON event file whose path is in this variable.
    InEvent(&'static str),
}

/// The supported systems, in detection order. Forgejo also sets GitHub's variables. Jenkins is
/// last, because scripts set `BUILD_NUMBER` in other systems too.
const SYSTEMS: [CiSystem; 5] = [
    CiSystem {
        name: "GitHub, Forgejo, Gitea",
        number: "GITHUB_RUN_NUMBER",
        trigger: "GITHUB_EVENT_NAME",
        ordered_triggers: &["push", "pull_request"],
        webhook_event: None,
        pipeline: &["GITHUB_REPOSITORY", "GITHUB_WORKFLOW"],
        branch: Some("GITHUB_REF_NAME"),
        pull_request: None,
        // The ref of a merged pull request is its base branch.
        pull_request_id: Some(("pull_request", "GITHUB_REF", "refs/pull/")),
        qualifiers: &[],
        // `GITHUB_SERVER_URL` does not identify the server. In Gitea, it is the address with which
        // each runner was registered.
        namespace: &[],
        tag: ("GITHUB_REF", "refs/tags/"),
        title: Title::InEvent("GITHUB_EVENT_PATH"),
        commit: "GITHUB_SHA",
    },
    CiSystem {
        name: "GitLab",
        number: "CI_PIPELINE_IID",
        trigger: "CI_PIPELINE_SOURCE",
        ordered_triggers: &["push", "merge_request_event"],
        webhook_event: None,
        pipeline: &["CI_PROJECT_PATH"],
        branch: Some("CI_COMMIT_REF_NAME"),
        pull_request: Some("CI_MERGE_REQUEST_IID"),
        pull_request_id: Some(("merge_request_event", "CI_MERGE_REQUEST_IID", "")),
        qualifiers: &[],
        namespace: &["CI_SERVER_HOST"],
        tag: ("CI_COMMIT_TAG", ""),
        title: Title::InVariable("CI_COMMIT_TITLE"),
        commit: "CI_COMMIT_SHA",
    },
    CiSystem {
        name: "Buildkite",
        number: "BUILDKITE_BUILD_NUMBER",
        trigger: "BUILDKITE_SOURCE",
        ordered_triggers: &["webhook"],
        webhook_event: Some("BUILDKITE_GITHUB_EVENT"),
        pipeline: &["BUILDKITE_ORGANIZATION_SLUG", "BUILDKITE_PIPELINE_SLUG"],
        branch: Some("BUILDKITE_BRANCH"),
        pull_request: Some("BUILDKITE_PULL_REQUEST"),
        pull_request_id: Some(("webhook", "BUILDKITE_PULL_REQUEST", "")),
        qualifiers: &[],
        namespace: &[],
        tag: ("BUILDKITE_TAG", ""),
        title: Title::InVariable("BUILDKITE_MESSAGE"),
        commit: "BUILDKITE_COMMIT",
    },
    CiSystem {
        name: "Azure DevOps",
        number: "BUILD_BUILDID",
        trigger: "BUILD_REASON",
        ordered_triggers: &["IndividualCI", "BatchedCI", "PullRequest"],
        webhook_event: None,
        pipeline: &["SYSTEM_TEAMPROJECT", "BUILD_DEFINITIONNAME"],
        branch: Some("BUILD_SOURCEBRANCH"),
        pull_request: None,
        pull_request_id: Some(("PullRequest", "BUILD_SOURCEBRANCH", "refs/pull/")),
        qualifiers: &[],
        // The name of a definition is unique only within its folder.
        namespace: &["SYSTEM_COLLECTIONID", "SYSTEM_DEFINITIONID"],
        tag: ("BUILD_SOURCEBRANCH", "refs/tags/"),
        title: Title::InVariable("BUILD_SOURCEVERSIONMESSAGE"),
        commit: "BUILD_SOURCEVERSION",
    },
    // One job can build many branches and pull requests, and each plugin has its own variables.
    CiSystem {
        name: "Jenkins",
        number: "BUILD_NUMBER",
        // Jenkins reports the cause only with the EnvInject plugin.
        trigger: "BUILD_CAUSE",
        ordered_triggers: &["", "SCMTRIGGER"],
        webhook_event: None,
        pipeline: &["JOB_NAME"],
        branch: None,
        pull_request: None,
        pull_request_id: None,
        qualifiers: &[
            "BRANCH_NAME",
            "GIT_BRANCH",
            "CHANGE_ID",
            "ghprbPullId",
            "GITHUB_PR_NUMBER",
            "GITHUB_BRANCH_NAME",
            "gitlabMergeRequestIid",
            "gitlabBranch",
            "BITBUCKET_PULL_REQUEST_ID",
            "BITBUCKET_SOURCE_BRANCH",
            "GERRIT_CHANGE_NUMBER",
            "GERRIT_REFNAME",
            "giteePullRequestIid",
            "pullRequestId",
        ],
        namespace: &["JENKINS_URL"],
        tag: ("TAG_NAME", ""),
        title: Title::InVariable("CHANGE_TITLE"),
        commit: "GIT_COMMIT",
    },
];

/// One run of a CI pipeline, as `--ci` reads it from the environment. Its number prevents an older
/// build from deploying after a newer one.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Build {
    pub(crate) number: u64,
    /// The error says why this run cannot be compared with others.
    pub(crate) pipeline: Result<String, String>,
    /// The commit title, or the commit id if there is no title.
    pub(crate) reason: Option<String>,
}

/// A CI job, described by a function that looks up environment variables.
pub(crate) struct CiJob<F>(pub(crate) F);

/// Returns the job described by the environment of this process.
pub(crate) fn current() -> CiJob<impl Fn(&str) -> Option<String>> {
    CiJob(|name: &str| Some(std::env::var_os(name)?.to_string_lossy().into_owned()))
}

impl<F: Fn(&str) -> Option<String>> CiJob<F> {
    fn get(&self, name: &str) -> Option<String> {
        trimmed_value(&self.0(name)?)
    }

    /// Returns the link to the job, if it is valid as an owner.
    pub(crate) fn link(&self) -> Option<String> {
        let mut candidates = vec![self.actions_link(), self.azure_link()];
        candidates.extend(LINKS.iter().map(|name| self.get(name)));
        candidates.into_iter().flatten().find(|link| Owner::new(link).is_ok())
    }

    /// Builds the link of GitHub Actions, Forgejo or Gitea, if all its variables are set.
    fn actions_link(&self) -> Option<String> {
        let server = self.get("GITHUB_SERVER_URL")?;
        let repository = self.get("GITHUB_REPOSITORY")?;

        // Forgejo's links contain the run number instead of the run id.
        let is_forgejo =
            self.get("FORGEJO_ACTIONS").is_some() || self.get("FORGEJO_RUN_NUMBER").is_some();
        let run = self.get(if is_forgejo { "GITHUB_RUN_NUMBER" } else { "GITHUB_RUN_ID" })?;

        Some(format!("{}/{repository}/actions/runs/{run}", server.trim_end_matches('/')))
    }

    /// Builds the link of Azure Pipelines, if all its variables are set.
    fn azure_link(&self) -> Option<String> {
        let server = self.get("SYSTEM_TEAMFOUNDATIONCOLLECTIONURI")?;
        let project = self.get("SYSTEM_TEAMPROJECT")?.replace(' ', "%20");
        let build = self.get("BUILD_BUILDID")?;
        Some(format!("{}/{project}/_build/results?buildId={build}", server.trim_end_matches('/')))
    }

    /// Returns the build, or an error message that names the missing or invalid variable.
    pub(crate) fn build(&self) -> Result<Build, String> {
        // The first system whose build number is set is taken to be the one that runs this job.
        let detected = SYSTEMS.iter().find_map(|system| Some((system, self.get(system.number)?)));
        let Some((system, number_text)) = detected else {
            let names = SYSTEMS.map(|system| format!("{} ({})", system.number, system.name));
            return Err(format!(
                "--ci found no build number, because none of these variables is set: {}. Pass \
                 the variables of the job to its container, set the number with --build, or omit \
                 --ci",
                names.join(", ")
            ));
        };

        let Ok(number) = number_text.parse() else {
            let shown = first_line(&number_text, TITLE_CHARS_MAX).unwrap_or_default();
            let name = system.number;
            return Err(format!(
                "--ci: {name} must be an integer, not {shown:?}; set the build number with \
                 --build"
            ));
        };
        Ok(Build { number, pipeline: self.pipeline(system), reason: self.reason(system) })
    }

    /// Identifies the runs whose build numbers can be compared with that of this run: those of the
    /// same project, workflow and branch, such as `acme/shop deploy main`. Locks store the name, so it
    /// must not change between releases. Fails with the reason if there are no such runs.
    fn pipeline(&self, system: &CiSystem) -> Result<String, String> {
        self.check_ordered(system)?;

        let mut parts = Vec::new();
        for name in system.pipeline {
            parts.push(self.require(name)?);
        }

        // Each workflow file is numbered separately. Two files may declare the same name, and a
        // renamed file starts again at 1.
        if let Some(reference) = self.get("GITHUB_WORKFLOW_REF") {
            parts.push(workflow_file(&reference).to_owned());
        }

        if let Some(name) = system.branch {
            parts.push(self.require(name)?);
        }

        // Two pull requests can have the same branch name. Only a number counts, because Buildkite
        // sets the variable to `false` outside of pull requests.
        if let Some(name) = system.pull_request
            && let Some(value) = self.get(name)
            && let Ok(number) = value.parse::<u64>()
        {
            parts.push(format!("#{number}"));
        }

        parts.extend(self.assignments(system.qualifiers));
        parts.extend(self.assignments(system.namespace));
        Ok(valid_pipeline_name(&parts.join(" ")))
    }

    /// Returns `NAME=value` for each of the variables that is set.
    fn assignments(&self, names: &[&str]) -> Vec<String> {
        let mut assignments = Vec::new();
        for name in names {
            if let Some(value) = self.get(name) {
                assignments.push(format!("{name}={value}"));
            }
        }
        assignments
    }

    /// Fails with the reason if a higher number of this kind of run need not mean newer code.
    fn check_ordered(&self, system: &CiSystem) -> Result<(), String> {
        let trigger = self.ordered_trigger(system.trigger, system.ordered_triggers)?;
        // Buildkite has one trigger for all webhooks, so the GitHub event behind it is checked too.
        if let Some(variable) = system.webhook_event {
            self.ordered_trigger(variable, &ORDERED_WEBHOOK_EVENTS)?;
        }

        // The jobs of different pull requests must not share a pipeline, so a variable has to tell
        // them apart, as `GITHUB_REF` does if it starts with `refs/pull/`.
        if let Some((pull_request_trigger, variable, prefix)) = system.pull_request_id
            && trigger == pull_request_trigger
            && !self.require(variable)?.starts_with(prefix)
        {
            return Err(format!("{variable} does not identify the pull request"));
        }

        // `worker-v1` does not replace `web-v2`, nor does a later `v1.9.1` replace `v2.0.0`.
        let (tag_variable, tag_prefix) = system.tag;
        if self.get(tag_variable).is_some_and(|value| value.starts_with(tag_prefix)) {
            return Err(
                "tags are not ordered, because a later tag does not always replace an earlier one"
                    .to_owned(),
            );
        }
        Ok(())
    }

    /// Returns the trigger in `variable`. Fails with the reason if it is not in `allowlist`.
    fn ordered_trigger(&self, variable: &str, allowlist: &[&str]) -> Result<String, String> {
        let trigger = self.get(variable).unwrap_or_default();

        // Jenkins merges the triggers that arrive while a build is queued, and lists each of them.
        if trigger.split(',').all(|cause| allowlist.contains(&cause)) {
            return Ok(trigger);
        }
        Err(match first_line(&trigger, TITLE_CHARS_MAX) {
            Some(shown) => format!("runs triggered by {shown} are not numbered in commit order"),
            None => format!("{variable} is not set"),
        })
    }

    fn require(&self, name: &str) -> Result<String, String> {
        self.get(name).ok_or_else(|| format!("{name} is not set"))
    }

    /// Returns the value of [`Build::reason`].
    fn reason(&self, system: &CiSystem) -> Option<String> {
        let message = match system.title {
            // `get` would strip the quotes from a title that starts and ends with one.
            Title::InVariable(name) => self.0(name),
            Title::InEvent(name) => self.get(name).and_then(|path| title_of_event(&path)),
        };
        if let Some(message) = message
            && let Some(title) = first_line(&message, TITLE_CHARS_MAX)
        {
            return Some(title);
        }

        let short_id: String = self.get(system.commit)?.chars().take(8).collect();
        first_line(&format!("commit {short_id}"), TITLE_CHARS_MAX)
    }
}

/// Returns `name` as one line that fits into a request. If that changes it, the result ends with a
/// hash, so that different names stay different. Locks store it, so it must not change between
/// releases.
fn valid_pipeline_name(name: &str) -> String {
    let mut line = first_line(name, usize::MAX).unwrap_or_default();
    if line == name && line.len() <= PIPELINE_BYTES_MAX {
        return line;
    }

    while line.len() + 1 + HASH_DIGITS > PIPELINE_BYTES_MAX {
        line.pop();
    }
    format!("{line}~{}", &sha256_hex(name)[..HASH_DIGITS])
}

/// Returns `web.yml` for `acme/shop/.github/workflows/web.yml@refs/heads/main`.
fn workflow_file(reference: &str) -> &str {
    let path = reference.split('@').next().unwrap_or_default();
    path.rsplit('/').next().unwrap_or_default()
}

/// Reads the title from an event file. Returns `None` if the file is unreadable or has no title.
fn title_of_event(path: &str) -> Option<String> {
    let json = std::fs::read(path).ok()?;
    let event: Value = serde_json::from_slice(&json).ok()?;
    let title = EVENT_TITLES.iter().find_map(|pointer| event.pointer(pointer)?.as_str())?;
    Some(title.to_owned())
}

/// Returns the first non-blank line, without control characters and truncated to `chars_max`.
fn first_line(text: &str, chars_max: usize) -> Option<String> {
    let line = text.split(['\n', '\r']).find(|line| !line.chars().all(is_blank))?;
    let words: Vec<&str> = line.split(is_blank).filter(|word| !word.is_empty()).collect();

    // Scripts of other jobs print the reason, and may not escape these logging commands.
    let line = words.join(" ").replace("##vso[", "## vso[").replace("##[", "## [");

    if line.chars().count() <= chars_max {
        return Some(line);
    }
    Some(line.chars().take(chars_max - 1).chain(['…']).collect())
}

fn is_blank(character: char) -> bool {
    character.is_control() || character.is_whitespace()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job<'a>(variables: &'a [(&str, &str)]) -> CiJob<impl Fn(&str) -> Option<String> + 'a> {
        CiJob(move |name: &str| {
            let (_, value) = variables.iter().find(|(key, _)| *key == name)?;
            Some((*value).to_owned())
        })
    }

    fn link(variables: &[(&str, &str)]) -> Option<String> {
        job(variables).link()
    }

    /// Formats number, pipeline and reason as one line.
    fn build(variables: &[(&str, &str)]) -> String {
        let Build { number, pipeline, reason } =
            job(variables).build().expect("the job has a build");
        let pipeline = match pipeline {
            Ok(name) => name,
            Err(why) => format!("unordered: {why}"),
        };
        format!("{number}|{pipeline}|{}", reason.unwrap_or_default())
    }

    #[test]
    fn job_link_is_detected_for_each_ci_system() {
        let github = [
            ("GITHUB_SERVER_URL", "https://git.example"),
            ("GITHUB_REPOSITORY", "acme/shop"),
            ("GITHUB_RUN_ID", "17"),
            ("GITHUB_RUN_NUMBER", "3"),
        ];
        let runs = "https://git.example/acme/shop/actions/runs";
        assert_eq!(link(&github), Some(format!("{runs}/17")));
        let forgejo = [&github[..], &[("FORGEJO_ACTIONS", "true")]].concat();
        assert_eq!(link(&forgejo), Some(format!("{runs}/3")));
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
    fn empty_or_invalid_job_link_is_skipped() {
        let long = "x".repeat(257);
        let passed_over = [("CI_JOB_URL", ""), ("BUILD_URL", &long), ("CIRCLE_BUILD_URL", "a\nb")];
        assert_eq!(link(&passed_over), None);
        assert_eq!(link(&[("GITHUB_RUN_ID", "17"), ("GITHUB_REPOSITORY", "acme/shop")]), None);
        let next = [passed_over[0], ("DRONE_BUILD_LINK", "https://ci/17")];
        assert_eq!(link(&next).as_deref(), Some("https://ci/17"));
    }

    #[test]
    fn build_is_detected_for_each_ci_system() {
        let event = tempfile::NamedTempFile::new().expect("a temp file is created");
        std::fs::write(&event, r#"{"head_commit":{"message":"Fix the cart\n\nWhy."}}"#).unwrap();
        let github = [
            ("GITHUB_RUN_NUMBER", "41"),
            ("GITHUB_EVENT_NAME", "push"),
            ("BUILD_NUMBER", "9"),
            ("GITHUB_REPOSITORY", "acme/shop"),
            ("GITHUB_WORKFLOW", "deploy"),
            ("GITHUB_REF_NAME", "main"),
            ("GITHUB_SHA", "0123456789abcdef"),
            ("GITHUB_EVENT_PATH", event.path().to_str().expect("the path is UTF-8")),
        ];
        assert_eq!(build(&github), "41|acme/shop deploy main|Fix the cart");
        let tag = [&github[..7], &[("GITHUB_REF", "refs/tags/v1")]].concat();
        assert_eq!(
            build(&tag),
            "41|unordered: tags are not ordered, because a later tag does not always replace an earlier one|commit 01234567"
        );
        let file = ("GITHUB_WORKFLOW_REF", "acme/shop/.github/workflows/web.yml@refs/heads/main");
        let of_file = [&github[..], &[file]].concat();
        assert_eq!(build(&of_file), "41|acme/shop deploy web.yml main|Fix the cart");
        let gitlab = [
            ("CI_PIPELINE_IID", "7"),
            ("CI_PIPELINE_SOURCE", "push"),
            ("CI_PROJECT_PATH", "acme/shop"),
            ("CI_COMMIT_REF_NAME", "main"),
            ("CI_COMMIT_TAG", ""),
            ("CI_COMMIT_TITLE", "\"Fix\" the \"cart\""),
        ];
        assert_eq!(build(&gitlab), "7|acme/shop main|\"Fix\" the \"cart\"");
        let merge_request = [&gitlab[..], &[("CI_MERGE_REQUEST_IID", "12")]].concat();
        assert!(build(&merge_request).starts_with("7|acme/shop main #12|"));
        let buildkite = [
            ("BUILDKITE_BUILD_NUMBER", "8"),
            ("BUILDKITE_SOURCE", "webhook"),
            ("BUILDKITE_ORGANIZATION_SLUG", "acme"),
            ("BUILDKITE_PIPELINE_SLUG", "shop"),
            ("BUILDKITE_BRANCH", "main"),
            ("BUILDKITE_PULL_REQUEST", "false"),
            ("BUILDKITE_MESSAGE", "Fix"),
        ];
        assert_eq!(build(&buildkite), "8|acme shop main|Fix");
        let azure = [
            ("BUILD_BUILDID", "9"),
            ("BUILD_REASON", "IndividualCI"),
            ("SYSTEM_TEAMPROJECT", "acme"),
            ("BUILD_DEFINITIONNAME", "shop"),
            ("BUILD_SOURCEBRANCH", "refs/heads/main"),
        ];
        assert_eq!(build(&azure), "9|acme shop refs/heads/main|");
        assert_eq!(build(&[("BUILD_NUMBER", "10"), ("JOB_NAME", "shop/main")]), "10|shop/main|");
    }

    #[test]
    fn pipelines_with_equal_names_are_separated_by_server_and_definition() {
        let gitlab = "CI_PIPELINE_IID=1 CI_PIPELINE_SOURCE=push CI_PROJECT_PATH=acme/shop \
                      CI_COMMIT_REF_NAME=main";
        let azure = "BUILD_BUILDID=1 BUILD_REASON=IndividualCI SYSTEM_TEAMPROJECT=acme \
                     BUILD_DEFINITIONNAME=deploy BUILD_SOURCEBRANCH=refs/heads/main";
        for (system, variable) in [
            (gitlab, "CI_SERVER_HOST"),
            (azure, "SYSTEM_COLLECTIONID"),
            (azure, "SYSTEM_DEFINITIONID"),
            ("BUILD_NUMBER=1 JOB_NAME=deploy", "JENKINS_URL"),
        ] {
            let [first, second] = ["1", "2"].map(|value| {
                let mut variables: Vec<(&str, &str)> =
                    system.split(' ').filter_map(|pair| pair.split_once('=')).collect();
                variables.push((variable, value));
                let found = job(&variables).build().expect("the job has a build");
                found.pipeline.expect("the build has a pipeline")
            });
            assert_ne!(first, second, "{variable}");
        }
    }

    #[test]
    fn jenkins_branches_and_pull_requests_are_separate_pipelines() {
        let jenkins = |variable| build(&[("BUILD_NUMBER", "9"), ("JOB_NAME", "deploy"), variable]);
        for name in [
            "ghprbPullId",
            "CHANGE_ID",
            "GIT_BRANCH",
            "BRANCH_NAME",
            "gitlabMergeRequestIid",
            "giteePullRequestIid",
            "pullRequestId",
        ] {
            assert_eq!(jenkins((name, "12")), format!("9|deploy {name}=12|"));
        }
        assert_eq!(jenkins(("BUILD_CAUSE", "SCMTRIGGER,SCMTRIGGER")), "9|deploy|");
        assert!(jenkins(("BUILD_CAUSE", "SCMTRIGGER,MANUALTRIGGER")).starts_with("9|unordered"));
        assert!(jenkins(("TAG_NAME", "v1")).starts_with("9|unordered"));
    }

    #[test]
    fn trigger_outside_allowlist_is_unordered() {
        for (number, variable, trigger) in [
            ("GITHUB_RUN_NUMBER", "GITHUB_EVENT_NAME", "workflow_run"),
            ("GITHUB_RUN_NUMBER", "GITHUB_EVENT_NAME", "pull_request_target"),
            ("GITHUB_RUN_NUMBER", "GITHUB_EVENT_NAME", "issue_comment"),
            ("GITHUB_RUN_NUMBER", "GITHUB_EVENT_NAME", "merge_group"),
            ("CI_PIPELINE_IID", "CI_PIPELINE_SOURCE", "parent_pipeline"),
            ("CI_PIPELINE_IID", "CI_PIPELINE_SOURCE", "schedule"),
            ("BUILDKITE_BUILD_NUMBER", "BUILDKITE_SOURCE", "trigger_job"),
            ("BUILD_BUILDID", "BUILD_REASON", "ResourceTrigger"),
            ("BUILD_NUMBER", "BUILD_CAUSE", "UPSTREAMTRIGGER"),
        ] {
            let found = build(&[(number, "7"), (variable, trigger)]);
            assert!(found.starts_with(&format!("7|unordered: runs triggered by {trigger}")));
        }
    }

    #[test]
    fn buildkite_webhook_is_ordered_only_for_pushes_and_pull_requests() {
        let triggered_by = |event: &str| {
            build(&[
                ("BUILDKITE_BUILD_NUMBER", "8"),
                ("BUILDKITE_SOURCE", "webhook"),
                ("BUILDKITE_GITHUB_EVENT", event),
                ("BUILDKITE_ORGANIZATION_SLUG", "acme"),
                ("BUILDKITE_PIPELINE_SLUG", "shop"),
                ("BUILDKITE_BRANCH", "main"),
                ("BUILDKITE_PULL_REQUEST", "false"),
            ])
        };
        for event in ["", "push", "pull_request"] {
            assert_eq!(triggered_by(event), "8|acme shop main|");
        }
        for event in ["check_run", "deployment", "issue_comment", "merge_group"] {
            let found = triggered_by(event);
            assert!(
                found.starts_with(&format!("8|unordered: runs triggered by {event}")),
                "{found}"
            );
        }
    }

    #[test]
    fn incompletely_identified_pipeline_is_unordered() {
        assert_eq!(build(&[("BUILD_NUMBER", "3")]), "3|unordered: JOB_NAME is not set|");
        let github = [
            ("GITHUB_RUN_NUMBER", "3"),
            ("GITHUB_EVENT_NAME", "push"),
            ("GITHUB_REPOSITORY", "acme/shop"),
            ("GITHUB_WORKFLOW", "deploy"),
            ("GITHUB_REF_NAME", "main"),
        ];
        for count in 1..github.len() {
            let expected = format!("3|unordered: {} is not set|", github[count].0);
            assert_eq!(build(&github[..count]), expected);
        }
    }

    #[test]
    fn run_that_does_not_identify_its_pull_request_is_unordered() {
        let github = [("GITHUB_RUN_NUMBER", "3"), ("GITHUB_EVENT_NAME", "pull_request")];
        let gitlab = [("CI_PIPELINE_IID", "3"), ("CI_PIPELINE_SOURCE", "merge_request_event")];
        let buildkite = [("BUILDKITE_BUILD_NUMBER", "3"), ("BUILDKITE_SOURCE", "webhook")];
        let azure = [("BUILD_BUILDID", "3"), ("BUILD_REASON", "PullRequest")];
        for (system, variable, ambiguous, distinct) in [
            (github, "GITHUB_REF", "refs/heads/main", "refs/pull/4/merge"),
            (github, "GITHUB_REF", "", "refs/pull/4/head"),
            (gitlab, "CI_MERGE_REQUEST_IID", "", "4"),
            (buildkite, "BUILDKITE_PULL_REQUEST", "", "4"),
            (azure, "BUILD_SOURCEBRANCH", "refs/heads/fix", "refs/pull/4/merge"),
        ] {
            let is_blamed = |value| {
                let found = build(&[&system[..], &[(variable, value)]].concat());
                found.contains(&format!("unordered: {variable} "))
            };
            assert!(is_blamed(ambiguous) && !is_blamed(distinct), "{variable}");
        }
    }

    #[test]
    fn long_or_multiline_pipeline_names_become_valid_and_stay_distinct() {
        let longest = "x".repeat(PIPELINE_BYTES_MAX);
        assert_eq!(valid_pipeline_name(&longest), longest);
        assert_eq!(valid_pipeline_name("a\nb"), "a~7e18f737311b2dc3b2f269dd78396b03");

        for start in [longest, "本".repeat(100), "a\n".to_owned(), "a\u{1b}".to_owned()] {
            let names = ["#4", "#5"].map(|end| valid_pipeline_name(&format!("{start} {end}")));
            assert_ne!(names[0], names[1]);
            assert!(oarlock_core::ids::Pipeline::new(&names[0]).is_ok(), "{names:?}");
        }
    }

    #[test]
    fn missing_or_invalid_build_number_error_names_variable() {
        let missing = job(&[("GITHUB_RUN_NUMBER", "")])
            .build()
            .expect_err("an empty build number is invalid");
        assert!(SYSTEMS.iter().all(|system| missing.contains(system.number)), "{missing}");
        let wrong =
            job(&[("BUILD_NUMBER", "1.4.2")]).build().expect_err("a version is no build number");
        assert!(wrong.contains("BUILD_NUMBER") && wrong.contains("--build"), "{wrong}");
    }

    #[test]
    fn commit_title_is_sanitized_and_truncated() {
        let line = |text: &str| first_line(text, 20);
        assert_eq!(line("\r\n \nFix\t\u{1b}[2J it \rmore").as_deref(), Some("Fix [2J it"));
        assert_eq!(line("##vso[a] ##[b]").as_deref(), Some("## vso[a] ## [b]"));
        assert_eq!(line(&"本".repeat(5_000)), Some("本".repeat(19) + "…"));
        assert_eq!(line(" \n"), None);
    }
}
