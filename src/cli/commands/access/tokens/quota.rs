//! Parses the value of a quota, for `tokens edit` and the file of `tokens apply`.

use oarlock_service::accounts::Resource;

const SIZE_UNITS: [(&str, u64); 7] = [
    ("b", 1),
    ("kb", 1_000),
    ("mb", 1_000_000),
    ("gb", 1_000_000_000),
    ("kib", 1 << 10),
    ("mib", 1 << 20),
    ("gib", 1 << 30),
];

/// The setting of one quota: a limit, or `None` for no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Quota(pub(super) Option<u32>);

/// Parses a whole number or `none`. A quota of bytes may also have a unit, as in `8MiB`.
pub(super) fn parse(resource: Resource, given: &str) -> Result<Quota, String> {
    let text = given.trim().to_lowercase();
    if text == "none" {
        return Ok(Quota(None));
    }
    let is_size = resource == Resource::PayloadBytes;
    let (digits, unit) =
        text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let factor = match unit.trim_start() {
        "" => Some(1),
        unit => SIZE_UNITS.iter().find(|it| is_size && it.0 == unit).map(|it| it.1),
    };
    let (Some(factor), false) = (factor, digits.is_empty()) else {
        let size = if is_size { ", a size such as \"8MiB\" or \"500kB\"," } else { "" };
        return Err(format!("expected a whole number{size} or \"none\""));
    };
    let amount = digits.parse::<u64>().ok().and_then(|number| number.checked_mul(factor));
    match amount.and_then(|amount| u32::try_from(amount).ok()) {
        Some(amount) => Ok(Quota(Some(amount))),
        None => Err(format!("must be at most {}; for no limit, write \"none\"", u32::MAX)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_payload_quota_accepts_size_units() {
        let bytes = |text| parse(Resource::PayloadBytes, text).map(|quota| quota.0);
        assert_eq!(bytes("8MiB"), Ok(Some(8 << 20)));
        assert_eq!(bytes(" 500 kB "), Ok(Some(500_000)));
        assert_eq!(bytes("None"), Ok(None));
        for wrong in ["", "MiB", "8M", "1.5MiB", "1,000", "-1", "4GiB"] {
            assert!(bytes(wrong).is_err(), "{wrong}");
        }
        assert!(parse(Resource::Locks, "8kB").is_err());
    }
}
