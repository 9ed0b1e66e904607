//! Background clients that hold and renew locks throughout a run, to detect a lost lease.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use oarlock_client::Client;
use oarlock_client::wire::{AcquireRequest, Lease, TtlMs};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::open_loop::client;

/// Number of clients that hold locks throughout the run.
const HOLDERS: u64 = 4;
const LOCKS_PER_HOLDER: u64 = 8;
/// TTL of the long-held locks. It is much longer than `RENEW_INTERVAL`.
const HOLDER_TTL_MS: u64 = 20_000;
const RENEW_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) struct LeaseHolders {
    stop: Arc<AtomicBool>,
    holders: JoinSet<Result<u64, String>>,
}

impl LeaseHolders {
    pub(crate) async fn start(endpoints: &[String]) -> Result<Self, String> {
        let stop = Arc::new(AtomicBool::new(false));
        let mut holders = JoinSet::new();
        for holder in 0..HOLDERS {
            let (client, mut leases) = (client(endpoints, holder), Vec::new());
            for lock in 0..LOCKS_PER_HOLDER {
                let request = AcquireRequest {
                    owner: Some(format!("keeper-{holder}")),
                    ttl_ms: TtlMs::Ms(HOLDER_TTL_MS),
                    ..AcquireRequest::default()
                };
                let taken = client.acquire(&format!("kept/{holder}/{lock}"), request).await;
                leases.push(taken.map_err(|error| format!("take a lock to keep: {error}"))?.0);
            }
            holders.spawn(renew_until_stopped(client, leases, Arc::clone(&stop)));
        }
        Ok(Self { stop, holders })
    }

    /// Stops the clients and returns the number of renewals. Fails if a renewal failed despite
    /// retries.
    pub(crate) async fn stop(mut self) -> Result<u64, String> {
        self.stop.store(true, Ordering::SeqCst);
        let mut renewals = 0;
        while let Some(ended) = self.holders.join_next().await {
            renewals += ended.map_err(|error| format!("a keeper failed: {error}"))??;
        }
        Ok(renewals)
    }
}

async fn renew_until_stopped(
    client: Client,
    leases: Vec<Lease>,
    stop: Arc<AtomicBool>,
) -> Result<u64, String> {
    let mut renewals = 0;
    while !stop.load(Ordering::SeqCst) {
        for lease in &leases {
            let renewed = client.renew(&lease.lease_id).await;
            let (renewed, _) =
                renewed.map_err(|error| format!("{} was lost: {error}", lease.lock))?;
            if renewed.token != lease.token {
                let (now, before) = (renewed.token, lease.token);
                return Err(format!("{} had token {before} and has {now}", lease.lock));
            }
            renewals += 1;
        }
        sleep(RENEW_INTERVAL).await;
    }
    Ok(renewals)
}
