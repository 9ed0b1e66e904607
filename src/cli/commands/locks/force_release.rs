//! `oarlock force-release`: revokes a lock from its holders, or removes one of its waiters.

use std::fmt::Write as _;
use std::time::Duration;

use clap::{ArgGroup, Args};
use oarlock_client::ClientError;
use oarlock_client::wire::{ForceReleased, Lock};
use oarlock_core::ids::WaiterId;
use oarlock_core::limits;
use oarlock_text::text;
use tokio::time::timeout;

use crate::cli::CliError;
use crate::cli::cluster::LINEARIZABLE;
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::flags::duration;
use crate::cli::flags::duration::ms;
use crate::cli::flags::holder::quoted;
use crate::cli::flags::parsers::lock_name;
use crate::cli::output::escape::escape_line;
use crate::cli::output::rejection::DelayCause;
use crate::cli::output::time_format::span_ms;

/// Maximum time that reading the previous state of the lock may delay the force release.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Revoke a lock from its holder, or remove a waiter from its queue
///
/// Requires the `force` permission. The former holder may still be working, so a lock-delay
/// follows: no client can acquire the lock until the revoked lease would have expired. A lease
/// without expiry is followed only by the lock-delay that its holder set, which is none by default.
///
/// A reservation of `oarlock lock` gets no lock-delay, even if it has an end, unless a command is
/// running under it. Ask its owner first, or pass a delay such as --lock-delay 10m.
///
/// If you know that the holder has stopped, pass --lock-delay 0s. With the fencing token of the
/// last holder, this also ends a lock-delay or minimum hold time that is already running. If
/// another client has acquired the lock in the meantime, nothing changes.
///
/// Example: oarlock force-release deploy/prod --token 4711 --reason "runner 7 hangs"
///
/// Example: oarlock force-release deploy/prod --waiter 9f3c0a7be214 --reason "stuck job"
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("target").args(["token", "all", "waiter"]).required(true))]
pub(crate) struct ForceReleaseArgs {
    /// Name of the lock
    #[arg(value_parser = lock_name)]
    name: String,
    /// Revoke only the grant with this fencing token, as shown by `oarlock inspect`. The exit code
    /// is 0 even if no holder has it, so that a retry succeeds
    #[arg(long)]
    token: Option<u64>,
    /// Revoke all grants, including any made since you inspected the lock
    #[arg(long)]
    all: bool,
    /// Remove the waiter with this ID, as shown by `oarlock inspect`, from all its queues
    #[arg(long, value_name = "ID", value_parser = waiter_id, conflicts_with = "lock_delay")]
    waiter: Option<WaiterId>,
    /// Reason, which is sent to the affected client and recorded in the audit log
    #[arg(long)]
    reason: String,
    /// Time until the lock can be acquired again [default: the remaining time of the lease, or its
    /// own lock-delay if that is longer or the lease has no expiry]
    #[arg(long, value_parser = duration::between(0, limits::LOCK_DELAY_MS_MAX))]
    lock_delay: Option<Duration>,
}

fn waiter_id(input: &str) -> Result<WaiterId, String> {
    text::value(input).to_lowercase().parse::<WaiterId>().map_err(|error| error.0)
}

/// Revokes the grants of other clients or, with `--waiter`, removes one waiter from the queue.
pub(crate) async fn force_release(
    globals: &GlobalArgs,
    args: ForceReleaseArgs,
) -> Result<(), CliError> {
    let ForceReleaseArgs { name, token, waiter, reason, lock_delay, .. } = &args;
    let client = globals.client();

    // The response does not say whether `--lock-delay` replaced a delay that was already running.
    // The state is read only for that message, so a failure does not stop the force release.
    let mut before = None;
    if lock_delay.is_some()
        && let Ok(result) = timeout(INSPECT_TIMEOUT, client.inspect(name, LINEARIZABLE)).await
    {
        before = result.ok();
    }

    let result = match waiter {
        Some(id) => client.remove_waiter(name, &id.to_string(), reason).await,
        None => client.force_release(name, *token, reason, lock_delay.map(ms)).await,
    };
    let forced = result.map_err(|error| with_retry_advice(error, &args))?;

    // Show the resulting state, because the lock-delay may be longer than the operator expects.
    let after = client.inspect(name, LINEARIZABLE).await.ok();
    globals.show(&forced, |forced| describe(&args, forced, before.as_ref(), after.as_ref()));
    Ok(())
}

/// After an unknown outcome, the lock may have a new holder, which a second `--all` would revoke.
fn with_retry_advice(error: ClientError, args: &ForceReleaseArgs) -> CliError {
    let name = quoted(&args.name);
    match error {
        ClientError::Unknown(_) if args.all => CliError::unknown(format!(
            "{error}; do not repeat --all, which could revoke the next holder. If `oarlock inspect \
             {name}` still shows the same holder, run `oarlock force-release {name} --token TOKEN \
             --reason TEXT` with its fencing token"
        )),
        ClientError::Unknown(_) => {
            CliError::unknown(format!("{error}; it is safe to retry the command"))
        }
        error => error.into(),
    }
}

/// Formats the result. `before` and `after` are the states of the lock, if they could be read.
fn describe(
    args: &ForceReleaseArgs,
    forced: &ForceReleased,
    before: Option<&Lock>,
    after: Option<&Lock>,
) -> String {
    let result = match (args.waiter, forced.released.len()) {
        (Some(id), 0) => format!("waiter {id} is not in the queue; nothing was removed"),
        (Some(id), _) => format!("removed waiter {id}"),
        (None, 0) => describe_without_revocation(args, before, after),
        (None, 1) => "force-released 1 holder".to_owned(),
        (None, count) => format!("force-released {count} holders"),
    };
    let mut text = format!("{}: {result}\n", forced.lock);

    let Some(after) = after else { return text };
    if let Some(why) = &after.why {
        let _ = writeln!(text, "  now: {}", escape_line(&why.text));
    }

    // A lock-delay keeps the lock unavailable while the revoked holder may still be working.
    // Removing a waiter starts none, so it gets no advice on ending one.
    if args.waiter.is_none()
        && let Some(token) = token_to_end_lock_delay(after)
    {
        let _ = writeln!(
            text,
            "  once the former holder has stopped, you can end the lock-delay: \
             oarlock force-release {} --token {token} --reason TEXT --lock-delay 0s",
            quoted(&forced.lock)
        );
    }
    text
}

/// Describes a force release that revoked no grant. `--lock-delay` can still replace a delay that
/// is already running. The operator then expects no holder, so only the new delay is reported.
fn describe_without_revocation(
    args: &ForceReleaseArgs,
    before: Option<&Lock>,
    after: Option<&Lock>,
) -> String {
    let Some(requested_ms) = args.lock_delay.map(ms) else {
        let cause = args.token.map(|token| format!(", because none has the fencing token {token}"));
        return format!(
            "no matching holder to release{}; nothing changed",
            cause.unwrap_or_default()
        );
    };

    // Only a comparison of the two states shows the effect. A state is missing if its read failed.
    let (Some(before), Some(after)) = (before, after) else {
        return "--lock-delay may have replaced a running lock-delay or minimum hold time, and no \
                holder was revoked; check with `oarlock inspect`"
            .to_owned();
    };

    // `--all` always applies to a running delay, and `--token` only if it is the token of the last
    // holder. A cluster whose members do not all support that yet leaves the delay in place, which
    // shows as more time left than was requested.
    let was_delayed = delay_left_ms(before).is_some();
    let names_last_holder = !before.held && before.last_token == args.token;
    let is_applied = delay_left_ms(after).unwrap_or(0) <= requested_ms;
    let had_effect = was_delayed && (args.all || names_last_holder) && is_applied;
    if !had_effect {
        return "no matching holder to release; --lock-delay had no effect".to_owned();
    }

    let delay = DelayCause::of(before).name();
    match requested_ms {
        0 => format!("ended the {delay}"),
        _ => format!("changed the rest of the {delay} to {}", span_ms(requested_ms)),
    }
}

/// Returns the rest of the lock-delay or minimum hold time, if the lock is in either.
fn delay_left_ms(state: &Lock) -> Option<u64> {
    state.why.as_ref()?.reopens_in_ms
}

/// Returns the value of `--token` that ends the current lock-delay without affecting a holder.
fn token_to_end_lock_delay(state: &Lock) -> Option<u64> {
    // Without an explanation, nothing blocks the lock.
    let why = state.why.as_ref()?;

    // A node that lags behind reports only that the lock is unavailable, not why.
    let delay_ms = state.lock_delay_ms.or(why.reopens_in_ms).unwrap_or(0);
    let is_in_lock_delay = delay_ms > 0 && !state.in_shortest_hold;

    // While a shared lock has other holders, the last token may be one of theirs.
    if is_in_lock_delay && !state.held { state.last_token } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_outcome_of_force_release_of_all_advises_token() {
        let advice = |token: Option<u64>| {
            let args = ForceReleaseArgs {
                name: "deploy".to_owned(),
                token,
                all: token.is_none(),
                waiter: None,
                reason: "stuck".to_owned(),
                lock_delay: None,
            };
            with_retry_advice(ClientError::Unknown("timeout".into()), &args).message
        };
        assert!(advice(None).contains("oarlock force-release deploy --token TOKEN"));
        assert!(advice(Some(17)).contains("it is safe to retry"));
    }
}
