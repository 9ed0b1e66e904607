//! Tests of the `oarlock` command line.

mod bench;
mod ci;
mod commands;
mod connection;
mod credential_rotation;
mod deployments;
mod dev;
mod doctor;
mod first_use;
mod force_release;
mod habits;
mod id_token;
mod message_independence;
mod misread_input;
mod named_holder_rules;
pub(crate) mod named_holders;
mod notify;
mod prove;
mod random_pipelines;
pub(crate) mod run;
mod run_process_tree;
mod shared_cluster_operations;
mod standby;
mod terminal;
mod ticks;
mod untrusted_text;
