//! Tests that a measurement fails if the system under test is broken.

use anyhow::{Result, bail};
use tokio::task::yield_now;

use crate::clients::{LockClient, connect};
use crate::throughput::{ThroughputParams, Workload, measure};

/// A system that grants every acquire immediately, and rejects every renewal.
#[derive(Clone)]
struct BrokenClient;

impl LockClient for BrokenClient {
    type Connection = ();
    type Grant = ();

    async fn connect(_address: &str) -> Result<()> {
        Ok(())
    }

    async fn new((): (), _number: u32) -> Result<Self> {
        Ok(Self)
    }

    async fn acquire(&mut self, _lock: &str) -> Result<()> {
        yield_now().await;
        Ok(())
    }

    async fn renew(&mut self, (): &mut ()) -> Result<()> {
        bail!("rejected")
    }

    async fn release(&mut self, (): ()) -> Result<()> {
        Ok(())
    }
}

async fn run(workload: Workload) -> Result<()> {
    let params = ThroughputParams {
        workload,
        clients: 4,
        is_shared: false,
        warmup_ms: 0,
        duration_ms: 0,
        pause_ms: 0,
        server_pids: Vec::new(),
    };
    let clients = connect::<BrokenClient>("", params.clients, params.is_shared).await?;
    measure(clients, &params).await?;
    Ok(())
}

#[tokio::test]
async fn holders_of_different_locks_may_overlap() {
    run(Workload::Pairs).await.unwrap();
}

#[tokio::test]
async fn two_holders_of_contended_lock_fail_measurement() {
    let error = run(Workload::Contended).await.unwrap_err();
    assert_eq!(error.to_string(), "two clients hold the same lock");
}

#[tokio::test]
async fn rejected_request_fails_measurement() {
    let error = run(Workload::Renewals).await.unwrap_err();
    assert_eq!(format!("{error:#}"), "a renewal failed: rejected");
}
