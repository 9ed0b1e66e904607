//! The terminal output of `history`, `history --timeline`, `freezes` and `members list`.
//! Their stable plain text formats are defined with each command.

use jiff::Timestamp;
use oarlock_client::wire::{Freeze, Freezes, History, Member, Members, PastGrant, Plan, PlanState};
use oarlock_core::history::{BUILD_KEY, MAX_HOLD_KEY};

use crate::cli::output::escape::partial_view_note;
use crate::cli::output::owners::{self, short};
use crate::cli::output::screen::{Screen, Style};
use crate::cli::output::table::{Cell, Fit, Table};
use crate::cli::output::time_format::{Clock, span_ms};

/// Width of the label column of a timeline.
pub(super) const TIMELINE_MARGIN: usize = 10;

fn plain(text: impl Into<String>) -> Cell {
    (Style::Plain, text.into())
}

/// Renders the grants of a lock, latest first.
pub(super) fn history(page: &History, screen: &Screen) -> String {
    let clock = Clock::local();
    let row = |grant: &PastGrant| {
        let style = match grant.how.as_deref() {
            None => Style::Good,
            Some("expired" | "session-expired" | "forced")
                if !grant.metadata.contains_key(MAX_HOLD_KEY) =>
            {
                Style::Alarm
            }
            Some(_) => Style::Plain,
        };
        let text = |key: &str| grant.metadata.get(key).cloned();
        [
            plain(clock.moment_of(&grant.since)),
            plain(text(BUILD_KEY).or_else(|| text(owners::BUILD_KEY)).unwrap_or_default()),
            plain(text("reason").unwrap_or_default()),
            plain(short(&grant.owner, &grant.metadata)),
            plain(owners::workload(&grant.metadata)),
            plain(span_ms(grant.held_ms)),
            (style, ended(grant)),
            (Style::Faint, grant.token.to_string()),
        ]
    };
    let columns = [
        ("SINCE", Fit::Whole),
        ("BUILD", Fit::Whole),
        ("REASON", Fit::Lines(3)),
        ("HOLDER", Fit::Name),
        ("WORKLOAD", Fit::Lines(3)),
        ("HELD", Fit::Optional),
        ("ENDED", Fit::Lines(3)),
        ("TOKEN", Fit::Optional),
    ];
    let more = page.next.map(|next| format!("more: --before {next}\n")).unwrap_or_default();
    Table::new(columns, page.grants.iter().map(row)).draw(screen) + &more
}

/// Describes how a grant ended, with the reason if there is one.
fn ended(grant: &PastGrant) -> String {
    let how = grant.how.as_deref().unwrap_or("still held");
    let max_hold = grant.metadata.contains_key(MAX_HOLD_KEY).then_some("maximum hold time reached");
    grant
        .reason
        .as_deref()
        .or(max_hold)
        .map_or_else(|| how.to_owned(), |why| format!("{how}: {why}"))
}

/// Renders one table of active freezes and one of scheduled freezes.
pub(super) fn freezes(all: &Freezes, screen: &Screen) -> String {
    let clock = Clock::local();
    let frozen = |freeze: &Freeze| {
        [
            (Style::Alarm, covered(&freeze.name, &freeze.except)),
            plain(clock.until_lifted(freeze.ends_in_ms)),
            plain(freeze.reason.clone().unwrap_or_default()),
            plain(short(&freeze.owner, &freeze.metadata)),
        ]
    };
    let planned = |plan: &Plan| {
        let every = plan
            .every
            .iter()
            .zip(&plan.zone)
            .map(|(every, zone)| format!("; every {every} ({zone})"));
        let style = if plan.problem.is_some() { Style::Alarm } else { Style::Plain };
        [
            (Style::Warning, covered(&plan.name, &plan.except)),
            (style, plan_times(plan, &clock) + &every.collect::<String>()),
            plain(plan.reason.clone().unwrap_or_default()),
            plain(short(&plan.owner, &plan.metadata)),
            (Style::Faint, plan.plan.clone()),
        ]
    };
    let whole = Fit::Lines(usize::MAX);
    let [when, reason, who] = [("WHEN", whole), ("REASON", Fit::Lines(4)), ("OWNER", Fit::Name)];
    let now = Table::new([("FROZEN", whole), when, reason, who], all.freezes.iter().map(frozen));
    let columns = [("SCHEDULED", whole), when, reason, who, ("PLAN", Fit::Whole)];
    let later = Table::new(columns, all.plans.iter().map(planned));
    let first = match (all.freezes.as_slice(), all.only.as_slice()) {
        ([], []) => "nothing is frozen\n".to_owned(),
        ([], _) => "no freezes on the locks that you may inspect\n".to_owned(),
        _ => now.draw(screen),
    };
    let gap = if all.plans.is_empty() { "" } else { "\n" };
    format!("{first}{gap}{}{}", later.draw(screen), partial_view_note(&all.only))
}

/// Formats the scope of a freeze, such as `prod/ except prod/status`.
pub(super) fn covered(name: &str, except: &[String]) -> String {
    if except.is_empty() { name.to_owned() } else { format!("{name} except {}", except.join(", ")) }
}

/// Formats the current or next window of a scheduled freeze, or its problem.
pub(super) fn plan_times(plan: &Plan, clock: &Clock) -> String {
    if let Some(problem) = &plan.problem {
        return format!("NOT ACTIVE AS SCHEDULED: {problem}");
    }
    let window = plan.windows.get(usize::from(plan.state == PlanState::Lifted));
    let times = window.and_then(|it| it.from.parse::<Timestamp>().ok().zip(it.until.parse().ok()));
    match (plan.state, times) {
        (PlanState::Lifted, None) => "lifted".to_owned(),
        (PlanState::Lifted, Some((from, until))) => {
            format!("lifted; next {}", clock.window(from, until))
        }
        (PlanState::InForce, Some((_, until))) => format!("now, until {}", clock.moment(until)),
        (_, times) => times.map(|(from, until)| clock.window(from, until)).unwrap_or_default(),
    }
}

pub(super) fn members(all: &Members, screen: &Screen) -> String {
    let row = |member: &Member| {
        [
            plain(member.id.to_string()),
            role(member, all.leader_id),
            plain(&member.api_address),
            plain(&member.peer_address),
            match member.lag_entries {
                None => plain("-"),
                Some(0) => plain("0"),
                Some(lag) => (Style::Warning, lag.to_string()),
            },
        ]
    };
    let columns = [
        ("ID", Fit::Whole),
        ("ROLE", Fit::Whole),
        ("API", Fit::Name),
        ("PEERS", Fit::Name),
        ("BEHIND", Fit::Whole),
    ];
    Table::new(columns, all.members.iter().map(row)).draw(screen)
}

pub(super) fn role(member: &Member, leader_id: Option<u64>) -> Cell {
    match (leader_id == Some(member.id), member.voter) {
        (true, _) => (Style::Good, "leader".to_owned()),
        (false, true) => plain("voter"),
        (false, false) => (Style::Warning, "learner".to_owned()),
    }
}

/// Colours the rows of a timeline. These are the indented lines after a lock's heading, which
/// itself follows an empty line.
pub(super) fn painted_timeline(text: &str, screen: &Screen) -> String {
    let paint = |what: &str, cell: u8| match (what.trim(), cell) {
        (_, b' ') | ("held", b'#' | b'*') => Style::Plain,
        ("waiting", _) => Style::Warning,
        ("frozen", _) => Style::Alarm,
        ("held", letter @ b'a'..=b'z') => Style::Series(letter - b'a'),
        _ => Style::Faint,
    };
    let line = |(before, line): (&str, &str)| match line.split_at_checked(TIMELINE_MARGIN) {
        Some((what, cells)) if !before.is_empty() && line.starts_with("  ") && line.is_ascii() => {
            let runs = cells.as_bytes().chunk_by(|a, b| paint(what, *a) == paint(what, *b));
            let painted =
                runs.map(|run| screen.paint(paint(what, run[0]), &String::from_utf8_lossy(run)));
            format!("{what}{}\n", painted.collect::<String>())
        }
        _ => screen.paint(Style::Plain, line) + "\n",
    };
    [""].into_iter().chain(text.lines()).zip(text.lines()).map(line).collect()
}
