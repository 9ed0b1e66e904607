//! Tells the operator when to renew a newly created certificate or access token.

use std::time::Duration;

use time::OffsetDateTime;

/// Lead time of the reminder. It matches that of the expiry alerts.
const AHEAD: Duration = Duration::from_hours(14 * 24);

/// Formats the expiry and renewal dates of something that was just created with lifetime `life`.
pub(super) fn reminder(what: &str, life: Duration) -> String {
    sentence(what, OffsetDateTime::now_utc(), life)
}

fn sentence(what: &str, now: OffsetDateTime, life: Duration) -> String {
    let end = now + life;
    let due = end - AHEAD.min(life / 3);
    format!(
        "{what} expires on {} (UTC). For your calendar: renew it on {}.",
        end.date(),
        due.date()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewal_lead_time_is_two_weeks_or_third_of_lifetime() {
        let made =
            |days: u64| sentence("It", OffsetDateTime::UNIX_EPOCH, Duration::from_hours(24 * days));
        assert_eq!(
            made(90),
            "It expires on 1970-04-01 (UTC). For your calendar: renew it on 1970-03-18."
        );
        assert!(made(9).ends_with("renew it on 1970-01-07."), "{}", made(9));
    }
}
