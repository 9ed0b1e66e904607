//! The Rust client of oarlock and the types of its native HTTP API.
//!
#![doc = include_str!("README.md")]
#![warn(missing_docs)]

mod acquire;
pub mod backup;
pub mod blocking;
mod budget;
mod cleanup;
mod client;
mod connection;
mod credentials;
mod election;
mod endpoint;
mod environment;
mod error;
mod events;
pub mod fence;
mod freezes;
mod github;
mod guard;
mod hedge;
mod held;
mod holder;
mod id_token;
mod identity;
mod issuers;
mod jwt_fallback;
mod keeper;
mod leader_routing;
mod leases;
mod local_wait;
mod lock;
mod members;
mod multi_lock;
mod multiplex;
mod name_escaping;
mod nodes;
mod once;
mod owner;
mod pinned_cert;
mod proxy;
mod records;
mod retry;
mod socket;
pub mod stream;
pub mod testing;
mod time;
mod timer;
mod tls;
mod tokens;
mod validation;
mod wait;
mod wait_queue;
mod watch;
pub mod wire;

pub use client::{Client, Options, request_id};
pub use election::{Leadership, Observer};
pub use endpoint::Endpoint;
pub use error::{AcquireError, BadIdentity, ClientError, IdTokenError};
pub use events::StreamEvent;
pub use guard::{LockGuard, Renewals, Requests, UntilLost};
pub use holder::{Enqueued, HolderClient};
pub use identity::Identity;
pub use keeper::Loss;
pub use lock::LockBuilder;
pub use name_escaping::lock_name;
pub use once::{is_tick_taken, shortest_hold, tick_of_now};
pub use socket::Socket;
pub use time::{Trust, since_boot, sleep_until};
pub use tls::Certified;
pub use wait::Queued;
pub use watch::{Change, Watch};

/// The version of this library.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
