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

/// Revokes the token with the id `given`. If there is none, `given` is the name of an identity. The
/// format cannot tell the two apart: `cert-manager` is a valid name and a valid id.
pub(super) async fn revoke(globals: &GlobalArgs, given: &str) -> Result<(), CliError> {
    let client = globals.client();
    let unknown = match client.revoke_token(given).await {
        Err(error) if is_unknown(&error) => CliError::from(error),
        response => {
            globals.show(&response?, |it| format!("revoked {}\n", it.token_id));
            return Ok(());
        }
    };
    let name = given.trim();
    let tokens = client.tokens().await?.tokens.into_iter();
    let token_ids: Vec<String> =
        tokens.filter(|it| it.name == name).map(|it| it.token_id).collect();
    if token_ids.is_empty() {
        // The argument may be a secret, so the message does not repeat it.
        let text = "no access token has this ID or name; `oarlock tokens list` shows them";
        return Err(unknown.with_message(text));
    }
    // The caller would lose its permission halfway, possibly as the last administrator.
    if token_ids.len() > 1 && client.credential().await?.name.as_deref() == Some(name) {
        return Err(CliError::usage(format!(
            "`{name}` is your own identity; revoke its tokens by ID, or as another administrator"
        )));
    }
    revoke_all(&client, &token_ids).await?;
    globals.show(&IdentityRevoked { name, token_ids, revoked: true }, |revoked| {
        revoked.token_ids.iter().fold(String::new(), |mut text, id| {
            let _ = writeln!(text, "revoked {id}");
            text
        })
    });
    Ok(())
}

async fn revoke_all(client: &Client, token_ids: &[String]) -> Result<(), CliError> {
    for (done, id) in token_ids.iter().enumerate() {
        if let Err(error) = client.revoke_token(id).await
            && !is_unknown(&error)
        {
            let failure = CliError::from(error);
            let text = format!("{}; revoked {done} of {} tokens", failure.message, token_ids.len());
            return Err(failure.with_message(text));
        }
    }
    Ok(())
}

fn is_unknown(error: &ClientError) -> bool {
    matches!(error, ClientError::Refused(problem) if problem.kind == "access-token-unknown")
}
