//! `oarlock fence`: whether a token holds its lock now, for scripts that write to something that checks no tokens.

use clap::Args;
use oarlock_core::limits::TOKEN_MAX;

use crate::cli::Failure;
use crate::cli::cluster::global_args::Target;
use crate::cli::flags::checks::lock_name;
use crate::cli::output::time_format::span_ms;

/// Check that a fencing token holds its lock at this moment
///
/// For a script that writes to something that cannot check tokens itself. Ask right before each write, and stop if
/// the exit code is not 0. A gap remains: a script that is paused after the check still writes late. Where the
/// target can keep the newest token, let the target refuse smaller ones.
///
/// Example: oarlock run site -- sh -c 'build && oarlock fence site && publish'
#[derive(Debug, Args)]
pub(crate) struct Fence {
    /// Name of the lock
    #[arg(value_parser = lock_name)]
    name: String,
    /// The token that the acquire returned; `oarlock run` sets the variables [env: `OARLOCK_TOKEN`, or of several locks
    /// `OARLOCK_LOCKS` and `OARLOCK_TOKENS`]
    #[arg(long, allow_hyphen_values = true)]
    token: Option<String>,
}

/// The token that the variables of `oarlock run` have for that lock. They list several locks line by line.
fn token_of(name: &str, variable: impl Fn(&str) -> Option<String>) -> Option<String> {
    let lists = [variable("OARLOCK_LOCKS")?, variable("OARLOCK_TOKENS")?];
    let [locks, tokens] = lists.each_ref().map(|list| list.lines());
    let (_, token) = locks.zip(tokens).find(|(lock, _)| *lock == name)?;
    Some(token.to_owned())
}

pub(crate) async fn run(target: &Target, of: Fence) -> Result<(), Failure> {
    let variable = |key: &str| std::env::var(key).ok();
    let known = || token_of(&of.name, variable).or_else(|| variable("OARLOCK_TOKEN"));
    let given = of.token.clone().or_else(known).unwrap_or_default();
    let text = given.trim();
    let is_plain = text.bytes().all(|byte| byte.is_ascii_digit());
    let token = text.parse().ok().filter(|token| is_plain && (1..=TOKEN_MAX).contains(token));
    let client = target.client();
    let Some(token) = token else {
        let flaw = if text.is_empty() { "is missing" } else { "is not a whole number from 1" };
        // Without an answer the user still learns what is wrong with the command.
        let lock = client.inspect(&of.name, false).await.ok();
        let newest = lock
            .and_then(|lock| lock.last_token)
            .map_or_else(String::new, |it| format!("; the newest is {it}"));
        let why = format!("the token of {} {flaw}: pass --token{newest}", of.name);
        return Err(Failure::usage(why));
    };
    let fence = client.fence(&of.name, token).await?;
    target.show(&fence, |fence| {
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
    fn each_of_several_locks_has_its_own_token() {
        let variable = |key: &str| match key {
            "OARLOCK_LOCKS" => Some("a\nb\n".to_owned()),
            "OARLOCK_TOKENS" => Some("7\n8\n".to_owned()),
            _ => None,
        };
        assert_eq!(token_of("b", variable).as_deref(), Some("8"));
        assert_eq!((token_of("c", variable), token_of("a", |_| None)), (None, None));
    }
}
