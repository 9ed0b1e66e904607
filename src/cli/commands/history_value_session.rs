//! `oarlock history`, `oarlock value` and `oarlock session`.

use std::fmt::Write as _;
use std::time::Duration;

use clap::{Args, Subcommand};
use oarlock_client::wire::{Metadata, PastGrant, Session, SessionRequest, Value, who};
use oarlock_core::limits::{TTL_MS_MAX, TTL_MS_MIN};

use crate::cli::cluster::caller::default_owner;
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::commands::acquire::key_value;
use crate::cli::commands::{tables, timeline};
use crate::cli::flags::checks::{covered, lease_id, lock_name, session_id};
use crate::cli::flags::time::{self, ms};
use crate::cli::output::escape::escape_line;
use crate::cli::output::time_format::{Clock, compact, span_ms};
use crate::cli::{CliError, print};

/// Show who held a lock, when, and how it ended
///
/// Example: oarlock history deploy/prod
///
/// Example: oarlock history deploy/ --timeline
#[derive(Debug, Args)]
pub(crate) struct HistoryArgs {
    /// Name of the lock; with --timeline also a prefix that ends in a slash, or / for all locks
    #[arg(required_unless_present = "token", conflicts_with = "token", value_parser = covered)]
    name: Option<String>,
    /// Draw who held, who waited and what was frozen
    #[arg(long, conflicts_with_all = ["token", "limit", "before"])]
    timeline: bool,
    /// Draw at most this much time
    #[arg(long, value_name = "TIME", default_value = "6h", requires = "timeline", value_parser = time::between(60_000, 31 * 86_400_000))]
    last: Duration,
    /// Show the one grant with this fencing token, whatever its lock
    #[arg(long)]
    token: Option<u64>,
    /// Show at most N grants
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1000))]
    limit: u32,
    /// Go on with the grants before this token; the previous page printed it
    #[arg(long, value_name = "TOKEN", conflicts_with = "token")]
    before: Option<u64>,
}

pub(crate) async fn history(globals: &GlobalArgs, args: HistoryArgs) -> Result<(), CliError> {
    let client = globals.client();
    match (args.name, args.token) {
        (_, Some(token)) => {
            let grant = client.grant_of_token(token).await?;
            globals.show(&grant, |grant| format!("{}\n{}", grant.lock, grants(&[grant])));
        }
        (Some(name), None) if args.timeline => timeline::show(globals, &name, args.last).await?,
        (Some(name), None) if name.ends_with('/') => {
            return Err(CliError::usage(
                "this needs the name of one lock; --timeline shows all below a prefix",
            ));
        }
        (Some(name), None) => {
            let page = client.history(&name, args.before, args.limit).await?;
            if let (Some(screen), false) = (globals.screen(), page.grants.is_empty()) {
                print(&tables::history(&page, &screen));
                return Ok(());
            }
            globals.show(&page, |page| {
                if page.grants.is_empty() {
                    return format!("nothing is remembered of {}\n", page.lock);
                }
                let mut text = grants(&page.grants.iter().collect::<Vec<_>>());
                if let Some(next) = page.next {
                    let _ = writeln!(text, "more: --before {next}");
                }
                text
            });
        }
        (None, None) => return Err(CliError::usage("name a lock, or a --token")),
    }
    Ok(())
}

/// Formats the plain text table that scripts parse. It keeps the columns of the first release;
/// build and reason appear only on a terminal.
fn grants(grants: &[&PastGrant]) -> String {
    let row = |[token, owner, since, held, ended]: [&str; 5]| {
        let line = format!("{token:>10}  {owner:<24} {since:<26} {held:<14} {ended}");
        format!("{}\n", escape_line(&line))
    };
    let mut text = row(["TOKEN", "OWNER", "SINCE", "HELD", "ENDED"]);
    for grant in grants {
        let how = grant.how.as_deref().unwrap_or("still held");
        let reason = grant.reason.as_ref().map_or(String::new(), |why| format!(": {why}"));
        text += &row([
            &grant.token.to_string(),
            &who(&grant.owner, &grant.metadata),
            &grant.since,
            &compact(grant.held_ms),
            &format!("{how}{reason}"),
        ]);
    }
    text
}

/// The text that a lock carries; only its holder can write it.
#[derive(Debug, Subcommand)]
pub(crate) enum ValueCommand {
    /// Show the value, who wrote it, and under which fencing token
    Get {
        /// Name of the lock
        #[arg(value_parser = lock_name)]
        name: String,
    },
    /// Write the value, or delete it
    ///
    /// Example: oarlock value set deploy/prod "version 7" --lease LEASE
    Set {
        /// Name of the lock
        #[arg(value_parser = lock_name)]
        name: String,
        /// New text, at most 4 KiB
        #[arg(required_unless_present = "delete", conflicts_with = "delete")]
        value: Option<String>,
        /// Id of the lease that holds the lock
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
        ValueCommand::Get { name } => globals.show(&client.value(&name).await?, valued),
        ValueCommand::Set { name, value: Some(value), lease, .. } => {
            globals.show(&client.set_value(&name, &lease, &value).await?, valued);
        }
        ValueCommand::Set { name, value: None, lease, .. } => {
            let deleted = client.delete_value(&name, &lease).await?;
            globals.show(&deleted, |deleted| {
                let what =
                    if deleted.deleted { "the value is deleted" } else { "there was no value" };
                format!("{}: {what}\n", deleted.lock)
            });
        }
    }
    Ok(())
}

fn valued(value: &Value) -> String {
    let now = if value.current { "the present holder" } else { "a former holder" };
    format!(
        "{}\n  lock   {}\n  token  {}\n  owner  {}, {now}\n  since  {}\n",
        value.value,
        value.lock,
        value.token,
        value.owner,
        Clock::local().moment_of(&value.written)
    )
}

/// Sessions, each of which keeps many leases alive with one renewal.
#[derive(Debug, Subcommand)]
pub(crate) enum SessionCommand {
    /// Open a session
    ///
    /// Example: oarlock session open --ttl 1m
    Open {
        /// End the session, and all its leases, after this long without a renewal
        #[arg(long, default_value = "30s", value_parser = time::between(TTL_MS_MIN, TTL_MS_MAX))]
        ttl: Duration,
        /// Name that other clients see as the owner [default: as for `oarlock acquire`]
        #[arg(long)]
        owner: Option<String>,
        /// Make the request repeatable: a repeat with the same UUID opens no second session
        #[arg(long, value_name = "UUID")]
        request_id: Option<String>,
        /// Show this to others, such as a link to the job; may be given several times
        #[arg(long = "metadata", value_name = "KEY=VALUE", value_parser = key_value)]
        metadata: Vec<(String, String)>,
    },
    /// Renew a session, and with it all its leases
    Renew(SessionIdArgs),
    /// Close a session, and release all its leases
    Close(SessionIdArgs),
    /// Show a session
    Show(SessionIdArgs),
}

#[derive(Debug, Args)]
pub(crate) struct SessionIdArgs {
    /// Session id, as `oarlock session open` printed it
    #[arg(value_parser = session_id)]
    session_id: String,
}

pub(crate) async fn session(globals: &GlobalArgs, args: SessionCommand) -> Result<(), CliError> {
    let client = globals.client();
    match args {
        SessionCommand::Open { ttl, owner, request_id, metadata } => {
            let metadata: Metadata = metadata.into_iter().collect();
            let request = SessionRequest {
                owner: owner.unwrap_or_else(|| default_owner(globals)),
                ttl_ms: ms(ttl),
                request_id,
                metadata: Some(metadata),
            };
            globals.show(&client.open_session(request).await?, |session| {
                let id = &session.session_id;
                format!(
                    "{}take locks with it: oarlock acquire NAME --session {id}\n",
                    open(session)
                )
            });
        }
        SessionCommand::Renew(args) => {
            globals.show(&client.renew_session(&args.session_id).await?, open);
        }
        SessionCommand::Show(args) => globals.show(&client.session(&args.session_id).await?, open),
        SessionCommand::Close(args) => {
            let closed = client.close_session(&args.session_id).await?;
            globals
                .show(&closed, |closed| format!("closed; {} leases ended\n", closed.leases_ended));
        }
    }
    Ok(())
}

fn open(session: &Session) -> String {
    format!(
        "session {}\n  owner   {}\n  left    {}\n  leases  {}\n",
        session.session_id,
        session.owner,
        span_ms(session.remaining_ms),
        session.leases
    )
}
