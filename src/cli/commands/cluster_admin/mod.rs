//! The commands with which an operator checks and changes a cluster: its health (`status`,
//! `doctor`), its members and its leader.

mod cluster_survey;
pub(crate) mod doctor;
mod member_health;
mod member_table;
pub(crate) mod members;
mod node_reports;
pub(crate) mod status;
pub(crate) mod transfer_leadership;
