//! `oarlock tokens`: manages access tokens. A secret is printed to stdout once, when it is created.

use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use oarlock_client::wire::{AccessToken, AccessTokenInfo, AccessTokenRequest, AccessTokens};
use oarlock_service::auth::access_token;
use oarlock_service::auth::credential::hex;
use oarlock_service::gateway::tokens::{TTL_MS_MAX, TTL_MS_MIN};

use super::renewal_reminder::reminder;
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::commands::tables;
use crate::cli::flags::time::{self, ms};
use crate::cli::output::time_format::compact;
use crate::cli::{CliError, note, print};

/// What is done about tokens.
#[derive(Debug, Subcommand)]
pub(crate) enum TokensCommand {
    /// Create the first token, with all rights; from then on every caller needs a token
    ///
    /// It works only on the machine of a node, for root and the user of the node, and only while the cluster has no
    /// administrator.
    ///
    /// Example: oarlock tokens init --config /etc/oarlock/oarlock.toml
    Init {
        /// Configuration of the node on this machine, which says how to reach it [default: --endpoint]
        #[arg(long, value_name = "FILE")]
        config: Option<PathBuf>,
        /// Name of the administrator, as logs show it
        #[arg(long, default_value = "admin")]
        name: String,
    },
    /// Create a token, and print its secret once
    ///
    /// Example: oarlock tokens create ci --right acquire:deploy/ --ttl 90d
    Create(CreateTokenArgs),
    /// Create a token for the day on which every other one is lost, without asking any node
    ///
    /// It prints the token on standard output, and a line for the configuration of a node on standard error. A
    /// node with that line accepts the token with all rights, after SIGHUP or its next start, and records every
    /// use in its log and audit file.
    BreakGlass,
    /// List all tokens with their rights, without secrets
    List,
    /// Revoke a token: nodes refuse it from then on, and its streams end
    Revoke {
        /// Id of the token, as `oarlock tokens list` shows it
        id: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct CreateTokenArgs {
    /// Name of the caller, as logs show it
    name: String,
    /// Grant `acquire`, `inspect` or `force`, over all locks or over those whose names start with PREFIX; or
    /// grant `backup` or `admin`. May be given several times
    #[arg(long = "right", required = true, value_name = "VERB[:PREFIX]")]
    rights: Vec<String>,
    /// Let the token expire after this long [default: never]
    #[arg(long, value_parser = time::between(TTL_MS_MIN, TTL_MS_MAX))]
    ttl: Option<Duration>,
    /// Give the rights to client certificates with this name, and create no token
    #[arg(long)]
    certificate: bool,
    /// Allow N requests per second, at each node
    #[arg(long, value_name = "N")]
    requests_per_second: Option<u32>,
    /// Allow N calls to wait for a lock at once, at each node
    #[arg(long, value_name = "N")]
    waiting: Option<u32>,
    /// Allow N open streams at once, at each node
    #[arg(long, value_name = "N")]
    streams: Option<u32>,
    /// Allow N locks at once, held or waited for, in the whole cluster
    #[arg(long, value_name = "N")]
    locks: Option<u32>,
    /// Allow N open sessions at once, in the whole cluster
    #[arg(long, value_name = "N")]
    sessions: Option<u32>,
}

pub(crate) async fn run(globals: &GlobalArgs, args: TokensCommand) -> Result<(), CliError> {
    let client = globals.client();
    match args {
        TokensCommand::BreakGlass => break_glass()?,
        TokensCommand::Init { name, config: _ } => {
            show_made(globals, &client.first_token(&name).await?);
        }
        TokensCommand::Create(new) => {
            let request = AccessTokenRequest {
                name: new.name,
                rights: new.rights,
                certificate: new.certificate.then_some(true),
                ttl_ms: new.ttl.map(ms),
                requests_per_second: new.requests_per_second,
                waiting: new.waiting,
                streams: new.streams,
                locks: new.locks,
                sessions: new.sessions,
            };
            show_made(globals, &client.create_token(&request).await?);
            for hint in request.rights.iter().filter_map(|right| partial_segment_warning(right)) {
                note(&hint);
            }
        }
        TokensCommand::List => globals.draw(&client.tokens().await?, tables::tokens, table),
        TokensCommand::Revoke { id } => {
            let revoked = client.revoke_token(&id).await?;
            globals.show(&revoked, |it| format!("{} is revoked\n", it.token_id));
        }
    }
    Ok(())
}

/// Returns a warning if the prefix of a permission does not end with a slash, and so also matches
/// sibling names.
fn partial_segment_warning(right: &str) -> Option<String> {
    let (_, prefix) = right.split_once(':')?;
    (!prefix.is_empty() && !prefix.ends_with('/')).then(|| {
        format!(
            "`{right}` covers every name that begins with `{prefix}`, such as `{prefix}2`; for the names \
             below it write `{right}/`."
        )
    })
}

/// Prints a new token. Only the secret goes to stdout, so that redirected output works as a
/// `--token-file`.
fn show_made(globals: &GlobalArgs, token: &AccessToken) {
    globals.show(token, made);
    if token.access_token.is_some() {
        note(&format!(
            "This is shown once. Keep it in a file that only `{}` can read and name that with \
             --token-file,\nor put it into OARLOCK_ACCESS_TOKEN. Its id is {}.",
            token.name, token.token_id
        ));
    }
    // A token for a day or less is meant for one job, and needs no renewal reminder.
    let life = token.expires_in_ms.map(Duration::from_millis);
    if let Some(life) = life.filter(|life| *life > Duration::from_hours(24)) {
        note(&reminder("The token", life));
    }
}

/// Generates a break-glass token offline. Only the secret goes to stdout.
pub(crate) fn break_glass() -> Result<(), CliError> {
    let failed = |error| CliError::usage(format!("make a token: {error}"));
    let [mut first, mut second] = [[0; 16]; 2];
    getrandom::fill(&mut first).map_err(failed)?;
    getrandom::fill(&mut second).map_err(failed)?;
    let key =
        access_token::AccessToken::new(u128::from_be_bytes(first), u128::from_be_bytes(second));
    print(&format!("{}\n", key.to_text()));
    note(&format!(
        "This is shown once. Lock it away. To let it in, put this into the configuration of a node and \
         send it SIGHUP;\ntake the line out and send SIGHUP again when a new token is made.\n\n\
         break_glass_hash = \"{}\"",
        hex(&key.hash())
    ));
    Ok(())
}

fn made(token: &AccessToken) -> String {
    match &token.access_token {
        Some(secret) => format!("{secret}\n"),
        None => {
            format!("certificates of `{}` have these rights; id {}\n", token.name, token.token_id)
        }
    }
}

fn table(tokens: &AccessTokens) -> String {
    let mut text =
        format!("{:<22} {:<16} {:<12} {:<14} RIGHTS\n", "ID", "NAME", "KIND", "EXPIRES IN");
    for token in &tokens.tokens {
        let AccessTokenInfo { token_id, name, certificate, rights, expires_in_ms, .. } = token;
        let kind = if *certificate { "certificate" } else { "token" };
        let expires = match expires_in_ms {
            None => "-".to_owned(),
            Some(0) => "expired".to_owned(),
            Some(left) => compact(*left),
        };
        let rights = rights.join(" ");
        let _ = writeln!(text, "{token_id:<22} {name:<16} {kind:<12} {expires:<14} {rights}");
    }
    text
}
