//! `oarlock session`: manages sessions, which keep many leases alive with one renewal.

use std::time::Duration;

use clap::{Args, Subcommand};
use oarlock_client::wire::{Metadata, Session, SessionRequest};
use oarlock_core::limits::{TTL_MS_MAX, TTL_MS_MIN};

use crate::cli::CliError;
use crate::cli::cluster::caller::default_owner;
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::flags::duration::{self, ms};
use crate::cli::flags::parsers::{key_value, session_id};
use crate::cli::output::time_format::span_ms;

/// Sessions, each of which keeps many leases alive with one renewal.
#[derive(Debug, Subcommand)]
pub(crate) enum SessionCommand {
    /// Open a session
    ///
    /// Example: oarlock session open --ttl 1m
    Open {
        /// Time until the session and all its leases expire unless it is renewed
        #[arg(long, default_value = "30s", value_name = "TIME", value_parser = duration::between(TTL_MS_MIN, TTL_MS_MAX))]
        ttl: Duration,
        /// Label that other clients see as the owner [env: `OARLOCK_OWNER`]
        #[arg(long)]
        owner: Option<String>,
        /// Request ID that makes retries safe: a retry with the same UUID does not open a second
        /// session
        #[arg(long, value_name = "UUID")]
        request_id: Option<String>,
        /// Metadata shown to other clients, such as a link to the job. Can be repeated
        #[arg(long = "metadata", value_name = "KEY=VALUE", value_parser = key_value)]
        metadata: Vec<(String, String)>,
    },
    /// Renew a session and all its leases
    Renew(SessionIdArgs),
    /// Close a session and release all its leases
    Close(SessionIdArgs),
    /// Show the owner, remaining TTL and number of leases of a session
    Show(SessionIdArgs),
}

// The argument of the `oarlock session` subcommands that operate on an existing session.
#[derive(Debug, Args)]
pub(crate) struct SessionIdArgs {
    /// Session ID, as printed by `oarlock session open`
    #[arg(value_parser = session_id)]
    session_id: String,
}

/// Opens, renews, shows or closes a session, which is one TTL for many leases.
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
            let session = client.open_session(request).await?;
            globals.show(&session, |session| {
                let id = &session.session_id;
                format!("{}use it: oarlock acquire LOCK --session {id}\n", describe(session))
            });
        }
        SessionCommand::Renew(args) => {
            let session = client.renew_session(&args.session_id).await?;
            globals.show(&session, describe);
        }
        SessionCommand::Show(args) => {
            let session = client.session(&args.session_id).await?;
            globals.show(&session, describe);
        }
        SessionCommand::Close(args) => {
            let closed = client.close_session(&args.session_id).await?;
            globals.show(&closed, |closed| {
                format!("session closed; leases released: {}\n", closed.leases_ended)
            });
        }
    }
    Ok(())
}

fn describe(session: &Session) -> String {
    format!(
        "session {}\n  owner   {}\n  left    {}\n  leases  {}\n",
        session.session_id,
        session.owner,
        span_ms(session.remaining_ms),
        session.leases
    )
}
