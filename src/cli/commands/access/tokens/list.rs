//! `oarlock tokens list`: shows the access tokens with their permissions and quotas.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use oarlock_client::wire::{AccessTokenInfo, IdentitySettings};
use oarlock_service::identity::accounts::Resource;
use serde::Serialize;

use super::jwt_args;
use crate::cli::CliError;
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::commands::access::usage::amount;
use crate::cli::output::screen::{Screen, Style};
use crate::cli::output::table::{Cell, Fit, Table};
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
}

impl ListedToken {
    fn new(info: AccessTokenInfo, identities: &[IdentitySettings]) -> Self {
        let identity = identities.iter().find(|identity| identity.name == info.name);

        let mut quotas = BTreeMap::new();
        for resource in Resource::WITH_QUOTA {
            if let Some(quota) = quota_of(resource, &info, identity) {
                quotas.insert(resource.label(), quota);
            }
        }
        Self { info, quotas }
    }

    /// Describes the conditions for a JWT. Returns `None` for any other kind of credential.
    fn conditions_text(&self) -> Option<String> {
        let conditions = jwt_args::describe(self.info.jwt.as_ref()?, self.info.jwt_extension_ms);
        let warning =
            if self.info.open { "disabled, because no claim names an owner; " } else { "" };
        Some(format!("{warning}{conditions}"))
    }

    fn quotas_text(&self) -> String {
        let mut pairs = Vec::new();
        for (label, &quota) in &self.quotas {
            pairs.push(format!("{label}={}", amount(label, quota.into())));
        }
        pairs.join(" ")
    }

    fn kind(&self) -> &'static str {
        match self.info.jwt {
            Some(_) => "jwt",
            None if self.info.certificate => "certificate",
            None => "token",
        }
    }

    fn expiry_cell(&self) -> Cell {
        match self.info.expires_in_ms {
            None => (Style::Faint, "never".to_owned()),
            Some(0) => (Style::Alarm, "expired".to_owned()),
            Some(ms @ ..EXPIRES_SOON_MS) => (Style::Warning, format!("in {}", span_ms(ms))),
            Some(ms) => (Style::Plain, format!("in {}", span_ms(ms))),
        }
    }
}

/// Returns a token's quota for a resource, or `None` if it has none.
fn quota_of(
    resource: Resource,
    token: &AccessTokenInfo,
    identity: Option<&IdentitySettings>,
) -> Option<u32> {
    match resource {
        Resource::Requests => token.requests_per_second,
        Resource::Waiting => token.waiting,
        Resource::Streams => token.streams,
        Resource::Locks => token.locks,
        Resource::Sessions => token.sessions,
        // The other quotas exist only in the stored settings of an identity.
        other => identity?.quotas.get(other.label()).copied().flatten(),
    }
}

pub(super) async fn list(globals: &GlobalArgs) -> Result<(), CliError> {
    let client = globals.client();
    let mut credentials = client.tokens().await?.tokens;
    credentials.sort_by(|one, other| one.name.cmp(&other.name));

    let identities = client.identities().await?.identities;

    let tokens = credentials
        .into_iter()
        .map(|credential| ListedToken::new(credential, &identities))
        .collect();
    globals.draw(&TokenList { tokens }, terminal_tables, pipe_table);
    Ok(())
}

fn terminal_tables(list: &TokenList, screen: &Screen) -> String {
    if list.tokens.is_empty() {
        return "no access tokens\n".to_owned();
    }

    let mut text = token_table(&list.tokens, screen);
    for table in [quota_table(&list.tokens, screen), conditions_table(&list.tokens, screen)] {
        if !table.is_empty() {
            text.push('\n');
            text += &table;
        }
    }
    text
}

fn token_table(tokens: &[ListedToken], screen: &Screen) -> String {
    let rows = tokens.iter().map(|token| {
        [
            (Style::Strong, token.info.name.clone()),
            (Style::Plain, token.info.rights.join(" ")),
            token.expiry_cell(),
            (Style::Plain, token.kind().to_owned()),
            (Style::Plain, token.info.token_id.clone()),
        ]
    });

    let columns = [
        ("NAME", Fit::Name),
        ("PERMISSIONS", Fit::Lines(usize::MAX)),
        ("EXPIRES", Fit::Whole),
        ("KIND", Fit::Optional),
        ("ID", Fit::Whole),
    ];
    Table::new(columns, rows).draw(screen)
}

/// Draws the quotas, if there are any. They have a separate table, because nine quotas do not fit
/// into a column.
fn quota_table(tokens: &[ListedToken], screen: &Screen) -> String {
    // The tokens of one identity usually have the same quotas, and then share a row.
    let distinct_quotas: BTreeSet<(&String, String)> = tokens
        .iter()
        .filter(|token| !token.quotas.is_empty())
        .map(|token| (&token.info.name, token.quotas_text()))
        .collect();
    let rows = distinct_quotas
        .into_iter()
        .map(|(name, quotas)| [(Style::Strong, name.clone()), (Style::Plain, quotas)]);

    let columns = [("NAME", Fit::Name), ("QUOTAS", Fit::Lines(usize::MAX))];
    Table::new(columns, rows).draw(screen)
}

/// Draws the conditions of the credentials that JWTs prove, if there are any.
fn conditions_table(tokens: &[ListedToken], screen: &Screen) -> String {
    let mut rows = Vec::new();
    for token in tokens {
        if let Some(conditions) = token.conditions_text() {
            let style = if token.info.open { Style::Alarm } else { Style::Plain };
            rows.push([(Style::Strong, token.info.name.clone()), (style, conditions)]);
        }
    }

    let columns = [("NAME", Fit::Name), ("JWT", Fit::Lines(usize::MAX))];
    Table::new(columns, rows).draw(screen)
}

/// Formats the list for a pipe. The quotas follow the permissions, as `NAME=VALUE`, and then the
/// conditions for a JWT.
fn pipe_table(list: &TokenList) -> String {
    let mut text =
        format!("{:<22} {:<16} {:<12} {:<14} PERMISSIONS\n", "ID", "NAME", "KIND", "EXPIRES IN");
    for token in &list.tokens {
        let AccessTokenInfo { token_id, name, rights, expires_in_ms, .. } = &token.info;
        let kind = token.kind();
        let expires = match expires_in_ms {
            None => "-".to_owned(),
            Some(0) => "expired".to_owned(),
            Some(ms) => compact(*ms),
        };

        let rights_and_quotas = format!("{}  {}", rights.join(" "), token.quotas_text());
        let mut settings = rights_and_quotas.trim_end().to_owned();
        if let Some(conditions) = token.conditions_text() {
            let _ = write!(settings, "  ({conditions})");
        }
        let _ = writeln!(text, "{token_id:<22} {name:<16} {kind:<12} {expires:<14} {settings}");
    }
    text
}
