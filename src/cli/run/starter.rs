//! The starter process (`oarlock run-start`), which waits in the command's process group and then
//! becomes the command.
//!
//! On a terminal, `oarlock run` does not forward a signal that the command's group has received. A
//! signal would thus be lost if it arrived just before the command had joined that group. The
//! starter closes that gap: it joins the group first and handles no signal, so Ctrl-C or `kill %1`
//! ends it as they would end the command. The watchdog meanwhile takes its own place.

use std::io;
use std::os::fd::OwnedFd;

use rustix::process::Pid;

use crate::cli::CliError;
use crate::cli::run::ipc::{HelperProcess, Start, connect_to_parent};
use crate::cli::run::member::STARTER_NAME;
use crate::cli::run::program;

/// The watchdog's handle of a starter. If it is dropped, the command does not run.
pub(super) struct Starter(HelperProcess);

impl Starter {
    /// Spawns a starter in the process group of this process, and waits until it is ready.
    pub(super) async fn spawn(stdin: OwnedFd) -> Result<Self, CliError> {
        let shares_group = true;
        let mut process = HelperProcess::start(STARTER_NAME, shares_group, stdin)?;
        process.next::<()>().await;
        Ok(Self(process))
    }

    /// Executes the command, and returns its process id. A starter that a signal has ended counts
    /// as a command that this signal has ended.
    pub(super) async fn execute(mut self, start: &Start) -> Result<Pid, CliError> {
        self.0.send(start).await;

        // A successful `exec` closes the socket.
        match self.0.next::<(u8, String)>().await {
            Some((exit_code, message)) => Err(CliError::exit(exit_code, message)),
            None => Ok(self.0.pid),
        }
    }
}

/// The entry point of the starter process.
pub(in crate::cli) async fn run_starter() -> io::Result<()> {
    let (mut watchdog, stdin) = connect_to_parent()?;
    watchdog.send(&()).await;

    if let Some(start) = watchdog.next::<Start>().await {
        let Err(error) = program::execute(&start.command, &start.variables, stdin);
        watchdog.send(&(error.exit_code, error.message)).await;
    }
    Ok(())
}
