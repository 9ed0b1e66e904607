//! Programs that run until they are stopped. They are restarted when they end, and each has its own
//! proxies that can cut it off from the nodes.

use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use tokio::process::{Child, Command};

use super::environment::Files;
use crate::proxy::Proxies;

/// How long programs may take to end after SIGTERM. Some commands ignore it and end when their work
/// is done.
const END_DEADLINE: Duration = Duration::from_secs(30);

/// A running program.
struct Program {
    line: Vec<String>,
    proxies: Proxies,
    /// Exit codes that faults explain.
    expected: &'static [i32],
    child: Child,
}

/// The programs, in the order in which they were added.
pub(super) struct Programs {
    all: Vec<Program>,
    nodes: Vec<String>,
    files: Files,
}

fn start(line: &[String], files: &Files) -> Result<Child, String> {
    let (program, arguments) = line.split_first().ok_or("no program")?;
    let mut command = Command::new(program);
    // The program inherits standard error, so that its reason for giving up is shown.
    command.args(arguments).envs(files.variables());
    command.stdin(Stdio::null()).stdout(Stdio::null()).kill_on_drop(true);
    command.spawn().map_err(|error| format!("start {program}: {error}"))
}

/// Runs a tool, and does not mind if it finds no process.
fn run(tool: &str, arguments: &[&str]) -> Result<(), String> {
    let mut command = std::process::Command::new(tool);
    let ran = command.args(arguments).stderr(Stdio::null()).status();
    ran.map(|_| ()).map_err(|error| format!("{tool} {arguments:?}: {error}"))
}

impl Programs {
    /// Makes an empty set, for a cluster with nodes at these addresses. All programs read the files.
    pub(super) fn new(nodes: Vec<String>, files: Files) -> Self {
        Self { all: Vec::new(), nodes, files }
    }

    /// Starts one more program. `line` makes its command line from the addresses of the proxies.
    pub(super) async fn add(
        &mut self,
        line: impl FnOnce(&str) -> Vec<String>,
        expected: &'static [i32],
    ) -> Result<(), String> {
        let (proxies, endpoints) = Proxies::for_program(&self.nodes).await?;
        let line = line(&endpoints.join(","));
        let child = start(&line, &self.files)?;
        self.all.push(Program { line, proxies, expected, child });
        Ok(())
    }

    /// How many there are.
    pub(super) fn count(&self) -> usize {
        self.all.len()
    }

    /// Restarts programs that have ended. Fails if one ended for a reason that no fault explains.
    pub(super) fn tend(&mut self) -> Result<(), String> {
        for program in &mut self.all {
            let ended = program.child.try_wait();
            let Some(status) = ended.map_err(|error| format!("wait for a program: {error}"))?
            else {
                continue;
            };
            program.judge(status)?;
            program.child = start(&program.line, &self.files)?;
        }
        Ok(())
    }

    /// Sends a signal to one of the programs, unless it has just ended.
    pub(super) fn signal(&self, number: usize, signal: &str) -> Result<(), String> {
        let Some(pid) = self.all[number].child.id() else { return Ok(()) };
        run("kill", &[&format!("-{signal}"), &pid.to_string()])
    }

    /// Kills the process that ends the command of an `oarlock run` if that is killed.
    pub(super) fn kill_guard(&self, number: usize) -> Result<(), String> {
        let Some(pid) = self.all[number].child.id() else { return Ok(()) };
        run("pkill", &["-KILL", "-P", &pid.to_string(), "run-guard"])
    }

    /// Holds back all data between a program and the nodes, in both directions.
    pub(super) fn cut_off(&self, number: usize) -> Result<(), String> {
        let (proxies, program) = (&self.all[number].proxies, self.nodes.len());
        (0..program).try_for_each(|node| {
            proxies.rule(program, node, |rule| rule.cut = true)?;
            proxies.rule(node, program, |rule| rule.cut = true)
        })
    }

    /// Ends all cuts.
    pub(super) fn heal(&self) {
        for program in &self.all {
            program.proxies.heal();
        }
    }

    /// Stops all programs and waits for them.
    pub(super) async fn stop(mut self) -> Result<(), String> {
        (0..self.all.len()).try_for_each(|number| self.signal(number, "TERM"))?;
        for program in &mut self.all {
            let ended = tokio::time::timeout(END_DEADLINE, program.child.wait()).await;
            ended
                .map_err(|_| format!("{:?} does not end on SIGTERM", program.line))?
                .map_err(|error| format!("wait for a program: {error}"))?;
        }
        Ok(())
    }
}

impl Program {
    fn judge(&self, status: ExitStatus) -> Result<(), String> {
        // Without an exit code, a signal of this test ended it.
        if status.code().is_none_or(|code| self.expected.contains(&code)) {
            return Ok(());
        }
        Err(format!("{:?} ended by itself: {status}", self.line))
    }
}
