//! Checks for shared limits that are nearly exhausted, and for identities that are being rejected.
//! The threshold matches `cluster/alerts.yml`.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use oarlock_client::wire::Usage;
use oarlock_service::identity::accounts::Resource;

use super::metrics::{NodeMetrics, labelled, series};
use super::{Finding, abbreviate, pass, warn};
use crate::cli::commands::access::usage::{amount, largest_user, rejected};

const WARN_PERCENT: i64 = 80;

const QUOTA_ADVICE: &str = "at the limit, requests are rejected; find the responsible identity \
                            with `oarlock usage`, and give it a quota with `oarlock tokens edit`";

/// Returns the resource that a label of `oarlock_limit_used` measures, if identities are charged
/// for it.
fn resource_of(limit: &str) -> Option<Resource> {
    Some(match limit {
        "leases" => Resource::Locks,
        "sessions" => Resource::Sessions,
        "answers" => Resource::RequestIds,
        "values" => Resource::Values,
        "payload-bytes" => Resource::PayloadBytes,
        "waiting-calls" => Resource::Waiting,
        "streams" => Resource::Streams,
        "builds" => Resource::Builds,
        "freezes" => Resource::Freezes,
        "scheduled-freezes" => Resource::ScheduledFreezes,
        "connections" | "redis-connections" => Resource::Connections,
        _ => return None,
    })
}

/// Returns the remedy for a nearly exhausted limit, which is named by its label in the metric
/// `oarlock_limit_used`. A limit without a specific remedy gets the general advice to set a quota.
fn advice_for(limit: &str) -> &'static str {
    match limit {
        // `records` limits the cluster's system records. Each access token needs one, as does each
        // member, identity or issuer, so revoking tokens frees records too.
        "access-tokens" | "records" => {
            "at the limit, no access tokens can be created; revoke unused ones (`oarlock tokens \
             list`), and create those for jobs with a --ttl"
        }
        "issuer-keys" => {
            "at the limit, issuers cannot be added or rotate their keys; remove unused ones with \
             `oarlock issuers remove`"
        }
        "join-tokens" => {
            "at the limit, no join tokens can be created; look for a script that keeps running \
             `oarlock members add`"
        }
        "identities" => {
            "at the limit, no identities can be added; remove unused ones with `oarlock tokens \
             apply --prune` or `oarlock offboard`"
        }
        "connections" | "redis-connections" => {
            "at the limit, the node closes idle connections or rejects new ones; look for a \
             connection leak, and set a quota with `oarlock tokens edit NAME --connections N`, or \
             raise connections_max"
        }
        "streams" => {
            "at the limit, new watches and subscriptions are rejected; look for a client that \
             leaves them open, and set a quota with `oarlock tokens edit NAME --streams N`"
        }
        "builds" => {
            "at the limit, the largest user loses its oldest build numbers, so an outdated build \
             can get those locks; look for a job that passes --build with a new lock name each time"
        }
        "freezes" => {
            "at the limit, only identities with the `force` permission can freeze; lift unused \
             freezes (`oarlock freezes`), or set a quota with `oarlock tokens edit NAME --freezes N`"
        }
        "scheduled-freezes" => {
            "at the limit, only identities with the `force` permission can schedule a freeze; \
             remove unused schedules (`oarlock freezes`)"
        }
        _ => QUOTA_ADVICE,
    }
}

/// The use of a limit that one node reports. The order compares `used` first.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct LimitUse {
    used: i64,
    max: i64,
    node_id: u64,
}

/// Reports each limit that is nearly full, with the node where it is fullest and its largest user.
pub(super) fn utilization(nodes: &[NodeMetrics<'_>], usage: &Usage) -> Finding {
    let mut nearly_full: BTreeMap<&str, LimitUse> = BTreeMap::new();
    for &(node_id, metrics) in nodes {
        for (limit, used) in series(metrics, "oarlock_limit_used") {
            // Without a reported maximum, the limit counts as unbounded.
            let max = labelled(metrics, "oarlock_limit_max", limit).unwrap_or(i64::MAX);
            if used.saturating_mul(100) >= max.saturating_mul(WARN_PERCENT) {
                let fullest = nearly_full.entry(limit).or_default();
                *fullest = LimitUse { used, max, node_id }.max(*fullest);
            }
        }
    }
    if nearly_full.is_empty() {
        return pass(format!("all are below {WARN_PERCENT} %"));
    }

    let mut problems = Vec::new();
    let mut remedies = Vec::new();
    for (limit, fullest) in nearly_full {
        problems.push(describe_limit(limit, fullest, usage));

        // Several limits have the same advice.
        let advice = advice_for(limit);
        if !remedies.contains(&advice) {
            remedies.push(advice);
        }
    }
    warn(problems.join("; "), remedies.join("; "))
}

/// Formats the use of a limit, with the node if each node has its own, and with the largest user if
/// that is known.
fn describe_limit(limit: &str, fullest: LimitUse, usage: &Usage) -> String {
    let LimitUse { used, max, node_id } = fullest;
    let mut text = format!("{limit}: {used} of {max}");

    // No identity is charged for the other limits.
    let Some(resource) = resource_of(limit) else { return text };

    if matches!(resource, Resource::Connections | Resource::Streams) {
        let _ = write!(text, " on node {node_id}");
    }
    if shows_all_identities(usage)
        && let Some((name, largest)) = largest_user(usage, resource)
    {
        let _ =
            write!(text, ", largest user `{name}` with {}", amount(resource.label(), largest.used));
    }
    text
}

/// Reports the identities that a quota or share has rejected. Returns `None`, which omits the
/// check, if the caller sees no identity but its own, which was not rejected.
pub(super) fn rejections(usage: Option<&Usage>) -> Option<Finding> {
    let Some(usage) = usage else {
        return Some(warn(
            "not checked: no ready node reports the usage by identity",
            "fix the other findings, then run the doctor again",
        ));
    };

    let mut problems = Vec::new();
    for (name, label, resource_usage) in rejected(usage) {
        problems.push(format!("`{name}` for {label} ({})", resource_usage.rejected));
    }

    if !problems.is_empty() {
        return Some(warn(
            format!("rejected in the last minute: {}", abbreviate(problems).join(", ")),
            "see `oarlock usage NAME`; have the team fix its client, or raise its quota with \
             `oarlock tokens edit`",
        ));
    }
    if !shows_all_identities(usage) {
        return None;
    }
    Some(pass("no identity was rejected in the last minute"))
}

/// A caller with few permissions sees only its own identity, which says nothing about the others.
fn shows_all_identities(usage: &Usage) -> bool {
    usage.identities.len() > 1
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::commands::access::usage::tests::thirty_teams;
    use crate::cli::commands::cluster_admin::doctor::Verdict;

    fn page(limit: &str, used: i64, max: i64) -> String {
        let line = |metric, value| format!("oarlock_limit_{metric}{{limit=\"{limit}\"}} {value}\n");
        line("used", used) + &line("max", max)
    }

    #[test]
    fn limit_warns_at_80_percent() {
        let checked =
            |used| utilization(&[(1, &page("access-tokens", used, 5_000))], &thirty_teams());
        assert_eq!(checked(3_999).verdict, Verdict::Pass);
        let high = checked(4_000);
        assert_eq!((high.verdict, &*high.found), (Verdict::Warn, "access-tokens: 4000 of 5000"));
    }

    #[test]
    fn full_limit_names_fullest_node_and_largest_user() {
        let pages = [35, 39, 33].map(|used| page("connections", used, 40));
        let pages = [(1, &*pages[0]), (2, &*pages[1]), (3, &*pages[2])];
        let mut usage = thirty_teams();
        let high = utilization(&pages, &usage);
        assert_eq!(high.found, "connections: 39 of 40 on node 2, largest user `team-30` with 30");
        usage.identities.truncate(1);
        assert_eq!(utilization(&pages, &usage).found, "connections: 39 of 40 on node 2");
    }

    #[test]
    fn rejected_identity_is_reported() {
        let found = rejections(Some(&thirty_teams())).expect("the check has a finding").found;
        assert_eq!(found, "rejected in the last minute: `team-17` for payload_bytes (35)");
        assert_eq!(rejections(Some(&Usage::default())), None);
        assert!(
            rejections(None).expect("the check has a finding").found.starts_with("not checked")
        );
    }
}
