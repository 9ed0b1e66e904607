//! Lists everything that keeps an acquire from being granted now, for a dry run.

use alloc::boxed::Box;
use alloc::vec::Vec;

use crate::machine::Machine;
use crate::types::acquire_options::FreezeBypass;
use crate::types::command::Acquire;
use crate::types::ids::{LockName, Reason};
use crate::types::outcome::{Contention, Rejection};

/// One reason why an acquire would not be granted now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Obstacle {
    /// The request would be rejected even if the lock were free.
    Rejected(Rejection),
    /// The lock is held, has waiters or is closed.
    Unavailable,
    /// The lock is free, but a scheduled job has run too recently for this request. The lock's own
    /// state does not show that, so the contention says until when it is closed to the request.
    RecentTick(Box<Contention>),
    /// A freeze covers the lock.
    Frozen,
    /// This newer build has been granted the lock, or is waiting for it.
    NewerBuild(u64),
}

impl Machine {
    /// Returns all obstacles to an acquire of the lock `name`, which is empty if the acquire would
    /// be granted now. A real acquire reports only the first one.
    pub fn obstacles_to(&self, name: &LockName, acquire: &Acquire) -> Vec<Obstacle> {
        let mut obstacles = Vec::new();

        if let Some(start) = acquire.job_start()
            && let Err(rejection) = self.tick_is_new(name, start)
        {
            obstacles.push(Obstacle::Rejected(rejection));
        }
        // Both `Ok(false)` and a rejection mean an obstacle, which the steps below identify.
        if self.would_grant(acquire) == Ok(true) {
            return obstacles;
        }

        // A freeze or a newer build would hide other obstacles, such as a holder. Look for those
        // with a request that overrides both, and then test the two separately.
        obstacles.extend(self.obstacle_despite_override(acquire));

        let options = acquire.options().cloned().unwrap_or_default();
        if self.is_frozen(name, &options) {
            obstacles.push(Obstacle::Frozen);
        }
        obstacles.extend(self.superseding_build(name, &options).map(Obstacle::NewerBuild));
        obstacles
    }

    /// Returns the obstacle that would remain if the acquire overrode all freezes and newer builds,
    /// which would otherwise hide it.
    fn obstacle_despite_override(&self, acquire: &Acquire) -> Option<Obstacle> {
        let mut overriding = acquire.clone();
        let reason = Reason::new("dry run").ok()?;
        overriding.extras_mut().options.bypass = Some(Box::new(FreezeBypass::All(reason)));

        match self.would_grant(&overriding) {
            Ok(true) => None,
            Err(Rejection::LockHeld(contention)) if self.check_no_recent_tick(acquire).is_err() => {
                Some(Obstacle::RecentTick(contention))
            }
            Ok(false) | Err(Rejection::LockHeld(_) | Rejection::HoldersFull { .. }) => {
                Some(Obstacle::Unavailable)
            }
            Err(rejection) => Some(Obstacle::Rejected(rejection)),
        }
    }
}
