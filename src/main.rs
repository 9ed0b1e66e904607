//! The binary: arguments to the command line.

use std::process::ExitCode;

fn main() -> ExitCode {
    oarlock::cli::main()
}
