//! The `http` backend of Terraform and `OpenTofu`: state locking and state storage.
//! ```text
//!  routes ─┬─> error       error responses
//!          ├─> lock_info   the JSON that describes a lock's holder
//!          ├─> upload      receives a state within the node's memory  ─> compression
//!          ├─> download    streams a state to its reader              ─> compression, versions, content_coding
//!          ├─> late_write  stores the state of a client that has died ─> serial
//!          └─> states      the transactions on locks and states       ─> chunks, chunk_window
//! ```
//!
//! # Mapping to locks
//!
//! The address `/terraform/NAME` uses two locks. `terraform/NAME` is the lock that Terraform
//! acquires, and its payload is the client's lock info. `terraform-state/NAME` only serves as
//! storage: its payload is the compressed state. Neither has a TTL, because Terraform does not
//! renew. With `?as=` in the address, the lock is bound to a named holder and is released when that
//! holder's run ends.
//!
//! # Fencing
//!
//! A client whose lock was force-released may still try to write its state, and would overwrite the
//! work of the next holder. The lock check and the write are therefore one transaction, which
//! commits only if the writer still holds the lock.

mod chunk_window;
mod chunks;
mod compression;
mod content_coding;
mod download;
mod error;
mod late_write;
mod lock_info;
mod routes;
mod serial;
mod states;
mod upload;
mod versions;

#[cfg(test)]
mod tests;

pub use routes::Terraform;
