//! The stored form of an acquire: its encodings, its feature level and its fingerprint.
//!
//! All three are frozen here. A new option goes into [`tagged`](super::tagged).
//!
//! The functions that write and read an encoding must use the same order of fields. Rust evaluates
//! the fields of a struct expression in the order in which they are written, so in the functions
//! that read, that order is the stored one.

use serde::de::{Error, SeqAccess};
use serde::ser::SerializeTuple;

use crate::format::encoding::{CommandEncoding, FIRST_LEVEL};
use crate::format::fields::read;
use crate::format::fingerprint::{Fingerprint, RequestKind};
use crate::format::tagged::{TaggedOption, read_tagged_options};
use crate::types::acquire_options::{AcquireOptions, FreezeBypass};
use crate::types::command::named::{LeaseKind, NewHolderTtl};
use crate::types::command::{Acquire, AcquireExtras, Claim, Claims, EncodingChoice};
use crate::types::feature_level::{
    LEVEL_OF_HOLDER_RULES, LEVEL_OF_LONG_MINIMUMS, LEVEL_OF_NAMED_HOLDERS,
};
use crate::types::limits::{MIN_HOLD_MS_MAX_BELOW_LEVEL_6, WAIT_MS_MAX};
use crate::types::time::{MaxHold, MinHold};

/// Returns the oldest encoding that can hold an acquire, or `None` if there is none.
#[inline]
pub(super) fn encoding_of_acquire(acquire: &Acquire) -> Option<CommandEncoding> {
    if acquire.plain_claim().is_some() {
        return Some(CommandEncoding::Acquire);
    }
    let Some(extras) = &acquire.extras else { return Some(CommandEncoding::AcquireMany) };

    let without_tags = match (is_extended(extras), extras.job_start) {
        (false, None) => CommandEncoding::AcquireWithOptions,
        (true, None) => CommandEncoding::AcquireExtended,
        (false, Some(_)) => CommandEncoding::AcquireOnce,
        // The rules of a scheduled job support none of the extended fields.
        (true, Some(_)) => return None,
    };
    if TaggedOption::all_of(&extras.options).is_empty() {
        return Some(without_tags);
    }

    // Only a command that was decoded from an encoding without tags has another choice.
    (extras.encoding == EncodingChoice::Oldest).then_some(CommandEncoding::AcquireTagged)
}

/// Whether an acquire with these extras needs [`CommandEncoding::AcquireExtended`], or was decoded
/// from it.
fn is_extended(extras: &AcquireExtras) -> bool {
    let AcquireExtras { holder, take_over, any_count, encoding, options: _, job_start: _ } = extras;
    holder.is_some()
        || take_over.is_some()
        || any_count.is_some()
        || *encoding == EncodingChoice::Extended
}

/// Returns the lowest feature level that allows all field values of an acquire.
pub(super) fn level_of_acquire_values(acquire: &Acquire) -> u16 {
    let mut level = FIRST_LEVEL;
    // This feature level is named after its changes to named holders, but also allows longer waits.
    if acquire.wait.ms() > WAIT_MS_MAX {
        level = level.max(LEVEL_OF_HOLDER_RULES);
    }
    let Some(extras) = &acquire.extras else { return level };

    let min_hold = extras.options.min_hold;
    if min_hold.is_some_and(|min_hold| min_hold.ms() > MIN_HOLD_MS_MAX_BELOW_LEVEL_6) {
        level = level.max(LEVEL_OF_LONG_MINIMUMS);
    }
    if let Some(holder) = &extras.holder {
        level = level.max(match holder.kind {
            LeaseKind::Persistent { ttl, .. } => level_of_holder_ttl(ttl),
            LeaseKind::CommandScoped => LEVEL_OF_NAMED_HOLDERS,
            LeaseKind::Inherited { .. } => LEVEL_OF_HOLDER_RULES,
        });
    }
    for option in TaggedOption::all_of(&extras.options) {
        level = level.max(option.level());
    }
    level
}

/// Returns the feature level of a named holder's TTL, which other operations can also set.
pub(super) fn level_of_holder_ttl(ttl: NewHolderTtl) -> u16 {
    match ttl {
        NewHolderTtl::Keep | NewHolderTtl::Never | NewHolderTtl::Ms(_) => LEVEL_OF_NAMED_HOLDERS,
        NewHolderTtl::Default | NewHolderTtl::AtLeast(_) | NewHolderTtl::Exempt => {
            LEVEL_OF_HOLDER_RULES
        }
    }
}

/// Writes the fields of an acquire in its oldest encoding.
#[inline]
pub(super) fn write_acquire<W: SerializeTuple>(
    writer: &mut W,
    acquire: &Acquire,
) -> Result<(), W::Error> {
    let Acquire { claims, owner, lifetime, wait, grace, request_id, metadata, extras } = acquire;

    // The encoding for one lock has the fields of its claim among those of the request.
    if let Some(Claim { lease_id, name, mode, lock_delay }) = acquire.plain_claim() {
        writer.serialize_element(lease_id)?;
        writer.serialize_element(name)?;
        writer.serialize_element(owner)?;
        writer.serialize_element(mode)?;
        writer.serialize_element(lifetime)?;
        writer.serialize_element(wait)?;
        writer.serialize_element(grace)?;
        writer.serialize_element(request_id)?;
        writer.serialize_element(metadata)?;
        return writer.serialize_element(lock_delay);
    }

    writer.serialize_element(claims.as_slice())?;
    writer.serialize_element(&(owner, lifetime, wait, grace, request_id, metadata))?;
    // Each newer encoding appends fields to an older one. The number of the encoding, which
    // precedes these fields, tells the reader which of them follow.
    let Some(extras) = extras else { return Ok(()) };

    let AcquireExtras { options, holder, take_over, any_count, job_start, encoding: _ } = &**extras;
    write_options(writer, options)?;

    // Newer options are a list of tagged values. Their encoding has all optional fields, whereas
    // the other encodings have either the extended fields or the start of a job, or neither.
    // `encoding_of_acquire` finds no encoding for an acquire with both.
    let tagged = TaggedOption::all_of(options);
    if !tagged.is_empty() {
        return writer.serialize_element(&(holder, take_over, any_count, job_start, tagged));
    }
    if is_extended(extras) {
        writer.serialize_element(&(holder, take_over, any_count))?;
    }
    if let Some(job_start) = job_start {
        writer.serialize_element(job_start)?;
    }
    Ok(())
}

/// Reads an acquire in the encoding for one lock.
#[inline]
pub(super) fn read_plain_acquire<'de, R: SeqAccess<'de>>(
    reader: &mut R,
) -> Result<Acquire, R::Error> {
    let lease_id = read(reader)?;
    let name = read(reader)?;
    let owner = read(reader)?;
    let mode = read(reader)?;
    Ok(Acquire {
        owner,
        lifetime: read(reader)?,
        wait: read(reader)?,
        grace: read(reader)?,
        request_id: read(reader)?,
        metadata: read(reader)?,
        claims: Claims::One(Claim { lease_id, name, mode, lock_delay: read(reader)? }),
        extras: None,
    })
}

/// Reads an acquire in one of the encodings that start with a list of claims.
pub(super) fn read_list_acquire<'de, R: SeqAccess<'de>>(
    reader: &mut R,
    encoding: CommandEncoding,
) -> Result<Acquire, R::Error> {
    let acquire = Acquire {
        claims: Claims::List(read(reader)?),
        owner: read(reader)?,
        lifetime: read(reader)?,
        wait: read(reader)?,
        grace: read(reader)?,
        request_id: read(reader)?,
        metadata: read(reader)?,
        extras: None,
    };
    // The oldest of these encodings ends here. The later ones append the options.
    if encoding == CommandEncoding::AcquireMany {
        return Ok(acquire);
    }

    let mut extras = AcquireExtras {
        options: read_options(reader)?,
        holder: None,
        take_over: None,
        any_count: None,
        job_start: None,
        encoding: EncodingChoice::Oldest,
    };
    if encoding == CommandEncoding::AcquireExtended {
        (extras.holder, extras.take_over, extras.any_count) = read(reader)?;
        // All three may be absent. The fields alone would then select an older encoding, and the
        // command would get other bytes and another fingerprint than it had.
        if !is_extended(&extras) {
            extras.encoding = EncodingChoice::Extended;
        }
    }
    // This is the encoding for the start of a scheduled job.
    if encoding == CommandEncoding::AcquireOnce {
        extras.job_start = Some(read(reader)?);
    }
    if encoding == CommandEncoding::AcquireTagged {
        (extras.holder, extras.take_over, extras.any_count, extras.job_start) = read(reader)?;
        read_tagged_options(reader, &mut extras.options)?;
        // The rules of a scheduled job support no named holder, take-over or count, so no encoder
        // writes this combination.
        if is_extended(&extras) && extras.job_start.is_some() {
            return Err(R::Error::custom("the start of a scheduled job has an extended field"));
        }
    }
    Ok(acquire.with_extras(extras))
}

/// Writes the options of an acquire or of a lease, apart from the tagged ones.
pub(super) fn write_options<W: SerializeTuple>(
    writer: &mut W,
    options: &AcquireOptions,
) -> Result<(), W::Error> {
    let AcquireOptions { max_hold, min_hold, build, priority, is_any, bypass, except, .. } =
        options;
    writer.serialize_element(&(max_hold, min_hold, build, priority, is_any, bypass, except))
}

/// Reads the options of an acquire or of a lease, apart from the tagged ones.
pub(super) fn read_options<'de, R: SeqAccess<'de>>(
    reader: &mut R,
) -> Result<AcquireOptions, R::Error> {
    Ok(AcquireOptions {
        max_hold: read(reader)?,
        min_hold: read(reader)?,
        build: read(reader)?,
        priority: read(reader)?,
        is_any: read(reader)?,
        bypass: read(reader)?,
        except: read(reader)?,
        ..AcquireOptions::default()
    })
}

impl Acquire {
    /// Hashes the content of the request, to tell a retry from another request that reuses its id.
    /// Ignores the ids, the wait and the start time of a job, which may differ in a retry. The
    /// order of the locks is significant.
    pub(crate) fn fingerprint(&self) -> u64 {
        // Fingerprints are stored, so each form of request keeps the hash that it was released
        // with: one lock without extras (plain), a list of locks, a list with options, and the
        // extended form, which can have a named holder, a take-over or an any-of count.
        if let Some(claim) = self.plain_claim() {
            return plain_fingerprint(self, claim);
        }

        let mut hasher = Fingerprint::new(RequestKind::ListAcquire);
        for claim in self.claims() {
            hasher.text(claim.name.as_str());
            hasher.mode(claim.mode);
            hasher.number(claim.lock_delay.ms());
        }
        hasher.text(self.owner.as_str());
        hasher.lifetime(self.lifetime);
        hasher.number(self.grace.ms());
        hasher.metadata(&self.metadata);
        let Some(extras) = &self.extras else { return hasher.finish() };

        // The duration of a freeze is not hashed: a retry with the same end time has a shorter one.
        hash_options(&mut hasher, &extras.options, self.is_freeze());
        if is_extended(extras) {
            extended_fingerprint(self, extras, hasher.finish())
        } else {
            hasher.finish()
        }
    }
}

fn plain_fingerprint(acquire: &Acquire, claim: &Claim) -> u64 {
    let mut hasher = Fingerprint::new(RequestKind::PlainAcquire);
    hasher.text(claim.name.as_str());
    hasher.text(acquire.owner.as_str());
    hasher.mode(claim.mode);
    hasher.lifetime(acquire.lifetime);
    hasher.number(acquire.grace.ms());
    hasher.number(claim.lock_delay.ms());
    hasher.metadata(&acquire.metadata);
    hasher.finish()
}

/// Extends `with_options`, the fingerprint that the request would have with only its options.
fn extended_fingerprint(acquire: &Acquire, extras: &AcquireExtras, with_options: u64) -> u64 {
    // `with_options` covers the options. A scheduled job never has the extended form, and
    // `encoding` has only selected this form.
    let AcquireExtras { holder, take_over, any_count, options: _, job_start: _, encoding: _ } =
        extras;
    let mut hasher = Fingerprint::new(RequestKind::ExtendedAcquire);
    if let Some(holder) = holder {
        hasher.holder(&holder.id);
    }
    if let Some(count) = any_count {
        hasher.bytes(&[*count]);
    }

    // A request for persistent leases, which outlive their client, is identified only by its
    // holder, its locks and how many of those it needs (`any_count`). Repeating the request updates
    // those leases, so it may change everything else.
    if holder.as_ref().is_some_and(|holder| matches!(holder.kind, LeaseKind::Persistent { .. })) {
        for claim in acquire.claims() {
            hasher.text(claim.name.as_str());
        }
    } else {
        hasher.number(with_options);
        // The released hash omits the details of a take-over, such as the reason, so a retry may
        // change them.
        hasher.bytes(&[u8::from(take_over.is_some())]);
    }
    hasher.finish()
}

/// Adds the options to the fingerprint by which a retry of the request is recognized.
fn hash_options(hasher: &mut Fingerprint, options: &AcquireOptions, is_freeze: bool) {
    let AcquireOptions { max_hold, min_hold, build, priority, is_any, bypass, except, .. } =
        options;

    // If the client specifies the end of a freeze as a wall-clock time, a retry has a shorter
    // duration.
    let max_hold = if is_freeze { None } else { *max_hold };
    hasher.number(max_hold.map_or(0, MaxHold::ms));
    hasher.number(min_hold.map_or(0, MinHold::ms));
    // Build 0 is valid, so 1 is added to tell it from no build.
    hasher.number(build.map_or(0, |build| build.saturating_add(1)));
    hasher.bytes(&[priority.number(), u8::from(*is_any)]);

    match bypass.as_deref() {
        None => hasher.bytes(&[0]),
        Some(FreezeBypass::Under(lease_id)) => {
            hasher.bytes(&[1]);
            hasher.bytes(&lease_id.0.to_le_bytes());
        }
        Some(FreezeBypass::All(reason)) => {
            hasher.bytes(&[2]);
            hasher.text(reason.as_str());
        }
    }
    for name in except {
        hasher.text(name.as_str());
    }
    // These are the options that the pattern above omits, such as the pipeline.
    for option in TaggedOption::all_of(options) {
        option.hash(hasher);
    }
}
