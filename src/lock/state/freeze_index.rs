//! Finds the freezes that cover a lock.
//!
//! A thousand freezes may cover one lock, each with sixteen exceptions, and every request has to be
//! checked against them. Instead of scanning the freezes, the index stores them under the name or
//! prefix that they cover and under each exception. A lookup adds up the counts for the lock's name
//! and for each of its prefixes.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::types::ids::{LeaseId, LockName, Token, covers};

/// An index of all active freezes by covered name or prefix and by exception.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct FreezeIndex {
    by_prefix: BTreeMap<LockName, PrefixFreezes>,
    /// The number of freezes, including those whose exceptions cancel them completely.
    pub(crate) len: usize,
}

/// The freezes that cover one name or prefix, and those that have it as an exception.
///
/// A freeze is counted at most once in each map along a lock's prefixes, so the difference of the
/// sums is the number of freezes that cover the lock.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct PrefixFreezes {
    frozen: BTreeMap<Token, LeaseId>,
    excepted: BTreeMap<Token, LeaseId>,
}

/// All names and prefixes that cover a lock, the widest first.
fn above(lock: &str) -> impl Iterator<Item = &str> {
    let prefixes = lock.match_indices('/').filter_map(|(at, _)| lock.get(..=at));
    let itself = Some(lock).filter(|lock| !lock.ends_with('/'));
    core::iter::once("/").chain(prefixes.filter(|prefix| *prefix != "/")).chain(itself)
}

/// Returns the exceptions that lie within `covered`, without nested ones. Returns `None` if an
/// exception cancels the whole freeze.
fn parts<'a>(covered: &str, except: &'a [LockName]) -> Option<Vec<&'a LockName>> {
    if except.iter().any(|it| covers(it.as_str(), covered)) {
        return None;
    }
    let mut parts: Vec<&LockName> =
        except.iter().filter(|it| covers(covered, it.as_str())).collect();
    // A prefix sorts before the names that it covers.
    parts.sort_unstable();
    parts.dedup_by(|later, earlier| earlier.covers(later));
    Some(parts)
}

impl FreezeIndex {
    pub(crate) fn insert(
        &mut self,
        token: Token,
        lease_id: LeaseId,
        covered: &str,
        except: &[LockName],
    ) {
        self.len = self.len.saturating_add(1);
        let (Some(parts), Ok(covered)) = (parts(covered, except), LockName::new(covered)) else {
            return;
        };
        self.by_prefix.entry(covered).or_default().frozen.insert(token, lease_id);
        for part in parts {
            self.by_prefix.entry(part.clone()).or_default().excepted.insert(token, lease_id);
        }
    }

    pub(crate) fn remove(&mut self, token: Token, covered: &str, except: &[LockName]) {
        self.len = self.len.saturating_sub(1);
        let parts = parts(covered, except).unwrap_or_default();
        for name in parts.into_iter().map(LockName::as_str).chain([covered]) {
            let Some(by_prefix) = self.by_prefix.get_mut(name) else { continue };
            by_prefix.frozen.remove(&token);
            by_prefix.excepted.remove(&token);
            if *by_prefix == PrefixFreezes::default() {
                self.by_prefix.remove(name);
            }
        }
    }

    fn above<'a>(&'a self, lock: &'a LockName) -> impl Iterator<Item = &'a PrefixFreezes> {
        above(lock.as_str()).filter_map(|name| self.by_prefix.get(name))
    }

    /// Returns the *edge* of a lock: its longest prefix, or its own name, that is a key of the
    /// index. Locks with the same edge are covered by the same freezes.
    pub(crate) fn edge(&self, lock: &LockName) -> Option<&LockName> {
        let edges = above(lock.as_str()).filter_map(|name| self.by_prefix.get_key_value(name));
        edges.last().map(|(name, _)| name)
    }

    /// Returns the number of freezes that cover a lock.
    pub(crate) fn count(&self, lock: &LockName) -> usize {
        let add = |(frozen, excepted): (usize, usize), by_prefix: &PrefixFreezes| {
            let frozen = frozen.saturating_add(by_prefix.frozen.len());
            (frozen, excepted.saturating_add(by_prefix.excepted.len()))
        };
        let (frozen, excepted) = self.above(lock).fold((0, 0), add);
        frozen.saturating_sub(excepted)
    }

    /// The freezes that cover a lock, the widest first.
    pub(crate) fn over<'a>(
        &'a self,
        lock: &'a LockName,
    ) -> impl Iterator<Item = (Token, LeaseId)> + 'a {
        let mut excepted: Vec<Token> =
            self.above(lock).flat_map(|by_prefix| by_prefix.excepted.keys().copied()).collect();
        excepted.sort_unstable();
        self.above(lock)
            .flat_map(|by_prefix| &by_prefix.frozen)
            .filter(move |(token, _)| excepted.binary_search(token).is_err())
            .map(|(token, lease_id)| (*token, *lease_id))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Lock names and prefixes, both nested and disjoint.
    const NAMES: [&str; 10] = ["/", "a", "a/", "a/b", "a/b/", "a/b/c", "a/bc", "/a", "b/", "b/c"];

    fn name(index: usize) -> LockName {
        LockName::new(NAMES[index]).expect("a name")
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn freeze_index_matches_linear_scan(
            steps in prop::collection::vec(
                (0..NAMES.len(), prop::collection::vec(0..NAMES.len(), 0..4), any::<bool>()),
                0..40,
            ),
        ) {
            let mut freeze_index = FreezeIndex::default();
            let mut freezes: Vec<(usize, Token, Vec<LockName>)> = Vec::new();
            for (number, (covered, except, ends)) in (1..).zip(steps) {
                let except: Vec<LockName> = except.into_iter().map(name).collect();
                freeze_index.insert(Token(number), LeaseId(number.into()), NAMES[covered], &except);
                freezes.push((covered, Token(number), except));
                if ends {
                    let (covered, token, except) = freezes.swap_remove(freezes.len() / 2);
                    freeze_index.remove(token, NAMES[covered], &except);
                }
                prop_assert_eq!(freeze_index.len, freezes.len());
                for other in (0..NAMES.len()).map(name) {
                    for lock in (0..NAMES.len()).map(name) {
                        let is_same = freeze_index.edge(&lock) == freeze_index.edge(&other);
                        prop_assert!(!is_same || freeze_index.over(&lock).eq(freeze_index.over(&other)));
                    }
                }
                for lock in (0..NAMES.len()).map(name) {
                    let over = freezes.iter().filter(|(covered, _, except)| {
                        name(*covered).covers(&lock) && !except.iter().any(|it| it.covers(&lock))
                    });
                    // Of two that cover one lock, the wider one has the shorter name, or the lower
                    // number.
                    let width = |covered: usize| (NAMES[covered].len(), covered);
                    let mut over: Vec<_> =
                        over.map(|(covered, token, _)| (width(*covered), *token)).collect();
                    over.sort_unstable();
                    let over: Vec<Token> = over.into_iter().map(|(_, token)| token).collect();
                    let found: Vec<Token> = freeze_index.over(&lock).map(|(token, _)| token).collect();
                    prop_assert_eq!(freeze_index.count(&lock), over.len());
                    prop_assert_eq!(found, over);
                }
            }
            for (covered, token, except) in freezes {
                freeze_index.remove(token, NAMES[covered], &except);
            }
            prop_assert_eq!(freeze_index, FreezeIndex::default());
        }
    }
}
