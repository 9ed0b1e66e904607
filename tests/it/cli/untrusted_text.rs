//! Tests that the text of one client does not act as a command in the output of another.

use serde_json::json;

use crate::cli::named_holders::{Shell, assert_contains};

const TEXT: &str = "##vso[a] ##[b] ##teamcity[c]\n::error::d\n--- e\n\u{1b}[2J\u{9b}\rf";

/// Acquires a lock with [`TEXT`] as its reason and its value.
fn hold(shell: &Shell, lock: &str) {
    let body = json!({ "owner": "##[owner]", "ttl_ms": 600_000, "metadata": { "reason": TEXT } });
    let lease = shell.cluster.acquire(lock, &body.to_string());
    let mut set = shell.command("oarlock value set \"$LOCK\" \"$TEXT\" --lease \"$LEASE\"");
    set.env("LOCK", lock).env("TEXT", TEXT).env("LEASE", lease.text("lease_id"));
    assert!(set.output().expect("the command starts").status.success());
}

#[test]
fn no_command_prints_logging_commands_or_control_characters() {
    let shell = Shell::new();
    let lock = "::untrusted/a";
    hold(&shell, lock);
    for (code, command) in [
        (1, "acquire $LOCK"),
        (75, "run $LOCK -- true"),
        (0, "run $LOCK --if-held skip -- true"),
        (1, "why $LOCK"),
        (0, "inspect $LOCK"),
        (0, "list $LOCK"),
        (0, "history $LOCK"),
        (0, "history $LOCK --timeline"),
        (0, "value get $LOCK"),
    ] {
        for format in ["text", "json"] {
            let script = format!("LOCK={lock}; GITHUB_ACTIONS=true oarlock -o {format} {command}");
            let output = shell.run_expecting(code, &script);
            let is_command = |line: &str| {
                let line = line.trim_start().trim_start_matches("::notice::oarlock");
                line.starts_with("::")
                    || line.starts_with("--- ")
                    || line.contains("##")
                    || line.contains(char::is_control)
            };
            assert!(!output.split('\n').any(is_command), "{script}: {output}");
        }
    }
    assert_eq!(shell.json(&format!("inspect {lock}"))["holders"][0]["metadata"]["reason"], TEXT);
}

#[test]
fn value_is_exact_unless_output_may_be_ci_log() {
    let shell = Shell::new();
    hold(&shell, "untrusted/value");
    let get = "oarlock value get untrusted/value";
    let outside_ci = format!("env -i PATH=\"$PATH\" OARLOCK_ENDPOINTS=$OARLOCK_ENDPOINTS {get}");
    for script in [outside_ci, format!("CI=true {get} > value; cat value")] {
        let output = shell.run_expecting(0, &script);
        assert!(output.starts_with(TEXT) && !output.contains("##[owner]"), "{output}");
    }
    assert_contains(&shell.run_expecting(0, &format!("CI=true {get}")), "warning: control");
}
