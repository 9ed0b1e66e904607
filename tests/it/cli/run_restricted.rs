//! Tests `oarlock run` on a host that denies a system call, as a sandbox or an emulator does, and
//! with a signal mask that it inherits from its caller.

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Stdio};

use crate::cli::run::{code_of, is_held, is_running, pid, signal, text};
use crate::support::cluster::{Cluster, eventually};
use crate::support::requires::{PYTHON, require};
use crate::support::signals::with_default_signals;

/// Usage: `python3 -c DENY CALL PROGRAM…`. Executes the program under a seccomp filter that makes
/// one system call fail with `EPERM`.
const DENY: &str = r#"
import ctypes, os, platform, signal, struct, sys
is_x86 = platform.machine() == "x86_64"
# The number of the call, and the range of its first argument.
number, first, last = {
    "subreaper": (157 if is_x86 else 167, 36, 36),
    "setsockopt": (54 if is_x86 else 208, 0, 2**32 - 1),
    "pidfd_send_signal": (424, 0, 2**32 - 1),
}[sys.argv[1]]
LOAD, EQUALS, EXCEEDS, REACHES, RETURN = 0x20, 0x15, 0x25, 0x35, 6
rules = [(LOAD, 0, 0, 0), (EQUALS, 0, 4, number), (LOAD, 0, 0, 16), (REACHES, 0, 2, first),
         (EXCEEDS, 1, 0, last), (RETURN, 0, 0, 0x50001), (RETURN, 0, 0, 0x7FFF0000)]
code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *rule) for rule in rules))
prctl = ctypes.CDLL(None).prctl
assert prctl(38, 1, 0, 0, 0) == 0
assert prctl(22, 2, struct.pack("HP", len(rules), ctypes.addressof(code)), 0, 0) == 0
signal.signal(signal.SIGPIPE, signal.SIG_DFL)
os.execvp(sys.argv[2], sys.argv[2:])
"#;

/// Builds `oarlock run ARGUMENTS -- sh -c SCRIPT` on a host that denies `call`.
fn run_without(call: &str, node: &str, arguments: &[&str], script: &str) -> Command {
    let mut command = with_default_signals("python3");
    command.args(["-c", DENY, call, env!("CARGO_BIN_EXE_oarlock"), "run"]);
    command.args(arguments).args(["--", "sh", "-c", script]).env("OARLOCK_ENDPOINTS", node);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

#[test]
#[ignore = "needs Python"]
fn lock_is_held_until_orphan_exits_without_subreaper() {
    require(&[PYTHON]);
    let cluster = Cluster::shared();
    let script = "sh -c 'trap \"\" TERM; echo $$ > orphan; \
                  for _ in $(seq 2400); do [ -e go ] && exit; sleep 0.05; done' > /dev/null 2>&1; true";
    let mut wrapper = run_without("subreaper", cluster.api(1), &["run/no-subreaper"], script);
    let log = cluster.dir.path().join("log");
    wrapper.current_dir(cluster.dir.path()).stderr(fs::File::create(&log).expect("a file"));
    let mut wrapper = wrapper.spawn().expect("the command starts");
    let orphan = pid(&cluster.dir.path().join("orphan"));

    signal(&wrapper, "-TERM");
    eventually("the wrapper waits for the orphan", || {
        assert_eq!(wrapper.try_wait().expect("the process is polled"), None);
        text(&fs::read(&log).ok()?).contains("holding the lock until").then_some(())
    });
    assert!(is_held(&cluster, "run/no-subreaper"));

    fs::write(cluster.dir.path().join("go"), "").expect("the file is written");
    assert_eq!(wrapper.wait().expect("the process exits").signal(), Some(15));
    assert!(!is_running(&orphan) && !is_held(&cluster, "run/no-subreaper"));
}

#[test]
#[ignore = "needs Python"]
fn command_is_killed_without_pidfd_send_signal() {
    require(&[PYTHON]);
    let cluster = Cluster::shared();
    let arguments = ["run/no-pidfd", "--at-most", "1s", "--stop-before", "1s"];
    let script = "trap '' TERM; sleep 60; echo survived";
    let (code, why) =
        code_of(&mut run_without("pidfd_send_signal", cluster.api(1), &arguments, script));
    assert_eq!(code, Some(124), "{why}");
}

#[test]
#[ignore = "needs Python"]
fn client_connects_without_socket_options() {
    require(&[PYTHON]);
    let cluster = Cluster::shared();
    let (code, why) =
        code_of(&mut run_without("setsockopt", cluster.api(1), &["run/no-options"], "exit 3"));
    assert_eq!(code, Some(3), "{why}");
}

#[test]
fn inherited_signal_mask_does_not_hide_cancellation() {
    let cluster = Cluster::shared();
    let mut wrapper = with_default_signals("env");
    wrapper.args(["--block-signal", env!("CARGO_BIN_EXE_oarlock"), "run", "run/masked", "--"]);
    wrapper.args(["sh", "-c", "echo $$ > masked; exec sleep 60"]).current_dir(cluster.dir.path());
    let mut wrapper = wrapper.env("OARLOCK_ENDPOINTS", cluster.api(1)).spawn().expect("a process");
    pid(&cluster.dir.path().join("masked"));

    signal(&wrapper, "-TERM");
    assert_eq!(wrapper.wait().expect("the process exits").signal(), Some(15));
}
