//! Client-side support for named holders.
//!
//! Commands with the same `--as` are one holder and do not exclude each other. A name in
//! `OARLOCK_AS` also reaches scripts that rely on exclusion, so their requests are marked as
//! inherited. The server lets such a request join only a lock that the holder keeps or that an
//! enclosing `oarlock run` holds. Each `run` passes its lease ids down in [`ENCLOSING`] for that.

use std::time::Duration;

use oarlock_client::wire::{HOLDER_KEY, HolderLease, Lease, PastGrant};
use oarlock_client::{Client, ClientError, HolderClient};
use tokio::time::timeout;

use crate::cli::note;
use crate::cli::output::escape::escape_line;

/// The variable with the lease ids of all enclosing `oarlock run` commands, one per line.
pub(crate) const ENCLOSING: &str = "OARLOCK_ENCLOSING_LEASES";
/// Number of past grants that are searched for the latest one of a holder.
const HISTORY_MAX: u32 = 100;
/// Maximum time that this search may delay the command.
const HISTORY_TIMEOUT: Duration = Duration::from_secs(2);
/// The ways in which a grant ends without its holder releasing it.
const LOSSES: [&str; 3] = ["expired", "session-expired", "forced"];

pub(crate) fn enclosing_leases() -> Vec<String> {
    std::env::var(ENCLOSING).unwrap_or_default().lines().map(str::to_owned).collect()
}

/// The leases of a holder on locks, without those of this process.
pub(crate) struct OtherLeases(Vec<HolderLease>);

impl OtherLeases {
    pub(crate) async fn read(holder: &HolderClient, own: &[Lease]) -> Result<Self, ClientError> {
        let mut leases = holder.inspect().await?.map(|state| state.leases).unwrap_or_default();
        let is_own = |it: &HolderLease| own.iter().any(|own| own.lease_id == it.lease.lease_id);
        leases.retain(|it| it.freeze.is_none() && !is_own(it));
        Ok(Self(leases))
    }

    pub(crate) fn on<'a>(&'a self, lock: &'a str) -> impl Iterator<Item = &'a HolderLease> {
        self.0.iter().filter(move |it| it.lease.lock == lock)
    }

    /// Whether the holder keeps the lock, or an enclosing `oarlock run` holds it.
    pub(crate) fn cover(&self, lock: &str) -> bool {
        self.on(lock).any(|it| !it.inside) || self.enclose(lock)
    }

    /// Whether an enclosing `oarlock run` holds the lock.
    pub(crate) fn enclose(&self, lock: &str) -> bool {
        let enclosing = enclosing_leases();
        self.on(lock).any(|it| enclosing.contains(&it.lease.lease_id))
    }

    /// Releases the kept leases on a lock. Commands that run under it keep their own leases.
    pub(crate) async fn release_persistent(
        &self,
        client: &Client,
        lock: &str,
    ) -> Result<(), ClientError> {
        for kept in self.on(lock).filter(|it| !it.inside) {
            client.release(&kept.lease.lease_id).await?;
        }
        Ok(())
    }
}

/// Warns about each lock that the holder had lost before this process acquired it again. This is
/// best effort: without access to the history, it prints nothing.
pub(crate) async fn report_losses(client: &Client, holder: &str, own: &[Lease]) {
    let report = async {
        for lease in own {
            if let Some(text) = loss(client, holder, lease).await {
                note(&format!("oarlock: {}", escape_line(&text)));
            }
        }
    };
    let _ = timeout(HISTORY_TIMEOUT, report).await;
}

async fn loss(client: &Client, name: &str, own: &Lease) -> Option<String> {
    let lock = &own.lock;
    let grants = client.history(lock, Some(own.token), HISTORY_MAX).await.ok()?.grants;
    let has_name = |grant: &PastGrant| grant.metadata.get(HOLDER_KEY).is_some_and(|it| it == name);
    let later_grants = grants.iter().position(has_name)?;
    let previous = &grants[later_grants];
    let how = previous.how.as_deref().filter(|how| LOSSES.contains(how))?;

    let holder = client.holder(name);
    // The same name with another access token is another holder. Older nodes cannot filter.
    if let Ok(history) = holder.history(lock, Some(own.token), HISTORY_MAX).await
        && history.grants.first().is_none_or(|grant| grant.token != previous.token)
    {
        return None;
    }
    // If this process only joined the grant, the holder has recovered the lock earlier.
    if OtherLeases::read(&holder, std::slice::from_ref(own)).await.ok()?.on(lock).next().is_some() {
        return None;
    }
    let others = if later_grants > 0 { ", and other clients have held it since" } else { "" };
    Some(format!(
        "{name} had lost {lock} ({how}){others}; acquired it again. Use --held to fail in this \
         case"
    ))
}
