//! The model's own form of an acquire, with the encoding in which the log stores it.

use std::collections::BTreeSet;

use oarlock_core::acquire_options::{AcquireOptions, FreezeBypass};
use oarlock_core::command::{
    Acquire, AcquireExtras, Claim, Claims, EncodingChoice, JobStart, LeaseLifetime, Mode,
};
use oarlock_core::ids::{LeaseId, LockName, Metadata, Owner, Pipeline, RequestId};
use oarlock_core::named::{HolderId, LeaseKind, NewHolderTtl, TakeOver};
use oarlock_core::time::{LeaseTime, MinHold};

use super::dedup::Content;
use super::lease::{Kind, MaxHold};

/// A request for one or more locks.
#[derive(Clone, PartialEq)]
#[expect(clippy::struct_field_names, reason = "`request_id` is the name in every command")]
pub(super) struct Request {
    pub(super) encoding: Encoding,
    pub(super) claims: Vec<Claim>,
    pub(super) owner: Owner,
    pub(super) metadata: Metadata,
    pub(super) lifetime: LeaseLifetime,
    pub(super) wait_ms: u64,
    pub(super) grace_ms: u64,
    pub(super) request_id: Option<RequestId>,
    pub(super) options: Options,
    /// The number of locks that a pool request needs, if more than one.
    pub(super) pool_count: Option<usize>,
    pub(super) take_over: Option<TakeOver>,
    pub(super) job_start: Option<JobStart>,
    pub(super) holder: Option<HolderId>,
    pub(super) kind: Kind,
    pub(super) holder_ttl: NewHolderTtl,
    pub(super) enclosing: Vec<LeaseId>,
    pub(super) only_if_held: bool,
    /// What a retry must repeat. Computed before the request is adapted to its named holder.
    pub(super) content: Content,
}

/// The form in which the log stores a request. A retry must use the same form.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Encoding {
    Single,
    List,
    WithOptions,
    Extended,
}

impl Encoding {
    fn of(acquire: &Acquire) -> Self {
        let Some(extras) = &acquire.extras else {
            return if matches!(acquire.claims, Claims::One(_)) {
                Self::Single
            } else {
                Self::List
            };
        };
        let is_extended = extras.holder.is_some()
            || extras.take_over.is_some()
            || extras.any_count.is_some()
            || extras.encoding == EncodingChoice::Extended;
        if is_extended { Self::Extended } else { Self::WithOptions }
    }
}

/// The acquire options, which a lease keeps.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Options {
    pub(super) max_hold: Option<MaxHold>,
    pub(super) min_hold_ms: Option<u64>,
    pub(super) build: Option<u64>,
    pub(super) pipeline: Option<Pipeline>,
    pub(super) priority: u8,
    pub(super) is_pool: bool,
    pub(super) bypass: Option<FreezeBypass>,
    pub(super) except: Vec<LockName>,
    pub(super) covers_below: bool,
    pub(super) keeps_on_loss: bool,
    pub(super) earlier_wait_ms: u64,
}

impl Options {
    fn of(options: &AcquireOptions) -> Self {
        Self {
            max_hold: options.max_hold.map(|max| MaxHold { ms: max.ms(), is_fixed_end: false }),
            min_hold_ms: options.min_hold.map(MinHold::ms),
            build: options.build,
            pipeline: options.pipeline.clone(),
            priority: options.priority.number(),
            is_pool: options.is_any,
            bypass: options.bypass.as_deref().cloned(),
            except: options.except.clone(),
            covers_below: options.covers_below,
            keeps_on_loss: options.keeps_on_loss,
            earlier_wait_ms: options.earlier_wait_ms,
        }
    }

    pub(super) fn overrides(&self) -> bool {
        matches!(self.bypass, Some(FreezeBypass::All(_)))
    }
}

impl Request {
    pub(super) fn of(acquire: &Acquire) -> Self {
        let mut request = Self {
            encoding: Encoding::of(acquire),
            lifetime: acquire.lifetime,
            wait_ms: acquire.wait.ms(),
            grace_ms: acquire.grace.ms(),
            request_id: acquire.request_id,
            ..Self::plain(acquire.claims().to_vec(), &acquire.owner, &acquire.metadata)
        };
        if let Some(extras) = &acquire.extras {
            request.add_extras(extras);
        }
        Self { content: Content::of_acquire(&request), ..request }
    }

    /// Builds a request without a wait, a TTL or options, for a lease that no acquire creates.
    pub(super) fn plain(claims: Vec<Claim>, owner: &Owner, metadata: &Metadata) -> Self {
        Self {
            encoding: Encoding::Single,
            claims,
            owner: owner.clone(),
            metadata: metadata.clone(),
            lifetime: LeaseLifetime::Forever,
            wait_ms: 0,
            grace_ms: 0,
            request_id: None,
            options: Options::default(),
            pool_count: None,
            take_over: None,
            job_start: None,
            holder: None,
            kind: Kind::Anonymous,
            holder_ttl: NewHolderTtl::Keep,
            enclosing: Vec::new(),
            only_if_held: false,
            content: Content::Unrepeatable,
        }
    }

    fn add_extras(&mut self, extras: &AcquireExtras) {
        self.options = Options::of(&extras.options);
        self.pool_count = extras.any_count.map(usize::from);
        self.take_over.clone_from(&extras.take_over);
        self.job_start = extras.job_start;
        let Some(holder) = &extras.holder else { return };

        self.holder = Some(holder.id.clone());
        self.only_if_held = holder.only_if_held;
        match &holder.kind {
            &LeaseKind::Persistent { ttl, is_background } => {
                let is_pinned = ttl == NewHolderTtl::Exempt;
                self.kind = Kind::Persistent { is_pinned, is_background };
                self.holder_ttl = ttl;
            }
            LeaseKind::CommandScoped => self.kind = Kind::Command,
            LeaseKind::Inherited { enclosing } => {
                self.kind = Kind::Inherited { enclosing: None };
                self.enclosing.clone_from(enclosing);
            }
        }
    }

    /// Whether the leases form a group. As released, a list without options is a group even if it
    /// has only one lock.
    pub(super) fn is_group(&self) -> bool {
        self.claims.len() > 1 || self.encoding == Encoding::List
    }

    pub(super) fn has_options(&self) -> bool {
        matches!(self.encoding, Encoding::WithOptions | Encoding::Extended)
    }

    pub(super) fn is_freeze(&self) -> bool {
        self.claims.iter().any(|claim| claim.name.frozen().is_some())
    }

    pub(super) fn claims_lock(&self, name: &LockName) -> bool {
        self.claims.iter().any(|claim| claim.name == *name)
    }

    /// Returns the number of locks that the request needs.
    pub(super) fn needed(&self) -> usize {
        if self.options.is_pool { self.pool_count.unwrap_or(1) } else { self.claims.len() }
    }

    pub(super) fn may_wait(&self) -> bool {
        self.wait_ms > 0 || self.kind.is_background()
    }

    pub(super) fn wait_until(&self, now: LeaseTime) -> LeaseTime {
        if self.kind.is_background() { LeaseTime(u64::MAX) } else { now.plus_ms(self.wait_ms) }
    }

    /// Restricts the request to some of its locks. These get the first lease ids, by which the
    /// client identifies the request.
    pub(super) fn narrowed_to(&self, chosen: &[&Claim]) -> Self {
        let mut claims = Vec::new();
        for (original, &claim) in self.claims.iter().zip(chosen) {
            claims.push(Claim { lease_id: original.lease_id, ..claim.clone() });
        }
        Self { claims, ..self.clone() }
    }

    pub(super) fn is_valid(&self) -> bool {
        let count = self.claims.len();
        let names: BTreeSet<&LockName> = self.claims.iter().map(|claim| &claim.name).collect();
        let ids: BTreeSet<LeaseId> = self.claims.iter().map(|claim| claim.lease_id).collect();
        if count == 0 || count > 64 || names.len() < count || ids.len() < count {
            return false;
        }
        if let Some(needed) = self.pool_count
            && (!self.options.is_pool || needed < 2 || needed > count)
        {
            return false;
        }
        if self.take_over.is_some() && (count > 1 || self.is_freeze()) {
            return false;
        }

        let has_valid_options =
            if self.is_freeze() { self.is_valid_freeze() } else { self.has_valid_options() };
        has_valid_options && self.suits_kind()
    }

    fn has_valid_options(&self) -> bool {
        let options = &self.options;
        if options.build.is_some() && (options.is_pool || self.claims.len() > 1) {
            return false;
        }
        if options.pipeline.is_some() && options.build.is_none() {
            return false;
        }
        let needs_exclusive = options.is_pool || options.build.is_some();
        options.except.is_empty()
            && !options.covers_below
            && (!needs_exclusive || self.is_exclusive())
    }

    pub(super) fn is_exclusive(&self) -> bool {
        self.claims.iter().all(|claim| claim.mode == Mode::Exclusive)
    }

    fn is_valid_freeze(&self) -> bool {
        let [claim] = &self.claims[..] else { return false };
        let other_options = Options {
            max_hold: None,
            except: Vec::new(),
            covers_below: false,
            ..self.options.clone()
        };
        other_options == Options::default()
            && claim.mode == Mode::Shared
            && claim.lock_delay.ms() == 0
            && !self.may_wait()
            && !matches!(self.lifetime, LeaseLifetime::Session(_))
    }

    /// A persistent lease has no TTL of its own, and the lease of a command has one.
    fn suits_kind(&self) -> bool {
        if self.kind.is_persistent() {
            return self.lifetime == LeaseLifetime::Forever;
        }
        if !self.kind.is_command() {
            return true;
        }
        let has_ttl = matches!(self.lifetime, LeaseLifetime::Ttl(_));
        has_ttl && !self.is_freeze() && !(self.kind.is_inherited() && self.only_if_held)
    }
}
