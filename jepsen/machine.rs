//! Runs one `oarlock serve` process, and sends signals to processes.

use std::fs;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use crate::config::NodeConfig;

/// Number of log lines in the report of a panic, whose message can have several lines.
const PANIC_LINES_SHOWN: usize = 20;

/// A simulated host for one oarlock node: its configuration file, its log file, and its process if
/// one is running. Dropping it kills the process.
#[derive(Debug)]
pub struct Machine {
    /// Common path of the configuration and log file, without an extension.
    path: PathBuf,
    process: Option<Child>,
    /// The exit status, once it has been collected. The process id may have been reused by then.
    ended: Option<ExitStatus>,
    /// The first signal that ended any process of this machine, apart from those of [`Self::kill`].
    fatal_signal: Option<i32>,
}

/// Parameters of one start of a node.
#[derive(Debug, Clone, Copy, Default)]
pub struct StartOptions<'a> {
    pub join_token: Option<&'a str>,
    /// Passes `--new-cluster`, so that the initial members do not wait for signs of an older one.
    pub is_new_cluster: bool,
}

impl Machine {
    /// Creates a machine whose files are `<name>.toml` and `<name>.log` in `dir`.
    pub fn new(dir: &Path, name: &str) -> Self {
        Self { path: dir.join(name), process: None, ended: None, fatal_signal: None }
    }

    pub fn config(&self) -> PathBuf {
        self.path.with_extension("toml")
    }

    /// Writes the configuration file, which takes effect at the next start.
    pub fn configure(&self, config: &NodeConfig<'_>) -> io::Result<()> {
        fs::write(self.config(), config.to_string())
    }

    /// Starts the node. `program` is the oarlock binary, or a wrapper that execs it.
    pub fn start(&mut self, mut program: Command, options: StartOptions<'_>) -> io::Result<()> {
        program.arg("serve").arg("--config").arg(self.config());
        // The node exits when the pipe to its standard input closes, so it cannot outlive the test.
        program.arg("--exit-with-stdin");
        if options.is_new_cluster {
            program.arg("--new-cluster");
        }
        if let Some(token) = options.join_token {
            program.env("OARLOCK_JOIN_TOKEN", token);
        }
        // A fault injection build serves only if this variable is set.
        program.env("OARLOCK_PROOF", "1");

        let log = self.path.with_extension("log");
        let log = fs::File::options().create(true).append(true).open(log)?;
        program.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log);
        self.process = Some(program.spawn()?);
        self.ended = None;
        Ok(())
    }

    /// Whether a node was started and not killed since. It may have exited on its own.
    pub fn was_started(&self) -> bool {
        self.process.is_some()
    }

    /// The process id, or `None` once the exit has been detected.
    pub fn process(&self) -> Option<u32> {
        self.process.as_ref().filter(|_| self.ended.is_none()).map(Child::id)
    }

    pub fn runs(&mut self) -> bool {
        self.process.is_some() && self.exit().is_none()
    }

    /// The exit status, if the process has exited on its own. Does not block.
    pub fn exit(&mut self) -> Option<ExitStatus> {
        if self.ended.is_none() {
            self.ended = self.process.as_mut()?.try_wait().ok()?;
            let signal = self.ended.and_then(|status| status.signal());
            self.fatal_signal = self.fatal_signal.or(signal);
        }
        self.ended
    }

    /// Sends SIGKILL unless the process has exited, and waits until it is gone.
    pub fn kill(&mut self) -> io::Result<()> {
        // Collect an earlier exit first, so that the kill does not hide a crash.
        self.exit();
        let Some(mut process) = self.process.take() else { return Ok(()) };
        process.kill()?;
        process.wait().map(drop)
    }

    /// Describes a panic or a fatal signal of any process that has run on this machine.
    pub fn crash(&mut self) -> Option<String> {
        // A process survives the panic of a task, so only the log shows every panic.
        let log = self.log_since(0);
        let from_first_panic = log.lines().skip_while(|line| !line.contains(" panicked at "));
        let excerpt: Vec<&str> = from_first_panic.take(PANIC_LINES_SHOWN).collect();
        if !excerpt.is_empty() {
            return Some(excerpt.join("\n"));
        }

        self.exit();
        self.fatal_signal.map(|signal| format!("terminated by signal {signal}"))
    }

    /// Length of the log in bytes.
    pub fn log_length(&self) -> usize {
        let log = fs::metadata(self.path.with_extension("log"));
        log.map_or(0, |log| usize::try_from(log.len()).unwrap_or(usize::MAX))
    }

    /// Returns the node's log from byte offset `length`.
    pub fn log_since(&self, length: usize) -> String {
        let log = fs::read(self.path.with_extension("log")).unwrap_or_default();
        String::from_utf8_lossy(log.get(length..).unwrap_or_default()).into_owned()
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _may_have_ended = self.kill();
    }
}

/// Sends a signal by name, such as `TERM` or `-TERM`. Fails if the process is gone. This uses the
/// system call, because small container images have no `kill` program.
pub fn signal(process: u32, name: &str) -> io::Result<()> {
    let signal = match name.trim_start_matches('-') {
        "CONT" => Signal::CONT,
        "HUP" => Signal::HUP,
        "INT" => Signal::INT,
        "KILL" => Signal::KILL,
        "QUIT" => Signal::QUIT,
        "STOP" => Signal::STOP,
        "TERM" => Signal::TERM,
        "USR1" => Signal::USR1,
        "USR2" => Signal::USR2,
        other => return Err(io::Error::other(format!("no test has sent the signal {other} yet"))),
    };
    let process = i32::try_from(process).ok().and_then(Pid::from_raw);
    let process = process.ok_or_else(|| io::Error::other("that is no process id"))?;
    Ok(kill_process(process, signal)?)
}

/// Whether no thread of a process can run, because it is suspended or has exited. SIGSTOP is
/// asynchronous: on a busy host, a thread can serve another request after [`signal`] has returned.
pub fn is_stopped(process: u32) -> bool {
    let Ok(threads) = fs::read_dir(format!("/proc/{process}/task")) else { return true };
    threads.flatten().all(|thread| {
        let stat = fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
        // The state follows the name in parentheses.
        stat.rsplit_once(") ").is_none_or(|(_, state)| state.starts_with(['T', 'Z']))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Starts a shell script in place of a node.
    fn start_script(machine: &mut Machine, script: &str) {
        let mut shell = Command::new("sh");
        shell.args(["-c", script]);
        machine.start(shell, StartOptions::default()).expect("the process starts");
    }

    /// Runs a script until it exits. Then kills and restarts the machine, as a fault would, and
    /// returns the crash that the machine reports.
    fn crash_after_restart(script: &str) -> Option<String> {
        let dir = tempfile::tempdir().expect("a temp directory is created");
        let mut machine = Machine::new(dir.path(), "node");
        start_script(&mut machine, script);
        while machine.runs() {
            std::thread::yield_now();
        }
        machine.kill().expect("nothing is left to kill");

        start_script(&mut machine, "read line");
        machine.kill().expect("the process is killed");
        machine.crash()
    }

    #[test]
    fn fatal_signal_is_reported_after_restart() {
        let crash = crash_after_restart("kill -KILL $$");
        assert_eq!(crash.as_deref(), Some("terminated by signal 9"));
    }

    #[test]
    fn panic_is_reported_despite_successful_exit() {
        let crash = crash_after_restart(r"printf 'thread a panicked at a.rs:1:2:\noverflow\n' >&2");
        assert_eq!(crash.as_deref(), Some("thread a panicked at a.rs:1:2:\noverflow"));
    }

    #[test]
    fn error_exit_and_injected_kill_are_not_crashes() {
        assert_eq!(crash_after_restart("echo 'No space left on device' >&2; exit 70"), None);
    }

    #[test]
    fn process_id_is_cleared_after_exit() {
        let dir = tempfile::tempdir().expect("a temp directory is created");
        let mut machine = Machine::new(dir.path(), "node");
        machine.start(Command::new("true"), StartOptions::default()).expect("the process starts");
        assert!(machine.process().is_some());
        while machine.exit().is_none() {
            std::thread::yield_now();
        }
        assert!(machine.was_started() && !machine.runs() && machine.process().is_none());
        machine.kill().expect("nothing is left to kill");
        assert!(!machine.was_started());
    }
}
