//! The kinds of users that a seed turns on.

use crate::random::Random;
use crate::swarm::Breadth;

/// The timeouts of libraries, in milliseconds. With the last, only the load balancer gives up.
const TIMEOUTS_MS: [u64; 6] = [100, 500, 1_000, 2_000, 5_000, 30_000];

/// Probability, per mille, that a wide run ends with patient jobs and a partial fault.
const PATIENT_JOBS_PER_MILLE: u64 = 400;

/// Probability, per mille, that a narrow run with jobs has a second cluster.
const FOREIGN_CLUSTER_PER_MILLE: u64 = 400;

/// Probability, per mille, that aimed faults wait for any write, and not only for those by name.
const ANY_WRITE_PER_MILLE: u64 = 400;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UserKind {
    Jobs,
    /// Jobs that start after the other users have finished, and run through a partial fault.
    PatientJobs,
    Pollers,
    /// Writers, counters and a task queue.
    Writers,
    Visitors,
}

impl UserKind {
    const ALL: [Self; 5] =
        [Self::Jobs, Self::PatientJobs, Self::Pollers, Self::Writers, Self::Visitors];
}

/// The users of one run, and their common settings.
#[derive(Debug, Clone)]
pub(crate) struct UserMix {
    kinds: Vec<UserKind>,
    pub(crate) auth_required: bool,
    pub(super) has_foreign_cluster: bool,
    pub(super) aims_at_any_write: bool,
    /// Each client with one address has one of these timeouts.
    pub(super) timeouts_ms: Vec<u64>,
}

impl UserMix {
    pub(crate) fn draw(breadth: Breadth, random: &mut Random) -> Self {
        let mut kinds = breadth.choose(random, &UserKind::ALL);
        if breadth == Breadth::Wide {
            kinds.retain(|kind| match kind {
                UserKind::PatientJobs => random.per_mille(PATIENT_JOBS_PER_MILLE),
                UserKind::Visitors => random.per_mille(400),
                UserKind::Jobs | UserKind::Pollers | UserKind::Writers => true,
            });
        }
        let auth_required = kinds.contains(&UserKind::Visitors) || random.per_mille(250);
        let timeouts_ms = breadth.choose(random, &TIMEOUTS_MS);
        let has_foreign_cluster = breadth == Breadth::Narrow
            && kinds.contains(&UserKind::Jobs)
            && random.per_mille(FOREIGN_CLUSTER_PER_MILLE);
        let aims_at_any_write = random.per_mille(ANY_WRITE_PER_MILLE);
        Self { kinds, auth_required, has_foreign_cluster, aims_at_any_write, timeouts_ms }
    }

    pub(crate) fn has(&self, kind: UserKind) -> bool {
        self.kinds.contains(&kind)
    }

    /// Whether no user works during the planned faults.
    pub(crate) fn has_only_patient_jobs(&self) -> bool {
        self.kinds == [UserKind::PatientJobs]
    }

    pub(crate) fn writes_by_name(&self) -> bool {
        self.has(UserKind::Pollers) || self.has(UserKind::Writers)
    }
}
