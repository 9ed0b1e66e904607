//! Reloads the client's identity at run time, because access tokens and certificates expire.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use oarlock_text::jwt;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::auth::identity::{Identity, IdentitySource};
use crate::clock::{ms, since_boot};

/// Age at which an active client reloads its identity.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);
/// Time limit for a reload, so that a hung disk does not block requests.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(1);

/// The client's access token and TLS identity, with an optional source from which they are
/// reloaded. When a node rejects them, the client reloads them, so that they can be rotated without
/// a restart.
pub(crate) struct Credentials {
    current: Arc<CurrentIdentity>,
    source: Option<IdentitySource>,
    /// Time of the last reload, in milliseconds since boot.
    reloaded_at_ms: AtomicU64,
    /// Serializes reloads, so that concurrently rejected requests trigger only one.
    reload_mutex: tokio::sync::Mutex<()>,
}

/// The access token and TLS settings that the client currently presents to nodes. A reload of the
/// credentials replaces them.
struct CurrentIdentity {
    // The standard mutex: it is never held across an await.
    identity: Mutex<Identity>,
    /// Whether a call to the source is in progress.
    is_reloading: AtomicBool,
}

/// Clears the in-progress flag when the source returns or panics.
struct ReloadGuard(Arc<CurrentIdentity>);

impl Drop for ReloadGuard {
    fn drop(&mut self) {
        self.0.is_reloading.store(false, Relaxed);
    }
}

/// Lets a connection report that a node has accepted the identity which opened it.
pub(crate) struct AcceptanceReport {
    current: Arc<CurrentIdentity>,
    generation: u64,
}

impl AcceptanceReport {
    pub(crate) fn send(self) {
        // The acceptance of an earlier identity says nothing about the current one.
        let mut identity = self.current.identity();
        if identity.generation == self.generation {
            identity.jwt_fallback.on_accepted();
        }
    }
}

impl CurrentIdentity {
    /// Locks the identity, and first applies the changes that happen without a reload: a refreshed
    /// ID token, and the end of a fallback.
    fn identity(&self) -> MutexGuard<'_, Identity> {
        let mut identity = self.identity.lock().unwrap_or_else(PoisonError::into_inner);
        identity.use_latest_id_token();
        if identity.jwt_fallback.end_if_due(since_boot) {
            identity.generation += 1;
        }
        identity
    }

    /// Replaces the identity with one that the source has returned, as a new generation.
    fn replace(&self, mut reloaded: Identity) {
        // Most reloads find the same credentials, and a new generation would discard connections.
        let mut identity = self.identity();
        if reloaded.fingerprint == identity.fingerprint {
            return;
        }
        reloaded.generation = identity.generation + 1;

        // The source, which is the callback for reloads, is kept in `Credentials` instead.
        reloaded.source = None;

        // A source that only reloads credentials must not remove the proxy, and one that only
        // reloads certificates must not remove the ID token, which refreshes itself independently
        // of the source.
        if reloaded.proxy.is_none() {
            reloaded.proxy.clone_from(&identity.proxy);
        }
        if reloaded.authorization.is_none() && identity.id_token.is_some() {
            reloaded.authorization.clone_from(&identity.authorization);
            reloaded.id_token = identity.id_token.take();
        }

        // The cluster may not know the key of a new JWT, so keep the last accepted one.
        reloaded.jwt_fallback = std::mem::take(&mut identity.jwt_fallback);
        let old_token = identity.authorization.as_ref();
        reloaded.jwt_fallback.on_new_token(old_token, reloaded.authorization.as_ref());

        *identity = reloaded;
    }
}

impl Credentials {
    pub(crate) fn new(mut identity: Identity) -> Self {
        let source = identity.source.take();
        let current = CurrentIdentity {
            identity: Mutex::new(identity),
            is_reloading: AtomicBool::new(false),
        };
        Self {
            current: Arc::new(current),
            source,
            reloaded_at_ms: ms(since_boot()).into(),
            reload_mutex: tokio::sync::Mutex::default(),
        }
    }

    /// Returns the identity to present. During a fallback, its token is the last accepted JWT.
    pub(crate) fn get(&self) -> Identity {
        let mut identity = self.current.identity().clone();
        if let Some(accepted) = identity.jwt_fallback.presented() {
            identity.authorization = Some(accepted.clone());
        }
        identity
    }

    /// Generation of the current identity; incremented on each change.
    pub(crate) fn generation(&self) -> u64 {
        self.current.identity().generation
    }

    pub(crate) fn acceptance_report(&self, generation: u64) -> AcceptanceReport {
        AcceptanceReport { current: Arc::clone(&self.current), generation }
    }

    /// Returns `None` if the client does not authenticate with a JWT.
    pub(crate) fn last_accepted_jwt(&self) -> Option<String> {
        let identity = self.current.identity();
        let header = identity.jwt_fallback.last_accepted(identity.authorization.as_ref())?;

        // The header has the form `Bearer JWT`.
        let bearer = header.to_str().ok()?;
        jwt::find_all(bearer).next().map(str::to_owned)
    }

    /// Whether the identity has a source that can replace it.
    pub(crate) fn can_change(&self) -> bool {
        self.source.is_some()
    }

    /// Whether a periodic reload is due.
    pub(crate) fn is_reload_due(&self) -> bool {
        let age_ms = ms(since_boot()).saturating_sub(self.reloaded_at_ms.load(Relaxed));
        self.source.is_some() && age_ms >= ms(RELOAD_INTERVAL)
    }

    /// Reacts to the rejection of a generation: reloads the identity, and otherwise starts a
    /// [`JwtFallback`](crate::auth::jwt_fallback::JwtFallback). Returns whether there is now a
    /// newer generation.
    pub(crate) async fn replace_rejected(&self, rejected_generation: u64) -> bool {
        self.reload(rejected_generation).await;
        self.fall_back(rejected_generation)
    }

    /// Starts a fallback if the rejected generation is still current, and there is another JWT.
    /// Returns whether there is now a newer generation.
    pub(crate) fn fall_back(&self, rejected_generation: u64) -> bool {
        let identity = &mut *self.current.identity();

        // A reload or another request has already replaced the rejected identity.
        if identity.generation != rejected_generation {
            return true;
        }

        let has_started =
            identity.jwt_fallback.start(identity.authorization.as_ref(), since_boot());
        if has_started {
            identity.generation += 1;
        }
        has_started
    }

    /// Reloads the identity from its source, a callback that typically reads files. Each change of
    /// the identity starts a new generation. Returns whether there is now one newer than
    /// `known_generation`.
    pub(crate) async fn reload(&self, known_generation: u64) -> bool {
        // Without a source, the identity can still change: an ID token is refreshed in the
        // background, or the client falls back to an earlier JWT.
        let Some(source) = &self.source else { return self.generation() != known_generation };

        // Another request may have replaced the identity while this one waited for the mutex.
        let _serial_guard = self.reload_mutex.lock().await;
        if self.generation() != known_generation {
            return true;
        }

        // An earlier call to the source may have timed out, and still block its thread.
        let is_source_busy = self.current.is_reloading.swap(true, Relaxed);
        if !is_source_busy {
            self.reloaded_at_ms.store(ms(since_boot()), Relaxed);
            let source = Arc::clone(source);

            let reload_guard = ReloadGuard(Arc::clone(&self.current));

            // A result that arrives after the timeout is still stored, for later requests. If no
            // thread can start, this reload is skipped, whereas `spawn_blocking` would panic.
            let (running_guard, finished) = oneshot::channel::<()>();
            let thread = std::thread::Builder::new().name("oarlock-reload".to_owned());
            let _ = thread.spawn(move || {
                // The flag is cleared before the channel closes, because locals drop in reverse.
                let _running_guard = running_guard;
                let reload_guard = reload_guard;
                if let Some(reloaded) = source() {
                    reload_guard.0.replace(reloaded);
                }
            });
            let _ = timeout(RELOAD_TIMEOUT, finished).await;
        }

        self.generation() != known_generation
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(text: &str) -> Identity {
        Identity::default().with_token(text).expect("the token is valid")
    }

    #[tokio::test(start_paused = true)]
    async fn refresh_detects_changed_identity() {
        // A paused clock does not advance during a blocking task, so no reload times out on a slow
        // host.
        let (_test_guard, test_ended) = oneshot::channel::<()>();
        tokio::task::spawn_blocking(move || test_ended.blocking_recv());

        let next = Arc::new(Mutex::new("oarkey1-a"));
        let source = Arc::clone(&next);
        let identity = token("oarkey1-a").renewed_by(move || {
            let text = *source.lock().expect("the source is not poisoned");
            assert!(!text.is_empty(), "the source panics");
            Some(token(text))
        });
        let credentials = Credentials::new(identity);
        let bearer = || credentials.get().bearer().map(str::to_owned);
        assert!(
            !credentials.is_reload_due() && !credentials.reload(0).await,
            "the token is unchanged"
        );
        *next.lock().expect("the source is not poisoned") = "";
        assert!(!credentials.reload(0).await);
        next.clear_poison();
        *next.lock().expect("the source is not poisoned") = "oarkey1-b";
        // Two requests were rejected with generation 0, and both see the new one.
        assert!(credentials.reload(0).await && credentials.reload(0).await);
        assert_eq!(bearer().as_deref(), Some("Bearer oarkey1-b"));
        assert!(!credentials.reload(1).await, "the source has no newer token");
    }
}
