//! Fixtures and helpers that the tests share.

pub(crate) mod cluster;
pub(crate) mod host_network;
pub(crate) mod http;
pub(crate) mod prometheus;
pub(crate) mod requires;
pub(crate) mod shared_cluster;
pub(crate) mod signals;
pub(crate) mod small_disks;
pub(crate) mod stop_guard;
pub(crate) mod yaml;

/// The directory in which Python caches bytecode, instead of in the checkout.
pub(crate) const PYTHON_BYTECODE_DIR: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/bytecode");
