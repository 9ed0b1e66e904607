//! Checks that the time to recover does not depend on the faults: within 10 s after the last one
//! has ended, every member is ready, and a write succeeds there.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use oarlock_core::command::Operation;
use oarlock_core::ids::LeaseId;
use oarlock_service::rpc::messages::RpcRequest;
use tokio::time::timeout;

use super::Cluster;
use crate::node::call_as_admin;
use crate::trace::lock;

const RECOVERY_MS_MAX: u64 = 10_000;

/// Interval between two writes at a member, and the timeout of each.
const WRITE_INTERVAL_MS: u64 = 250;
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// The check that runs from the end of all faults until the cluster has recovered.
pub(super) struct RecoveryCheck {
    healed_at: u64,
    /// The members that have been ready after a successful write since then.
    served: Arc<Mutex<BTreeSet<u64>>>,
}

impl RecoveryCheck {
    pub(super) fn new(healed_at: u64) -> Self {
        Self { healed_at, served: Arc::default() }
    }
}

impl Cluster {
    /// Returns whether every member has recovered since the last [`Cluster::heal`].
    pub(crate) fn has_recovered(&self) -> bool {
        self.recovery.is_none()
    }

    pub(super) fn check_recovery_after_healing(&mut self, now: u64) {
        let Some(RecoveryCheck { healed_at, served }) = &self.recovery else { return };
        let elapsed_ms = now - healed_at;
        let mut unserved = self.there();
        unserved.retain(|member| !lock(served).contains(member));
        if unserved.is_empty() {
            self.slowest_healing_ms = self.slowest_healing_ms.max(elapsed_ms);
            self.recovery = None;
            return;
        }
        if elapsed_ms > RECOVERY_MS_MAX {
            let why = format!("recovery: {unserved:?} serve nobody {elapsed_ms} ms after healing");
            lock(&self.common.oracle).report_violation(why);
            return;
        }
        if elapsed_ms % WRITE_INTERVAL_MS != 1 {
            return;
        }

        for member in unserved {
            let Some((handle, service)) = self.listeners.service(member) else { continue };
            let served = Arc::clone(served);
            handle.spawn(async move {
                // The release of an unknown lease is committed, and changes no lock.
                let release = Operation::Release { lease_id: LeaseId(0) };
                let write = call_as_admin(&service, RpcRequest::Propose(release.into()));
                // Just after a stall, a leader commits before it is ready and accepts waits again.
                if let Ok(Ok(_)) = timeout(WRITE_TIMEOUT, write).await
                    && service.readiness().is_ok()
                {
                    lock(&served).insert(member);
                }
            });
        }
    }
}
