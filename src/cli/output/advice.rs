//! Suggests the next step after a rejection.
//!
//! `acquire`, `run`, `lock` and `hand-over` get the same rejections but have different options, and
//! some options exclude each other. An option is therefore suggested only if the command line would
//! still be valid with it added. That also rules out options that the user has already given.

use oarlock_client::wire::Problem;
use oarlock_service::restore::RESTORE_KEY;

use crate::cli::CliError;
use crate::cli::flags::holder::quoted;
use crate::cli::output::rejection::{DelayCause, is_kept};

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

const BACKGROUND: &str = "--background";
const OVERRIDE: &str = "--override REASON";
const TAKE_OVER: &str = "--take-over REASON";

/// An option that could overcome a rejection.
struct Suggestion {
    /// The words to add to the command line, such as `--wait 5m`.
    words: String,
    /// The rest of the sentence, such as "to wait in the queue".
    purpose: &'static str,
}

impl Suggestion {
    fn new(words: impl Into<String>, purpose: &'static str) -> Self {
        Self { words: words.into(), purpose }
    }
}

/// Appends advice to the message of a rejection. `accepts` returns true if the command line is
/// still valid with the given words added.
pub(crate) fn add(mut error: CliError, accepts: impl Fn(&str) -> bool) -> CliError {
    // Neither waiting nor a take-over helps a command whose enclosing `oarlock run` has the lock.
    if error.is_held_by_caller() {
        return error;
    }

    // The parser would reject the placeholder, so it is checked with an example value.
    let mut suggestions = suggestions(&error);
    suggestions.retain(|suggestion| accepts(&suggestion.words.replace(DURATION, "1h")));

    // `acquire` also parses `--background`, but then needs a holder name. The flag is therefore
    // suggested only for `lock`, which is recognized as the only command with `--take-over`.
    // Each check parses the whole command line, and every exit of `oarlock run` passes through here.
    suggestions.retain(|suggestion| suggestion.words != BACKGROUND || accepts(TAKE_OVER));

    if !suggestions.is_empty() {
        let alternatives: Vec<String> = suggestions
            .iter()
            .map(|Suggestion { words, purpose }| format!("{words} {purpose}"))
            .collect();
        // The message of a superseded build ends with a remedy, to which these are alternatives.
        let has_remedy =
            error.problem.as_ref().is_some_and(|problem| problem.newer_build.is_some());
        let separator = if has_remedy { ", or" } else { ";" };
        error.message = format!("{}{separator} add {}", error.message, alternatives.join(", or "));
    }

    // A free lock can stay unavailable: after a lost holder (lock-delay), or after an early release
    // (minimum hold time). If that lasts too long to wait for, the user may want to end it.
    if let Some(lock) = lock_in_long_delay(&error) {
        let lock = quoted(lock);
        let delay = if error.problem.as_ref().is_some_and(|problem| problem.in_shortest_hold) {
            DelayCause::MinimumHold
        } else {
            DelayCause::LockDelay
        };
        error.message =
            format!("{}; `oarlock why {lock}` shows how to end a {}", error.message, delay.name());
    }
    error
}

/// Returns the options that could overcome the rejection, whether or not the command has them.
fn suggestions(error: &CliError) -> Vec<Suggestion> {
    // Without a problem, the error is not a rejection by the cluster.
    let Some(problem) = error.problem.as_deref() else { return Vec::new() };

    let mut suggestions = Vec::new();
    match problem.kind.as_str() {
        // A take-over was rejected, because it would have to wait too long for the holder to stop.
        "lock-held" if problem.take_over_in_ms.is_some() => {
            suggestions.push(Suggestion::new("--now", "if you know that the holder has stopped"));
        }
        // A lock that is kept after a failed command never expires, and its message already says
        // how to release it. If another requested lock is frozen or kept, these options may not be
        // enough, so none is suggested.
        "lock-held" if !is_kept(problem) && problem.frozen_or_kept.is_empty() => {
            suggestions.extend(suggest_wait(problem));
            suggestions.push(Suggestion::new(BACKGROUND, "to queue without waiting"));

            // Revoking the holders does not help while a freeze or a delay also blocks the lock.
            if unavailable_ms(problem) == 0 {
                suggestions.push(Suggestion::new(TAKE_OVER, "to revoke it from its holder"));
            }
        }
        // No override bypasses the freeze of a restore, and its reason names the next step.
        "frozen" if problem.freezes.iter().any(|it| it.metadata.contains_key(RESTORE_KEY)) => {}
        "frozen" => {
            suggestions.extend(suggest_wait(problem));
            let purpose = "to bypass the freeze (requires the `force` permission)";
            suggestions.push(Suggestion::new(OVERRIDE, purpose));
        }
        // A newer CI build has the lock or waits for it.
        "superseded" => {
            let purpose =
                "to reset the build order to this build (requires the `force` permission)";
            suggestions.push(Suggestion::new(OVERRIDE, purpose));
        }
        _ => {}
    }
    suggestions
}

/// Suggests `--wait` with a suitable value. Returns `None` if the wait would be too long.
fn suggest_wait(problem: &Problem) -> Option<Suggestion> {
    // A freeze is worth waiting for up to a day, and a lock-delay or minimum hold time up to an
    // hour.
    let blocked_ms = unavailable_ms(problem);
    if blocked_ms > FREEZE_MS_MAX || delay_ms(problem) > DELAY_MS_MAX {
        return None;
    }

    // A holder with a long lease may release the lock at any moment, or keep it until the end. No
    // value can be predicted then, so the user gets a placeholder.
    let wait_ms = blocked_ms.max(SHORT_WAIT_MS);
    let explained_holders = problem.why.iter().flat_map(|why| &why.holders);
    let mut holders = explained_holders.chain(problem.holders.iter().flatten());
    let may_be_held_longer =
        holders.any(|holder| holder.remaining_ms.is_none_or(|left_ms| left_ms > wait_ms));

    // A wait for a known end is rounded up, with at least a minute to spare.
    let value = if may_be_held_longer {
        DURATION.to_owned()
    } else if blocked_ms == 0 {
        format!("{}m", SHORT_WAIT_MS / MINUTE_MS)
    } else if blocked_ms <= HOUR_MS {
        format!("{}m", blocked_ms / MINUTE_MS + 2)
    } else {
        format!("{}h", (blocked_ms + MINUTE_MS).div_ceil(HOUR_MS))
    };
    Some(Suggestion::new(format!("--wait {value}"), "to wait in the queue"))
}

/// Returns the time for which freezes, a lock-delay or a minimum hold time block the lock. Holders
/// do not count, because they can release the lock at any moment.
fn unavailable_ms(problem: &Problem) -> u64 {
    let mut longest_ms = delay_ms(problem);
    for freeze in &problem.freezes {
        // A freeze without an end lasts until someone lifts it.
        longest_ms = longest_ms.max(freeze.ends_in_ms.unwrap_or(u64::MAX));
    }
    longest_ms
}

/// Returns the rest of the lock-delay or minimum hold time, or 0 if there is none.
fn delay_ms(problem: &Problem) -> u64 {
    problem.why.as_ref().and_then(|why| why.reopens_in_ms).unwrap_or(0)
}

/// Returns the lock name if its lock-delay or minimum hold time is too long to wait for.
fn lock_in_long_delay(error: &CliError) -> Option<&str> {
    let problem = error.problem.as_deref()?;
    if problem.kind == "lock-held" && delay_ms(problem) > DELAY_MS_MAX {
        return problem.lock.as_deref();
    }
    None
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
        ClientError::Refused(serde_json::from_value(problem).expect("the JSON fits")).into()
    }

    fn frozen(ends_in_ms: Option<u64>) -> CliError {
        let freeze =
            json!({ "name": "a", "owner": "o", "token": 1, "since": "", "ends_in_ms": ends_in_ms });
        let mut failure = rejection("frozen", None);
        let problem = failure.problem.as_mut().expect("a rejection");
        problem.freezes.push(serde_json::from_value(freeze).expect("the JSON fits"));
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
        minimum_hold.problem.as_mut().expect("a rejection").in_shortest_hold = true;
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
            held.problem.as_mut().expect("the error has a problem").holders =
                serde_json::from_value(holders).expect("the JSON fits the type");
            let expected = format!("a: busy; add --wait {wait} to wait in the queue");
            assert_eq!(message("acquire a", held), expected);
        }
    }
}
