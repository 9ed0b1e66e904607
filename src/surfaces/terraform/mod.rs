//! The `http` backend of Terraform: locks, and the states that they protect.
//!
//! ```text
//!  surface ─┬─> error   answers to requests that fail
//!           ├─> info    who locks, as the clients describe it
//!           ├─> packed  states, compressed
//!           ├─> parts   and divided, if they are large
//!           └─> states ─> service::keys
//! ```
//!
//! The lock of `/terraform/NAME` is `terraform/NAME`, held with the description of its client as payload. The
//! state is the payload of `terraform-state/NAME`. The log accepts a state only while its writer still has
//! the lock.

mod error;
mod lock_info;
mod compression;
mod chunks;
mod states;
mod routes;

#[cfg(test)]
mod tests;

pub use routes::Terraform;
