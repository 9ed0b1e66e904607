//! The scope of a freeze: one lock, a prefix that ends in a slash, or `/` for all locks.
//!
//! The slash is easy to forget. `oarlock freeze prod` freezes the one lock `prod`, and `prod/web`
//! can still be acquired. That may be intended, so the command warns only if the cluster knows a
//! lock under `prod/`.

use std::time::Duration;

use oarlock_client::{Client, ListOptions};
use tokio::time::timeout;

use crate::cli::flags::warning::warn;

/// Maximum time by which all lookups together may delay a command.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns true if a freeze or an exception of `scope` applies to `lock`.
pub(crate) fn covers(scope: &str, lock: &str) -> bool {
    scope == "/" || scope == lock || (scope.ends_with('/') && lock.starts_with(scope))
}

/// Returns true if a freeze of `scope` applies to `lock`, and none of its exceptions does.
pub(crate) fn blocks(scope: &str, exceptions: &[String], lock: &str) -> bool {
    covers(scope, lock) && !exceptions.iter().any(|exception| covers(exception, lock))
}

/// Returns true if a freeze of `scope` can affect a lock whose name starts with `prefix`. For the
/// prefix `prod/eu/`, that is true of both `prod/eu/web` and `prod/`.
pub(crate) fn overlaps(scope: &str, prefix: &str) -> bool {
    scope.starts_with(prefix) || covers(scope, prefix)
}

/// Warns about each name of a freeze or an exception that has locks under it. Errors are ignored,
/// because the caller may lack the permission to list locks.
pub(crate) async fn warn_of_missing_slash(client: &Client, names: &[String]) {
    let lookups = async {
        for name in names.iter().filter(|name| !name.ends_with('/')) {
            if let Some(lock) = lock_under(client, &format!("{name}/")).await {
                warn(&format!(
                    "`{name}` is one lock, and does not include `{lock}`; for all locks under it, \
                     write `{name}/`"
                ));
            }
        }
    };
    let _ = timeout(LOOKUP_TIMEOUT, lookups).await;
}

/// Warns if `oarlock thaw` has lifted nothing, because the freeze has a final slash that `name` lacks.
pub(super) async fn warn_of_frozen_prefix(client: &Client, name: &str) {
    let prefix = format!("{name}/");
    if let Ok(Ok(listing)) = timeout(LOOKUP_TIMEOUT, client.freezes(&prefix)).await
        && listing.freezes.iter().any(|freeze| freeze.name == prefix)
    {
        warn(&format!(
            "`{name}` is one lock, and `{prefix}` is still frozen; to lift that freeze, write `{prefix}`"
        ));
    }
}

/// Returns a lock under the prefix, or `None` if there is none or a request fails.
async fn lock_under(client: &Client, prefix: &str) -> Option<String> {
    let mut listing = client
        .list(prefix, ListOptions { limit: Some(1), partial: true, ..ListOptions::default() })
        .await
        .ok()?;
    if let Some(lock) = listing.locks.pop() {
        return Some(lock.lock);
    }

    // Listings omit free locks, which only the history knows.
    let mut history = client.recent_grants(prefix).await.ok()?;
    let grant = history.grants.pop()?;
    Some(grant.lock)
}
