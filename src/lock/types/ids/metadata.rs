//! The metadata of a lease or session.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use core::fmt;

use serde::ser::SerializeMap;
use serde::{Deserialize, Serialize, Serializer};

use super::ValidationError;
use crate::types::limits::METADATA_BYTES_MAX;

/// Key-value strings that a holder shows to other clients, such as a job URL or a host name. At
/// most 4 KiB in total. It is persisted and sent to peers as a map.
///
/// Every lease of the CLI and of a workload has one or two entries, for which a `BTreeMap` would
/// allocate about 700 bytes. The entries are therefore packed into one string, in key order. Each key
/// and value follows a character whose code is its length in bytes: `{"job": "17"}` is packed as
/// `"\u{3}job\u{2}17"`.
#[derive(Clone, Default, PartialEq, Eq, Hash, Deserialize)]
#[serde(try_from = "BTreeMap<String, String>")]
pub struct Metadata(Option<Arc<str>>);

impl Metadata {
    /// The entries in key order.
    pub fn entries(&self) -> impl Iterator<Item = (&str, &str)> {
        let mut rest = self.0.as_deref().unwrap_or_default();
        core::iter::from_fn(move || Some((unpack(&mut rest)?, unpack(&mut rest)?)))
    }

    /// Returns a copy with one entry added or replaced.
    pub fn with(&self, key: &str, text: &str) -> Result<Self, ValidationError> {
        let mut entries = BTreeMap::from(self.clone());
        entries.insert(key.into(), text.into());
        entries.try_into()
    }
}

/// Removes the first key or value from packed entries.
fn unpack<'a>(packed: &mut &'a str) -> Option<&'a str> {
    let mut characters = packed.chars();
    let length = characters.next()? as usize;
    let (text, rest) = characters.as_str().split_at_checked(length)?;
    *packed = rest;
    Some(text)
}

impl TryFrom<BTreeMap<String, String>> for Metadata {
    type Error = ValidationError;

    fn try_from(map: BTreeMap<String, String>) -> Result<Self, ValidationError> {
        let texts = || map.iter().flat_map(|(key, value)| [key, value]);
        let bytes: usize = texts().map(String::len).sum();
        let too_long = || {
            ValidationError(format!(
                "metadata must be at most {METADATA_BYTES_MAX} bytes long, got {bytes}"
            ))
        };
        if bytes > METADATA_BYTES_MAX {
            return Err(too_long());
        }
        let mut packed = String::with_capacity(bytes.saturating_add(texts().count()));
        for text in texts() {
            let length = u32::try_from(text.len()).ok().and_then(char::from_u32);
            packed.push(length.ok_or_else(too_long)?);
            packed.push_str(text);
        }
        Ok(Self((!packed.is_empty()).then(|| packed.into())))
    }
}

impl From<Metadata> for BTreeMap<String, String> {
    fn from(metadata: Metadata) -> Self {
        let mut map = Self::new();
        map.extend(metadata.entries().map(|(key, value)| (key.into(), value.into())));
        map
    }
}

impl Serialize for Metadata {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.entries().count()))?;
        self.entries().try_for_each(|(key, value)| map.serialize_entry(key, value))?;
        map.end()
    }
}

impl fmt::Debug for Metadata {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.entries()).finish()
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::btree_map;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(7400),
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn packed_entries_equal_the_map(map in btree_map("(?s).{0,40}", "(?s).{0,100}", 0..6)) {
            let metadata = Metadata::try_from(map.clone()).expect("below the limit");
            prop_assert!(metadata.entries().eq(map.iter().map(|(k, v)| (k.as_str(), v.as_str()))));
            prop_assert_eq!(BTreeMap::from(metadata), map);
        }
    }

    #[test]
    fn limit_counts_only_keys_and_values() {
        let of_length = |bytes| Metadata::default().with("", &"x".repeat(bytes));
        let largest = of_length(METADATA_BYTES_MAX).expect("at the limit");
        assert_eq!(largest.entries().map(|(_, it)| it.len()).sum::<usize>(), METADATA_BYTES_MAX);
        assert!(of_length(METADATA_BYTES_MAX + 1).is_err());
    }
}
