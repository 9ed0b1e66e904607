pub mod alarm;
pub mod command_info;
pub mod error;
pub mod messages;
pub mod typed;
