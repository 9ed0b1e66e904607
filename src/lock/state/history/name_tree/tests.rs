//! Compares the tree with a sorted map, and both eviction rules with their definitions.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::cmp::Reverse;

use proptest::prelude::*;

use super::*;
use crate::types::ids::Token;

type Ranks = BTreeMap<LockName, Rank>;

/// Partitions all names bit by bit, and always continues with the larger part.
fn victim_by_bits<'a>(ranks: &'a Ranks, new: &'a LockName) -> &'a LockName {
    let mut names: Vec<&LockName> = ranks.keys().chain([new]).collect();
    for bit in 0..64 {
        let position = Position { bit, prefix_len: 0 };
        let (high, low): (Vec<_>, Vec<_>) =
            names.iter().partition(|name| position.is_set_in(name.as_str()));
        let order = |side: &[&LockName]| (side.len(), side.contains(&new));
        names = if order(&high) > order(&low) { high } else { low };
    }
    names[0]
}

/// Returns `prefix` with the next segment of the name, if a slash follows that segment.
fn next_prefix<'a>(name: &'a LockName, prefix: &str) -> Option<&'a str> {
    let slash = name.as_str().strip_prefix(prefix)?.find('/')?;
    name.as_str().get(..=prefix.len() + slash)
}

fn count_under(ranks: &Ranks, prefix: &str) -> usize {
    ranks.keys().filter(|name| name.as_str().starts_with(prefix)).count()
}

/// The groups, in the order in which they lose on a tie.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Key<'a> {
    Plain,
    Single,
    Prefix(&'a str),
}

/// Returns the group of a name, if a prefix of its own needs `count_min` of the existing names.
fn key<'a>(ranks: &Ranks, name: &'a LockName, prefix: &str, count_min: usize) -> Key<'a> {
    match next_prefix(name, prefix) {
        Some(next) if count_under(ranks, next) >= count_min => Key::Prefix(next),
        Some(_) => Key::Single,
        None => Key::Plain,
    }
}

/// Returns the size and the victim of each group under a prefix.
fn groups<'a>(ranks: &'a Ranks, prefix: &str) -> BTreeMap<Key<'a>, (u32, &'a LockName)> {
    let mut groups = BTreeMap::new();
    for (name, rank) in ranks.iter().filter(|(name, _)| name.as_str().starts_with(prefix)) {
        let key = key(ranks, name, prefix, 2);
        let candidate = if let Key::Prefix(next) = key { victim(ranks, next) } else { name };
        let (size, victim) = groups.entry(key).or_insert((0, candidate));
        *size += rank.size;
        if ranks[candidate].age < ranks[*victim].age {
            *victim = candidate;
        }
    }
    groups
}

fn victim<'a>(ranks: &'a Ranks, prefix: &str) -> &'a LockName {
    let groups = groups(ranks, prefix).into_values();
    let largest = groups.min_by_key(|(size, victim)| (Reverse(*size), ranks[*victim].age));
    largest.expect("the prefix has names").1
}

fn rival<'a>(ranks: &'a Ranks, new: &LockName, prefix: &str) -> Option<(&'a LockName, bool)> {
    let groups = groups(ranks, prefix);
    let key = key(ranks, new, prefix, 1);
    let (_, (own_size, oldest)) = groups.iter().find(|(other, _)| **other == key)?;
    if ranks.len() < 2 || groups.values().any(|(size, _)| *size > own_size + 1) {
        return None;
    }
    match key {
        Key::Prefix(next) => rival(ranks, new, next),
        Key::Plain | Key::Single => Some((oldest, key == Key::Plain)),
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn tree_matches_sorted_map_and_eviction_rules(
        steps in prop::collection::vec(("[ab///.]{1,6}", 1..3_u32, 0..9_u64), 0..80),
        capacity in 0..30_usize,
    ) {
        let mut tree = NameTree::default();
        let mut ranks = Ranks::new();
        for (text, size, age) in steps {
            let name = LockName::new(&text).expect("the name is valid");
            let rank = Rank { size, age: Token(age) };
            let listed = tree.iter_from(&text).map(|(name, _)| name);
            prop_assert!(listed.eq(ranks.keys().filter(|other| **other >= name)));
            prop_assert_eq!(tree.get(&name), ranks.contains_key(&name).then_some(&text));

            if ranks.contains_key(&name) {
                tree.set_rank(&name, rank);
            } else {
                let by_bits = tree.victim_by_bits(&name).unwrap_or(&name);
                prop_assert_eq!(by_bits, victim_by_bits(&ranks, &name));
                let found = tree.rival_of(&name).map(|rival| (rival.name, rival.is_plain));
                prop_assert_eq!(found, rival(&ranks, &name, ""));
                tree.insert(name.clone(), rank, text);
            }
            ranks.insert(name, rank);

            let expected = victim(&ranks, "").clone();
            prop_assert_eq!(tree.victim(), Some(&expected));
            if ranks.len() > capacity {
                prop_assert!(tree.remove(&expected).is_some());
                ranks.remove(&expected);
            }
            prop_assert_eq!(tree.len(), ranks.len());
        }
    }
}
