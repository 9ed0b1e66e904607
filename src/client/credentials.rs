//! The identity of a client, which a program may renew while it runs: access tokens and certificates end.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::identity::{Identity, Source};
use crate::time::{ms, since_boot};

/// How old the identity of a client that sends requests may be.
const FRESH: Duration = Duration::from_secs(5);
/// How long a call waits for the source of a new identity. A disk that hangs must not hold it up.
const READ_MAX: Duration = Duration::from_secs(1);

pub(crate) struct Credentials {
    present: Arc<Present>,
    source: Option<Source>,
    /// When the source was asked last, in milliseconds since boot.
    asked_at_ms: AtomicU64,
    /// Calls that were refused at the same time ask once.
    turn: tokio::sync::Mutex<()>,
}

struct Present {
    // The standard mutex: it is never held across an await.
    identity: Mutex<Identity>,
    /// Whether the source works on an answer.
    is_asked: AtomicBool,
}

/// Notes the end of a question, also if the source panics.
struct Asking(Arc<Present>);

impl Drop for Asking {
    fn drop(&mut self) {
        self.0.is_asked.store(false, Relaxed);
    }
}

impl Present {
    fn identity(&self) -> MutexGuard<'_, Identity> {
        self.identity.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Credentials {
    pub(crate) fn new(mut identity: Identity) -> Self {
        let source = identity.source.take();
        let identity = Mutex::new(identity);
        let is_asked = AtomicBool::new(false);
        let present = Arc::new(Present { identity, is_asked });
        let asked_at_ms = ms(since_boot()).into();
        let turn = tokio::sync::Mutex::default();
        Self { present, source, asked_at_ms, turn }
    }

    pub(crate) fn get(&self) -> Identity {
        self.present.identity().clone()
    }

    /// Grows with each new identity.
    pub(crate) fn number(&self) -> u64 {
        self.present.identity().number
    }

    /// Whether the program may get another identity.
    pub(crate) fn can_change(&self) -> bool {
        self.source.is_some()
    }

    /// Whether it is time to ask the source again.
    pub(crate) fn is_old(&self) -> bool {
        let age_ms = ms(since_boot()).saturating_sub(self.asked_at_ms.load(Relaxed));
        self.source.is_some() && age_ms >= ms(FRESH)
    }

    /// Asks the source. Returns whether there is a newer identity than the one with that number.
    pub(crate) async fn renewed(&self, known: u64) -> bool {
        let Some(source) = &self.source else { return false };
        let _turn = self.turn.lock().await;
        if self.number() == known && !self.present.is_asked.swap(true, Relaxed) {
            self.asked_at_ms.store(ms(since_boot()), Relaxed);
            let source = Arc::clone(source);
            let asking = Asking(Arc::clone(&self.present));
            // A late answer counts for the next call.
            let asked = spawn_blocking(move || {
                let Some(mut new) = source() else { return };
                let mut identity = asking.0.identity();
                if new.mark != identity.mark {
                    new.number = identity.number + 1;
                    new.source = None;
                    *identity = new;
                }
            });
            let _ = timeout(READ_MAX, asked).await;
        }
        self.number() != known
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(text: &str) -> Identity {
        Identity::default().with_token(text).expect("a token")
    }

    #[tokio::test]
    async fn another_identity_is_told_from_the_same_one() {
        let next = Arc::new(Mutex::new("oarkey1-a"));
        let source = Arc::clone(&next);
        let identity = token("oarkey1-a").renewed_by(move || {
            let text = *source.lock().expect("one");
            assert!(!text.is_empty(), "the source panics");
            Some(token(text))
        });
        let credentials = Credentials::new(identity);
        let bearer = || credentials.get().bearer().map(str::to_owned);
        assert!(!credentials.is_old() && !credentials.renewed(0).await, "it is the same one");
        *next.lock().expect("one") = "";
        assert!(!credentials.renewed(0).await);
        next.clear_poison();
        *next.lock().expect("one") = "oarkey1-b";
        // Both were refused with the first one.
        assert!(credentials.renewed(0).await && credentials.renewed(0).await);
        assert_eq!(bearer().as_deref(), Some("Bearer oarkey1-b"));
        assert!(!credentials.renewed(1).await, "there is no other one");
    }
}
