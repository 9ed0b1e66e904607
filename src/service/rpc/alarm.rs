//! Alarms: conditions under which a leader with a quorum rejects new grants for all clients. The
//! API and the metrics call them *stoppages*.
//!
//! Metrics, `oarlock status` and `oarlock doctor` all display this list and define no conditions of
//! their own. A limit on a single lock, session or identity is not an alarm, because other clients
//! are unaffected.

use oarlock_core::query::utilization::Utilization;
use serde::{Deserialize, Serialize};

/// A condition that blocks new grants for all clients.
///
/// Part of the peer protocol: variants may be appended but never reordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Alarm {
    DiskFull,
    StatesDiffer,
    LogBehind,
    WaitingCallsFull,
    LeasesFull,
    SessionsFull,
    AnswersFull,
    PayloadsFull,
    TokensExhausted,
    CommitStalled,
}

impl Alarm {
    /// Returns the alarms caused by exhausted limits of the replicated state.
    pub(crate) fn of_state(utilization: &Utilization) -> impl Iterator<Item = Self> + use<> {
        let conditions = [
            (utilization.leases.is_full, Self::LeasesFull),
            (utilization.sessions.is_full, Self::SessionsFull),
            (utilization.request_ids.is_full, Self::AnswersFull),
            (utilization.payload_bytes.is_full, Self::PayloadsFull),
            (utilization.lacks_tokens, Self::TokensExhausted),
        ];
        conditions.into_iter().filter_map(|(applies, alarm)| applies.then_some(alarm))
    }

    /// Returns the alarm's label in metrics and JSON.
    pub fn label(self) -> &'static str {
        match self {
            Self::DiskFull => "disk-full",
            Self::StatesDiffer => "states-differ",
            Self::LogBehind => "log-behind",
            Self::WaitingCallsFull => "waiting-calls-full",
            Self::LeasesFull => "leases-full",
            Self::SessionsFull => "sessions-full",
            Self::AnswersFull => "answers-full",
            Self::PayloadsFull => "payloads-full",
            Self::TokensExhausted => "tokens-exhausted",
            Self::CommitStalled => "commit-stalled",
        }
    }

    /// Describes the problem for an operator.
    pub fn detail(self) -> &'static str {
        match self {
            Self::DiskFull => "the leader's disk is nearly full; releases are still accepted",
            Self::StatesDiffer => {
                "the states of the members have diverged, so a lock may have a holder that is \
                 unknown to the leader; releases are still accepted; run `oarlock doctor` for the \
                 next steps"
            }
            Self::LogBehind => "too many commands are waiting to be written to the log",
            Self::WaitingCallsFull => {
                "the leader has reached its limit of requests that wait for a lock"
            }
            Self::LeasesFull => "the cluster has reached its limit of leases",
            Self::SessionsFull => "the cluster has reached its limit of sessions and named holders",
            Self::AnswersFull => {
                "the request deduplication table is full; new request IDs are rejected"
            }
            Self::PayloadsFull => {
                "Redis keys and Terraform states have reached their total size limit"
            }
            Self::TokensExhausted => "all fencing tokens have been issued",
            Self::CommitStalled => {
                "the leader cannot commit, although a quorum acknowledges its heartbeats"
            }
        }
    }

    /// Describes how an operator can resolve the problem.
    pub fn advice(self) -> &'static str {
        match self {
            // The node allocates its reserve file again, and needs as much free space besides.
            Self::DiskFull => {
                "free twice `reserve_bytes` on the leader's disk, or transfer leadership to a \
                 node with free space: `oarlock transfer ID`"
            }
            Self::StatesDiffer => {
                "see docs/operations/backup.md for how to recover from diverged members"
            }
            Self::LogBehind => {
                "reduce the load, or check for slow disks by running `oarlock doctor --config \
                 FILE` on each host"
            }
            Self::WaitingCallsFull => {
                "find the longest queues with `oarlock list`, and give their clients a quota \
                 (`oarlock tokens create --waiting`)"
            }
            Self::LeasesFull | Self::SessionsFull | Self::PayloadsFull => {
                "find the responsible client with `oarlock list`, stop it, and give it a quota"
            }
            Self::AnswersFull => {
                "slow down the client that sends the most requests; a request ID is retained for \
                 a minute after its lease ends"
            }
            Self::TokensExhausted => {
                "bootstrap a new cluster, and reset the fencing tokens that your resources have \
                 stored"
            }
            Self::CommitStalled => {
                "check the MTU of the leader's network, and the disks with `oarlock doctor --config FILE`"
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use oarlock_core::limits::Limits;
    use oarlock_core::machine::Machine;

    use super::*;

    #[test]
    fn exhausted_state_limit_raises_alarm() {
        let found =
            |limits| -> Vec<_> { Alarm::of_state(&Machine::with_limits(limits).fills()).collect() };
        let usual = Limits::default();
        assert_eq!(found(Limits { leases_max: 1, records_max: 0, values_max: 0, ..usual }), []);
        for (limits, alarm) in [
            (Limits { leases_max: 0, ..usual }, Alarm::LeasesFull),
            (Limits { sessions_max: 0, ..usual }, Alarm::SessionsFull),
            (Limits { request_ids_max: 0, ..usual }, Alarm::AnswersFull),
            (Limits { total_payload_bytes_max: 9, ..usual }, Alarm::PayloadsFull),
            (Limits { token_max: 0, ..usual }, Alarm::TokensExhausted),
        ] {
            assert_eq!(found(limits), [alarm]);
        }
    }
}
