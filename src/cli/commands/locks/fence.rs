//! `oarlock fence`: checks that a fencing token currently holds its lock. It is meant for scripts
//! that write to a resource that cannot check tokens itself.

use clap::Args;
use oarlock_client::Client;
use oarlock_core::limits::TOKEN_MAX;

use crate::cli::CliError;
use crate::cli::cluster::LINEARIZABLE;
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::flags::parsers::lock_name;
use crate::cli::output::time_format::span_ms;

/// Check that a fencing token currently holds its lock
///
/// For scripts that write to a resource that cannot check fencing tokens itself. Run it right
/// before each write, and stop unless it exits with 0. A script that is paused between the check
/// and the write can still write too late, so prefer a check in the resource where that is
/// possible.
///
/// Example: oarlock run site -- sh -c 'build && oarlock fence site && publish'
#[derive(Debug, Args)]
pub(crate) struct FenceArgs {
    /// Name of the lock
    #[arg(value_name = "LOCK", value_parser = lock_name)]
    name: String,
    /// Fencing token to check (not an access token). `oarlock run` sets the variables [env:
    /// `OARLOCK_TOKEN`, or for multiple locks `OARLOCK_LOCKS` and `OARLOCK_TOKENS`]
    #[arg(long, allow_hyphen_values = true)]
    token: Option<String>,
}

pub(crate) async fn run(globals: &GlobalArgs, args: FenceArgs) -> Result<(), CliError> {
    let client = globals.client();

    let token_text = args.token.or_else(|| token_from_env(&args.name)).unwrap_or_default();
    let token_text = token_text.trim();
    let Some(token) = parse_token(token_text) else {
        return Err(invalid_token_error(&client, &args.name, token_text).await);
    };

    let fence = client.fence(&args.name, token).await?;
    globals.show(&fence, |fence| {
        let lifetime = match fence.remaining_ms {
            Some(remaining_ms) => format!("for {} unless renewed", span_ms(remaining_ms)),
            None => "without expiry".to_owned(),
        };
        format!("token {} holds {}, {lifetime}\n", fence.token, fence.lock)
    });
    Ok(())
}

/// Returns the token that `oarlock run` has set for the lock `name`, or else `OARLOCK_TOKEN`.
fn token_from_env(name: &str) -> Option<String> {
    token_of(name, variable).or_else(|| variable("OARLOCK_TOKEN"))
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

/// Finds the token of a lock in the variables that `oarlock run` sets, which have one line per
/// lock.
fn token_of(name: &str, variable: impl Fn(&str) -> Option<String>) -> Option<String> {
    let locks = variable("OARLOCK_LOCKS")?;
    let tokens = variable("OARLOCK_TOKENS")?;
    let index = locks.lines().position(|lock| lock == name)?;
    tokens.lines().nth(index).map(str::to_owned)
}

/// Returns `None` unless the text is a number that a fencing token can have.
fn parse_token(text: &str) -> Option<u64> {
    // `parse` would also accept a leading `+`.
    if !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    text.parse().ok().filter(|token| (1..=TOKEN_MAX).contains(token))
}

async fn invalid_token_error(client: &Client, name: &str, token_text: &str) -> CliError {
    let problem = if token_text.is_empty() { "is missing" } else { "is not a positive integer" };
    let message = format!("the fencing token for {name} {problem}: pass it with --token");

    // The latest token is only a hint, so the usage error is reported even if this request fails.
    if let Ok(lock) = client.inspect(name, LINEARIZABLE).await
        && let Some(latest) = lock.last_token
    {
        return CliError::usage(format!("{message}; the latest token is {latest}"));
    }
    CliError::usage(message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_selected_by_lock_name() {
        let variable = |key: &str| match key {
            "OARLOCK_LOCKS" => Some("a\nb\n".to_owned()),
            "OARLOCK_TOKENS" => Some("7\n8\n".to_owned()),
            _ => None,
        };
        assert_eq!(token_of("b", variable).as_deref(), Some("8"));
        assert_eq!((token_of("c", variable), token_of("a", |_| None)), (None, None));
    }
}
