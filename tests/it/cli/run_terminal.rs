//! Tests `oarlock run` with a command that uses the terminal.

use std::io::Write as _;
use std::process::{Child, Stdio};

use crate::cli::run::{is_held, pid, text};
use crate::support::cluster::{Cluster, eventually};
use crate::support::shared_cluster::SharedCluster;
use crate::support::signals::with_default_signals;

/// Runs a shell script with a terminal, which shows what is written to the child's standard input.
fn start_in_terminal(cluster: &SharedCluster, shell_script: &str) -> Child {
    let mut script = with_default_signals("script");
    script.args(["-qec", shell_script, "/dev/null"]).env("SHELL", "/bin/sh");
    script.env("OARLOCK", env!("CARGO_BIN_EXE_oarlock")).env("OARLOCK_ENDPOINTS", cluster.api(1));
    script.current_dir(cluster.dir.path()).stdin(Stdio::piped()).stdout(Stdio::piped());
    script.spawn().expect("script runs")
}

fn type_keys(terminal: &mut Child, keys: &str) {
    let input = terminal.stdin.as_mut().expect("stdin is piped");
    input.write_all(keys.as_bytes()).expect("the write succeeds");
}

/// Waits for the end of the script, and returns what the terminal has shown.
fn final_screen(mut terminal: Child) -> String {
    eventually("the script ends", || terminal.try_wait().expect("the process is polled"));
    text(&terminal.wait_with_output().expect("the process exits").stdout)
}

#[test]
fn command_can_read_from_terminal() {
    let cluster = Cluster::shared();
    // The second command is a wrapper like `su`, which is not suspended together with its child.
    for wrapper in ["", r#"sh -c 'trap : TTIN; "$@"; true' -"#] {
        let script = format!(
            "$OARLOCK run run/reads -- {wrapper} sh -c 'read line; echo got $line'; \
             read line; echo then $line"
        );
        let mut terminal = start_in_terminal(&cluster, &script);
        type_keys(&mut terminal, "one\ntwo\n");
        let shown = final_screen(terminal);
        assert!(shown.contains("got one") && shown.contains("then two"), "{wrapper}: {shown}");
    }
}

#[test]
fn handled_ctrl_c_is_stop_unless_exit_code_is_0() {
    let cluster = Cluster::shared();
    for code in [0, 1] {
        let command = format!(
            "trap \"exit {code}\" INT; read line; echo $$ > {code}; while :; do sleep 0.05; done"
        );
        let script =
            format!("$OARLOCK run run/handled-{code} --lock-delay 5m -- sh -c '{command}'");
        let mut terminal = start_in_terminal(&cluster, &format!("exec {script}"));
        type_keys(&mut terminal, "yes\n");
        pid(&cluster.dir.path().join(code.to_string()));

        type_keys(&mut terminal, "\x03");
        let shown = final_screen(terminal);
        assert_eq!(shown.contains("is in lock-delay"), code != 0, "{shown}");
    }
}

#[test]
fn hang_up_after_prompt_stops_command_despite_exit_code_0() {
    let cluster = Cluster::shared();
    let command = "trap \"exit 0\" HUP; read line; echo $$ > hung-up; while :; do sleep 0.05; done";
    // The session leader is a script, which forwards no signal.
    let script = format!("$OARLOCK run run/hung-up --lock-delay 5m -- sh -c '{command}'; true");
    let mut terminal = start_in_terminal(&cluster, &script);
    type_keys(&mut terminal, "yes\n");
    pid(&cluster.dir.path().join("hung-up"));

    terminal.kill().expect("the terminal is closed");
    terminal.wait().expect("the terminal exits");
    eventually("the lock is released", || (!is_held(&cluster, "run/hung-up")).then_some(()));
    let lock = cluster.retry_request("GET", "/v1/locks/run/hung-up", "").body;
    assert!(lock["lock_delay_ms"].as_u64() > Some(0), "the lock is in lock-delay: {lock}");
}
