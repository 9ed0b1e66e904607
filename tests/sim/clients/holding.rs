//! Actions of a client that holds locks: renew, check the fencing token, retry the acquire, write a
//! value, hand over, and finally release or abandon. Also the operator actions.

use std::time::Duration;

use oarlock_core::acquire_options::AcquireOptions;
use oarlock_core::command::{
    Acquire, Claim, Claims, Command, ForceTarget, HandOver, LeaseLifetime, Mode, Operation,
};
use oarlock_core::ids::{LeaseId, LockName, Owner, Reason, RequestId, Value};
use oarlock_core::outcome::{Grant, Outcome, Rejection};
use oarlock_core::time::{Grace, LockDelay, MaxHold, Wait};
use oarlock_service::rpc::messages::{Query, ResponseBody, RpcRequest, RpcResponse};
use tokio::time::sleep;

use super::outcome::{conclude_claim, conclude_rejection, conclude_release, outcome};
use super::work::{Client, REQUEST_TIMEOUT, Request, metadata};
use crate::invariants::{DELAY_KEY, FORCED_FOR_MS, FORCED_GENTLY, Observation, noted};

impl Client {
    /// Uses the grants for a while, then releases them. In 20 % of the cases it abandons them
    /// instead, so that they expire. Sometimes it reports that its work has failed.
    pub(super) async fn hold(&mut self, request: &Request, mut grants: Vec<Grant>) {
        for _ in 0..self.random.within(0, 4) {
            sleep(Duration::from_millis(self.random.within(1, 500))).await;
            if grants.is_empty() {
                return;
            }
            let at = self.random.within(0, grants.len() as u64) as usize;
            let grant = grants[at].clone();
            match self.random.within(0, 20) {
                0..6 => self.renew(&grant).await,
                6..9 => self.check_fence(&grant).await,
                9..12 if request.request_id.is_some() => {
                    // A retry of a granted request must return the same grant.
                    let call = RpcRequest::Propose(self.command(request));
                    let again = request.repeated();
                    self.send_request(call, REQUEST_TIMEOUT, |reply| conclude_claim(&again, reply))
                        .await;
                }
                12..15 => self.write(&grant).await,
                15..17 => {
                    grants.remove(at);
                    grants.extend(self.hand_over(&grant).await);
                }
                _ => self.look().await,
            }
        }
        if self.random.per_mille(200) {
            return;
        }
        let has_failed = !grants.is_empty() && self.random.per_mille(200);
        if has_failed && self.release_as_failed(&grants).await {
            return;
        }
        for grant in grants {
            let lease_id = grant.lease_id;
            self.env.report(self.id, self.env.now.ms(), Observation::Releasing { lease_id });
            let call = RpcRequest::Propose(Operation::Release { lease_id }.into());
            self.send_request(call, REQUEST_TIMEOUT, |reply| conclude_release(lease_id, reply))
                .await;
        }
    }

    async fn renew(&mut self, grant: &Grant) {
        let lease_id = grant.lease_id;
        let (None, Some(ttl_ms)) = (grant.session_id, grant.ttl_ms) else {
            return self.renew_session().await;
        };
        let _in_flight = self.env.coverage.renewing();
        let request = RpcRequest::Propose(Operation::Renew { lease_id }.into());
        let conclude = |reply: &RpcResponse| match outcome(reply) {
            Some(Outcome::Renewed(_)) => Observation::Renewed { lease_id, ttl_ms },
            other => conclude_rejection(lease_id, other),
        };
        self.send_request(request, REQUEST_TIMEOUT, conclude).await;
    }

    async fn check_fence(&mut self, grant: &Grant) {
        let (name, token) = (grant.name.clone(), grant.token);
        let request = RpcRequest::Read(Query::Fence { name: name.clone(), token });
        let conclude = move |reply: &RpcResponse| match &reply.body {
            ResponseBody::Fence(holder) => {
                Observation::Fence { name, token, held: holder.is_some() }
            }
            other => Observation::Refused(format!("{other:?}")),
        };
        self.send_request(request, REQUEST_TIMEOUT, conclude).await;
    }

    /// Writes a value that is unique within the run.
    async fn write(&mut self, grant: &Grant) {
        self.claims += 1;
        let (name, lease_id) = (grant.name.clone(), grant.lease_id);
        let text = format!("v{}-{}", self.id, self.claims);
        let value = Some(Value::new(&text).expect("the value is valid"));
        let writes = Observation::Writes { name: name.clone(), text };
        self.env.report(self.id, self.env.now.ms(), writes);
        let command = Command::from(Operation::SetValue { name: name.clone(), lease_id, value });
        let conclude = move |reply: &RpcResponse| match outcome(reply) {
            Some(Outcome::ValueSet(Some(value))) => {
                Observation::Written { name, value: value.clone() }
            }
            other => conclude_rejection(lease_id, other),
        };
        self.send_request(RpcRequest::Propose(command), REQUEST_TIMEOUT, conclude).await;
    }

    /// Hands the lock over to a lease with a new label. The client stops relying on the old lease
    /// when it sends the request.
    async fn hand_over(&mut self, grant: &Grant) -> Option<Grant> {
        self.claims += 1;
        let lease_id = grant.lease_id;
        let delay_ms = noted(grant, DELAY_KEY).and_then(|text| text.parse().ok()).unwrap_or(0);
        let request = Request {
            label: format!("h{}-{}", self.id, self.claims),
            names: vec![grant.name.clone()],
            modes: vec![grant.mode],
            term: self.draw_ttl(),
            wait_ms: 0,
            grace_ms: 0,
            delay_ms,
            request_id: Some(RequestId(self.random.next_u128())),
            first_sent_at: self.env.now.ms(),
            repeats: false,
        };
        self.env.report(self.id, self.env.now.ms(), Observation::Releasing { lease_id });
        let command = Command::from(HandOver {
            lease_id,
            new_lease_id: LeaseId(self.random.next_u128()),
            owner: Owner::new(&request.label).expect("the owner is valid"),
            lifetime: request.term,
            request_id: request.request_id,
            metadata: metadata(&request.label, delay_ms),
            holder: None,
        });
        let call = RpcRequest::Propose(command);
        let observed =
            self.send_request(call, REQUEST_TIMEOUT, |reply| conclude_claim(&request, reply)).await;
        match observed {
            Observation::Granted { grants, .. } => grants.into_iter().next(),
            _ => None,
        }
    }

    /// Acts as an operator: force-releases one holder or all, with or without a lock-delay, or
    /// clears a lock-delay. Sometimes freezes locks, deletes a value or removes a waiter instead.
    pub(super) async fn operate(&mut self) {
        if self.random.per_mille(200) {
            let one = self.draw_lock();
            let all = LockName::new("lock/").expect("the name is valid");
            let covered = if self.random.per_mille(500) { all } else { one };
            return self.freeze(covered).await;
        }
        let name = self.draw_lock();
        if self.random.per_mille(300) {
            let request = RpcRequest::Propose(Operation::DeleteValue { name }.into());
            let conclude =
                |reply: &RpcResponse| Observation::Refused(format!("{:?}", outcome(reply)));
            self.send_request(request, REQUEST_TIMEOUT, conclude).await;
            return;
        }
        if self.random.per_mille(300) {
            return self.remove_waiter(name).await;
        }
        let Some(target) = self.target(&name).await else { return };
        let delay_ms = self.random.per_mille(500).then(|| self.random.within(0, 1_500));
        // No event reports a change to a running lock-delay, only its end. A force-release of all
        // holders therefore uses no explicit delay other than 0, so that the invariants can track
        // it.
        let delay_ms = delay_ms.map(|ms| if target == ForceTarget::All { 0 } else { ms });
        let reason =
            delay_ms.map_or_else(|| FORCED_GENTLY.to_owned(), |ms| format!("{FORCED_FOR_MS}{ms}"));
        let command = Command::from(Operation::ForceRelease {
            name,
            target,
            reason: Reason::new(&reason).expect("the reason is valid"),
            lock_delay: delay_ms.map(|ms| LockDelay::new(ms).expect("the delay is valid")),
        });
        self.send_request(RpcRequest::Propose(command), REQUEST_TIMEOUT, conclude_force).await;
    }

    /// Reads the queue of a lock and removes its first waiter, which may have been granted the lock
    /// by then.
    async fn remove_waiter(&mut self, name: LockName) {
        let mut first = None;
        let request =
            RpcRequest::Read(Query::LockWithWaiterIds { name: name.clone(), waiters_max: 10 });
        let conclude = |reply: &RpcResponse| match &reply.body {
            ResponseBody::LockWithWaiterIds(view, waiters) => {
                first = waiters.first().copied();
                Observation::Look(view.clone())
            }
            other => Observation::Refused(format!("{other:?}")),
        };
        self.send_request(request, REQUEST_TIMEOUT, conclude).await;
        let Some(waiter) = first else { return };
        let command = Command::from(Operation::ForceRelease {
            name,
            target: ForceTarget::Waiter(waiter),
            reason: Reason::new(FORCED_GENTLY).expect("the reason is valid"),
            lock_delay: None,
        });
        self.send_request(RpcRequest::Propose(command), REQUEST_TIMEOUT, conclude_force).await;
    }

    /// Freezes a lock or a prefix for a moment.
    pub(super) async fn freeze(&mut self, covered: LockName) {
        self.claims += 1;
        let label = format!("c{}-{}", self.id, self.claims);
        let request = Acquire {
            claims: Claims::List(vec![Claim {
                lease_id: LeaseId(self.random.next_u128()),
                name: covered.of_freeze(),
                mode: Mode::Shared,
                lock_delay: LockDelay::NONE,
            }]),
            owner: Owner::new(&label).expect("the owner is valid"),
            lifetime: LeaseLifetime::Forever,
            wait: Wait::NONE,
            grace: Grace::NONE,
            request_id: None,
            metadata: metadata(&label, 0),
            extras: None,
        };
        let max_hold = MaxHold::new(self.random.within(1_000, 2_500)).expect("the hold is valid");
        let options = AcquireOptions { max_hold: Some(max_hold), ..AcquireOptions::default() };
        let command = Command::from(request.with_options(options));
        let conclude = |reply: &RpcResponse| match outcome(reply) {
            // After a slow commit, the freeze may have ended before the response.
            Some(Outcome::Granted(_) | Outcome::Rejected(Rejection::LeaseGone(_))) => {
                Observation::Unknown("it ends by itself".to_owned())
            }
            other => Observation::Refused(format!("{other:?}")),
        };
        self.send_request(RpcRequest::Propose(command), REQUEST_TIMEOUT, conclude).await;
    }

    /// Chooses the target of a force-release: all holders, or one that a read returns.
    async fn target(&mut self, name: &LockName) -> Option<ForceTarget> {
        if self.random.per_mille(300) {
            return Some(ForceTarget::All);
        }
        let request = RpcRequest::Read(Query::Lock { name: name.clone(), waiters_max: 0 });
        let observed = self.send_request(request, REQUEST_TIMEOUT, conclude_look).await;
        let Observation::Look(view) = observed else { return None };
        view.holders.first().map(|holder| ForceTarget::Token(holder.token))
    }

    pub(super) async fn look(&mut self) {
        let name = self.draw_lock();
        let request = RpcRequest::Read(Query::Lock { name, waiters_max: 10 });
        self.send_request(request, REQUEST_TIMEOUT, conclude_look).await;
    }
}

fn conclude_force(reply: &RpcResponse) -> Observation {
    match outcome(reply) {
        Some(Outcome::ForceReleased(ended)) => Observation::Forced { ended: ended.clone() },
        other => Observation::Refused(format!("{other:?}")),
    }
}

fn conclude_look(reply: &RpcResponse) -> Observation {
    match &reply.body {
        ResponseBody::Lock(view) => Observation::Look(Box::new(view.clone())),
        other => Observation::Refused(format!("{other:?}")),
    }
}
