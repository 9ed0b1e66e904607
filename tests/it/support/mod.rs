//! Fixtures and helpers that the tests share.

pub(crate) mod cluster;
pub(crate) mod host_network;
pub(crate) mod http;
pub(crate) mod markdown;
pub(crate) mod prometheus;
pub(crate) mod requires;
pub(crate) mod shared_cluster;
pub(crate) mod signals;
pub(crate) mod small_disks;
pub(crate) mod stop_guard;
pub(crate) mod yaml;

/// The variables that make Python cache its bytecode outside the checkout, even if the host has
/// turned the cache off. Python ignores a variable that is empty.
pub(crate) const PYTHON_BYTECODE_CACHE: [(&str, &str); 2] = [
    ("PYTHONPYCACHEPREFIX", concat!(env!("CARGO_TARGET_TMPDIR"), "/bytecode")),
    ("PYTHONDONTWRITEBYTECODE", ""),
];
