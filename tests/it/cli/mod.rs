//! Tests of the `oarlock` command line.

mod bench;
mod ci;
mod commands;
mod connection;
mod credential_rotation;
mod deployments;
mod dev;
mod doctor;
mod failures;
mod first_use;
mod force_release;
mod gate;
mod habits;
mod hedged_rejections;
mod history;
mod id_token;
mod late_grants;
mod lost_quorum;
mod member_health;
mod message_independence;
mod misread_input;
mod named_holder_rules;
pub(crate) mod named_holders;
mod nested_runs;
mod notify;
mod prove;
mod random_pipelines;
pub(crate) mod run;
mod run_interrupts;
mod run_leftovers;
mod run_process_tree;
#[cfg(target_os = "linux")]
mod run_programs;
#[cfg(target_os = "linux")]
mod run_restricted;
mod run_terminal;
mod shared_cluster_operations;
mod standby;
mod terminal;
mod thread_limits;
mod ticks;
mod two_clusters;
mod unstarted_ticks;
mod untrusted_text;
