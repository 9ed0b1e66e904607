//! Parses the value of a quota, for `tokens edit` and the file of `tokens apply`.

use oarlock_service::identity::accounts::Resource;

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
pub(super) fn parse(resource: Resource, text: &str) -> Result<Quota, String> {
    let text = text.trim().to_lowercase();
    if text == "none" {
        return Ok(Quota(None));
    }

    let digits_end = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (digits, unit) = text.split_at(digits_end);
    if digits.is_empty() {
        return Err(syntax_error(resource));
    }
    let Some(factor) = unit_factor(resource, unit.trim_start()) else {
        return Err(syntax_error(resource));
    };

    // The syntax is valid, so each of these steps can only fail by an overflow.
    if let Ok(number) = digits.parse::<u64>()
        && let Some(amount) = number.checked_mul(factor)
        && let Ok(limit) = u32::try_from(amount)
    {
        return Ok(Quota(Some(limit)));
    }
    Err(format!("must be at most {}; for no limit, write \"none\"", u32::MAX))
}

/// Returns the factor of a unit, or `None` if the resource has no such unit.
fn unit_factor(resource: Resource, unit: &str) -> Option<u64> {
    if unit.is_empty() {
        return Some(1);
    }
    if resource != Resource::PayloadBytes {
        return None;
    }
    SIZE_UNITS.iter().find(|(name, _)| *name == unit).map(|(_, factor)| *factor)
}

fn syntax_error(resource: Resource) -> String {
    let is_size = resource == Resource::PayloadBytes;
    let size = if is_size { ", a size such as \"8MiB\" or \"500kB\"," } else { "" };
    format!("expected a whole number{size} or \"none\"")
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
