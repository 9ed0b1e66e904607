//! `oarlock-jepsen hold-counters`: gives the Go, Python and TypeScript clients access to the fenced
//! counters, through a line protocol on standard input and output.
//!
//! ```text
//! read a 17       returns the value of counter `a`, using fencing token 17
//! write a 17 4    sets it to 4 + 1, and returns `done`
//! ```
//!
//! Both return `refused` if the counter has seen a higher token.

use std::fs::File;
use std::io::{Write, stdin, stdout};
use std::path::{Path, PathBuf};

use clap::Args;

use super::fenced_counter::FencedCounter;

/// The counters of a program in another language.
#[derive(Debug, Args)]
pub(crate) struct CounterServerArgs {
    /// Directory of the counters
    dir: PathBuf,
    /// The language of the program
    language: String,
}

/// Path of a marker file that is created when a client in this language first writes a counter.
pub(super) fn evidence(dir: &Path, language: &str) -> PathBuf {
    dir.join(format!("wrote-{language}"))
}

impl CounterServerArgs {
    /// Serves one request per line until the client closes standard input.
    pub(crate) async fn serve(&self) -> Result<String, String> {
        let mut has_written = false;
        for line in stdin().lines().map_while(Result::ok) {
            let response = self.step(&line).await.map_err(|error| format!("`{line}`: {error}"))?;
            if response == "done" && !has_written {
                has_written = File::create(evidence(&self.dir, &self.language)).is_ok();
            }
            if writeln!(stdout(), "{response}").is_err() {
                break;
            }
        }
        Ok(String::new())
    }

    async fn step(&self, line: &str) -> std::io::Result<String> {
        let words: Vec<&str> = line.split(' ').collect();
        let number = |word: &str| word.parse::<u64>().map_err(std::io::Error::other);
        let rejected = || "refused".to_owned();
        match *words {
            ["read", name, token] => {
                let value = FencedCounter::open(&self.dir, name)?.read(number(token)?).await?;
                Ok(value.map_or_else(rejected, |value| value.to_string()))
            }
            ["write", name, token, was] => {
                let store = FencedCounter::open(&self.dir, name)?;
                let is_done = store.write(number(token)?, number(was)?).await?;
                Ok(if is_done { "done".to_owned() } else { rejected() })
            }
            _ => Err(std::io::Error::other("no step")),
        }
    }
}
