//! The leases of a holder with a name, under which `oarlock run` and a script below it work.
//!
//! Commands with the same name are one holder and do not exclude each other. The user says so with `--as`. A name in
//! `OARLOCK_AS` also reaches scripts that know nothing of it, and those rely on exclusion. Such a command therefore joins
//! only a lock that the holder keeps, or that an `oarlock run` around it holds. If a parallel command has the lock, it
//! asks again without the name, as any other client does.

use std::time::Duration;

use oarlock_client::wire::{HOLDER_KEY, HolderLease, Lease, PastGrant};
use oarlock_client::{Client, ClientError, HolderClient, LockGuard};
use tokio::time::timeout;

use crate::cli::note;
use crate::cli::output::visible::in_one_line;

/// Grants of a lock among which the last one of a holder is looked for.
const HISTORY_MAX: u32 = 100;
/// How long the look at the history may hold up the command.
const HISTORY_DEADLINE: Duration = Duration::from_secs(2);
/// Ends of a grant that its holder did not ask for.
const LOSSES: [&str; 3] = ["expired", "session-expired", "forced"];

/// The leases of a holder, without those of this process.
pub(crate) struct OtherLeases(Vec<HolderLease>);

impl OtherLeases {
    pub(crate) async fn read(holder: &HolderClient, own: &[Lease]) -> Result<Self, ClientError> {
        let mut leases = holder.inspect().await?.map(|state| state.leases).unwrap_or_default();
        let is_own = |it: &HolderLease| own.iter().any(|own| own.lease_id == it.lease.lease_id);
        leases.retain(|it| it.freeze.is_none() && !is_own(it));
        Ok(Self(leases))
    }

    fn on<'a>(&'a self, lock: &'a str) -> impl Iterator<Item = &'a HolderLease> {
        self.0.iter().filter(move |it| it.lease.lock == lock)
    }

    /// Whether the holder keeps the lock, or an `oarlock run` around this process holds it.
    pub(crate) fn cover(&self, lock: &str) -> bool {
        self.on(lock).any(|it| !it.inside) || self.enclose(lock)
    }

    /// Whether an `oarlock run` around this process holds the lock.
    pub(crate) fn enclose(&self, lock: &str) -> bool {
        let around = enclosing_leases();
        self.on(lock).any(|it| around.contains(&it.lease.lease_id))
    }

    /// Whether only parallel commands hold one of the locks.
    pub(crate) fn are_parallel_to(&self, own: &[Lease]) -> bool {
        own.iter().any(|own| self.on(&own.lock).next().is_some() && !self.cover(&own.lock))
    }

    /// The tokens of the locks that are held for this process to work under.
    pub(crate) fn covering_tokens(&self) -> impl Iterator<Item = u64> {
        self.0.iter().filter(|it| self.cover(&it.lease.lock)).map(|it| it.lease.token)
    }

    /// Says which locks the holder had lost before this process took them anew. Without the history it says nothing.
    pub(crate) async fn report_losses(&self, client: &Client, holder: &str, lock: &LockGuard) {
        let report = async {
            for own in lock.leases().iter().filter(|own| self.on(&own.lock).next().is_none()) {
                let Ok(history) = client.history(&own.lock, Some(own.token), HISTORY_MAX).await
                else {
                    continue;
                };
                if let Some(text) = loss(&history.grants, holder) {
                    note(&format!("oarlock: {}", in_one_line(&text)));
                }
            }
        };
        let _ = timeout(HISTORY_DEADLINE, report).await;
    }

    /// Releases the kept leases on a lock that no other command works under, so that this process holds it alone.
    pub(crate) async fn release_kept(&self, client: &Client, lock: &str) {
        if self.on(lock).any(|it| it.inside) {
            return;
        }
        for kept in self.on(lock) {
            // The hand-over that follows reports a failure.
            let _ = client.release(&kept.lease.lease_id).await;
        }
    }
}

/// The variable with the leases of all `oarlock run` around a process that have or inherit a name, one in each line.
pub(crate) const ENCLOSING: &str = "OARLOCK_ENCLOSING_LEASES";

pub(crate) fn enclosing_leases() -> Vec<String> {
    std::env::var(ENCLOSING).unwrap_or_default().lines().map(str::to_owned).collect()
}

/// The sentence about the newest grant of a holder, if the holder lost it. `grants` are sorted newest first.
fn loss(grants: &[PastGrant], holder: &str) -> Option<String> {
    let is_of_holder =
        |grant: &PastGrant| grant.metadata.get(HOLDER_KEY).is_some_and(|name| name == holder);
    let since = grants.iter().position(is_of_holder)?;
    let grant = &grants[since];
    let how = grant.how.as_deref().filter(|how| LOSSES.contains(how))?;
    let others = if since > 0 { ", and other clients have held it since" } else { "" };
    Some(format!(
        "{holder} had lost {} ({how}){others}; it is taken anew. With --held the command would not run",
        grant.lock
    ))
}
