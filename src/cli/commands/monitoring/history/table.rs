//! The table of `oarlock history`: grants, freezes, and the waits that ended without a grant.

use std::cmp::Reverse;
use std::fmt::Write as _;

use oarlock_client::wire::{Freeze, Metadata, PastGrant, PastWait};
use oarlock_core::history::{BUILD_KEY, MAX_HOLD_KEY};

use crate::cli::commands::monitoring::history::failure;
use crate::cli::commands::monitoring::history::waits::{self, DisplayName, OVERRIDE_KEY};
use crate::cli::output::owners;
use crate::cli::output::screen::{Screen, Style};
use crate::cli::output::table::{Cell, Fit, Table, plain};
use crate::cli::output::time_format::{Clock, span_ms, wall_ms};

const COLUMNS: [(&str, Fit); 10] = [
    ("SINCE", Fit::Whole),
    ("LOCK", Fit::Name),
    ("BUILD", Fit::Whole),
    ("REASON", Fit::Lines(3)),
    ("OWNER", Fit::Name),
    ("WORKLOAD", Fit::Lines(3)),
    ("WAITED", Fit::Whole),
    ("HELD", Fit::Optional),
    ("ENDED", Fit::Lines(3)),
    ("TOKEN", Fit::Optional),
];

/// What the table lists.
#[derive(Default)]
pub(super) struct Entries {
    pub(super) grants: Vec<PastGrant>,
    pub(super) waits: Vec<PastWait>,
    pub(super) ended_freezes: Vec<PastGrant>,
    pub(super) active_freezes: Vec<Freeze>,
    /// The lines below the table, which say what it omits.
    pub(super) remarks: Vec<String>,
}

/// How the rows are formatted.
pub(super) struct RowFormat<'a> {
    pub(super) clock: Clock,
    pub(super) display_name: DisplayName<'a>,
    /// Whether the table is about multiple locks.
    pub(super) shows_locks: bool,
}

/// One row of the table, apart from what follows from its owner and metadata.
#[derive(Default)]
struct Row<'a> {
    since: &'a str,
    lock: &'a str,
    /// Replaces the reason in the metadata.
    reason: Option<String>,
    waited_ms: Option<u64>,
    held_ms: Option<u64>,
    end: Option<Cell>,
    token: Option<u64>,
    /// A line below the row.
    note: Option<String>,
}

/// Renders the entries, the latest start first.
pub(super) fn draw(
    name: &str,
    entries: &Entries,
    format: &RowFormat<'_>,
    screen: &Screen,
) -> String {
    let mut rows = Vec::new();
    rows.extend(entries.grants.iter().map(|it| (grant_row(it), &it.owner, &it.metadata)));
    rows.extend(entries.waits.iter().map(|it| (wait_row(it, format), &it.owner, &it.metadata)));
    rows.extend(entries.ended_freezes.iter().map(|it| (thawed_row(it), &it.owner, &it.metadata)));
    rows.extend(entries.active_freezes.iter().map(|it| (frozen_row(it), &it.owner, &it.metadata)));
    rows.sort_by_cached_key(|(row, ..)| Reverse((wall_ms(row.since), row.token)));

    let mut text = if rows.is_empty() {
        screen.paint(Style::Plain, &format!("no history for {name}")) + "\n"
    } else {
        let cells = rows.iter().map(|(row, owner, metadata)| format.cells(row, owner, metadata));
        let notes: Vec<_> = rows.iter().map(|(row, ..)| row.note.as_deref()).collect();
        Table::new(COLUMNS, cells).draw_with_notes(screen, &notes)
    };
    for remark in &entries.remarks {
        let _ = writeln!(text, "{}", screen.paint(Style::Plain, remark));
    }
    text
}

impl RowFormat<'_> {
    fn cells(&self, row: &Row<'_>, owner: &str, metadata: &Metadata) -> [Cell; 10] {
        // The history records the build number of the request. `--ci` also stores one as metadata.
        let build = metadata.get(BUILD_KEY).or_else(|| metadata.get(owners::BUILD_KEY));
        [
            plain(self.clock.moment_of(row.since)),
            plain(if self.shows_locks { row.lock } else { "" }),
            plain(build.cloned().unwrap_or_default()),
            plain(row.reason.clone().unwrap_or_else(|| describe_reason(metadata))),
            plain((self.display_name)(owner, metadata)),
            plain(owners::workload(metadata)),
            plain(row.waited_ms.map_or_default(span_ms)),
            plain(row.held_ms.map_or_default(span_ms)),
            row.end.clone().unwrap_or_else(|| plain("")),
            (Style::Faint, row.token.map_or_default(|token| token.to_string())),
        ]
    }
}

fn grant_row(grant: &PastGrant) -> Row<'_> {
    Row {
        since: &grant.since,
        lock: &grant.lock,
        waited_ms: Some(grant.waited_ms).filter(|waited_ms| *waited_ms > 0),
        held_ms: Some(grant.held_ms),
        end: Some((end_style(grant), describe_end(grant))),
        token: Some(grant.token),
        ..Row::default()
    }
}

fn wait_row<'a>(wait: &'a PastWait, format: &RowFormat<'_>) -> Row<'a> {
    Row {
        since: &wait.since,
        lock: &wait.lock,
        waited_ms: Some(wait.waited_ms),
        end: Some((Style::Warning, waits::describe_end(wait))),
        note: waits::describe_blockers(wait, format.display_name),
        ..Row::default()
    }
}

fn thawed_row(freeze: &PastGrant) -> Row<'_> {
    let end = match &freeze.reason {
        Some(reason) => format!("thawed: {reason}"),
        None => "thawed".to_owned(),
    };
    Row {
        reason: Some(describe_freeze(&freeze.lock, freeze.metadata.get("reason"))),
        end: Some(plain(end)),
        ..grant_row(freeze)
    }
}

fn frozen_row(freeze: &Freeze) -> Row<'_> {
    Row {
        since: &freeze.since,
        lock: &freeze.name,
        reason: Some(describe_freeze(&freeze.name, freeze.reason.as_ref())),
        end: Some((Style::Warning, "still frozen".to_owned())),
        token: Some(freeze.token),
        ..Row::default()
    }
}

fn describe_freeze(frozen: &str, reason: Option<&String>) -> String {
    match reason {
        Some(reason) => format!("freeze of {frozen}: {reason}"),
        None => format!("freeze of {frozen}"),
    }
}

/// Joins the reason for an override and the reason for the request.
fn describe_reason(metadata: &Metadata) -> String {
    let overrides = metadata.get(OVERRIDE_KEY).map(|reason| format!("override: {reason}"));
    let reasons: Vec<String> =
        overrides.into_iter().chain(metadata.get("reason").cloned()).collect();
    reasons.join("; ")
}

/// Highlights a grant that its holder has lost, or whose work has failed. Reaching the maximum hold
/// time is no loss, because the holder has requested that limit.
fn end_style(grant: &PastGrant) -> Style {
    let reached_max_hold = grant.metadata.contains_key(MAX_HOLD_KEY);
    match grant.how.as_deref() {
        Some("expired" | "session-expired" | "forced") if !reached_max_hold => Style::Alarm,
        _ if grant.result().is_some() => Style::Warning,
        None => Style::Good,
        Some(_) => Style::Plain,
    }
}

/// Describes how a grant ended, with the reason if there is one.
fn describe_end(grant: &PastGrant) -> String {
    let cause = failure::describe_end(grant);
    if let Some(reason) = &grant.reason {
        format!("{cause}: {reason}")
    } else if grant.metadata.contains_key(MAX_HOLD_KEY) {
        format!("{cause}: maximum hold time reached")
    } else {
        cause
    }
}
