//! Tests terminal output and shell completion, with real shells inside tmux.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;

use crate::support::cluster::{Cluster, eventually};
use crate::support::requires::{SHELLS, TMUX, require};
use crate::support::shared_cluster::SharedCluster;

const PROGRAM: &str = env!("CARGO_BIN_EXE_oarlock");

/// An 80-column window in a dedicated tmux server.
struct Window {
    cluster: SharedCluster,
    socket: PathBuf,
}

impl Window {
    fn new() -> Self {
        let cluster = Cluster::shared();
        symlink(PROGRAM, cluster.dir.path().join("oarlock")).expect("the link is created");
        Self { socket: cluster.dir.path().join("tmux"), cluster }
    }

    /// Runs a command, asserts that it succeeds, and returns its standard output.
    fn output(&self, command: &mut Command) -> String {
        let dir = self.cluster.dir.path();
        let path = format!("{}:{}", dir.display(), std::env::var("PATH").expect("PATH is set"));
        command.env_clear().current_dir(dir).env("HOME", dir).env("PATH", path);
        command.env("LANG", "C.UTF-8").env("OARLOCK_ENDPOINTS", self.cluster.api(1));
        let output = command.output().expect("the command starts");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).expect("the text is UTF-8")
    }

    fn piped(&self, arguments: &[&str]) -> String {
        self.output(Command::new(PROGRAM).args(arguments))
    }

    fn tmux(&self, arguments: &[&str]) -> String {
        self.output(Command::new("tmux").args(["-u", "-S"]).arg(&self.socket).args(arguments))
    }

    /// Runs a command in a new tmux session with the given name.
    fn open(&self, session: &str, command: &str) {
        self.tmux(&["new-session", "-d", "-s", session, "-x", "80", "-y", "24", command]);
    }

    /// Waits until the screen contains `text`, and returns the screen including colour escape
    /// sequences.
    fn showing(&self, session: &str, text: &str) -> String {
        eventually(&format!("{session} shows {text}"), || {
            Some(self.tmux(&["capture-pane", "-ep", "-t", &format!("{session}:")]))
                .filter(|screen| screen.contains(text))
        })
    }
}

impl Drop for Window {
    fn drop(&mut self) {
        let _ = Command::new("tmux").arg("-S").arg(&self.socket).arg("kill-server").output();
    }
}

#[test]
#[ignore = "needs tmux"]
fn terminal_gets_live_table_and_pipe_gets_plain_lines() {
    require(&[TMUX]);
    let window = Window::new();
    let reason = "--metadata=reason=本番\u{1b}[2J fix";
    window.piped(&["acquire", "board/web", "--ttl", "10m", "--owner", "anna", reason]);
    window.piped(&["run", "board/old", "--build", "3", "--metadata=build=3", "--", "true"]);
    let line = |lock: &str, owner: &str| format!("{lock:<40} {owner:<24} 0 waiting\n");
    assert_eq!(
        window.piped(&["ls", "board/"]),
        line("board/old", "-") + &line("board/web", "anna")
    );

    window.open("live", "oarlock list board/ -w");
    let screen = window.showing("live", "released");
    assert!(screen.contains(r"本番\u{1b}[2J") && screen.contains("board/old"), "{screen}");
    assert!(screen.contains("\u{1b}[32m"), "{screen}");
    window.piped(&["freeze", "board/", "--for", "2h", "--reason", "migration"]);
    window.piped(&["acquire", "board/web", "--as", "bob", "--background"]);
    let screen = window.showing("live", "Longest wait: bob for board/web");
    assert!(screen.contains("FROZEN board/ until") && screen.contains("held, frozen"), "{screen}");
    assert_eq!(screen.matches("STATE").count(), 1, "{screen}");

    window.piped(&["lock", "board-own", "--for", "8h", "--reason", "demo"]);
    window.piped(&["lock", "board-own", "--for", "3h"]);
    assert!(window.piped(&["inspect", "board-own"]).contains("demo"), "a new end keeps the reason");

    let others = "history board/old; oarlock freezes board/; oarlock status; oarlock members list";
    window.open("others", &format!("export NO_COLOR=1; oarlock {others}; cat"));
    let screen = window.showing("others", "BEHIND");
    for head in ["BUILD", "FROZEN", "leader"] {
        assert!(screen.contains(head) && !screen.contains('\u{1b}'), "{screen}");
    }
}

#[test]
#[ignore = "needs tmux, zsh and fish"]
fn shells_complete_lock_names_without_expanding_them() {
    require(&[TMUX, SHELLS]);
    let window = Window::new();
    let odd = "tab-key/a:b $(touch expanded) 'ü\" *!";
    window.piped(&["acquire", odd, "--ttl", "10m", "--owner", "completed"]);
    let shells = [
        ("bash", "bash --norc", "source <(oarlock completions bash)"),
        ("zsh", "zsh -f", "autoload compinit; compinit -u; source <(oarlock completions zsh)"),
        ("fish", "fish --no-config", "oarlock completions fish | source"),
    ];
    for (name, shell, setup) in shells {
        window.open(name, shell);
        window.tmux(&["send-keys", "-t", name, &format!("{setup}; echo read''y"), "Enter"]);
        window.showing(name, "ready");
        // Completion has a short timeout, which a busy host can miss. Retype the keys until it
        // succeeds.
        let found = window.cluster.dir.path().join(name);
        let keys = format!("oarlock insp\ttab-k\ta:\t > {name}.new; mv {name}.new {name}");
        eventually(name, || {
            window.tmux(&["send-keys", "-t", name, &keys, "Enter"]);
            let text = eventually("the command ends", || fs::read_to_string(&found).ok());
            fs::remove_file(&found).expect("the file is removed");
            (text.starts_with(odd) && text.contains("completed")).then_some(())
        });
    }
    assert!(!window.cluster.dir.path().join("expanded").exists());
}
