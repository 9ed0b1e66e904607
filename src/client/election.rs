//! Leader election: the leader holds an exclusive lock, its token is the term, and a watch reports changes.

use std::fmt;
use std::time::Duration;

use crate::client::Client;
use crate::error::ClientError;
use crate::guard::{LockGuard, UntilLost};
use crate::lock::LockBuilder;
use crate::watch::Watch;
use crate::wire::Holder;

/// The office of a leader. Dropping it resigns, as [`LockGuard`] describes.
#[derive(Debug)]
#[must_use = "a leader resigns when its leadership is dropped"]
pub struct Leadership(LockGuard);

impl LockBuilder {
    /// Stands for election under the name of this lock, and waits until this program leads, however long that
    /// takes. Observers see the owner and the metadata of the builder, such as an address.
    ///
    /// An error ends the candidacy. [`ClientError::Refused`] needs a change, and after any other error the
    /// program may stand again.
    pub async fn campaign(self) -> Result<Leadership, ClientError> {
        self.wait(Duration::MAX).acquire().await.map(Leadership)
    }
}

impl Leadership {
    /// The term: each later leader has a greater one. Send it with everything that a leader writes, and let the
    /// target refuse smaller ones.
    pub fn term(&self) -> u64 {
        self.0.token()
    }

    /// Completes when this program has to stop leading, before another one can lead.
    pub fn lost(&self) -> UntilLost {
        self.0.lost()
    }

    /// The lock behind the office.
    pub fn lock(&self) -> &LockGuard {
        &self.0
    }

    /// Resigns, so that the next candidate leads at once.
    pub async fn resign(self) -> Result<(), ClientError> {
        self.0.release().await
    }
}

/// Follows who leads. Made by [`Client::observe`].
pub struct Observer<'a> {
    client: &'a Client,
    name: String,
    watch: Watch<'a>,
    /// Whether something may have changed since the lock was last read.
    is_stale: bool,
    /// The term that was returned last; 0 stands for no leader.
    returned_term: Option<u64>,
}

impl fmt::Debug for Observer<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Observer").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Client {
    /// Follows who leads under the name of a lock.
    pub fn observe(&self, name: impl Into<String>) -> Observer<'_> {
        let name = name.into();
        let watch = self.watch(&name, None);
        Observer { client: self, name, watch, is_stale: true, returned_term: None }
    }
}

impl Observer<'_> {
    /// Returns the leader at once when first called, and then after each change; `None` while there is none.
    /// Leaders that follow each other quickly may be left out, but never the last one. After an error it can be
    /// called again.
    pub async fn next(&mut self) -> Result<Option<Holder>, ClientError> {
        loop {
            // The watch is open before the lock is read, so that no change falls in between.
            if self.is_stale && self.watch.is_open() {
                let lock = self.client.inspect(&self.name, false).await?;
                self.is_stale = false;
                let leader = lock.holders.into_iter().next();
                let term = leader.as_ref().map_or(0, |leader| leader.token);
                if self.returned_term.replace(term) != Some(term) {
                    return Ok(leader);
                }
            }
            match self.watch.advance().await {
                Ok(Some(event)) => {
                    // The watch also has the events of locks whose names are longer.
                    self.is_stale |= event.kind == "gap" || event.data["lock"] == *self.name;
                }
                Ok(None) => self.is_stale = true,
                Err(ClientError::Refused(problem)) if problem.kind == "revision-gone" => {
                    self.watch = self.client.watch(&self.name, None);
                }
                Err(error) => return Err(error),
            }
        }
    }
}
