//! Parses and validates the file of `oarlock freeze --apply`.
//!
//! ```toml
//! as = "shop"
//! zone = "Europe/Berlin"
//!
//! [freeze.weekend]
//! name = "prod/"
//! every = "fri 17:00 to mon 08:00"
//! ```
//!
//! The file must have the same meaning on every host and on every day. Relative durations and times
//! without a zone are therefore rejected.

use std::collections::BTreeMap;

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use oarlock_client::wire::{FreezeRequest, TtlMs};
use oarlock_core::ids::{LockName, Reason};
use oarlock_core::limits::{EXCEPTIONS_MAX, MAX_HOLD_MS_MAX, MAX_HOLD_MS_MIN, RECORD_BYTES_MAX};
use oarlock_service::schedule::zone::zone as time_zone;
use oarlock_text::name_validation;
use serde::Deserialize;
use toml::Value;

use crate::cli::commands::toml_file::{self, describe_syntax_error};
use crate::cli::flags::date_time::{LocalTime, WrittenTime, weekly};
use crate::cli::flags::duration::ms;
use crate::cli::flags::holder::holder_name;
use crate::cli::flags::parsers::freeze_scope;

/// A freeze that ends within this time is treated as expired, because the cluster could reject it
/// by the time it arrives.
const NEARLY_OVER: SignedDuration = SignedDuration::from_secs(5);
/// Bytes that a node adds to the request when it stores a scheduled freeze, besides a second copy
/// of the holder name: the id, the secret, the identity and the last window.
const PLAN_OVERHEAD_BYTES: usize = 350;

/// The validated contents of the TOML file for `oarlock freeze --apply`, which declares the freezes
/// that the cluster should have.
#[derive(Debug)]
pub(super) struct FreezeFile {
    /// The common prefix of the holder names of all entries, including those of earlier versions of
    /// the file.
    pub(super) prefix: String,
    pub(super) entries: Vec<FileEntry>,
}

/// One validated `[freeze.NAME]` table of the file for `oarlock freeze --apply`, converted to the
/// API request that creates the freeze.
#[derive(Debug)]
pub(super) struct FileEntry {
    /// Each entry has a dedicated holder, so that one lock name can have multiple freezes.
    pub(super) holder: String,
    pub(super) request: FreezeRequest,
    pub(super) is_over: bool,
}

impl FileEntry {
    pub(super) fn is_plan(&self) -> bool {
        self.request.every.is_some() || self.request.from.is_some()
    }
}

/// The TOML file of `oarlock freeze --apply` as deserialized, before it is validated and converted
/// to a `FreezeFile`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawFile {
    #[serde(rename = "as")]
    holder: Option<String>,
    zone: Option<String>,
    #[serde(default)]
    freeze: BTreeMap<String, FreezeTable>,
}

/// One `[freeze.NAME]` table of a freeze file, as parsed from TOML and not validated yet.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct FreezeTable {
    name: String,
    reason: Option<String>,
    #[serde(default)]
    except: Vec<String>,
    every: Option<String>,
    /// A string or a TOML date-time.
    from: Option<Value>,
    until: Option<Value>,
    #[serde(default)]
    until_lifted: bool,
    zone: Option<String>,
    #[serde(rename = "for")]
    span: Option<Value>,
}

/// Parses the file. The error lists the problems of all invalid entries.
pub(super) fn read(bytes: &[u8], now: Timestamp) -> Result<FreezeFile, String> {
    toml_file::read(bytes, |text| parse(text, now))
}

fn parse(text: &str, now: Timestamp) -> Result<FreezeFile, String> {
    let written: RawFile =
        toml::from_str(text).map_err(|error| describe_syntax_error(text, &error))?;
    // Requiring `as` prevents an empty or truncated file from lifting all freezes.
    let given = written.holder.ok_or(
        "`as` is missing: name this set of freezes in the first line, such as as = \"shop\"",
    )?;
    let holder = holder_name(&given).map_err(|why| format!("`as`: {why}"))?;
    if holder.contains(':') {
        return Err("`as` must not contain a colon".to_owned());
    }
    let prefix = format!("{holder}: ");
    let mut entries = Vec::new();
    let mut errors = Vec::new();
    for (key, mut entry) in written.freeze {
        entry.zone = entry.zone.or_else(|| written.zone.clone());
        match entry.checked(format!("{prefix}{key}"), now) {
            Ok(entry) => entries.push(entry),
            Err(why) => errors.push(format!("[freeze.{key}]: {why}")),
        }
    }
    if errors.is_empty() { Ok(FreezeFile { prefix, entries }) } else { Err(errors.join("; ")) }
}

/// Parses the scope of a freeze or an exception by the rules that nodes apply to new names.
fn new_scope(given: &str) -> Result<String, String> {
    let scope = freeze_scope(given)?;
    LockName::new(&scope).map_err(|invalid| invalid.0)?;
    name_validation::check(&scope)?;
    Ok(scope)
}

impl FreezeTable {
    fn checked(self, holder: String, now: Timestamp) -> Result<FileEntry, String> {
        if holder_name(&holder)? != holder {
            return Err("the name of an entry must not be empty or end with a space".to_owned());
        }
        if self.span.is_some() {
            return Err(
                "`for` is not supported, because the end would move each time the file is \
                 applied; use `from` and `until`"
                    .to_owned(),
            );
        }
        if self.except.len() > EXCEPTIONS_MAX {
            return Err(format!("`except` must have at most {EXCEPTIONS_MAX} names"));
        }
        if let Some(reason) = &self.reason {
            Reason::new(reason).map_err(|invalid| invalid.0)?;
        }
        let name = |key: &str, given: &str| {
            new_scope(given.trim()).map_err(|why| format!("`{key}` {given:?}: {why}"))
        };
        let mut request = FreezeRequest::default();
        request.name = name("name", &self.name)?;
        request.except =
            self.except.iter().map(|it| name("except", it)).collect::<Result<_, _>>()?;
        let covers = LockName::new(&request.name).map_err(|invalid| invalid.0)?;
        let is_below = |name: &str| LockName::new(name).is_ok_and(|name| covers.covers(&name));
        if let Some(outside) = request.except.iter().find(|it| !is_below(it)) {
            return Err(format!("`except` {outside:?} is not under the prefix in `name`"));
        }
        request.holder = Some(holder.clone());
        request.reason.clone_from(&self.reason);
        let is_over = self.add_times(&mut request, now)?;
        let bytes = serde_json::to_string(&request).map_or(0, |json| json.len()) + holder.len();
        let entry = FileEntry { holder, request, is_over };
        if entry.is_plan() && !is_over && bytes + PLAN_OVERHEAD_BYTES > RECORD_BYTES_MAX {
            return Err("the names and the reason must total at most about 3,500 bytes".to_owned());
        }
        Ok(entry)
    }

    /// Writes the entry's schedule into the request. Returns true if the freeze has already
    /// expired.
    fn add_times(&self, request: &mut FreezeRequest, now: Timestamp) -> Result<bool, String> {
        match (&self.every, &self.from, &self.until, self.until_lifted) {
            (None, None, None, true) => request.for_ms = TtlMs::Forever,
            (Some(every), None, None, false) => {
                let (every, zone) = weekly(every, self.zone.as_deref().map(str::trim))?;
                request.every = Some(every);
                request.zone = Some(zone);
            }
            (None, Some(from), Some(until), false) => {
                let from = self.moment("from", from, now)?;
                let until = self.moment("until", until, now)?;
                if until.duration_since(from).as_millis() < MAX_HOLD_MS_MIN.into() {
                    return Err("`until` must be later than `from`".to_owned());
                }
                if from < Timestamp::UNIX_EPOCH {
                    return Err("`from` must not be before 1970".to_owned());
                }
                let lasts = until.duration_since(from.max(now));
                if lasts.is_positive() && ms(lasts.unsigned_abs()) > MAX_HOLD_MS_MAX {
                    return Err(
                        "a freeze with an end time can last at most 366 days; use until_lifted = \
                         true"
                            .to_owned(),
                    );
                }
                request.from = Some(from.to_string());
                request.until = Some(until.to_string());
                return Ok(until.duration_since(now) < NEARLY_OVER);
            }
            _ => {
                return Err(
                    "specify exactly one of `every`, `from` with `until`, or until_lifted = true"
                        .to_owned(),
                );
            }
        }
        Ok(false)
    }

    fn moment(&self, key: &str, value: &Value, now: Timestamp) -> Result<Timestamp, String> {
        let text = match value {
            Value::String(text) => text.trim().to_owned(),
            other => other.to_string(),
        };
        let invalid = |why: String| format!("`{key}` {text:?}: {why}");
        let written = WrittenTime::parse(&text).map_err(invalid)?;
        // A date alone does not say whether that day is included, and a time alone moves each day.
        if !matches!(written.local, LocalTime::DateTime(_)) {
            return Err(invalid("expected a date and a time, such as \"2026-12-24 18:00\"".into()));
        }
        let zone = written.zone.clone().map_or_else(|| self.default_zone(key), Ok)?;
        written.resolve(&zone, now).map_err(invalid)
    }

    fn default_zone(&self, key: &str) -> Result<TimeZone, String> {
        let name = self.zone.as_deref().ok_or_else(|| {
            format!("`{key}` requires a UTC offset or a `zone`, such as \"Europe/Berlin\"")
        })?;
        time_zone(name.trim()).ok_or_else(|| {
            format!("`zone` {name:?}: unknown time zone; use an IANA name such as Europe/Berlin")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FROM: &str = "from = '2026-11-01 00:00'\n";

    fn entries(text: &str) -> Result<Vec<FileEntry>, String> {
        let now = "2026-12-01T00:00:00Z".parse().expect("a time");
        read(text.as_bytes(), now).map(|file| file.entries)
    }

    fn one(lines: &str) -> Result<FileEntry, String> {
        let text =
            format!("as = 'shop'\nzone = 'Europe/Berlin'\n[freeze.a]\nname = 'prod/'\n{lines}");
        entries(&text).map(|mut entries| entries.remove(0))
    }

    #[test]
    fn string_and_toml_times_use_file_zone() {
        for time in [
            "'2026-12-24 18:00'",
            "2026-12-24T18:00:00",
            "2026-12-24T17:00:00Z",
            "'2026-12-24 12:00[America/New_York]'",
        ] {
            let entry = one(&format!("{FROM}until = {time}")).expect(time);
            assert_eq!(entry.request.until.as_deref(), Some("2026-12-24T17:00:00Z"));
            assert_eq!(entry.holder, "shop: a");
            assert!(!entry.is_over && entry.is_plan());
        }
        assert!(one(&format!("{FROM}until = '2026-11-30 18:00'")).expect("a past freeze").is_over);
    }

    #[test]
    fn ambiguous_or_invalid_entry_is_rejected() {
        let long = format!("prod/{}", "a".repeat(500));
        for (lines, advice) in [
            ("for = '2h'", "use `from` and `until`"),
            ("until = '2026-12-24 18:00'", "`from` with `until`"),
            ("until_lifted = true\nexcept = ['stage/web']", "not under"),
            ("", "exactly one"),
            ("until_lifted = true\nevery = 'daily 01:00 to 02:00'", "exactly one"),
            ("from = 2026-12-23\nuntil = 2026-12-24", "18:00"),
            ("from = '23.12.2026 18:00'\nuntil = '24.12.2026 18:00'", "18:00"),
            ("from = '2027-01-01 00:00'\nuntil = '2030-01-01 00:00'", "366 days"),
            ("from = '2026-12-24 18:00'\nuntil = '2026-12-24 17:00'", "later than"),
            ("untill = 1", "line 5: unknown field `untill`"),
            ("every = 'weekends'", "[freeze.a]"),
            ("from = '1926-12-24 18:00'\nuntil = '2026-12-24 18:00'", "before 1970"),
            ("until_lifted\u{a0}= true", "column 13, a no-break space (U+00A0)"),
            ("until_lifted = true\nexcept = ['prod/ web']", "SPACE at the start or end"),
            (&format!("every = 'sun'\nexcept = {:?}", vec![&long; 8]), "3,500 bytes"),
        ] {
            let error = one(lines).expect_err(lines);
            assert!(error.contains(advice), "{lines}: {error}");
        }
        let no_zone = "as = 'a'\n[freeze.a]\nname = 'a'\nfrom = '2026-12-23 18:00'\nuntil = '2026-12-24 18:00'";
        assert!(entries(no_zone).expect_err("no zone").contains("`zone`"));
        assert!(entries("").expect_err("an empty file").contains("`as` is missing"));
    }
}
