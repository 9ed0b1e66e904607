//! Tells the operator when to renew a newly created certificate or access token.

use std::time::Duration;

use time::OffsetDateTime;

/// Lead time of the reminder. It matches that of the expiry alerts.
const LEAD_TIME: Duration = Duration::from_hours(14 * 24);

/// Formats the expiry and renewal dates of something that was just created. `subject` starts the
/// sentence, as in "The certificate".
pub(super) fn reminder(subject: &str, lifetime: Duration) -> String {
    reminder_at(subject, OffsetDateTime::now_utc(), lifetime)
}

fn reminder_at(subject: &str, now: OffsetDateTime, lifetime: Duration) -> String {
    let expires_at = now + lifetime;

    // With the full lead time, a short-lived credential would be due as soon as it is created.
    let renew_at = expires_at - LEAD_TIME.min(lifetime / 3);
    format!(
        "{subject} expires on {} (UTC). For your calendar: renew it on {}.",
        expires_at.date(),
        renew_at.date()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewal_lead_time_is_two_weeks_or_third_of_lifetime() {
        let made = |days: u64| {
            reminder_at("It", OffsetDateTime::UNIX_EPOCH, Duration::from_hours(24 * days))
        };
        assert_eq!(
            made(90),
            "It expires on 1970-04-01 (UTC). For your calendar: renew it on 1970-03-18."
        );
        assert!(made(9).ends_with("renew it on 1970-01-07."), "{}", made(9));
    }
}
