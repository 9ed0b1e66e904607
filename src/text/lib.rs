//! Reads text as editors, shells and CI systems leave it, and writes spans of time for people. The node, the command
//! line and the Rust client share this package, so they accept the same input and use the same words. It reads no files
//! and no variables: callers pass the bytes.

#![warn(missing_docs)]

pub mod duration;
pub mod pem;
pub mod text;
