//! The forms on the wire: reads names, queries and bodies, and writes answers and problems. No file here calls the service.

pub(super) mod body;
pub(super) mod contention;
pub(super) mod error;
pub(super) mod json;
pub(super) mod name;
pub(super) mod numbers;
pub(super) mod problems;
pub(super) mod query;
pub(super) mod translate;
