//! `--as` and `OARLOCK_AS`: the name of a holder whose locks outlive one command.

use clap::Args;
use oarlock_core::ids::Owner;

use crate::cli::Failure;
use crate::cli::flags::checks::meant;

/// The variable that names the holder for all commands of a job.
pub(crate) const VARIABLE: &str = "OARLOCK_AS";

#[derive(Debug, Clone, Args)]
pub(crate) struct OfHolder {
    /// Act as the holder with this name, such as "run 17". Commands with the same name and access token are one holder,
    /// and parallel `oarlock acquire` calls of one holder share the lock [env: `OARLOCK_AS`]
    #[arg(long = "as", id = "as", value_name = "HOLDER", value_parser = holder_name)]
    pub(crate) given: Option<String>,
}

impl OfHolder {
    /// The name that the flag gives, else that of the variable. An empty variable counts as not set.
    pub(crate) fn name(&self) -> Result<Option<String>, Failure> {
        if self.given.is_some() {
            return Ok(self.given.clone());
        }
        let wrong = |why: &str| Failure::usage(format!("{VARIABLE}: {why}"));
        let variable = std::env::var_os(VARIABLE).unwrap_or_default();
        let text = variable.to_str().ok_or_else(|| wrong("it is not UTF-8"))?;
        meant(text).map(|name| holder_name(&name).map_err(|why| wrong(&why))).transpose()
    }
}

/// Reads the name of a holder, which has the limits of an owner.
pub(crate) fn holder_name(given: &str) -> Result<String, String> {
    let name = meant(given).ok_or("the name is empty; is its variable set?")?;
    Owner::new(&name).map_err(|invalid| invalid.0.replace("owner", "holder name"))?;
    Ok(name)
}

/// The failure of a flag or command that has no meaning without a holder.
pub(crate) fn needed_by(what: &str) -> Failure {
    Failure::usage(format!("{what} needs the name of a holder: add --as HOLDER, or set {VARIABLE}"))
}

/// A name as one word of a command that the user can paste into a shell.
pub(crate) fn quoted(name: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/@._-".contains(c);
    if !name.is_empty() && name.chars().all(is_plain) {
        return name.to_owned();
    }
    format!("'{}'", name.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_text_of_one_line_that_is_not_empty() {
        assert_eq!(holder_name(" PR 12: $(fix)\r\n").as_deref(), Ok("PR 12: $(fix)"));
        for wrong in ["", " ", "a\nb", &"x".repeat(257)] {
            assert!(holder_name(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn a_name_in_advice_is_one_word_of_a_shell() {
        assert_eq!(quoted("ann@vm"), "ann@vm");
        assert_eq!(quoted("it's $(x)"), r"'it'\''s $(x)'");
    }
}
