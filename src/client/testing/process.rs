//! A child process that runs a one-node cluster.

use std::io::{self, Read as _};
use std::net::TcpListener;
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

/// Another process may take the chosen ports before the node binds them, so a start is retried.
const STARTS_MAX: usize = 5;
/// Limit of the search for free ports.
const PORT_TRIES_MAX: usize = 100;
/// The highest value that `--port-base` accepts.
const PORT_BASE_MAX: u16 = 65_000;

/// A running `oarlock dev`. Dropping it stops the node and removes its data.
pub(super) struct DevProcess {
    child: Child,
    port: u16,
}

impl DevProcess {
    /// Starts the node, and blocks until it is ready. The error has the output of the last attempt.
    pub(super) fn start() -> io::Result<Self> {
        let mut error_output = String::new();
        for _ in 0..STARTS_MAX {
            let mut process = Self::spawn(free_ports()?)?;

            // `oarlock dev` writes to standard output only once it is ready, and exits if it
            // cannot get ready in time.
            if let Some(stdout) = &mut process.child.stdout
                && stdout.read_exact(&mut [0]).is_ok()
            {
                return Ok(process);
            }

            error_output.clear();
            if let Some(stderr) = &mut process.child.stderr {
                stderr.read_to_string(&mut error_output)?;
            }
        }
        Err(io::Error::other(format!("`oarlock dev` failed to start: {}", error_output.trim())))
    }

    fn spawn(port: u16) -> io::Result<Self> {
        let mut command = match std::env::var_os("OARLOCK_BIN") {
            Some(path) if !path.is_empty() => Command::new(path),
            _ => Command::new("oarlock"),
        };
        command.args(["dev", "--nodes", "1", "--port-base", &port.to_string()]);

        // The node would read these variables as its settings.
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("OARLOCK_") {
                command.env_remove(name);
            }
        }

        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let child = command.spawn().map_err(|error| {
            let program = command.get_program().display();
            let advice = "install oarlock, or set OARLOCK_BIN to its path";
            io::Error::new(error.kind(), format!("cannot run {program}: {error}; {advice}"))
        })?;
        Ok(Self { child, port })
    }

    pub(super) fn endpoint(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }
}

impl Drop for DevProcess {
    fn drop(&mut self) {
        // SIGKILL would leave the node, which is a child of this process, running.
        let _ = kill_process(Pid::from_child(&self.child), Signal::TERM);
        let _ = self.child.wait();
    }
}

/// Returns the first of three consecutive free ports: for HTTP, for peers and for Redis.
fn free_ports() -> io::Result<u16> {
    for _ in 0..PORT_TRIES_MAX {
        // The system chooses the first port, which stays bound while the other two are checked.
        let listener = TcpListener::bind(("127.0.0.1", 0))?;
        let port = listener.local_addr()?.port();
        if port <= PORT_BASE_MAX && is_free(port + 1) && is_free(port + 2) {
            return Ok(port);
        }
    }
    Err(io::Error::other("found no three consecutive free ports on 127.0.0.1"))
}

fn is_free(port: u16) -> bool {
    TcpListener::bind(("127.0.0.1", port)).is_ok()
}
