//! `oarlock usage`: shows which identity uses how much of each shared resource.
//!
//! A table of all identities and all resources would not fit on a screen. The overview therefore
//! has three narrow tables, and ends with the most urgent one, which stays visible when the others
//! scroll away: the identities, the largest user of each resource, and the recent rejections.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use clap::Args;
use oarlock_client::ClientError;
use oarlock_client::wire::{IdentityUsage, ResourceUsage, SharedLimit, Usage};
use oarlock_service::accounts::Resource;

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

pub(crate) async fn usage(globals: &GlobalArgs, args: UsageArgs) -> Result<(), CliError> {
    let mut usage = globals.client().usage().await.map_err(|error| match error {
        ClientError::Refused(ref problem) if problem.status == 404 => CliError::from(error)
            .with_message("this node runs an older release that does not report usage; upgrade it"),
        error => error.into(),
    })?;
    if let Some(name) = &args.identity {
        usage.identities.retain(|it| it.name == *name);
        if usage.identities.is_empty() {
            return Err(CliError::usage(format!(
                "there is no identity `{name}`, or you may not see it; `oarlock usage` lists those \
                 that you may see"
            )));
        }
    }
    globals.draw(&usage, draw, |usage| draw(usage, &PIPE));
    for node in &usage.unreachable {
        warn(&format!("node {node} did not report, so its rates and connections are missing"));
    }
    Ok(())
}

fn draw(usage: &Usage, screen: &Screen) -> String {
    let heading = |text: &str| screen.paragraph(Style::Strong, text, usize::MAX);
    match usage.identities.as_slice() {
        [] => screen.paragraph(
            Style::Plain,
            "Usage is counted by identity, and this cluster has no access tokens.",
            usize::MAX,
        ),
        [only] => {
            let title = heading(&format!("Usage of {}:", only.name));
            title + &resource_table(&only.usage, &usage.limits, screen)
        }
        all => {
            let rejected = match rejection_table(usage, screen) {
                table if table.is_empty() => {
                    heading("No identity was rejected in the last minute.")
                }
                table => heading("Rejected in the last minute:") + &table,
            };
            let largest = heading("Largest user of each resource:") + &largest_table(usage, screen);
            [identity_table(all, screen), largest, rejected].join("\n")
        }
    }
}

/// Renders one row for each resource of one identity.
pub(super) fn resource_table(
    resources: &BTreeMap<String, ResourceUsage>,
    limits: &BTreeMap<String, SharedLimit>,
    screen: &Screen,
) -> String {
    let mut resources: Vec<_> = resources.iter().collect();
    resources.sort_by_key(|(label, _)| Resource::ALL.iter().position(|it| it.label() == *label));
    let row = |(label, usage): (&String, &ResourceUsage)| {
        let optional = |value: Option<u64>| value.map(|it| amount(label, it)).unwrap_or_default();
        [
            plain(label),
            (style_of(usage), amount(label, usage.used)),
            plain(usage.quota.map_or_else(|| "-".to_owned(), |quota| amount(label, quota))),
            plain(optional(usage.available)),
            plain(optional(limits.get(label).map(|it| it.limit))),
            rejections(usage.rejected),
        ]
    };
    let columns = [
        ("RESOURCE", Fit::Whole),
        ("USED", Fit::Whole),
        ("QUOTA", Fit::Whole),
        ("AVAILABLE", Fit::Optional),
        ("SHARED LIMIT", Fit::Optional),
        ("REJECTED/MIN", Fit::Whole),
    ];
    Table::new(columns, resources.into_iter().map(row)).draw(screen)
}

/// Renders the most common resources of each identity, and the quota that it is closest to.
fn identity_table(identities: &[IdentityUsage], screen: &Screen) -> String {
    let row = |identity: &IdentityUsage| {
        let cell = |resource: Resource| {
            let usage = identity.usage.get(resource.label()).copied().unwrap_or_default();
            against_quota(resource.label(), &usage)
        };
        let filled = identity
            .usage
            .iter()
            .filter_map(|(label, it)| Some((percent(it.used, it.quota?), label)));
        let fullest = filled
            .max()
            .filter(|(part, _)| *part > 0)
            .map(|(part, label)| (highlight(part), format!("{part}% {label}")));
        [
            (Style::Strong, identity.name.clone()),
            cell(Resource::Requests),
            cell(Resource::Connections),
            cell(Resource::Locks),
            cell(Resource::PayloadBytes),
            fullest.unwrap_or_else(|| plain("")),
        ]
    };
    let columns = [
        ("IDENTITY", Fit::Whole),
        ("REQUESTS/S", Fit::Whole),
        ("CONNECTIONS", Fit::Optional),
        ("LOCKS", Fit::Whole),
        ("PAYLOAD", Fit::Optional),
        ("FULLEST QUOTA", Fit::Whole),
    ];
    Table::new(columns, identities.iter().map(row)).draw(screen)
}

fn largest_table(usage: &Usage, screen: &Screen) -> String {
    let row = |resource: Resource| {
        let label = resource.label();
        let (name, own) = largest_user(usage, resource)?;
        let (part, full) = if let Some(shared) = usage.limits.get(label) {
            let part = percent(own.used, shared.limit);
            let full = percent(shared.used, shared.limit);
            let part = (highlight(part), format!("{part}% of {}", amount(label, shared.limit)));
            (part, (highlight(full), format!("{full}%")))
        } else {
            let total = usage.identities.iter().filter_map(|it| it.usage.get(label));
            let part = percent(own.used, total.map(|it| it.used).sum());
            (plain(format!("{part}% of all use")), plain(""))
        };
        Some([
            plain(label),
            (Style::Strong, name.to_owned()),
            against_quota(label, own),
            part,
            full,
        ])
    };
    let columns = [
        ("RESOURCE", Fit::Whole),
        ("IDENTITY", Fit::Whole),
        ("USED/QUOTA", Fit::Whole),
        ("ITS PART", Fit::Whole),
        ("ALL USE", Fit::Optional),
    ];
    Table::new(columns, Resource::ALL.into_iter().filter_map(row)).draw(screen)
}

fn rejection_table(usage: &Usage, screen: &Screen) -> String {
    let row = |(name, label, usage): (&str, &str, &ResourceUsage)| {
        [
            (Style::Alarm, name.to_owned()),
            plain(label),
            against_quota(label, usage),
            rejections(usage.rejected),
        ]
    };
    let columns = [
        ("IDENTITY", Fit::Name),
        ("RESOURCE", Fit::Whole),
        ("USED/QUOTA", Fit::Whole),
        ("REJECTED", Fit::Whole),
    ];
    Table::new(columns, rejected(usage).into_iter().map(row)).draw(screen)
}

/// Returns the identity that uses the most of a resource, unless nobody uses it.
pub(crate) fn largest_user(usage: &Usage, resource: Resource) -> Option<(&str, &ResourceUsage)> {
    let users = usage.identities.iter().filter_map(|identity| {
        Some((identity.name.as_str(), identity.usage.get(resource.label())?))
    });
    users.filter(|(_, usage)| usage.used > 0).min_by_key(|(_, usage)| Reverse(usage.used))
}

/// Returns each identity and resource with rejections in the last minute, most rejections first.
pub(crate) fn rejected(usage: &Usage) -> Vec<(&str, &str, &ResourceUsage)> {
    let all = usage.identities.iter().flat_map(|identity| {
        identity.usage.iter().map(|(label, usage)| (identity.name.as_str(), label.as_str(), usage))
    });
    let mut rejected: Vec<_> = all.filter(|(_, _, usage)| usage.rejected > 0).collect();
    rejected.sort_by_key(|(_, _, usage)| Reverse(usage.rejected));
    rejected
}

/// Formats an amount of the resource with this label. Bytes get a unit, as in `7.6MiB`.
pub(crate) fn amount(label: &str, value: u64) -> String {
    let units = [("GiB", 1_u64 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];
    let is_bytes = label == Resource::PayloadBytes.label();
    match units.into_iter().find(|(_, size)| is_bytes && value >= *size) {
        None => value.to_string(),
        Some((unit, size)) => match value % size * 10 / size {
            0 => format!("{}{unit}", value / size),
            tenths => format!("{}.{tenths}{unit}", value / size),
        },
    }
}

fn against_quota(label: &str, usage: &ResourceUsage) -> Cell {
    let quota = usage.quota.map(|quota| format!("/{}", amount(label, quota)));
    (style_of(usage), amount(label, usage.used) + &quota.unwrap_or_default())
}

fn rejections(count: u64) -> Cell {
    (Style::Alarm, if count == 0 { String::new() } else { count.to_string() })
}

fn style_of(usage: &ResourceUsage) -> Style {
    if usage.rejected > 0 {
        return Style::Alarm;
    }
    usage.quota.map_or(Style::Plain, |quota| highlight(percent(usage.used, quota)))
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
            let quiet =
                |it: Resource| (it.label(), json!({"used": at, "quota": 1000, "rejected": 0}));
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
        serde_json::from_value(usage).expect("a response")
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
            assert!(last_screen.iter().any(|it| it == line), "{line}:\n{text}");
        }
    }

    #[test]
    fn single_identity_is_shown_with_every_resource() {
        let mut usage = thirty_teams();
        usage.identities.truncate(1);
        let text = draw(&usage, &plain(80));
        assert!(Resource::ALL.iter().all(|it| text.contains(it.label())), "{text}");
    }
}
