//! The eviction rule below feature level 9: walk from the root, and always take the side with more
//! names. A prefix's share therefore depends on how its neighbors are spelled.

use super::{NameTree, Node};
use crate::types::ids::LockName;

impl<T> NameTree<T> {
    /// Returns the name to evict for a new name, or `None` if that is the new name itself. On a tie
    /// the walk takes the side of the new name, or otherwise the low side.
    pub(in crate::state::history) fn victim_by_bits(&self, new: &LockName) -> Option<&LockName> {
        let mut node = self.larger_neighbor(new.as_str())?;
        loop {
            match node {
                Node::Leaf(leaf_id) => return Some(&self.leaves.get(leaf_id)?.name),
                Node::Fork(fork_id) => {
                    let fork = self.forks.get(fork_id)?;
                    let is_high_larger = self.len_of(fork.high) > self.len_of(fork.low);
                    node = if is_high_larger { fork.high } else { fork.low };
                }
            }
        }
    }

    /// Returns the first node beside the path of a new name that has more names than the new name's
    /// side would have.
    fn larger_neighbor(&self, new: &str) -> Option<Node> {
        let position = self.branch_position(new)?;
        let mut node = self.root?;
        while let Some(fork) = self.fork_at(node)
            && fork.position.bit < position.bit
        {
            node = fork.side_of(new);
            let other = if node == fork.low { fork.high } else { fork.low };
            if self.len_of(other) > self.len_of(node).saturating_add(1) {
                return Some(other);
            }
        }

        // At its own fork, the new name would be alone on its side.
        (self.len_of(node) > 1).then_some(node)
    }

    fn len_of(&self, node: Node) -> u32 {
        self.fork_at(node).map_or(1, |fork| fork.summary.len)
    }
}
