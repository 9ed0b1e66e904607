//! Scripts that reach a fixed limit of the state machine, and are too long to record. Each test
//! generates its script, and checks only the last outcome.

use oarlock_core::limits::{
    EDGES_PASSED_MAX, ENCLOSING_LEASES_MAX, LOCKS_PER_ACQUIRE_MAX, METADATA_BYTES_MAX,
};

/// Applies the commands in one entry of this feature level, and returns the outcome of the last.
fn last_outcome(level: u16, commands: &[String]) -> String {
    let script = format!("level {level}\n@0 {}", commands.join("\n+@0 "));
    let output = crate::run(&script, || 0);
    let mut outcomes = output.lines().filter_map(|line| line.strip_prefix("  -> "));
    outcomes.next_back().expect("the command has an outcome").to_string()
}

/// Freezes the prefixes `1/` to `count/`.
fn freeze_prefixes(count: usize) -> Vec<String> {
    (1..=count).map(|number| format!("as freeze:{number}/:{number}")).collect()
}

#[test]
fn freeze_limit_depends_on_feature_level() {
    for (level, limit) in [(5, 1_000), (6, 1_200), (7, 1_800), (8, 1_800)] {
        let outcome = last_outcome(level, &freeze_prefixes(limit + 1));
        assert_eq!(outcome, format!("rejected FreezesFull {limit}"));
    }
}

#[test]
fn inherited_name_with_too_many_enclosing_leases_is_rejected() {
    let inherit = |count: usize| {
        let enclosing = vec!["1"; count].join(",");
        last_outcome(7, &[format!("inherit db:2 as=run in={enclosing}")])
    };

    assert!(inherit(ENCLOSING_LEASES_MAX).starts_with("granted"));
    assert_eq!(inherit(ENCLOSING_LEASES_MAX + 1), "rejected ClaimsInvalid");
}

#[test]
fn held_keys_bypass_freezes_of_bounded_number_of_prefixes() {
    // Releases a key under each frozen prefix, and sets a new key under the last.
    let replace_keys = |count: usize| {
        let put = |number| format!("transact {number}/old:free:put/{}/x/10s", 100 + number);
        let mut commands: Vec<String> = (1..=count).map(put).collect();
        commands.extend(freeze_prefixes(count));

        let releases: Vec<String> =
            (1..=count).map(|number| format!("{number}/old:held:release")).collect();
        commands.push(format!("transact {} {count}/new:free:put/200/x/10s", releases.join(" ")));
        last_outcome(7, &commands)
    };

    assert!(replace_keys(EDGES_PASSED_MAX).starts_with("transacted"));
    assert!(replace_keys(EDGES_PASSED_MAX + 1).starts_with("rejected Unexpected"));
}

#[test]
fn transaction_compares_freezes_of_bounded_number_of_other_prefixes() {
    // The held key bypasses the freeze of `prod/`, which the transaction reaches only after it has
    // read a key under each of `count` unrelated freezes.
    let put_after_reads = |count: usize| {
        let mut commands = freeze_prefixes(count);
        commands.push("transact prod/db/old:free:put/100/x/10s".to_string());
        commands.push("as freeze:prod/:101".to_string());
        commands.push("as freeze:prod/db/:102".to_string());

        let reads: Vec<String> =
            (1..=count).map(|number| format!("{number}/key:other:nothing")).collect();
        let reads = reads.join(" ");
        commands
            .push(format!("transact prod/db/old:held:release {reads} prod/new:free:put/103/x/10s"));
        last_outcome(7, &commands)
    };

    assert!(put_after_reads(EDGES_PASSED_MAX - 1).starts_with("transacted"));
    assert!(put_after_reads(EDGES_PASSED_MAX).starts_with("rejected Unexpected"));
}

#[test]
fn failure_report_with_too_many_leases_is_rejected() {
    let report = |count: usize| last_outcome(8, &[format!("fail {}", vec!["1"; count].join(" "))]);

    assert!(report(LOCKS_PER_ACQUIRE_MAX).starts_with("failed"));
    assert_eq!(report(LOCKS_PER_ACQUIRE_MAX + 1), "rejected ClaimsInvalid");
}

#[test]
fn failure_report_succeeds_for_lease_with_full_metadata() {
    let acquire = format!("acquire db id=1 metadata=k:{}", "x".repeat(METADATA_BYTES_MAX - 1));
    let after_acquire = |commands: &[&str]| {
        let lines = [&[acquire.as_str()], commands].concat();
        last_outcome(8, &lines.into_iter().map(String::from).collect::<Vec<_>>())
    };

    assert!(after_acquire(&["fail 1"]).starts_with("failed [released lease 1"));
    assert!(after_acquire(&["fail 1 keep=yes"]).starts_with("failed [kept lease 1"));
    let released = after_acquire(&["fail 1 keep=yes", "release-kept db request=101"]);
    assert!(released.starts_with("released [lease 1"), "{released}");
}

#[test]
fn kept_lease_is_marked_whatever_the_size_of_its_metadata() {
    // The two markers need 52 bytes.
    for key in ["k", "oarlock.k", "oarlock.kept"] {
        for free_bytes in 0..=60 {
            let value = "x".repeat(METADATA_BYTES_MAX - key.len() - free_bytes);
            let acquire = format!("acquire db id=1 metadata={key}:{value}");
            let outcome = last_outcome(8, &[acquire, "fail 1 keep=yes".to_string()]);

            assert!(outcome.contains("oarlock.kept:until it is released"), "{outcome}");
            assert!(outcome.contains("oarlock.result:failed"), "{outcome}");
            let has_room = key != "oarlock.kept" && free_bytes >= 52;
            assert_eq!(outcome.contains("xxx"), has_room, "{key}, {free_bytes} bytes free");
        }
    }
}
