//! The verbs that open each kind of call; one of them is enough.
//!
//! The service checks them for the names in a call. A surface refuses a caller that has none of them before it reads a
//! body.

use crate::auth::permission::Action::{self, Acquire, Admin, Backup, Force, Inspect};

/// Take, keep, write and give back.
pub const HOLD: &[Action] = &[Acquire];
/// See everything about locks.
pub const LIST: &[Action] = &[Inspect];
/// Learn of a lock what the refusal of a request for it says as well.
pub const ASK: &[Action] = &[Inspect, Acquire];
/// Take locks away from others.
pub const FORCE: &[Action] = &[Force];
/// Remove a planned freeze, an own one or that of others.
pub const UNPLAN: &[Action] = &[Acquire, Force];
/// Ask for the name of the credential: every credential may.
pub const ANY: &[Action] = &Action::ALL;
/// Members, leadership and credentials.
pub const ADMINISTER: &[Action] = &[Admin];
pub const BACK_UP: &[Action] = &[Backup];
