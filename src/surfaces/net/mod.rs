//! What all protocols for clients share: connections, timeouts, credentials and names of locks.
//!
//! ```text
//!  listener ─> TLS ─> Surface: one protocol, such as `http`
//!                        └─> HttpProtocol: another one below paths of its own, such as `lockgate`
//! ```
//!
//! It knows no protocol; `node` gives each listener its surface.

pub mod csrf;
pub(crate) mod disconnect;
pub(crate) mod credentials;
pub mod http;
pub mod listener;
pub(crate) mod names;
pub(crate) mod name_validation;
pub(crate) mod owner;
pub mod slow_reader;
pub mod protocol;
pub(crate) mod timeouts;
