//! The options of a client, and the places that they can come from.
//!
//! `environment` reads the variables that the CLI and all client libraries share. `github` requests
//! an ID token from GitHub Actions, which replaces a stored access token.

pub(crate) mod environment;
pub(crate) mod github;
pub(crate) mod options;
