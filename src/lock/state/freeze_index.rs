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
fn covering_names(lock: &str) -> impl Iterator<Item = &str> {
    let prefixes = lock.match_indices('/').filter_map(|(slash, _)| lock.get(..=slash));
    // A name that ends in a slash is already the last of its prefixes.
    let own_name = Some(lock).filter(|lock| !lock.ends_with('/'));
    core::iter::once("/").chain(prefixes.filter(|prefix| *prefix != "/")).chain(own_name)
}

/// Returns the exceptions that lie within `covered`, without nested ones. Returns `None` if an
/// exception cancels the whole freeze.
fn effective_exceptions<'a>(covered: &str, except: &'a [LockName]) -> Option<Vec<&'a LockName>> {
    if except.iter().any(|exception| covers(exception.as_str(), covered)) {
        return None;
    }

    let mut exceptions: Vec<&LockName> =
        except.iter().filter(|exception| covers(covered, exception.as_str())).collect();

    // A prefix sorts before the names that it covers.
    exceptions.sort_unstable();
    exceptions.dedup_by(|later, earlier| earlier.covers(later));
    Some(exceptions)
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

        let Some(exceptions) = effective_exceptions(covered, except) else { return };
        // `covered` comes from the name of a freeze, so it is a valid name itself.
        let Ok(covered) = LockName::new(covered) else { return };

        self.by_prefix.entry(covered).or_default().frozen.insert(token, lease_id);
        for exception in exceptions {
            self.by_prefix.entry(exception.clone()).or_default().excepted.insert(token, lease_id);
        }
    }

    pub(crate) fn remove(&mut self, token: Token, covered: &str, except: &[LockName]) {
        self.len = self.len.saturating_sub(1);
        let exceptions = effective_exceptions(covered, except).unwrap_or_default();
        for name in exceptions.into_iter().map(LockName::as_str).chain([covered]) {
            // A freeze that its exceptions cancel has created no entry.
            let Some(entry) = self.by_prefix.get_mut(name) else { continue };
            entry.frozen.remove(&token);
            entry.excepted.remove(&token);
            if *entry == PrefixFreezes::default() {
                self.by_prefix.remove(name);
            }
        }
    }

    fn covering_entries<'a>(
        &'a self,
        lock: &'a LockName,
    ) -> impl Iterator<Item = &'a PrefixFreezes> {
        covering_names(lock.as_str()).filter_map(|name| self.by_prefix.get(name))
    }

    /// Returns the *edge* of a lock: its longest prefix, or its own name, that is a key of the
    /// index. Locks with the same edge are covered by the same freezes.
    pub(crate) fn edge(&self, lock: &LockName) -> Option<&LockName> {
        let edges =
            covering_names(lock.as_str()).filter_map(|name| self.by_prefix.get_key_value(name));
        edges.last().map(|(name, _)| name)
    }

    /// Returns the number of freezes that cover a lock.
    pub(crate) fn count(&self, lock: &LockName) -> usize {
        let mut frozen = 0_usize;
        let mut excepted = 0_usize;
        for entry in self.covering_entries(lock) {
            frozen = frozen.saturating_add(entry.frozen.len());
            excepted = excepted.saturating_add(entry.excepted.len());
        }
        frozen.saturating_sub(excepted)
    }

    /// The freezes that cover a lock, the widest first.
    pub(crate) fn over<'a>(
        &'a self,
        lock: &'a LockName,
    ) -> impl Iterator<Item = (Token, LeaseId)> + 'a {
        let mut excepted: Vec<Token> =
            self.covering_entries(lock).flat_map(|entry| entry.excepted.keys().copied()).collect();
        excepted.sort_unstable();

        self.covering_entries(lock)
            .flat_map(|entry| &entry.frozen)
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
        LockName::new(NAMES[index]).expect("the name is valid")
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
                        name(*covered).covers(&lock)
                            && !except.iter().any(|exception| exception.covers(&lock))
                    });
                    // Of two that cover one lock, the wider one has the shorter name, or the lower
                    // number.
                    let width = |covered: usize| (NAMES[covered].len(), covered);
                    let mut over: Vec<_> =
                        over.map(|(covered, token, _)| (width(*covered), *token)).collect();
                    over.sort_unstable();
                    let over: Vec<Token> = over.into_iter().map(|(_, token)| token).collect();
                    let actual: Vec<Token> =
                        freeze_index.over(&lock).map(|(token, _)| token).collect();
                    prop_assert_eq!(freeze_index.count(&lock), over.len());
                    prop_assert_eq!(actual, over);
                }
            }
            for (covered, token, except) in freezes {
                freeze_index.remove(token, NAMES[covered], &except);
            }
            prop_assert_eq!(freeze_index, FreezeIndex::default());
        }
    }
}
