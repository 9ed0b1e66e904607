//! Locks that renew themselves, and the patterns that are built on them.
//!
//! A lease expires unless it is renewed, and its holder must stop working before that happens. This
//! module does both for the application, on top of `acquire` and `api`.
//!
//! ```text
//!  builder ──> acquire_loop ──> guard <── deadline, loss ── keep_alive ── renews ──> node
//! ```
//!
//! - `builder` collects the options of a lock.
//! - `acquire_loop` acquires until it has a grant that is still held. The CLI uses it too.
//! - `late_grant` rejects a grant that arrives so late that the lock already counts as lost.
//! - `guard` is the application's handle: it has the fencing token, and reports a loss.
//! - `keep_alive` is the background task of a guard. `loss_timer` reports the loss in time even if
//!   that task cannot run.
//! - `election` and `once` use a guard for leader election and for scheduled jobs.
//! - `named_holder` has the locks that outlive the process, which no task renews.

pub(crate) mod acquire_loop;
pub(crate) mod builder;
pub(crate) mod default_owner;
pub(crate) mod election;
pub(crate) mod guard;
pub(crate) mod keep_alive;
pub(crate) mod late_grant;
pub(crate) mod loss_timer;
pub(crate) mod name_escaping;
pub(crate) mod named_holder;
pub(crate) mod once;
