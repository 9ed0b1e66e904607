//! Slows `oarlock freeze --apply` down to the caller's quota of requests per second.
//!
//! Each entry is a request, and every run sends all of them. Without waiting, a file with more
//! entries than the quota would pass its dry run, and then fail at the same entry in every run.

use std::time::Duration;

use oarlock_client::ClientError;
use tokio::time::sleep;

/// A node lets an identity save up the requests of one second, so this wait loses no throughput.
const BACKOFF: Duration = Duration::from_millis(500);
/// Bounds the wait for one request to 30 s, in case other clients of the identity use up the quota.
const RETRIES_MAX: usize = 60;

/// Sends a request, and sends it again while a quota rejects it.
///
/// No field of the rejection distinguishes a rate from other quotas. `preflight` has checked
/// those, so they reject a request only if another client has used them up since.
pub(super) async fn paced<T, F: Future<Output = Result<T, ClientError>>>(
    request: impl Fn() -> F,
) -> Result<T, ClientError> {
    for _ in 0..RETRIES_MAX {
        match request().await {
            Err(error) if is_over_quota(&error) => sleep(BACKOFF).await,
            result => return result,
        }
    }

    // The result of the last attempt is final, even if it is another rejection.
    request().await
}

fn is_over_quota(error: &ClientError) -> bool {
    matches!(error, ClientError::Refused(problem) if problem.kind == "quota-exceeded")
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::ready;

    use oarlock_client::wire::Problem;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn quota_rejection_is_retried_whatever_its_wording() {
        for (kind, expected) in [("quota-exceeded", RETRIES_MAX + 1), ("forbidden", 1)] {
            let attempts = Cell::new(0_usize);
            let request = || {
                attempts.set(attempts.get() + 1);
                let problem = Problem::new(kind, "", 429, String::new());
                ready(Err::<(), _>(ClientError::Refused(problem.into())))
            };
            assert!(paced(request).await.is_err());
            assert_eq!(attempts.get(), expected);
        }
    }
}
