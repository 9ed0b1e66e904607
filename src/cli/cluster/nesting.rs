//! Detects that a request is blocked by an `oarlock run` that encloses this process.
//!
//! Locks are not reentrant. If the script of `oarlock run deploy` requests `deploy` again, it waits
//! for its own parent, and a skip would report success although no other client does the job. Each
//! `oarlock run` therefore passes its grants down in [`GRANTS`], and a request that conflicts with
//! one of them is checked before it is sent, so that it cannot displace older builds and then fail.
//!
//! A background child can wait, and gets the lock when its parent has exited. No environment
//! variable shows whether a script will wait for its child. A request thus fails at once only if
//! the process table proves the deadlock, and otherwise waits with a warning.

use std::ffi::OsString;
use std::sync::Once;
use std::time::Duration;

use oarlock_client::wire::{Cause, HOLDER_KEY, Lease, Metadata, Mode, Problem, TtlMs};
use oarlock_client::{Client, ClientError};
use oarlock_core::limits::HOLDER_TTL_MS_DEFAULT;
use oarlock_platform::platform;
use rustix::process::{Pid, getpid};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::cli::cluster::LINEARIZABLE;
use crate::cli::cluster::lock_request::LockRequest;
use crate::cli::flags::holder::NESTING_ADVICE;
use crate::cli::flags::mode::ModeArgs;
use crate::cli::note;
use crate::cli::output::escape::escape_line;

/// The variable with the grants of all enclosing `oarlock run` commands, as a JSON array with the
/// outermost first. A command of another release may read it.
const GRANTS: &str = "OARLOCK_ENCLOSING_GRANTS";
/// Number of innermost grants that are passed down. A job that keeps starting its successor would
/// otherwise exceed the system's size limit for a variable.
const GRANTS_MAX: usize = 64;
/// Number of scans of the process table that must all show a deadlock. A background child is
/// briefly the only one, for example between two commands of its shell.
const DEADLOCK_SCANS: u32 = 4;
const SCAN_INTERVAL: Duration = Duration::from_millis(200);

/// A grant that an enclosing `oarlock run` had when it started its command.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct EnclosingGrant {
    lock: String,
    token: u64,
    /// See [`held_as`].
    held_as: String,
    mode: Mode,
    permits: Option<u32>,
    /// The process id of the run's watchdog, which is the parent of its command.
    watchdog: i32,
}

/// Returns the environment variable that passes `leases` and the inherited grants to a command.
pub(crate) fn variable(watchdog: Pid, leases: &[Lease]) -> (OsString, OsString) {
    let mut grants = enclosing_grants();
    grants.extend(leases.iter().map(|lease| EnclosingGrant {
        lock: lease.lock.clone(),
        token: lease.token,
        held_as: held_as(&lease.owner, &lease.metadata).to_owned(),
        mode: lease.mode,
        permits: lease.permits,
        watchdog: watchdog.as_raw_pid(),
    }));
    grants.drain(..grants.len().saturating_sub(GRANTS_MAX));
    (GRANTS.into(), serde_json::json!(grants).to_string().into())
}

fn enclosing_grants() -> Vec<EnclosingGrant> {
    serde_json::from_str(&std::env::var(GRANTS).unwrap_or_default()).unwrap_or_default()
}

/// Returns the holder name or else the owner, which is the same for all leases of one grant.
fn held_as<'a>(owner: &'a str, metadata: &'a Metadata) -> &'a str {
    metadata.get(HOLDER_KEY).map_or(owner, String::as_str)
}

/// Rejects a request that an enclosing run blocks, unless waiting can succeed. Sends nothing if no
/// enclosing run has one of its locks.
pub(crate) async fn check(client: &Client, request: &LockRequest) -> Result<(), ClientError> {
    let Some(grant) = blocker(client, request).await else { return Ok(()) };
    if request.wait_ms > Some(0) && grant.may_wait_for().await {
        return Ok(());
    }

    let mut problem = Problem::new("lock-held", "The lock is held", 409, grant.describe());
    problem.lock = Some(grant.lock);
    problem.is_held_by_caller = true;
    Err(ClientError::Refused(Box::new(problem)))
}

/// Returns a grant of an enclosing run that cannot end before this process does, among those that
/// `is_awaited` selects by their lock and token.
pub(crate) async fn endless_wait(
    client: &Client,
    is_awaited: impl Fn(&str, u64) -> bool,
) -> Option<EnclosingGrant> {
    for grant in enclosing_grants() {
        let is_in_the_way = is_awaited(&grant.lock, grant.token) && grant.is_current(client).await;
        if is_in_the_way && !grant.may_wait_for().await {
            return Some(grant);
        }
    }
    None
}

/// Returns the outermost grant of an enclosing `oarlock run` that prevents a grant of `request`.
/// `None` means that no enclosing run is in the way, although other clients may be.
pub(crate) async fn blocker(client: &Client, request: &LockRequest) -> Option<EnclosingGrant> {
    // A take-over revokes the grants that are in its way, and a background request does not wait.
    if request.take_over_reason.is_some() || request.is_background {
        return None;
    }

    // The grants come from an environment variable that can be outdated, so the cluster has to
    // confirm each conflicting one.
    let inherited = enclosing_grants();
    let mut grants: Vec<EnclosingGrant> = Vec::new();
    for grant in &inherited {
        // Runs that have joined one grant share its token and its permits.
        let is_counted =
            grants.iter().any(|other| other.lock == grant.lock && other.token == grant.token);
        if request.names.contains(&grant.lock)
            && !is_counted
            && !has_room(request, &grant.lock, &inherited)
            && !may_join(client, request, &grant.lock).await
            && grant.is_current(client).await
        {
            grants.push(grant.clone());
        }
    }

    // The loop has also counted outdated grants, so check room again with only the confirmed
    // grants.
    let blocked_locks: Vec<&String> =
        request.names.iter().filter(|lock| !has_room(request, lock, &grants)).collect();
    if blocked_locks.len() as u64 <= request.spare_locks() {
        return None;
    }
    grants.into_iter().find(|grant| blocked_locks.contains(&&grant.lock))
}

/// Whether a request was rejected because of earlier waiters, which an enclosing run may block. No
/// other client holds the lock then, so none is doing the job.
pub(crate) fn may_block_through_queue(problem: &Problem) -> bool {
    let grants = enclosing_grants();
    let is_closed = problem.why.as_ref().is_some_and(|why| why.cause == Cause::LockDelay);
    if grants.is_empty() || is_closed || problem.queue_length.unwrap_or(0) == 0 {
        return false;
    }

    // Fencing tokens are unique across all locks.
    let mut holders = problem.holders.iter().flatten();
    holders.all(|holder| grants.iter().any(|grant| grant.token == holder.token))
}

/// Whether `request` can hold `lock` beside those of `grants` that are on it.
fn has_room(request: &LockRequest, lock: &str, grants: &[EnclosingGrant]) -> bool {
    let mut on_lock = grants.iter().filter(|grant| grant.lock == lock);
    let mode = request.mode.as_ref().map_or(Mode::Exclusive, ModeArgs::mode);
    if mode == Mode::Exclusive {
        return on_lock.next().is_none();
    }
    if on_lock.clone().any(|grant| grant.mode != mode) {
        return false;
    }

    match request.mode {
        Some(ModeArgs { permits: Some(permits), limit: Some(limit), .. }) => {
            let taken: u64 = on_lock.filter_map(|grant| grant.permits).map(u64::from).sum();
            taken == 0 || taken.saturating_add(permits) <= limit
        }
        Some(_) | None => true,
    }
}

/// Whether the holders of a lock may let a named holder's request join. The server decides that in a
/// dry run, because it also depends on the identity and on the enclosing leases.
async fn may_join(client: &Client, request: &LockRequest, lock: &str) -> bool {
    if request.holder.is_none() {
        return false;
    }

    let join = LockRequest {
        mode: request.mode.clone(),
        holder: request.holder.clone(),
        lease_kind: request.lease_kind,
        must_be_held: request.must_be_held,
        // A dry run creates no lease, so any valid TTL will do.
        ttl_ms: TtlMs::Ms(HOLDER_TTL_MS_DEFAULT),
        ..LockRequest::default()
    };
    match client.dry_run(lock, join.to_dry_run()).await {
        Ok(result) => result.obstacles.iter().all(|obstacle| obstacle.kind != "held"),
        // The real request reports the error.
        Err(_) => true,
    }
}

impl EnclosingGrant {
    /// Returns the message for a command that this grant blocks.
    pub(crate) fn describe(&self) -> String {
        let lock = escape_line(&self.lock);
        format!("{lock} is held by an enclosing `oarlock run`, and {NESTING_ADVICE}")
    }

    /// Whether the cluster of `client` still has this grant.
    async fn is_current(&self, client: &Client) -> bool {
        // Unlike an inspection, this needs only the permission to acquire the lock.
        if client.fence(&self.lock, self.token).await.is_err() {
            return false;
        }

        // Another cluster can have granted the same lock with the same token. Its holder then
        // differs, which only a caller with the `inspect` permission can see.
        let Ok(lock) = client.inspect(&self.lock, LINEARIZABLE).await else { return true };
        let holder = lock.holders.iter().find(|holder| holder.token == self.token);
        holder.is_none_or(|holder| held_as(&holder.owner, &holder.metadata) == self.held_as)
    }

    /// Whether a wait for the end of this grant can succeed. If so, tells the user what it takes.
    async fn may_wait_for(&self) -> bool {
        // A command can send its request more than once.
        static WARNING: Once = Once::new();

        if self.is_deadlocked().await {
            return false;
        }
        WARNING.call_once(|| {
            note(&format!("oarlock: waiting for the parent to exit: {}", self.describe()));
        });
        true
    }

    /// Whether the run of this grant cannot end before this process does.
    async fn is_deadlocked(&self) -> bool {
        for _ in 1..DEADLOCK_SCANS {
            if !self.waits_for_this_process() {
                return false;
            }
            sleep(SCAN_INTERVAL).await;
        }
        self.waits_for_this_process()
    }

    /// Whether each ancestor of this process, up to the watchdog of this grant, is waiting for its
    /// only child to exit.
    fn waits_for_this_process(&self) -> bool {
        let processes = platform().processes();
        let find = |id: i32| processes.iter().find(|process| process.id() == id);
        let Some(mut child) = find(getpid().as_raw_pid()) else { return false };

        let watchdogs: Vec<i32> = enclosing_grants().iter().map(|grant| grant.watchdog).collect();

        // The list is not a consistent snapshot, so the limit guards against a cycle.
        for _ in &processes {
            let Some(parent) = find(child.parent) else { return false };
            let child_count = processes.iter().filter(|other| other.parent == parent.id()).count();
            // A watchdog and its parent, `oarlock run`, wait in an event loop, which
            // `is_waiting_for_child` does not detect. On a terminal, that parent has a second helper.
            let is_waiting =
                watchdogs.contains(&parent.id()) || platform().is_waiting_for_child(parent.pid);
            // An ancestor that has another child, or is not waiting, may exit before this process.
            if !watchdogs.contains(&child.id()) && (child_count > 1 || !is_waiting) {
                return false;
            }
            if parent.id() == self.watchdog {
                return true;
            }
            child = parent;
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Flags {
        #[command(flatten)]
        mode: ModeArgs,
    }

    #[test]
    fn only_compatible_enclosing_grants_leave_room() {
        let grant = |mode, permits| EnclosingGrant {
            lock: "a".to_owned(),
            token: 1,
            held_as: "job".to_owned(),
            mode,
            permits,
            watchdog: 1,
        };
        let one_permit = grant(Mode::Permits, Some(1));
        for (flags, grants, expected) in [
            ("run", vec![], true),
            ("run", vec![grant(Mode::Shared, None)], false),
            ("run --shared", vec![grant(Mode::Shared, None)], true),
            ("run --shared", vec![grant(Mode::Exclusive, None)], false),
            ("run --permits 1 --limit 2", vec![one_permit.clone()], true),
            ("run --permits 1 --limit 2", vec![one_permit.clone(), one_permit], false),
            ("run --permits 3 --limit 2", vec![], true),
        ] {
            let mode = Some(Flags::parse_from(flags.split(' ')).mode);
            let request = LockRequest { mode, ..LockRequest::default() };
            assert_eq!(has_room(&request, "a", &grants), expected, "{flags}: {grants:?}");
            assert!(has_room(&request, "b", &grants));
        }
    }
}
