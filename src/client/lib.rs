//! The Rust client of oarlock and the types of its native HTTP API.
//!
#![doc = include_str!("README.md")]
#![warn(missing_docs)]

mod acquire;
mod api;
mod auth;
pub mod backup;
pub mod blocking;
mod call;
mod cause;
mod client;
mod clock;
mod config;
mod error;
pub mod fence;
#[doc(hidden)]
pub mod host;
mod lease_deadline;
mod lock;
mod net;
mod request;
pub mod stream;
pub mod testing;
mod transport;
pub mod wire;

pub use acquire::cluster_wait::Queued;
pub use api::locks::{ListOptions, OverviewOptions};
pub use api::watch::{Change, Watch};
pub use auth::identity::Identity;
pub use cause::{Cause, Reason};
pub use client::Client;
pub use clock::{since_boot, sleep_until};
pub use config::options::Options;
pub use error::{BadIdentity, ClientError, IdTokenError};
pub use lease_deadline::Trust;
#[doc(hidden)]
pub use lock::acquire_loop::{Acquire, AcquireLoopError};
pub use lock::builder::LockBuilder;
pub use lock::election::{Leadership, Observer};
pub use lock::guard::{LockGuard, Renewals, Requests, UntilLost};
pub use lock::keep_alive::Loss;
pub use lock::name_escaping::lock_name;
pub use lock::named_holder::{Enqueued, HolderClient};
pub use lock::once::{is_tick_taken, tick_of_now};
pub use net::endpoint::Endpoint;
pub use net::tls::Certified;
#[doc(hidden)]
pub use net::{
    dial::{ByteStream, Connector, dial},
    dns::resolve,
};
pub use request::id::request_id;
pub use transport::event_stream::StreamEvent;
pub use transport::socket::Socket;
pub use wire::ClusterId;

/// The version of this library.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
