//! The terminal output of `oarlock freezes`. `oarlock list` shows freezes in the same words.

use jiff::Timestamp;
use oarlock_client::wire::{Freeze, Freezes, Plan, PlanState};

use crate::cli::output::escape::partial_view_note;
use crate::cli::output::owners::short_name;
use crate::cli::output::screen::{Screen, Style};
use crate::cli::output::table::{Fit, Table, plain};
use crate::cli::output::time_format::Clock;

/// Renders one table of active freezes and one of scheduled freezes.
pub(super) fn draw(all: &Freezes, screen: &Screen) -> String {
    let clock = Clock::local();
    let frozen = |freeze: &Freeze| {
        [
            (Style::Alarm, covered(&freeze.name, &freeze.except)),
            plain(clock.until_lifted(freeze.ends_in_ms)),
            plain(freeze.reason.clone().unwrap_or_default()),
            plain(short_name(&freeze.owner, &freeze.metadata)),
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
            plain(short_name(&plan.owner, &plan.metadata)),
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
pub(crate) fn covered(name: &str, except: &[String]) -> String {
    if except.is_empty() { name.to_owned() } else { format!("{name} except {}", except.join(", ")) }
}

/// Formats the current or next window of a scheduled freeze, or its problem.
pub(crate) fn plan_times(plan: &Plan, clock: &Clock) -> String {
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
