//! The options that are stored as a list, each with a tag. Every option since level 8 is one.
//!
//! Commands, leases and fingerprints all use this list, so a new option changes no other file of
//! the format. An absent option is not in the list, and a request with an empty list keeps the
//! encoding and the fingerprint that it had before the list existed.

use alloc::vec::Vec;

use serde::de::{Error, SeqAccess};
use serde::{Deserialize, Serialize};

use crate::format::fields::read;
use crate::format::fingerprint::Fingerprint;
use crate::types::acquire_options::AcquireOptions;
use crate::types::feature_level::{
    LEVEL_OF_FROZEN_SUBTREES, LEVEL_OF_KEEP_ON_LOSS, LEVEL_OF_PAST_WAITS, LEVEL_OF_TAGGED_OPTIONS,
};
use crate::types::ids::Pipeline;

/// One option with its value. The position of a variant is its tag, which is persisted, so append
/// variants and never reorder them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum TaggedOption {
    Pipeline(Pipeline),
    CoversBelow,
    KeepsOnLoss,
    EarlierWaitMs(u64),
}

impl TaggedOption {
    /// Returns the tagged options that are set, in the order of their tags.
    pub(super) fn all_of(options: &AcquireOptions) -> Vec<Self> {
        // The pattern lists every field, so that a new one does not compile without a tag.
        let AcquireOptions {
            pipeline,
            covers_below,
            keeps_on_loss,
            earlier_wait_ms,
            max_hold: _,
            min_hold: _,
            build: _,
            priority: _,
            is_any: _,
            bypass: _,
            except: _,
        } = options;

        let mut tagged = Vec::new();
        tagged.extend(pipeline.clone().map(Self::Pipeline));
        tagged.extend(covers_below.then_some(Self::CoversBelow));
        tagged.extend(keeps_on_loss.then_some(Self::KeepsOnLoss));
        tagged.extend((*earlier_wait_ms > 0).then_some(Self::EarlierWaitMs(*earlier_wait_ms)));
        tagged
    }

    /// Returns the feature level that introduced the option.
    pub(super) fn level(&self) -> u16 {
        match self {
            Self::Pipeline(_) => LEVEL_OF_TAGGED_OPTIONS,
            Self::CoversBelow => LEVEL_OF_FROZEN_SUBTREES,
            Self::KeepsOnLoss => LEVEL_OF_KEEP_ON_LOSS,
            Self::EarlierWaitMs(_) => LEVEL_OF_PAST_WAITS,
        }
    }

    /// Adds the tag and the value to the fingerprint of a request.
    pub(super) fn hash(&self, hasher: &mut Fingerprint) {
        match self {
            Self::Pipeline(pipeline) => {
                hasher.bytes(&[0]);
                hasher.text(pipeline.as_str());
            }
            Self::CoversBelow => hasher.bytes(&[1]),
            Self::KeepsOnLoss => hasher.bytes(&[2]),
            // A request with this option is invalid, whatever its value.
            Self::EarlierWaitMs(_) => hasher.bytes(&[3]),
        }
    }

    fn set_in(&self, options: &mut AcquireOptions) {
        match self {
            Self::Pipeline(pipeline) => options.pipeline = Some(pipeline.clone()),
            Self::CoversBelow => options.covers_below = true,
            Self::KeepsOnLoss => options.keeps_on_loss = true,
            Self::EarlierWaitMs(ms) => options.earlier_wait_ms = *ms,
        }
    }
}

/// Reads a list of tagged options into `options`, which must have none yet.
pub(super) fn read_tagged_options<'de, R: SeqAccess<'de>>(
    reader: &mut R,
    options: &mut AcquireOptions,
) -> Result<(), R::Error> {
    let tagged: Vec<TaggedOption> = read(reader)?;
    for option in &tagged {
        option.set_in(options);
    }

    // No release writes such a list, and encoding the options again would give other bytes.
    if tagged.is_empty() || tagged != TaggedOption::all_of(options) {
        return Err(R::Error::custom("the tagged options are missing, repeated or out of order"));
    }
    Ok(())
}
