//! The load generator of the comparison with etcd and Redis.
//!
//! One process takes one measurement of one system, whose servers `../../main.py` has started. Its
//! argument is a [`Job`] in JSON, and it prints the figures as a JSON object. If the measurement
//! fails, it prints the reason to standard error, and no figure.
//!
//! The workloads are generic over [`LockClient`], so every system runs the same loops.

mod clients;
mod cpu;
mod failover;
#[cfg(test)]
mod tests;
mod throughput;

use anyhow::{Context as _, Result};
use serde::Deserialize;

use crate::clients::LockClient;
use crate::clients::etcd::EtcdClient;
use crate::clients::oarlock::OarlockClient;
use crate::clients::redis::RedisClient;
use crate::failover::FailoverParams;
use crate::throughput::ThroughputParams;

#[derive(Deserialize)]
struct Job {
    system: System,
    /// `host:port` of the one server to which all clients connect.
    address: String,
    #[serde(flatten)]
    measurement: Measurement,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum System {
    Etcd,
    Oarlock,
    Redis,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Measurement {
    Throughput(ThroughputParams),
    Failover(FailoverParams),
}

#[tokio::main]
async fn main() -> Result<()> {
    let argument = std::env::args().nth(1).context("usage: compare-load JOB_IN_JSON")?;
    let job: Job = serde_json::from_str(&argument).context("the job is invalid")?;

    let figures = match job.system {
        System::Etcd => measure::<EtcdClient>(&job).await?,
        System::Oarlock => measure::<OarlockClient>(&job).await?,
        System::Redis => measure::<RedisClient>(&job).await?,
    };
    println!("{figures}");
    Ok(())
}

async fn measure<C: LockClient>(job: &Job) -> Result<serde_json::Value> {
    let figures = match &job.measurement {
        Measurement::Throughput(params) => {
            let clients = clients::connect::<C>(&job.address, params.clients, params.is_shared);
            serde_json::to_value(throughput::measure(clients.await?, params).await?)
        }
        Measurement::Failover(params) => {
            let client = C::new(C::connect(&job.address).await?, 0).await?;
            serde_json::to_value(failover::measure(&client, params).await?)
        }
    };
    Ok(figures?)
}
