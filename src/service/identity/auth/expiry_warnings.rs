//! Selects the credential expiries that metrics report, so that operators can rotate in time.
//!
//! Short-lived credentials are created for a single job, and their expiry needs no alert. A record
//! has no creation time, so a node treats a credential as long-lived once it has seen it with more
//! than a day remaining. A node that starts during a credential's last day therefore treats it as
//! short-lived, but the other nodes still report it.

use std::collections::{BTreeMap, BTreeSet};

use oarlock_core::time::LeaseTime;

use crate::identity::auth::index::CredentialIndex;

const DAY_MS: u64 = 86_400_000;

/// The expiry time that stands for a credential without one.
const NEVER: LeaseTime = LeaseTime(u64::MAX);

/// Maximum number of reported names, which bounds the number of metric series. The earliest
/// expiries take precedence.
const NAMES_MAX: usize = 100;

/// The ids of the credentials that this node has seen with more than a day remaining.
#[derive(Debug, Default)]
pub(crate) struct LongLivedCredentials(BTreeSet<String>);

/// The remaining lifetimes of the cluster's credentials, exported as metrics so that operators can
/// rotate them before they expire.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExpiryReport {
    /// For each identity name, the seconds until its last credential expires. The value stays
    /// negative for a day after the expiry.
    pub left_s: Vec<(String, i64)>,
    /// Number of valid credentials that are too short-lived to be reported.
    pub short_lived: usize,
    /// Number of unexpired credentials.
    pub valid: usize,
}

impl LongLivedCredentials {
    /// Updates the set of long-lived credentials and builds the report. `now` must not precede the
    /// creation of the latest credential.
    pub(crate) fn report(&mut self, index: &CredentialIndex, now: LeaseTime) -> ExpiryReport {
        let mut report = ExpiryReport::default();

        // Rebuild the set, so that it drops the ids of deleted credentials.
        let mut previous_ids = std::mem::take(&mut self.0);
        let mut last_expiry_by_name = BTreeMap::new();
        for credential in index.all() {
            let expires_at = credential.expires_at.unwrap_or(NEVER);
            let is_valid = expires_at > now;
            report.valid += usize::from(is_valid);

            // A credential is long-lived once it was seen with more than a day left. The others are
            // made for a single job, and their expiry needs no alert.
            let long_lived_id = match previous_ids.take(&credential.id) {
                Some(id) => id,
                None if expires_at > now.plus_ms(DAY_MS) => credential.id.clone(),
                None => {
                    report.short_lived += usize::from(is_valid);
                    continue;
                }
            };
            self.0.insert(long_lived_id);

            // Only the last expiry of an identity counts, so that a rotation ends the alert.
            let last_expiry = last_expiry_by_name.entry(&credential.name).or_insert(expires_at);
            *last_expiry = expires_at.max(*last_expiry);
        }

        // An identity stays in the report for a day after its expiry.
        for (name, expires_at) in last_expiry_by_name {
            if expires_at != NEVER && expires_at.plus_ms(DAY_MS) > now {
                report.left_s.push((name.clone(), seconds(expires_at) - seconds(now)));
            }
        }
        report.left_s.sort_by_key(|(_, left_s)| *left_s);
        report.left_s.truncate(NAMES_MAX);
        report
    }
}

fn seconds(time: LeaseTime) -> i64 {
    (time.0 / 1_000_000).cast_signed()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::auth::access_token::AccessToken;
    use crate::identity::auth::credential::Credential;
    use crate::identity::auth::credential::tests::credential;

    fn hour(hours: u64) -> LeaseTime {
        LeaseTime(0).plus_ms(hours * 3_600_000)
    }

    /// Builds an index from pairs of name and expiry hour.
    fn index(all: &[(&str, Option<u64>)]) -> CredentialIndex {
        let made = (0_u64..).zip(all).map(|(n, (name, end))| Credential {
            id: format!("{n:016x}"),
            expires_at: end.map(hour),
            ..credential(&AccessToken::new(1, 2), name, &["inspect"])
        });
        let records: Vec<_> =
            made.map(|credential| (credential.record(), credential.encode())).collect();
        CredentialIndex::read(records.iter().map(|(key, text)| (key.as_str(), text.as_bytes())))
    }

    #[test]
    fn long_lived_token_is_reported_until_day_after_expiry() {
        let index = index(&[("ci", Some(100)), ("ci", Some(2)), ("admin", None)]);
        let mut long_lived = LongLivedCredentials::default();
        let mut left = |at| long_lived.report(&index, hour(at)).left_s;
        assert_eq!(left(0), [("ci".to_owned(), 360_000)]);
        assert_eq!(left(99), [("ci".to_owned(), 3_600)]);
        assert_eq!(left(101), [("ci".to_owned(), -3_600)]);
        assert_eq!(left(124), []);
    }

    #[test]
    fn rotated_token_reports_latest_expiry() {
        let index = index(&[("ci", Some(30)), ("ci", Some(900)), ("cd", Some(30)), ("cd", None)]);
        let report = LongLivedCredentials::default().report(&index, hour(0));
        assert_eq!(report.left_s, [("ci".to_owned(), 900 * 3_600)]);
    }

    #[test]
    fn report_is_bounded_and_omits_short_lived_tokens() {
        let names: Vec<String> = (0..2_000).map(|n| format!("job-{n}")).collect();
        let report = |first_end: u64, step: u64| {
            let ends = (0..).map(|n| Some(first_end + n * step));
            let all: Vec<_> = names.iter().map(String::as_str).zip(ends).collect();
            LongLivedCredentials::default().report(&index(&all), hour(0))
        };
        assert_eq!(
            report(24, 0),
            ExpiryReport { left_s: Vec::new(), short_lived: 2_000, valid: 2_000 }
        );
        let long_lived = report(25, 1).left_s;
        assert_eq!((long_lived.len(), long_lived[0].0.as_str()), (NAMES_MAX, "job-0"));
    }
}
