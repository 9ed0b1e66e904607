//! The stored form of a lease's extras.
//!
//! A row stores them as layers in this order, each of which may be absent. A layer starts with its
//! [`ExtrasLayer`]. All but the last end with a flag that says whether another layer follows.
//!
//! ```text
//!  [Named][link][flag]
//!  [Options][options][flag]
//!  [TaggedOptions][list][flag]
//!  [Kept][flag]
//!  [First | Member | FirstOfAny][lease ids]  or  [Payload][payload]  or  [Placeholder]
//! ```

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::fmt;

use serde::de::{self, SeqAccess, Visitor};
use serde::ser::{self, SerializeTuple};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::format::acquire::{read_options, write_options};
use crate::format::fields::{ANY_LENGTH, read};
use crate::format::tagged::{TaggedOption, read_tagged_options};
use crate::state::lease::{LeaseExtras, Membership};

/// The number at the start of a layer. The position of a variant is persisted, so append variants
/// and never reorder them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum ExtrasLayer {
    First,
    Member,
    Payload,
    Options,
    /// Since level 6, as are the next two.
    Placeholder,
    Named,
    FirstOfAny,
    /// Since level 8, as is the next one.
    TaggedOptions,
    Kept,
}

impl Serialize for LeaseExtras {
    /// Writes the optional parts of a lease as layers. Each starts with its tag, and all but the
    /// last end with a flag that says whether another follows.
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { link, options, membership, payload, is_placeholder, is_kept } = self;
        // Options that the `Options` layer has no field for, such as the pipeline, follow it in a
        // layer of their own.
        let tagged = options.as_deref().map_or_else(Vec::new, TaggedOption::all_of);
        let has_last_layer = membership.is_some() || payload.is_some() || *is_placeholder;
        let has_layer_after_options = *is_kept || has_last_layer;
        // The format needs at least one layer. A lease without any stores no extras at all.
        if self.is_empty() {
            return Err(ser::Error::custom("a lease has extras, but all of them are absent"));
        }

        let mut writer = serializer.serialize_tuple(ANY_LENGTH)?;
        if let Some(link) = link {
            let has_next_layer = options.is_some() || has_layer_after_options;
            writer.serialize_element(&(ExtrasLayer::Named, link, has_next_layer))?;
        }
        if let Some(options) = options {
            writer.serialize_element(&ExtrasLayer::Options)?;
            write_options(&mut writer, options)?;
            writer.serialize_element(&(!tagged.is_empty() || has_layer_after_options))?;
        }
        if !tagged.is_empty() {
            writer.serialize_element(&(
                ExtrasLayer::TaggedOptions,
                tagged,
                has_layer_after_options,
            ))?;
        }
        if *is_kept {
            writer.serialize_element(&(ExtrasLayer::Kept, has_last_layer))?;
        }

        // No lease has more than one of these.
        if let Some(membership) = membership {
            write_membership(&mut writer, membership)?;
        } else if let Some(payload) = payload {
            writer.serialize_element(&(ExtrasLayer::Payload, payload))?;
        } else if *is_placeholder {
            writer.serialize_element(&ExtrasLayer::Placeholder)?;
        }
        writer.end()
    }
}

fn write_membership<W: SerializeTuple>(
    writer: &mut W,
    membership: &Membership,
) -> Result<(), W::Error> {
    match membership {
        Membership::First { all, any_count: None } => {
            writer.serialize_element(&(ExtrasLayer::First, all))
        }
        Membership::First { all, any_count: Some(count) } => {
            writer.serialize_element(&(ExtrasLayer::FirstOfAny, all, count))
        }
        Membership::Member { first } => writer.serialize_element(&(ExtrasLayer::Member, first)),
    }
}

impl<'de> Deserialize<'de> for LeaseExtras {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_tuple(ANY_LENGTH, ExtrasVisitor)
    }
}

struct ExtrasVisitor;

impl<'de> Visitor<'de> for ExtrasVisitor {
    type Value = LeaseExtras;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the extras of a lease")
    }

    /// Reads the optional parts of a lease: tagged layers in a fixed order. All but the last end
    /// with a flag that says whether another follows.
    fn visit_seq<R: SeqAccess<'de>>(self, mut reader: R) -> Result<LeaseExtras, R::Error> {
        let reader = &mut reader;
        let mut extras = LeaseExtras::default();

        // The flag and the next layer's tag are encoded like an `Option`, and are read as one.
        let mut layer = Some(read(reader)?);
        if layer == Some(ExtrasLayer::Named) {
            extras.link = Some(read(reader)?);
            layer = read(reader)?;
        }
        if layer == Some(ExtrasLayer::Options) {
            let mut options = read_options(reader)?;
            layer = read(reader)?;
            if layer == Some(ExtrasLayer::TaggedOptions) {
                read_tagged_options(reader, &mut options)?;
                layer = read(reader)?;
            }
            extras.options = Some(Box::new(options));
        }
        if layer == Some(ExtrasLayer::Kept) {
            extras.is_kept = true;
            layer = read(reader)?;
        }
        // A lease with a payload never has options, and is never kept after a failure. The same
        // holds for a placeholder.
        let is_bare = extras.options.is_none() && !extras.is_kept;

        match layer {
            None => {}
            // The first lease of a multi-lock request lists all its leases, and the other members
            // refer to the first. An any-of request also stores how many locks it needs, if more
            // than one.
            Some(ExtrasLayer::First) => {
                let all = read(reader)?;
                extras.membership = Some(Box::new(Membership::First { all, any_count: None }));
            }
            Some(ExtrasLayer::FirstOfAny) => {
                let (all, count) = read(reader)?;
                let any_count = Some(count);
                extras.membership = Some(Box::new(Membership::First { all, any_count }));
            }
            Some(ExtrasLayer::Member) => {
                extras.membership = Some(Box::new(Membership::Member { first: read(reader)? }));
            }
            Some(ExtrasLayer::Payload) if is_bare => {
                extras.payload = Some(read(reader)?);
            }
            Some(ExtrasLayer::Placeholder) if is_bare => {
                extras.is_placeholder = true;
            }
            // No release writes these layers in this position.
            Some(layer) => {
                let problem = format_args!("the extras of a lease have a misplaced {layer:?}");
                return Err(de::Error::custom(problem));
            }
        }
        Ok(extras)
    }
}
