//! Fencing for HTTP services: requests of a client that lost its lock are refused.
//!
//! A client sends the token of its grant in the header `Oarlock-Token`. The service remembers the newest token of the
//! lock, and answers smaller ones with a problem (RFC 9457) that names it:
//!
//! ```
//! use oarlock_client::fence::{FenceLayer, Fences};
//!
//! # fn main() -> std::io::Result<()> {
//! # let directory = tempfile::tempdir()?;
//! # let path = directory.path().join("tokens.json");
//! let layer = FenceLayer::new("ledger", Fences::in_file(path)?);
//! // With axum: `Router::new().route("/ledger", get(read).put(write)).layer(layer)`
//! # let _ = layer;
//! # Ok(())
//! # }
//! ```
//!
//! This holds for locks in the mode `exclusive`, whose tokens grow from holder to holder. Shared holders and holders
//! of permits work at the same time with different tokens.
//!
//! A service knows only the tokens that it has seen. So a client sends its token also with the request that reads what it
//! will write: until then, the former holder can change it.
//!
//! The check stands before the service. A request that passed it goes on when a newer holder arrives: where both write
//! the same rows, check the token in the transaction as well.

mod file;
mod layer;

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use oarlock_core::limits::TOKEN_MAX;

use self::file::TokenFile;
pub use self::layer::{FenceLayer, FenceService, TOKEN_HEADER};

/// The newest token of each lock that a service has seen. Clones share them.
///
/// Every name that is checked stays in memory: take the names from the program, not from requests.
#[derive(Debug, Clone)]
pub struct Fences(Arc<KnownTokens>);

#[derive(Debug)]
struct KnownTokens {
    /// Held for a look or a change, never while the file is written.
    newest: Mutex<BTreeMap<String, u64>>,
    /// Held while it is written, which puts the changes of the tokens in an order.
    file: Mutex<Option<TokenFile>>,
}

impl Fences {
    /// Keeps the tokens in memory. After a restart of the service a former holder is accepted until a newer one
    /// has called.
    pub fn in_memory() -> Self {
        Self::new(BTreeMap::new(), None)
    }

    /// Keeps the tokens in a file, which is made if it does not exist, and locked against a second process.
    pub fn in_file(path: impl Into<PathBuf>) -> io::Result<Self> {
        let (file, newest) = TokenFile::open(path.into())?;
        Ok(Self::new(newest, Some(file)))
    }

    fn new(newest: BTreeMap<String, u64>, file: Option<TokenFile>) -> Self {
        Self(Arc::new(KnownTokens { newest: Mutex::new(newest), file: Mutex::new(file) }))
    }

    /// The newest token of a lock, if one was ever shown.
    pub fn newest(&self, lock: &str) -> Option<u64> {
        held(&self.0.newest).get(lock).copied()
    }

    /// Accepts the newest token of a lock and greater ones, which it remembers. With a file, the first call with a
    /// greater token returns after the file is synced; async programs call [`Self::admit`] instead.
    pub fn check(&self, lock: &str, token: Option<&str>) -> Result<u64, Refused> {
        let (token, is_known) = self.compare(lock, token)?;
        if is_known { Ok(token) } else { self.remember(lock, token) }
    }

    /// [`Self::check`] for async programs: writes the file on a thread for blocking work.
    pub async fn admit(&self, lock: &str, token: Option<&str>) -> Result<u64, Refused> {
        let (token, is_known) = self.compare(lock, token)?;
        if is_known {
            return Ok(token);
        }
        let fences = self.clone();
        let name = lock.to_owned();
        let remembered = tokio::task::spawn_blocking(move || fences.remember(&name, token)).await;
        remembered.unwrap_or_else(|error| {
            Err(self.refused(lock, Flaw::NotRemembered(io::Error::other(error).to_string())))
        })
    }

    /// Reads a token, and says whether it is the newest one already.
    fn compare(&self, lock: &str, token: Option<&str>) -> Result<(u64, bool), Refused> {
        let Some(text) = token.map(str::trim).filter(|text| !text.is_empty()) else {
            return Err(self.refused(lock, Flaw::Missing));
        };
        let is_plain = text.bytes().all(|byte| byte.is_ascii_digit());
        // A token above the greatest would lock out all holders.
        let token = text.parse().ok().filter(|token| is_plain && (1..=TOKEN_MAX).contains(token));
        let Some(token) = token else { return Err(self.refused(lock, Flaw::Malformed)) };
        match self.newest(lock) {
            Some(newest) if token < newest => Err(self.refused(lock, Flaw::Stale(token))),
            newest => Ok((token, newest == Some(token))),
        }
    }

    fn remember(&self, lock: &str, token: u64) -> Result<u64, Refused> {
        let file = held(&self.0.file);
        let mut all = held(&self.0.newest).clone();
        if all.get(lock).is_some_and(|newest| token < *newest) {
            return Err(self.refused(lock, Flaw::Stale(token)));
        }
        all.insert(lock.to_owned(), token);
        if let Some(file) = file.as_ref() {
            let written = file.write(&all);
            written.map_err(|error| self.refused(lock, Flaw::NotRemembered(error.to_string())))?;
        }
        *held(&self.0.newest) = all;
        Ok(token)
    }

    fn refused(&self, lock: &str, flaw: Flaw) -> Refused {
        Refused { lock: lock.to_owned(), flaw, newest: self.newest(lock) }
    }
}

/// The tokens are whole at every moment, so a panic elsewhere does not spoil them.
fn held<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Why a request may not act under a lock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refused {
    /// The name of the lock.
    pub lock: String,
    /// What is wrong with the token.
    pub flaw: Flaw,
    /// The newest token of the lock that is known here.
    pub newest: Option<u64>,
}

/// What is wrong with a token.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Flaw {
    /// There is none.
    Missing,
    /// It is not a whole number from 1 to 2^53 - 1.
    Malformed,
    /// A newer holder was here.
    Stale(u64),
    /// It is good, and the file could not be written. Nothing is accepted that a restart would forget.
    NotRemembered(String),
}

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lock = &self.lock;
        match &self.flaw {
            Flaw::Missing => write!(f, "the token of `{lock}` is missing")?,
            Flaw::Malformed => write!(f, "the token of `{lock}` is malformed")?,
            Flaw::Stale(token) => write!(f, "token {token} of `{lock}` is stale")?,
            Flaw::NotRemembered(why) => {
                write!(f, "the token of `{lock}` could not be written to disk ({why})")?;
            }
        }
        match self.newest {
            Some(newest) => write!(f, "; the newest is {newest}"),
            None => write!(f, "; none is known here yet"),
        }
    }
}

impl std::error::Error for Refused {}
