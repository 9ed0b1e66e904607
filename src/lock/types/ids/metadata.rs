//! The metadata of a lease or session.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use core::fmt;

use serde::de::{DeserializeSeed, Error, MapAccess, Visitor};
use serde::ser::SerializeMap;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::ValidationError;
use crate::types::limits::METADATA_BYTES_MAX;

/// Initial capacity for packing. The subject and the run of a workload usually fit.
const USUAL_BYTES: usize = 128;
/// Reading this many packed bytes takes about as long as visiting a lock.
const BYTES_PER_VISIT: usize = 32;

/// Key-value strings that a holder shows to other clients, such as a job URL or a host name. At
/// most 4 KiB in total. It is persisted and sent to peers as a map.
///
/// Every lease of the CLI and of a workload has one or two entries, for which a `BTreeMap` would
/// allocate about 700 bytes. The entries are therefore packed into one string, in key order. Each key
/// and value follows a character whose code is its length in bytes, and the last character is the
/// sum of these lengths: `{"job": "17"}` is packed as `"\u{3}job\u{2}17\u{5}"`.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Metadata(Option<Arc<str>>);

impl Metadata {
    /// Whether there are no entries.
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// The entries in key order.
    pub fn entries(&self) -> impl Iterator<Item = (&str, &str)> {
        let mut characters = self.packed().chars();
        let _total_length = characters.next_back();
        let mut rest = characters.as_str();
        core::iter::from_fn(move || Some((unpack(&mut rest)?, unpack(&mut rest)?)))
    }

    /// Returns the total length of all keys and values.
    pub(crate) fn bytes(&self) -> usize {
        self.packed().chars().next_back().map_or(0, |total_length| total_length as usize)
    }

    /// Returns the effort of reading all entries, of which there may be two thousand, relative to
    /// that of visiting a lock or a grant. Incremental queries count it towards their work limit.
    pub(crate) fn scan_cost(&self) -> usize {
        self.packed().len() / BYTES_PER_VISIT
    }

    fn packed(&self) -> &str {
        self.0.as_deref().unwrap_or_default()
    }

    /// Returns a copy with one entry added or replaced.
    pub fn with(&self, key: &str, value: &str) -> Result<Self, ValidationError> {
        let before = self.entries().take_while(|(other, _)| *other < key);
        let after = self.entries().skip_while(|(other, _)| *other <= key);
        pack(before.chain([(key, value)]).chain(after))
    }

    /// Returns the value of an entry.
    pub fn get(&self, key: &str) -> Option<&str> {
        self.entries().find(|(other, _)| *other == key).map(|(_, value)| value)
    }

    /// Returns a copy without the entry for `key`.
    pub(crate) fn without(&self, key: &str) -> Self {
        // Fewer entries than those of a valid value are valid too.
        pack(self.entries().filter(|(other, _)| *other != key)).unwrap_or_default()
    }
}

/// Packs entries that are in key order.
fn pack<'a>(
    entries: impl Iterator<Item = (&'a str, &'a str)>,
) -> Result<Metadata, ValidationError> {
    let mut packer = MetadataPacker::default();
    for (key, value) in entries {
        packer.push(key);
        packer.push(value);
    }
    packer.finish()
}

/// Returns the character that stands for a length. Every length within the limit has one.
fn length_character(length: usize) -> Option<char> {
    char::from_u32(u32::try_from(length).ok()?)
}

/// Removes the first key or value from packed entries.
fn unpack<'a>(packed: &mut &'a str) -> Option<&'a str> {
    let mut characters = packed.chars();
    let length = characters.next()? as usize;
    let (text, rest) = characters.as_str().split_at_checked(length)?;
    *packed = rest;
    Some(text)
}

/// Builds the packed form of [`Metadata`] from alternating keys and values.
#[derive(Default)]
struct MetadataPacker {
    packed: String,
    /// The total length of all keys and values. Once it exceeds the limit, they are only counted.
    bytes: usize,
}

impl MetadataPacker {
    fn push(&mut self, text: &str) {
        self.bytes = self.bytes.saturating_add(text.len());

        // Beyond the limit, `finish` reports the error.
        if self.bytes <= METADATA_BYTES_MAX
            && let Some(length) = length_character(text.len())
        {
            self.packed.reserve(USUAL_BYTES.saturating_sub(self.packed.len()));
            self.packed.push(length);
            self.packed.push_str(text);
        }
    }

    fn finish(self) -> Result<Metadata, ValidationError> {
        let Self { mut packed, bytes } = self;
        if bytes > METADATA_BYTES_MAX {
            return Err(ValidationError(format!(
                "metadata must be at most {METADATA_BYTES_MAX} bytes long, got {bytes}"
            )));
        }

        if packed.is_empty() {
            return Ok(Metadata(None));
        }
        packed.extend(length_character(bytes));
        Ok(Metadata(Some(packed.into())))
    }
}

impl TryFrom<BTreeMap<String, String>> for Metadata {
    type Error = ValidationError;

    fn try_from(map: BTreeMap<String, String>) -> Result<Self, ValidationError> {
        pack(map.iter().map(|(key, value)| (key.as_str(), value.as_str())))
    }
}

/// Every node decodes the metadata of every acquire, so the entries are packed without an
/// intermediate map.
impl<'de> Deserialize<'de> for Metadata {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MetadataPacker::default())
    }
}

impl<'de> Visitor<'de> for MetadataPacker {
    type Value = Metadata;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map of strings")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Metadata, A::Error> {
        while map.next_key_seed(NextText(&mut self))?.is_some() {
            map.next_value_seed(NextText(&mut self))?;
        }
        let metadata = self.finish().map_err(A::Error::custom)?;

        // Nodes write the keys in order, but other sources need not.
        if metadata.entries().is_sorted_by(|(first, _), (second, _)| first < second) {
            return Ok(metadata);
        }
        BTreeMap::from(metadata).try_into().map_err(A::Error::custom)
    }
}

/// Decodes one key or value into a [`MetadataPacker`].
struct NextText<'a>(&'a mut MetadataPacker);

impl<'de> DeserializeSeed<'de> for NextText<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl Visitor<'_> for NextText<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<(), E> {
        self.0.push(text);
        Ok(())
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
        for (key, value) in self.entries() {
            map.serialize_entry(key, value)?;
        }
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
    use serde::de::value::{self, MapDeserializer};

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(7400),
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn packed_entries_equal_the_map(map in btree_map("(?s).{0,40}", "(?s).{0,100}", 0..6)) {
            let metadata = Metadata::try_from(map.clone()).expect("the size is below the limit");
            prop_assert!(metadata.entries().eq(map.iter().map(|(k, v)| (k.as_str(), v.as_str()))));
            prop_assert_eq!(metadata.bytes(), map.iter().map(|(k, v)| k.len() + v.len()).sum::<usize>());
            prop_assert_eq!(BTreeMap::from(metadata), map);
        }

        #[test]
        fn changes_equal_those_of_the_map(mut map in btree_map("[a-c]{0,2}", ".{0,3}", 0..6), key in "[a-c]{0,2}") {
            let metadata = Metadata::try_from(map.clone()).expect("the size is below the limit");
            map.insert(key.clone(), "new".into());
            prop_assert_eq!(metadata.with(&key, "new").ok(), Metadata::try_from(map.clone()).ok());
            map.remove(&key);
            prop_assert_eq!(Some(metadata.without(&key)), Metadata::try_from(map).ok());
        }
    }

    #[test]
    fn decoding_sorts_keys_and_keeps_last_duplicate() {
        let decode = |entries: &[(&str, &str)]| {
            let entries = MapDeserializer::<_, value::Error>::new(entries.iter().copied());
            Metadata::deserialize(entries)
        };
        let expected =
            Metadata::default().with("a", "2").and_then(|metadata| metadata.with("b", "")).ok();
        assert_eq!(decode(&[("a", "2"), ("b", "")]).ok(), expected);
        assert_eq!(decode(&[("b", ""), ("a", "2")]).ok(), expected);
        assert_eq!(decode(&[("a", "1"), ("a", "2"), ("b", "")]).ok(), expected);
        assert_eq!(decode(&[]), Ok(Metadata::default()));
        assert!(decode(&[("a", &"x".repeat(METADATA_BYTES_MAX))]).is_err());
    }

    #[test]
    fn limit_counts_only_keys_and_values() {
        let of_length = |bytes| Metadata::default().with("", &"x".repeat(bytes));
        let largest = of_length(METADATA_BYTES_MAX).expect("the limit is allowed");
        assert_eq!(
            largest.entries().map(|(_, value)| value.len()).sum::<usize>(),
            METADATA_BYTES_MAX
        );
        assert!(of_length(METADATA_BYTES_MAX + 1).is_err());
    }
}
