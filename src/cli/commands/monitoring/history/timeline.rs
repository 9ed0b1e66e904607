//! `oarlock history NAME --timeline`: draws holds, waits and freezes over time as an ASCII chart.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::ops::Range;
use std::time::Duration;

use oarlock_client::ListOptions;
use oarlock_client::wire::{Freeze, Lock, PastGrant, PastWait, RecentGrants};

use crate::cli::CliError;
use crate::cli::cluster::LINEARIZABLE;
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::commands::freezes::scope::blocks;
use crate::cli::commands::monitoring::history::{failure, selection, waits};
use crate::cli::flags::duration::ms;
use crate::cli::output::escape::{escape_line, partial_view_note};
use crate::cli::output::rejection::reason_suffix;
use crate::cli::output::screen::{Screen, Style};
use crate::cli::output::time_format::{Clock, from_wall_ms, now_ms, span_ms, wall_ms};

/// Maximum number of locks in the chart.
const ROWS_MAX: usize = 20;
/// Maximum number of locks that are listed to find current waiters.
const LOCKS_MAX: u32 = 1_000;
/// Maximum number of current grants that a node returns. If it is reached, there may be more.
const HELD_GRANTS_MAX: usize = 1_000;
/// The width of the chart without a terminal.
const WIDTH_DEFAULT: usize = 80;
/// The range to which a terminal's width is clamped.
const WIDTH_MIN: usize = 40;
const WIDTH_MAX: usize = 200;
/// Width of the label column.
const LABEL_WIDTH: usize = 10;
/// Minimum number of characters between two labels of the time axis.
const TICK_DISTANCE_MIN: u64 = 10;
/// The possible intervals between axis labels. Longer intervals are whole days.
const TICK_INTERVALS_MINUTES: [u64; 11] = [1, 2, 5, 10, 15, 30, 60, 120, 180, 360, 720];
const DAY_MS: u64 = 86_400_000;
/// The letters for holders. Current holders get one first, then those with the longest total hold
/// time.
const LETTERS: &str = "abcdefgh";
/// Shorter waits are not drawn, because they do not explain a slow deployment.
const WAIT_MS_MIN: u64 = 1_000;

/// Draws the recent history of a lock or, if `name` ends with a slash, of all locks under it.
pub(crate) async fn show(
    globals: &GlobalArgs,
    name: &str,
    range_max: Duration,
) -> Result<(), CliError> {
    // The history has neither the current waiters nor the active freezes, so they are read too. All
    // freezes are needed, because one of a shorter prefix also blocks these locks.
    let client = globals.client();
    let locks = if name.ends_with('/') {
        // `/` means all locks. No name starts with a slash, so their prefix is the empty one.
        let prefix = if name == "/" { "" } else { name };
        let cursor = None;
        client
            .list(
                prefix,
                ListOptions {
                    limit: Some(LOCKS_MAX),
                    cursor,
                    partial: true,
                    ..ListOptions::default()
                },
            )
            .await?
            .locks
    } else {
        vec![client.inspect(name, LINEARIZABLE).await?]
    };
    let freezes = client.freezes("").await?.freezes;
    let recent = client.recent_grants(name).await?;

    // A terminal gets the same chart as a pipe, but in colour. `recent.only` lists the visible
    // prefixes if the caller's permissions hide some locks, and the note then says so.
    let width = chart_width();
    let draw_chart = |recent: &RecentGrants| {
        let mut recent = recent.clone();
        let mut locks = locks.clone();
        use_display_names(globals, &mut recent, &mut locks);
        let timeline = Timeline {
            recent: &recent,
            locks: &locks,
            freezes: &freezes,
            now_ms: now_ms(),
            clock: Clock::local(),
        };
        timeline.draw(name, ms(range_max), width) + &partial_view_note(&recent.only)
    };
    globals.draw(&recent, |recent, screen| paint_chart(&draw_chart(recent), screen), draw_chart);

    let is_empty = recent.grants.is_empty() && recent.waits.is_empty();
    if is_empty && !name.ends_with('/') && !globals.is_json() {
        selection::suggest_prefix(&client, name).await;
    }
    Ok(())
}

fn chart_width() -> usize {
    // A pipe has no size, and a terminal that does not know its size reports 0.
    match rustix::termios::tcgetwinsize(std::io::stdout()) {
        Ok(size) if size.ws_col > 0 => usize::from(size.ws_col).clamp(WIDTH_MIN, WIDTH_MAX),
        _ => WIDTH_DEFAULT,
    }
}

/// Replaces each owner with its display name, which includes the holder name.
fn use_display_names(globals: &GlobalArgs, recent: &mut RecentGrants, locks: &mut [Lock]) {
    for grant in &mut recent.grants {
        grant.owner = globals.display_name(&grant.owner, &grant.metadata);
    }
    for wait in &mut recent.waits {
        wait.owner = globals.display_name(&wait.owner, &wait.metadata);
        for blocker in &mut wait.blocked_by {
            blocker.owner =
                blocker.owner.as_ref().map(|it| globals.display_name(it, &blocker.metadata));
        }
    }
    for lock in locks {
        for holder in &mut lock.holders {
            holder.owner = globals.display_name(&holder.owner, &holder.metadata);
        }
        for waiter in &mut lock.waiters {
            waiter.owner = globals.display_name(&waiter.owner, &waiter.metadata);
        }
    }
}

/// The inputs of a timeline: history, current state, and the reader's clock.
struct Timeline<'a> {
    recent: &'a RecentGrants,
    locks: &'a [Lock],
    /// The active freezes. Those that have ended are in `recent`.
    freezes: &'a [Freeze],
    now_ms: u64,
    clock: Clock,
}

/// One hold, wait or freeze, with times in milliseconds since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Span<'a> {
    from_ms: u64,
    until_ms: u64,
    owner: &'a str,
    /// The total duration. `None` for a hold or freeze that has not ended.
    duration_ms: Option<u64>,
}

/// The holds and waits of one lock, as drawn in the ASCII chart of `oarlock history --timeline`.
#[derive(Default)]
struct Row<'a> {
    holds: Vec<Span<'a>>,
    waits: Vec<Span<'a>>,
    /// The grants whose work has failed or was stopped, each with the end of its hold.
    failures: Vec<(u64, &'a PastGrant)>,
    /// The waits that ended without a grant, each with the time of its end.
    given_up: Vec<(u64, &'a PastWait)>,
    /// The current state, or `None` if only the history knows the lock.
    current: Option<&'a Lock>,
}

impl<'a> Timeline<'a> {
    /// Renders the chart without colours: a heading, the rows of each lock, the axis and a legend.
    /// `width` must exceed `LABEL_WIDTH`.
    fn draw(&self, name: &str, range_ms_max: u64, width: usize) -> String {
        // The chart ends now. It starts at the earliest span, unless that exceeds the range.
        let mut rows = self.rows();
        let spans = rows.values().flat_map(|row| row.holds.iter().chain(&row.waits));
        let earliest_ms = spans.map(|span| span.from_ms).min().unwrap_or(self.now_ms);
        let range_ms = self.now_ms.saturating_sub(earliest_ms).min(range_ms_max);
        let scale = Scale::new(range_ms, self.now_ms, width - LABEL_WIDTH);

        // Drop the spans that ended before the chart starts, and the locks that have no others.
        for row in rows.values_mut() {
            row.holds.retain(|span| span.until_ms > scale.from_ms);
            row.waits.retain(|span| span.until_ms > scale.from_ms);
            row.failures.retain(|(until_ms, _)| *until_ms > scale.from_ms);
            row.given_up.retain(|(until_ms, _)| *until_ms > scale.from_ms);
        }
        rows.retain(|_, row| !row.holds.is_empty() || !row.waits.is_empty());
        if rows.is_empty() {
            return format!("no history for {name}\n");
        }

        // Keep the most contended locks: sort by the current wait, then by the longest wait.
        let mut rows: Vec<_> = rows.into_iter().collect();
        rows.sort_by_key(|(_, row)| {
            let longest_wait_ms = row.longest_wait().map(|(wait_ms, _)| wait_ms);
            Reverse((row.current_wait_ms(), longest_wait_ms))
        });
        let omitted_count = rows.len().saturating_sub(ROWS_MAX);
        rows.truncate(ROWS_MAX);

        let letters = assign_letters(&rows);
        let column_time = span_ms(scale.column_ms);
        let zone = self.clock.zone();
        let mut text = format!("{name}: each character is {column_time}, up to now, in {zone}\n");
        for (lock, row) in &rows {
            let _ = writeln!(text, "\n{}", escape_line(&format!("{lock}  {}", row.summary())));
            write_row(&mut text, "held", &scale.draw_holds(row, &letters, self.complete_from_ms()));
            write_row(&mut text, "waiting", &scale.draw_waits(row));
            write_row(&mut text, "frozen", &scale.draw_freezes(&self.freezes_over(lock)));
        }
        write_row(&mut text, "", &scale.draw_axis(&self.clock));

        // If the node has truncated its response, even more locks may be missing.
        if omitted_count > 0 {
            let held_grants = self.recent.grants.iter().filter(|grant| grant.until.is_none());
            let at_least = if held_grants.count() < HELD_GRANTS_MAX { "" } else { "at least " };
            let _ = writeln!(text, "{at_least}{omitted_count} more locks: use a longer prefix");
        }

        text.push('\n');
        write_legend(&mut text, &letters);
        text
    }

    /// Returns the time before which the history may be incomplete.
    fn complete_from_ms(&self) -> u64 {
        self.recent.complete_from.as_deref().and_then(wall_ms).unwrap_or(0)
    }

    /// Collects the holds and waits of each lock, by its name.
    fn rows(&self) -> BTreeMap<&'a str, Row<'a>> {
        let mut rows: BTreeMap<&str, Row<'_>> = BTreeMap::new();

        // A grant that ended during the server's scan is listed twice, and the ended copy wins.
        let (current, ended): (Vec<_>, Vec<_>) =
            self.recent.grants.iter().partition(|grant| grant.until.is_none());
        let mut seen_tokens = BTreeSet::new();
        for grant in ended.into_iter().chain(current) {
            if !seen_tokens.insert(grant.token) {
                continue;
            }

            // The wait of a grant ends where its hold starts.
            let hold = self.span_of(grant);
            let row = rows.entry(&grant.lock).or_default();
            if grant.waited_ms >= WAIT_MS_MIN {
                row.waits.push(Span {
                    from_ms: hold.from_ms.saturating_sub(grant.waited_ms),
                    until_ms: hold.from_ms,
                    owner: &grant.owner,
                    duration_ms: Some(grant.waited_ms),
                });
            }
            // A grant has a result only if its client has reported a failure.
            if grant.result().is_some() {
                row.failures.push((hold.until_ms, grant));
            }
            row.holds.push(hold);
        }

        for wait in &self.recent.waits {
            let (Some(from_ms), Some(until_ms)) = (wall_ms(&wait.since), wall_ms(&wait.until))
            else {
                continue;
            };
            let row = rows.entry(&wait.lock).or_default();
            let duration_ms = Some(wait.waited_ms);
            row.waits.push(Span { from_ms, until_ms, owner: &wait.owner, duration_ms });
            row.given_up.push((until_ms, wait));
        }

        // Current waiters have no grant yet, so the history does not contain them.
        for lock in self.locks {
            let row = rows.entry(&lock.lock).or_default();
            row.current = Some(lock);
            for waiter in &lock.waiters {
                row.waits.push(Span {
                    from_ms: self.now_ms.saturating_sub(waiter.waiting_ms),
                    until_ms: self.now_ms,
                    owner: &waiter.owner,
                    duration_ms: Some(waiter.waiting_ms),
                });
            }
        }
        rows
    }

    /// Returns the span of a grant or of an ended freeze. A current grant lasts until now.
    fn span_of(&self, grant: &'a PastGrant) -> Span<'a> {
        let (until_ms, duration_ms) = match grant.until.as_deref().and_then(wall_ms) {
            Some(ended_at_ms) => (ended_at_ms, Some(grant.held_ms)),
            None => (self.now_ms, None),
        };
        let from_ms = until_ms.saturating_sub(grant.held_ms);
        Span { from_ms, until_ms, owner: &grant.owner, duration_ms }
    }

    /// Returns the ended freezes that blocked the lock, and then the active ones.
    fn freezes_over(&self, lock: &str) -> Vec<Span<'a>> {
        let mut spans = Vec::new();

        // A freeze blocks a lock that its name or prefix covers, unless one of its exceptions does
        // too. An ended freeze has the form of a grant, so its exceptions are listed separately.
        for freeze in &self.recent.freezes {
            let exceptions = self.recent.except.get(&freeze.token.to_string());
            if blocks(&freeze.lock, exceptions.map_or(&[], Vec::as_slice), &freeze.metadata, lock) {
                spans.push(self.span_of(freeze));
            }
        }

        // An active freeze extends to the present, and has no duration yet.
        for freeze in self.freezes {
            if blocks(&freeze.name, &freeze.except, &freeze.metadata, lock) {
                spans.push(Span {
                    from_ms: wall_ms(&freeze.since).unwrap_or(self.now_ms),
                    until_ms: self.now_ms,
                    owner: &freeze.owner,
                    duration_ms: None,
                });
            }
        }
        spans
    }
}

impl Row<'_> {
    /// Returns the time for which the first waiter has been queued, or 0 without waiters.
    fn current_wait_ms(&self) -> u64 {
        let Some(lock) = self.current else { return 0 };
        lock.waiters.first().map_or(0, |waiter| waiter.waiting_ms)
    }

    /// Returns the duration and the owner of the longest wait.
    fn longest_wait(&self) -> Option<(u64, &str)> {
        self.waits.iter().filter_map(|wait| Some((wait.duration_ms?, wait.owner))).max()
    }

    /// Summarizes the current holder and waiters, the median hold, the longest wait, those who
    /// gave up, and the failures.
    fn summary(&self) -> String {
        let mut parts = Vec::new();
        if let Some(lock) = self.current {
            if let Some(holder) = lock.holders.first() {
                parts.push(format!("held by {} for {}", holder.owner, span_ms(holder.held_ms)));
            }
            if let Some(waiter) = lock.waiters.first() {
                let wait_time = span_ms(waiter.waiting_ms);
                parts.push(format!(
                    "{} waiting, {} for {wait_time}",
                    lock.queue_length, waiter.owner
                ));
            }
        }

        // Only the holds that have ended have a duration.
        let durations_ms = self.holds.iter().filter_map(|hold| hold.duration_ms).collect();
        if let Some(median_ms) = median(durations_ms) {
            parts.push(format!("median hold {}", span_ms(median_ms)));
        }
        if let Some((wait_ms, owner)) = self.longest_wait() {
            parts.push(format!("longest wait {}, {owner}", span_ms(wait_ms)));
        }
        parts.extend(self.describe_given_up());
        parts.extend(self.describe_failures());
        parts.join("; ")
    }

    /// Counts the requests that left without a grant, and says what blocked the longest.
    fn describe_given_up(&self) -> Option<String> {
        let given_up = self.given_up.iter().map(|(_, wait)| *wait);
        let count: u64 = given_up.clone().map(|wait| wait.requests + wait.omitted).sum();
        let longest = given_up.max_by_key(|wait| wait.waited_ms)?;

        // The owners are display names already.
        let blockers = waits::describe_blockers(longest, &|owner, _| owner.to_owned());
        let blockers = blockers.map_or_default(|text| format!(", {text}"));
        let wait_time = span_ms(longest.waited_ms);
        Some(format!("{count} gave up, {} after {wait_time}{blockers}", longest.owner))
    }

    /// Counts the jobs that have failed or were stopped, and gives the reason of the latest.
    fn describe_failures(&self) -> Option<String> {
        let (_, latest) = self.failures.iter().max_by_key(|(until_ms, _)| *until_ms)?;

        let mut count_by_result: BTreeMap<&str, usize> = BTreeMap::new();
        for result in self.failures.iter().filter_map(|(_, grant)| grant.result()) {
            *count_by_result.entry(result.as_str()).or_default() += 1;
        }
        let counts: Vec<String> =
            count_by_result.iter().map(|(result, count)| format!("{count} {result}")).collect();
        let reason = reason_suffix(failure::end_reason(latest));
        Some(format!("{}, most recently {}{reason}", counts.join(", "), latest.owner))
    }
}

/// The time axis of `oarlock history --timeline`, which maps times to the columns of the ASCII
/// chart.
struct Scale {
    /// The start of the first column, in milliseconds since the Unix epoch.
    from_ms: u64,
    /// The time that one column covers.
    column_ms: u64,
    column_count: usize,
}

impl Scale {
    /// Rounds the time per column up to whole seconds, minutes or hours.
    fn new(range_ms: u64, until_ms: u64, column_count: usize) -> Self {
        let exact_ms = range_ms.div_ceil(column_count as u64).max(1);
        let unit_ms = match exact_ms {
            ..=30_000 => 1_000,
            30_001..=1_800_000 => 60_000,
            _ => 3_600_000,
        };
        let column_ms = exact_ms.next_multiple_of(unit_ms);

        // The end is fixed, so rounding up extends the chart into the past.
        let from_ms = until_ms.saturating_sub(column_ms * column_count as u64);
        Self { from_ms, column_ms, column_count }
    }

    /// Returns the column of a time. A time outside the chart belongs to the nearest column.
    fn column_at(&self, at_ms: u64) -> usize {
        let column = at_ms.saturating_sub(self.from_ms) / self.column_ms;
        usize::try_from(column).unwrap_or(usize::MAX).min(self.column_count - 1)
    }

    /// Returns the columns from one time up to another, which are always at least one.
    fn columns(&self, from_ms: u64, until_ms: u64) -> Range<usize> {
        // The end is exclusive: a span that ends on a boundary does not touch the next column.
        let first = self.column_at(from_ms);
        let last = self.column_at(until_ms.saturating_sub(1)).max(first);
        first..last + 1
    }

    /// Renders the row of holders. Each column shows the holder that held the lock for most of its
    /// time.
    fn draw_holds(
        &self,
        row: &Row<'_>,
        letters: &BTreeMap<&str, char>,
        complete_from_ms: u64,
    ) -> String {
        // Each cell has a weight and a symbol. Where the history may be incomplete, the absence of
        // a hold does not show that the lock was free.
        let mut cells = vec![(0, '.'); self.column_count];
        if complete_from_ms > self.from_ms {
            cells[self.columns(self.from_ms, complete_from_ms)].fill((0, '?'));
        }

        let mut short_hold_counts = vec![0_usize; self.column_count];
        for hold in &row.holds {
            // There are only a few letters, and the remaining holders share `#`.
            let letter = letters.get(hold.owner).copied().unwrap_or('#');
            let columns = self.columns(hold.from_ms, hold.until_ms);
            if columns.len() == 1 {
                short_hold_counts[columns.start] += 1;
            }
            for column in columns {
                let column_from_ms = self.from_ms + column as u64 * self.column_ms;
                let overlap_from_ms = hold.from_ms.max(column_from_ms);
                let overlap_until_ms = hold.until_ms.min(column_from_ms + self.column_ms);
                // Adding 1 lets even a hold of 0 ms outweigh an empty cell.
                let weight = overlap_until_ms.saturating_sub(overlap_from_ms) + 1;
                cells[column] = cells[column].max((weight, letter));
            }
        }

        // If multiple holds lie within one column, a letter would hide all but one of them.
        let mut text = String::new();
        for ((_, symbol), short_hold_count) in cells.into_iter().zip(short_hold_counts) {
            text.push(if short_hold_count > 1 { '*' } else { symbol });
        }
        text
    }

    /// Renders the number of waiters in each column, with `+` for more than 9.
    fn draw_waits(&self, row: &Row<'_>) -> String {
        let mut counts = vec![0_u32; self.column_count];
        for wait in &row.waits {
            for count in &mut counts[self.columns(wait.from_ms, wait.until_ms)] {
                *count += 1;
            }
        }

        counts
            .into_iter()
            .map(|count| if count == 0 { ' ' } else { char::from_digit(count, 10).unwrap_or('+') })
            .collect()
    }

    fn draw_freezes(&self, freezes: &[Span<'_>]) -> String {
        let mut cells = vec![' '; self.column_count];
        for freeze in freezes {
            // A freeze that ended before the chart would otherwise appear in its first column.
            if freeze.until_ms > self.from_ms {
                cells[self.columns(freeze.from_ms, freeze.until_ms)].fill('=');
            }
        }
        cells.into_iter().collect()
    }

    /// Renders the time axis, with labels at round times.
    fn draw_axis(&self, clock: &Clock) -> String {
        // Choose the shortest interval at which the labels do not touch.
        let interval_ms_min = TICK_DISTANCE_MIN * self.column_ms;
        let interval_ms = TICK_INTERVALS_MINUTES
            .iter()
            .map(|minutes| minutes * 60_000)
            .find(|interval_ms| *interval_ms >= interval_ms_min)
            .unwrap_or_else(|| interval_ms_min.next_multiple_of(DAY_MS));
        // Labels that are whole days apart would all show the same time of day.
        let shows_days = interval_ms >= DAY_MS;

        // The first label is at a multiple of the interval in local time, or at the next midnight.
        let since_midnight_ms = ms(clock.since_midnight(from_wall_ms(self.from_ms)));
        let mut offset_ms =
            since_midnight_ms.next_multiple_of(interval_ms.min(DAY_MS)) - since_midnight_ms;

        // Add labels until one would extend beyond the chart.
        let mut text = String::new();
        loop {
            let time = from_wall_ms(self.from_ms + offset_ms);
            let label = if shows_days { clock.day(time) } else { clock.time_of_day(time) };
            let column = usize::try_from(offset_ms / self.column_ms).unwrap_or(self.column_count);
            if column + label.len() >= self.column_count {
                return text;
            }
            text = format!("{text:<column$}|{label}");
            offset_ms += interval_ms;
        }
    }
}

/// Assigns [`LETTERS`] to holders. The remaining holders have no entry, and are drawn as `#`.
fn assign_letters<'a>(rows: &[(&str, Row<'a>)]) -> BTreeMap<&'a str, char> {
    let mut rank_by_owner: BTreeMap<&str, (bool, u64)> = BTreeMap::new();
    for hold in rows.iter().flat_map(|(_, row)| &row.holds) {
        let (is_current_holder, total_ms) = rank_by_owner.entry(hold.owner).or_default();
        *is_current_holder |= hold.duration_ms.is_none();
        *total_ms += hold.until_ms - hold.from_ms;
    }

    let mut ranking: Vec<_> = rank_by_owner.into_iter().collect();
    ranking.sort_by_key(|(_, rank)| Reverse(*rank));
    ranking.into_iter().map(|(owner, _)| owner).zip(LETTERS.chars()).collect()
}

/// Returns the median, or the lower of the two middle values.
fn median(mut numbers: Vec<u64>) -> Option<u64> {
    if numbers.is_empty() {
        return None;
    }
    numbers.sort_unstable();
    Some(numbers[(numbers.len() - 1) / 2])
}

/// Appends a row unless it is blank. The indentation and the label take up [`LABEL_WIDTH`].
fn write_row(text: &mut String, label: &str, cells: &str) {
    if !cells.trim().is_empty() {
        let _ = writeln!(text, "  {label:<8}{}", cells.trim_end());
    }
}

fn write_legend(text: &mut String, letters: &BTreeMap<&str, char>) {
    let mut entries: Vec<_> = letters.iter().collect();
    entries.sort_by_key(|(_, letter)| **letter);
    for (owner, letter) in entries {
        let _ = writeln!(text, "{letter} {}", escape_line(owner));
    }
    text.push_str("# others, * multiple, . free, ? unknown; digits count the waiters\n");
}

/// Colours the rows of a chart, and leaves its other lines plain.
fn paint_chart(text: &str, screen: &Screen) -> String {
    let mut painted = String::new();
    let mut previous_line = "";
    for line in text.lines() {
        // Rows are indented. A lock's heading could look like one, because its name may start with
        // spaces, but a heading follows an empty line.
        let is_row = !previous_line.is_empty() && line.starts_with("  ") && line.is_ascii();
        if is_row && let Some((label, cells)) = line.split_at_checked(LABEL_WIDTH) {
            painted.push_str(label);
            painted.push_str(&paint_cells(label.trim(), cells, screen));
        } else {
            painted.push_str(&screen.paint(Style::Plain, line));
        }
        painted.push('\n');
        previous_line = line;
    }
    painted
}

/// Colours the cells of one row, with one escape sequence for each run of the same style.
fn paint_cells(label: &str, cells: &str, screen: &Screen) -> String {
    cells
        .as_bytes()
        .chunk_by(|left, right| cell_style(label, *left) == cell_style(label, *right))
        .map(|run| screen.paint(cell_style(label, run[0]), &String::from_utf8_lossy(run)))
        .collect()
}

fn cell_style(label: &str, cell: u8) -> Style {
    match (label, cell) {
        (_, b' ') | ("held", b'#' | b'*') => Style::Plain,
        ("waiting", _) => Style::Warning,
        ("frozen", _) => Style::Alarm,
        ("held", letter @ b'a'..=b'z') => Style::Series(letter - b'a'),
        _ => Style::Faint,
    }
}

#[cfg(test)]
mod tests {
    use jiff::tz::TimeZone;

    use super::*;

    const NOW: &str = "2026-12-21T20:00:00Z";

    /// Builds a grant whose wait and hold times are given in minutes.
    fn grant(owner: &str, until: Option<&str>, waited: u64, held: u64) -> PastGrant {
        serde_json::from_value(serde_json::json!({
            "lock": "deploy/a", "token": until.and_then(wall_ms).unwrap_or(0), "owner": owner,
            "mode": "exclusive", "since": NOW, "until": until, "how": until.map(|_| "released"),
            "waited_ms": waited * 60_000, "held_ms": held * 60_000,
        }))
        .expect("the JSON fits the type")
    }

    fn drawn(grants: Vec<PastGrant>, freezes: Vec<PastGrant>, complete_from: &str) -> String {
        let mut recent = RecentGrants::default();
        (recent.grants, recent.freezes) = (grants, freezes);
        recent.complete_from = Some(complete_from.to_owned());
        let now_ms = wall_ms(NOW).expect("the time parses");
        let clock = Clock::of(TimeZone::UTC);
        let timeline = Timeline { recent: &recent, locks: &[], freezes: &[], now_ms, clock };
        timeline.draw("deploy/", 3_600_000, LABEL_WIDTH + 60)
    }

    #[test]
    fn timeline_shows_holds_waits_and_freezes() {
        let mut freeze = grant("eve", Some("2026-12-21T19:25:00Z"), 0, 5);
        freeze.lock = "deploy/".to_owned();
        let grants = vec![
            grant("ann", None, 5, 10),
            grant("bob", Some("2026-12-21T19:50:00Z"), 0, 20),
            grant("cleo\u{1b}[2J", Some("2026-12-21T19:02:00Z"), 0, 2),
        ];
        let text = drawn(grants, vec![freeze], "2026-12-21T19:10:00Z");
        let line = |what: &str| {
            let found = text.lines().find_map(|line| line.strip_prefix("  ")?.strip_prefix(what));
            found.unwrap_or_else(|| panic!("{text}")).trim_start().to_owned()
        };
        let cells = [("c", 2), ("?", 8), (".", 20), ("b", 20), ("a", 10)];
        let held: String = cells.iter().map(|(cell, count)| cell.repeat(*count)).collect();
        assert_eq!(line("held"), held, "{text}");
        assert_eq!(line("waiting"), "11111", "{text}");
        let axis = Scale::new(3_600_000, wall_ms(NOW).expect("the time parses") + 420_000, 60);
        let ticks = "   |19:10    |19:20    |19:30    |19:40    |19:50    |20:00";
        assert_eq!(axis.draw_axis(&Clock::of(TimeZone::UTC)), ticks);
        assert_eq!(line("frozen"), "=====", "{text}");
        assert!(text.contains("median hold 2 min; longest wait 5 min, ann"), "{text}");
        assert!(
            text.starts_with("deploy/: each character is 1 min, up to now, in UTC\n"),
            "{text}"
        );
        assert!(text.contains("c cleo\\u{1b}[2J\n"), "{text}");
    }

    #[test]
    fn timeline_omits_freeze_for_excepted_locks() {
        let mut ended = grant("eve", Some("2026-12-21T19:25:00Z"), 0, 5);
        ended.lock = "deploy/".to_owned();
        let mut recent = RecentGrants::default();
        recent.except.insert(ended.token.to_string(), vec!["deploy/eu/".to_owned()]);
        recent.freezes.push(ended);
        let in_force = serde_json::json!({
            "name": "deploy/", "owner": "eve", "token": 1, "since": NOW, "except": ["deploy/status"],
        });
        let freezes = [serde_json::from_value(in_force).expect("the JSON fits the type")];
        let now_ms = wall_ms(NOW).expect("the time parses");
        let clock = Clock::of(TimeZone::UTC);
        let timeline = Timeline { recent: &recent, locks: &[], freezes: &freezes, now_ms, clock };
        let have_ended = |lock| -> Vec<bool> {
            timeline.freezes_over(lock).iter().map(|span| span.duration_ms.is_some()).collect()
        };
        assert_eq!(have_ended("deploy/web"), [true, false]);
        assert_eq!(have_ended("deploy/eu/web"), [false]);
        assert_eq!(have_ended("deploy/status"), [true]);
    }

    #[test]
    fn short_grants_share_column_and_chart_fits_width() {
        let ended = |at: u64| format!("2026-12-21T19:{:02}:{:02}Z", at / 60, at % 60);
        let many = (60..1_200).step_by(10).map(|at| {
            let mut grant = grant("ann", Some(&ended(at)), 0, 0);
            grant.held_ms = 3_000;
            grant
        });
        let text = drawn(many.collect(), vec![], "2026-12-21T19:00:00Z");
        assert!(text.contains(&"*".repeat(18)), "{text}");
        assert!(text.lines().all(|line| line.len() <= 80), "{text}");
        assert_eq!(drawn(vec![], vec![], NOW), "no history for deploy/\n");
    }

    #[test]
    fn omitted_lock_count_is_lower_bound_if_response_is_truncated() {
        let held = |count: u64| {
            let grants = (1..=count).map(|token| {
                let lock = format!("deploy/{token}");
                PastGrant { lock, token, ..grant("ann", None, 0, 10) }
            });
            drawn(grants.collect(), vec![], NOW)
        };
        assert!(held(999).contains("\n979 more locks: use a longer prefix\n"));
        assert!(held(1_000).contains("\nat least 980 more locks: use a longer prefix\n"));
    }

    #[test]
    fn median_is_lower_middle_value() {
        assert_eq!(median(vec![]), None);
        assert_eq!(median(vec![9, 1, 5]), Some(5));
        assert_eq!(median(vec![4, 2, 1, 3]), Some(2));
    }
}
