//! Tests `oarlock force-release` against a cluster: removing waiters, and ending a lock-delay.

use crate::cli::named_holders::{Shell, assert_contains, wait_expecting};

/// Removes the first waiter of a lock by the id that `oarlock inspect` prints.
fn remove_first_waiter(shell: &Shell, lock: &str) {
    let inspected = shell.json(&format!("inspect {lock}"));
    let id = inspected["waiter_ids"][0].as_str().expect("the waiter id is a string");
    assert_contains(&shell.run_expecting(0, &format!("oarlock inspect {lock}")), id);
    let command = format!("oarlock force-release {lock} --waiter {id} --reason 'stuck job'");
    assert_contains(&shell.run_expecting(0, &command), &format!("removed waiter {id}"));
    assert_contains(&shell.run_expecting(0, &command), "nothing was removed");
}

#[test]
fn removed_waiter_gets_reason_and_does_not_queue_again() {
    let shell = Shell::new();
    shell.run_expecting(0, "oarlock acquire evict/a --ttl 1h");
    for (code, command) in [
        (75, "oarlock run evict/a --wait 1h -- true"),
        (75, "oarlock run evict/a --as evict-1 --wait 1h -- true"),
        (1, "oarlock acquire evict/a evict/b --wait 1h"),
        (1, "oarlock acquire evict/a --as evict-2 --ttl 1h --wait 1h"),
    ] {
        let waiter = shell.start(command);
        shell.wait_for_queue("evict/a", 1);
        remove_first_waiter(&shell, "evict/a");
        let output = wait_expecting(code, waiter);
        assert_contains(&output, "removed this request while it waited for `evict/a`: stuck job");
        for lock in ["evict/a", "evict/b"] {
            assert_eq!(shell.json(&format!("inspect {lock}"))["queue_length"], 0, "{command}");
        }
    }
    // The error names the first lock of a multi-lock request, whichever queue the operator chose.
    let waiter = shell.start("oarlock acquire evict/a evict/b --wait 1h");
    shell.wait_for_queue("evict/b", 1);
    remove_first_waiter(&shell, "evict/b");
    assert_contains(&wait_expecting(1, waiter), "while it waited for `evict/a`: stuck job");
    assert_eq!(shell.json("inspect evict/a")["queue_length"], 0);
}

/// The manual and the help of both commands warn of this.
#[test]
fn reservation_with_end_gets_lock_delay_only_on_request() {
    let shell = Shell::new();
    shell.run_expecting(0, "oarlock lock revoke/reserved --for 1h --as revoke-anna");
    let force = "oarlock force-release revoke/reserved --all --reason urgent";
    assert_contains(&shell.run_expecting(0, force), "now: free");

    shell.run_expecting(0, "oarlock lock revoke/reserved --for 1h --as revoke-anna");
    let take_over = "oarlock lock revoke/reserved --for 1h --as revoke-ben --take-over urgent";
    shell.run_expecting(0, &format!("{take_over} --wait 1m"));

    let delayed = shell.run_expecting(0, &format!("{force} --lock-delay 10m"));
    assert_contains(&delayed, "now: in lock-delay");
}

#[test]
fn force_release_prints_command_that_ends_lock_delay() {
    let shell = Shell::new();
    shell.run_expecting(0, "oarlock acquire revoke/a --ttl 1h");
    let output = shell.run_expecting(0, "oarlock force-release revoke/a --all --reason died");
    let (_, command) = output.split_once("end the lock-delay: ").expect("the output has advice");
    let force = "oarlock force-release revoke/a --reason x --lock-delay 10m";
    assert_contains(&shell.run_expecting(0, &format!("{force} --token 999999999")), "no effect");
    let changed = shell.run_expecting(0, &format!("{force} --all"));
    assert_contains(&changed, "revoke/a: changed the rest of the lock-delay to 10 min");
    let ended = shell.run_expecting(0, command);
    assert_contains(&ended, "revoke/a: ended the lock-delay\n");
    assert!(!ended.contains("you can end"), "{ended}");
    assert_contains(&shell.run_expecting(0, command), "no effect");
    shell.run_expecting(0, "oarlock acquire revoke/a");
}

#[test]
fn force_release_with_wrong_token_names_cause_and_current_token() {
    let shell = Shell::new();
    let token = &shell.json("acquire revoke/typo --ttl 1h")["token"];
    let text =
        shell.run_expecting(0, "oarlock force-release revoke/typo --reason x --token 999999999");
    assert_contains(&text, "because none has the fencing token 999999999");
    assert_contains(&text, &format!("(token {token},"));
}
