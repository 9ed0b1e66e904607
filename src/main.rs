//! The entry point of the `oarlock` binary.

use std::process::ExitCode;

fn main() -> ExitCode {
    oarlock::cli::main()
}
