//! `oarlock tokens revoke`: revokes one access token, or all tokens of an identity.

use std::fmt::Write as _;

use oarlock_client::{Client, ClientError};
use serde::Serialize;

use crate::cli::CliError;
use crate::cli::cluster::global_args::GlobalArgs;

/// The output if the argument was the name of an identity.
#[derive(Serialize)]
struct IdentityRevoked<'a> {
    name: &'a str,
    token_ids: Vec<String>,
    revoked: bool,
}

/// Revokes the token with this id or, if there is none, all tokens of the identity with this name.
/// The format cannot tell the two apart: `cert-manager` is a valid name and a valid id.
pub(super) async fn revoke(globals: &GlobalArgs, id_or_name: &str) -> Result<(), CliError> {
    let client = globals.client();
    let unknown_id_error = match client.revoke_token(id_or_name).await {
        Ok(response) => {
            globals.show(&response, |response| format!("revoked {}\n", response.token_id));
            return Ok(());
        }
        Err(error) if is_unknown_token(&error) => CliError::from(error),
        Err(error) => return Err(error.into()),
    };

    let name = id_or_name.trim();
    let mut token_ids = Vec::new();
    for token in client.tokens().await?.tokens {
        if token.name == name {
            token_ids.push(token.token_id);
        }
    }
    if token_ids.is_empty() {
        // The argument may be a secret, so the message does not repeat it.
        let message = "no access token has this ID or name; `oarlock tokens list` shows them";
        return Err(unknown_id_error.with_message(message));
    }

    // The tokens are revoked one by one. The caller would lose its permission halfway, possibly as
    // the last administrator. With a single token, there is no halfway.
    if token_ids.len() > 1 && client.whoami().await?.name.as_deref() == Some(name) {
        return Err(CliError::usage(format!(
            "`{name}` is your own identity; revoke its tokens by ID, or as another administrator"
        )));
    }

    revoke_all(&client, &token_ids).await?;
    globals.show(&IdentityRevoked { name, token_ids, revoked: true }, describe_revocation);
    Ok(())
}

/// Revokes the tokens one by one. An error says how many were revoked before it.
async fn revoke_all(client: &Client, token_ids: &[String]) -> Result<(), CliError> {
    let total = token_ids.len();
    for (revoked_count, id) in token_ids.iter().enumerate() {
        // An unknown token was revoked or deleted after the listing.
        if let Err(error) = client.revoke_token(id).await
            && !is_unknown_token(&error)
        {
            let progress = format!("revoked {revoked_count} of {total} tokens");
            return Err(CliError::from(error).with_advice(&progress));
        }
    }
    Ok(())
}

fn is_unknown_token(error: &ClientError) -> bool {
    matches!(error, ClientError::Refused(problem) if problem.kind == "access-token-unknown")
}

fn describe_revocation(report: &IdentityRevoked<'_>) -> String {
    let mut text = String::new();
    for id in &report.token_ids {
        let _ = writeln!(text, "revoked {id}");
    }
    text
}
