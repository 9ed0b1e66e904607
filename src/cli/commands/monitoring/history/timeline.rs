//! `oarlock history NAME --timeline`: draws holds, waits and freezes over time as an ASCII chart.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::ops::Range;
use std::time::Duration;

use oarlock_client::wire::{Freeze, Lock, PastGrant, RecentGrants};

use crate::cli::CliError;
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::flags::duration::ms;
use crate::cli::output::escape::{escape_line, partial_view_note};
use crate::cli::output::screen::{Screen, Style};
use crate::cli::output::time_format::{Clock, from_wall_ms, now_ms, span_ms, wall_ms};

/// Maximum number of locks in the chart, and of locks that are listed to find current waiters.
const ROWS_MAX: usize = 20;
const LOCKS_MAX: u32 = 1_000;
/// Maximum number of current grants that a node returns. If it is reached, there may be more.
const HELD_MAX: usize = 1_000;
/// The default width without a terminal, and the range to which a terminal's width is clamped.
const WIDTH: usize = 80;
const WIDTHS: Range<usize> = 40..200;
/// Width of the label column.
const MARGIN: usize = 10;
/// Minimum number of characters between two labels of the time axis.
const TICK: u64 = 10;
/// The possible intervals between axis labels, in minutes. Longer intervals are whole days.
const STEPS: [u64; 11] = [1, 2, 5, 10, 15, 30, 60, 120, 180, 360, 720];
const DAY_MS: u64 = 86_400_000;
/// The letters for holders. Current holders get one first, then those with the longest total hold
/// time.
const LETTERS: &str = "abcdefgh";
/// Shorter waits are not drawn, because they do not explain a slow deployment.
const WAIT_MS: u64 = 1_000;

/// Draws the recent history of a lock or, if `name` ends with a slash, of all locks under it.
pub(crate) async fn show(
    globals: &GlobalArgs,
    name: &str,
    at_most: Duration,
) -> Result<(), CliError> {
    let client = globals.client();
    let prefix = if name == "/" { "" } else { name };
    let locks = if name.ends_with('/') {
        client.list_visible(prefix, LOCKS_MAX, None).await?.page.locks
    } else {
        vec![client.inspect(name, false).await?]
    };
    let freezes = client.freezes("").await?.freezes;
    let recent = client.recent_grants(name).await?;
    let size = rustix::termios::tcgetwinsize(std::io::stdout());
    let width = size.ok().map(|size| usize::from(size.ws_col)).filter(|width| *width > 0);
    let width = width.unwrap_or(WIDTH).clamp(WIDTHS.start, WIDTHS.end);
    let text = |recent: &RecentGrants| {
        let mut recent = recent.clone();
        let mut locks = locks.clone();
        show_holders(globals, &mut recent, &mut locks);
        let recent = &recent;
        let now_ms = now_ms();
        let picture =
            Picture { recent, locks: &locks, freezes: &freezes, now_ms, clock: Clock::local() };
        picture.draw(name, ms(at_most), width) + &partial_view_note(&recent.only)
    };
    globals.draw(&recent, |recent, screen| painted_timeline(&text(recent), screen), text);
    Ok(())
}

/// Replaces each owner with its display name, which includes the holder name.
fn show_holders(globals: &GlobalArgs, recent: &mut RecentGrants, locks: &mut [Lock]) {
    let grants = recent.grants.iter_mut().map(|it| (&mut it.owner, &it.metadata));
    let present = locks.iter_mut().flat_map(|lock| {
        let holders = lock.holders.iter_mut().map(|it| (&mut it.owner, &it.metadata));
        holders.chain(lock.waiters.iter_mut().map(|it| (&mut it.owner, &it.metadata)))
    });
    for (owner, metadata) in grants.chain(present) {
        *owner = globals.display_name(owner, metadata);
    }
}

/// The inputs of a timeline: history, current state, and the reader's clock.
struct Picture<'a> {
    recent: &'a RecentGrants,
    locks: &'a [Lock],
    freezes: &'a [Freeze],
    now_ms: u64,
    clock: Clock,
}

/// One hold, wait or freeze, with times in milliseconds since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Span<'a> {
    from: u64,
    until: u64,
    owner: &'a str,
    /// The total duration. `None` for a hold or freeze that has not ended.
    whole_ms: Option<u64>,
}

/// The holds and waits of one lock, as drawn in the ASCII chart of `oarlock history --timeline`.
#[derive(Default)]
struct Row<'a> {
    holds: Vec<Span<'a>>,
    waits: Vec<Span<'a>>,
    present: Option<&'a Lock>,
}

impl<'a> Picture<'a> {
    fn draw(&self, name: &str, at_most_ms: u64, width: usize) -> String {
        let mut rows = self.rows();
        let spans = rows.values().flat_map(|row| row.holds.iter().chain(&row.waits));
        let earliest = spans.map(|span| span.from).min().unwrap_or(self.now_ms);
        let range_ms = (self.now_ms - earliest.min(self.now_ms)).min(at_most_ms);
        let scale = Scale::new(range_ms, self.now_ms, width - MARGIN);
        for row in rows.values_mut() {
            row.holds.retain(|span| span.until > scale.from);
            row.waits.retain(|span| span.until > scale.from);
        }
        rows.retain(|_, row| !row.holds.is_empty() || !row.waits.is_empty());
        if rows.is_empty() {
            return format!("no history for {name}\n");
        }
        let mut rows: Vec<_> = rows.into_iter().collect();
        // Sort by the current wait, then by the longest wait.
        rows.sort_by_key(|(_, row)| Reverse((row.waiting_ms(), row.longest().map(|it| it.0))));
        let left = rows.len().saturating_sub(ROWS_MAX);
        rows.truncate(ROWS_MAX);
        let letters = letters(&rows);
        let each = span_ms(scale.cell_ms);
        let zone = self.clock.zone();
        let mut text = format!("{name}: each character is {each}, up to now, in {zone}\n");
        for (lock, row) in &rows {
            let _infallible =
                writeln!(text, "\n{}", escape_line(&format!("{lock}  {}", row.facts())));
            line(&mut text, "held", &scale.held(row, &letters, self.complete_from()));
            line(&mut text, "waiting", &scale.waiting(row));
            line(&mut text, "frozen", &scale.frozen(&self.freezes_over(lock)));
        }
        line(&mut text, "", &scale.axis(&self.clock));
        if left > 0 {
            let held = self.recent.grants.iter().filter(|grant| grant.until.is_none()).count();
            let least = if held < HELD_MAX { "" } else { "at least " };
            let _infallible = writeln!(text, "{least}{left} more locks: use a longer prefix");
        }
        text.push('\n');
        let mut letters: Vec<_> = letters.into_iter().collect();
        letters.sort_by_key(|(_, letter)| *letter);
        for (owner, letter) in letters {
            let _infallible = writeln!(text, "{letter} {}", escape_line(owner));
        }
        text.push_str("# others, * multiple, . free, ? unknown; digits count the waiters\n");
        text
    }

    /// Returns the time before which the history may be incomplete.
    fn complete_from(&self) -> u64 {
        self.recent.complete_from.as_deref().and_then(wall_ms).unwrap_or(0)
    }

    fn rows(&self) -> BTreeMap<&'a str, Row<'a>> {
        let mut rows: BTreeMap<&str, Row<'_>> = BTreeMap::new();
        let mut known = BTreeSet::new();
        // A grant that ended during the server's scan is listed twice, and the ended copy wins.
        let (held, ended): (Vec<_>, Vec<_>) =
            self.recent.grants.iter().partition(|grant| grant.until.is_none());
        for grant in ended.into_iter().chain(held) {
            if !known.insert(grant.token) {
                continue;
            }
            let span = self.span(grant);
            let row = rows.entry(&grant.lock).or_default();
            if grant.waited_ms >= WAIT_MS {
                let from = span.from.saturating_sub(grant.waited_ms);
                let whole_ms = Some(grant.waited_ms);
                row.waits.push(Span { from, until: span.from, owner: &grant.owner, whole_ms });
            }
            row.holds.push(span);
        }
        for lock in self.locks {
            let row = rows.entry(&lock.lock).or_default();
            row.present = Some(lock);
            row.waits.extend(lock.waiters.iter().map(|waiter| Span {
                from: self.now_ms.saturating_sub(waiter.waiting_ms),
                until: self.now_ms,
                owner: &waiter.owner,
                whole_ms: Some(waiter.waiting_ms),
            }));
        }
        rows
    }

    fn span(&self, grant: &'a PastGrant) -> Span<'a> {
        let ended = grant.until.as_deref().and_then(wall_ms);
        let until = ended.unwrap_or(self.now_ms);
        Span {
            from: until.saturating_sub(grant.held_ms),
            until,
            owner: &grant.owner,
            whole_ms: ended.map(|_| grant.held_ms),
        }
    }

    fn freezes_over(&self, lock: &str) -> Vec<Span<'a>> {
        let covers = |name: &str| {
            name == "/" || name == lock || (name.ends_with('/') && lock.starts_with(name))
        };
        let is_frozen =
            |name: &str, except: &[String]| covers(name) && !except.iter().any(|open| covers(open));
        let ended = self.recent.freezes.iter().filter(|freeze| {
            let except = self.recent.except.get(&freeze.token.to_string());
            is_frozen(&freeze.lock, except.map_or(&[], Vec::as_slice))
        });
        let in_force = self.freezes.iter().filter(|it| is_frozen(&it.name, &it.except));
        let now = in_force.map(|freeze| Span {
            from: wall_ms(&freeze.since).unwrap_or(self.now_ms),
            until: self.now_ms,
            owner: &freeze.owner,
            whole_ms: None,
        });
        ended.map(|it| self.span(it)).chain(now).collect()
    }
}

impl Row<'_> {
    fn waiting_ms(&self) -> u64 {
        self.present.and_then(|lock| lock.waiters.first()).map_or(0, |first| first.waiting_ms)
    }

    fn longest(&self) -> Option<(u64, &str)> {
        self.waits.iter().filter_map(|wait| Some((wait.whole_ms?, wait.owner))).max()
    }

    /// Summarizes the current holder and waiters, the median hold and the longest wait.
    fn facts(&self) -> String {
        let mut facts = Vec::new();
        if let Some(holder) = self.present.and_then(|lock| lock.holders.first()) {
            facts.push(format!("held by {} for {}", holder.owner, span_ms(holder.held_ms)));
        }
        if let Some(lock) = self.present
            && let Some(first) = lock.waiters.first()
        {
            let (count, time) = (lock.queue_length, span_ms(first.waiting_ms));
            facts.push(format!("{count} waiting, {} for {time}", first.owner));
        }
        let holds = self.holds.iter().filter_map(|hold| hold.whole_ms);
        facts.extend(median(holds.collect()).map(|ms| format!("median hold {}", span_ms(ms))));
        let longest = self.longest();
        facts.extend(longest.map(|(ms, owner)| format!("longest wait {}, {owner}", span_ms(ms))));
        facts.join("; ")
    }
}

/// The time axis of `oarlock history --timeline`, which maps times to the columns of the ASCII
/// chart.
struct Scale {
    from: u64,
    cell_ms: u64,
    columns: usize,
}

impl Scale {
    /// Rounds the time per column up to whole seconds, minutes or hours.
    fn new(range_ms: u64, until: u64, columns: usize) -> Self {
        let exact_ms = range_ms.div_ceil(columns as u64).max(1);
        let unit_ms = match exact_ms {
            ..=30_000 => 1_000,
            30_001..=1_800_000 => 60_000,
            _ => 3_600_000,
        };
        let cell_ms = exact_ms.next_multiple_of(unit_ms);
        Self { from: until.saturating_sub(cell_ms * columns as u64), cell_ms, columns }
    }

    /// Returns the columns that a span covers, which is always at least one.
    fn cells(&self, span: &Span<'_>) -> Range<usize> {
        let cell = |at: u64| {
            let at = usize::try_from(at.saturating_sub(self.from) / self.cell_ms);
            at.unwrap_or(usize::MAX).min(self.columns - 1)
        };
        let first = cell(span.from);
        first..cell(span.until.saturating_sub(1)).max(first) + 1
    }

    /// Renders the row of holders. Each column shows the holder that held the lock for most of its
    /// time.
    fn held(&self, row: &Row<'_>, letters: &BTreeMap<&str, char>, complete_from: u64) -> String {
        let mut cells = vec![(0, '.'); self.columns];
        let mut whole = vec![0_usize; self.columns];
        let known = Span { from: self.from, until: complete_from, owner: "", whole_ms: None };
        if complete_from > self.from {
            cells[self.cells(&known)].fill((0, '?'));
        }
        for hold in &row.holds {
            let letter = letters.get(hold.owner).copied().unwrap_or('#');
            let range = self.cells(hold);
            if range.len() == 1 {
                whole[range.start] += 1;
            }
            for at in range {
                let begin = self.from + at as u64 * self.cell_ms;
                let end = hold.until.min(begin + self.cell_ms);
                let share = end.saturating_sub(hold.from.max(begin)) + 1;
                cells[at] = cells[at].max((share, letter));
            }
        }
        let character = |((_, letter), whole)| if whole > 1 { '*' } else { letter };
        cells.into_iter().zip(whole).map(character).collect()
    }

    fn waiting(&self, row: &Row<'_>) -> String {
        let mut counts = vec![0_u32; self.columns];
        for wait in &row.waits {
            counts[self.cells(wait)].iter_mut().for_each(|count| *count += 1);
        }
        let digit =
            |count| if count == 0 { ' ' } else { char::from_digit(count, 10).unwrap_or('+') };
        counts.into_iter().map(digit).collect()
    }

    fn frozen(&self, freezes: &[Span<'_>]) -> String {
        let mut cells = vec![' '; self.columns];
        for freeze in freezes.iter().filter(|it| it.until > self.from) {
            cells[self.cells(freeze)].fill('=');
        }
        cells.into_iter().collect()
    }

    /// Renders the time axis, with labels at round times.
    fn axis(&self, clock: &Clock) -> String {
        let least_ms = TICK * self.cell_ms;
        let within_a_day = STEPS.iter().map(|minutes| minutes * 60_000).find(|ms| *ms >= least_ms);
        let step_ms = within_a_day.unwrap_or_else(|| least_ms.next_multiple_of(DAY_MS));
        let since_midnight_ms = ms(clock.since_midnight(from_wall_ms(self.from)));
        let mut after_ms =
            since_midnight_ms.next_multiple_of(step_ms.min(DAY_MS)) - since_midnight_ms;
        let mut text = String::new();
        loop {
            let at = from_wall_ms(self.from + after_ms);
            let label = if within_a_day.is_some() { clock.time_of_day(at) } else { clock.day(at) };
            let column = usize::try_from(after_ms / self.cell_ms).unwrap_or(self.columns);
            if column + label.len() >= self.columns {
                return text;
            }
            text = format!("{text:<column$}|{label}");
            after_ms += step_ms;
        }
    }
}

/// Assigns [`LETTERS`] to holders.
fn letters<'a>(rows: &[(&str, Row<'a>)]) -> BTreeMap<&'a str, char> {
    let mut held: BTreeMap<&str, (bool, u64)> = BTreeMap::new();
    for hold in rows.iter().flat_map(|(_, row)| &row.holds) {
        let (holds_now, held_ms) = held.entry(hold.owner).or_default();
        *holds_now |= hold.whole_ms.is_none();
        *held_ms += hold.until - hold.from;
    }
    let mut owners: Vec<(&str, (bool, u64))> = held.into_iter().collect();
    owners.sort_by_key(|(_, held)| Reverse(*held));
    owners.into_iter().zip(LETTERS.chars()).map(|((owner, _), letter)| (owner, letter)).collect()
}

/// Returns the median, or the lower of the two middle values.
fn median(mut numbers: Vec<u64>) -> Option<u64> {
    numbers.sort_unstable();
    numbers.get(numbers.len().checked_sub(1)? / 2).copied()
}

/// Appends a row unless it is blank.
fn line(text: &mut String, what: &str, cells: &str) {
    if !cells.trim().is_empty() {
        let _infallible = writeln!(text, "  {what:<8}{}", cells.trim_end());
    }
}

/// Colours the rows of a timeline. These are the indented lines after a lock's heading, which
/// itself follows an empty line.
fn painted_timeline(text: &str, screen: &Screen) -> String {
    let paint = |what: &str, cell: u8| match (what.trim(), cell) {
        (_, b' ') | ("held", b'#' | b'*') => Style::Plain,
        ("waiting", _) => Style::Warning,
        ("frozen", _) => Style::Alarm,
        ("held", letter @ b'a'..=b'z') => Style::Series(letter - b'a'),
        _ => Style::Faint,
    };
    let line = |(before, line): (&str, &str)| match line.split_at_checked(MARGIN) {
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
        .expect("a grant")
    }

    fn drawn(grants: Vec<PastGrant>, freezes: Vec<PastGrant>, complete_from: &str) -> String {
        let mut recent = RecentGrants::default();
        (recent.grants, recent.freezes) = (grants, freezes);
        recent.complete_from = Some(complete_from.to_owned());
        let now_ms = wall_ms(NOW).expect("a time");
        let clock = Clock::of(TimeZone::UTC);
        let picture = Picture { recent: &recent, locks: &[], freezes: &[], now_ms, clock };
        picture.draw("deploy/", 3_600_000, MARGIN + 60)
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
        let axis = Scale::new(3_600_000, wall_ms(NOW).expect("a time") + 420_000, 60);
        let ticks = "   |19:10    |19:20    |19:30    |19:40    |19:50    |20:00";
        assert_eq!(axis.axis(&Clock::of(TimeZone::UTC)), ticks);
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
        let freezes = [serde_json::from_value(in_force).expect("a freeze")];
        let now_ms = wall_ms(NOW).expect("a time");
        let clock = Clock::of(TimeZone::UTC);
        let picture = Picture { recent: &recent, locks: &[], freezes: &freezes, now_ms, clock };
        let have_ended = |lock| -> Vec<bool> {
            picture.freezes_over(lock).iter().map(|span| span.whole_ms.is_some()).collect()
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
