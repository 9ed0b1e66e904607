//! Checks a recorded history against the guarantees of the lock service.
//!
//! The checker shares no code with the service, so a bug cannot cancel itself out. It first derives
//! time bounds for each grant (`grant_facts`), then applies each rule. The letters group the rules
//! as in `docs/internals/testing.md`, and P1 to P9 are the guarantees in `docs/guarantees.md`.
//!
//! ```text
//! A  grant_order     a valid order of grants, releases and expiries exists
//! A  search          the same, by a general linearizability search
//! B  tokens          fencing tokens are unique and increase in real time
//! C  lease_validity  clients never rely on conflicting leases at the same time
//! C  reads, values   reads are linearizable
//! D  queue_order     waiters are granted in FIFO order
//! D  multi_lock      multi-lock requests are atomic
//! D  rejections      rejected requests have no effect
//! ```
//!
//! Most rules are fast because fencing tokens reveal the order of the grants. The search
//! cross-checks them: it replays the operations of each lock against a sequential model.
//!
//! An inconclusive result is a failure. A history without grants, or a search that exhausts its
//! budget, yields [`RuleResult::Unknown`] rather than a pass.

mod grant_order;
mod lease_validity;
mod multi_lock;
mod queue_order;
mod reads;
mod rejections;
mod search;
mod token_index;
mod tokens;
mod values;

#[cfg(test)]
mod tests;
#[cfg(test)]
pub(crate) use self::tests::legal_history;

use std::collections::BTreeMap;

use crate::grant_facts::{self, GrantFacts, GrantMap};
use crate::history::{Mode, Records};

/// The result of checking one rule against a history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RuleResult {
    /// The rule holds. The string summarizes the operations that were checked.
    Passed(String),
    /// The rule is violated. The string describes the first violation.
    Violation(String),
    /// The check was inconclusive, which also fails the run.
    Unknown(String),
}

/// The result of checking a history: the title and result of each rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verdict {
    pub rules: Vec<(&'static str, RuleResult)>,
}

impl Verdict {
    pub fn violation(&self) -> Option<&str> {
        self.rules.iter().find_map(|(_, result)| match result {
            RuleResult::Violation(reason) => Some(reason.as_str()),
            RuleResult::Passed(_) | RuleResult::Unknown(_) => None,
        })
    }

    pub fn unknown(&self) -> Option<&str> {
        self.rules.iter().find_map(|(_, result)| match result {
            RuleResult::Unknown(reason) => Some(reason.as_str()),
            RuleResult::Passed(_) | RuleResult::Violation(_) => None,
        })
    }

    /// Fails with the first violation, or else with the first inconclusive rule.
    pub fn as_result(&self) -> Result<(), String> {
        match self.violation().or_else(|| self.unknown()) {
            Some(reason) => Err(reason.to_owned()),
            None => Ok(()),
        }
    }
}

/// Checks a history against all rules.
pub fn check(records: &Records) -> Verdict {
    let operations = &records.operations;
    let grants = grant_facts::of(records);
    let by_lock = group_by_lock(&grants);

    // A rule that passes reports how much it checked, which shows if it passed for lack of input.
    let grant_summary = format!("{} grants of {} locks", grants.len(), by_lock.len());
    let (accepted_writes, rejected_writes) = records.writes;
    let write_summary = format!("{accepted_writes} writes, {rejected_writes} rejected as stale");
    let read_summary = summarize_kind(records, "look");
    let value_summary = summarize_kind(records, "get-value");
    let multi_lock_summary = summarize_kind(records, "acquire-many");

    let rules = vec![
        ("at least one lock was granted", check_any_grant(grants.len())),
        (
            "A one order of grants explains all responses",
            rule_result(check_each_lock(&by_lock, grant_order::check_grant_order), &grant_summary),
        ),
        (
            "A leases end on time, and only once",
            rule_result(check_each_lock(&by_lock, grant_order::check_lease_ends), &grant_summary),
        ),
        (
            "B fencing tokens are unique",
            rule_result(tokens::check_unique(operations), &grant_summary),
        ),
        (
            "B fencing tokens increase in real time",
            rule_result(check_each_lock(&by_lock, tokens::check_real_time_order), &grant_summary),
        ),
        (
            "B a fenced resource rejects no valid holder",
            rule_result(check_fenced_writes(records), &write_summary),
        ),
        (
            "C conflicting leases never overlap",
            rule_result(
                check_each_lock(&by_lock, lease_validity::check_no_overlap),
                &grant_summary,
            ),
        ),
        ("C reads are fresh", rule_result(reads::check_reads(operations, &grants), &read_summary)),
        (
            "C reads return the latest value",
            rule_result(values::check_values(operations, &grants), &value_summary),
        ),
        (
            "D waiters are served in order",
            rule_result(queue_order::check_fifo(operations, &grants), &read_summary),
        ),
        (
            "D multi-lock requests are atomic",
            rule_result(multi_lock::check_atomic_grants(operations), &multi_lock_summary),
        ),
        (
            "D rejected requests have no effect",
            rule_result(rejections::check_no_effect(operations), &read_summary),
        ),
        ("A the history is linearizable", check_linearizable(records, &grants)),
    ];
    Verdict { rules }
}

fn rule_result(result: Result<(), String>, summary: &str) -> RuleResult {
    match result {
        Ok(()) => RuleResult::Passed(summary.to_owned()),
        Err(reason) => RuleResult::Violation(reason),
    }
}

/// Applies a rule to the grants of each lock, and fails with the first violation.
fn check_each_lock(
    by_lock: &BTreeMap<&str, Vec<&GrantFacts>>,
    rule: fn(&[&GrantFacts]) -> Result<(), String>,
) -> Result<(), String> {
    by_lock.values().try_for_each(|grants| rule(grants))
}

fn check_any_grant(grant_count: usize) -> RuleResult {
    if grant_count == 0 {
        return RuleResult::Unknown("nothing was granted: the history proves nothing".to_owned());
    }
    RuleResult::Passed(format!("{grant_count} grants"))
}

fn check_linearizable(records: &Records, grants: &GrantMap<'_>) -> RuleResult {
    match search::linearize(records, grants) {
        Ok(stats) => {
            RuleResult::Passed(format!("{} requests on {} locks", stats.steps, stats.locks))
        }
        Err(search::SearchError::NoLinearization(reason)) => RuleResult::Violation(reason),
        Err(search::SearchError::Unknown(reason)) => RuleResult::Unknown(reason),
    }
}

fn check_fenced_writes(records: &Records) -> Result<(), String> {
    match records.fenced_writes.first() {
        Some(write) => Err(format!("another client wrote in between: {write:?}")),
        None => Ok(()),
    }
}

/// Describes how many operations of one kind the history has.
fn summarize_kind(records: &Records, kind: &str) -> String {
    let count = records.operations.iter().filter(|operation| operation.kind() == kind).count();
    format!("{count} of {kind}")
}

/// The grants of each lock in token order.
fn group_by_lock<'a>(grants: &'a GrantMap<'_>) -> BTreeMap<&'a str, Vec<&'a GrantFacts>> {
    let mut by_lock: BTreeMap<&str, Vec<&GrantFacts>> = BTreeMap::new();
    for grant in grants.values() {
        by_lock.entry(&grant.lock).or_default().push(grant);
    }
    for grants in by_lock.values_mut() {
        grants.sort_by_key(|grant| grant.token);
    }
    by_lock
}

/// Whether a request in this mode is compatible with the holders (P1).
fn is_compatible(mode: Mode, mut holders: impl Iterator<Item = Mode>) -> bool {
    match mode {
        Mode::Exclusive => holders.next().is_none(),
        Mode::Shared => holders.all(|holder| holder == Mode::Shared),
        Mode::Permits { count, limit } => {
            let mut total_permits = count;
            for holder in holders {
                // Permits coexist only with permits of the same limit.
                match holder {
                    Mode::Permits { count: held, limit: holder_limit } if holder_limit == limit => {
                        total_permits += held;
                    }
                    Mode::Permits { .. } | Mode::Exclusive | Mode::Shared => return false,
                }
            }
            total_permits <= limit
        }
    }
}
