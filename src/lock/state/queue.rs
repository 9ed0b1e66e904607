//! The wait queue of one lock: higher priorities first, and FIFO within a priority (P8).
//!
//! Waiters are ordered by *ticket*. Each rank has its own range of tickets, and a new waiter gets
//! the ticket after the last one in that range, so no counter has to be stored. Requests from
//! before level 5 use the first range.
//!
//! Waiters are stored in blocks, so that a position can be computed by adding up block lengths.
//! Without blocks, ten thousand retries after a failover would each walk the whole queue.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;

use crate::types::acquire_options::Priority;
use crate::types::ids::LeaseId;
use crate::types::limits::{PRIORITY_MAX, count};

/// The maximum number of waiters in a block.
const BLOCK_MAX: usize = 256;
/// A smaller block is merged with a neighbour, so that departing waiters do not leave many short
/// blocks.
const BLOCK_MIN: usize = 64;
/// Tickets of one rank differ only in these low bits.
const RANK_BITS: u32 = 56;

/// The first ticket of a request that overrides, from level 6 on. Take-overs get the tickets before
/// it, the latest the lowest.
pub(crate) const TICKET_OF_OVERRIDES: u64 = 1 << (RANK_BITS - 1);

/// The precedence class of a waiter, which selects its range of tickets.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Rank {
    /// First: the request bypasses all freezes.
    Overrides,
    /// Second: the request bypasses one freeze. Used only below level 6.
    UnderFreeze,
    /// All other requests, by descending priority.
    Of(Priority),
}

impl Rank {
    /// Returns the high bits of the rank's tickets.
    fn number(self) -> u64 {
        match self {
            Self::Overrides => 0,
            Self::UnderFreeze => 1,
            Self::Of(priority) => u64::from(PRIORITY_MAX.saturating_sub(priority.number()))
                .saturating_add(FIRST_OF_PRIORITIES),
        }
    }
}

/// The number of the rank of the highest priority.
const FIRST_OF_PRIORITIES: u64 = 2;

/// Whether a waiter with the ticket `own` may inherit the ticket of a superseded build. The
/// ranks that bypass freezes are reserved for such requests.
pub(crate) fn may_inherit(own: u64, superseded: u64) -> bool {
    // Lower ranks are served first.
    let best_allowed_rank = (own >> RANK_BITS).min(FIRST_OF_PRIORITIES);
    superseded >> RANK_BITS >= best_allowed_rank
}

/// The wait queue of one lock in the state machine: higher priorities first, and in arrival order
/// within a priority.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Queue {
    /// `None` if the queue is empty, which is the common case.
    waiters: Option<Box<Waiters>>,
}

/// The storage of a lock's non-empty wait queue in the state machine. Waiters are kept in blocks,
/// ordered by priority and then by arrival.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Waiters {
    len: usize,
    /// Keyed by a lower bound on the block's tickets, which is above all tickets of earlier blocks.
    /// No block is empty.
    blocks: BTreeMap<u64, Block>,
}

/// Waiters by ticket.
type Block = BTreeMap<u64, LeaseId>;

impl Queue {
    pub(crate) const EMPTY: Self = Self { waiters: None };

    fn blocks(&self) -> impl Iterator<Item = &Block> {
        self.waiters.iter().flat_map(|waiters| waiters.blocks.values())
    }

    pub(crate) fn len(&self) -> usize {
        self.waiters.as_ref().map_or(0, |waiters| waiters.len)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiters.is_none()
    }

    /// Whether no block is empty or out of order, and the length is right.
    pub(crate) fn is_consistent(&self) -> bool {
        let Some(waiters) = &self.waiters else { return true };

        let mut previous_ticket = None;
        for (lower_bound, block) in &waiters.blocks {
            let Some((first_ticket, _)) = block.first_key_value() else { return false };
            if first_ticket < lower_bound || previous_ticket >= Some(lower_bound) {
                return false;
            }
            previous_ticket = block.keys().next_back();
        }

        waiters.len > 0 && waiters.len == waiters.blocks.values().map(BTreeMap::len).sum::<usize>()
    }

    pub(crate) fn front(&self) -> Option<LeaseId> {
        self.iter().next().map(|(_, lease_id)| lease_id)
    }

    /// Returns the ticket for a new waiter of this rank. `None` selects the plain FIFO order used
    /// before level 5.
    pub(crate) fn next_ticket(&self, rank: Option<Rank>) -> u64 {
        let (start, end) = match rank.map(Rank::number) {
            Some(number) => (number << RANK_BITS, number.saturating_add(1) << RANK_BITS),
            None => (0, u64::MAX),
        };
        let Some(waiters) = &self.waiters else { return start };

        // The last of these blocks may contain only later tickets, in which case the previous block
        // has the result.
        let mut blocks = waiters.blocks.range(..end).rev();
        match blocks.find_map(|(_, block)| block.range(..end).next_back()) {
            // If that ticket has an earlier rank, the new waiter is the first of its own.
            Some((last_ticket, _)) => last_ticket.saturating_add(1).max(start),
            None => start,
        }
    }

    /// A ticket before those of all waiters. `None` if a waiter from before level 6 has the lowest
    /// one.
    pub(crate) fn front_ticket(&self) -> Option<u64> {
        let first = self.iter().next().map_or(u64::MAX, |(ticket, _)| ticket);
        first.min(TICKET_OF_OVERRIDES).checked_sub(1)
    }

    /// Inserts a waiter. Returns `false` and changes nothing if the ticket is taken.
    ///
    /// Tickets order the queue, which is stored in blocks that are keyed by a lower bound.
    pub(crate) fn insert(&mut self, ticket: u64, lease_id: LeaseId) -> bool {
        if self.get(ticket).is_some() {
            return false;
        }

        let waiters = self.waiters.get_or_insert_default();
        waiters.len = waiters.len.saturating_add(1);
        match waiters.blocks.range_mut(..=ticket).next_back() {
            Some((_, block)) if block.len() < BLOCK_MAX => {
                block.insert(ticket, lease_id);
            }
            Some((lower_bound, block)) => {
                // Split the full block at the ticket. An append thus starts a new block, so a queue
                // that only grows has full blocks. The front part may now be short enough to merge
                // with a neighbour.
                let mut new_block = block.split_off(&ticket);
                new_block.insert(ticket, lease_id);
                let lower_bound = *lower_bound;
                waiters.blocks.insert(ticket, new_block);
                waiters.merge_block(lower_bound);
            }
            // The queue is empty, or the ticket precedes all blocks.
            None => {
                waiters.blocks.insert(ticket, BTreeMap::from([(ticket, lease_id)]));
                waiters.merge_block(ticket);
            }
        }
        true
    }

    /// Removes the waiter with this ticket, if there is one.
    pub(crate) fn remove(&mut self, ticket: u64) {
        let Some(waiters) = &mut self.waiters else { return };
        let Some((lower_bound, block)) = waiters.blocks.range_mut(..=ticket).next_back() else {
            return;
        };
        if block.remove(&ticket).is_none() {
            return;
        }
        waiters.len = waiters.len.saturating_sub(1);

        let lower_bound = *lower_bound;
        if block.len() < BLOCK_MIN {
            waiters.merge_block(lower_bound);
        }
        if waiters.len == 0 {
            self.waiters = None;
        }
    }

    pub(crate) fn get(&self, ticket: u64) -> Option<LeaseId> {
        let (_, block) = self.waiters.as_ref()?.blocks.range(..=ticket).next_back()?;
        block.get(&ticket).copied()
    }

    /// The position in the queue; 1 for the first waiter.
    pub(crate) fn position(&self, ticket: u64) -> u64 {
        let Some(waiters) = &self.waiters else { return 1 };
        let mut blocks = waiters.blocks.range(..=ticket).map(|(_, block)| block);
        let ahead_in_block = blocks.next_back().map_or(0, |block| block.range(..ticket).count());
        let in_earlier_blocks: usize = blocks.map(BTreeMap::len).sum();
        count(in_earlier_blocks).saturating_add(count(ahead_in_block)).saturating_add(1)
    }

    /// Tickets and waiters in queue order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, LeaseId)> {
        self.blocks().flatten().map(|(ticket, lease_id)| (*ticket, *lease_id))
    }

    /// Like [`Self::iter`], without the tickets below `first`.
    pub(crate) fn iter_from(&self, first: u64) -> impl Iterator<Item = (u64, LeaseId)> {
        let waiters = self.blocks().flat_map(move |block| block.range(first..));
        waiters.map(|(ticket, lease_id)| (*ticket, *lease_id))
    }
}

impl Waiters {
    /// Merges a short block with a neighbour, if both fit into one block.
    fn merge_block(&mut self, lower_bound: u64) {
        let len = self.blocks.get(&lower_bound).map_or(0, BTreeMap::len);
        let previous = self.blocks.range(..lower_bound).next_back();
        let next = self.blocks.range(lower_bound.saturating_add(1)..).next();

        // The later block joins the earlier one, whose lower bound is valid for both.
        let (into, from) = if let Some((previous_bound, block)) = previous
            && len.saturating_add(block.len()) <= BLOCK_MAX
        {
            (*previous_bound, lower_bound)
        } else if let Some((next_bound, block)) = next
            && len.saturating_add(block.len()) <= BLOCK_MAX
        {
            (lower_bound, *next_bound)
        } else {
            // An empty block must not stay, even if it has no neighbour.
            if len == 0 {
                self.blocks.remove(&lower_bound);
            }
            return;
        };

        let mut moved = self.blocks.remove(&from).unwrap_or_default();
        if let Some(block) = self.blocks.get_mut(&into) {
            block.append(&mut moved);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Few tickets that lie close together, and some far apart.
    fn any_ticket() -> impl Strategy<Value = u64> {
        prop_oneof![
            3 => 0..1_500_u64,
            1 => (0..40_u64).prop_map(|number| number << 40),
            1 => Just(u64::MAX),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, cases: 64, ..ProptestConfig::default() })]

        #[test]
        fn queue_order_and_positions_match_btree_map(
            steps in prop::collection::vec((any_ticket(), 0..5_u8, 1..400_u64), 0..60),
        ) {
            let (mut queue, mut ordered) = (Queue::default(), BTreeMap::new());
            for (ticket, operation, size) in steps {
                for ticket in ticket..ticket.saturating_add(size) {
                    if operation < 3 {
                        let is_new = !ordered.contains_key(&ticket);
                        prop_assert_eq!(queue.insert(ticket, LeaseId(ticket.into())), is_new);
                        ordered.insert(ticket, LeaseId(ticket.into()));
                    } else {
                        queue.remove(ticket);
                        ordered.remove(&ticket);
                    }
                }
                prop_assert!(queue.is_consistent());
                prop_assert_eq!(queue.is_empty(), ordered.is_empty());
                prop_assert_eq!(queue.len(), ordered.len());
                prop_assert!(queue.iter().eq(ordered.iter().map(|(ticket, id)| (*ticket, *id))));
                prop_assert!(queue.iter_from(ticket).eq(queue.iter().filter(|(other, _)| *other >= ticket)));
                prop_assert_eq!(queue.get(ticket), ordered.get(&ticket).copied());
                prop_assert_eq!(queue.position(ticket), count(ordered.range(..ticket).count()) + 1);
                let next = ordered.range(..1 << RANK_BITS).next_back().map_or(0, |(last, _)| last + 1);
                prop_assert_eq!(queue.next_ticket(Some(Rank::Overrides)), next);
            }
            let blocks = queue.waiters.as_ref().map_or(0, |waiters| waiters.blocks.len());
            prop_assert!(blocks <= 2 + 2 * ordered.len() / BLOCK_MIN, "{} short blocks", blocks);
        }
    }
}
