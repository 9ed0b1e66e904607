//! The behaviour levels that the builds of the members know, and the level of the log.
//!
//! Every hello and its answer carry the highest level that the sender's build knows. A leader
//! writes an entry at a level only when every member, learners too, is connected and has announced
//! that level. A member that is away, or was not heard since this process started, holds the level
//! where it is, because it may come back with an older build. The level never falls: every later
//! build must apply what is in the log. A build that does not know the level of the log is refused
//! with the reason. If it applies such an entry nevertheless, it halts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU16, Ordering};

use oarlock_core::command::LEVEL;
use oarlock_service::call::NodeId;
use oarlock_storage::mutex::lock;

/// The lowest level that there is. Every member knows it.
pub(crate) const FIRST: u16 = 1;

/// Members that know this level exchange reports when they connect. Nothing in the log depends on it.
pub(super) const LEVEL_OF_REPORTS: u16 = 6;

/// The behaviour levels of this node and its peers.
pub struct Levels {
    own: AtomicU16,
    /// Highest level of any entry that is applied here.
    in_use: AtomicU16,
    announced: Mutex<BTreeMap<NodeId, u16>>,
}

impl Default for Levels {
    fn default() -> Self {
        let own = AtomicU16::new(LEVEL);
        let in_use = AtomicU16::new(FIRST);
        Self { own, in_use, announced: Mutex::default() }
    }
}

impl Levels {
    /// Returns the highest level that this build knows.
    pub fn own(&self) -> u16 {
        self.own.load(Ordering::Acquire)
    }

    /// Makes this node act as a build of that level, for tests of upgrades.
    pub fn pretend(&self, level: u16) {
        self.own.store(level, Ordering::Release);
    }

    /// Notes the level of an applied entry.
    pub fn applied(&self, level: u16) {
        self.in_use.fetch_max(level, Ordering::AcqRel);
    }

    /// Notes the level that a peer announced. The peer may have another build than before.
    pub(super) fn announced(&self, by: NodeId, level: u16) {
        lock(&self.announced).insert(by, level);
    }

    /// The level that a peer announced; `None` if it was not heard since this process started.
    pub(super) fn of(&self, peer: NodeId) -> Option<u16> {
        lock(&self.announced).get(&peer).copied()
    }

    pub(super) fn forget(&self, removed: &BTreeSet<NodeId>) {
        lock(&self.announced).retain(|id, _| !removed.contains(id));
    }

    /// Fails if a node that knows levels only up to `level` cannot apply the log of this cluster.
    pub(super) fn check(&self, node_id: NodeId, level: u16) -> Result<(), String> {
        let in_use = self.in_use.load(Ordering::Acquire);
        if level >= in_use {
            return Ok(());
        }
        Err(format!(
            "node {node_id} knows behaviour levels up to {level}, and the log of this cluster has level \
             {in_use}: upgrade that node"
        ))
    }

    /// Returns the level that a leader may write. `others` returns the other members, or `None` if
    /// the leader does not hear all of them now. It is called only if this build knows more than
    /// the log has.
    pub fn to_write(&self, others: impl FnOnce() -> Option<Vec<NodeId>>) -> u16 {
        let own = self.own();
        let in_use = self.in_use.load(Ordering::Acquire);
        if own <= in_use {
            return in_use;
        }
        let Some(others) = others() else { return in_use };
        let announced = lock(&self.announced);
        let levels = others.iter().map(|id| announced.get(id).copied().unwrap_or(FIRST));
        levels.fold(own, u16::min).max(in_use)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of_three(second: u16, third: Option<u16>) -> Levels {
        let levels = Levels::default();
        levels.pretend(3);
        levels.announced(2, second);
        if let Some(third) = third {
            levels.announced(3, third);
        }
        levels
    }

    #[test]
    fn the_level_rises_only_when_every_member_has_announced_it() {
        let written = |levels: &Levels| levels.to_write(|| Some(vec![2, 3]));
        assert_eq!(written(&of_three(3, Some(3))), 3);
        let without_3 = of_three(3, Some(3)).to_write(|| None);
        assert_eq!(without_3, 1, "who is away may come back with an older build");
        assert_eq!(written(&of_three(3, Some(2))), 2, "no further than the oldest");
        assert_eq!(written(&of_three(3, None)), 1, "one was not heard yet");
        assert_eq!(written(&of_three(9, Some(9))), 3, "no further than this build");
        let alone = Levels::default();
        alone.pretend(2);
        assert_eq!(alone.to_write(|| Some(Vec::new())), 2);
        // Nodes that are not members do not count.
        assert_eq!(of_three(3, Some(1)).to_write(|| Some(vec![2])), 3);
        let again = of_three(3, Some(3));
        again.announced(3, 1);
        assert_eq!(written(&again), 1, "it came back with an older build in time");
    }

    #[test]
    fn the_level_never_falls_and_who_does_not_know_it_is_refused() {
        let levels = of_three(3, Some(3));
        levels.applied(3);
        levels.applied(2);
        levels.announced(3, 1);
        assert_eq!(levels.to_write(|| None), 3);
        assert_eq!(levels.check(2, 3), Ok(()));
        let why = levels.check(3, 1).expect_err("it is too old");
        assert!(why.contains("up to 1") && why.contains("has level 3"), "{why}");
        levels.forget(&[2].into());
        assert_eq!(levels.to_write(|| Some(vec![2])), 3, "what is in the log stays");
    }
}
