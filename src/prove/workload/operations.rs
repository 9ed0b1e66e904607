//! The operations that workers can perform. Each sends a request through the client library, and
//! records its timing and outcome in the history.

use std::time::Duration;

use oarlock_client::wire::{self, AcquireManyRequest, AcquireRequest, ClaimRequest, Lease, TtlMs};
use oarlock_client::{Client, ClientError, Trust};

use super::Worker;
use crate::history::{
    Call, FencedWrite, LockClaim, LockState, Mode, Operation, Outcome, Rejection, Response,
    UNPARSABLE_RESPONSE,
};

/// The parameters of an acquire that a worker is about to send.
#[derive(Debug, Clone)]
pub(super) struct AcquireSpec {
    pub(super) request: u64,
    pub(super) lock_requests: Vec<LockClaim>,
    pub(super) wait_ms: u64,
    pub(super) lifetime: Lifetime,
    /// Whether the worker sets the request id instead of the client library, so that it can send
    /// duplicates.
    pub(super) sets_request_id: bool,
}

/// Determines how long a requested lease lives: for a TTL, or as long as a session.
#[derive(Debug, Clone)]
pub(super) enum Lifetime {
    TtlMs(u64),
    /// The session's number in the history, and its id in the cluster.
    Session(u64, String),
}

/// The leases that one acquire granted, with their local deadline.
pub(super) struct HeldLeases {
    pub(super) request: u64,
    pub(super) leases: Vec<Lease>,
    pub(super) deadline: Trust,
}

impl HeldLeases {
    /// Whether the local deadline has not passed yet.
    pub(super) fn is_valid(&self) -> bool {
        self.deadline.left().is_none_or(|left| !left.is_zero())
    }

    /// The time until the local deadline.
    pub(super) fn time_left(&self) -> Duration {
        self.deadline.left().unwrap_or_default()
    }
}

impl Worker {
    /// Sends an acquire through one of the worker's two clients. Returns `None` unless it was
    /// granted.
    pub(super) async fn acquire(
        &self,
        client_index: usize,
        spec: &AcquireSpec,
    ) -> Option<HeldLeases> {
        self.throttle().await;
        let called_at = self.now();
        let result = self.send_acquire(&self.clients[client_index], spec).await;
        let returned_at = self.now();

        // Record every attempt with its interval, whatever the outcome, for the history checker.
        let outcome = match &result {
            Ok(held) => Outcome::Ok(Response::Granted {
                tokens: held.leases.iter().map(|lease| lease.token).collect(),
                // All locks of a request are granted in one step, after the same wait.
                waited_ms: held.leases.first().map_or(0, |lease| lease.waited_ms),
                local_deadline: self.local_deadline(returned_at, &held.deadline),
            }),
            Err(error) => error_outcome(error),
        };
        let (ttl_ms, session) = match &spec.lifetime {
            Lifetime::TtlMs(ms) => (Some(*ms), None),
            Lifetime::Session(number, _) => (None, Some(*number)),
        };
        let call = Call::Acquire {
            request: spec.request,
            lock_requests: spec.lock_requests.clone(),
            wait_ms: spec.wait_ms,
            ttl_ms,
            session,
        };
        self.record(client_index, (called_at, returned_at), call, outcome);

        result.ok()
    }

    /// Sends a single-lock or multi-lock request, depending on the number of locks.
    async fn send_acquire(
        &self,
        client: &Client,
        spec: &AcquireSpec,
    ) -> Result<HeldLeases, ClientError> {
        if let [lock_request] = spec.lock_requests.as_slice() {
            let request = self.single_lock_request(spec, lock_request);
            let (lease, deadline) = client.acquire(&lock_request.lock, request).await?;
            return Ok(HeldLeases { request: spec.request, leases: vec![lease], deadline });
        }

        let (granted, deadline) =
            client.acquire_locks(self.multi_lock_request(spec).into(), |_| {}).await?;
        Ok(HeldLeases { request: spec.request, leases: granted.leases, deadline })
    }

    /// Converts the client library's lease deadline to the time of the history.
    fn local_deadline(&self, returned_at: Duration, deadline: &Trust) -> Duration {
        local_deadline(returned_at, self.now(), deadline.left())
    }

    fn single_lock_request(&self, spec: &AcquireSpec, lock_request: &LockClaim) -> AcquireRequest {
        let (mode, permits, limit) = wire_mode(lock_request.mode);
        AcquireRequest {
            owner: Some(owner(spec.request)),
            ttl_ms: ttl(&spec.lifetime),
            session_id: session_id(&spec.lifetime),
            mode: Some(mode),
            permits,
            limit,
            wait_ms: Some(spec.wait_ms),
            request_id: spec.sets_request_id.then(|| self.request_id(spec.request)),
            ..AcquireRequest::default()
        }
    }

    fn multi_lock_request(&self, spec: &AcquireSpec) -> AcquireManyRequest {
        AcquireManyRequest {
            locks: spec.lock_requests.iter().map(claim_request).collect(),
            owner: Some(owner(spec.request)),
            ttl_ms: ttl(&spec.lifetime),
            session_id: session_id(&spec.lifetime),
            wait_ms: Some(spec.wait_ms),
            request_id: spec.sets_request_id.then(|| self.request_id(spec.request)),
            ..AcquireManyRequest::default()
        }
    }

    /// A request id that is unique across runs with different seeds.
    fn request_id(&self, request: u64) -> String {
        let seed = self.seed ^ self.seed >> 32;
        format!("{:08x}-0000-4000-8000-{:012x}", seed & 0xffff_ffff, request & 0xffff_ffff_ffff)
    }

    /// Renews each lease with a separate request.
    pub(super) async fn renew(&self, held: &mut HeldLeases) {
        self.throttle().await;
        // A worker has two clients that prefer different nodes. A renewal needs only the lease id,
        // so the first client sends it, whichever client has acquired the lease.
        let client_index = 0;
        for lease in &held.leases {
            let called_at = self.now();
            let result = self.clients[client_index].renew(&lease.lease_id).await;
            let returned_at = self.now();

            // The checker uses the TTL only if the renewal succeeded.
            let (outcome, ttl_ms) = match &result {
                Ok((renewed, deadline)) => {
                    let local_deadline = self.local_deadline(returned_at, deadline);
                    (Outcome::Ok(Response::Renewed { local_deadline }), renewed.ttl_ms.unwrap_or(0))
                }
                Err(error) => (error_outcome(error), 0),
            };
            let call = Call::Renew { request: held.request, lock: lease.lock.clone(), ttl_ms };
            self.record(client_index, (called_at, returned_at), call, outcome);

            // `held` has one deadline for all its leases, so renewing one of several cannot extend
            // that deadline.
            if let Ok((_, deadline)) = result
                && held.leases.len() == 1
            {
                held.deadline = deadline;
            }
        }
    }

    /// Releases each lease with a separate request. Returns whether all releases were acknowledged.
    pub(super) async fn release(&self, held: HeldLeases) -> bool {
        let mut all_released = true;
        for lease in held.leases {
            self.charge_rate_limit();
            let called_at = self.now();
            let result = self.clients[0].release(&lease.lease_id).await;

            let call = Call::Release { request: held.request, lock: lease.lock };
            self.record(0, (called_at, self.now()), call, outcome_of(&result));
            all_released &= result.is_ok();
        }
        all_released
    }

    /// Performs a linearizable read of a lock's holders and waiters.
    pub(super) async fn read(&self, client_index: usize, lock: &str) {
        self.throttle().await;
        let called_at = self.now();
        let allows_stale = false;
        let result = self.clients[client_index].inspect(lock, allows_stale).await;

        // Record the read for the checker. Each owner name encodes the number of its request. A
        // node may truncate the list of holders, and only a `complete` list proves an absence.
        let outcome = match &result {
            Ok(view) => Outcome::Ok(Response::LockState(LockState {
                holders: view
                    .holders
                    .iter()
                    .map(|holder| (holder.token, request_of(&holder.owner)))
                    .collect(),
                complete: view.holders.len() as u64 == view.holder_count,
                waiters: view.waiters.iter().map(|waiter| request_of(&waiter.owner)).collect(),
                token_ceiling: view.token_ceiling,
            })),
            Err(error) => error_outcome(error),
        };
        let call = Call::Read { lock: lock.to_owned() };
        self.record(client_index, (called_at, self.now()), call, outcome);
    }

    /// Performs a fence check, and returns whether the lease's token is currently held.
    pub(super) async fn fence(&self, lease: &Lease) -> bool {
        self.throttle().await;
        let called_at = self.now();
        let result = self.clients[1].fence(&lease.lock, lease.token).await;

        let call = Call::Fence { lock: lease.lock.clone(), token: lease.token };
        self.record(1, (called_at, self.now()), call, outcome_of(&result));
        result.is_ok()
    }

    /// Writes the value of the first lock in `held`.
    pub(super) async fn set_value(&self, held: &HeldLeases, value: u64) {
        self.throttle().await;
        let Some(lease) = held.leases.first() else { return };
        let called_at = self.now();
        let text = value.to_string();
        let result = self.clients[0].set_value(&lease.lock, &lease.lease_id, &text).await;

        let call = Call::SetValue { request: held.request, lock: lease.lock.clone(), value };
        self.record(0, (called_at, self.now()), call, outcome_of(&result));
    }

    /// Reads the value that is stored with a lock, and records the operation for the checker.
    pub(super) async fn get_value(&self, client_index: usize, lock: &str) {
        self.throttle().await;
        let called_at = self.now();
        let result = self.clients[client_index].value(lock).await;

        let outcome = match &result {
            Ok(stored) => {
                // Text that is not a number becomes 0, which no client writes, so the checker
                // reports it.
                let value = stored.value.parse().unwrap_or(0);
                Outcome::Ok(Response::Value(Some((value, stored.token))))
            }
            // For the checker, the absence of a value is the result of a successful read.
            Err(ClientError::Refused(problem)) if problem.kind == "no-value" => {
                Outcome::Ok(Response::Value(None))
            }
            Err(error) => error_outcome(error),
        };
        let call = Call::GetValue { lock: lock.to_owned() };
        self.record(client_index, (called_at, self.now()), call, outcome);
    }

    /// Writes to the fenced resource. A rejection is a violation if the local deadline has not
    /// passed.
    pub(super) fn write(&self, held: &HeldLeases) {
        let was_valid = held.is_valid();
        for lease in &held.leases {
            let result = self.resource.write(&lease.lock, lease.token);
            self.history.record_write(result.is_ok());

            // Check the deadline again, because it may have passed just before the write.
            if let Err(highest) = result
                && was_valid
                && held.is_valid()
            {
                self.record_fenced_write(&lease.lock, lease.token, highest);
            }
        }
    }

    /// Records that the resource rejected a write under a lease that should still have been valid.
    pub(super) fn record_fenced_write(&self, lock: &str, token: u64, highest: u64) {
        let (lock, at) = (lock.to_owned(), self.now());
        self.history.record_fenced_write(FencedWrite { lock, token, highest, at });
    }

    pub(super) fn record(
        &self,
        client_index: usize,
        (called_at, returned_at): (Duration, Duration),
        call: Call,
        outcome: Outcome,
    ) {
        // A worker's two clients can have requests in flight concurrently, so each has a number.
        let client = 2 * self.number + client_index as u64;
        self.history.record_operation(Operation { client, call, called_at, returned_at, outcome });
    }
}

/// The outcome of an operation whose response has no fields that the checker needs.
pub(super) fn outcome_of<T>(result: &Result<T, ClientError>) -> Outcome {
    match result {
        Ok(_) => Outcome::Ok(Response::Done),
        Err(error) => error_outcome(error),
    }
}

/// Classifies an error by whether the request may have been applied.
fn error_outcome(error: &ClientError) -> Outcome {
    match error {
        ClientError::Refused(problem) if problem.outcome == wire::Fate::Unknown => {
            Outcome::Unknown(problem.detail.clone())
        }
        ClientError::Refused(problem) => Outcome::Failed(Rejection {
            kind: problem.kind.clone(),
            holders: problem.holders.iter().flatten().map(|holder| holder.token).collect(),
        }),
        ClientError::Unreachable(_) | ClientError::Insecure(_) => {
            Outcome::Failed(Rejection { kind: "unreachable".to_owned(), holders: Vec::new() })
        }
        ClientError::Protocol(reason) => {
            Outcome::Unknown(format!("{UNPARSABLE_RESPONSE}: {reason}"))
        }
        other => Outcome::Unknown(other.to_string()),
    }
}

/// Encodes the request number as the owner name, so that reads can identify holders and waiters.
pub(super) fn owner(request: u64) -> String {
    format!("request-{request:x}")
}

/// Decodes the request number from an owner name. Returns 0 for a client outside this workload.
fn request_of(owner: &str) -> u64 {
    // For Redis clients, the server appends the client's address to the owner name.
    let name = owner.split(' ').next().unwrap_or(owner);
    let Some(hex) = name.strip_prefix("request-") else { return 0 };
    u64::from_str_radix(hex, 16).unwrap_or(0)
}

fn claim_request(lock_request: &LockClaim) -> ClaimRequest {
    let (mode, permits, limit) = wire_mode(lock_request.mode);
    let name = lock_request.lock.clone();
    ClaimRequest { name, mode: Some(mode), permits, limit, ..ClaimRequest::default() }
}

/// The fields `mode`, `permits` and `limit` of a request.
fn wire_mode(mode: Mode) -> (wire::Mode, Option<u64>, Option<u64>) {
    match mode {
        Mode::Exclusive => (wire::Mode::Exclusive, None, None),
        Mode::Shared => (wire::Mode::Shared, None, None),
        Mode::Permits { count, limit } => {
            (wire::Mode::Permits, Some(u64::from(count)), Some(u64::from(limit)))
        }
    }
}

fn ttl(lifetime: &Lifetime) -> TtlMs {
    match lifetime {
        Lifetime::TtlMs(ms) => TtlMs::Ms(*ms),
        Lifetime::Session(..) => TtlMs::Absent,
    }
}

fn session_id(lifetime: &Lifetime) -> Option<String> {
    match lifetime {
        Lifetime::TtlMs(_) => None,
        Lifetime::Session(_, id) => Some(id.clone()),
    }
}

/// Computes the local lease deadline from the time `left` at `now`. If no time is left, the result
/// is `returned_at`, which means that the client never relied on the lease.
fn local_deadline(returned_at: Duration, now: Duration, left: Option<Duration>) -> Duration {
    match left {
        Some(left) if !left.is_zero() => now + left,
        Some(_) | None => returned_at,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_after_local_deadline_gives_no_validity() {
        let [returned_at, now, left] = [900, 901, 100].map(Duration::from_millis);
        assert_eq!(local_deadline(returned_at, now, Some(Duration::ZERO)), returned_at);
        assert_eq!(local_deadline(returned_at, now, Some(left)), now + left);
    }

    #[test]
    fn owner_name_encodes_request_number() {
        assert_eq!(request_of(&owner(0x1_0000_000a)), 0x1_0000_000a);
        assert_eq!(request_of(&format!("{} 127.0.0.1:5", owner(7))), 7);
        assert_eq!(request_of("who clears up"), 0);
    }
}
