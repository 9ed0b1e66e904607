//! The flags of `oarlock freeze` for a freeze that begins later or comes again, and how plans are shown.

use clap::Args;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use oarlock_client::Client;
use oarlock_client::wire::{FreezeRequest, Freezes, Plan, PlanState, PlannedWindow, who};
use oarlock_service::plans::zone::zone as time_zone;

use crate::cli::output::visible::in_one_line;
use crate::cli::{Failure, note};

/// How long before a planned freeze `oarlock run` speaks of it.
const SOON: SignedDuration = SignedDuration::from_hours(1);

#[derive(Debug, Args)]
#[command(next_help_heading = "Planned freezes")]
pub(crate) struct OfPlan {
    /// Begin then, such as "2026-12-24 18:00"; without it, now
    #[arg(long, value_name = "TIME", requires = "until")]
    from: Option<String>,
    /// End then, such as "2026-12-27 08:00"
    #[arg(long, value_name = "TIME", group = "end")]
    until: Option<String>,
    /// Freeze again every week, such as "fri 17:00 to mon 08:00" or "mon-fri 18:00 to 07:00"
    #[arg(long, value_name = "WHEN", group = "end")]
    every: Option<String>,
    /// Time zone of these times, such as Europe/Berlin; that of this machine if not given
    #[arg(long, value_name = "ZONE")]
    zone: Option<String>,
}

impl OfPlan {
    /// Completes the request. Returns whether it asks for a plan.
    pub(crate) fn add_to(self, request: &mut FreezeRequest) -> Result<bool, Failure> {
        if self.from.is_some() && self.until.is_none() {
            return Err(Failure::usage("--from needs --until, the end of the freeze"));
        }
        if self.every.is_none() && self.until.is_none() {
            return match self.zone {
                Some(_) => Err(Failure::usage("--zone belongs to --until and --every")),
                None => Ok(false),
            };
        }
        let zone = zone(self.zone.as_deref())?;
        if let Some(every) = self.every {
            let Some(name) = zone.iana_name() else {
                return Err(Failure::usage(
                    "this machine does not say where it is: name the time zone, as in --zone Europe/Berlin",
                ));
            };
            request.every = Some(every);
            request.zone = Some(name.to_owned());
            return Ok(true);
        }
        let moment =
            |flag, text: Option<String>| text.map(|it| moment(flag, &it, &zone)).transpose();
        request.from = moment("--from", self.from)?;
        request.until = moment("--until", self.until)?;
        Ok(request.from.is_some())
    }
}

fn zone(name: Option<&str>) -> Result<TimeZone, Failure> {
    match name {
        None => Ok(TimeZone::system()),
        Some(name) => time_zone(name.trim()).ok_or_else(|| {
            Failure::usage(format!(
                "--zone {name}: no time zone has this name; they are called after cities, such as Europe/Berlin"
            ))
        }),
    }
}

/// Reads a time with an offset, or one of that zone, and returns it as the API has it.
fn moment(flag: &str, text: &str, zone: &TimeZone) -> Result<String, Failure> {
    let text = text.trim();
    let at = text.parse::<Timestamp>().ok().or_else(|| local_moment(text, zone));
    let wrong =
        || Failure::usage(format!("{flag} {text}: a time is written like \"2026-12-24 18:00\""));
    at.map(|at| at.to_string()).ok_or_else(wrong)
}

/// Reads a time of that zone.
pub(super) fn local_moment(text: &str, zone: &TimeZone) -> Option<Timestamp> {
    Some(text.parse::<DateTime>().ok()?.to_zoned(zone.clone()).ok()?.timestamp())
}

fn is_later(from: &str) -> bool {
    from.parse::<Timestamp>().is_ok_and(|from| from > Timestamp::now())
}

/// Says that a planned freeze of a lock begins soon, if one does. Holders go on in it.
pub(crate) async fn warn_of_next(client: Client, lock: String) {
    // Nodes of earlier releases know no freezes.
    let Ok(Freezes { plans, .. }) = client.freezes_over(&lock).await else { return };
    for plan in plans {
        let Some(next) = plan.windows.iter().find(|window| is_later(&window.from)) else {
            continue;
        };
        let begins = next.from.parse::<Timestamp>();
        if begins.is_ok_and(|at| at.duration_since(Timestamp::now()) < SOON) {
            let times = shown(next, &zone_of(&plan));
            let text = in_one_line(&format!("{} will be frozen {times}", plan.name));
            note(&format!("oarlock: {text}"));
        }
    }
}

/// A new plan.
pub(crate) fn planned_for_people(plan: &Plan) -> String {
    let name = &plan.name;
    let id = &plan.plan;
    format!("a plan freezes {name} {}\n  remove the plan: oarlock thaw --plan {id}\n", times(plan))
}

/// A plan in a list.
pub(crate) fn line(plan: &Plan) -> String {
    let reason = plan.reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
    let open = plan.except.join(", ");
    let except = if open.is_empty() { open } else { format!(", except {open}") };
    let name = &plan.name;
    let owner = who(&plan.owner, &plan.metadata);
    let id = &plan.plan;
    let text = format!("{name}{except}  planned by {owner}, {}{reason}  (plan {id})", times(plan));
    format!("{}\n", in_one_line(&text))
}

fn zone_of(plan: &Plan) -> TimeZone {
    let zone = plan.zone.as_deref().and_then(time_zone);
    zone.unwrap_or_else(TimeZone::system)
}

/// `fri 17:00 to mon 08:00 (Europe/Berlin): from … to …`
fn times(plan: &Plan) -> String {
    let zone = zone_of(plan);
    let shown = |window: Option<&PlannedWindow>| {
        window.map(|window| shown(window, &zone)).unwrap_or_default()
    };
    let window = match (plan.state, &plan.problem) {
        (_, Some(problem)) => format!("NOT IN FORCE AS PLANNED: {problem}"),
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

fn shown(window: &PlannedWindow, zone: &TimeZone) -> String {
    let local = |text: &str| match text.parse::<Timestamp>() {
        Ok(at) => at.to_zoned(zone.clone()).strftime("%a %Y-%m-%d %H:%M %Z").to_string(),
        Err(_) => text.to_owned(),
    };
    let until = local(&window.until);
    if is_later(&window.from) {
        return format!("from {} to {until}", local(&window.from));
    }
    format!("now, until {until}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_without_an_offset_is_one_of_the_zone() {
        let berlin = zone(Some("Europe/Berlin")).expect("a zone");
        for text in [
            "2026-12-24 18:00",
            "2026-12-24T18:00:00",
            "2026-12-24T17:00:00Z",
            " 2026-12-24T18:00:00+01:00 ",
        ] {
            assert_eq!(moment("--from", text, &berlin).expect(text), "2026-12-24T17:00:00Z");
        }
        assert!(
            moment("--from", "tomorrow", &berlin)
                .expect_err("a word")
                .text
                .contains("--from tomorrow")
        );
        assert!(zone(Some("Berlin")).expect_err("a city").text.contains("Europe/Berlin"));
    }
}
