//! Scheduled and recurring freezes ("plans" in the API): their flags and their text output.

use std::time::Duration;

use clap::Args;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use oarlock_client::Client;
use oarlock_client::wire::{FreezeRequest, Freezes, Plan, PlanState, PlannedWindow, TtlMs, who};
use oarlock_core::limits::{MAX_HOLD_MS_MAX, MAX_HOLD_MS_MIN};
use oarlock_service::schedule::zone::zone as time_zone;

use crate::cli::flags::date_time::{LocalTime, WrittenTime, weekly};
use crate::cli::flags::warning::warn;
use crate::cli::output::escape::escape_line;
use crate::cli::output::time_format::{Clock, span_ms};
use crate::cli::{CliError, note};

/// Lead time within which `oarlock run` warns about a scheduled freeze.
const SOON: SignedDuration = SignedDuration::from_hours(1);

// The flags of `oarlock freeze` that schedule a freeze for a later time or repeat it weekly.
#[derive(Debug, Args)]
#[command(next_help_heading = "Scheduled freezes")]
pub(crate) struct ScheduleArgs {
    /// Start time, such as "2026-12-24 18:00". Requires --until or --for [default: now]
    #[arg(long, value_name = "TIME", conflicts_with_all = ["every", "until_lifted"])]
    from: Option<String>,
    /// End time, such as "2026-12-27 08:00"
    #[arg(long, value_name = "TIME", group = "end")]
    until: Option<String>,
    /// Weekly schedule, such as "fri 17:00 to mon 08:00" or "mon-fri 18:00 to 07:00"
    #[arg(long, value_name = "WHEN", group = "end")]
    every: Option<String>,
    /// Time zone of these times, such as Europe/Berlin [default: the local time zone]
    #[arg(long, value_name = "ZONE")]
    zone: Option<String>,
}

impl ScheduleArgs {
    /// Returns the clock for formatting the response: that of `--zone`, or otherwise the local one.
    pub(crate) fn clock(&self) -> Result<Clock, CliError> {
        let named = self.zone.as_deref().map(|name| zone(Some(name))).transpose()?;
        Ok(named.map_or_else(Clock::local, Clock::of))
    }

    /// Writes the schedule into the request. Returns true if the freeze is scheduled, and false if
    /// it starts immediately.
    pub(crate) fn add_to(self, request: &mut FreezeRequest) -> Result<bool, CliError> {
        if self.every.is_none() && self.until.is_none() && self.from.is_none() {
            return Ok(false);
        }
        let zone = zone(self.zone.as_deref())?;
        if let Some(every) = self.every {
            let (every, name) = weekly(&every, zone.iana_name()).map_err(|why| {
                CliError::usage(
                    why.replacen("`every`", "--every", 1).replacen("`zone`", "--zone", 1),
                )
            })?;
            request.every = Some(every);
            request.zone = Some(name);
            return Ok(true);
        }
        let now = Timestamp::now();
        let from = self.from.map(|text| moment("--from", &text, &zone, now)).transpose()?;
        let until = match (self.until, from, request.for_ms) {
            (Some(text), ..) => moment("--until", &text, &zone, from.unwrap_or(now))?,
            (None, Some(from), TtlMs::Ms(ms)) => {
                from.checked_add(Duration::from_millis(ms)).unwrap_or(Timestamp::MAX)
            }
            (None, ..) => {
                return Err(CliError::usage("--from requires an end: add --until or --for"));
            }
        };
        check_end(from, until, &Clock::of(zone))?;
        request.for_ms = TtlMs::Absent;
        request.from = from.map(|at| at.to_string());
        request.until = Some(until.to_string());
        Ok(from.is_some())
    }
}

/// Validates the end time as the server would, so that the error can refer to flags.
fn check_end(from: Option<Timestamp>, until: Timestamp, clock: &Clock) -> Result<(), CliError> {
    let begin = from.map_or(clock.now(), |from| from.max(clock.now()));
    let lasts_ms = u64::try_from(until.duration_since(begin).as_millis()).unwrap_or(0);
    let why = if lasts_ms > MAX_HOLD_MS_MAX {
        format!(
            "a freeze with an end time can last at most {}: use an earlier --until, or \
             --until-lifted",
            span_ms(MAX_HOLD_MS_MAX)
        )
    } else if lasts_ms >= MAX_HOLD_MS_MIN {
        return Ok(());
    } else if begin > clock.now() {
        "--until must be later than --from".to_owned()
    } else {
        format!("it is {} now: use a later --from or --until", clock.moment(clock.now()))
    };
    Err(CliError::usage(format!("the freeze would end at {}, but {why}", clock.moment(until))))
}

fn zone(name: Option<&str>) -> Result<TimeZone, CliError> {
    match name {
        None => Ok(TimeZone::system()),
        Some(name) => time_zone(name.trim()).ok_or_else(|| {
            CliError::usage(format!(
                "--zone {name}: unknown time zone; use an IANA name such as Europe/Berlin"
            ))
        }),
    }
}

/// Parses the value of `--from` or `--until`. A bare time of day means its next occurrence after
/// `after`.
fn moment(
    flag: &str,
    text: &str,
    zone: &TimeZone,
    after: Timestamp,
) -> Result<Timestamp, CliError> {
    let invalid = |why| CliError::usage(format!("{flag} {}: {why}", text.trim()));
    let written = WrittenTime::parse(text).map_err(invalid)?;
    if let ("--until", LocalTime::Date(date)) = (flag, written.local) {
        warn(&format!(
            "--until {date} has no time, so the freeze ends at 00:00, when that day starts; to \
             include the day, write \"{date} 24:00\""
        ));
    }
    written.resolve(zone, after).map_err(invalid)
}

fn is_later(from: &str) -> bool {
    from.parse::<Timestamp>().is_ok_and(|from| from > Timestamp::now())
}

/// Prints a warning if a scheduled freeze of `lock` starts soon. Current holders are not affected
/// by it.
pub(crate) async fn warn_of_next(client: Client, lock: String) {
    // Errors are ignored, because earlier releases do not support freezes.
    let Ok(Freezes { plans, .. }) = client.freezes_over(&lock).await else { return };
    for plan in plans {
        let Some(next) = plan.windows.iter().find(|window| is_later(&window.from)) else {
            continue;
        };
        let begins = next.from.parse::<Timestamp>();
        if begins.is_ok_and(|at| at.duration_since(Timestamp::now()) < SOON) {
            let times = shown(next, &clock_of(&plan));
            let text = escape_line(&format!("{} will be frozen {times}", plan.name));
            note(&format!("oarlock: {text}"));
        }
    }
}

/// Describes a newly scheduled freeze, in the time zone in which the user specified it.
pub(crate) fn describe_schedule(plan: &Plan, clock: &Clock) -> String {
    let name = &plan.name;
    let id = &plan.plan;
    format!(
        "scheduled a freeze of {name} {}\n  remove it: oarlock thaw --plan {id}\n",
        times(plan, clock)
    )
}

/// Formats a scheduled freeze as one line of a list.
pub(crate) fn line(plan: &Plan) -> String {
    let reason = plan.reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
    let open = plan.except.join(", ");
    let except = if open.is_empty() { open } else { format!(", except {open}") };
    let name = &plan.name;
    let owner = who(&plan.owner, &plan.metadata);
    let id = &plan.plan;
    let text = format!(
        "{name}{except}  planned by {owner}, {}{reason}  (plan {id})",
        times(plan, &clock_of(plan))
    );
    format!("{}\n", escape_line(&text))
}

/// Returns the clock for the zone of a recurring freeze, or otherwise the local one.
fn clock_of(plan: &Plan) -> Clock {
    plan.zone.as_deref().and_then(time_zone).map_or_else(Clock::local, Clock::of)
}

/// Formats a schedule, such as `fri 17:00 to mon 08:00 (Europe/Berlin): from … to …`.
fn times(plan: &Plan, clock: &Clock) -> String {
    let shown = |window: Option<&PlannedWindow>| {
        window.map(|window| shown(window, clock)).unwrap_or_default()
    };
    let window = match (plan.state, &plan.problem) {
        (_, Some(problem)) => format!("NOT ACTIVE AS SCHEDULED: {problem}"),
        (PlanState::Lifted, None) => match plan.windows.get(1) {
            None => "lifted".to_owned(),
            next => format!("lifted; next {}", shown(next)),
        },
        _ => shown(plan.windows.first()),
    };
    match (&plan.every, &plan.zone) {
        (Some(every), Some(zone)) => format!("{every} ({zone}): {window}"),
        _ => window,
    }
}

fn shown(window: &PlannedWindow, clock: &Clock) -> String {
    match (window.from.parse::<Timestamp>(), window.until.parse()) {
        (Ok(from), Ok(until)) if from > clock.now() => {
            format!("from {}", clock.window(from, until))
        }
        _ => format!("now, until {}", clock.moment_of(&window.until)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::output::time_format::tests::berlin;

    #[test]
    fn scheduled_freeze_accepts_duration() {
        let zone = Some("Europe/Berlin".to_owned());
        let flags = ScheduleArgs {
            from: Some("2099-12-24 18:00".to_owned()),
            until: None,
            every: None,
            zone,
        };
        let mut request = FreezeRequest::default();
        request.for_ms = TtlMs::Ms(7_200_000);
        assert!(flags.add_to(&mut request).expect("a plan"));
        assert_eq!(request.until.as_deref(), Some("2099-12-24T19:00:00Z"));
        assert_eq!(request.for_ms, TtlMs::Absent);
    }

    #[test]
    fn invalid_end_time_error_refers_to_flags() {
        let at = |text: &str| format!("{text}T12:00:00Z").parse().expect("a time");
        for (from, until, advice) in [
            (None, "2026-12-21", "it is 12:44 CET now: use a later --from or --until"),
            (Some("2026-12-25"), "2026-12-24", "--until must be later than --from"),
            (None, "2028-01-01", "at most 366 days: use an earlier --until"),
        ] {
            let text = check_end(from.map(at), at(until), &berlin()).expect_err(until).message;
            assert!(text.contains(advice), "{text}");
        }
    }

    #[test]
    fn time_without_offset_uses_given_zone() {
        let berlin = zone(Some("Europe/Berlin")).expect("a zone");
        for text in [
            "2026-12-24 18:00",
            "2026-12-24T18:00:00",
            "2026-12-24T17:00:00Z",
            " 2026-12-24T18:00:00+01:00 ",
        ] {
            assert_eq!(
                moment("--from", text, &berlin, Timestamp::now()).expect(text).to_string(),
                "2026-12-24T17:00:00Z"
            );
        }
        assert!(
            moment("--from", "tomorrow", &berlin, Timestamp::now())
                .expect_err("a word")
                .message
                .contains("--from tomorrow")
        );
        assert!(zone(Some("Berlin")).expect_err("a city").message.contains("Europe/Berlin"));
    }
}
