//! Runs the `console` blocks of the README, the introduction and the guides, and compares the
//! documented output with the real output. All documents run in reading order against one cluster,
//! so an example that leaves a lock held breaks the test as it would break a reader's next step.
//!
//! The word after `console` names a terminal. Each terminal is one shell that lives for the whole
//! document. Lines that start with `$ ` are input, and all other lines are expected output. A
//! command may keep running while the document continues in another terminal.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use oarlock_jepsen::poll::Poller;

use super::normalize::normalize;
use crate::support::cluster::{Cluster, STABLE_LEADER, WAIT_TIMEOUT};
use crate::support::requires::{CURL, JQ, require};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

/// The first node of `oarlock dev`.
const DEV_ADDRESS: &str = "127.0.0.1:7400";

/// The working directory as it appears in the tour.
const TOUR_DIRECTORY: &str = "/tmp/tour";

struct Terminal {
    shell: Child,
    /// The file with standard output and standard error.
    screen: PathBuf,
    /// The output that the document has shown for this terminal so far.
    shown: String,
}

impl Terminal {
    fn open(cluster: &Cluster, directory: &Path, name: &str) -> Self {
        let screen = directory.join(format!("{name}.screen"));
        let output = File::create(&screen).expect("create the screen");
        let program = Path::new(env!("CARGO_BIN_EXE_oarlock"));
        let programs = program.parent().expect("the folder of the program").display();
        let path = std::env::var("PATH").expect("read PATH");
        let shell = Command::new("bash")
            .current_dir(directory)
            .env("PATH", format!("{programs}:{ROOT}/clients/shell:{path}"))
            .env("OARLOCK_ENDPOINTS", cluster.api(1))
            .env("TZ", "UTC")
            .process_group(0)
            .stdin(Stdio::piped())
            .stderr(output.try_clone().expect("share the screen"))
            .stdout(output)
            .spawn();
        Self { shell: shell.expect("start bash"), screen, shown: String::new() }
    }

    fn enter(&mut self, command: &str) {
        let keys = self.shell.stdin.as_mut().expect("the input of the shell");
        writeln!(keys, "{command}").expect("type a command");
    }

    /// Waits until the real output matches the documented output.
    fn expect_shown(&self, page: &str) {
        let poller = Poller::new(WAIT_TIMEOUT);
        loop {
            let real = fs::read_to_string(&self.screen).expect("read the screen");
            let directory = self.screen.parent().expect("the folder of the screen");
            let real = real.replace(&directory.display().to_string(), TOUR_DIRECTORY);
            if normalize(&real) == normalize(&self.shown) {
                return;
            }
            let shown = &self.shown;
            assert!(poller.pause_thread(), "{page} shows\n{shown}\nthe real output is\n{real}");
        }
    }

    /// Asserts that the last command exits and prints nothing beyond the documented output.
    fn close(&mut self, page: &str) {
        self.enter("echo closed");
        self.shown.push_str("closed\n");
        self.expect_shown(page);
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let group = format!("kill -KILL -- -{}", self.shell.id());
        Command::new("bash").args(["-c", &group]).status().ok();
        self.shell.wait().ok();
    }
}

/// Runs and checks all `console` blocks of a document. Returns the number of commands.
fn type_page(cluster: &Cluster, page: &str) -> usize {
    let text = fs::read_to_string(Path::new(ROOT).join(page)).expect("read the page");
    let directory = tempfile::tempdir().expect("make a temporary directory");
    let mut terminals = BTreeMap::new();
    let mut commands = 0;
    for rest in text.split("```console").skip(1) {
        let (block, _) = rest.split_once("```").expect("the end of the block");
        let (name, lines) = block.split_once('\n').expect("the lines of the block");
        let open = || Terminal::open(cluster, directory.path(), name.trim());
        let terminal = terminals.entry(name).or_insert_with(open);
        for line in lines.lines() {
            if let Some(command) = line.strip_prefix("$ ") {
                terminal.enter(&command.replace(DEV_ADDRESS, cluster.api(1)));
                commands += 1;
            } else {
                terminal.shown.extend([line, "\n"]);
            }
        }
        terminal.expect_shown(page);
    }
    for terminal in terminals.values_mut() {
        terminal.close(page);
    }
    commands
}

/// Returns the documents that one section of the manual's index lists.
fn pages_in_section(heading: &str) -> Vec<String> {
    let index = fs::read_to_string(Path::new(ROOT).join("docs/README.md")).expect("read the index");
    let section = index.split("\n## ").find(|section| section.starts_with(heading)).expect(heading);
    let targets = section.split("](").skip(1).filter_map(|rest| rest.split(')').next());
    targets.map(|target| format!("docs/{target}")).collect()
}

#[test]
#[ignore = "needs curl and jq"]
fn examples_match_real_output_in_reading_order() {
    require(&[CURL, JQ]);
    let cluster = Cluster::with(STABLE_LEADER);
    assert!(type_page(&cluster, "README.md") >= 4);
    for (section, commands_min) in [("Start here", 18), ("Guides", 12), ("Integrations", 0)] {
        let pages = pages_in_section(section);
        let commands: usize = pages.iter().map(|page| type_page(&cluster, page)).sum();
        assert!(commands >= commands_min, "{section} has only {commands} commands");
    }
    assert!(type_page(&cluster, "docs/reference/ways-to-hold.md") >= 3);
    let locks = cluster.retry_request("GET", "/v1/overview", "");
    assert_eq!(locks.body["held"], 0, "the examples leave a lock held: {}", locks.body);
}
