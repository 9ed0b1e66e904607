//! Starts programs that a test sends signals to.

use std::process::Command;

/// Returns a command that runs `program` with the default action for every signal.
///
/// A shell starts a background job with SIGINT and SIGQUIT ignored, and `nohup` ignores SIGHUP.
/// Children inherit that, and `oarlock` respects it. `env` resets the signals and then execs the
/// program, so the process id is that of the program.
pub(crate) fn with_default_signals(program: &str) -> Command {
    // The `env` of other systems lacks the option, so start the tests in the foreground there.
    if cfg!(not(target_os = "linux")) {
        return Command::new(program);
    }
    let mut command = Command::new("env");
    command.args(["--default-signal", program]);
    command
}
