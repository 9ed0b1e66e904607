//! The wire format: parses lock names, query strings and bodies, and encodes responses and errors.
//! Nothing in this module calls the service.

pub(super) mod body;
pub(super) mod contention;
pub(super) mod error;
pub(super) mod grant_list;
pub(super) mod json_response;
pub(super) mod name;
pub(super) mod numbers;
pub(super) mod problems;
pub(super) mod query;
pub(super) mod translate;
