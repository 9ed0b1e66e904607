//! What a refusal of the cluster means on the command line: its exit code, and a sentence that names flags
//! where the API names fields.
//!
//! Facts come from fields. The sentences of a node (`detail`, `why.text`) may change, so they are shown whole or not at all.

use oarlock_client::wire::{Fate, Freeze, HOLDER_KEY, Holder, Problem, ProblemExtensions, who};

use crate::cli::flags::holder::quoted;
use crate::cli::output::escape::in_one_line;
use crate::cli::output::time_format::{Clock, span_ms};

/// The cluster refused the command in its present state. It may succeed later.
pub(crate) const NOT_NOW: u8 = 1;
/// The command can never succeed as it is. The user has to change it.
pub(crate) const NEVER: u8 = 2;
/// Not done, and nothing is wrong with the command: try again.
pub(crate) const NOT_DONE: u8 = 3;
/// It may or may not have happened.
pub(crate) const UNKNOWN: u8 = 4;

/// The metadata key that marks a lock as kept after a failure, with no command running under it.
pub(crate) const KEPT: &str = "oarlock.kept";

/// The type of the problem with which a node refuses clear text at a port for TLS.
pub(crate) const TLS_REQUIRED: &str = "tls-required";
pub(crate) const TLS_ADVICE: &str =
    "this node speaks TLS: name the authority of its certificate with --ca";

/// The exit code of a refusal. It follows from the HTTP status, except for the types that are named here.
pub(crate) fn exit_code(problem: &Problem) -> u8 {
    let code = match problem.kind.as_str() {
        "freeze-unknown" | "holder-unknown" | "lease-unknown" | "no-value" | "token-unknown" => {
            NOT_NOW
        }
        "held-in-other-mode"
        | "last-admin"
        | "lease-of-another-lock"
        | "member-id-used"
        | "revision-gone"
        | "token-exists"
        | "tokens-exhausted" => NEVER,
        "unknown-outcome" => UNKNOWN,
        _ => of_status(problem.status),
    };
    // A revoked token stays revoked, whatever became of the request that waited with it.
    let is_final = problem.kind == "unauthenticated";
    if problem.outcome == Fate::Unknown && !is_final { UNKNOWN } else { code }
}

fn of_status(status: u16) -> u8 {
    match status {
        // Conflict, gone, locked, too many requests.
        409 | 410 | 423 | 429 => NOT_NOW,
        // Request timeout, too early.
        408 | 425 | 500.. => NOT_DONE,
        _ => NEVER,
    }
}

/// The refusal as a sentence for the user. Keeps sentences of the API that name no field.
pub(crate) fn sentence(problem: &Problem, extensions: &ProblemExtensions) -> String {
    let fixed = fixed(&problem.kind).map(str::to_owned);
    fixed.or_else(|| of_fields(problem, extensions)).unwrap_or_else(|| problem.detail.clone())
}

fn fixed(kind: &str) -> Option<&'static str> {
    Some(match kind {
        "request-id-reused" => {
            "another request was sent with this --request-id: use a new one for each request, and \
             the same one only to repeat it"
        }
        "quorum-at-risk" => {
            "too few voters would be left, or too few of them answer: bring members back, or add \
             and promote another one first"
        }
        "member-unknown" => "the cluster has no such member; `oarlock members list` shows them all",
        "member-id-used" => {
            "a member had this id before, and ids are never used again: leave --id out to get the \
             next one"
        }
        "access-token-unknown" => {
            "no access token has this id; `oarlock tokens list` shows them all"
        }
        "freeze-unknown" => "no such freeze is in force; `oarlock freezes` shows what is",
        "holder-unknown" => {
            "this holder has no lock and waits for none: it released them, its TTL ran out, or it has another \
             access token; `oarlock history LOCK` shows how a lock ended"
        }
        "plan-unknown" => "no planned freeze has this id; `oarlock freezes` shows them all",
        "other-listener" => {
            "this address serves clients alone: name the admin_address of the node with --endpoint"
        }
        TLS_REQUIRED => TLS_ADVICE,
        "not-found" | "method-not-allowed" => {
            "the node does not know this call: is it older than this program?"
        }
        _ => return None,
    })
}

fn of_fields(problem: &Problem, extensions: &ProblemExtensions) -> Option<String> {
    let lock = problem.lock.as_deref();
    Some(match problem.kind.as_str() {
        "lock-held" if extensions.take_over_in_ms.is_some() => format!(
            "{}: {}; nothing was taken over, because its holder may still be working for {}: add a longer --wait, \
             or --now if you know that it has stopped",
            lock?,
            in_the_way(problem, extensions)?,
            span_ms(extensions.take_over_in_ms?)
        ),
        "tick-failed" => format!("{}; to rerun it, leave out --once-per", problem.detail),
        "lock-held" => {
            let why = in_the_way(problem, extensions)?;
            let advice =
                kept(problem).unwrap_or_else(|| "add --wait 5m to stand in the queue".to_owned());
            format!("{}: {why}; {advice}", lock?)
        }
        "frozen" if !extensions.freezes.is_empty() => format!(
            "{} is {}; add --wait 5m to wait, or --override REASON if you may",
            lock?,
            in_the_way(problem, extensions)?
        ),
        "superseded" => format!(
            "build {} was granted this lock or waits for it, and no older one may follow; for a rollback, leave \
             out --ci and --build, or add --override REASON",
            extensions.newer_build?
        ),
        "wait-timeout" => {
            let why = in_the_way(problem, extensions).map(|why| format!(": {why}"));
            let advice = kept(problem).map(|advice| format!("; {advice}"));
            format!(
                "{} was not free within --wait{}{}",
                lock?,
                why.unwrap_or_default(),
                advice.unwrap_or_default()
            )
        }
        "permit-limit-differs" => format!(
            "permits of this lock are held or waited for under another limit: name --limit {}, or wait \
             until all of them are released",
            problem.limit?
        ),
        "deadlock" => {
            let steps = problem
                .cycle
                .as_ref()?
                .iter()
                .map(|it| format!("{} waits for {} of {}", it.owner, it.waits_for, it.held_by));
            format!(
                "this wait would close a circle: {}; release what you hold and try again, or take all \
                 locks with one `oarlock acquire`",
                steps.collect::<Vec<_>>().join(", ")
            )
        }
        "lease-gone" if problem.how.as_deref() == Some("abandoned") => format!(
            "the request left the queue of {}: its connection was lost for longer than --grace",
            lock?
        ),
        "revision-gone" => format!(
            "the node keeps events from revision {0} on: look with `oarlock list`, then watch with \
             --from-revision {0}, or without it from now on",
            problem.oldest_revision?
        ),
        _ => return None,
    })
}

/// What prevents the grant of a lock: its freezes, its lock-delay and its holders. Without freezes, in the words of the node.
fn in_the_way(problem: &Problem, extensions: &ProblemExtensions) -> Option<String> {
    let why = problem.why.as_deref();
    if extensions.freezes.is_empty() {
        return why.map(|why| in_one_line(&why.text));
    }
    let mut parts = vec![format!("frozen: {}", frozen(&extensions.freezes, &Clock::local()))];
    parts.extend(why.and_then(|why| why.reopens_in_ms).map(closed));
    parts.extend(held_by(problem.holders.as_deref().unwrap_or_default()));
    Some(parts.join("; "))
}

/// Whether a failed command keeps the lock of a refusal.
pub(crate) fn is_kept(problem: &Problem) -> bool {
    problem.holders.as_deref().and_then(keeper).is_some()
}

/// The holder that keeps a lock after a failure.
pub(crate) fn keeper(holders: &[Holder]) -> Option<&Holder> {
    holders.iter().find(|holder| holder.metadata.contains_key(KEPT))
}

fn kept(problem: &Problem) -> Option<String> {
    how_to_free(problem.lock.as_deref()?, problem.holders.as_deref()?)
}

/// How to release a lock that a failed command kept. A wait alone would not end.
pub(crate) fn how_to_free(lock: &str, holders: &[Holder]) -> Option<String> {
    let holder = keeper(holders)?;
    let lock = quoted(lock);
    let by_force = format!("`oarlock force-release {lock} --all --reason TEXT`");
    let how = match holder.metadata.get(HOLDER_KEY) {
        Some(name) => format!(
            "`oarlock release {lock} --as {}` with the access token of that job, or {by_force}",
            quoted(name)
        ),
        None => format!("the command in the log of that job, or {by_force}"),
    };
    Some(in_one_line(&format!("a failed job keeps it until a person releases it: {how}")))
}

/// For how long a lock stays closed, as part of a sentence.
pub(crate) fn closed(reopens_in_ms: u64) -> String {
    format!("closed for {} more", span_ms(reopens_in_ms))
}

/// Who holds a lock and why, as part of a sentence.
pub(crate) fn held_by(holders: &[Holder]) -> Option<String> {
    let (first, others) = holders.split_first()?;
    let more =
        if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
    let who = who(&first.owner, &first.metadata);
    Some(in_one_line(&format!("held by {who}{more}{}", because(first.metadata.get("reason")))))
}

/// Who froze a lock, until when and why, as part of a sentence.
pub(crate) fn frozen(freezes: &[Freeze], clock: &Clock) -> String {
    let one = |freeze: &Freeze| {
        format!(
            "`{}` by {} since {}, {}{}",
            freeze.name,
            who(&freeze.owner, &freeze.metadata),
            clock.moment_of(&freeze.since),
            clock.until_lifted(freeze.ends_in_ms),
            because(freeze.reason.as_ref())
        )
    };
    in_one_line(&freezes.iter().map(one).collect::<Vec<_>>().join("; "))
}

fn because(reason: Option<&String>) -> String {
    reason.map(|reason| format!(": \"{reason}\"")).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Every type that the server can send, as `NAME: "type", status, "title";`.
    const PUBLISHED: &str = include_str!("../../protocols/http/wire/problems.rs");

    /// Types after which the same command may succeed later.
    const NOT_NOW_TYPES: &[&str] = &[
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
    ];
    /// Types after which the command has to be changed.
    const NEVER_TYPES: &[&str] = &[
        "access-token-unknown",
        "bad-name",
        "bad-request",
        "body-too-large",
        "forbidden",
        "head-too-large",
        "held-in-other-mode",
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
    ];
    /// Types after which the command may be repeated at once.
    const NOT_DONE_TYPES: &[&str] = &[
        "body-timeout",
        "head-timeout",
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
        all.as_object_mut().expect("an object").extend(fields);
        serde_json::from_value(all).expect("a problem")
    }

    #[test]
    fn every_published_type_has_an_exit_code_of_its_own() {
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
            let codes =
                [(NOT_NOW_TYPES, NOT_NOW), (NEVER_TYPES, NEVER), (NOT_DONE_TYPES, NOT_DONE)];
            let code = match codes.into_iter().find(|(types, _)| types.contains(&kind)) {
                Some((_, code)) => code,
                None if kind == "unknown-outcome" => UNKNOWN,
                None => panic!("{kind} is in none of the lists"),
            };
            assert_eq!(exit_code(&problem(kind, status, json!({}))), code, "{kind}");
        }
    }

    #[test]
    fn a_refusal_says_whether_the_same_command_can_succeed_later() {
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
            // Types of a newer server.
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
    fn sentences_name_flags() {
        let sentence = |problem: &Problem| sentence(problem, &ProblemExtensions::default());
        let why = json!({ "cause": "held", "text": "held by\nci", "holders": [], "ahead": 0 });
        let fields = json!({ "lock": "a", "why": why });
        let held = sentence(&problem("lock-held", 409, fields.clone()));
        assert_eq!(held, "a: held by\\nci; add --wait 5m to stand in the queue");
        assert!(sentence(&problem("wait-timeout", 409, fields)).contains("within --wait: held by"));
        let limit = sentence(&problem("permit-limit-differs", 409, json!({ "limit": 5 })));
        assert!(limit.contains("--limit 5"), "{limit}");
        let text = "closed for 59 min more (forced: runner died)";
        let why = json!({ "cause": "lock-delay", "text": text, "holders": [], "ahead": 0 });
        let closed = problem("lock-held", 409, json!({ "lock": "a", "why": why }));
        assert!(sentence(&closed).starts_with(&format!("a: {text}; add --wait")), "{closed:?}");
        // Without the fields, and for types that this program does not know.
        for kind in ["lock-held", "deadlock", "frozen", "superseded", "lock-frozen"] {
            assert_eq!(sentence(&problem(kind, 409, json!({}))), "as the API says");
        }
    }
}
