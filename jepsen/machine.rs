//! Manages one `oarlock serve` child process for tests, and provides helpers for signals and free
//! ports.

use std::fs;
use std::io;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU16, Ordering::Relaxed};

use rustix::process::{Pid, Signal, kill_process};

/// The range from which test ports are chosen. It is below the kernel's ephemeral range, where an
/// outgoing connection could take the port of a node that is restarting.
const PORTS: std::ops::Range<u16> = 15_000..32_000;

/// A simulated host for one oarlock node: its configuration file, its log file, and its process if
/// one is running. Dropping it kills the process.
#[derive(Debug)]
pub struct Machine {
    /// Common path of the configuration and log file, without an extension.
    path: PathBuf,
    process: Option<Child>,
    /// The exit status, once it has been collected. The process id may have been reused by then.
    ended: Option<ExitStatus>,
}

impl Machine {
    /// Creates a machine whose files are `<name>.toml` and `<name>.log` in `dir`.
    pub fn new(dir: &Path, name: &str) -> Self {
        Self { path: dir.join(name), process: None, ended: None }
    }

    pub fn config(&self) -> PathBuf {
        self.path.with_extension("toml")
    }

    /// Starts the node. `program` is the oarlock binary, or a wrapper that execs it.
    pub fn start(&mut self, mut program: Command, arguments: &[&str]) -> io::Result<()> {
        let log = self.path.with_extension("log");
        let log = fs::File::options().create(true).append(true).open(log)?;
        program.arg("serve").args(arguments).arg("--config").arg(self.config());
        // A fault injection build serves only if this variable is set.
        program.env("OARLOCK_PROOF", "1");
        // With `--exit-with-stdin`, the node exits when this pipe closes, so it cannot outlive the
        // test.
        program.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log);
        (self.process, self.ended) = (Some(program.spawn()?), None);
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
        }
        self.ended
    }

    /// Sends SIGKILL unless the process has exited, and waits until it is gone.
    pub fn kill(&mut self) -> io::Result<()> {
        let Some(mut process) = self.process.take() else { return Ok(()) };
        process.kill()?;
        process.wait().map(drop)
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

/// Finds free ports on the loopback interface. Each is returned once per process.
pub fn free_ports(count: usize) -> Result<Vec<u16>, String> {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let ports = PORTS.end - PORTS.start;
    // Derive the first port from the process id, so that concurrent test binaries rarely collide.
    let first = u16::try_from(u64::from(std::process::id()) * 97 % u64::from(ports)).unwrap_or(0);
    let candidates =
        (0..ports).map(|_| PORTS.start + (first + NEXT.fetch_add(1, Relaxed) % ports) % ports);
    let is_free = |port: &u16| TcpListener::bind(("127.0.0.1", *port)).is_ok();
    let free: Vec<u16> = candidates.filter(is_free).take(count).collect();
    if free.len() < count {
        return Err(format!("find free ports: there are too few in {PORTS:?}"));
    }
    Ok(free)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_id_is_cleared_after_exit() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut machine = Machine::new(dir.path(), "node");
        machine.start(Command::new("true"), &[]).expect("it starts");
        assert!(machine.process().is_some());
        while machine.exit().is_none() {
            std::thread::yield_now();
        }
        assert!(machine.was_started() && !machine.runs() && machine.process().is_none());
        machine.kill().expect("nothing is left to kill");
        assert!(!machine.was_started());
    }
}
