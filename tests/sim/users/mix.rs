//! The kinds of users that a seed turns on.

use crate::faults::ordinary::Conditions;
use crate::random::Random;
use crate::swarm::Breadth;

/// The timeouts of libraries, in milliseconds. With the last, only the load balancer gives up.
const TIMEOUTS_MS: [u64; 6] = [100, 500, 1_000, 2_000, 5_000, 30_000];

/// The timeout of a client that waits for its responses.
const PATIENT_TIMEOUT_MS: u64 = 30_000;

/// The timeouts of clients beside a crowd. A plain write is faster, and one in the crowd is slower.
const CROWD_TIMEOUTS_MS: [u64; 2] = [300, 500];

/// The timeout of impatient clients. It is short, so that several retries fit into one pause of a node.
const IMPATIENT_TIMEOUT_MS: u64 = 100;

/// The probabilities, per mille, with which a client half-closes its connection after a request.
const HALF_CLOSE_RATES: [u64; 4] = [0, 0, 200, 700];
const PIPE_HALF_CLOSE_RATE: u64 = 800;

/// Probability, per mille, that a narrow run has values that are stored in several parts.
const LARGE_VALUES_PER_MILLE: u64 = 150;

/// Probability, per mille, that a wide run ends with patient jobs and a partial fault.
const PATIENT_JOBS_PER_MILLE: u64 = 400;

/// Probability, per mille, that a narrow run with jobs has a second cluster.
const FOREIGN_CLUSTER_PER_MILLE: u64 = 400;

/// Probability, per mille, that aimed faults wait for any write, and not only for those by name.
const ANY_WRITE_PER_MILLE: u64 = 600;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UserKind {
    Jobs,
    /// Jobs that start after the other users have finished, and run through a partial fault.
    PatientJobs,
    Pollers,
    /// Writers, counters and a task queue.
    Writers,
    Visitors,
    /// Clients that send random Redis commands for keys of their own.
    Scripts,
    /// Clients that keep one key busy, and pollers whose releases wait behind them.
    Crowd,
    /// Clients that overwrite one Redis key.
    Overwriters,
    /// Pollers that release by value. They and all other clients with one address pipe most requests
    /// into `nc -N`, which half-closes the connection and waits for the response.
    ///
    /// The only faults are short stalls of the node that is about to read a write. That node takes the
    /// half-close for a disconnect, but the client still reads the response, which has to be true.
    Pipes,
    /// Hasty pollers that release by name, and writers. They and all other clients with one address
    /// have a short timeout.
    ///
    /// Instead of planned faults, the node that is about to read a write by name pauses. The client
    /// gives up and retries at another node, so the first copy meets a later grant or version.
    Impatient,
}

impl UserKind {
    /// The kinds from which a seed chooses. Those with the most variants are listed more often.
    const WEIGHTED: [Self; 14] = [
        Self::Jobs,
        Self::Jobs,
        Self::Jobs,
        Self::PatientJobs,
        Self::Pollers,
        Self::Pollers,
        Self::Pollers,
        Self::Writers,
        Self::Visitors,
        Self::Scripts,
        Self::Crowd,
        Self::Overwriters,
        Self::Pipes,
        Self::Impatient,
    ];

    /// The kinds that expect no error under ordinary conditions.
    const ORDINARY: [Self; 5] =
        [Self::Jobs, Self::Pollers, Self::Writers, Self::Scripts, Self::Overwriters];
}

/// The users of one run, and their common settings.
#[derive(Debug, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "each is drawn separately")]
pub(crate) struct UserMix {
    kinds: Vec<UserKind>,
    pub(crate) auth_required: bool,
    pub(super) has_foreign_cluster: bool,
    pub(super) aims_at_any_write: bool,
    pub(super) has_large_values: bool,
    /// Whether the users may get a rate quota, if they authenticate.
    pub(super) may_have_quota: bool,
    /// Set if the run has these conditions instead of faults.
    pub(crate) ordinary: Option<Conditions>,
    /// Each client with one address has one of these timeouts.
    pub(super) timeouts_ms: Vec<u64>,
    /// It also has one of these probabilities, per mille, to half-close after a request.
    pub(super) half_close_rates: Vec<u64>,
}

impl UserMix {
    pub(crate) fn draw(breadth: Breadth, random: &mut Random) -> Self {
        let mut kinds = breadth.choose(random, &UserKind::WEIGHTED);
        if breadth == Breadth::Wide {
            kinds.retain(|kind| match kind {
                UserKind::PatientJobs => random.per_mille(PATIENT_JOBS_PER_MILLE),
                UserKind::Visitors | UserKind::Overwriters => random.per_mille(400),
                UserKind::Crowd | UserKind::Pipes | UserKind::Impatient => false,
                UserKind::Jobs | UserKind::Pollers | UserKind::Writers | UserKind::Scripts => true,
            });
        }
        // Each of these kinds sets the timeouts and the faults of the run, so only one of them stays.
        let special_kinds = [UserKind::Crowd, UserKind::Pipes, UserKind::Impatient];
        if let Some(first) = special_kinds.into_iter().find(|kind| kinds.contains(kind)) {
            kinds.retain(|kind| *kind == first || !special_kinds.contains(kind));
        }

        let auth_required = kinds.contains(&UserKind::Visitors) || random.per_mille(250);
        let has_pipes = kinds.contains(&UserKind::Pipes);
        let is_impatient = kinds.contains(&UserKind::Impatient);
        let timeouts_ms = if kinds.contains(&UserKind::Crowd) {
            CROWD_TIMEOUTS_MS.to_vec()
        } else if has_pipes {
            vec![PATIENT_TIMEOUT_MS]
        } else if is_impatient {
            vec![IMPATIENT_TIMEOUT_MS]
        } else {
            breadth.choose(random, &TIMEOUTS_MS)
        };
        let half_close_rates =
            if has_pipes { vec![PIPE_HALF_CLOSE_RATE] } else { HALF_CLOSE_RATES.to_vec() };
        let has_foreign_cluster = breadth == Breadth::Narrow
            && kinds.contains(&UserKind::Jobs)
            && random.per_mille(FOREIGN_CLUSTER_PER_MILLE);
        Self {
            kinds,
            auth_required,
            has_foreign_cluster,
            aims_at_any_write: has_pipes
                || (!is_impatient && random.per_mille(ANY_WRITE_PER_MILLE)),
            has_large_values: breadth == Breadth::Narrow
                && random.per_mille(LARGE_VALUES_PER_MILLE),
            may_have_quota: true,
            ordinary: None,
            timeouts_ms,
            half_close_rates,
        }
    }

    /// Draws users that wait for their responses, and the ordinary conditions that they meet.
    pub(crate) fn draw_ordinary(random: &mut Random) -> Self {
        Self {
            kinds: random.some_of(&UserKind::ORDINARY),
            auth_required: random.per_mille(250),
            has_foreign_cluster: false,
            aims_at_any_write: false,
            has_large_values: false,
            may_have_quota: false,
            ordinary: Some(Conditions::draw(random)),
            timeouts_ms: vec![PATIENT_TIMEOUT_MS],
            half_close_rates: HALF_CLOSE_RATES.to_vec(),
        }
    }

    /// Returns the settings for a run in which only the directed episodes create clients.
    pub(crate) fn for_directed_episodes() -> Self {
        Self {
            kinds: Vec::new(),
            auth_required: true,
            has_foreign_cluster: false,
            aims_at_any_write: false,
            has_large_values: false,
            may_have_quota: false,
            ordinary: None,
            timeouts_ms: vec![PATIENT_TIMEOUT_MS],
            half_close_rates: vec![0],
        }
    }

    pub(crate) fn has(&self, kind: UserKind) -> bool {
        self.kinds.contains(&kind)
    }

    /// Whether no user works during the planned faults.
    pub(crate) fn has_only_patient_jobs(&self) -> bool {
        self.kinds == [UserKind::PatientJobs]
    }
}
