//! Maps the cluster's rejections to exit codes and messages.
//!
//! The server's messages refer to API fields, so they are rephrased in terms of command-line flags.
//! Only structured fields are used for that. The server's own texts (`detail`, `why.text`) can
//! change between releases, so they are never parsed, only shown in full. Options that could
//! overcome a rejection depend on the command, and are suggested by [`super::advice`].

use oarlock_client::wire::{Fate, Freeze, HOLDER_KEY, Holder, Lock, Problem, who};
use oarlock_core::command::{KEPT_KEY, RESULT_KEY};

use crate::cli::flags::holder::quoted;
use crate::cli::output::escape::escape_line;
use crate::cli::output::time_format::{Clock, span_ms};

/// Exit code for a rejection that depends on the current state. A later retry may succeed.
pub(crate) const RETRY_LATER: u8 = 1;
/// Exit code for a command that cannot succeed unless the user changes it.
pub(crate) const PERMANENT: u8 = 2;
/// Exit code for a valid request that was not applied. It is safe to retry.
pub(crate) const NOT_DONE: u8 = 3;
/// Exit code for a request that may or may not have been applied.
pub(crate) const UNKNOWN: u8 = 4;

/// The problem type with which a TLS listener rejects a plaintext request.
pub(crate) const TLS_REQUIRED: &str = "tls-required";
pub(crate) const TLS_ADVICE: &str =
    "this node requires TLS: pass the CA certificate with --ca or OARLOCK_CA";

/// The remedy for a superseded build that needs no permission and keeps the build order.
const ROLLBACK_ADVICE: &str = "for a rollback, omit --build and --ci";

/// Returns the exit code for a rejection. Apart from the types listed here, it is derived from the
/// HTTP status.
pub(crate) fn exit_code(problem: &Problem) -> u8 {
    // A request that may have been applied exits with `UNKNOWN`, which invites a retry. The
    // exception is a token that was revoked while the request waited: no retry with it can succeed.
    if problem.outcome == Fate::Unknown && problem.kind != "unauthenticated" {
        return UNKNOWN;
    }

    match problem.kind.as_str() {
        // These depend on the current state, and do not show a mistake in the command.
        "freeze-unknown" | "holder-unknown" | "lease-unknown" | "no-value" | "token-unknown" => {
            RETRY_LATER
        }
        // Repeating the same command does not resolve these conflicts.
        "held-in-other-mode"
        | "issuer-in-use"
        | "last-admin"
        | "lease-of-another-lock"
        | "member-id-used"
        | "revision-gone"
        | "token-exists"
        | "tokens-exhausted" => PERMANENT,
        "unknown-outcome" => UNKNOWN,
        _ => exit_code_for_status(problem.status),
    }
}

fn exit_code_for_status(status: u16) -> u8 {
    match status {
        // Conflict, gone, locked, too many requests.
        409 | 410 | 423 | 429 => RETRY_LATER,
        // Request timeout, too early.
        408 | 425 | 500.. => NOT_DONE,
        _ => PERMANENT,
    }
}

/// Returns the message for a rejection. Falls back to the server's `detail` for types that need no
/// rephrasing.
pub(crate) fn describe(problem: &Problem) -> String {
    if let Some(message) = static_message(&problem.kind) {
        return message.to_owned();
    }
    message_from_fields(problem).unwrap_or_else(|| problem.detail.clone())
}

/// Returns the message for a problem type that needs no fields of the rejection. It replaces the
/// server's text, which refers to the API, with one about flags and commands.
fn static_message(kind: &str) -> Option<&'static str> {
    Some(match kind {
        "request-id-reused" => {
            "this --request-id was already used for a different request: use a new ID for each \
             request, and reuse one only for a retry. A retry needs the same --owner, and the \
             default owner contains the process ID"
        }
        "quorum-at-risk" => {
            "this change would put the quorum at risk, because too few voters would remain or \
             respond: restart the members that are down, or add and promote another member first"
        }
        "member-unknown" => {
            "the cluster has no such member; `oarlock members list` shows all members"
        }
        "member-id-used" => {
            "this ID belonged to an earlier member, and IDs are never reused: omit --id to get \
             the next free one"
        }
        "access-token-unknown" => {
            "no access token has this ID; `oarlock tokens list` shows all access tokens"
        }
        "freeze-unknown" => "no such freeze is active; `oarlock freezes` lists all freezes",
        "holder-unknown" => {
            "this named holder has no locks and is not queued: it released them, its TTL \
             expired, an operator force-released its locks or removed its waiter, or it belongs \
             to another identity; `oarlock history LOCK` shows how each grant ended"
        }
        "plan-unknown" => "no scheduled freeze has this ID; `oarlock freezes` lists all freezes",
        "other-listener" => {
            "this address serves only the client API: pass the admin_address of the node with \
             --endpoint"
        }
        TLS_REQUIRED => TLS_ADVICE,
        "not-found" | "method-not-allowed" => {
            "the node does not support this request; it may run an older release than this CLI"
        }
        _ => return None,
    })
}

/// Builds a message from the fields of a rejection. Returns `None` for other types, and if a field
/// that the message needs is missing, as it can be in the response of another release.
fn message_from_fields(problem: &Problem) -> Option<String> {
    let lock = problem.lock.as_deref();
    let message = match problem.kind.as_str() {
        "lock-held" => describe_held(lock?, problem)?,
        "tick-failed" => describe_failed_tick(lock?, problem)?,
        // Without the list of freezes, the server's own text is all that there is to show.
        "frozen" if !problem.freezes.is_empty() => {
            format!("{} is {}", lock?, describe_obstacles(problem)?)
        }
        "superseded" => format!(
            "build {} was granted this lock or is waiting for it, so older builds are rejected; \
             {ROLLBACK_ADVICE}",
            problem.newer_build?
        ),
        "wait-timeout" => describe_wait_timeout(lock?, problem),
        "permit-limit-differs" => format!(
            "the holders or waiters of this semaphore use a limit of {}: use the same limit, or \
             wait until all permits are released",
            problem.limit?
        ),
        "deadlock" => describe_deadlock(problem)?,
        "lease-gone" if problem.how.as_deref() == Some("abandoned") => format!(
            "the request was removed from the queue of {}, because its connection was lost for \
             longer than the grace period",
            lock?
        ),
        "revision-gone" => format!(
            "the node retains only the events from revision {} on: read the current state with \
             `oarlock list`, and resume from that revision or from new events",
            problem.oldest_revision?
        ),
        _ => return None,
    };
    Some(message)
}

fn describe_held(lock: &str, problem: &Problem) -> Option<String> {
    let obstacles = describe_obstacles(problem)?;

    if let Some(take_over_in_ms) = problem.take_over_in_ms {
        return Some(format!(
            "{lock}: {obstacles}; the lock was not taken over, because its holder may keep working \
             for {}, which is longer than this request waits",
            span_ms(take_over_in_ms)
        ));
    }
    Some(format!("{lock}: {obstacles}{}", kept_lock_suffix(lock, problem)))
}

fn describe_wait_timeout(lock: &str, problem: &Problem) -> String {
    let advice = kept_lock_suffix(lock, problem);
    match describe_obstacles(problem) {
        Some(obstacles) => format!("timed out waiting for {lock}: {obstacles}{advice}"),
        None => format!("timed out waiting for {lock}{advice}"),
    }
}

fn describe_deadlock(problem: &Problem) -> Option<String> {
    let cycle = problem.cycle.as_ref()?;
    let steps: Vec<String> = cycle
        .iter()
        .map(|step| {
            format!("{} waits for {}, held by {}", step.owner, step.waits_for, step.held_by)
        })
        .collect();
    Some(format!(
        "waiting would deadlock ({}): release your locks and retry, or acquire all locks in one \
         command",
        steps.join("; ")
    ))
}

fn describe_failed_tick(lock: &str, problem: &Problem) -> Option<String> {
    let tick = problem.tick.as_deref()?;
    let cause = tick.how.as_deref()?;
    let started = Clock::local().moment_of(&tick.started);

    // A tick records a lock that is kept after a failure as a hand-over.
    let outcome = if cause == "handed-over" {
        format!(
            "kept the lock after a failure, or handed it over; `oarlock inspect {}` shows its \
             state. To rerun the job once the lock is free, omit --once-per",
            quoted(lock)
        )
    } else if cause == "failed" {
        "it has failed; to rerun it, omit --once-per".to_owned()
    } else {
        format!("did not release the lock ({cause}); to rerun it, omit --once-per")
    };
    let owner = &tick.owner;
    Some(escape_line(&format!(
        "{owner} started this scheduled run of {lock} at {started} and {outcome}"
    )))
}

/// Describes what blocks a grant: freezes, the lock-delay and the holders. Without freezes, this is
/// the server's own text, or `None` if the server sent none.
fn describe_obstacles(problem: &Problem) -> Option<String> {
    if problem.freezes.is_empty() {
        return problem.why.as_ref().map(|why| escape_line(&why.text));
    }

    let mut parts = vec![format!("frozen: {}", frozen(&problem.freezes, &Clock::local()))];

    // A rejection because of a freeze does not say which kind of delay also applies.
    if let Some(why) = &problem.why
        && let Some(delay_ms) = why.reopens_in_ms
    {
        parts.push(DelayCause::Unknown.describe(delay_ms));
    }

    if let Some(holders) = &problem.holders {
        parts.extend(held_by(holders));
    }
    Some(parts.join("; "))
}

/// Returns true if the requested lock is retained by `--on-failure keep`.
pub(crate) fn is_kept(problem: &Problem) -> bool {
    problem.holders.as_deref().is_some_and(|holders| keeper(holders).is_some())
}

/// Returns the holder that keeps a lock after a failed command.
pub(crate) fn keeper(holders: &[Holder]) -> Option<&Holder> {
    holders.iter().find(|holder| holder.metadata.contains_key(KEPT_KEY))
}

/// Returns `; ` and the [`release_advice`] if the lock is retained, and otherwise an empty string.
fn kept_lock_suffix(lock: &str, problem: &Problem) -> String {
    let holders = problem.holders.as_deref().unwrap_or_default();
    match release_advice(lock, holders) {
        Some(advice) => format!("; {advice}"),
        None => String::new(),
    }
}

/// Explains how to release a lock that is retained after a failed command. Waiting would not help,
/// because the lease never expires. Returns `None` for any other lock.
pub(crate) fn release_advice(lock: &str, holders: &[Holder]) -> Option<String> {
    let holder = keeper(holders)?;
    let lock = quoted(lock);

    // A kept lease has the job's result in its metadata. Below feature level 8, a job handed its lock
    // over to a new named holder or to a plain lease instead, and such locks may still be held. The
    // release of a plain lease needs its id, which only the failed job has printed.
    let release = match holder.metadata.get(HOLDER_KEY) {
        Some(name) => {
            format!("`oarlock release {lock} --as {}` with the identity of that job", quoted(name))
        }
        None if holder.metadata.contains_key(RESULT_KEY) => {
            format!("`oarlock release {lock}` with the identity of that job and no OARLOCK_AS")
        }
        None => "the command in the log of that job".to_owned(),
    };
    Some(escape_line(&format!(
        "a failed job keeps it locked until someone releases it: use {release}, or `oarlock \
         force-release {lock} --token {} --reason TEXT`",
        holder.token
    )))
}

/// The reason why a lock is temporarily granted to no client. The API reports both reasons in the
/// same field, `reopens_in_ms`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DelayCause {
    /// A holder expired or was force-released, and may still be working.
    LockDelay,
    /// A holder released the lock before its minimum hold time had elapsed.
    MinimumHold,
    Unknown,
}

impl DelayCause {
    /// Returns the cause for a lock that is known to be unavailable.
    pub(crate) fn of(inspected: &Lock) -> Self {
        let is_lock_delay = match inspected.lock_delay_ms {
            Some(left_ms) => left_ms > 0,
            // A node that lags behind does not report the lock-delay.
            None => !inspected.in_shortest_hold,
        };
        if is_lock_delay { Self::LockDelay } else { Self::MinimumHold }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::LockDelay => "lock-delay",
            Self::MinimumHold => "minimum hold time",
            Self::Unknown => "lock-delay or minimum hold time",
        }
    }

    /// Formats the remaining time as a sentence fragment.
    pub(crate) fn describe(self, left_ms: u64) -> String {
        format!("in {} for {} more", self.name(), span_ms(left_ms))
    }
}

/// Formats the holders of a lock as a sentence fragment, with the reason and the warning of the
/// first. Returns `None` if there is no holder.
pub(crate) fn held_by(holders: &[Holder]) -> Option<String> {
    let (first, others) = holders.split_first()?;
    let name = who(&first.owner, &first.metadata);
    let and_others =
        if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
    let reason = reason_suffix(first.metadata.get("reason"));
    let warning = first.warning().map_or_default(|warning| format!(", {warning}"));
    Some(escape_line(&format!("held by {name}{and_others}{reason}{warning}")))
}

/// Formats the owner, duration and reason of each freeze as a sentence fragment.
pub(crate) fn frozen(freezes: &[Freeze], clock: &Clock) -> String {
    let mut descriptions = Vec::new();
    for freeze in freezes {
        descriptions.push(format!(
            "`{}` by {} since {}, {}{}",
            freeze.name,
            who(&freeze.owner, &freeze.metadata),
            clock.moment_of(&freeze.since),
            clock.until_lifted(freeze.ends_in_ms),
            reason_suffix(freeze.reason.as_ref())
        ));
    }
    escape_line(&descriptions.join("; "))
}

/// Returns `: "reason"` for the end of a sentence fragment, or an empty string without a reason.
pub(crate) fn reason_suffix(reason: Option<&String>) -> String {
    match reason {
        Some(reason) => format!(": \"{reason}\""),
        None => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// The server's table of problem types, with lines of the form
    /// `NAME: "type", status, "title";`.
    const PUBLISHED: &str = include_str!("../../protocols/http/wire/problems.rs");

    /// Problem types after which the same command may succeed later.
    const RETRY_LATER_TYPES: &[&str] = &[
        "access-tokens-full",
        "answers-full",
        "deadlock",
        "freeze-unknown",
        "freezes-full",
        "frozen",
        "grant-shared",
        "holder-unknown",
        "holders-full",
        "lease-gone",
        "lease-unknown",
        "lease-waiting",
        "leases-full",
        "lock-held",
        "member-behind",
        "members-busy",
        "no-value",
        "not-held",
        "not-transferred",
        "permit-limit-differs",
        "queue-full",
        "quorum-at-risk",
        "quota-exceeded",
        "session-gone",
        "session-leases-full",
        "sessions-full",
        "tick-done",
        "tick-failed",
        "token-stale",
        "token-unknown",
        "values-full",
        "wait-timeout",
        "waiter-removed",
    ];
    /// Problem types after which the command has to be changed.
    const PERMANENT_TYPES: &[&str] = &[
        "access-token-unknown",
        "bad-name",
        "bad-request",
        "body-too-large",
        "forbidden",
        "head-too-large",
        "held-in-other-mode",
        "issuer-in-use",
        "issuer-unknown",
        "last-admin",
        "lease-of-another-lock",
        "member-id-used",
        "member-unknown",
        "method-not-allowed",
        "not-found",
        "other-listener",
        "plan-unknown",
        "request-id-reused",
        "revision-gone",
        "session-unknown",
        "superseded",
        "tls-required",
        "token-exists",
        "tokens-exhausted",
        "unauthenticated",
        "wrong-cluster",
    ];
    /// Problem types after which the command can be retried immediately.
    const NOT_DONE_TYPES: &[&str] = &[
        "body-timeout",
        "head-timeout",
        "jwt-undecided",
        "no-leader",
        "not-ready",
        "not-upgraded",
        "overloaded",
        "shutting-down",
    ];

    fn problem(kind: &str, status: u16, fields: Value) -> Problem {
        let mut all = json!({
            "type": kind, "title": "t", "status": status, "detail": "as the API says",
            "outcome": "not_done",
        });
        let Value::Object(fields) = fields else { panic!("fields are an object") };
        all.as_object_mut().expect("the value is an object").extend(fields);
        serde_json::from_value(all).expect("the JSON fits the type")
    }

    #[test]
    fn every_problem_type_has_explicit_exit_code() {
        let row = |line: &'static str| {
            let [_name, kind, status, ..] = line.split('"').collect::<Vec<_>>()[..] else {
                return None;
            };
            let status = status.strip_prefix(", ")?.strip_suffix(", ")?;
            Some((kind, status.parse().ok()?))
        };
        let types: Vec<(&str, u16)> = PUBLISHED.lines().filter_map(row).collect();
        assert!(types.len() > 40, "{types:?}");
        for (kind, status) in types {
            let codes = [
                (RETRY_LATER_TYPES, RETRY_LATER),
                (PERMANENT_TYPES, PERMANENT),
                (NOT_DONE_TYPES, NOT_DONE),
            ];
            let code = match codes.into_iter().find(|(types, _)| types.contains(&kind)) {
                Some((_, code)) => code,
                None if kind == "unknown-outcome" => UNKNOWN,
                None => panic!("{kind} is in none of the lists"),
            };
            assert_eq!(exit_code(&problem(kind, status, json!({}))), code, "{kind}");
        }
    }

    #[test]
    fn rejection_exit_code_reflects_retryability() {
        for (kind, status, code) in [
            ("lock-held", 409, 1),
            ("wait-timeout", 409, 1),
            ("lease-gone", 410, 1),
            ("queue-full", 429, 1),
            ("bad-request", 400, 2),
            ("bad-name", 400, 2),
            ("forbidden", 403, 2),
            ("unauthenticated", 401, 2),
            ("session-unknown", 404, 2),
            ("request-id-reused", 422, 2),
            ("no-leader", 503, 3),
            // Types that only a newer server would send.
            ("lock-frozen", 409, 1),
            ("too-long", 400, 2),
            ("busy", 503, 3),
        ] {
            assert_eq!(exit_code(&problem(kind, status, json!({}))), code, "{kind}");
        }
        let unknown = json!({ "outcome": "unknown" });
        assert_eq!(exit_code(&problem("shutting-down", 503, unknown.clone())), 4);
        assert_eq!(exit_code(&problem("too-long", 400, unknown.clone())), 4);
        assert_eq!(exit_code(&problem("unauthenticated", 401, unknown)), 2);
    }

    #[test]
    fn rejection_messages_are_built_from_fields() {
        let why = json!({ "cause": "held", "text": "held by\nci", "holders": [], "ahead": 0 });
        let fields = json!({ "lock": "a", "why": why });
        let held = describe(&problem("lock-held", 409, fields.clone()));
        assert_eq!(held, "a: held by\\nci");
        assert!(describe(&problem("wait-timeout", 409, fields)).contains("waiting for a: held by"));
        let limit = describe(&problem("permit-limit-differs", 409, json!({ "limit": 5 })));
        assert!(limit.contains("a limit of 5"), "{limit}");
        // The server's text is used if fields are missing or the type is unknown.
        for kind in ["lock-held", "deadlock", "frozen", "superseded", "lock-frozen"] {
            assert_eq!(describe(&problem(kind, 409, json!({}))), "as the API says");
        }
    }
}
