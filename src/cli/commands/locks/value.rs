//! `oarlock value`: reads and writes the value that is stored with a lock.

use std::io::{IsTerminal, stdout};

use clap::Subcommand;
use oarlock_client::wire::Value;
use rustix::fs::{FileType, fstat};

use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::flags::parsers::{lease_id, lock_name};
use crate::cli::flags::warning::warn;
use crate::cli::output::escape::escape_text;
use crate::cli::output::time_format::Clock;
use crate::cli::{CliError, print, print_text};

/// Environment variables that show that a CI runner may be reading stdout.
const CI_VARIABLES: [&str; 6] =
    ["CI", "GITHUB_ACTIONS", "GITLAB_CI", "TF_BUILD", "TEAMCITY_VERSION", "BUILDKITE"];

/// Subcommands for the value that is stored with a lock.
#[derive(Debug, Subcommand)]
pub(crate) enum ValueCommand {
    /// Show the value, its writer and the fencing token of the write
    ///
    /// A file or a pipe receives the exact value. On a terminal, and on a pipe in a CI job, control
    /// characters and logging commands are escaped. `--output json` always preserves the value.
    ///
    /// Example: oarlock value get deploy/prod
    Get {
        /// Name of the lock
        #[arg(value_name = "LOCK", value_parser = lock_name)]
        name: String,
    },
    /// Write or delete the value
    ///
    /// Example: oarlock value set deploy/prod "version 7" --lease LEASE
    Set {
        /// Name of the lock
        #[arg(value_name = "LOCK", value_parser = lock_name)]
        name: String,
        /// New value, up to 4 KiB
        #[arg(required_unless_present = "delete", conflicts_with = "delete")]
        value: Option<String>,
        /// ID of the lease that holds the lock. `oarlock run` provides it in `OARLOCK_LEASE`
        #[arg(long, value_name = "ID", value_parser = lease_id)]
        lease: String,
        /// Delete the value
        #[arg(long)]
        delete: bool,
    },
}

pub(crate) async fn value(globals: &GlobalArgs, args: ValueCommand) -> Result<(), CliError> {
    let client = globals.client();
    match args {
        ValueCommand::Get { name } => show(globals, &client.value(&name).await?),
        ValueCommand::Set { name, value: Some(value), lease, .. } => {
            let stored = client.set_value(&name, &lease, &value).await?;
            globals.show(&stored, describe);
        }
        ValueCommand::Set { name, value: None, lease, .. } => {
            let deleted = client.delete_value(&name, &lease).await?;
            globals.show(&deleted, |deleted| {
                let result = if deleted.deleted { "value deleted" } else { "no value to delete" };
                format!("{}: {result}\n", deleted.lock)
            });
        }
    }
    Ok(())
}

/// Prints a value that a script may consume. It is escaped only if a terminal or a CI runner could
/// interpret it.
fn show(globals: &GlobalArgs, value: &Value) {
    // `globals.show` escapes the text for a terminal, and JSON has its own escapes.
    if globals.is_json() || stdout().is_terminal() {
        globals.show(value, describe);
        return;
    }

    // A script gets the exact value. The details quote another client, and are still escaped.
    if !may_be_ci_log() {
        print(&value.value);
        print_text(&details(value));
        return;
    }

    // A CI runner would execute logging commands in the value, so it is escaped. The reader may
    // also be a script in that job, which would not notice the change without a warning.
    if escape_text(&value.value) != value.value {
        warn(
            "control characters or logging commands in the value are escaped in a CI job; for the \
             exact value, use --output json or redirect the output to a file",
        );
    }
    globals.show(value, describe);
}

/// Whether stdout may be the log of a CI job. A process cannot distinguish the runner's pipe from
/// the pipe of a script.
fn may_be_ci_log() -> bool {
    let is_file = fstat(stdout()).is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode).is_file());
    let is_in_ci = CI_VARIABLES.iter().filter_map(std::env::var_os).any(|value| !value.is_empty());
    is_in_ci && !is_file
}

fn describe(value: &Value) -> String {
    value.value.clone() + &details(value)
}

/// Formats the lines that follow the value.
fn details(value: &Value) -> String {
    let role = if value.current { "the current holder" } else { "a former holder" };
    format!(
        "\n  lock   {}\n  token  {}\n  owner  {}, {role}\n  since  {}\n",
        value.lock,
        value.token,
        value.owner,
        Clock::local().moment_of(&value.written)
    )
}
