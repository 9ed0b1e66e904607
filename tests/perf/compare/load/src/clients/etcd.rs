//! etcd, through the gRPC lock API of the crate `etcd-client`.
//!
//! A client grants one lease at its start and uses it for all its locks, like a session of etcd's
//! Go package `concurrency`. An acquire and a release are therefore one request each.

use anyhow::{Context as _, Result, ensure};
use etcd_client::{Client, LeaseKeepAliveStream, LeaseKeeper, LockOptions};

use super::{LockClient, TTL_S};

#[derive(Clone)]
pub(crate) struct EtcdClient {
    client: Client,
    lease_id: i64,
}

pub(crate) struct EtcdGrant {
    key: Vec<u8>,
    /// The stream that carries the renewals. The first renewal opens it.
    keep_alive: Option<(LeaseKeeper, LeaseKeepAliveStream)>,
}

impl LockClient for EtcdClient {
    type Connection = Client;
    type Grant = EtcdGrant;

    async fn connect(address: &str) -> Result<Client> {
        Ok(Client::connect([address], None).await?)
    }

    async fn new(mut client: Client, _number: u32) -> Result<Self> {
        let lease_id = client.lease_grant(TTL_S.into(), None).await?.id();
        Ok(Self { client, lease_id })
    }

    async fn acquire(&mut self, lock: &str) -> Result<EtcdGrant> {
        let options = LockOptions::new().with_lease(self.lease_id);
        let response = self.client.lock(lock, Some(options)).await?;
        Ok(EtcdGrant { key: response.key().to_vec(), keep_alive: None })
    }

    async fn renew(&mut self, grant: &mut EtcdGrant) -> Result<()> {
        let Some((keeper, responses)) = &mut grant.keep_alive else {
            // Opening the stream also renews the lease.
            grant.keep_alive = Some(self.client.lease_keep_alive(self.lease_id).await?);
            return Ok(());
        };

        keeper.keep_alive().await?;
        let response = responses.message().await?.context("etcd closed the keep-alive stream")?;
        ensure!(response.ttl() > 0, "the lease was lost before its renewal");
        Ok(())
    }

    async fn release(&mut self, grant: EtcdGrant) -> Result<()> {
        self.client.unlock(grant.key).await?;
        Ok(())
    }
}
