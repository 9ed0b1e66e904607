//! The terminal output of `oarlock history`.

use oarlock_client::wire::{History, PastGrant};
use oarlock_core::history::{BUILD_KEY, MAX_HOLD_KEY};

use crate::cli::output::owners::{self, short_name};
use crate::cli::output::screen::{Screen, Style};
use crate::cli::output::table::{Fit, Table, plain};
use crate::cli::output::time_format::{Clock, span_ms};

/// Renders the grants of a lock, latest first.
pub(super) fn draw(page: &History, screen: &Screen) -> String {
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
            plain(short_name(&grant.owner, &grant.metadata)),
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
