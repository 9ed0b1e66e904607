//! Stands in for the user's work in Rust. README.md in the parent directory describes its steps.

use std::io::{self, Write as _};
use std::time::Duration;
use std::{env, fs};

/// Works until it is ordered to finish or to fail, or until its future is dropped.
pub async fn run(token: u64) -> io::Result<()> {
    loop {
        record("step", token)?;
        tokio::time::sleep(Duration::from_millis(200)).await;
        match fs::read_to_string(variable("TRIAL_ORDER"))?.trim() {
            "finish" => return record("done", token),
            "fail" => {
                record("failed", token)?;
                return Err(io::Error::other("the work failed"));
            }
            _ => {}
        }
    }
}

fn record(event: &str, token: u64) -> io::Result<()> {
    let line = format!("{} {event} {token}\n", variable("TRIAL_COPY"));
    fs::File::options().append(true).open(variable("TRIAL_JOURNAL"))?.write_all(line.as_bytes())
}

fn variable(name: &str) -> String {
    env::var(name).expect("the harness sets the variable")
}
