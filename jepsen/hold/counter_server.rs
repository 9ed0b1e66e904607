//! Keeps the counters for a program in another language, which writes its steps to standard input.
//!
//! ```text
//!   read a 17       the value of the counter `a`, for the holder with token 17
//!   write a 17 4    sets it to one more than 4, and answers `done`
//! ```
//!
//! Both answer `refused` if a higher token was here before.

use std::fs::File;
use std::io::{Write, stdin, stdout};
use std::path::{Path, PathBuf};

use clap::Args;

use super::fenced_counter::Store;

/// The counters of a program in another language.
#[derive(Debug, Args)]
pub(crate) struct Counters {
    /// Directory of the counters
    dir: PathBuf,
    /// The language of the program
    language: String,
}

/// A file that exists once a program in this language has written.
pub(super) fn evidence(dir: &Path, language: &str) -> PathBuf {
    dir.join(format!("wrote-{language}"))
}

impl Counters {
    /// Answers each line, until standard input ends with the program.
    pub(crate) async fn serve(&self) -> Result<String, String> {
        let mut has_written = false;
        for line in stdin().lines().map_while(Result::ok) {
            let answer = self.step(&line).await.map_err(|error| format!("`{line}`: {error}"))?;
            if answer == "done" && !has_written {
                has_written = File::create(evidence(&self.dir, &self.language)).is_ok();
            }
            if writeln!(stdout(), "{answer}").is_err() {
                break;
            }
        }
        Ok(String::new())
    }

    async fn step(&self, line: &str) -> std::io::Result<String> {
        let words: Vec<&str> = line.split(' ').collect();
        let number = |word: &str| word.parse::<u64>().map_err(std::io::Error::other);
        let refused = || "refused".to_owned();
        match *words {
            ["read", name, token] => {
                let value = Store::open(&self.dir, name)?.read(number(token)?).await?;
                Ok(value.map_or_else(refused, |value| value.to_string()))
            }
            ["write", name, token, was] => {
                let store = Store::open(&self.dir, name)?;
                let is_done = store.write(number(token)?, number(was)?).await?;
                Ok(if is_done { "done".to_owned() } else { refused() })
            }
            _ => Err(std::io::Error::other("no step")),
        }
    }
}
