//! Scheduled freezes, which the API calls plans.

use serde::{Deserialize, Serialize};

use super::{HOLDER_KEY, Metadata};

/// A scheduled freeze: the response of `POST /v1/freezes` to a request with `from` or `every`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Plan {
    /// The ID for `DELETE /v1/freezes/{id}`.
    pub plan: String,
    /// The lock or prefix to freeze.
    pub name: String,
    /// Human-readable name of the creator.
    pub owner: String,
    /// The named holder. Sending the request again under this name replaces the schedule.
    #[serde(default, rename = "as", skip_serializing_if = "Option::is_none")]
    pub holder: Option<String>,
    /// Whether the caller's identity scheduled the freeze; true without access control.
    #[serde(default)]
    pub own: bool,
    /// The reason for the freeze.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Names that are exempt from the freeze.
    #[serde(default)]
    pub except: Vec<String>,
    /// Key-value strings that other clients can see.
    #[serde(default)]
    pub metadata: Metadata,
    /// The recurrence, such as `fri 17:00 to mon 08:00`. Absent for a one-time freeze.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub every: Option<String>,
    /// The time zone of `every`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// The current window, if any, and those that start within the next seven days; at least one.
    pub windows: Vec<PlannedWindow>,
    /// Whether the freeze is active now.
    #[serde(default)]
    pub state: PlanState,
    /// A description of any problem with the schedule, and its consequence.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// Whether a scheduled freeze, which blocks new grants during its time windows, is active now.
/// Reported when freezes are listed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum PlanState {
    /// The next window has not started.
    #[default]
    Waits,
    /// The freeze is active.
    InForce,
    /// The freeze was lifted, and stays lifted until the next window.
    Lifted,
    /// The freeze should be active but is not.
    Missing,
    /// A state that this client does not know.
    #[serde(other)]
    Other,
}

/// The start and end of one period in which a scheduled freeze blocks new grants, as reported by
/// the API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct PlannedWindow {
    /// Start of the window; RFC 3339.
    pub from: String,
    /// End of the window; RFC 3339.
    pub until: String,
}

/// Confirms the removal of a freeze schedule.
///
/// Response of `DELETE /v1/freezes/{id}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct PlanRemoved {
    /// The ID of the scheduled freeze.
    pub plan: String,
    /// Always true: an unknown ID is an error.
    pub removed: bool,
}

impl Plan {
    /// Describes a scheduled freeze, which blocks new grants of the lock or prefix `name` during
    /// its `windows`, except for the names in `except`. `plan` is the id of the schedule.
    pub fn new(
        (plan, name, owner): (String, String, String),
        mut metadata: Metadata,
        except: Vec<String>,
        windows: Vec<PlannedWindow>,
    ) -> Self {
        // A freeze stores its reason and its named holder in the metadata. The reason moves to its
        // own field. The holder's name gets a field too, but also stays in the metadata, which is
        // where the API shows it for leases and active freezes.
        let reason = metadata.remove("reason");
        let holder = metadata.get(HOLDER_KEY).cloned();

        // The caller sets the state, any problem, the recurrence and `own` (whether the requesting
        // identity scheduled the freeze) afterwards.
        let state = PlanState::default();
        let problem = None;
        Self {
            plan,
            name,
            owner,
            holder,
            own: false,
            reason,
            except,
            metadata,
            every: None,
            zone: None,
            windows,
            state,
            problem,
        }
    }

    /// Sets the state of the scheduled freeze, and any problem with it.
    #[must_use]
    pub fn standing(mut self, state: PlanState, problem: Option<String>) -> Self {
        self.state = state;
        self.problem = problem;
        self
    }

    /// Makes the freeze recur every week.
    #[must_use]
    pub fn weekly(mut self, every: String, zone: String) -> Self {
        self.every = Some(every);
        self.zone = Some(zone);
        self
    }
}
