//! Runs the examples for named holders in the manual and in `docs/recipes`, each in a separate
//! process, and applies the example freeze file.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use serde_json::Value;

use crate::cli::named_holders::{Shell, assert_contains, output_expecting};
use crate::cli::run::is_held;
use crate::support::cluster::{Cluster, eventually};
use crate::support::markdown::{read, shell_blocks};
use crate::support::requires::{TERRAFORM, require};
use crate::support::yaml;

const REFERENCE: &str = "docs/reference/named-holders.md";

fn write(shell: &Shell, name: &str, text: &str) {
    let path = shell.cluster.dir.path().join(name);
    fs::write(&path, text).expect("the file is written");
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).expect("the mode is set");
}

/// Returns the `run` commands of the given jobs in a GitHub workflow.
fn github_commands(workflow: &Value, jobs: &[&str]) -> Vec<String> {
    let steps = jobs.iter().flat_map(|job| workflow["jobs"][job]["steps"].as_array().expect(job));
    let commands: Vec<String> =
        steps.filter_map(|step| step["run"].as_str().map(Into::into)).collect();
    assert!(commands.iter().all(|command| !command.contains("${{")), "text would become a command");
    assert!(workflow["env"]["OARLOCK_AS"].is_string());
    commands
}

#[test]
fn pull_request_holds_environment_and_title_is_not_executed() {
    let shell = Shell::new();
    write(&shell, "deploy.sh", "#!/bin/sh\necho ran $OARLOCK_TOKEN\n");
    write(&shell, "gh", "#!/bin/sh\necho open\n");
    let workflow = &yaml::read("docs/recipes/jobs/pull-request-github.yml")[0];
    let run = |code, job: &str, number: u32, title: &str| {
        let mut command = shell.command(&github_commands(workflow, &[job]).join("\n"));
        command.env("OARLOCK_AS", format!("acme/shop PR {number}")).env("TITLE", title);
        output_expecting(code, command.output().expect("the command starts"))
    };
    // GitHub sends no `pull_request` event when a pull request with a conflict is closed.
    assert_eq!(workflow["on"]["pull_request_target"]["types"][0], "closed");
    let title = "--fix \"$(touch ran-as-a-command)\" `x` 'y'";
    let first = run(0, "deploy", 12, "first title");
    assert_eq!(run(0, "deploy", 12, title).lines().last(), first.lines().last(), "the same token");
    assert_eq!(shell.json("inspect review/web")["holders"][0]["metadata"]["reason"], title);
    assert_contains(&run(1, "deploy", 13, "another"), "acme/shop PR 12");
    run(0, "unlock", 12, title);
    write(&shell, "gh", "#!/bin/sh\necho closed\n");
    run(1, "deploy", 12, "a rerun after the close");
    write(&shell, "gh", "#!/bin/sh\necho open\n");
    run(0, "deploy", 13, "another");
    assert!(!shell.cluster.dir.path().join("ran-as-a-command").exists());
}

#[test]
fn user_is_same_holder_in_every_terminal() {
    let shell = Shell::new();
    for (line, is_locked) in
        shell_blocks(REFERENCE, "Reserve an environment for yourself")[0].lines().zip([true, false])
    {
        shell.run_expecting(0, line);
        assert_eq!(is_held(&shell.cluster, "stage/web"), is_locked, "{line}");
    }
}

/// A configuration whose first apply kills Terraform.
const SELF_KILLING_CONFIG: &str = r#"
terraform {
  backend "http" {}
}
resource "terraform_data" "one" {
  provisioner "local-exec" {
    command = "[ -e died ] || { touch died; kill -KILL $PPID; }"
  }
}
"#;

#[test]
#[ignore = "needs terraform"]
fn killed_terraform_run_releases_state_lock() {
    require(&[TERRAFORM]);
    let shell = Shell::new();
    write(&shell, "main.tf", SELF_KILLING_CONFIG);
    let block = shell_blocks(REFERENCE, "Release a Terraform state lock with its run")
        .concat()
        .replace("prod/network", "holders/network");
    let run = |code, id: &str| {
        let mut command = shell.command(&block);
        command.env("NODE", format!("http://{}", shell.cluster.api(1))).env("RUN_ID", id);
        // Disable Terraform's online version check.
        output_expecting(
            code,
            command.env("CHECKPOINT_DISABLE", "1").output().expect("the command starts"),
        )
    };
    run(137, "1");
    assert_contains(&run(0, "2"), "Apply complete");
}

#[test]
fn freeze_apply_makes_cluster_match_file() {
    let shell = Shell::new();
    let file = read("docs/recipes/jobs/freezes.toml").replace("prod/", "applied/");
    let apply = |code, text: &str, flag: &str| {
        write(&shell, "freezes.toml", text);
        shell.run_expecting(code, &format!("oarlock freeze --apply freezes.toml {flag}"))
    };
    let in_cluster = || {
        let all = shell.json("freezes applied/");
        let of = |list: &str, field: &str| -> Vec<Value> {
            let entries = all[list].as_array().expect(list).iter();
            entries
                .filter(|entry| entry["reason"] != "weekend" || list == "plans")
                .map(|entry| entry[field].clone())
                .collect()
        };
        (of("plans", "plan"), of("freezes", "token"))
    };
    let planned = apply(0, &file, "--dry-run");
    let weekend =
        planned.lines().find(|line| line.starts_with("planned  applied/  (shop: weekend)"));
    assert_contains(weekend.expect("the weekend is planned"), "08:00");
    assert_contains(
        &apply(2, &format!("{file}\n[freeze.z]\nname = 'applied/z'\nfor = '1h'"), ""),
        "[freeze.z]",
    );
    assert_eq!(in_cluster(), (vec![], vec![]));
    apply(0, &file, "");
    let first = in_cluster();
    assert_eq!((first.0.len(), first.1.len()), (2, 1));
    apply(0, &file, "");
    assert_eq!(in_cluster(), first);
    assert_contains(&apply(2, "", ""), "`as` is missing");
    assert_contains(&apply(0, "as = 'shop'", ""), "lifted   applied/billing-v1");
    assert_eq!(in_cluster(), (vec![], vec![]));
}

#[test]
fn freeze_apply_ignores_same_name_of_other_identity() {
    let cluster = Cluster::single();
    let path = cluster.dir.path().join("freezes.toml");
    let by = |token: &Value, arguments: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_oarlock"));
        command.args(["--output", "json"]).args(arguments.split(' ')).current_dir(&cluster.dir);
        command.env("OARLOCK_ENDPOINTS", cluster.api(1));
        command.env("OARLOCK_ACCESS_TOKEN", token["access_token"].as_str().unwrap_or_default());
        let output = command.output().expect("the command starts");
        let parse = || serde_json::from_slice::<Value>(&output.stdout).expect("the JSON parses");
        output.status.success().then(parse)
    };
    let admin = eventually("the first token", || by(&Value::Null, "tokens init"));
    let team = by(&admin, "tokens create team --permission acquire --permission inspect")
        .expect("a token");
    fs::write(&path, read("docs/recipes/jobs/freezes.toml")).expect("the file is written");
    eventually("the file is applied", || by(&team, "freeze --apply freezes.toml"));
    fs::write(&path, "as = 'shop'").expect("the file is written");
    let lifted = |token| {
        let report = by(token, "freeze --apply freezes.toml").expect("the file is applied");
        report["changes"].as_array().expect("`changes` is an array").len()
    };
    assert_eq!((lifted(&admin), lifted(&team)), (0, 3));
}
