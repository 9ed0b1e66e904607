//! The usual Rust client of each system, behind one trait.

pub(crate) mod etcd;
pub(crate) mod oarlock;
pub(crate) mod redis;

use std::time::Duration;

use anyhow::Result;
use tokio::task::JoinSet;

/// The TTL of every lease. It is longer than the servers run, so that none of them spends time on
/// expiring leases.
const TTL_S: u32 = 600;

/// The time limit of every wait. It only ends a run that hangs, so it is generous for slow hosts.
pub(crate) const TIMEOUT: Duration = Duration::from_mins(2);

/// One owner of locks. A clone is the same owner, on the same connection.
pub(crate) trait LockClient: Clone + Send + 'static {
    /// The library's handle to a server. Its clones share one multiplexed connection.
    type Connection: Clone + Send + 'static;
    /// What the holder needs to renew or release a lock.
    type Grant: Send + 'static;

    fn connect(address: &str) -> impl Future<Output = Result<Self::Connection>> + Send;

    /// Creates an owner, whose `number` is unique in this process. This step is not measured.
    fn new(connection: Self::Connection, number: u32) -> impl Future<Output = Result<Self>> + Send;

    /// Acquires a lock, and waits for it if it is held.
    fn acquire(&mut self, lock: &str) -> impl Future<Output = Result<Self::Grant>> + Send;

    fn renew(&mut self, grant: &mut Self::Grant) -> impl Future<Output = Result<()>> + Send;

    fn release(&mut self, grant: Self::Grant) -> impl Future<Output = Result<()>> + Send;
}

/// Creates clients that either share one connection, or have a connection each.
pub(crate) async fn connect<C: LockClient>(
    address: &str,
    count: u32,
    is_shared: bool,
) -> Result<Vec<C>> {
    let mut creations = JoinSet::new();
    let mut connection = C::connect(address).await?;
    for number in 0..count {
        if number > 0 && !is_shared {
            connection = C::connect(address).await?;
        }
        creations.spawn(C::new(connection.clone(), number));
    }
    creations.join_all().await.into_iter().collect()
}

/// Returns a lock name that no earlier measurement on the same servers has used.
pub(crate) fn lock_name(number: usize) -> String {
    format!("compare-{}-{number}", std::process::id())
}
