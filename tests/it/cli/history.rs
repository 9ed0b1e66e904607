//! Tests that `oarlock history` explains afterwards why a job did not get its lock.

use crate::cli::named_holders::{Shell, assert_contains};

#[test]
fn history_shows_who_gave_up_and_what_blocked_them() {
    let shell = Shell::new();
    shell.run_expecting(0, "oarlock acquire night/web --ttl 1h --owner slow-job");
    shell.run_expecting(75, "oarlock run night/web --owner first-job --wait 1s -- true");
    shell.run_expecting(0, "oarlock freeze night/ --for 1h --reason migration --owner ops");
    shell.run_expecting(0, "oarlock run night/db --override INC-42 -- true");
    shell.run_expecting(0, "! oarlock run night/db --owner second-job --wait 1s -- true");
    shell.run_expecting(0, "oarlock thaw night/ --reason done");

    // The limit applies to each kind of row.
    let table = shell.run_expecting(0, "oarlock history night/ --since yesterday --limit 2");
    for text in ["first-job", "timed out", "blocked by slow-job (token ", "override: INC-42"] {
        assert_contains(&table, text);
    }
    for text in ["second-job", "blocked by the freeze of night/ by ", "thawed: done"] {
        assert_contains(&table, text);
    }
    let table = shell.run_expecting(0, "oarlock history night/db --last 12h");
    assert_contains(&table, "freeze of night/: migration");
    assert!(table.contains("second-job") && !table.contains("first-job"), "{table}");
    let timeline = shell.run_expecting(0, "oarlock history night/web --timeline");
    assert_contains(&timeline, "1 gave up, first-job after ");

    assert_contains(&shell.run_expecting(0, "oarlock history night 2>&1"), "history night/`");

    // Scripts that list grants see no waits among them.
    assert_eq!(shell.run_expecting(0, "oarlock history night/web").lines().count(), 2);
    let history = shell.json("history night/web");
    assert_eq!(history["grants"].as_array().map(Vec::len), Some(1));
    assert_eq!(history["waits"][0]["blocked_by"][0]["owner"], "slow-job");
}
