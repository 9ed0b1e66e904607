//! One Redis, through the crate `redis`.
//!
//! An acquire is `SET NX PX` with a random value. A renewal and a release are scripts that first
//! compare that value, so that a client cannot change the lock of a later holder.

use std::ops::Range;
use std::time::Duration;

use anyhow::{Result, ensure};
use redis::aio::MultiplexedConnection;
use redis::io::tcp::TcpSettings;
use redis::{AsyncConnectionConfig, Client, IntoConnectionInfo as _, Script};
use tokio::time::sleep;

use super::{LockClient, TIMEOUT, TTL_S};

const TTL_MS: u32 = TTL_S * 1_000;

/// Redis has no queue, so a waiter polls. Lock libraries wait 100 ms or more by default, which
/// would leave a contended lock to the one client that keeps acquiring it again.
const POLL_INTERVAL_MS: Range<u64> = 1..10;

const RENEW: &str = "if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 0 end \
                     return redis.call('PEXPIRE', KEYS[1], ARGV[2])";
const RELEASE: &str = "if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 0 end \
                       return redis.call('DEL', KEYS[1])";

#[derive(Clone)]
pub(crate) struct RedisClient {
    connection: MultiplexedConnection,
    renew_script: Script,
    release_script: Script,
}

pub(crate) struct RedisGrant {
    key: String,
    value: String,
}

impl LockClient for RedisClient {
    type Connection = MultiplexedConnection;
    type Grant = RedisGrant;

    async fn connect(address: &str) -> Result<MultiplexedConnection> {
        // The other two clients disable Nagle's algorithm by default.
        let tcp_settings = TcpSettings::default().set_nodelay(true);
        let server = format!("redis://{address}").into_connection_info()?;
        let client = Client::open(server.set_tcp_settings(tcp_settings))?;

        // With the default timeouts, a sync that takes 500 ms would fail the run.
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(Some(TIMEOUT))
            .set_response_timeout(None);
        Ok(client.get_multiplexed_async_connection_with_config(&config).await?)
    }

    async fn new(connection: MultiplexedConnection, _number: u32) -> Result<Self> {
        Ok(Self {
            connection,
            renew_script: Script::new(RENEW),
            release_script: Script::new(RELEASE),
        })
    }

    async fn acquire(&mut self, lock: &str) -> Result<RedisGrant> {
        let value = format!("{:032x}", fastrand::u128(..));
        let mut set = redis::cmd("SET");
        set.arg(lock).arg(&value).arg("NX").arg("PX").arg(TTL_MS);

        while !set.query_async::<bool>(&mut self.connection).await? {
            sleep(Duration::from_millis(fastrand::u64(POLL_INTERVAL_MS))).await;
        }
        Ok(RedisGrant { key: lock.to_owned(), value })
    }

    async fn renew(&mut self, grant: &mut RedisGrant) -> Result<()> {
        let mut call = self.renew_script.key(&grant.key);
        call.arg(&grant.value).arg(TTL_MS);
        let was_held: bool = call.invoke_async(&mut self.connection).await?;
        ensure!(was_held, "the lock {} was lost before its renewal", grant.key);
        Ok(())
    }

    async fn release(&mut self, grant: RedisGrant) -> Result<()> {
        let mut call = self.release_script.key(&grant.key);
        call.arg(&grant.value);
        let was_held: bool = call.invoke_async(&mut self.connection).await?;
        ensure!(was_held, "the lock {} was lost before its release", grant.key);
        Ok(())
    }
}
