//! The behaviour levels that the builds of the members know, and the level of the log.
//!
//! Every hello and its answer carry the highest level that the sender's build knows. A leader
//! writes an entry at a level only when every member, learners too, is connected and has announced
//! that level. A member that is away, or was not heard since this process started, holds the level
//! where it is, because it may come back with an older build. The level never falls: every later
//! build must apply what is in the log. A build that does not know the level of the log is refused
//! with the reason. If it applies such an entry nevertheless, it halts.
//!
//! An operator may hold the level with a setting on any member. That member still announces what its build knows, so the
//! setting never gets it refused. The setting travels in the high byte of the same number, so that no leader hears one
//! without the other. A released build reads that number as a level above its own, which is true.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU16, Ordering};

use oarlock_core::command::LEVEL;
use oarlock_service::call::NodeId;
use oarlock_service::replicator::LevelStatus;
use oarlock_storage::mutex::lock;

/// The lowest level that there is. Every member knows it.
pub(crate) const FIRST: u16 = 1;

/// Members that know this level exchange reports when they connect. Nothing in the log depends on it.
pub(super) const LEVEL_OF_REPORTS: u16 = 6;

/// Members that know this level understand `Request::ReportWithStarts`, `Request::Diverged` and
/// `Stoppage::CommitStalled`.
pub(crate) const LEVEL_OF_INCUMBENTS: u16 = 7;

/// Why a command of a level that the log cannot have yet is refused.
pub(crate) const NOT_RISEN: &str = "a member is away, runs an older build, or holds the level with the setting `behaviour_level_max`";

/// The highest level that a build knows, from the number in its hello.
pub(super) fn known(announced: u16) -> u16 {
    announced & 0xff
}

/// The level above which a node lets the log not rise, from the number in its hello.
fn hold(announced: u16) -> Option<u16> {
    Some(announced >> 8).filter(|level| *level > 0)
}

/// The highest level to which a node lets the log rise, from the number in its hello.
fn allowed(announced: u16) -> u16 {
    known(announced).min(hold(announced).unwrap_or(u16::MAX))
}

/// The behaviour levels of this node and its peers.
pub struct Levels {
    /// As this node announces it.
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
    /// Returns the number for the hello of this node.
    pub(super) fn own(&self) -> u16 {
        self.own.load(Ordering::Acquire)
    }

    /// Lets the log not rise above that level; 0 for no limit. Call it before the first hello.
    pub fn hold_at(&self, level: u8) {
        self.own.store(known(self.own()) | (u16::from(level) << 8), Ordering::Release);
    }

    /// The level that the log reaches once all members run this build, as far as their settings are known.
    pub(crate) fn aim(&self) -> u16 {
        lock(&self.announced)
            .values()
            .filter_map(|it| hold(*it))
            .fold(allowed(self.own()), u16::min)
    }

    /// The level of the log, and which of these members hold it. `node_id` is this node.
    pub(crate) fn status(
        &self,
        node_id: NodeId,
        members: impl Iterator<Item = NodeId>,
    ) -> LevelStatus {
        let known = known(self.own());
        let announced = lock(&self.announced);
        let held_by = members.filter_map(|id| {
            let number = if id == node_id { self.own() } else { *announced.get(&id)? };
            Some((id, hold(number).filter(|level| *level < known)?))
        });
        LevelStatus {
            in_use: self.in_use.load(Ordering::Acquire),
            known,
            held_by: held_by.collect(),
        }
    }

    /// Makes this node act as a build of that level, for tests of upgrades.
    pub fn pretend(&self, level: u16) {
        self.own.store(level, Ordering::Release);
    }

    /// Returns the highest level of any entry that this node has applied.
    pub(crate) fn in_use(&self) -> u16 {
        self.in_use.load(Ordering::Acquire)
    }

    /// Notes the level of an applied entry.
    pub fn applied(&self, level: u16) {
        self.in_use.fetch_max(level, Ordering::AcqRel);
    }

    /// Notes the level that a peer announced. The peer may have another build than before.
    pub(super) fn announced(&self, by: NodeId, level: u16) {
        lock(&self.announced).insert(by, level);
    }

    /// The highest level that the build of a peer knows; `None` if it was not heard since this process started.
    pub(super) fn of(&self, peer: NodeId) -> Option<u16> {
        lock(&self.announced).get(&peer).copied().map(known)
    }

    pub(super) fn forget(&self, removed: &BTreeSet<NodeId>) {
        lock(&self.announced).retain(|id, _| !removed.contains(id));
    }

    /// Fails if a node that announces this number cannot apply the log of this cluster.
    pub(super) fn check(&self, node_id: NodeId, announced: u16) -> Result<(), String> {
        let level = known(announced);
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
        let own = allowed(self.own());
        let in_use = self.in_use.load(Ordering::Acquire);
        if own <= in_use {
            return in_use;
        }
        let Some(others) = others() else { return in_use };
        let announced = lock(&self.announced);
        let levels = others.iter().map(|id| announced.get(id).copied().map_or(FIRST, allowed));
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

    /// What a node of a build of level 3 announces with that setting.
    fn holding(level: u8) -> u16 {
        let levels = of_three(3, Some(3));
        levels.hold_at(level);
        levels.own()
    }

    #[test]
    fn the_setting_of_any_member_holds_the_level_and_gets_no_node_refused() {
        let written = |levels: &Levels| levels.to_write(|| Some(vec![2, 3]));
        let own = of_three(3, Some(3));
        own.hold_at(2);
        assert_eq!((written(&own), own.aim()), (2, 2));
        let other = of_three(3, Some(holding(2)));
        assert_eq!((written(&other), other.aim(), other.of(3)), (2, 2, Some(3)));
        assert_eq!(other.status(1, 1..=3).held_by, [(3, 2)]);
        other.announced(3, holding(0));
        assert_eq!(written(&other), 3, "it came back without the setting");
        assert_eq!(written(&of_three(3, Some(holding(9)))), 3, "the setting raises nothing");
        own.applied(3);
        assert_eq!(written(&own), 3, "nor does it lower the level");
        assert_eq!(own.check(3, holding(2)), Ok(()));
        assert!(holding(2) >= 3, "a released build takes it for one that knows its levels");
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
