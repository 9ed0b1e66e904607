//! Checks the table "Ways to hold a lock" in docs/reference/locks.md against the real binary.
//!
//! Each check takes its commands from the column "Use". It is selected by the other two columns, so
//! a new row, or a new claim about who is excluded, fails until it has a check.

use std::process::Child;

use serde_json::Value;

use crate::cli::named_holders::{Shell, UNTIL_GO, assert_contains, wait_expecting};
use crate::support::cluster::{Cluster, eventually};
use crate::support::markdown;

/// The exit code of `oarlock run` if the lock is held.
const RUN_REJECTED: i32 = 75;
/// The exit code of `oarlock acquire` and `oarlock lock` if the lock is held.
const ACQUIRE_REJECTED: i32 = 1;

/// The test of one row of the table.
struct Check {
    goal: &'static str,
    excluded: &'static str,
    run: fn(&Way),
}

const CHECKS: &[Check] = &[
    Check {
        goal: "Protect one command",
        excluded: "Everyone, including a copy of the command and a nested `oarlock run`",
        run: check_one_command,
    },
    Check {
        goal: "Keep a lock across jobs",
        excluded: "Everyone except commands with that holder name and the same identity",
        run: check_pipeline,
    },
    Check {
        goal: "Reserve something by hand",
        excluded: "Everyone, including my own plain `oarlock run`. My second `oarlock lock` edits \
                   the reservation.",
        run: check_reservation,
    },
    Check {
        goal: "Work under my reservation",
        excluded: "Other holders, but **not** another command with `--as NAME`",
        run: check_work_under_reservation,
    },
    Check { goal: "Renew and release by myself", excluded: "Everyone", run: check_lease },
    Check {
        goal: "Renew many locks at once",
        excluded: "Everyone except that session",
        run: check_session,
    },
    Check {
        goal: "Show who I am",
        excluded: "Everyone, including a command with the same owner",
        run: check_owner,
    },
];

/// One way to hold a lock, with a lock and a working directory that no other check uses.
struct Way {
    shell: Shell,
    lock: String,
    /// The text of the column "Use".
    usage: String,
}

impl Way {
    /// Returns one of the documented commands, for this lock. Other placeholders remain.
    fn command(&self, index: usize) -> String {
        let code_spans = self.usage.split('`').skip(1).step_by(2);
        let command = code_spans.filter(|span| span.starts_with("oarlock ")).nth(index);
        command.expect("a command in the column `Use`").replace("LOCK", &self.lock)
    }

    /// Returns a command that needs the lock, and has neither a holder name nor a session.
    fn plain_run(&self) -> String {
        format!("oarlock run {} -- true", self.lock)
    }

    /// Asserts that every kind of other holder is rejected.
    fn assert_excludes_others(&self) {
        let Self { shell, lock, .. } = self;
        shell.run_expecting(RUN_REJECTED, &self.plain_run());
        shell.run_expecting(RUN_REJECTED, &format!("oarlock run {lock} --as other -- true"));

        let session = string_field(shell, "oarlock session open --ttl 10m", "session_id");
        for command in [
            format!("oarlock acquire {lock}"),
            format!("oarlock acquire {lock} --as other"),
            format!("oarlock acquire {lock} --session {session}"),
            format!("oarlock lock {lock} --for 1h --as other"),
        ] {
            assert_contains(&shell.run_expecting(ACQUIRE_REJECTED, &command), "held by");
        }
        shell.run_expecting(0, &format!("oarlock session close {session}"));
    }

    fn assert_free(&self) {
        self.shell.run_expecting(0, &self.plain_run());
    }
}

/// Starts an `oarlock run` with work in place of `COMMAND`, and returns once the work has begun.
fn start_work(shell: &Shell, run: &str) -> Child {
    let child = shell.start(&run.replace("COMMAND", UNTIL_GO));
    shell.wait_for_file("began");
    child
}

fn finish_work(shell: &Shell, work: Child) {
    shell.run_expecting(0, "touch go");
    wait_expecting(0, work);
}

/// Runs a command with JSON output, and returns a field of that output.
fn string_field(shell: &Shell, command: &str, field: &str) -> String {
    let output =
        shell.command(&format!("{command} --output json")).output().expect("the command starts");
    let json: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    json[field].as_str().unwrap_or_else(|| panic!("no `{field}` in {output:?}")).to_owned()
}

/// Returns the cells of each row of the table.
fn documented_rows() -> Vec<[String; 3]> {
    let section = markdown::section("docs/reference/locks.md", "Ways to hold a lock");

    let mut rows = Vec::new();
    let table = section.lines().filter(|line| line.starts_with('|'));
    // The first two lines are the header.
    for line in table.skip(2) {
        let cells: Vec<String> =
            line.trim_matches('|').split('|').map(|cell| cell.trim().to_owned()).collect();
        rows.push(cells.try_into().expect("three cells"));
    }
    rows
}

#[test]
fn each_way_to_hold_a_lock_excludes_whom_the_table_says() {
    let rows = documented_rows();
    for (index, [goal, usage, excluded]) in rows.iter().enumerate() {
        let check = CHECKS.iter().find(|check| check.goal == goal && check.excluded == excluded);
        let check = check.unwrap_or_else(|| panic!("no check for the row `{goal}`: {excluded}"));

        let lock = format!("ways-to-hold/row-{index}");
        (check.run)(&Way { shell: Shell::new(), lock, usage: usage.clone() });
    }
    assert_eq!(rows.len(), CHECKS.len(), "a check has no row");
}

fn check_one_command(way: &Way) {
    let Way { shell, .. } = way;
    let run = way.command(0);

    let work = start_work(shell, &run);
    shell.run_expecting(RUN_REJECTED, &run.replace("COMMAND", "true"));
    way.assert_excludes_others();
    finish_work(shell, work);

    // The outer command succeeds, so that its own rejection cannot pass for that of the nested one.
    let script = format!("sh -c '{}; echo \"nested: $?\"'", way.plain_run());
    let output = shell.run_expecting(0, &run.replace("COMMAND", &script));
    assert_contains(&output, &format!("nested: {RUN_REJECTED}"));
}

fn check_pipeline(way: &Way) {
    let Way { shell, .. } = way;
    let in_pipeline = |command: String| format!("env OARLOCK_AS=ways-to-hold-17 {command}");

    shell.run_expecting(0, &in_pipeline(way.command(0)));
    way.assert_excludes_others();

    let job = in_pipeline(way.command(1));
    let work = start_work(shell, &job);
    shell.run_expecting(0, &job.replace("COMMAND", "true"));
    shell.run_expecting(0, &in_pipeline(way.plain_run()));
    finish_work(shell, work);
    shell.run_expecting(RUN_REJECTED, &way.plain_run());

    shell.run_expecting(0, &in_pipeline(way.command(2)));
    way.assert_free();

    check_pipeline_excludes_other_identity(way);
}

/// Uses a cluster of its own, because the shared cluster must not have access tokens.
fn check_pipeline_excludes_other_identity(way: &Way) {
    let Way { shell, .. } = way;
    let cluster = Cluster::single();
    let endpoint = format!("OARLOCK_ENDPOINTS='{}'", cluster.api(1));

    let init = format!("{endpoint} oarlock tokens init --output json");
    let admin_token = eventually("the first token", || {
        let output = shell.command(&init).output().expect("the command starts");
        let created: Value = serde_json::from_slice(&output.stdout).ok()?;
        created["access_token"].as_str().map(str::to_owned)
    });

    // Returns the variables of a job that has the given identity and a fixed holder name.
    let job_variables = |identity: &str| {
        let create = format!(
            "{endpoint} OARLOCK_ACCESS_TOKEN='{admin_token}' \
             oarlock tokens create {identity} --permission acquire --permission inspect"
        );
        let token = string_field(shell, &create, "access_token");
        format!("{endpoint} OARLOCK_ACCESS_TOKEN='{token}' OARLOCK_AS=run-17")
    };
    let (shop, billing) = (job_variables("shop"), job_variables("billing"));

    let acquire = way.command(0);
    shell.run_expecting(0, &format!("{shop} {acquire}"));
    shell.run_expecting(0, &format!("{shop} {acquire}"));
    let rejection = shell.run_expecting(ACQUIRE_REJECTED, &format!("{billing} {acquire}"));
    assert_contains(&rejection, "held by");
    shell.run_expecting(RUN_REJECTED, &format!("{billing} {}", way.plain_run()));
}

fn check_reservation(way: &Way) {
    let Way { shell, lock, .. } = way;
    let holder = || shell.json(&format!("inspect {lock}"))["holders"][0].clone();

    shell.run_expecting(0, &way.command(0));
    way.assert_excludes_others();

    let original = holder();
    shell.run_expecting(0, &format!("{} --reason edited", way.command(0)));
    let edited = holder();
    assert_eq!(edited["token"], original["token"]);
    assert_eq!(edited["metadata"]["reason"], "edited");

    shell.run_expecting(0, &way.command(1));
    way.assert_free();
}

fn check_work_under_reservation(way: &Way) {
    let Way { shell, lock, .. } = way;
    let printed = shell.run_expecting(0, &format!("oarlock lock {lock} --for 2h"));
    let (_, rest) = printed.split_once(" --as ").expect("the holder name");
    let (name, _) = rest.split_once(" -- ").expect("the end of the holder name");
    let run = way.command(0).replace("NAME", name);

    let work = start_work(shell, &run);
    way.assert_excludes_others();
    shell.run_expecting(0, &run.replace("COMMAND", "true"));
    finish_work(shell, work);

    shell.run_expecting(0, &format!("oarlock unlock {lock}"));
    way.assert_free();
}

fn check_lease(way: &Way) {
    let Way { shell, .. } = way;
    let lease = string_field(shell, &format!("{} --ttl 10m", way.command(0)), "lease_id");

    shell.run_expecting(0, &way.command(1).replace("LEASE", &lease));
    way.assert_excludes_others();

    shell.run_expecting(0, &way.command(2).replace("LEASE", &lease));
    way.assert_free();
}

fn check_session(way: &Way) {
    let Way { shell, .. } = way;
    let session = string_field(shell, &format!("{} --ttl 10m", way.command(0)), "session_id");
    let acquire = way.command(1).replace("SESSION", &session);

    shell.run_expecting(0, &acquire);
    way.assert_excludes_others();
    shell.run_expecting(0, &acquire);

    shell.run_expecting(0, &format!("oarlock session close {session}"));
    way.assert_free();
}

fn check_owner(way: &Way) {
    let Way { shell, .. } = way;
    let run = way.command(0).replace("NAME", "anna");

    let work = start_work(shell, &run);
    let rejection = shell.run_expecting(RUN_REJECTED, &run.replace("COMMAND", "true"));
    assert_contains(&rejection, "held by anna");
    way.assert_excludes_others();
    finish_work(shell, work);
}

/// Checks the first note under the table.
#[test]
fn runs_with_same_holder_name_exclude_each_other_until_acquire() {
    let shell = Shell::new();
    let oarlock = "env OARLOCK_AS=ways-to-hold-18 oarlock";
    let run = format!("{oarlock} run ways-to-hold/inherited");

    let work = start_work(&shell, &format!("{run} -- COMMAND"));
    shell.run_expecting(RUN_REJECTED, &format!("{run} -- true"));
    shell.run_expecting(RUN_REJECTED, &format!("{run} --as ways-to-hold-18 -- true"));
    shell.run_expecting(0, &format!("{run} --held -- true"));

    shell.run_expecting(0, &format!("{oarlock} acquire ways-to-hold/inherited"));
    shell.run_expecting(0, &format!("{run} -- true"));

    finish_work(&shell, work);
    shell.run_expecting(0, &format!("{oarlock} release"));
}

/// Checks the second note under the table.
#[test]
fn owner_variable_is_holder_name_of_reservation() {
    let shell = Shell::new();
    let by = |owner: &str, arguments: &str| {
        format!("OARLOCK_OWNER=ways-to-hold-{owner} oarlock {arguments}")
    };
    let lock = "lock ways-to-hold/owner --for 2h";

    assert_contains(&shell.run_expecting(0, &by("anna", lock)), "locked by ways-to-hold-anna");
    shell.run_expecting(0, &by("anna", lock));
    shell.run_expecting(ACQUIRE_REJECTED, &by("ben", lock));
    shell.run_expecting(RUN_REJECTED, &by("anna", "run ways-to-hold/owner -- true"));
    shell.run_expecting(0, &by("anna", "unlock ways-to-hold/owner"));
}
