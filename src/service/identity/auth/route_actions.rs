//! The actions that authorize each kind of request. Permission for any one of them is sufficient.
//!
//! The service checks them against the locks in a request. A protocol also uses them to reject a
//! caller that has none of the actions on any lock, before it reads the request body.

use crate::identity::auth::permission::Action::{self, Acquire, Admin, Backup, Force, Inspect};

/// Acquire, renew and release locks, and write their values.
pub const HOLD: &[Action] = &[Acquire];
/// Read everything about locks.
pub const LIST: &[Action] = &[Inspect];
/// Read only what a rejected acquire would also reveal about a lock.
pub const PROBE: &[Action] = &[Inspect, Acquire];
/// Force-release the locks of other clients.
pub const FORCE: &[Action] = &[Force];
/// Remove a scheduled freeze, whether the caller's own or another identity's.
pub const REMOVE_SCHEDULE: &[Action] = &[Acquire, Force];
/// Read the caller's own identity, which every credential may do.
pub const ANY: &[Action] = &Action::ALL;
/// Manage members, leadership and credentials.
pub const ADMINISTER: &[Action] = &[Admin];
pub const BACK_UP: &[Action] = &[Backup];
