//! Detects a freeze whose name lacks the trailing slash of a prefix.
//!
//! `oarlock freeze prod` freezes the one lock `prod`, and `prod/web` can still be acquired. That may
//! be intended, so the command warns only if the cluster knows a lock under `prod/`.

use std::time::Duration;

use oarlock_client::Client;
use tokio::time::timeout;

use crate::cli::flags::warning::warn;

/// Maximum time by which all lookups together may delay a command.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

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

/// Returns a lock under the prefix. Listings omit free locks, so it also searches the history.
async fn lock_under(client: &Client, prefix: &str) -> Option<String> {
    let listed = client.list_visible(prefix, 1, None).await.ok()?.page.locks.pop();
    match listed {
        Some(lock) => Some(lock.lock),
        None => Some(client.recent_grants(prefix).await.ok()?.grants.pop()?.lock),
    }
}
