//! Checks the form of the recipes. The trials in `tests/clients/examples` run their commands.

use std::fs;
use std::process::Command;

use crate::support::markdown::{code_blocks, read};
use crate::support::requires::{SYSTEMD, require};

const PROGRAM: &str = env!("CARGO_BIN_EXE_oarlock");

fn text(name: &str) -> String {
    read(&format!("docs/recipes/jobs/{name}"))
}

/// Returns the systemd unit that a guide shows.
fn unit_of_guide(guide: &str) -> String {
    let units = code_blocks(&read(&format!("docs/guides/{guide}.md")), "ini");
    units.into_iter().next().expect("the guide shows a unit")
}

/// The guides show some recipes in full, without their comments.
#[test]
fn guides_show_the_tested_recipes() {
    let code = |text: &str| -> String {
        let lines = text.lines().map(str::trim).filter(|line| !line.starts_with('#'));
        lines.collect::<Vec<_>>().join("\n")
    };
    for (guide, recipe) in
        [("cron", "crontab"), ("run", "github-actions.yml"), ("pipeline", "pipeline-github.yml")]
    {
        let page = read(&format!("docs/guides/{guide}.md"));
        assert!(code(&page).contains(&code(&text(recipe))), "{guide}.md does not show {recipe}");
    }
}

#[test]
#[ignore = "needs systemd-analyze"]
fn systemd_units_are_valid_and_start_at_boot() {
    require(&[SYSTEMD]);
    let root = tempfile::tempdir().expect("a temp directory is created");
    let directory = root.path().join("etc/systemd/system");
    fs::create_dir_all(&directory).expect("the directory of the units");
    let units = [
        ("nightly.service", text("nightly.service")),
        ("nightly.timer", text("nightly.timer")),
        ("worker.service", unit_of_guide("leader-election")),
        ("oarlock-notify.service", unit_of_guide("notifications")),
    ];
    for (name, unit) in &units {
        // systemd checks that the program exists, and it is not installed here.
        let unit = unit.replace("=/usr/bin/oarlock", &format!("={PROGRAM}"));
        fs::write(directory.join(name), unit).expect("write the unit");
    }

    let mut verify = Command::new("systemd-analyze");
    verify.arg("verify").args(units.map(|(name, _)| name)).current_dir(&directory);
    let output = verify.output().expect("run systemd-analyze");
    assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");

    // For a unit without an `[Install]` section, `enable` succeeds too, but creates no link.
    for (target, name) in [
        ("timers", "nightly.timer"),
        ("multi-user", "worker.service"),
        ("multi-user", "oarlock-notify.service"),
    ] {
        let mut enable = Command::new("systemctl");
        enable.arg("--root").arg(root.path()).args(["enable", name]);
        let output = enable.output().expect("run systemctl");
        let link = directory.join(format!("{target}.target.wants/{name}"));
        assert!(link.is_symlink(), "{name} does not start at boot: {output:?}");
    }
}
