//! The date for an operator's calendar, for what ends on one.

use std::time::Duration;

use time::OffsetDateTime;

/// How long before an end the alerts announce it.
const AHEAD: Duration = Duration::from_hours(14 * 24);

/// A sentence about something that was made just now for this long.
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
    fn a_renewal_is_due_two_weeks_or_a_third_of_the_life_before_the_end() {
        let made =
            |days: u64| sentence("It", OffsetDateTime::UNIX_EPOCH, Duration::from_hours(24 * days));
        assert_eq!(
            made(90),
            "It expires on 1970-04-01 (UTC). For your calendar: renew it on 1970-03-18."
        );
        assert!(made(9).ends_with("renew it on 1970-01-07."), "{}", made(9));
    }
}
