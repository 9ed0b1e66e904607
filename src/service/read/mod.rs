pub(crate) mod chunked;
pub(crate) mod queries;
