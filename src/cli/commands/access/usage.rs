//! `oarlock usage`: shows which identity uses how much of each shared resource.
//!
//! A table of all identities and all resources would not fit on a screen. The overview therefore
//! has three narrow tables, and ends with the most urgent one, which stays visible when the others
//! scroll away: the identities, the largest user of each resource, and the recent rejections.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use clap::Args;
use oarlock_client::wire::{IdentityUsage, ResourceUsage, SharedLimit, Usage};
use oarlock_service::identity::accounts::Resource;

use crate::cli::CliError;
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::flags::warning::warn;
use crate::cli::output::screen::{Screen, Style};
use crate::cli::output::table::{Cell, Fit, Table, plain};

/// Usage from this part of a quota or limit is highlighted, as in `oarlock doctor`.
const WARN_PERCENT: u64 = 80;

/// The layout for a pipe, in which nothing is truncated.
pub(super) const PIPE: Screen =
    Screen { width: 1_000, height: 0, has_colours: false, can_redraw: false };

/// Show the usage and quotas of each identity
///
/// An identity is the name of an access token. The overview lists the identities, then the largest
/// user of each shared resource, and last the identities that a quota or their share of a resource
/// has rejected in the last minute. With a name, it shows every resource of that identity.
///
/// Rates are averages over 10 seconds. Rates, connections, streams and waiting requests are those
/// of the node where they are highest. You see other identities only with the `admin` permission,
/// or with `inspect` on all locks.
///
/// Example: oarlock usage
///
/// Example: oarlock usage shop --output json
#[derive(Debug, Args)]
pub(crate) struct UsageArgs {
    /// Show every resource of this identity
    identity: Option<String>,
}

/// Shows how much of the shared resources each identity uses, or only the one that is named.
pub(crate) async fn usage(globals: &GlobalArgs, args: UsageArgs) -> Result<(), CliError> {
    let mut usage = globals.client().usage().await?;

    // The node has omitted the identities that the caller may not see.
    if let Some(name) = &args.identity {
        usage.identities.retain(|identity| identity.name == *name);
        if usage.identities.is_empty() {
            return Err(CliError::usage(format!(
                "there is no identity `{name}`, or you may not see it; `oarlock usage` lists those \
                 that you may see"
            )));
        }
    }

    globals.draw(&usage, draw, |usage| draw(usage, &PIPE));
    for node_id in &usage.unreachable {
        warn(&format!("node {node_id} did not report, so its rates and connections are missing"));
    }
    Ok(())
}

/// Renders every resource if there is only one identity, and otherwise the overview.
fn draw(usage: &Usage, screen: &Screen) -> String {
    match usage.identities.as_slice() {
        [] => screen.paragraph(
            Style::Plain,
            "Usage is counted by identity, and this cluster has no access tokens.",
            usize::MAX,
        ),
        [identity] => {
            heading(&format!("Usage of {}:", identity.name), screen)
                + &resource_table(&identity.usage, &usage.limits, screen)
        }
        _ => overview(usage, screen),
    }
}

fn overview(usage: &Usage, screen: &Screen) -> String {
    let identities = identity_table(&usage.identities, screen);
    let largest_users =
        heading("Largest user of each resource:", screen) + &largest_user_table(usage, screen);

    let table = rejection_table(usage, screen);
    let rejections = if table.is_empty() {
        heading("No identity was rejected in the last minute.", screen)
    } else {
        heading("Rejected in the last minute:", screen) + &table
    };
    [identities, largest_users, rejections].join("\n")
}

fn heading(text: &str, screen: &Screen) -> String {
    screen.paragraph(Style::Strong, text, usize::MAX)
}

/// Renders one row for each resource of one identity.
pub(super) fn resource_table(
    resources: &BTreeMap<String, ResourceUsage>,
    limits: &BTreeMap<String, SharedLimit>,
    screen: &Screen,
) -> String {
    // The map is in alphabetical order, but all tables list resources in that of `Resource::ALL`.
    let mut resources: Vec<_> = resources.iter().collect();
    resources.sort_by_key(|(label, _)| {
        Resource::ALL.iter().position(|resource| resource.label() == *label)
    });

    let mut rows = Vec::new();
    for (label, usage) in resources {
        let quota = usage.quota.map(|quota| amount(label, quota));
        let available = usage.available.map(|available| amount(label, available));
        let limit = limits.get(label).map(|shared| amount(label, shared.limit));
        rows.push([
            plain(label),
            (style_of(usage), amount(label, usage.used)),
            // The table omits a column whose cells are all empty. The dash keeps this one.
            plain(quota.as_deref().unwrap_or("-")),
            plain(available.unwrap_or_default()),
            plain(limit.unwrap_or_default()),
            rejections_cell(usage.rejected),
        ]);
    }

    let columns = [
        ("RESOURCE", Fit::Whole),
        ("USED", Fit::Whole),
        ("QUOTA", Fit::Whole),
        ("AVAILABLE", Fit::Optional),
        ("SHARED LIMIT", Fit::Optional),
        ("REJECTED/MIN", Fit::Whole),
    ];
    Table::new(columns, rows).draw(screen)
}

/// Renders the most common resources of each identity, and the quota that it is closest to.
fn identity_table(identities: &[IdentityUsage], screen: &Screen) -> String {
    let rows = identities.iter().map(|identity| {
        [
            (Style::Strong, identity.name.clone()),
            resource_cell(identity, Resource::Requests),
            resource_cell(identity, Resource::Connections),
            resource_cell(identity, Resource::Locks),
            resource_cell(identity, Resource::PayloadBytes),
            fullest_quota_cell(identity),
        ]
    });

    let columns = [
        ("IDENTITY", Fit::Whole),
        ("REQUESTS/S", Fit::Whole),
        ("CONNECTIONS", Fit::Optional),
        ("LOCKS", Fit::Whole),
        ("PAYLOAD", Fit::Optional),
        ("FULLEST QUOTA", Fit::Whole),
    ];
    Table::new(columns, rows).draw(screen)
}

fn resource_cell(identity: &IdentityUsage, resource: Resource) -> Cell {
    let usage = identity.usage.get(resource.label()).copied().unwrap_or_default();
    used_and_quota_cell(resource.label(), &usage)
}

/// Names the quota with the highest utilization, as in `80% locks`. The cell is empty if no quota
/// is used to at least 1 %.
fn fullest_quota_cell(identity: &IdentityUsage) -> Cell {
    let mut utilizations = Vec::new();
    for (label, usage) in &identity.usage {
        if let Some(quota) = usage.quota {
            utilizations.push((percent(usage.used, quota), label));
        }
    }

    match utilizations.into_iter().max() {
        None | Some((0, _)) => plain(""),
        Some((utilization, label)) => (highlight(utilization), format!("{utilization}% {label}")),
    }
}

/// Renders one row for each resource that is in use.
fn largest_user_table(usage: &Usage, screen: &Screen) -> String {
    let mut rows = Vec::new();
    for resource in Resource::ALL {
        let label = resource.label();
        let Some((name, largest)) = largest_user(usage, resource) else { continue };

        let (share_cell, total_cell) = if let Some(shared) = usage.limits.get(label) {
            let share = percent(largest.used, shared.limit);
            let total = percent(shared.used, shared.limit);
            (
                (highlight(share), format!("{share}% of {}", amount(label, shared.limit))),
                (highlight(total), format!("{total}%")),
            )
        } else {
            // Without a cluster-wide limit, the only yardstick is what all identities use.
            let users = usage.identities.iter().filter_map(|identity| identity.usage.get(label));
            let share = percent(largest.used, users.map(|user| user.used).sum());
            (plain(format!("{share}% of all use")), plain(""))
        };

        rows.push([
            plain(label),
            (Style::Strong, name.to_owned()),
            used_and_quota_cell(label, largest),
            share_cell,
            total_cell,
        ]);
    }

    let columns = [
        ("RESOURCE", Fit::Whole),
        ("IDENTITY", Fit::Whole),
        ("USED/QUOTA", Fit::Whole),
        ("ITS PART", Fit::Whole),
        ("ALL USE", Fit::Optional),
    ];
    Table::new(columns, rows).draw(screen)
}

fn rejection_table(usage: &Usage, screen: &Screen) -> String {
    let rows = rejected(usage).into_iter().map(|(name, label, resource_usage)| {
        [
            (Style::Alarm, name.to_owned()),
            plain(label),
            used_and_quota_cell(label, resource_usage),
            rejections_cell(resource_usage.rejected),
        ]
    });

    let columns = [
        ("IDENTITY", Fit::Name),
        ("RESOURCE", Fit::Whole),
        ("USED/QUOTA", Fit::Whole),
        ("REJECTED", Fit::Whole),
    ];
    Table::new(columns, rows).draw(screen)
}

/// Returns the identity that uses the most of a resource, unless nobody uses it.
pub(crate) fn largest_user(usage: &Usage, resource: Resource) -> Option<(&str, &ResourceUsage)> {
    let mut users = Vec::new();
    for identity in &usage.identities {
        if let Some(resource_usage) = identity.usage.get(resource.label())
            && resource_usage.used > 0
        {
            users.push((identity.name.as_str(), resource_usage));
        }
    }

    // Of equally large users, this returns the first, and `max_by_key` would return the last.
    users.into_iter().min_by_key(|(_, resource_usage)| Reverse(resource_usage.used))
}

/// Returns each identity and resource with rejections in the last minute, most rejections first.
pub(crate) fn rejected(usage: &Usage) -> Vec<(&str, &str, &ResourceUsage)> {
    let mut rejected = Vec::new();
    for identity in &usage.identities {
        for (label, resource_usage) in &identity.usage {
            if resource_usage.rejected > 0 {
                rejected.push((identity.name.as_str(), label.as_str(), resource_usage));
            }
        }
    }

    rejected.sort_by_key(|(_, _, resource_usage)| Reverse(resource_usage.rejected));
    rejected
}

/// Formats an amount of the resource with this label. Bytes get a unit, as in `7.6MiB`.
pub(crate) fn amount(label: &str, value: u64) -> String {
    if label != Resource::PayloadBytes.label() {
        return value.to_string();
    }

    let units = [("GiB", 1_u64 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];
    let Some((unit, unit_bytes)) = units.into_iter().find(|(_, bytes)| value >= *bytes) else {
        return value.to_string();
    };

    let whole = value / unit_bytes;
    let tenths = value % unit_bytes * 10 / unit_bytes;
    if tenths == 0 { format!("{whole}{unit}") } else { format!("{whole}.{tenths}{unit}") }
}

/// Formats the usage as in `30/1000`, or as in `30` without a quota.
fn used_and_quota_cell(label: &str, usage: &ResourceUsage) -> Cell {
    let used = amount(label, usage.used);
    let text = match usage.quota {
        Some(quota) => format!("{used}/{}", amount(label, quota)),
        None => used,
    };
    (style_of(usage), text)
}

fn rejections_cell(count: u64) -> Cell {
    let text = if count == 0 { String::new() } else { count.to_string() };
    (Style::Alarm, text)
}

fn style_of(usage: &ResourceUsage) -> Style {
    if usage.rejected > 0 {
        return Style::Alarm;
    }
    match usage.quota {
        Some(quota) => highlight(percent(usage.used, quota)),
        None => Style::Plain,
    }
}

fn highlight(percent: u64) -> Style {
    if percent >= WARN_PERCENT { Style::Warning } else { Style::Plain }
}

fn percent(part: u64, whole: u64) -> u64 {
    part.saturating_mul(100) / whole.max(1)
}

#[cfg(test)]
pub(crate) mod tests {
    use serde_json::json;

    use super::*;
    use crate::cli::output::screen::columns;
    use crate::cli::output::screen::tests::plain;

    /// Thirty teams, of which `team-17` fills the payload space and is rejected.
    pub(in crate::cli::commands) fn thirty_teams() -> Usage {
        let team = |at: u64| {
            let quiet = |resource: Resource| {
                (resource.label(), json!({"used": at, "quota": 1000, "rejected": 0}))
            };
            let mut usage = BTreeMap::from(Resource::ALL.map(quiet));
            if at == 17 {
                usage.insert("payload_bytes", json!({"used": 230 << 20, "rejected": 35}));
            }
            json!({"name": format!("team-{at}"), "usage": usage})
        };
        let usage = json!({
            "identities": (1..=30).map(team).collect::<Vec<_>>(),
            "limits": {"payload_bytes": {"used": 240 << 20, "limit": 256 << 20}},
            "unreachable": [],
        });
        serde_json::from_value(usage).expect("the JSON fits the type")
    }

    fn words(line: &str) -> String {
        line.split_whitespace().collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn overview_fits_80_columns_and_names_culprit_on_last_screen() {
        let text = draw(&thirty_teams(), &plain(80));
        assert!(text.lines().all(|line| columns(line) <= 80), "{text}");
        let last_screen: Vec<String> = text.lines().rev().take(23).map(words).collect();
        assert_eq!(last_screen[0], "team-17 payload_bytes 230MiB 35", "{text}");
        for line in [
            "payload_bytes team-17 230MiB 89% of 256MiB 93%",
            "requests_per_second team-30 30/1000 6% of all use",
        ] {
            assert!(last_screen.iter().any(|shown| shown == line), "{line}:\n{text}");
        }
    }

    #[test]
    fn single_identity_is_shown_with_every_resource() {
        let mut usage = thirty_teams();
        usage.identities.truncate(1);
        let text = draw(&usage, &plain(80));
        assert!(Resource::ALL.iter().all(|resource| text.contains(resource.label())), "{text}");
    }
}
