//! A start of `oarlock run --once-per` that takes its tick and cannot start the command must not
//! count as a run. Later starts would otherwise exit with 0.

use std::process::Child;

use crate::cli::late_grants::Proxy;
use crate::cli::named_holders::{Shell, assert_contains, wait_expecting};
use crate::cli::run::{is_held, signal};
use crate::support::cluster::eventually;

const OPTIONS: &str = "--once-per 24h --ttl 10s";

/// Starts the job behind a proxy, and returns when its lock is granted but it does not know yet.
fn start_without_response(shell: &Shell, lock: &str, options: &str) -> (Child, Proxy) {
    let proxy = Proxy::start(shell.cluster.api(1), &["/renew"]);
    let run = format!("oarlock run {lock} --endpoint {} {OPTIONS} {options}", proxy.address);
    let job = shell.start(&format!("{run} -- echo worked"));
    eventually("the tick is granted", || is_held(&shell.cluster, lock).then_some(()));
    (job, proxy)
}

fn assert_tick_fails(shell: &Shell, lock: &str) {
    eventually("the lock expires", || (!is_held(&shell.cluster, lock)).then_some(()));
    let printed = shell.run_expecting(75, &format!("oarlock run {lock} {OPTIONS} -- true"));
    assert_contains(&printed, "omit --once-per");
}

#[test]
fn tick_fails_if_its_command_cannot_be_executed() {
    let shell = Shell::new();
    shell.run_expecting(0, "echo '#!/no/such/interpreter' > job; chmod +x job");
    let printed =
        shell.run_expecting(127, &format!("oarlock run unstarted/exec {OPTIONS} -- ./job"));
    assert_contains(&printed, "the command did not start");
    assert_tick_fails(&shell, "unstarted/exec");
}

#[test]
fn tick_fails_if_its_start_is_interrupted() {
    let shell = Shell::new();
    let (job, proxy) = start_without_response(&shell, "unstarted/signal", "");
    signal(&job, "-TERM");
    proxy.resume();

    let output = job.wait_with_output().expect("the process exits");
    assert!(!output.status.success() && output.stdout.is_empty(), "{output:?}");
    assert_tick_fails(&shell, "unstarted/signal");
}

#[test]
fn tick_fails_if_its_late_grant_cannot_be_renewed() {
    let shell = Shell::new();
    let lock = "unstarted/late";
    // The renewal must keep failing until the lock counts as lost.
    let (job, proxy) = start_without_response(&shell, lock, "--timeout 8s");

    // A grant with less than 90 % of its TTL left is renewed before the command starts.
    eventually("the grant is late", || {
        let remaining_ms =
            shell.json(&format!("inspect {lock}"))["holders"][0]["remaining_ms"].as_u64();
        remaining_ms.is_none_or(|remaining_ms| remaining_ms < 8_800).then_some(())
    });
    proxy.resume();

    assert!(!wait_expecting(69, job).contains("worked"));
    assert_tick_fails(&shell, lock);
}
