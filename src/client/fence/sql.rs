//! Fencing in SQL databases, with any driver.
//!
//! Install [`Database::schema`] once. Start each transaction under a lock with
//! [`Database::check_statement`], and pass its error to [`TokenError::from_error`]:
//!
//! ```
//! use oarlock_client::fence::sql::{Database, TokenError};
//!
//! /// `execute` stands for the driver's function that runs a statement with parameters.
//! fn may_write(
//!     execute: impl Fn(&str, &str, i64) -> std::io::Result<()>,
//!     token: u64,
//! ) -> std::io::Result<bool> {
//!     match execute(Database::Sqlite.check_statement(), "ledger", token.cast_signed()) {
//!         Ok(()) => Ok(true),
//!         Err(error) if TokenError::from_error(&error) == Some(TokenError::Stale) => Ok(false),
//!         Err(error) => Err(error),
//!     }
//! }
//! ```

use std::error::Error;
use std::fmt;

/// A database for which this crate ships a fencing check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Database {
    /// `PostgreSQL` 9.5 or later.
    Postgresql,
    /// `SQLite` 3.24 or later.
    Sqlite,
}

impl Database {
    /// The script that installs or updates the check. It has multiple statements, and may run
    /// repeatedly.
    pub fn schema(self) -> &'static str {
        match self {
            Self::Postgresql => include_str!("postgresql.sql"),
            Self::Sqlite => include_str!("sqlite.sql"),
        }
    }

    /// The statement that checks and records a fencing token. Its parameters are the lock name and
    /// the fencing token as a 64-bit integer. Roll the transaction back if it fails.
    pub fn check_statement(self) -> &'static str {
        match self {
            Self::Postgresql => "SELECT oarlock_fence($1::text, $2::bigint)",
            Self::Sqlite => "INSERT INTO oarlock_fence VALUES (?1, ?2)",
        }
    }
}

/// The database rejected a fencing token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum TokenError {
    /// The database has seen a greater token: another client has held the lock since.
    Stale,
    /// The token or the lock name is missing or malformed.
    Malformed,
}

impl TokenError {
    /// Recognizes a rejected token in a driver's error or in one of its sources. Returns `None` for
    /// any other failure, such as a serialization conflict.
    pub fn from_error(error: &(dyn Error + 'static)) -> Option<Self> {
        std::iter::successors(Some(error), |&error| error.source())
            .find_map(|error| Self::from_message(&error.to_string()))
    }

    /// Recognizes the messages of the current scripts and of all earlier ones.
    fn from_message(message: &str) -> Option<Self> {
        // Every message of the scripts has this marker. A driver may put its own text before it.
        let (_, text) = message.split_once("oarlock: ")?;

        // The state follows the lock name, which may contain any text, so search from the end.
        if let Some((state, _)) = text.rsplit_once(", the newest is ")
            && state.ends_with(" is stale")
        {
            return Some(Self::Stale);
        }

        let prefixes = ["missing ", "malformed ", "the token of lock ", "the name of the lock "];
        let is_malformed = prefixes.iter().any(|prefix| text.starts_with(prefix));
        if is_malformed { Some(Self::Malformed) } else { None }
    }
}

impl fmt::Display for TokenError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Stale => "stale fencing token: another client has held the lock; stop working",
            Self::Malformed => "the fencing token or the lock name is missing or malformed",
        })
    }
}

impl Error for TokenError {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_error_of_sqlite_script_is_recognized() {
        let raised = Database::Sqlite.schema().split("RAISE(ABORT, '").skip(1);
        let kinds: Vec<_> =
            raised.filter_map(|rest| TokenError::from_message(rest.split('\'').next()?)).collect();
        let malformed = TokenError::Malformed;
        assert_eq!(kinds, [malformed, malformed, malformed, TokenError::Stale]);
    }

    #[test]
    fn errors_of_released_scripts_are_recognized() {
        let stale = Some(TokenError::Stale);
        for (message, kind) in [
            ("ERROR: oarlock: token 4 of lock \"a\" is stale, the newest is 5", stale),
            ("bad JSON path: 'oarlock: the token of lock \"a\" is stale, the newest is 5'", stale),
            (
                "oarlock: the token of lock \"a\" is missing, the newest is 5",
                Some(TokenError::Malformed),
            ),
            ("could not serialize access due to concurrent update", None),
        ] {
            assert_eq!(TokenError::from_error(&std::io::Error::other(message)), kind, "{message}");
        }
    }
}
