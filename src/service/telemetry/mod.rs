pub mod labels;
pub mod observer;
pub(crate) mod span_attributes;
pub mod traces;
