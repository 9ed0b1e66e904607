//! Queries about a command that is not applied, such as `? preview acquire db id=2`.
//!
//! The service uses these predictions for dry runs, and to reject a command before it enters the
//! log. A script can apply the same command next, to show that the prediction was right.

use oarlock_core::command::{AcquireWithOptions, Command, QuotaCommand};
use oarlock_core::machine::Machine;
use oarlock_core::outcome::{Outcome, Rejection};
use oarlock_core::query::account_usage::AccountUsage;

use super::{or_none, outcome};
use crate::script_syntax::parse;

/// Returns what the state machine predicts for a command, which is given without a timestamp.
pub(super) fn preview(machine: &Machine, command: &str) -> String {
    let (_, command) = parse::command(&format!("0 {command}"));
    match &command {
        Command::Acquire(acquire) => {
            let grantable = machine.is_grantable(acquire);
            let ahead = or_none(machine.waiters_ahead(acquire));
            format!("grantable: {grantable}, waiters ahead: {ahead}")
        }
        Command::AcquireWithOptions(acquire) => with_options(machine, acquire),
        Command::AcquireExtended(acquire) => {
            let duplicate = machine.waiting_duplicate(acquire);
            let duplicate = duplicate.map(|id| format!(", duplicates waiter {}", { id.0 }));
            decision(machine.would_grant_with(acquire)) + &duplicate.unwrap_or_default()
        }
        Command::Transact(txn) => format!("preconditions hold: {}", machine.meets(txn)),
        Command::Charged(charged) => quota(machine, charged),
        other => panic!("no preview for {other:?}"),
    }
}

fn with_options(machine: &Machine, acquire: &AcquireWithOptions) -> String {
    let mut parts = vec![decision(machine.would_grant(acquire))];
    if acquire.is_freeze() {
        parts.push("is a freeze".to_string());
    }
    if machine.knows(&acquire.request) {
        parts.push("is a duplicate".to_string());
    }

    for claim in &acquire.request.claims {
        let (is_frozen, newer_build) = machine.kept_out(&claim.name, &acquire.options);
        if is_frozen {
            parts.push(format!("{} is frozen", claim.name));
        }
        parts.extend(newer_build.map(|build| format!("{} has build {build}", claim.name)));
    }
    parts.join(", ")
}

fn decision(would_grant: Result<bool, Rejection>) -> String {
    match would_grant {
        Ok(true) => "granted".to_string(),
        Ok(false) => "not granted".to_string(),
        Err(rejection) => outcome(&Outcome::Rejected(rejection)),
    }
}

fn quota(machine: &Machine, charged: &QuotaCommand) -> String {
    let mut parts = vec![match machine.demand(charged) {
        Some(demand) => format!("adds {}", usage(demand)),
        None => "is a duplicate".to_string(),
    }];
    if charged.request_id().is_some() {
        parts.push("has a request id".to_string());
    }
    parts.extend(machine.exceeded_quota(charged).map(|limit| format!("over quota of {limit}")));
    parts.join(", ")
}

/// Shows the resources whose amount is not zero.
pub(super) fn usage(usage: AccountUsage) -> String {
    let AccountUsage { locks, sessions, values, payload_bytes, freezes, builds } = usage;
    let amounts = [
        (locks, "locks"),
        (sessions, "sessions"),
        (values, "values"),
        (payload_bytes, "payload bytes"),
        (freezes, "freezes"),
        (builds, "builds"),
    ];
    let used = amounts.iter().filter(|(amount, _)| *amount > 0);
    let parts: Vec<String> = used.map(|(amount, unit)| format!("{amount} {unit}")).collect();
    if parts.is_empty() { "nothing".to_string() } else { parts.join(", ") }
}
