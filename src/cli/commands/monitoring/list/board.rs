//! The terminal view of `oarlock list`: freezes and lock-delays first, then the longest wait, then
//! one row per lock.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use oarlock_client::wire::{
    Freeze, Freezes, Lock, Mode, Overview, OverviewLock, Plan, PlanState, Staleness,
};
use oarlock_client::{Client, ClientError};
use tokio::time::timeout;

use crate::cli::CliError;
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::commands::freezes::table::{covered, plan_times};
use crate::cli::commands::monitoring::list::ListArgs;
use crate::cli::output::escape::partial_view_note;
use crate::cli::output::owners::short_name;
use crate::cli::output::rejection::{DelayCause, KEPT, keeper};
use crate::cli::output::screen::{Screen, Style};
use crate::cli::output::table::{Cell, Fit, Table};
use crate::cli::output::time_format::{Clock, span_ms};

/// Maximum staleness of a node that is in contact with a leader.
const FRESH_MS: u64 = 3_000;
/// Timeout of the extra requests after a stale response: for the other nodes' state, and for the
/// freezes.
const STALE_DEADLINE: Duration = Duration::from_secs(1);
/// Timeout for fetching the freezes. It bounds how outdated the locks are when they are shown.
const FREEZES_DEADLINE: Duration = Duration::from_secs(5);
/// Maximum number of freezes, and of locks in lock-delay, that are listed above the table.
const STOPS_MAX: usize = 5;
/// Maximum number of locks that are inspected to tell a lock-delay from a minimum hold time.
const INSPECTED_MAX: usize = 20;
/// On a narrower screen, each lock is shown as a paragraph instead of a table row.
const TABLE_WIDTH_MIN: usize = 60;

const COLUMNS: [(&str, Fit); 6] = [
    ("STATE", Fit::Whole),
    ("LOCK", Fit::Name),
    ("REASON", Fit::Lines(2)),
    ("OWNER", Fit::Name),
    ("AGE", Fit::Optional),
    ("WAITING", Fit::Whole),
];

/// The data for the overview that `oarlock list` draws on a terminal: freezes, lock-delays, the
/// longest wait and one row per lock.
pub(super) struct Board {
    overview: Overview,
    /// The freezes that overlap the prefix, or `None` if they could not be fetched.
    freezes: Option<Freezes>,
    /// The kind of delay of each lock that has one, as far as it could be determined.
    delays: BTreeMap<String, DelayCause>,
    shows_free: bool,
}

impl Board {
    /// Returns `None` if the node's release does not support overviews.
    pub(super) async fn read(
        globals: &GlobalArgs,
        client: &Client,
        list: &ListArgs,
    ) -> Result<Option<Self>, CliError> {
        let query = async |client: &Client| client.overview(&list.prefix, 0, list.limit).await;
        let mut overview = match query(client).await {
            Err(ClientError::Refused(problem)) if problem.kind == "not-found" => return Ok(None),
            response => response?,
        };
        if !is_fresh(&overview) {
            // This node may be the only one that is partitioned, so try all endpoints.
            let nodes = globals.addresses();
            let requests = nodes
                .iter()
                .map(async |node| query(&globals.client_at(node, STALE_DEADLINE)).await);
            overview =
                join_all(requests).await.into_iter().flatten().find(is_fresh).unwrap_or(overview);
        }
        let response = if is_fresh(&overview) {
            timeout(FREEZES_DEADLINE, client.freezes("")).await
        } else {
            timeout(STALE_DEADLINE, client.stale_freezes("")).await
        };
        let mut freezes = response.ok().and_then(Result::ok);
        if let Some(Freezes { freezes, plans, .. }) = &mut freezes {
            let concerns =
                |name: &str| name.starts_with(&list.prefix) || covers(name, &list.prefix);
            freezes.retain(|freeze| concerns(&freeze.name));
            plans.retain(|plan| concerns(&plan.name));
        }
        let delays = read_delays(client, &overview).await;
        Ok(Some(Self { overview, freezes, delays, shows_free: list.all }))
    }

    fn delay(&self, lock: &Lock) -> DelayCause {
        self.delays.get(&lock.lock).copied().unwrap_or(DelayCause::Unknown)
    }

    /// Describes the lock-delay or minimum hold time of a lock.
    fn describe_delay(&self, listed: &OverviewLock, clock: &Clock) -> Option<String> {
        Some(format!("{} {}", self.delay(&listed.lock).name(), clock.until(listed.reopens_in_ms?)))
    }

    /// Renders the board, dropping rows until it fits into `height` lines.
    pub(super) fn draw(&self, screen: &Screen, clock: &Clock, height: usize) -> String {
        let paragraphs = |all: Vec<Cell>| -> String {
            all.iter().map(|(style, text)| screen.paragraph(*style, text, 3)).collect()
        };
        let head = paragraphs([self.stops(clock), self.summary()].concat());
        let shown = self.overview.locks.iter().filter(|it| self.shows_free || !is_free(it));
        let mut rows: Vec<[Cell; 6]> = shown.take(height).map(|it| self.row(it, clock)).collect();
        loop {
            let table = if screen.width < TABLE_WIDTH_MIN {
                rows.iter().map(|row| in_lines(row, screen)).collect()
            } else {
                Table::new(COLUMNS, rows.iter().cloned()).draw(screen)
            };
            let gap = if table.is_empty() { "" } else { "\n" };
            let text = format!("{head}{gap}{table}{gap}{}", paragraphs(self.notes(rows.len())));
            if text.lines().count() <= height || rows.pop().is_none() {
                return text;
            }
        }
    }

    /// Returns a value that changes with the state of the locks, but not with the passage of time.
    pub(super) fn fingerprint(&self) -> Vec<String> {
        let listed = self.overview.locks.iter();
        let locks = listed
            .map(|it| format!("{} {}", lock_fingerprint(&it.lock), it.reopens_in_ms.is_some()));
        let freezes = self.in_force().iter().map(|it| format!("{} {:?}", it.token, it.reason));
        locks.chain(freezes).chain([is_fresh(&self.overview).to_string()]).collect()
    }

    fn in_force(&self) -> &[Freeze] {
        self.freezes.as_ref().map_or(&[], |it| &it.freezes)
    }

    /// Returns the lines about conditions that block grants now, and about scheduled freezes.
    fn stops(&self, clock: &Clock) -> Vec<Cell> {
        let mut alarms = Vec::new();
        if !is_fresh(&self.overview) {
            alarms.push(
                "NO QUORUM: no locks are granted, and this list may be out of date; see `oarlock \
                 status`"
                    .to_owned(),
            );
        }
        if self.freezes.is_none() {
            alarms.push("Cannot read the freezes; see `oarlock freezes`".to_owned());
        }
        alarms.extend(self.in_force().iter().take(STOPS_MAX).map(|it| frozen(it, clock)));
        if let Some(more @ 1..) = self.in_force().len().checked_sub(STOPS_MAX) {
            alarms.push(format!("FROZEN {more} more; see `oarlock freezes`"));
        }
        let delayed = self.overview.locks.iter().filter_map(|it| {
            Some((
                Style::Warning,
                format!("DELAYED {}: {}", it.lock.lock, self.describe_delay(it, clock)?),
            ))
        });
        let plans = self.freezes.as_ref().map_or(&[][..], |it| &it.plans);
        let alarms = alarms.into_iter().map(|text| (Style::Alarm, text));
        alarms.chain(delayed.take(STOPS_MAX)).chain(planned(plans, clock)).collect()
    }

    fn summary(&self) -> Vec<Cell> {
        let Overview { held, waiting, longest, .. } = &self.overview;
        let frozen = match &self.freezes {
            // Stale state may be missing a freeze.
            _ if !is_fresh(&self.overview) => "",
            Some(all) if all.freezes.is_empty() && all.only.is_empty() => ", nothing frozen",
            Some(all) if all.freezes.is_empty() => ", no freezes on the locks that you may inspect",
            Some(_) | None => "",
        };
        let mut lines = vec![(Style::Strong, format!("{held} held, {waiting} waiting{frozen}"))];
        lines.extend(longest.as_ref().map(|it| {
            let who = short_name(&it.waiter.owner, &it.waiter.metadata);
            let waited = span_ms(it.waiter.waiting_ms);
            (Style::Warning, format!("Longest wait: {who} for {}, {waited}", it.lock))
        }));
        lines
    }

    fn row(&self, listed: &OverviewLock, clock: &Clock) -> [Cell; 6] {
        let lock = &listed.lock;
        let freeze = self.in_force().iter().find(|it| {
            covers(&it.name, &lock.lock) && !it.except.iter().any(|open| covers(open, &lock.lock))
        });
        let (style, state) = match (lock.held, freeze, listed.reopens_in_ms) {
            (true, None, _) if keeper(&lock.holders).is_some() => (Style::Alarm, "kept"),
            (true, None, _) => (Style::Good, "held"),
            (true, Some(_), _) => (Style::Alarm, "held, frozen"),
            (false, Some(_), _) => (Style::Alarm, "frozen"),
            (false, None, Some(_)) => (Style::Warning, "delayed"),
            // The first waiter is also waiting for other locks.
            (false, None, None) if lock.queue_length > 0 => (Style::Warning, "queued"),
            (false, None, None) => (Style::Faint, "free"),
        };
        let first = lock.holders.first();
        let reason = match (first, freeze) {
            (Some(holder), _) if holder.metadata.contains_key(KEPT) => {
                Some("job failed; needs a manual release".to_owned())
            }
            (Some(holder), _) => holder.metadata.get("reason").cloned(),
            (None, Some(freeze)) => freeze.reason.clone(),
            (None, None) => self.describe_delay(listed, clock),
        };
        let frozen_by = freeze.map(|it| short_name(&it.owner, &it.metadata));
        let waiting = lock.waiters.iter().map(|it| it.waiting_ms).max();
        [
            (style, state.to_owned()),
            (Style::Strong, lock.lock.clone()),
            (Style::Plain, reason.unwrap_or_default()),
            (Style::Plain, holders(lock).or(frozen_by).unwrap_or_default()),
            (Style::Plain, first.map(|it| age(it.held_ms)).unwrap_or_default()),
            (
                Style::Warning,
                waiting
                    .map(|ms| format!("{} ({})", lock.queue_length, age(ms)))
                    .unwrap_or_default(),
            ),
        ]
    }

    /// Returns the footer: omitted rows and suggested commands.
    fn notes(&self, row_count: usize) -> Vec<Cell> {
        let Overview { found, locks, only, .. } = &self.overview;
        let mut notes = Vec::new();
        // Free locks are sorted last.
        let is_rest_free = !self.shows_free && locks.get(row_count).is_some_and(is_free);
        match found.saturating_sub(row_count as u64) {
            0 => {}
            left if is_rest_free => notes.push(format!("Not shown: {left} free; see --all")),
            left if row_count < locks.len() => {
                notes.push(format!("Not shown: {left} more; specify a prefix"));
            }
            left => {
                notes.push(format!("Not shown: {left} more; specify a prefix, or raise --limit"));
            }
        }
        notes.extend(partial_view_note(only).lines().map(str::to_owned));
        notes.push(if row_count == 0 && self.in_force().is_empty() {
            "Acquire a lock: oarlock run LOCK -- COMMAND, or oarlock lock LOCK --for 1h".to_owned()
        } else {
            "Explain a blocked lock: oarlock why LOCK. Show your permissions: oarlock whoami"
                .to_owned()
        });
        notes.into_iter().map(|text| (Style::Faint, text)).collect()
    }
}

/// Inspects the delayed locks, because an overview does not report the kind of a delay.
async fn read_delays(client: &Client, overview: &Overview) -> BTreeMap<String, DelayCause> {
    let delayed = overview.locks.iter().filter(|it| it.reopens_in_ms.is_some());
    let requests = delayed.take(INSPECTED_MAX).map(async |it| {
        let response = timeout(STALE_DEADLINE, client.inspect_all(&it.lock.lock, true)).await;
        Some((it.lock.lock.clone(), DelayCause::of(&response.ok()?.ok()?)))
    });
    join_all(requests).await.into_iter().flatten().collect()
}

/// Formats a table row as a paragraph.
fn in_lines(row: &[Cell; 6], screen: &Screen) -> String {
    let [state, lock, reason, who, age, waiting] = row.each_ref().map(|(_, text)| text.as_str());
    let parts = [(" by ", who), (" for ", age), (": ", reason), ("; waiting: ", waiting)];
    let given = parts.into_iter().filter(|(_, text)| !text.is_empty());
    let rest: String = given.flat_map(<[&str; 2]>::from).collect();
    screen.paragraph(row[0].0, &format!("{lock} {state}{rest}"), 4)
}

/// Returns a value that changes with the state of a lock, but not with the passage of time.
pub(super) fn lock_fingerprint(lock: &Lock) -> String {
    let holders: Vec<_> = lock.holders.iter().map(|it| (it.token, &it.metadata)).collect();
    let waiters: Vec<_> = lock.waiters.iter().map(|it| &it.owner).collect();
    format!("{:?}", (&lock.lock, lock.holder_count, lock.queue_length, holders, waiters))
}

fn is_fresh(overview: &Overview) -> bool {
    matches!(overview.staleness_ms, None | Some(Staleness::Ms(..=FRESH_MS)))
}

fn is_free(listed: &OverviewLock) -> bool {
    !listed.lock.held && listed.lock.queue_length == 0 && listed.reopens_in_ms.is_none()
}

/// Returns true if a freeze or exception called `name` applies to `lock`.
fn covers(name: &str, lock: &str) -> bool {
    name == "/" || name == lock || (name.ends_with('/') && lock.starts_with(name))
}

/// Formats a duration without its minor units, for a narrow column.
fn age(ms: u64) -> String {
    let unit_ms = [86_400_000, 3_600_000].into_iter().find(|unit_ms| ms / 2 >= *unit_ms);
    span_ms(ms - ms % unit_ms.unwrap_or(if ms < 60_000 { 1_000 } else { 60_000 }))
}

fn holders(lock: &Lock) -> Option<String> {
    let first = lock.holders.first()?;
    let name = short_name(&first.owner, &first.metadata);
    let others =
        if lock.holder_count > 1 { format!(" +{}", lock.holder_count - 1) } else { String::new() };
    Some(match first.mode {
        Mode::Exclusive => name,
        Mode::Shared => format!("{name}{others} (shared)"),
        Mode::Permits => {
            let taken: u64 = lock.holders.iter().filter_map(|it| it.permits).map(u64::from).sum();
            let or_more = if lock.holder_count > lock.holders.len() as u64 { "+" } else { "" };
            format!("{name}{others} ({taken}{or_more} of {})", first.limit.unwrap_or_default())
        }
    })
}

fn frozen(freeze: &Freeze, clock: &Clock) -> String {
    let what = if freeze.name == "/" { "everything" } else { &freeze.name };
    let reason = freeze.reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
    let who = short_name(&freeze.owner, &freeze.metadata);
    let end = clock.until_lifted(freeze.ends_in_ms);
    format!("FROZEN {} {end}, by {who}{reason}", covered(what, &freeze.except))
}

/// Returns lines for the scheduled freezes that have a problem, and for the next one to start.
fn planned(plans: &[Plan], clock: &Clock) -> Vec<Cell> {
    let line = |plan: &Plan| format!("Scheduled freeze: {} {}", plan.name, plan_times(plan, clock));
    let (broken, sound): (Vec<&Plan>, Vec<&Plan>) =
        plans.iter().partition(|it| it.problem.is_some());
    let mut lines: Vec<Cell> =
        broken.into_iter().take(STOPS_MAX).map(|it| (Style::Alarm, line(it))).collect();
    let coming: Vec<&Plan> =
        sound.into_iter().filter(|it| it.state != PlanState::InForce).collect();
    let begin = |plan: &Plan| {
        plan.windows.get(usize::from(plan.state == PlanState::Lifted)).map(|it| it.from.clone())
    };
    if let Some((_, next)) =
        coming.iter().filter_map(|it| Some((begin(it)?, it))).min_by(|a, b| a.0.cmp(&b.0))
    {
        let more = if coming.len() > 1 {
            format!(", and {} more", coming.len() - 1)
        } else {
            String::new()
        };
        lines.push((Style::Plain, line(next) + &more));
    }
    lines
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::cli::output::screen::tests::plain;
    use crate::cli::output::time_format::tests::berlin;

    fn lock(name: &str, holders: &[Value], waiters: &[Value]) -> Value {
        json!({
            "lock": name, "held": !holders.is_empty(), "holders": holders, "holder_count": holders.len(),
            "waiters": waiters, "queue_length": waiters.len(), "token_ceiling": 9,
        })
    }

    fn busy_day() -> Board {
        let holder = json!({
            "owner": "https://github.com/acme/shop/actions/runs/98", "mode": "exclusive", "token": 7, "since": "",
            "held_ms": 200_000, "in_session": false, "metadata": { "reason": "Fix the cart", "build": "41" },
        });
        let mut waiter = json!({
            "owner": "bob", "mode": "exclusive", "position": 1, "waiting_ms": 720_000, "attached": true,
        });
        let mut closed = lock("stage/db", &[], &[]);
        closed["reopens_in_ms"] = json!(600_000);
        let locks = [
            lock("prod/api", &[], &[waiter.clone()]),
            closed,
            lock("prod/status", &[holder], &[]),
            lock("prod/old", &[], &[]),
        ];
        waiter["lock"] = json!("prod/api");
        let overview = json!({
            "held": 1, "queues": 1, "waiting": 1, "longest": waiter, "found": 12, "locks": locks, "staleness_ms": 5,
        });
        let freezes = json!({ "freezes": [{
            "name": "prod/", "owner": "anna", "reason": "migration", "token": 8, "since": "",
            "ends_in_ms": 7_196_000, "except": ["prod/status"],
        }] });
        let freezes = Some(serde_json::from_value(freezes).expect("freezes"));
        Board {
            overview: serde_json::from_value(overview).expect("an overview"),
            freezes,
            delays: BTreeMap::from([("stage/db".to_owned(), DelayCause::LockDelay)]),
            shows_free: false,
        }
    }

    #[test]
    fn board_shows_freezes_first_and_hides_free_locks() {
        let expected = "\
FROZEN prod/ except prod/status until 14:44 CET (2 h), by anna: migration
DELAYED stage/db: lock-delay until 12:54 CET (10 min)
1 held, 1 waiting
Longest wait: bob for prod/api, 12 min

STATE    LOCK         REASON                               OWNER          AGE    WAITING
frozen   prod/api     migration                            anna                  1 (12 min)
delayed  stage/db     lock-delay until 12:54 CET (10 min)
held     prod/status  Fix the cart                         acme/shop #41  3 min

Not shown: 9 free; see --all
Explain a blocked lock: oarlock why LOCK. Show your permissions: oarlock whoami
";
        assert_eq!(busy_day().draw(&plain(100), &berlin(), usize::MAX), expected);
        let all = Board { shows_free: true, ..busy_day() }.draw(&plain(100), &berlin(), usize::MAX);
        assert!(all.contains("frozen   prod/old") && all.contains("Not shown: 8 more"), "{all}");
    }

    #[test]
    fn narrow_board_uses_paragraphs_and_retained_lock_is_flagged() {
        let mut board = busy_day();
        let text = board.draw(&plain(59), &berlin(), usize::MAX);
        assert!(
            text.contains("prod/status held by acme/shop #41 for 3 min: Fix the cart\n"),
            "{text}"
        );
        board.overview.locks[2].lock.holders[0].metadata.insert(KEPT.to_owned(), String::new());
        let text = board.draw(&plain(100), &berlin(), usize::MAX);
        assert!(text.contains("kept     prod/status  job failed; needs"), "{text}");
    }

    #[test]
    fn short_screen_drops_rows_and_reports_count() {
        let text = busy_day().draw(&plain(100), &berlin(), 10);
        assert!(text.lines().count() == 10 && text.contains("Not shown: 11 more"), "{text}");
    }

    #[test]
    fn unknown_freezes_are_never_shown_as_nothing_frozen() {
        let mut board = Board { freezes: None, ..busy_day() };
        board.overview.staleness_ms = Some(Staleness::Unknown);
        let text = board.draw(&plain(100), &berlin(), usize::MAX);
        assert!(
            text.starts_with("NO QUORUM") && text.contains("Cannot read the freezes"),
            "{text}"
        );
        assert!(!text.contains("nothing frozen"), "{text}");
        board.freezes = serde_json::from_value(json!({ "freezes": [] })).ok();
        assert!(!board.draw(&plain(100), &berlin(), usize::MAX).contains("nothing frozen"));
        board.overview.staleness_ms = None;
        board.freezes = serde_json::from_value(json!({ "freezes": [], "only": ["stage/"] })).ok();
        let text = board.draw(&plain(100), &berlin(), usize::MAX);
        assert!(text.contains("no freezes on the locks that you may inspect"), "{text}");
    }
}
