//! `oarlock tokens list`: shows the access tokens with their permissions and quotas.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use oarlock_client::ClientError;
use oarlock_client::wire::{AccessTokenInfo, CredentialInfo, IdentitySettings, JwtConditions};
use oarlock_service::accounts::Resource;
use serde::Serialize;

use super::jwt_args;
use crate::cli::CliError;
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::commands::access::usage::amount;
use crate::cli::output::screen::{Screen, Style};
use crate::cli::output::table::{Fit, Table};
use crate::cli::output::time_format::{compact, span_ms};

/// An access token that expires within this time is highlighted.
const EXPIRES_SOON_MS: u64 = 14 * 86_400_000;

#[derive(Serialize)]
struct TokenList {
    tokens: Vec<ListedToken>,
}

#[derive(Serialize)]
struct ListedToken {
    #[serde(flatten)]
    info: AccessTokenInfo,
    /// All quotas by name. `info` has only those that can be set when a token is created.
    quotas: BTreeMap<&'static str, u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    jwt: Option<JwtConditions>,
    /// Whether any user of github.com or gitlab.com can meet the conditions.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    open: bool,
}

impl ListedToken {
    fn new(
        CredentialInfo { info, jwt, open, .. }: CredentialInfo,
        identities: &[IdentitySettings],
    ) -> Self {
        let identity = identities.iter().find(|it| it.name == info.name);
        let quota = |resource: Resource| match resource {
            Resource::Requests => info.requests_per_second,
            Resource::Waiting => info.waiting,
            Resource::Streams => info.streams,
            Resource::Locks => info.locks,
            Resource::Sessions => info.sessions,
            other => *identity?.quotas.get(other.label())?,
        };
        let quotas =
            Resource::WITH_QUOTA.into_iter().filter_map(|it| Some((it.label(), quota(it)?)));
        Self { quotas: quotas.collect(), info, jwt, open }
    }

    fn conditions_text(&self) -> Option<String> {
        let mark = if self.open { "warning: open to any user of the issuer; " } else { "" };
        Some(format!("{mark}{}", jwt_args::describe(self.jwt.as_ref()?)))
    }

    fn quotas_text(&self) -> String {
        let pair =
            |(label, quota): (&&str, &u32)| format!("{label}={}", amount(label, (*quota).into()));
        self.quotas.iter().map(pair).collect::<Vec<_>>().join(" ")
    }

    fn kind(&self) -> &'static str {
        match self.jwt {
            Some(_) => "jwt",
            None if self.info.certificate => "certificate",
            None => "token",
        }
    }
}

pub(super) async fn list(globals: &GlobalArgs) -> Result<(), CliError> {
    let client = globals.client();
    let mut tokens = client.list_credentials().await?.tokens;
    tokens.sort_by(|one, other| one.info.name.cmp(&other.info.name));
    let identities = match client.identities().await {
        // An older release stores no identities.
        Err(ClientError::Refused(problem)) if problem.status == 404 => Vec::new(),
        response => response?.identities,
    };
    let tokens = tokens.into_iter().map(|info| ListedToken::new(info, &identities)).collect();
    globals.draw(&TokenList { tokens }, table, text);
    Ok(())
}

fn table(all: &TokenList, screen: &Screen) -> String {
    if all.tokens.is_empty() {
        return "no access tokens\n".to_owned();
    }
    let row = |token: &ListedToken| {
        let expires = match token.info.expires_in_ms {
            None => (Style::Faint, "never".to_owned()),
            Some(0) => (Style::Alarm, "expired".to_owned()),
            Some(ms @ ..EXPIRES_SOON_MS) => (Style::Warning, format!("in {}", span_ms(ms))),
            Some(ms) => (Style::Plain, format!("in {}", span_ms(ms))),
        };
        [
            (Style::Strong, token.info.name.clone()),
            (Style::Plain, token.info.rights.join(" ")),
            expires,
            (Style::Plain, token.kind().to_owned()),
            (Style::Plain, token.info.token_id.clone()),
        ]
    };
    let columns = [
        ("NAME", Fit::Name),
        ("PERMISSIONS", Fit::Lines(usize::MAX)),
        ("EXPIRES", Fit::Whole),
        ("KIND", Fit::Optional),
        ("ID", Fit::Whole),
    ];
    let table = Table::new(columns, all.tokens.iter().map(row)).draw(screen);
    // Nine quotas do not fit into a column, and the tokens of one identity usually have the same.
    let limited = all.tokens.iter().filter(|it| !it.quotas.is_empty());
    let quotas: BTreeSet<_> = limited.map(|it| (&it.info.name, it.quotas_text())).collect();
    let row =
        |(name, quotas): (&String, String)| [(Style::Strong, name.clone()), (Style::Plain, quotas)];
    let columns = [("NAME", Fit::Name), ("QUOTAS", Fit::Lines(usize::MAX))];
    let gap = if quotas.is_empty() { "" } else { "\n" };
    let quotas_table = Table::new(columns, quotas.into_iter().map(row)).draw(screen);
    table + gap + &quotas_table + &conditions_table(all, screen)
}

/// Draws the conditions of the credentials that JWTs prove, if there are any.
fn conditions_table(all: &TokenList, screen: &Screen) -> String {
    let row = |token: &ListedToken| {
        let style = if token.open { Style::Alarm } else { Style::Plain };
        Some([(Style::Strong, token.info.name.clone()), (style, token.conditions_text()?)])
    };
    let columns = [("NAME", Fit::Name), ("JWT", Fit::Lines(usize::MAX))];
    let table = Table::new(columns, all.tokens.iter().filter_map(row)).draw(screen);
    if table.is_empty() { table } else { format!("\n{table}") }
}

/// Formats the list for a pipe. The quotas follow the permissions, as `NAME=VALUE`, and then the
/// conditions for a JWT.
fn text(all: &TokenList) -> String {
    let mut text =
        format!("{:<22} {:<16} {:<12} {:<14} RIGHTS\n", "ID", "NAME", "KIND", "EXPIRES IN");
    for token in &all.tokens {
        let AccessTokenInfo { token_id, name, rights, expires_in_ms, .. } = &token.info;
        let expires = match expires_in_ms {
            None => "-".to_owned(),
            Some(0) => "expired".to_owned(),
            Some(left) => compact(*left),
        };
        let kind = token.kind();
        let padded = format!("{}  {}", rights.join(" "), token.quotas_text());
        let conditions = token.conditions_text().map(|text| format!("  ({text})"));
        let settings = padded.trim_end().to_owned() + conditions.as_deref().unwrap_or_default();
        let _ = writeln!(text, "{token_id:<22} {name:<16} {kind:<12} {expires:<14} {settings}");
    }
    text
}
