//! Parses the validity period of a certificate from DER.
//!
//! rustls checks the period during the handshake but does not expose it. It is needed for expiry
//! warnings, and to close connections that outlive their certificate. Validity is defined in
//! wall-clock time, so this module reads the host's wall clock.
//!
//! ```text
//!  Certificate { tbs { [0] version?, serial, algorithm, issuer, validity { from, to }, … }, … }
//! ```

use std::time::Duration;

use rustls::pki_types::{CertificateDer, UnixTime};
use time::{Date, Month, Time};

/// Maximum sleep while waiting for a certificate to expire. The wall clock is read again after each
/// sleep, because it may have been set, or the host suspended.
const POLL_INTERVAL: Duration = Duration::from_hours(1);

/// Expiry warnings start at most this many days in advance.
const WARN_DAYS: i64 = 30;

/// The validity period of a certificate or CRL, in Unix seconds. Both bounds are inclusive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    pub from_s: i64,
    pub to_s: i64,
}

/// DER tag of the optional version field of a certificate.
pub(super) const VERSION: u8 = 0xa0;
const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;

/// The wall clock, in seconds since 1970.
pub fn now_s() -> i64 {
    i64::try_from(UnixTime::now().as_secs()).unwrap_or(i64::MAX)
}

impl Validity {
    /// Parses the validity of a certificate. Returns `None` if the DER is malformed.
    pub fn of(certificate: &CertificateDer<'_>) -> Option<Self> {
        let (_, validity) = fields(certificate, VERSION)?.nth(3)?;
        Self::between(elements(validity))
    }

    /// The period between the next two DER elements, which are dates.
    pub(super) fn between<'a>(dates: impl Iterator<Item = (u8, &'a [u8])>) -> Option<Self> {
        let mut ends = dates.map(|(tag, text)| seconds(tag, text));
        Some(Self { from_s: ends.next()??, to_s: ends.next()?? })
    }

    /// The validity of the leaf certificate. The other certificates are ignored, because they need
    /// not be part of the path that was verified.
    pub fn of_chain(chain: &[CertificateDer<'_>]) -> Option<Self> {
        chain.first().and_then(Self::of)
    }

    /// Seconds until it expires; zero or negative afterwards.
    pub fn left_s(self, now_s: i64) -> i64 {
        self.to_s.saturating_sub(now_s).saturating_add(1)
    }

    /// Whether renewal is overdue: less than a third of the period and fewer than `WARN_DAYS` days
    /// remain. Automatic renewal usually happens when a third remains.
    pub fn is_nearly_over(self, now_s: i64) -> bool {
        let life_s = self.to_s.saturating_sub(self.from_s);
        self.left_s(now_s) < (life_s / 3).min(WARN_DAYS * 86_400)
    }

    /// Completes when the period has expired.
    pub async fn expired(self) {
        loop {
            let left = Duration::from_secs(u64::try_from(self.left_s(now_s())).unwrap_or(0));
            if left.is_zero() {
                return;
            }
            tokio::time::sleep(left.min(POLL_INTERVAL)).await;
        }
    }
}

/// Iterates over the tag and content of consecutive DER elements. Stops at the first malformed one.
pub(super) fn elements(mut bytes: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    std::iter::from_fn(move || {
        let (tag, rest) = bytes.split_first()?;

        // A length below 128 is one byte. Otherwise that byte counts the length's bytes, which
        // follow in big-endian order.
        let (length_byte, rest) = rest.split_first()?;
        let (length, rest) = match usize::from(*length_byte) {
            short @ 0..=0x7f => (short, rest),
            long @ 0x81..=0x84 => {
                let (digits, rest) = rest.split_at_checked(long - 0x80)?;
                (digits.iter().fold(0, |length, digit| (length << 8) | usize::from(*digit)), rest)
            }
            // DER forbids the indefinite length (0x80), and no certificate needs more than four
            // length bytes.
            _ => return None,
        };

        let (content, rest) = rest.split_at_checked(length)?;
        bytes = rest;
        Some((*tag, content))
    })
}

/// Iterates over the signed fields of a certificate or CRL, skipping the optional version field,
/// whose tag is `version`.
pub(super) fn fields(signed: &[u8], version: u8) -> Option<impl Iterator<Item = (u8, &[u8])>> {
    let (_, content) = elements(signed).next()?;
    let (_, tbs) = elements(content).next()?;
    Some(elements(tbs).skip_while(move |(tag, _)| *tag == version))
}

/// Converts `YYMMDDHHMMSSZ` (years 1950 to 2049) or `YYYYMMDDHHMMSSZ` to Unix seconds.
fn seconds(tag: u8, text: &[u8]) -> Option<i64> {
    // With only ASCII digits, the string can be sliced at any offset.
    let digits = std::str::from_utf8(text.strip_suffix(b"Z")?).ok()?;
    if !digits.bytes().all(|digit| digit.is_ascii_digit()) {
        return None;
    }

    let (year, rest) = match (tag, digits.len()) {
        (UTC_TIME, 12) => {
            let year: i32 = digits[..2].parse().ok()?;
            let century = if year < 50 { 2000 } else { 1900 };
            (century + year, &digits[2..])
        }
        (GENERALIZED_TIME, 14) => (digits[..4].parse().ok()?, &digits[4..]),
        _ => return None,
    };
    let [month, day, hour, minute, second] =
        [0, 2, 4, 6, 8].map(|offset| rest[offset..offset + 2].parse::<u8>().ok());

    let date = Date::from_calendar_date(year, Month::try_from(month?).ok()?, day?).ok()?;
    let time = Time::from_hms(hour?, minute?, second?).ok()?;
    Some(date.with_time(time).assume_utc().unix_timestamp())
}

#[cfg(test)]
pub(crate) mod tests {
    use rcgen::{CertificateParams, KeyPair};

    use super::*;

    #[test]
    fn certificate_validity_is_parsed_in_both_year_formats() {
        let key = KeyPair::generate().expect("a key is generated");
        let at = |year| rcgen::date_time_ymd(year, 2, 28) + Duration::from_secs(3_661);
        // Years up to 2049 are encoded with two digits, later years with four.
        for (from, to) in [(1999, 2024), (2049, 2050), (1950, 4000)] {
            let mut params = CertificateParams::new(vec!["a".to_owned()]).expect("valid names");
            (params.not_before, params.not_after) = (at(from), at(to));
            let signed = params.self_signed(&key).expect("the certificate is signed");
            let der: &CertificateDer<'_> = signed.der();
            let read = Validity::of(der).expect("the certificate has a validity period");
            let expected = |params: CertificateParams| {
                (params.not_before.unix_timestamp(), params.not_after.unix_timestamp())
            };
            assert_eq!((read.from_s, read.to_s), expected(params), "{from} to {to}");
            for end in 0..der.len().min(200) {
                assert_eq!(Validity::of(&CertificateDer::from(&der[..end])), None, "cut at {end}");
            }
        }
    }

    #[test]
    fn der_dates_convert_to_unix_time() {
        assert_eq!(seconds(GENERALIZED_TIME, b"20000229000000Z"), Some(11_016 * 86_400));
        assert_eq!(seconds(GENERALIZED_TIME, b"20000301000000Z"), Some(11_017 * 86_400));
        assert_eq!(seconds(UTC_TIME, b"700101000000Z"), Some(0));
        assert_eq!(seconds(GENERALIZED_TIME, b"20240229235959Z"), Some(1_709_251_199));
        for bad in [b"700101000000".as_slice(), b"7001010000Z", b"70010100000aZ", b""] {
            assert_eq!(seconds(UTC_TIME, bad), None, "{bad:?}");
        }
    }

    #[test]
    fn validity_includes_its_last_second() {
        let one = Validity { from_s: 5, to_s: 9 };
        assert_eq!((one.left_s(9), one.left_s(10), one.left_s(2)), (1, 0, 8));
        assert_eq!(Validity::of_chain(&[]), None);
    }

    #[test]
    fn renewal_is_overdue_within_last_third_and_last_30_days() {
        let day = 86_400;
        let nearly =
            |life: i64, left: i64| Validity { from_s: 0, to_s: life }.is_nearly_over(life - left);
        assert!(!nearly(day, day / 2) && nearly(day, day / 4), "for a day");
        assert!(!nearly(90 * day, 31 * day) && nearly(90 * day, 29 * day), "for three months");
        assert!(!nearly(3650 * day, 31 * day) && nearly(3650 * day, 29 * day), "for ten years");
    }
}
