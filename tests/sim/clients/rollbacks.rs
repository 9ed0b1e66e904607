//! A pipeline that deploys again and again under one persistent lease, and sometimes rolls back.
//!
//! Nearly every request is a duplicate of that lease, and no waiter hides which build the lock
//! stores. Named holders that compete for a lock rarely reach this state.

use std::sync::atomic::Ordering;
use std::time::Duration;

use oarlock_core::command::Mode;
use tokio::time::sleep;

use super::named::{persistent, request};
use super::options::{set_build, set_override};
use super::work::Client;

const HOLDER: &str = "rollback-1";
pub(super) const ROLLBACK_LOCK: &str = "release";

/// Builds are drawn from a small range, so that many lie between an override and the build that it
/// has replaced.
const BUILD_COUNT: u64 = 10;

/// Probability, per mille, that a deployment overrides the order of builds.
const OVERRIDE_PER_MILLE: u64 = 300;

impl Client {
    pub(crate) async fn run_rollbacks(mut self) {
        while !self.stop.load(Ordering::Relaxed) {
            let random = &mut self.random;
            sleep(Duration::from_millis(random.within(50, 500))).await;

            let mut acquire =
                request(HOLDER, persistent(false), &[ROLLBACK_LOCK], Mode::Exclusive, 0, random);
            set_build(&mut acquire, random.within(0, BUILD_COUNT));
            set_override(&mut acquire, random.per_mille(OVERRIDE_PER_MILLE));
            self.send_by_name(HOLDER, acquire.into()).await;
        }
    }
}
