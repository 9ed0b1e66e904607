//! Supervises the client programs of the `hold` test. Each is restarted when it exits, and reaches
//! the nodes through dedicated proxies so that it can be partitioned.

use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use tokio::process::{Child, Command};

use super::driver_workload::DriverWorkload;
use super::environment::Files;
use crate::proxy::Proxies;

/// Maximum time for a program to exit after SIGTERM. Some commands ignore the signal and run to
/// completion.
const SHUTDOWN_DEADLINE: Duration = Duration::from_secs(30);

/// A supervised child process, with its command line and its proxies to the nodes.
struct Program {
    line: Vec<String>,
    proxies: Proxies,
    /// Exit codes that an injected fault can cause.
    expected: &'static [i32],
    /// The source of the commands, if the program is a conformance driver.
    workload: Option<Arc<DriverWorkload>>,
    child: Child,
}

/// The supervised client programs, indexed in the order in which they were added.
pub(super) struct Programs {
    all: Vec<Program>,
    nodes: Vec<String>,
    files: Files,
}

fn start(
    line: &[String],
    files: &Files,
    workload: Option<&Arc<DriverWorkload>>,
) -> Result<Child, String> {
    let (program, arguments) = line.split_first().ok_or("no program")?;
    let mut command = Command::new(program);
    // Standard error is inherited, so that a program's fatal error is visible.
    command.args(arguments).envs(files.variables());
    let stream = || if workload.is_some() { Stdio::piped() } else { Stdio::null() };
    command.stdin(stream()).stdout(stream()).kill_on_drop(true);
    let mut child = command.spawn().map_err(|error| format!("start {program}: {error}"))?;
    if let Some(workload) = workload {
        workload.attach(&mut child)?;
    }
    Ok(child)
}

/// Runs a signalling tool and ignores its exit code, because the target may have exited already.
fn run(tool: &str, arguments: &[&str]) -> Result<(), String> {
    let mut command = std::process::Command::new(tool);
    let ran = command.args(arguments).stderr(Stdio::null()).status();
    ran.map(|_| ()).map_err(|error| format!("{tool} {arguments:?}: {error}"))
}

impl Programs {
    /// Creates an empty set of programs for the nodes at these addresses.
    pub(super) fn new(nodes: Vec<String>, files: Files) -> Self {
        Self { all: Vec::new(), nodes, files }
    }

    /// Starts a program. `line` builds its command line from the comma-separated proxy addresses.
    pub(super) async fn add(
        &mut self,
        line: impl FnOnce(&str) -> Vec<String>,
        expected: &'static [i32],
        workload: Option<Arc<DriverWorkload>>,
    ) -> Result<(), String> {
        let (proxies, endpoints) = Proxies::for_program(&self.nodes).await?;
        let line = line(&endpoints.join(","));
        let child = start(&line, &self.files, workload.as_ref())?;
        self.all.push(Program { line, proxies, expected, workload, child });
        Ok(())
    }

    /// Number of programs.
    pub(super) fn count(&self) -> usize {
        self.all.len()
    }

    /// Restarts the programs that have exited. Fails on an exit code that no fault explains.
    pub(super) fn restart_exited(&mut self) -> Result<(), String> {
        for program in &mut self.all {
            let ended = program.child.try_wait();
            // A workload that fails closes the driver's input, so its failure explains the exit.
            if let Some(workload) = &program.workload {
                workload.check()?;
            }
            let Some(status) = ended.map_err(|error| format!("wait for a program: {error}"))?
            else {
                continue;
            };
            program.check_exit(status)?;
            program.child = start(&program.line, &self.files, program.workload.as_ref())?;
        }
        Ok(())
    }

    /// Sends a signal to a program, unless it has already exited.
    pub(super) fn signal(&self, number: usize, signal: &str) -> Result<(), String> {
        let Some(pid) = self.all[number].child.id() else { return Ok(()) };
        run("kill", &[&format!("-{signal}"), &pid.to_string()])
    }

    /// Kills the watchdog of an `oarlock run` process. The watchdog stops the command if
    /// `oarlock run` itself is killed.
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

    /// Heals all partitions.
    pub(super) fn heal(&self) {
        for program in &self.all {
            program.proxies.heal();
        }
    }

    /// Stops all programs and waits for them.
    pub(super) async fn stop(mut self) -> Result<(), String> {
        (0..self.all.len()).try_for_each(|number| self.signal(number, "TERM"))?;
        for program in &mut self.all {
            let ended = tokio::time::timeout(SHUTDOWN_DEADLINE, program.child.wait()).await;
            ended
                .map_err(|_| format!("{:?} does not end on SIGTERM", program.line))?
                .map_err(|error| format!("wait for a program: {error}"))?;
        }
        Ok(())
    }
}

impl Program {
    fn check_exit(&self, status: ExitStatus) -> Result<(), String> {
        // No exit code means that a signal from this test killed the process.
        if status.code().is_none_or(|code| self.expected.contains(&code)) {
            return Ok(());
        }
        Err(format!("{:?} ended by itself: {status}", self.line))
    }
}
