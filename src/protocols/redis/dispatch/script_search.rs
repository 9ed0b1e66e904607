//! KEYS in scripts.
//!
//! When a script calls KEYS, its attempt is interrupted, the leader lists the matching keys, and
//! the script runs again with that list. The commit checks the keys that the script has read, but
//! no precondition can state that a pattern has no *further* key. Two scripts that each count the
//! holders of a semaphore with KEYS, and then add themselves, could therefore both succeed.
//!
//! A script that only reads, deletes or expires keys can at worst miss a new key. For every other
//! script that has called KEYS, two steps prevent a false success:
//!
//! 1. The script reads the *guard* of its database before the listing, and overwrites it in its
//!    commit. Of two such scripts, one therefore conflicts and runs again with a new list.
//! 2. A plain SET does not touch the guard. The keys are therefore listed again after the commit.
//!    If the script has missed a key with a lower fencing token than its own commit, the client gets
//!    an error instead of the script's reply.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use oarlock_core::command::Mutation;
use oarlock_core::ids::{LockName, Token};
use oarlock_core::query::name_range::NameRange;
use oarlock_core::query::{KeyPage, KeyView};
use oarlock_service::gateway::kv::{KeySnapshot, WriteSet, token_of};
use oarlock_service::rpc::error::ServiceError;
use oarlock_service::rpc::typed;

use super::scan::{self, PAGE_KEYS};
use crate::net::names;
use crate::redis::arguments::ttl;
use crate::redis::databases::prefix;
use crate::redis::glob;
use crate::redis::keys::overlay::{KeyOverlay, KeyState};
use crate::redis::plans::commands::Context;
use crate::redis::reply::Reply;
use crate::redis::script::{Abort, Budget, STEPS_PER_VALUE};
use crate::redis::session::Session;

/// The guard of a database is this prefix and its number. It lies among the stored scripts, on which
/// script clients already have permission.
const GUARD_PREFIX: &str = "redis/scripts/search-";
/// TTL of a guard. It exceeds the time between a listing and its commit by far.
const GUARD_TTL_MS: i64 = 10 * 60 * 1_000;
/// Maximum number of different patterns per script or transaction.
const PATTERNS_MAX: usize = 8;
/// Maximum length of a pattern. It bounds the time of one match, which cannot be interrupted.
const PATTERN_BYTES_MAX: usize = 512;
/// Maximum number of keys per pattern. More would exceed the memory limit of a script.
const FOUND_KEYS_MAX: usize = 10_000;
/// Number of found keys that are read together when the script accesses one of them.
const READ_AHEAD_KEYS: usize = 64;
/// The cost of one step of a glob match, in the steps of a script's budget.
const STEPS_PER_GLOB_STEP: usize = 2;

/// The keys that match a pattern, with their fencing tokens if they are held through Redis.
type Listing = BTreeMap<LockName, Option<Token>>;

/// The listings for the KEYS calls of one script or transaction.
#[derive(Clone, Default)]
pub(crate) struct Searches {
    by_pattern: BTreeMap<Bytes, Arc<Listing>>,
    /// The guard, once it is needed, and its token when the listings were made.
    guard: Option<(LockName, Option<Token>)>,
    /// The keys that the latest attempt changes, if it also overwrites the guard.
    guarded_writes: BTreeSet<LockName>,
}

impl Searches {
    /// Returns the reply to KEYS, or `None` if the pattern must be listed first.
    pub(crate) fn reply(
        &self,
        context: &Context<'_>,
        overlay: &KeyOverlay<'_>,
        pattern: &Bytes,
        budget: &Budget,
    ) -> Result<Option<Reply>, Abort> {
        let Some(listing) = self.by_pattern.get(pattern) else {
            // Each pattern costs a listing and a restart of the script, and a match cannot be
            // interrupted, so both the number and the length are limited.
            if self.by_pattern.len() >= PATTERNS_MAX || pattern.len() > PATTERN_BYTES_MAX {
                return Ok(Some(Reply::Rejected(format!(
                    "ERR a script can call KEYS with at most {PATTERNS_MAX} different patterns of \
                     {PATTERN_BYTES_MAX} bytes"
                ))));
            }
            return Ok(None);
        };
        // The listing has stopped early, because more keys would not fit into a script's memory.
        if listing.len() > FOUND_KEYS_MAX {
            return Ok(Some(Reply::Rejected(format!(
                "ERR more than {FOUND_KEYS_MAX} keys match; use SCAN outside a script"
            ))));
        }

        // The rest visits each listed key and each key that was read, so the script pays first.
        let views = &overlay.snapshot.views;
        for name in listing.keys().chain(views.keys()) {
            budget.charge(2 * STEPS_PER_VALUE + name.as_str().len())?;
        }

        // For keys that were read, the overlay decides, so that a script sees its own writes.
        let prefix = prefix(context.database);
        let mut matches: BTreeSet<&LockName> = listing.keys().collect();
        for name in views.keys() {
            let exists = overlay.peek(name) != Some(KeyState::Free);
            let is_listed = matches.contains(name);
            if is_listed && !exists {
                matches.remove(name);
            } else if !is_listed && exists && is_match(name, prefix, pattern, budget)? {
                matches.insert(name);
            } else {
                continue;
            }
            // The reply now depends on this key, so the commit must check it.
            overlay.view(name)?;
        }

        let keys = matches.into_iter().filter_map(|name| scan::key_of(name, prefix));
        Ok(Some(Reply::Array(keys.collect())))
    }

    /// Adds the listing of a pattern.
    pub(crate) async fn with_listing(
        mut self,
        session: &Session,
        pattern: Bytes,
    ) -> Result<Self, ServiceError> {
        let listing = list(session, &pattern).await?;
        self.by_pattern.insert(pattern, Arc::new(listing));
        Ok(self)
    }

    /// Returns the found keys that follow `name`. Scripts usually visit the found keys in order, and
    /// each read makes the script start again.
    pub(crate) fn keys_after<'a>(
        &'a self,
        name: &'a LockName,
    ) -> impl Iterator<Item = &'a LockName> {
        let listing = self.by_pattern.values().find(|listing| listing.contains_key(name));
        let following = listing
            .into_iter()
            .flat_map(move |listing| listing.range::<LockName, _>(name..).skip(1));
        following.map(|(name, _)| name).take(READ_AHEAD_KEYS)
    }

    /// Discards the listings if another script has overwritten the guard since they were made.
    pub(crate) fn discard_if_outdated(&mut self, keys: &KeySnapshot) {
        let Some((guard, token_at_listing)) = &mut self.guard else { return };
        let current_token = keys.views.get(guard).and_then(token_of);
        if current_token != *token_at_listing {
            *token_at_listing = current_token;
            self.by_pattern.clear();
        }
    }

    /// Adds the write of the guard to writes that need it. Returns the guard instead if it must be
    /// read first.
    ///
    /// After `Some`, the caller reads the guard and runs the script again. After `None`, it
    /// commits.
    pub(crate) fn add_guard(
        &mut self,
        context: &Context<'_>,
        keys: &KeySnapshot,
        writes: &mut WriteSet,
    ) -> Option<LockName> {
        // The guard keeps two scripts from each adding a key that the other has missed, as two
        // holders of a semaphore would. A script that stores no value adds none.
        self.guarded_writes.clear();
        let has_called_keys = !self.by_pattern.is_empty();
        if !has_called_keys || !writes.by_name.values().any(stores_value) {
            return None;
        }

        // The guard must be read before the listings, so they are made again. Its name and value
        // are always valid, so neither `ok()?` returns.
        let guard = LockName::new(&format!("{GUARD_PREFIX}{}", context.database)).ok()?;
        if !keys.views.contains_key(&guard) {
            self.by_pattern.clear();
            self.guard = Some((guard.clone(), None));
            return Some(guard);
        }

        // A new value creates a new grant, with a new token. The lease id only serves as that
        // value.
        let value = context.lease_ids.mint().to_string();
        let put = context.put(value.as_bytes(), ttl(GUARD_TTL_MS)).ok()?;
        // The check after the commit must not take these keys for ones that KEYS has missed.
        self.guarded_writes.extend(writes.by_name.keys().cloned());
        writes.by_name.insert(guard, put);
        None
    }

    /// Fails if a guarded script has missed a key.
    ///
    /// A script is guarded if it has called KEYS and stored a value. Such scripts all write one
    /// guard key, so concurrent ones conflict. A plain SET does not write that key, so the script's
    /// patterns are listed again after the commit.
    pub(crate) async fn verify(
        &self,
        session: &Session,
        first_token: Option<Token>,
    ) -> Result<(), Reply> {
        let is_guarded = !self.guarded_writes.is_empty();
        if !is_guarded {
            return Ok(());
        }

        for (pattern, old_listing) in &self.by_pattern {
            let Ok(new_listing) = list(session, pattern).await else {
                return Err(applied_but("the result of its KEYS could not be verified"));
            };
            // Such a listing is incomplete, and the script has got an error instead of it.
            if old_listing.len() > FOUND_KEYS_MAX {
                continue;
            }

            for (name, token) in &new_listing {
                // Fencing tokens increase, so they show whether a key was created after the commit.
                let is_known = old_listing.contains_key(name) || self.guarded_writes.contains(name);
                let is_after_commit = match (token, &first_token) {
                    (Some(token), Some(first_token)) => token >= first_token,
                    // Without both tokens, the order is unknown, so the key may have been missed.
                    _ => false,
                };
                if !is_known && !is_after_commit {
                    return Err(applied_but(
                        "its KEYS missed a key that another client had just created",
                    ));
                }
            }
        }
        Ok(())
    }
}

fn stores_value(mutation: &Mutation) -> bool {
    matches!(mutation, Mutation::Put(_) | Mutation::Write { payload: Some(_), .. })
}

fn applied_but(problem: &str) -> Reply {
    Reply::Error(format!("ERR the script was applied, but {problem}"))
}

/// Matches the key of a lock against a pattern, and pays for the steps.
fn is_match(name: &LockName, prefix: &str, pattern: &[u8], budget: &Budget) -> Result<bool, Abort> {
    let Some(escaped_key) = name.as_str().strip_prefix(prefix) else { return Ok(false) };
    let mut steps_left = usize::MAX;
    let is_match = glob::match_within(pattern, &names::to_key(escaped_key), &mut steps_left);
    budget.charge((usize::MAX - steps_left) * STEPS_PER_GLOB_STEP)?;
    Ok(is_match == Some(true))
}

/// Lists the keys that match a pattern and that the caller may read. Stops soon after
/// [`FOUND_KEYS_MAX`].
async fn list(session: &Session, pattern: &Bytes) -> Result<Listing, ServiceError> {
    let service = &session.shared.service;
    let prefixes = scan::narrow_prefixes(session.info.database, pattern);
    let mut ranges = Vec::new();
    for prefix in &prefixes {
        ranges.extend(service.readable_keys(&session.request.caller, prefix));
    }
    // If the caller may read nothing, the leader's error names the missing permission.
    if ranges.is_empty() {
        ranges.extend(prefixes.into_iter().map(NameRange::Prefix));
    }

    let mut listing = Listing::new();
    for range in ranges {
        let mut after = None;
        while listing.len() <= FOUND_KEYS_MAX {
            let page = match &range {
                NameRange::Prefix(prefix) => {
                    scan::read_page(session, typed::key_page(prefix.clone(), after, PAGE_KEYS))
                        .await?
                }
                NameRange::Lock(name) => {
                    let views = scan::read_page(session, typed::keys(vec![name.clone()])).await?;
                    KeyPage { keys: [name.clone()].into_iter().zip(views).collect(), next: None }
                }
            };

            let existing = page.keys.into_iter().filter(|(_, view)| *view != KeyView::Free);
            let entries = existing.map(|(name, view)| (name, token_of(&view))).collect();
            listing.extend(scan::matching(session, entries, pattern, |(name, _)| name).await?);

            let Some(next) = page.next else { break };
            after = Some(next.as_str().to_owned());
        }
    }
    Ok(listing)
}
