//! All that a command of `oarlock run` started ends before its lock is granted again, in whatever process group it works.

use std::fs;
use std::path::Path;
use std::process::Child;
use std::thread;
use std::time::Duration;

use oarlock_jepsen::machine;

use crate::cluster::{Cluster, eventually};
use crate::http::ask;
use crate::requires::{SIGNALS, lacks};
use crate::run::{code_of, guard_of, is_held, oarlock_run, pid, runs, signal, text};

/// What runs a stubborn shell out of reach of signals for the process group of the command.
const ELSEWHERE: [&str; 5] = [
    r#"timeout 60 sh -c "$WORK""#,
    r#"setsid --fork --wait sh -c "$WORK"; true"#,
    r#"set -m; sh -c "$WORK" & wait"#,
    r#"(setsid sh -c "$WORK" &); sleep 60"#,
    r#""$OARLOCK" run "inner/$OARLOCK_TOKEN" --ttl 1m -- sh -c "$WORK""#,
];

/// Starts a command that works elsewhere, and returns the wrapper and the process that works.
fn elsewhere(node: &str, lock: &str, number: usize, work: &str, file: &Path) -> (Child, String) {
    let mut wrapper = oarlock_run(node, &[lock, "--ttl", "3s"], ELSEWHERE[number]);
    wrapper.env("OARLOCK", env!("CARGO_BIN_EXE_oarlock"));
    wrapper.env("WORK", format!("echo $$ > {}; {work}", file.display()));
    (wrapper.spawn().expect("it runs"), pid(file))
}

#[test]
fn all_that_a_command_started_ends_before_its_lock_is_granted_again() {
    let cluster = Cluster::shared();
    thread::scope(|scope| {
        for (number, command) in ELSEWHERE.iter().enumerate() {
            let cluster = &cluster;
            scope.spawn(move || {
                for how in ["forced", "wrapper-killed", "guard-killed"] {
                    let (works, told) = works_without_its_lock(cluster, number, how);
                    assert!(!works, "{how}: {command} works on without its lock: {told}");
                }
            });
        }
    });
}

/// Whether the work of a command is still there when its lock is granted again, and what `oarlock run` said.
fn works_without_its_lock(cluster: &Cluster, number: usize, how: &str) -> (bool, String) {
    let stubborn = "trap '' TERM; while :; do sleep 0.05; done";
    let lock = format!("{how}-{number}");
    let file = cluster.dir.path().join(&lock);
    let (wrapper, work) = elsewhere(cluster.api(1), &lock, number, stubborn, &file);
    match how {
        "forced" => drop(cluster.insist("DELETE", &format!("/v1/locks/{lock}?all=true"), "")),
        "wrapper-killed" => signal(&wrapper, "-KILL"),
        _ => machine::signal(guard_of(&wrapper), "KILL").expect("it runs"),
    }
    let body = r#"{"owner":"next","ttl_ms":60000,"wait_ms":60000}"#;
    let path = format!("/v1/locks/{lock}");
    let next = ask(cluster.api(1), "POST", &path, body, Duration::from_secs(90));
    let works = runs(&work);
    assert_eq!(next.expect("an answer").status, 200);
    let output = wrapper.wait_with_output().expect("it ends");
    (works, text(&output.stderr))
}

#[test]
fn a_cancelled_command_is_told_once_wherever_it_works() {
    if lacks(&[SIGNALS]) {
        return;
    }
    let cluster = Cluster::shared();
    for (number, command) in ELSEWHERE.iter().enumerate() {
        let file = cluster.dir.path().join(number.to_string());
        // The next client may not have the lock before the work has ended.
        let work = format!(
            "trap 'echo told >> {0}.told; until [ -e {0}.go ]; do sleep 0.05; done; exit' TERM; \
             while :; do sleep 0.05; done",
            file.display()
        );
        let lock = format!("cancelled-{number}");
        let (mut wrapper, process) = elsewhere(cluster.api(1), &lock, number, &work, &file);
        signal(&wrapper, "-TERM");
        let told = file.with_extension("told");
        eventually("the work is told", || told.exists().then_some(()));
        assert!(is_held(&cluster, &lock) && runs(&process), "{command}");
        fs::write(file.with_extension("go"), "").expect("go");
        wrapper.wait().expect("it ends");
        assert!(!is_held(&cluster, &lock) && !runs(&process), "{command}");
        let times = fs::read_to_string(&told).expect("a file").lines().count();
        assert!(times == 1 || command.starts_with("timeout"), "{command} was told {times} times");
    }
}

#[test]
fn what_a_crashed_command_leaves_behind_ends_before_the_lock_is_free() {
    let cluster = Cluster::shared();
    let file = cluster.dir.path().join("left");
    let script = format!("setsid sleep 60 & echo $! > {}; kill -SEGV $$", file.display());
    let (code, why) = code_of(&mut oarlock_run(cluster.api(1), &["run/crashed"], &script));
    assert_eq!(code, Some(139));
    assert!(why.contains("signal 11 ended the command"), "{why}");
    assert!(!runs(&pid(&file)) && !is_held(&cluster, "run/crashed"));
}
