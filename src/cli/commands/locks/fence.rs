//! `oarlock fence`: checks that a fencing token currently holds its lock. It is meant for scripts
//! that write to a resource that cannot check tokens itself.

use clap::Args;
use oarlock_core::limits::TOKEN_MAX;

use crate::cli::CliError;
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

/// Finds the token of a lock in the variables that `oarlock run` sets, which have one line per
/// lock.
fn token_of(name: &str, variable: impl Fn(&str) -> Option<String>) -> Option<String> {
    let lists = [variable("OARLOCK_LOCKS")?, variable("OARLOCK_TOKENS")?];
    let [locks, tokens] = lists.each_ref().map(|list| list.lines());
    let (_, token) = locks.zip(tokens).find(|(lock, _)| *lock == name)?;
    Some(token.to_owned())
}

pub(crate) async fn run(globals: &GlobalArgs, args: FenceArgs) -> Result<(), CliError> {
    let variable = |key: &str| std::env::var(key).ok();
    let known = || token_of(&args.name, variable).or_else(|| variable("OARLOCK_TOKEN"));
    let given = args.token.clone().or_else(known).unwrap_or_default();
    let text = given.trim();
    let is_plain = text.bytes().all(|byte| byte.is_ascii_digit());
    let token = text.parse().ok().filter(|token| is_plain && (1..=TOKEN_MAX).contains(token));
    let client = globals.client();
    let Some(token) = token else {
        let reason = if text.is_empty() { "is missing" } else { "is not a positive integer" };
        // The latest token is only a hint, so the usage error is reported even if this request
        // fails.
        let lock = client.inspect(&args.name, false).await.ok();
        let newest = lock
            .and_then(|lock| lock.last_token)
            .map_or_else(String::new, |it| format!("; the latest token is {it}"));
        let why =
            format!("the fencing token for {} {reason}: pass it with --token{newest}", args.name);
        return Err(CliError::usage(why));
    };
    let fence = client.fence(&args.name, token).await?;
    globals.show(&fence, |fence| {
        let left = fence.remaining_ms.map_or_else(
            || "without expiry".to_owned(),
            |ms| format!("for {} unless renewed", span_ms(ms)),
        );
        format!("token {} holds {}, {left}\n", fence.token, fence.lock)
    });
    Ok(())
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
