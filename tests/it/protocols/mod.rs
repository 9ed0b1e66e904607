//! Tests of the compatibility protocols: Redis, Terraform, lockgate and Tracker.

pub(crate) mod compatibility;
mod failover;
mod redis_client;
mod redis_clock;
mod redis_pubsub;
