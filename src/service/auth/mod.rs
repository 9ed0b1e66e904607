//! Identity and rights: who may do what, decided from values alone.
//!
//! ```text
//!  word (shown once) -> its hash in a credential -> records of the core -> book -> decision
//!  certificate       -> its name in a credential ----^
//! ```
//! Nothing here sees a request, a connection or a clock. `service/access.rs` supplies the caller and the time.

pub mod access_token;
pub mod credential;
pub mod expiry_warnings;
pub mod index;
pub mod permission;
pub mod route_actions;
