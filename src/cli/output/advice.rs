//! Suggests the next step after a rejection.
//!
//! `acquire`, `run`, `lock` and `hand-over` get the same rejections but have different options, and
//! some options exclude each other. An option is therefore suggested only if the command line would
//! still be valid with it added. That also rules out options that the user has already given.

use crate::cli::CliError;
use crate::cli::flags::holder::quoted;
use crate::cli::output::rejection::{DelayCause, ROLLBACK_ADVICE, is_kept};

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
/// The wait that is suggested if nothing is known to block the lock for longer.
const SHORT_WAIT_MS: u64 = 5 * MINUTE_MS;
/// Waiting is not suggested for a lock-delay or minimum hold time that is longer than this.
const DELAY_MS_MAX: u64 = HOUR_MS;
/// Waiting is not suggested for a freeze that is longer than this.
const FREEZE_MS_MAX: u64 = 24 * HOUR_MS;
/// The placeholder for a wait whose length only the user can choose.
const DURATION: &str = "DURATION";

/// Appends advice to the message of a rejection. `accepts` returns true if the command line is
/// still valid with the given words added.
pub(crate) fn add(mut failure: CliError, accepts: impl Fn(&str) -> bool) -> CliError {
    let mut options = options(&failure);
    options.retain(|(words, _)| accepts(&words.replace(DURATION, "1h")));
    // Only `lock` can queue in the background without further options.
    if !accepts(TAKE_OVER) {
        options.retain(|(words, _)| words != "--background");
    }
    let options: Vec<String> =
        options.iter().map(|(words, purpose)| format!("{words} {purpose}")).collect();
    if !options.is_empty() {
        let joint = if failure.message.ends_with(ROLLBACK_ADVICE) { ", or" } else { ";" };
        failure.message = format!("{}{joint} add {}", failure.message, options.join(", or "));
    }
    if let Some(lock) = in_long_delay(&failure) {
        let lock = quoted(lock);
        let delay = if failure.extensions.in_shortest_hold {
            DelayCause::MinimumHold
        } else {
            DelayCause::LockDelay
        };
        failure.message = format!(
            "{}; `oarlock why {lock}` shows how to end a {}",
            failure.message,
            delay.name()
        );
    }
    failure
}

const TAKE_OVER: &str = "--take-over REASON";

/// Returns the options that could overcome the rejection, each with its purpose.
fn options(failure: &CliError) -> Vec<(String, &'static str)> {
    let option = |words: &str, purpose| (words.to_owned(), purpose);
    let wait = wait_time(failure).map(|time| (format!("--wait {time}"), "to wait in the queue"));
    let background = option("--background", "to queue without waiting");
    let others = match failure.kind() {
        Some("lock-held") if failure.extensions.take_over_in_ms.is_some() => {
            return vec![option("--now", "if you know that the holder has stopped")];
        }
        // Such a lock never expires, and its message already says how to release it.
        Some("lock-held") if failure.problem.as_deref().is_some_and(is_kept) => return Vec::new(),
        Some("lock-held") if unavailable_ms(failure) > 0 => vec![background],
        Some("lock-held") => vec![background, option(TAKE_OVER, "to revoke it from its holder")],
        Some("frozen") => vec![option(
            "--override REASON",
            "to bypass the freeze (requires the `force` permission)",
        )],
        Some("superseded") => {
            let purpose =
                "to reset the build order to this build (requires the `force` permission)";
            return vec![option("--override REASON", purpose)];
        }
        _ => return Vec::new(),
    };
    wait.into_iter().chain(others).collect()
}

/// Returns the value to suggest for `--wait`, or `None` if the wait would be too long.
fn wait_time(failure: &CliError) -> Option<String> {
    let problem = failure.problem.as_deref()?;
    let why = problem.why.as_deref();
    let blocked_ms = unavailable_ms(failure);
    if blocked_ms > FREEZE_MS_MAX || why.and_then(|why| why.reopens_in_ms) > Some(DELAY_MS_MAX) {
        return None;
    }
    // A holder with a long lease may release the lock at any moment, or keep it until the end.
    let mut holders = why.map(|why| &why.holders).into_iter().chain(&problem.holders).flatten();
    if holders.any(|it| it.remaining_ms.is_none_or(|ms| ms > blocked_ms.max(SHORT_WAIT_MS))) {
        return Some(DURATION.to_owned());
    }
    Some(match blocked_ms {
        0 => format!("{}m", SHORT_WAIT_MS / MINUTE_MS),
        ms @ ..=HOUR_MS => format!("{}m", ms / MINUTE_MS + 2),
        ms => format!("{}h", (ms + MINUTE_MS).div_ceil(HOUR_MS)),
    })
}

/// Returns the time for which freezes, a lock-delay or a minimum hold time block the lock. Holders
/// do not count, because they can release the lock at any moment.
fn unavailable_ms(failure: &CliError) -> u64 {
    let why = failure.problem.as_ref().and_then(|problem| problem.why.as_ref());
    let freezes = failure.extensions.freezes.iter();
    let frozen_ms = freezes.map(|freeze| freeze.ends_in_ms.unwrap_or(u64::MAX));
    frozen_ms.chain(why.and_then(|why| why.reopens_in_ms)).max().unwrap_or(0)
}

/// Returns the lock name if its lock-delay or minimum hold time is too long to wait for.
fn in_long_delay(failure: &CliError) -> Option<&str> {
    let problem = failure.problem.as_deref()?;
    let is_long = problem.why.as_ref()?.reopens_in_ms? > DELAY_MS_MAX;
    if is_long && problem.kind == "lock-held" { problem.lock.as_deref() } else { None }
}

#[cfg(test)]
mod tests {
    use oarlock_client::ClientError;
    use serde_json::json;

    use super::*;
    use crate::cli::help::accepts;

    fn rejection(kind: &str, reopens_in_ms: Option<u64>) -> CliError {
        let why = json!({
            "cause": "held", "text": "busy", "holders": [], "ahead": 0,
            "reopens_in_ms": reopens_in_ms,
        });
        let problem = json!({
            "type": kind, "title": "t", "status": 409, "detail": "busy", "outcome": "not_done",
            "lock": "a", "why": why,
        });
        ClientError::Refused(serde_json::from_value(problem).expect("a problem")).into()
    }

    fn frozen(ends_in_ms: Option<u64>) -> CliError {
        let freeze =
            json!({ "name": "a", "owner": "o", "token": 1, "since": "", "ends_in_ms": ends_in_ms });
        let mut failure = rejection("frozen", None);
        failure.extensions.freezes.push(serde_json::from_value(freeze).expect("a freeze"));
        failure
    }

    fn message(line: &str, failure: CliError) -> String {
        let arguments: Vec<_> = format!("oarlock {line}").split(' ').map(Into::into).collect();
        add(failure, |words| accepts(&arguments, words)).message
    }

    fn suggested(line: &str, failure: CliError) -> String {
        let text = message(line, failure);
        text.split(' ').filter(|word| word.starts_with("--")).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn advice_names_only_options_that_can_be_added() {
        let hand_over = format!("hand-over {} --owner b", "0".repeat(32));
        for (line, if_held, if_frozen) in [
            ("acquire a", "--wait", "--wait --override"),
            ("acquire a --wait 0s", "", "--override"),
            (&format!("acquire a --under {}", "0".repeat(32)), "--wait", "--wait"),
            ("run a -- deploy --wait 1s", "--wait", "--wait --override"),
            ("run a -w 0s --override x -- true", "", ""),
            ("run a --once-per 1h -- true", "", "--override"),
            ("lock a --for 1h", "--wait --background --take-over", "--wait --override"),
            ("lock a --for 1h --wait 0s", "--take-over", "--override"),
            (&hand_over, "", ""),
            ("value get a", "", ""),
        ] {
            assert_eq!(suggested(line, rejection("lock-held", None)), if_held, "{line}");
            assert_eq!(suggested(line, frozen(Some(1_000))), if_frozen, "{line}");
            let if_superseded = if if_frozen.contains("--override") { "--override" } else { "" };
            assert_eq!(suggested(line, rejection("superseded", None)), if_superseded, "{line}");
            assert_eq!(suggested(line, rejection("wait-timeout", None)), "", "{line}");
        }
    }

    #[test]
    fn suggested_wait_outlasts_the_delay_or_is_omitted() {
        let delayed = |ms| message("acquire a", rejection("lock-held", Some(ms)));
        assert_eq!(delayed(900_000), "a: busy; add --wait 17m to wait in the queue");
        assert_eq!(delayed(21 * HOUR_MS), "a: busy; `oarlock why a` shows how to end a lock-delay");
        let mut minimum_hold = rejection("lock-held", Some(21 * HOUR_MS));
        minimum_hold.extensions.in_shortest_hold = true;
        assert_eq!(
            message("acquire a", minimum_hold),
            "a: busy; `oarlock why a` shows how to end a minimum hold time"
        );
        assert!(message("acquire a", frozen(Some(2 * HOUR_MS))).contains("add --wait 3h to"));
        for ends_in_ms in [Some(48 * HOUR_MS), None] {
            assert_eq!(suggested("acquire a", frozen(ends_in_ms)), "--override");
        }
    }

    #[test]
    fn suggested_wait_has_no_value_if_holder_may_outlast_it() {
        for (remaining_ms, wait) in
            [(Some(30_000), "5m"), (Some(8 * HOUR_MS), "DURATION"), (None, "DURATION")]
        {
            let holders = json!([{
                "owner": "o", "mode": "exclusive", "token": 1, "since": "", "held_ms": 1,
                "remaining_ms": remaining_ms, "in_session": false,
            }]);
            let mut held = rejection("lock-held", None);
            held.problem.as_mut().expect("a problem").holders =
                serde_json::from_value(holders).expect("holders");
            let expected = format!("a: busy; add --wait {wait} to wait in the queue");
            assert_eq!(message("acquire a", held), expected);
        }
    }
}
