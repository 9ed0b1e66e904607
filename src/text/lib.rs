//! Reads text as editors, shells and CI systems leave it. The node, the command line and the Rust client share this
//! package, so they accept the same input. It reads no files and no variables: callers pass the bytes.

#![warn(missing_docs)]

pub mod pem;
pub mod text;
