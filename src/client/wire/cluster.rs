//! Cluster status and leadership.

use serde::{Deserialize, Serialize};

/// The leader, the members and the log position, as one node sees them.
///
/// Response of `GET /v1/cluster`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Cluster {
    /// Assigned when the cluster is bootstrapped.
    pub cluster_id: Option<String>,
    /// The responding node.
    pub node_id: u64,
    /// The leader, if known.
    pub leader_id: Option<u64>,
    /// The Raft term.
    pub term: u64,
    /// All members.
    pub members: Vec<Member>,
    /// The latest entry in the log of this node.
    pub last_log_index: u64,
    /// The latest entry that this node has applied.
    pub applied_index: u64,
    /// The latest entry in a snapshot of this node.
    pub snapshot_index: u64,
    /// Time since a quorum last acknowledged the leader, as seen by this node.
    pub quorum_age_ms: Option<u64>,
    /// Whether this node can serve up-to-date reads.
    pub ready: bool,
    /// The members that the responding node currently cannot reach, if it knows them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub silent: Option<Vec<u64>>,
    /// What the responding node has recently observed about the cluster's health.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub diagnostics: Option<Diagnostics>,
}

/// A node of the Raft cluster, with its addresses and role, as listed in the cluster status.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Member {
    /// The ID of the node.
    pub id: u64,
    /// The address for clients.
    pub api_address: String,
    /// The address for other nodes.
    pub peer_address: String,
    /// Whether the member counts towards the quorum.
    pub voter: bool,
    /// Number of entries that the member has not acknowledged. Reported only by the leader.
    pub lag_entries: Option<u64>,
}

/// What one node has recently observed about the cluster's health. `oarlock doctor` judges it.
///
/// The field `diagnostics` in the response of `GET /v1/cluster`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Diagnostics {
    /// The ID of the node that reports this.
    pub node_id: u64,
    /// Its link to each other member.
    pub links: Vec<Link>,
    /// The latest comparison of states with each other voter. Reported only by the leader.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub comparisons: Option<Vec<Comparison>>,
    /// The leaders that it has seen elected in the last minute, without leadership transfers.
    pub recent_elections: u64,
    /// How often its process did not run for 250 ms or more in the last minute.
    pub recent_pauses: u64,
    /// Whether its log has completed no sync for 10 s although entries wait.
    #[serde(default)]
    pub disk_hung: bool,
    /// Its setting of this name.
    pub election_timeout_min_ms: u64,
    /// Its setting of this name.
    pub election_timeout_max_ms: u64,
}

/// A node's link to another member.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Link {
    /// The ID of the other member.
    pub node_id: u64,
    /// Whether either of the two nodes has a connection to the other.
    pub has_contact: bool,
    /// The round trips of the latest ten pings, one per second, oldest first. Empty while the node
    /// cannot connect to that member.
    pub round_trips_ms: Vec<u64>,
}

/// The latest comparison of the leader's state with that of another voter.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Comparison {
    /// The ID of the voter.
    pub node_id: u64,
    /// Time since the comparison. Null if there was none since the leader was elected.
    pub age_ms: Option<u64>,
    /// Whether the comparison found different states.
    pub differs: bool,
}

/// The cluster's feature level, the version of the replicated rules, and the members that pin it.
///
/// Response of `GET /v1/cluster/level`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Level {
    /// The feature level of the log, as far as this node has applied it.
    pub level: u16,
    /// The highest feature level that this node supports.
    pub highest: u16,
    /// The members whose `behaviour_level_max` is below `highest`. The leader reports all running
    /// ones.
    pub held_by: Vec<LevelHold>,
}

/// A member whose configuration pins the cluster's feature level, which is the version of the
/// replicated rules. The level does not rise above this member's maximum after an upgrade.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct LevelHold {
    /// The ID of the node.
    pub node_id: u64,
    /// The highest feature level that this node allows.
    pub behaviour_level_max: u16,
}

/// The work that a node must still do before it can send a backup of the cluster's state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct BackupProgress {
    /// Rows that the node must still write to complete a copy of its current state. A lock takes
    /// about two rows.
    pub rows_left: u64,
    /// Log entries that the node must apply first. Each may add rows.
    #[serde(default)]
    pub entries_left: u64,
}

/// A leadership transfer request. Without a node ID, the most up-to-date voter is chosen.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct LeaderRequest {
    /// The node that should become leader.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_id: Option<u64>,
}

/// The response to a leadership transfer: the node that is now the Raft leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Leader {
    /// The leader.
    pub leader_id: u64,
}

/// The active alarms, such as a full disk, that keep the cluster from granting locks.
///
/// Response of `GET /v1/cluster/stoppages`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Stoppages {
    /// Empty while the leader grants locks.
    pub stoppages: Vec<Stoppage>,
}

/// An alarm: a condition under which the leader rejects requests from all clients.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Stoppage {
    /// A machine-readable code such as `disk-full`. Later releases may add codes.
    pub reason: String,
    /// Human-readable description of what is rejected.
    pub detail: String,
    /// The recommended action for an operator.
    pub advice: String,
}
