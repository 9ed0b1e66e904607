//! Keeps a current ID token (a JWT) of GitHub Actions.
//!
//! GitHub's ID tokens last five minutes, which is less than many deployments. A thread therefore
//! fetches a new one after half of that time. Requests only read the latest token, so an issuer that
//! is down or hangs cannot delay a renewal. The cluster accepts an expired token for leases and
//! waits that already exist. If it rejects a token as expired, for example because the issuer has
//! retired its key, the thread fetches the next one early.
//!
//! The thread has its own runtime, because an identity can be created outside of a runtime, and can
//! outlive one.

use std::convert::Infallible;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use hyper::header::HeaderValue;
use tokio::runtime::Builder;
use tokio::sync::{Notify, oneshot};
use tokio::time::sleep;

use crate::clock::{since_boot, sleep_until};
use crate::error::IdTokenError;

/// Backoff after the first failed fetch. It doubles up to [`BACKOFF_MAX`].
const BACKOFF_MIN: Duration = Duration::from_millis(250);
/// A fetch that hangs for 5 s and this backoff together take less than 10 s, which bounds the
/// recovery from an outage of the issuer.
const BACKOFF_MAX: Duration = Duration::from_secs(4);
/// Maximum number of attempts to fetch the first token.
const FIRST_ATTEMPTS_MAX: u32 = 5;
/// Time after which no further attempt to fetch the first token starts.
const FIRST_RETRIES_FOR: Duration = Duration::from_secs(12);
/// Bounds of the time between two refreshes, whatever lifetime a token claims.
const REFRESH_MIN: Duration = Duration::from_millis(500);
const REFRESH_MAX: Duration = Duration::from_hours(1);

/// An ID token that the issuer has just returned.
pub(crate) struct IdToken {
    /// The `Authorization` header that presents the token.
    pub(crate) authorization: HeaderValue,
    pub(crate) lifetime: Duration,
}

/// The latest ID token, which a background thread refreshes until this value is dropped.
pub(crate) struct RefreshedIdToken {
    state: Arc<Mutex<RefreshState>>,
    rejections: Arc<Notify>,
    _stop_guard: oneshot::Sender<Infallible>,
}

#[derive(Default)]
struct RefreshState {
    authorization: Option<HeaderValue>,
    /// The error of the last refresh, if it failed.
    error: Option<IdTokenError>,
}

fn lock(state: &Mutex<RefreshState>) -> MutexGuard<'_, RefreshState> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

impl RefreshedIdToken {
    /// Starts the thread, and blocks until `fetch` has returned the first token.
    pub(crate) fn start(
        fetch: impl AsyncFn() -> Result<IdToken, IdTokenError> + Send + 'static,
    ) -> Result<Self, IdTokenError> {
        let state = Arc::<Mutex<RefreshState>>::default();
        let (stop_guard, stopped) = oneshot::channel();
        let (report, first) = sync_channel(1);
        let shared = Arc::clone(&state);
        let rejections = Arc::<Notify>::default();
        let rejected = Arc::clone(&rejections);
        let run = move || {
            let Ok(runtime) = Builder::new_current_thread().enable_all().build() else { return };
            runtime.block_on(async {
                tokio::select! {
                    _ = stopped => {}
                    () = keep_fresh(&fetch, &shared, &rejected, report) => {}
                }
            });
        };
        // A failure drops `report`, which is detected below.
        let _ = std::thread::Builder::new().name("oarlock-id-token".to_owned()).spawn(run);
        first.recv().map_err(|_| {
            IdTokenError::transient("cannot start the thread that fetches ID tokens")
        })??;
        Ok(Self { state, rejections, _stop_guard: stop_guard })
    }

    /// Returns the header with the latest token, unless that is `known`.
    pub(crate) fn newer_than(&self, known: Option<&HeaderValue>) -> Option<HeaderValue> {
        lock(&self.state).authorization.as_ref().filter(|latest| Some(*latest) != known).cloned()
    }

    /// Reports that the cluster has rejected a token as expired.
    pub(crate) fn refresh_early(&self) {
        self.rejections.notify_waiters();
    }

    /// The error of the last refresh, if it failed.
    pub(crate) fn error(&self) -> Option<IdTokenError> {
        lock(&self.state).error.clone()
    }
}

/// Fetches tokens until it is cancelled. Returns if there is no first token.
async fn keep_fresh(
    fetch: &impl AsyncFn() -> Result<IdToken, IdTokenError>,
    state: &Mutex<RefreshState>,
    rejections: &Notify,
    report_first: SyncSender<Result<(), IdTokenError>>,
) {
    let mut report_first = Some(report_first);
    let started = since_boot();
    let mut failures = 0_u32;
    let mut was_early = false;
    loop {
        let error = match fetch().await {
            Ok(IdToken { authorization, lifetime }) => {
                // This future sees every rejection from now on, even before it is polled.
                let rejection = rejections.notified();
                *lock(state) = RefreshState { authorization: Some(authorization), error: None };
                if let Some(report) = report_first.take() {
                    let _ = report.send(Ok(()));
                }
                failures = 0;
                let due = since_boot() + (lifetime / 2).clamp(REFRESH_MIN, REFRESH_MAX);
                // If the cluster rejects the new tokens too, the issuer must not be flooded.
                let pause = sleep(if was_early { BACKOFF_MAX } else { REFRESH_MIN });
                was_early = tokio::select! {
                    () = sleep_until(due) => false,
                    _ = async { tokio::join!(pause, rejection) } => true,
                };
                continue;
            }
            Err(error) => error,
        };
        let backoff = BACKOFF_MIN.saturating_mul(2_u32.saturating_pow(failures)).min(BACKOFF_MAX);
        failures = failures.saturating_add(1);
        let is_final = !error.is_transient()
            || failures >= FIRST_ATTEMPTS_MAX
            || since_boot() + backoff > started + FIRST_RETRIES_FOR;
        if let Some(report) = report_first.take_if(|_| is_final) {
            let _ = report.send(Err(error));
            return;
        }
        lock(state).error = Some(error);
        sleep(backoff).await;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use tokio::time::{Instant, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn rejections_cause_early_refreshes_at_limited_rate() {
        let started = Instant::now();
        let fetch_times = RefCell::new(Vec::new());
        let fetch = async || {
            fetch_times.borrow_mut().push(started.elapsed().as_secs());
            let authorization = HeaderValue::from_static("Bearer retired");
            Ok(IdToken { authorization, lifetime: Duration::from_hours(2) })
        };
        let state = Mutex::default();
        let rejections = Notify::new();
        let (report, _first) = sync_channel(1);
        let mut refreshes = std::pin::pin!(keep_fresh(&fetch, &state, &rejections, report));
        for _ in 0..100 {
            assert!(timeout(Duration::from_millis(100), &mut refreshes).await.is_err());
            rejections.notify_waiters();
        }
        assert_eq!(*fetch_times.borrow(), [0, 0, 4, 8]);
    }

    #[tokio::test(start_paused = true)]
    async fn id_token_is_fetched_soon_after_long_issuer_outage() {
        let fetch_times = RefCell::new(Vec::new());
        let fetch = async || {
            fetch_times.borrow_mut().push(Instant::now());
            if fetch_times.borrow().len() > 1 {
                sleep(Duration::from_secs(5)).await;
                return Err(IdTokenError::transient("no response"));
            }
            let authorization = HeaderValue::from_static("Bearer first");
            Ok(IdToken { authorization, lifetime: Duration::ZERO })
        };
        let state = Mutex::default();
        let (report, _first) = sync_channel(1);
        // The first refresh is timed by the real clock, so the paused one may run far ahead.
        let rejections = Notify::new();
        let mut refreshes = std::pin::pin!(keep_fresh(&fetch, &state, &rejections, report));
        while fetch_times.borrow().len() < 500 {
            assert!(timeout(Duration::from_mins(1), &mut refreshes).await.is_err());
        }
        for pair in fetch_times.borrow()[1..].windows(2) {
            assert!(pair[1] - pair[0] < Duration::from_secs(10), "{:?}", pair[1] - pair[0]);
        }
    }
}
