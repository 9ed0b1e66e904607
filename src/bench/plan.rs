//! The parameters of a benchmark run, and their limits.

use std::time::Duration;

use clap::ValueEnum;
use oarlock_client::Options;

/// Maximum duration of the measurement. The load generator is not meant for soak tests.
pub const DURATION_MAX: Duration = Duration::from_mins(10);
/// Maximum value of `--operations`. It takes hours at any rate that a cluster reaches.
pub const OPERATIONS_MAX: u64 = 1_000_000_000;
/// Maximum number of preloaded locks and session leases combined. It is half of the cluster's
/// capacity, which leaves the rest to other clients.
pub const HELD_MAX: u64 = 5_000_000;
/// Maximum number of clients. Each has a connection, and a process can usually open a few thousand.
pub const CLIENTS_MAX: u16 = 8192;
/// Maximum rate in operations per second. Above it, the load generator uses more CPU than the
/// cluster.
pub const RATE_MAX: u32 = 200_000;
/// Maximum number of sessions of the session workload.
pub const SESSIONS_MAX: u32 = 100_000;
/// Maximum interval between two renewals of the same lease or session: 25 % of `RENEWED_TTL`.
pub(crate) const RENEWAL_GAP_MAX: Duration = Duration::from_secs(150);
/// TTL of the leases and sessions that the renewal workloads keep alive.
pub(crate) const RENEWED_TTL: Duration = Duration::from_mins(10);

/// The operation that benchmark clients perform. The doc comments of the variants are the CLI help.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Workload {
    /// Each client acquires and releases its own locks
    Pairs,
    /// All clients queue for one lock: measures the time between grants, and fairness
    Contended,
    /// Each client renews its own lease
    Renew,
    /// Clients renew sessions, each with many leases
    RenewSessions,
    /// A cycle of five pairs, two lease renewals, a session renewal, a read and a contended pair
    Mixed,
    /// Pairs while you kill the leader: measures the longest gap without a success
    Failover,
    /// Each client acquires and releases locks with a new name every time
    Names,
    /// No requests: measures the resource usage of an idle cluster
    Idle,
}

impl Workload {
    /// The name on the command line.
    pub(crate) fn name(self) -> String {
        self.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
    }
}

/// The parameters of one `oarlock bench` run, such as the workload, number of clients, rate and
/// duration.
#[derive(Debug, Clone)]
pub struct BenchPlan {
    /// Endpoints, credentials and request deadline. Clients are assigned to the endpoints
    /// round-robin. The deadline excludes the time that a request may wait for a lock. With
    /// `leader_only`, the first endpoint must be the leader's.
    pub options: Options,
    /// Connects all clients to the first endpoint. They fail over to the others only after an
    /// error.
    pub leader_only: bool,
    pub workload: Workload,
    pub clients: u16,
    /// Operations per second across all clients (open loop). With `None`, each client starts its
    /// next operation when the previous one completes (closed loop).
    pub rate_per_s: Option<u32>,
    pub warmup: Duration,
    /// Duration of the measurement. Ignored if `operations` is set.
    pub duration: Duration,
    /// Stops the run after this many operations across all clients.
    pub operations: Option<u64>,
    /// Number of background locks to acquire before the measurement and hold throughout it.
    pub live_locks: u64,
    /// Whether sessions of 1,000 leases each hold the live locks, instead of leases with a TTL.
    pub live_in_sessions: bool,
    /// Number of sessions in the session workload, at least one for each client.
    pub sessions: u32,
    pub leases_per_session: u16,
    /// API addresses of the members, from which metrics are scraped.
    pub members: Vec<String>,
    /// Node processes whose CPU and memory are measured.
    pub pids: Vec<u32>,
}

impl BenchPlan {
    /// Validates the plan. The error message names the flag to change.
    pub fn check(&self) -> Result<(), String> {
        // The load generator is not meant for soak tests, so times are limited. With
        // `--operations`, the duration is ignored.
        let valid_durations = Duration::from_millis(100)..=DURATION_MAX;
        if self.operations.is_none() && !valid_durations.contains(&self.duration) {
            return Err("--duration must be between 100 ms and 10 minutes".to_owned());
        }
        if self.warmup > DURATION_MAX {
            return Err("--warmup must be at most 10 minutes".to_owned());
        }

        // The idle workload has no operations to count or to schedule.
        let is_idle = self.workload == Workload::Idle;
        if is_idle && (self.operations.is_some() || self.rate_per_s.is_some()) {
            return Err("--workload idle cannot be combined with --operations or --rate".to_owned());
        }

        // Other clients of the cluster need capacity too.
        let mut lease_count = self.live_locks;
        if self.workload == Workload::RenewSessions {
            lease_count += u64::from(self.sessions) * u64::from(self.leases_per_session);
        }
        if lease_count > HELD_MAX {
            return Err(format!(
                "{lease_count} leases exceed the limit of {HELD_MAX}; lower --live, --sessions or \
                 --session-leases"
            ));
        }

        // Only a fixed rate can make renewals too rare. A closed loop renews as fast as it can.
        let Some(rate) = self.rate_per_s else { return Ok(()) };
        let renewed_count = self.renewed_count();
        let renewal_gap_s = renewed_count / u64::from(rate.max(1));
        if renewal_gap_s > RENEWAL_GAP_MAX.as_secs() {
            return Err(format!(
                "at --rate {rate}, each of the {renewed_count} leases or sessions would be renewed \
                 only every {renewal_gap_s} s and would expire; raise --rate, or lower --clients \
                 or --sessions"
            ));
        }
        Ok(())
    }

    /// Number of leases or sessions that share the renewal rate. If the rate is too low for this
    /// number, they expire between two renewals.
    fn renewed_count(&self) -> u64 {
        match self.workload {
            Workload::RenewSessions => self.sessions.into(),
            // Only some of the operations are renewals.
            Workload::Mixed => u64::from(self.clients) * 4,
            Workload::Renew => self.clients.into(),
            _ => 0,
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A valid plan, of which each test overrides the fields that it is about.
    pub(crate) fn plan() -> BenchPlan {
        // The endpoint is a placeholder, and the numbers are arbitrary values within the limits.
        BenchPlan {
            options: Options {
                endpoints: vec!["127.0.0.1:1".to_owned()],
                deadline: Duration::from_secs(1),
                ..Options::default()
            },
            leader_only: false,
            workload: Workload::Pairs,
            clients: 64,
            rate_per_s: None,
            warmup: Duration::ZERO,
            duration: Duration::from_secs(10),
            operations: None,
            live_locks: 0,
            live_in_sessions: false,
            sessions: 64,
            leases_per_session: 100,
            members: Vec::new(),
            pids: Vec::new(),
        }
    }

    #[test]
    fn invalid_plan_is_rejected_with_flag_name() {
        let assert_rejected = |plan: BenchPlan, word: &str| {
            let why = plan.check().expect_err("the plan is invalid");
            assert!(why.contains(word), "{word} is not in: {why}");
        };
        assert_eq!(plan().check(), Ok(()));

        // The duration must be between 100 ms and 10 minutes, and the warm-up at most 10 minutes.
        assert_rejected(BenchPlan { duration: Duration::from_hours(1), ..plan() }, "--duration");
        assert_rejected(BenchPlan { duration: Duration::ZERO, ..plan() }, "--duration");
        assert_rejected(BenchPlan { warmup: Duration::from_hours(1), ..plan() }, "--warmup");

        // A run may hold 5 million leases. 6,000 sessions of 1,000 leases exceed that too.
        assert_rejected(BenchPlan { live_locks: HELD_MAX + 1, ..plan() }, "--live");
        let workload = Workload::RenewSessions;
        assert_rejected(
            BenchPlan { workload, leases_per_session: 1_000, sessions: 6_000, ..plan() },
            "leases",
        );

        // The idle workload has no operations to count.
        let idle = BenchPlan { workload: Workload::Idle, ..plan() };
        assert_eq!(idle.check(), Ok(()));
        assert_rejected(BenchPlan { operations: Some(1), ..idle }, "idle");

        // Each lease or session must be renewed at least every 150 s. At one renewal per second,
        // 1,000 clients are too many, while the 64 sessions of `plan()` are not.
        assert_rejected(
            BenchPlan { workload: Workload::Renew, rate_per_s: Some(1), clients: 1_000, ..plan() },
            "--rate",
        );
        assert_eq!(BenchPlan { workload, rate_per_s: Some(1), ..plan() }.check(), Ok(()));
    }
}
