//! Queries about a command that is not applied, such as `? preview acquire db id=2`.
//!
//! The service uses these predictions for dry runs, and to reject a command before it enters the
//! log. A script can apply the same command next, to show that the prediction was right.

use oarlock_core::command::{Account, Acquire, Operation};
use oarlock_core::machine::Machine;
use oarlock_core::outcome::{Outcome, Rejection};
use oarlock_core::query::account_usage::AccountUsage;

use super::{or_none, outcome};
use crate::script_syntax::parse;

/// Returns what the state machine predicts for a command, which is given without a timestamp.
pub(super) fn preview(machine: &Machine, command: &str) -> String {
    let (_, command) = parse::command(&format!("0 {command}"));
    if let Some(account) = &command.account {
        return quota(machine, &command.operation, account);
    }
    match &command.operation {
        Operation::Acquire(acquire) if acquire.plain_claim().is_some() => {
            let grantable = machine.is_grantable(acquire);
            let ahead = or_none(machine.waiters_ahead(acquire));
            format!("grantable: {grantable}, waiters ahead: {ahead}")
        }
        Operation::Acquire(acquire)
            if acquire.holder().is_some() || acquire.take_over().is_some() =>
        {
            let duplicate = machine.waiting_duplicate(acquire);
            let duplicate = duplicate.map(|id| format!(", duplicates waiter {}", { id.0 }));
            decision(machine.would_grant(acquire)) + &duplicate.unwrap_or_default()
        }
        Operation::Acquire(acquire) => with_options(machine, acquire),
        Operation::Transact(txn) => format!("preconditions hold: {}", machine.meets(txn)),
        other => panic!("no preview for {other:?}"),
    }
}

fn with_options(machine: &Machine, acquire: &Acquire) -> String {
    let mut parts = vec![decision(machine.would_grant(acquire))];
    if acquire.is_freeze() {
        parts.push("is a freeze".to_string());
    }
    if machine.knows(acquire) {
        parts.push("is a duplicate".to_string());
    }

    let options = acquire.options().expect("an acquire with options");
    for claim in acquire.claims() {
        let newer_build = machine.superseding_build(&claim.name, options);
        if machine.is_frozen(&claim.name, options) {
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

fn quota(machine: &Machine, operation: &Operation, account: &Account) -> String {
    let mut parts = vec![match machine.demand(operation, account.id) {
        Some(demand) => format!("adds {}", usage(demand)),
        None => "is a duplicate".to_string(),
    }];
    if operation.request_id().is_some() {
        parts.push("has a request id".to_string());
    }
    let exceeded = machine.exceeded_quota(operation, account);
    parts.extend(exceeded.map(|limit| format!("over quota of {limit}")));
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
