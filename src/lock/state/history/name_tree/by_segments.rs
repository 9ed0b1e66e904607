//! The eviction rule since feature level 9, which is fair by path segment.
//!
//! The names under a prefix form *groups*. Each longer prefix of one more segment is a group if it
//! has at least two names. The other names are *loose*, and form two groups: those without a further
//! slash, and those that are the only name of their prefix. Otherwise `order-123` or `UUID/x` would each
//! be the smallest group, and would displace every team. With only one loose group, `order-123` would
//! displace the first name of a new team before its second one arrives. The prefix of the freezes is a
//! group even with one name, because a cluster may only ever freeze `prod/`.
//!
//! ```text
//!  ""  ── ci/ ───── ci/1  ci/2  ci/3  ci/4      the largest group, so its oldest name goes
//!      ├─ prod/ ─── prod/db  prod/web
//!      ├─ plain ─── backup  order-123
//!      └─ single ── 4f2a/x  db/schema
//! ```
//!
//! Eviction starts at the empty prefix, and enters the largest group until that is one of loose
//! names. The oldest of them is the *victim*. Among groups of equal size, the one with the older
//! victim loses, then the plain names, then the single ones, and then the lowest prefix.
//!
//! The ended waits use a variant that enters a group only if it exceeds a given size.

use core::cmp::Reverse;

use super::{Fork, NameTree, Node, Position, folder_len};
use crate::collections::slab::SlotId;
use crate::types::ids::{LockName, Token};

/// What the eviction rule knows about one name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::state::history) struct Rank {
    /// What the name adds to the size of its group; at least 1.
    pub(in crate::state::history) size: u32,
    /// A lower token is older. Among names of equal age, the lowest goes first.
    pub(in crate::state::history) age: Token,
}

/// The names below a fork, as groups under their common prefix. A prefix with many groups has many
/// forks, and only the summary of the highest one is complete.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Summary {
    pub(super) len: u32,
    /// All names as one group, whose victim is the oldest.
    all: Group,
    plain: Group,
    single: Group,
    largest_prefix: Group,
}

/// A group and its victim. The other fields of an empty group have no meaning.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Group {
    size: u32,
    victim: SlotId,
    victim_age: Token,
}

impl Group {
    /// Returns the group that loses a name first, which is `self` on a tie.
    fn or_larger(self, other: Self) -> Self {
        let order = |group: Self| (group.size, Reverse(group.victim_age));
        if order(other) > order(self) { other } else { self }
    }

    /// Joins two sets of loose names, of which `self` has the lower ones.
    fn join(self, other: Self) -> Self {
        let is_other_older =
            self.size == 0 || (other.size > 0 && other.victim_age < self.victim_age);
        let older = if is_other_older { other } else { self };
        Self { size: self.size.saturating_add(other.size), ..older }
    }
}

impl Summary {
    fn largest_group(&self) -> Group {
        self.plain.or_larger(self.single).or_larger(self.largest_prefix)
    }

    /// Whether no group would be larger than one of this size that gains a name.
    fn has_none_above(&self, size: u32) -> bool {
        self.largest_group().size <= size.saturating_add(1)
    }
}

/// The loose name that a new name would displace from its own group.
pub(in crate::state::history) struct Rival<'a, T> {
    pub(in crate::state::history) name: &'a LockName,
    pub(in crate::state::history) value: &'a T,
    /// Whether that is the group of names without a further slash.
    pub(in crate::state::history) is_plain: bool,
}

impl<T> NameTree<T> {
    /// Returns the name to evict next.
    pub(in crate::state::history) fn victim(&self) -> Option<&LockName> {
        self.victim_below(self.root?)
    }

    /// Like [`Self::victim`], but groups up to the size `share` do not compete by size. At the first
    /// prefix that has no larger group, the victim is the oldest of all names under that prefix.
    pub(in crate::state::history) fn victim_with_share(&self, share: u32) -> Option<&LockName> {
        // The path to this name leads through the largest group of each prefix.
        let victim = self.victim()?;
        let mut node = self.root?;
        let mut prefix_len = None;
        while let Some(fork) = self.fork_at(node) {
            let is_highest_of_prefix = prefix_len != Some(fork.position.prefix_len);
            if is_highest_of_prefix && fork.summary.largest_group().size <= share {
                return Some(&self.leaves.get(fork.summary.all.victim)?.name);
            }
            prefix_len = Some(fork.position.prefix_len);
            node = fork.side_of(victim.as_str());
        }
        Some(victim)
    }

    fn victim_below(&self, node: Node) -> Option<&LockName> {
        let leaf_id = match node {
            Node::Leaf(leaf_id) => leaf_id,
            Node::Fork(fork_id) => self.forks.get(fork_id)?.summary.largest_group().victim,
        };
        Some(&self.leaves.get(leaf_id)?.name)
    }

    /// Returns the length of the longest prefix that a new name shares with a name in the tree.
    fn shared_prefix_len(&self, new: &str) -> Option<u16> {
        // All names below a fork with a prefix of this length give the same result. The search ends
        // there, because the lower forks are rarely in the CPU's cache.
        let new_folder_len = folder_len(new);
        let mut node = self.root?;
        while let Some(fork) = self.fork_at(node)
            && fork.position.prefix_len < new_folder_len
        {
            node = fork.side_of(new);
        }
        Some(Position::between(new, self.victim_below(node)?.as_str())?.prefix_len)
    }

    /// Returns the oldest of the loose names that a new name would join, if no other group would
    /// then be larger than the new name's, at any depth.
    pub(in crate::state::history) fn rival_of(&self, new: &LockName) -> Option<Rival<'_, T>> {
        let prefix_len = self.shared_prefix_len(new.as_str())?;
        if is_only_freeze(new, prefix_len) {
            return None;
        }

        let new = new.as_str();
        let mut prefix = self.fork_at(self.root?)?;
        while prefix.position.prefix_len < prefix_len {
            let mut inner = prefix;
            while inner.position.prefix_len == prefix.position.prefix_len {
                inner = self.fork_at(inner.side_of(new))?;
            }
            if !prefix.summary.has_none_above(inner.summary.all.size) {
                return None;
            }
            prefix = inner;
        }

        let is_plain = folder_len(new) == prefix_len;
        let loose = if is_plain { prefix.summary.plain } else { prefix.summary.single };
        let has_loose_names = prefix.position.prefix_len == prefix_len && loose.size > 0;
        if !has_loose_names || !prefix.summary.has_none_above(loose.size) {
            return None;
        }
        let leaf = self.leaves.get(loose.victim)?;
        Some(Rival { name: &leaf.name, value: &leaf.value, is_plain })
    }

    /// Computes the summary of a fork from those of its two sides.
    pub(super) fn summarize(&self, fork: &Fork) -> Summary {
        let low = self.summary_under(fork, fork.low).unwrap_or_default();
        let high = self.summary_under(fork, fork.high).unwrap_or_default();
        Summary {
            len: low.len.saturating_add(high.len),
            all: low.all.join(high.all),
            plain: low.plain.join(high.plain),
            single: low.single.join(high.single),
            largest_prefix: low.largest_prefix.or_larger(high.largest_prefix),
        }
    }

    /// Summarizes one side of a fork as groups under the fork's prefix.
    fn summary_under(&self, parent: &Fork, side: Node) -> Option<Summary> {
        let fork = match side {
            Node::Fork(fork_id) => self.forks.get(fork_id)?,
            // If another name had the same next segment, their fork would be in between.
            Node::Leaf(leaf_id) => {
                let leaf = self.leaves.get(leaf_id)?;
                let Rank { size, age } = leaf.rank;
                let group = Group { size, victim: leaf_id, victim_age: age };
                let summary = Summary { len: 1, all: group, ..Summary::default() };
                if leaf.folder_len == parent.position.prefix_len {
                    return Some(Summary { plain: group, ..summary });
                }
                if is_only_freeze(&leaf.name, parent.position.prefix_len) {
                    return Some(Summary { largest_prefix: group, ..summary });
                }
                return Some(Summary { single: group, ..summary });
            }
        };
        if fork.position.prefix_len == parent.position.prefix_len {
            return Some(fork.summary);
        }

        // These names share a further segment, so they are one group.
        let largest_prefix = Group { size: fork.summary.all.size, ..fork.summary.largest_group() };
        Some(Summary {
            plain: Group::default(),
            single: Group::default(),
            largest_prefix,
            ..fork.summary
        })
    }
}

/// Whether a name is that of a freeze, and no other is. `shared_prefix_len` is the length of the
/// longest prefix that it shares with another name.
fn is_only_freeze(name: &LockName, shared_prefix_len: u16) -> bool {
    shared_prefix_len == 0 && name.frozen().is_some()
}
