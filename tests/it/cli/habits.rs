//! Tests that commands which users type out of habit explain what to do instead, and that a blocked
//! user learns the next step.

use std::io::{BufRead, BufReader};

use crate::cli::named_holders::{Shell, assert_contains, wait_expecting};
use crate::cli::run::{is_held, oarlock_run, pid, signal};
use crate::support::cluster::Cluster;

#[test]
fn lock_with_a_command_points_to_run() {
    let shell = Shell::new();
    for line in [
        "lock habits/run -- echo hi",
        "lock habits/run --for 1h -- echo hi",
        "lock habits/run echo hi",
    ] {
        let text = shell.run_expecting(2, &format!("oarlock {line}"));
        assert_contains(&text, "oarlock run LOCK -- COMMAND");
    }
    assert!(!is_held(&shell.cluster, "habits/run"));
}

#[test]
fn acquire_with_names_after_dashes_warns_and_acquires_them() {
    let shell = Shell::new();
    let text = shell.run_expecting(0, "oarlock acquire habits/first -- habits/second");
    assert_contains(&text, "oarlock run LOCK -- COMMAND");
    assert!(is_held(&shell.cluster, "habits/second"));
    // Without a name before it, `--` only introduces a name that begins with a dash.
    assert!(!shell.run_expecting(0, "oarlock acquire -- -habits").contains("warning"));
}

#[test]
fn release_or_renew_by_lock_name_asks_for_the_lease_id() {
    let shell = Shell::new();
    shell.run_expecting(0, "oarlock acquire habits/plain --ttl 1h");
    for command in ["release", "renew"] {
        let text = shell.run_expecting(2, &format!("oarlock {command} habits/plain"));
        assert_contains(&text, "pass the lease ID that `oarlock acquire` printed");
        let text = shell.run_expecting(2, &format!("oarlock {command} habits/not-plain"));
        assert_contains(&text, "--as HOLDER");
    }
    assert!(is_held(&shell.cluster, "habits/plain"));
}

#[test]
fn releasing_the_lock_of_another_holder_names_that_holder() {
    let shell = Shell::new();
    let token = &shell.json("lock habits/other --for 1h --as anna")["token"];
    shell.run_expecting(0, "oarlock lock habits/other --for 1h --as eve --background");
    for line in ["unlock habits/other", "release habits/other --as ben"] {
        let text = shell.run_expecting(0, &format!("oarlock {line}"));
        assert_contains(&text, "habits/other is held by anna");
        assert_contains(&text, &format!("oarlock force-release habits/other --token {token}"));
        assert_contains(&text, "eve is queued for habits/other");
        assert_contains(&text, "oarlock force-release habits/other --waiter");
    }
    assert!(is_held(&shell.cluster, "habits/other"));
}

#[test]
fn why_prints_a_command_that_ends_the_lock_delay() {
    let shell = Shell::new();
    shell.run_expecting(0, "oarlock acquire habits/delay --ttl 21h --owner anna");
    assert_contains(&shell.run_expecting(1, "oarlock why habits/delay"), "\n  held by anna");
    shell.run_expecting(0, "oarlock force-release habits/delay --all --reason x");
    let rejected = shell.run_expecting(1, "oarlock acquire habits/delay");
    assert!(rejected.contains("oarlock why") && !rejected.contains("--wait"), "{rejected}");
    let why = shell.run_expecting(1, "oarlock why habits/delay");
    shell.run_expecting(0, &why[why.find("oarlock force-release").expect(&why)..]);
    shell.run_expecting(0, "oarlock why habits/delay");

    shell.run_expecting(0, "oarlock run habits/delay --min-hold 1h -- true");
    let why = shell.run_expecting(1, "oarlock why habits/delay");
    let ended = shell.run_expecting(0, &why[why.find("oarlock force-release").expect(&why)..]);
    assert_contains(&ended, "ended the minimum hold time");
    shell.run_expecting(0, "oarlock why habits/delay");
}

#[test]
fn run_logs_a_failed_renewal_before_it_stops_the_command() {
    let mut cluster = Cluster::single();
    let file = cluster.dir.path().join("began");
    let script = format!("echo $$ > {}; exec sleep 600", file.display());
    let arguments = ["outage", "--ttl", "12s", "--stop-before", "500ms"];
    let mut wrapper = oarlock_run(cluster.api(1), &arguments, &script).spawn().expect("a process");
    pid(&file);
    cluster.kill(1);
    let mut log = BufReader::new(wrapper.stderr.take().expect("stderr is piped")).lines();
    let first = log.next().expect("a line arrives").expect("the line is text");
    signal(&wrapper, "-KILL");
    wrapper.wait().expect("the process exits");
    assert_contains(&first, "outage: cannot renew the lock, retrying for another");
}

#[test]
fn free_lock_with_a_multi_lock_waiter_is_explained() {
    let shell = Shell::new();
    shell.run_expecting(0, "oarlock acquire habits/pair/a --as pair-1 --ttl 1h");
    let waiter = shell.start("oarlock acquire habits/pair/a habits/pair/b --wait 1h");
    shell.wait_for_queue("habits/pair/b", 1);
    for (code, command) in [(0, "list --graph habits/pair/"), (1, "why habits/pair/b")] {
        let text = shell.run_expecting(code, &format!("oarlock {command}"));
        assert_contains(&text, "may also be waiting for other locks");
    }
    shell.run_expecting(0, "oarlock release --as pair-1");
    wait_expecting(0, waiter);
}
