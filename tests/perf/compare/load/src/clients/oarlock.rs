//! oarlock, through the Rust client of this checkout.

use anyhow::Result;
use oarlock_client::wire::{AcquireRequest, Lease, TtlMs};
use oarlock_client::{Client, Options};

use super::{LockClient, TIMEOUT, TTL_S};

#[derive(Clone)]
pub(crate) struct OarlockClient {
    client: Client,
    owner: String,
}

impl LockClient for OarlockClient {
    type Connection = Client;
    type Grant = Lease;

    async fn connect(address: &str) -> Result<Client> {
        let endpoints = vec![address.to_owned()];
        Ok(Client::new(Options { endpoints, deadline: TIMEOUT, ..Options::default() }))
    }

    async fn new(client: Client, number: u32) -> Result<Self> {
        Ok(Self { client, owner: format!("client-{number}") })
    }

    async fn acquire(&mut self, lock: &str) -> Result<Lease> {
        let request = AcquireRequest {
            owner: Some(self.owner.clone()),
            ttl_ms: TtlMs::Ms(u64::from(TTL_S) * 1_000),
            wait_ms: Some(TIMEOUT.as_secs() * 1_000),
            ..AcquireRequest::default()
        };
        let (lease, _local_deadline) = self.client.acquire(lock, request).await?;
        Ok(lease)
    }

    async fn renew(&mut self, lease: &mut Lease) -> Result<()> {
        self.client.renew(&lease.lease_id).await?;
        Ok(())
    }

    async fn release(&mut self, lease: Lease) -> Result<()> {
        self.client.release(&lease.lease_id).await?;
        Ok(())
    }
}
