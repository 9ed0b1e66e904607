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
        self.rules.iter().find_map(|(_, found)| match found {
            RuleResult::Violation(why) => Some(why.as_str()),
            RuleResult::Passed(_) | RuleResult::Unknown(_) => None,
        })
    }

    pub fn unknown(&self) -> Option<&str> {
        self.rules.iter().find_map(|(_, found)| match found {
            RuleResult::Unknown(why) => Some(why.as_str()),
            RuleResult::Passed(_) | RuleResult::Violation(_) => None,
        })
    }

    /// Fails with the first violation, or else with the first inconclusive rule.
    pub fn as_result(&self) -> Result<(), String> {
        let problem = self.violation().or_else(|| self.unknown());
        problem.map_or(Ok(()), |why| Err(why.to_owned()))
    }
}

/// Checks a history against all rules.
pub fn check(records: &Records) -> Verdict {
    let grants = grant_facts::of(records);
    let operations = &records.operations;
    let by_lock = by_lock(&grants);
    let summary = format!("{} grants of {} locks", grants.len(), by_lock.len());
    let each = |rule: fn(&[&GrantFacts]) -> Result<(), String>| {
        by_lock.values().try_for_each(|grants| rule(grants))
    };
    let mut rules = vec![
        ("at least one lock was granted", some_grants(grants.len())),
        (
            "A one order of grants explains all responses",
            found(each(grant_order::check_grant_order), &summary),
        ),
        (
            "A leases end on time, and only once",
            found(each(grant_order::check_lease_ends), &summary),
        ),
        ("B fencing tokens are unique", found(tokens::check_unique(operations), &summary)),
        (
            "B fencing tokens increase in real time",
            found(each(tokens::check_real_time_order), &summary),
        ),
        (
            "B a fenced resource rejects no valid holder",
            found(fenced_writes(records), &writes(records)),
        ),
        (
            "C conflicting leases never overlap",
            found(each(lease_validity::check_no_overlap), &summary),
        ),
        ("C reads are fresh", found(reads::check_reads(operations, &grants), &reads(records))),
        (
            "C reads return the latest value",
            found(values::check_values(operations, &grants), &kind(records, "get-value")),
        ),
        (
            "D waiters are served in order",
            found(queue_order::check_fifo(operations, &grants), &reads(records)),
        ),
        (
            "D multi-lock requests are atomic",
            found(multi_lock::check_atomic_grants(operations), &kind(records, "acquire-many")),
        ),
        (
            "D rejected requests have no effect",
            found(rejections::check_no_effect(operations), &reads(records)),
        ),
    ];
    rules.push(("A the history is linearizable", searched(records, &grants)));
    Verdict { rules }
}

fn found(result: Result<(), String>, what: &str) -> RuleResult {
    result.map_or_else(RuleResult::Violation, |()| RuleResult::Passed(what.to_owned()))
}

fn some_grants(count: usize) -> RuleResult {
    if count == 0 {
        return RuleResult::Unknown("nothing was granted: the history proves nothing".to_owned());
    }
    RuleResult::Passed(format!("{count} grants"))
}

fn searched(records: &Records, grants: &GrantMap<'_>) -> RuleResult {
    match search::linearize(records, grants) {
        Ok(searched) => {
            RuleResult::Passed(format!("{} requests on {} locks", searched.calls, searched.locks))
        }
        Err(search::SearchError::NoLinearization(why)) => RuleResult::Violation(why),
        Err(search::SearchError::Unknown(why)) => RuleResult::Unknown(why),
    }
}

fn fenced_writes(records: &Records) -> Result<(), String> {
    let first = records.fenced_writes.first();
    first.map_or(Ok(()), |it| Err(format!("another client wrote in between: {it:?}")))
}

fn writes(records: &Records) -> String {
    format!("{} writes, {} rejected as stale", records.writes.0, records.writes.1)
}

fn reads(records: &Records) -> String {
    kind(records, "look")
}

fn kind(records: &Records, kind: &str) -> String {
    let count = records.operations.iter().filter(|operation| operation.kind() == kind).count();
    format!("{count} of {kind}")
}

/// The grants of each lock in token order.
fn by_lock<'a>(grants: &'a GrantMap<'_>) -> BTreeMap<&'a str, Vec<&'a GrantFacts>> {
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
            let taken = holders.try_fold(count, |taken, holder| match holder {
                Mode::Permits { count, limit: same } if same == limit => Some(taken + count),
                Mode::Permits { .. } | Mode::Exclusive | Mode::Shared => None,
            });
            taken.is_some_and(|taken| taken <= limit)
        }
    }
}
